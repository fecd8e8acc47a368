# Three nodes on Kubernetes. Create the certificates and the HTTP token first:
#
#   trioraft certificates init authority --cluster counter
#   for node in 1 2 3; do trioraft certificates add-node authority --node $node; done
#   kubectl create secret generic counter-tls \
#     $(for node in 1 2 3; do for file in certificate key authorities; do
#         echo --from-file=node-$node-$file=authority/node-$node/$file.pem; done; done)
#   kubectl create secret generic counter-token --from-literal=token=$(openssl rand -hex 16)
#   kubectl apply -f kubernetes.yaml
#
# A pod keeps its name and its volume when it moves, but its IP address can change, so the nodes address
# each other by name. An upgrade replaces one pod at a time, and waits until each is ready.
# A pod whose code cannot replay the log never becomes ready, so a bad release halts at the first pod:
# `kubectl rollout undo statefulset/counter` reverts it, and `trioraft mark-ready` overrides the check.
apiVersion: v1
kind: Service
metadata:
  name: counter
spec:
  clusterIP: None
  # The nodes have to find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app: counter}
  ports:
    - {name: raft, port: 5001}
    - {name: http, port: 8001}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: counter
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: counter}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: counter
spec:
  serviceName: counter
  replicas: 3
  # After a full stop, no pod becomes ready without a majority, so they must all start at once.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: counter}
  template:
    metadata:
      labels: {app: counter}
    spec:
      terminationGracePeriodSeconds: 60
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: counter}
      containers:
        - name: counter
          image: counter:1  # your image, with Python, trioraft[http,metrics] and service.py
          command: [python, service.py]
          env:
            - {name: TRIORAFT_NODES, value: "1=counter-0.counter:5001,2=counter-1.counter:5001,3=counter-2.counter:5001"}
            - {name: TRIORAFT_LISTEN, value: "*:5001"}
            - {name: TRIORAFT_DATA, value: /data/node}
            - {name: TRIORAFT_CLUSTER, value: counter}
            - {name: TRIORAFT_TLS, value: /tls}
            - {name: TRIORAFT_HTTP, value: "*:8001"}
            - name: TRIORAFT_TOKEN
              valueFrom:
                secretKeyRef: {name: counter-token, key: token}
          ports:
            - {name: raft, containerPort: 5001}
            - {name: http, containerPort: 8001}
          readinessProbe:
            httpGet: {path: /health/ready, port: http}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /health/live, port: http}
            periodSeconds: 10
            failureThreshold: 6
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret:
            secretName: counter-tls
            items:
              - {key: node-1-certificate, path: node-1/certificate.pem}
              - {key: node-1-key, path: node-1/key.pem}
              - {key: node-1-authorities, path: node-1/authorities.pem}
              - {key: node-2-certificate, path: node-2/certificate.pem}
              - {key: node-2-key, path: node-2/key.pem}
              - {key: node-2-authorities, path: node-2/authorities.pem}
              - {key: node-3-certificate, path: node-3/certificate.pem}
              - {key: node-3-key, path: node-3/key.pem}
              - {key: node-3-authorities, path: node-3/authorities.pem}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}

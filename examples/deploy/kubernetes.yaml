# Three nodes on Kubernetes. Build and push the image from the Dockerfile, and name it below. Then:
#
#   trioraft certificates init authority --cluster shop
#   for node in 1 2 3; do trioraft certificates add-node authority --node $node --out tls/trioraft-$((node - 1)); done
#   kubectl create secret generic trioraft-tls $(cd tls; for file in */*.pem; do echo --from-file=${file/\//-}=tls/$file; done)
#   kubectl create secret generic trioraft-token --from-literal=token=$(openssl rand -hex 16)
#   kubectl apply -f kubernetes.yaml
#
# A pod keeps its name and its volume when it moves, but its IP address can change, so the nodes address
# each other by name.
#
# Kubernetes does not replace the pods after a change: run rollout.sh, which asks each node whether it may
# stop. It halts at the first pod that does not become ready, for example because it cannot replay the log.
# Then run `kubectl rollout undo statefulset/trioraft` and rollout.sh again, or override the check with
# `trioraft mark-ready`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: trioraft
data:
  # Clients learn these addresses from the nodes. For clients in other namespaces, write them in full:
  # trioraft-0.trioraft.NAMESPACE.svc:5001.
  node.toml: |
    cluster_id = "shop"
    listen = "*:5001"
    data_dir = "/data/node"
    tls_dir = "/tls"
    http = "*:8001"
    http_token_file = "/token/token"
    log_format = "json"

    [nodes]
    1 = "trioraft-0.trioraft:5001"
    2 = "trioraft-1.trioraft:5001"
    3 = "trioraft-2.trioraft:5001"

    [clients.ops]
    may = ["read", "operate"]

    [clients.app]
    may = ["command", "query"]
---
apiVersion: v1
kind: Service
metadata:
  name: trioraft
spec:
  clusterIP: None
  # The nodes have to find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app: trioraft}
  ports:
    - {name: raft, port: 5001}
    - {name: http, port: 8001}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: trioraft
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: trioraft}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: trioraft
spec:
  serviceName: trioraft
  replicas: 3
  # After a full stop, no pod becomes ready without a majority, so they must all start at once.
  podManagementPolicy: Parallel
  # With Parallel, a RollingUpdate can delete a ready pod while another is not ready, and it ignores the
  # PodDisruptionBudget. That would cost the majority, so rollout.sh replaces the pods instead.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app: trioraft}
  template:
    metadata:
      labels: {app: trioraft}
    spec:
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: trioraft}
      containers:
        - name: trioraft
          image: trioraft:1  # your image
          command: [trioraft, serve, /etc/trioraft/node.toml]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            # The node finds its id by looking up this name in `nodes`.
            - name: TRIORAFT_NODE_ID
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          ports:
            - {name: raft, containerPort: 5001}
            - {name: http, containerPort: 8001}
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          # A node with a large log takes a while to open it.
          startupProbe:
            httpGet: {path: /health/live, port: http}
            periodSeconds: 2
            failureThreshold: 300
          readinessProbe:
            httpGet: {path: /health/ready, port: http}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /health/live, port: http}
            periodSeconds: 10
            failureThreshold: 6
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: config, mountPath: /etc/trioraft, readOnly: true}
            - {name: token, mountPath: /token, readOnly: true}
            # Only this pod's files are mounted, although its host's kubelet reads the whole Secret.
            # Such mounts are not updated: after a renewal, run
            # `kubectl rollout restart statefulset/trioraft` and rollout.sh.
            - {name: tls, mountPath: /tls/certificate.pem, subPathExpr: $(TRIORAFT_NODE_ID)-certificate.pem, readOnly: true}
            - {name: tls, mountPath: /tls/key.pem, subPathExpr: $(TRIORAFT_NODE_ID)-key.pem, readOnly: true}
            - {name: tls, mountPath: /tls/authorities.pem, subPathExpr: $(TRIORAFT_NODE_ID)-authorities.pem, readOnly: true}
      volumes:
        - name: tmp
          emptyDir: {}
        - name: config
          configMap: {name: trioraft}
        - name: token
          secret: {secretName: trioraft-token, defaultMode: 0440}
        - name: tls
          secret: {secretName: trioraft-tls, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}

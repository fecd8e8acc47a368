#!/bin/bash
# Replaces the outdated pods of kubernetes.yaml, each only when no group would lose its majority.
# Run it after `kubectl apply`, `kubectl rollout restart` or `kubectl rollout undo`. It fails if it
# can replace no pod for TIMEOUT seconds, and continues from there when it is run again.
set -euo pipefail
: "${TIMEOUT:=600}" "${INTERVAL:=2}"

# Exits with 44 if the pod runs a release without the route, or has not opened its port yet.
ok_to_stop() {
  kubectl exec "$1" -- python3 -c '
import http.client, sys
node = http.client.HTTPConnection("127.0.0.1", 8001, timeout=30)
token = open("/token/token").read().strip()
try:
    node.request("GET", "/ok-to-stop", headers={"Authorization": f"Bearer {token}"})
except ConnectionRefusedError:
    print("a pod is not listening yet")
    sys.exit(44)
response = node.getresponse()
print(response.read().decode()[:300])
sys.exit({200: 0, 404: 44}.get(response.status, 1))' 2>&1
}

deadline=$((SECONDS + TIMEOUT))
while true; do
  state=$(kubectl get statefulset trioraft --no-headers -o \
    custom-columns=A:.metadata.generation,B:.status.observedGeneration,C:.spec.replicas,D:.status.updateRevision)
  read -r generation observed replicas wanted <<<"$state"
  # A container's own flags mislead: `ready` stays true when its host is lost, and `started` can be
  # false for a running container after the kubelet has restarted.
  pods=$(kubectl get pods -l app=trioraft --no-headers -o \
    'custom-columns=A:.metadata.name,B:.metadata.labels.controller-revision-hash,C:.status.containerStatuses[0].state.running.startedAt,D:.status.conditions[?(@.type=="Ready")].status')
  next='' outdated=() updated=0 unready=()
  while read -r pod revision running_since ready; do
    if [[ -z $pod ]]; then
      continue
    elif [[ $revision == "$wanted" ]]; then
      [[ $ready != True ]] || updated=$((updated + 1))
    elif [[ $running_since != '<none>' || $ready == True ]]; then
      outdated+=("$pod")
      [[ $ready == True ]] || unready+=("$pod")
    else
      next=$pod  # it does not vote, so no group needs it
    fi
  done <<<"$pods"

  reason='a pod is missing, or an updated pod is not ready'
  if [[ $generation != "$observed" ]]; then
    next='' reason='the StatefulSet controller has not seen the change'
  elif ((updated == replicas)); then
    echo 'all pods are updated and ready'
    exit 0
  elif [[ -z $next ]] && ((updated + ${#outdated[@]} == replicas)); then
    for pod in "${outdated[@]}"; do
      # A pod that cannot answer may stop if all the others are ready.
      if reason=$(ok_to_stop "$pod") || [[ $? == 44 && ${unready[*]:-$pod} == "$pod" ]]; then
        next=$pod
        break
      fi
    done
  fi

  if [[ -n $next ]]; then
    kubectl delete pod "$next"
    deadline=$((SECONDS + TIMEOUT))
  elif ((SECONDS >= deadline)); then
    echo "the rollout has halted: $reason" >&2
    exit 1
  fi
  sleep "$INTERVAL"
done

#!/usr/bin/env bash
# Kueue, installed from its chart, holds a Job back until there is quota for it.
source "$(dirname "$0")/../lib.sh"

# submit NAME ARGUMENTS
submit() {
  kubectl apply -f - <<YAML
apiVersion: batch/v1
kind: Job
metadata:
  name: $1
  labels: {kueue.x-k8s.io/queue-name: batch}
spec:
  template:
    spec:
      restartPolicy: Never
      containers: [{name: main, image: $DEMO_IMAGE, args: $2, resources: {requests: {cpu: 100m}}}]
YAML
}

# check_queueing NAME
check_queueing() {
  step "queue $1 behind a Job that does not finish"
  eventually submit blocker '[]'
  eventually prints 1 field .status.ready job blocker
  submit "$1" '[primes, "0"]'
  eventually prints "*\"job-$1-*" \
    kubectl get --raw /apis/visibility.kueue.x-k8s.io/v1beta2/clusterqueues/batch/pendingworkloads
  prints true field .spec.suspend job "$1"

  kubectl delete job blocker
  kubectl wait --for condition=Complete --timeout ${TIMEOUT_SECONDS}s "job/$1"
  eventually prints 0 field .status.admittedWorkloads clusterqueue batch
}

cp "$GO_BIN/kueue" "$ROOTFS/manager"
load_image kueue /manager
helm install kueue "$(module_dir sigs.k8s.io/kueue)/charts/kueue" -n kueue-system --create-namespace \
  --set-json 'controllerManager.manager.image={"repository": "ecosystem/kueue", "tag": "1", "pullPolicy": "Never"}'
rolled_out -n kueue-system deployment/kueue-controller-manager
eventually kubectl apply -f queues.yaml
check_queueing first

restart_control_plane
check_queueing second

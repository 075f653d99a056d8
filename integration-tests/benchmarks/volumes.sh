#!/usr/bin/env bash
# Usage: volumes.sh DATA_DIR OTHER_NODE
#
# Measures local volumes: fio against the bare disk, the pause of a snapshot, and the downtime of moving 1 GiB. Run it as
# root on the control-plane host of a throw-away cluster of `ironclad up` that has a second node. It needs fio and kubectl.
set -euo pipefail
data_dir=$1 other_node=$2
export KUBECONFIG=$data_dir/admin.kubeconfig

# start NAME CLASS [CLAIM_FIELDS]: runs a pod with a new claim, and prints the directory that it sees.
start() {
  # Without the first line, kubectl takes the input for JSON.
  kubectl apply -f - >/dev/null <<YAML
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $1},
  spec: {storageClassName: $2, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1300Mi}}, ${3:-}}}
---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: $1}, spec: {selector: {matchLabels: {app: $1}},
  template: {metadata: {labels: {app: $1}}, spec: {volumes: [{name: v, persistentVolumeClaim: {claimName: $1}}],
    containers: [{name: c, image: "ironclad/demo:0.1.0", env: [{name: DRAIN_SECONDS, value: "0"}],
      volumeMounts: [{name: v, mountPath: /v}]}]}}}}
YAML
  kubectl rollout status "statefulset/$1" >/dev/null
  local mount
  mount=$(echo "$data_dir/node/pods/$(uid_of "$1")"/volumes/kubernetes.io~csi/*/mount)
  [ -d "$mount" ] && echo "$mount" || echo "$data_dir"/local-path/*_"$1"
}

uid_of() { kubectl get pod "$1-0" -o 'jsonpath={.metadata.uid}'; }
remove() { kubectl delete "statefulset/$1" "pvc/$1" >/dev/null; }

# run_fio LABEL DIR
run_fio() {
  local options
  printf '%-14s' "$1"
  for options in 'write --bs=1M --direct=1' 'randread --bs=4k --direct=1' 'randwrite --bs=8k --fdatasync=1'; do
    # shellcheck disable=SC2086
    fio --name=test --directory="$2" --size=512M --overwrite=1 --runtime=4 --time_based --minimal --rw=$options |
      awk -F';' '{ printf "%10d IOPS", $8 + $49 }'
  done
  echo && rm "$2"/test.*
}

# The volume has 64 files of 16 MiB, and one of them is being rewritten.
measure_pause() {
  (while :; do dd if=/dev/urandom of="$2/1" bs=64k count=1 conv=notrunc status=none && sleep 0.01; done) &
  start clone local-path "dataSource: {kind: PersistentVolumeClaim, name: $1}" >/dev/null
  kill $! && wait $! 2>/dev/null || true
  remove clone
  echo "$1: snapshot $(grep -o 'pause_ms=[0-9]*' "$data_dir/ironclad.log" | tail -n 1)"
}

measure_move() {
  local old_uid stopped
  old_uid=$(uid_of "$1")
  ironclad volume move "$1" --to "$other_node" >/dev/null &
  until [ "$(kubectl get pod "$1-0" -o 'jsonpath={.metadata.uid}{.metadata.deletionTimestamp}' 2>/dev/null)" != "$old_uid" ]; do
    sleep 0.1
  done

  stopped=$(date +%s%3N)
  until [[ $(kubectl get pod "$1-0" -o wide 2>/dev/null) == *1/1*Running*" $other_node "* ]]; do sleep 0.1; done
  echo "$1: move downtime_ms=$(($(date +%s%3N) - stopped))"
  wait
}

printf '%-14s%15s%15s%15s\n' '' 'write 1M' 'read 4k' 'fdatasync 8k'
bare=$(mktemp --directory --tmpdir="$data_dir")
run_fio 'bare disk' "$bare" && rmdir "$bare"

for class in local-path local-limited; do
  kubectl cordon "$other_node" >/dev/null
  dir=$(start $class $class)
  run_fio $class "$dir"

  for file in {1..64}; do head -c 16M /dev/urandom >"$dir/$file"; done
  sync --file-system "$dir"
  measure_pause $class "$dir"
  kubectl uncordon "$other_node" >/dev/null
  measure_move $class
  remove $class
done

#!/usr/bin/env bash
# Upstream's snapshot controller, which other CSI drivers need, runs beside Ironclad's without harm to local snapshots.
source "$(dirname "$0")/../lib.sh"

# run_with_claim NAME COMMAND [SOURCE]: creates a claim, and prints the output of a command that has it as /data.
run_with_claim() {
  kubectl apply -f - >&2 <<YAML
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $1},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}, dataSource: ${3:-null}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {restartPolicy: Never, volumes: [{name: v, persistentVolumeClaim: {claimName: $1}}],
 containers: [{name: c, image: 'ecosystem/sh:1', args: [-c, '$2'], volumeMounts: [{name: v, mountPath: /data}]}]}}
YAML
  eventually prints Succeeded field .status.phase pod "$1"
  kubectl logs "$1"
  kubectl delete pod "$1" >&2
}

snapshot_and_restore() {
  step "snapshot and restore $1"
  run_with_claim "$1" "echo $1 >/data/file"
  kubectl apply -f - <<<"{apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshot, metadata: {name: $1},
    spec: {source: {persistentVolumeClaimName: $1}}}"
  eventually prints true field .status.readyToUse volumesnapshot "$1"
  prints 'volumesnapshotcontent*/snapcontent-????????-????-????-????-????????????' kubectl get volumesnapshotcontents -o name
  kubectl delete pvc "$1" --timeout ${TIMEOUT_SECONDS}s

  prints "$1" run_with_claim "$1-copy" 'cat /data/file' "{apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: $1}"
  prints 'true ' field '.status.readyToUse} {.status.error' volumesnapshot "$1"
  kubectl delete "volumesnapshot/$1" "pvc/$1-copy" --timeout ${TIMEOUT_SECONDS}s
  eventually prints '' kubectl get volumesnapshotcontents,pv -o name
  eventually prints '' find "$CLUSTER_DIR/local-path" -name file -not -path '*/trash-*'
}

add_shell && load_image sh sh
kubectl apply --server-side -f <(cat "$(module_dir github.com/kubernetes-csi/external-snapshotter/client/v8)"/config/crd/snapshot.storage.k8s.io_*.yaml)
eventually kubectl get volumesnapshotclass local
setpriv --pdeathsig KILL "$GO_BIN/snapshot-controller" --kubeconfig "$KUBECONFIG" --v 2 2>"$SCRATCH/upstream.log" &
eventually grep -q 'Starting snapshot controller' "$SCRATCH/upstream.log"

snapshot_and_restore first
restart_control_plane
snapshot_and_restore second
kill $!

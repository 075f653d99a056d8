#!/bin/bash
# Snapshots, clones and limits volumes on the host n1, which has one service per daemon.
# It follows docs/operations/storage.md and docs/operations/volume-snapshots.md.
source "$(dirname "$0")/storage.sh"

# create_class NAME PROVISIONER PARAMETERS
create_class() {
    kubectl apply -f - <<<"{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: $1}, provisioner: $2,
      volumeBindingMode: WaitForFirstConsumer, allowVolumeExpansion: true, parameters: {$3}}"
}

# request_snapshot NAME CLAIM
request_snapshot() {
    kubectl apply -f - <<<"{apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshot, metadata: {name: $1},
      spec: {source: {persistentVolumeClaimName: $2}}}"
}

wait_for_snapshot() { kubectl wait --timeout 120s --for 'jsonpath={.status.readyToUse}=true' "volumesnapshot/$1"; }
warnings() { kubectl events --types Warning; }
remove() { kubectl delete "statefulset/$1" "pvc/$1"; }

# snapshot_and_clone CLASS: checks a snapshot and a clone of the busy database `db`.
snapshot_and_clone() {
    create_claim db "$1" 400Mi
    start_database db
    connect db
    create_tables
    start_load

    mark_recovery_point
    request_snapshot monday db
    wait_for_snapshot monday
    create_claim clone "$1" 400Mi 'dataSource: {kind: PersistentVolumeClaim, name: db}'
    start_database clone
    check_database clone
    kill -0 "$load"
    stop_load
    remove clone

    # The snapshot waits for the claim that needs it, and can fill a volume of another class.
    create_claim restored local-path 400Mi 'dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: monday}'
    kubectl delete --wait=false volumesnapshot/monday
    start_database restored
    check_database restored
    eventually prints '^0$' sh -c 'kubectl get volumesnapshots,volumesnapshotcontents -o name | wc --lines'
    remove restored
}

is_pod_paused() {
    grep -qs FROZEN /sys/fs/cgroup/freezer/kubepods*/*/*pod*/freezer.state || grep -qs 1 /sys/fs/cgroup/kubepods*/*/*pod*/cgroup.freeze
}

# crash_during_pause PID: the node agent hangs while it has a pod paused, and is killed once the pod runs again.
crash_during_pause() {
    POLL_SECONDS=0 eventually is_pod_paused
    kill -STOP "$1"
    WAIT_SECONDS=12 eventually fails is_pod_paused
    kill -KILL "$1"
}

prepare_host n1
on n1 add_disk /mnt/xfs xfs 3G
on n1 add_disk /mnt/btrfs btrfs 2G
run on n1 /release/ironclad install
use_cluster n1
run load_postgresql n1
eventually kubectl get volumesnapshotclass local
create_class reflink local.csi.ironclad.io 'path: /mnt/xfs, csi.storage.k8s.io/fstype: xfs'
create_class btrfs ironclad.io/local-path 'path: /mnt/btrfs'

for class in local-limited btrfs; do
    run snapshot_and_clone $class
    remove db
done

echo "# a pod is not left paused, and the snapshot is taken after all"
run snapshot_and_clone local-path
connect db
start_load
mark_recovery_point
on n1 crash_during_pause "$(on n1 systemctl show --value --property MainPID ironclad-node-agent)" &
watcher=$!
request_snapshot crashed db
wait $watcher
wait_for_snapshot crashed
stop_load
create_claim restored local-limited 400Mi 'dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: crashed}'
start_database restored
check_database restored
kubectl delete volumesnapshot/crashed
remove restored && remove db

echo "# a full volume gives an error, loses nothing, and grows while it is in use"
run snapshot_and_clone reflink
rejected 'No space left on device' in_pod db 'dd if=/dev/zero of=/data/filler bs=1M count=500'
prints 'kubelet_volume_stats_available_bytes.*"db".* [0-9]{1,7}(\.0)?$' kubectl get --raw /api/v1/nodes/n1/proxy/metrics
kubectl patch pvc db --patch '{"spec": {"resources": {"requests": {"storage": "600Mi"}}}}'
kubectl wait --timeout 60s --for 'jsonpath={.status.capacity.storage}=600Mi' pvc/db
in_pod db 'dd if=/dev/zero of=/data/more bs=1M count=100'
check_database db

echo "# a full host disk fails a snapshot and an expansion, and harms no volume"
# Otherwise the node would make room by emptying its trash.
eventually prints '^1$' sh -c 'kubectl get pv -o name | wc --lines'
run on n1 ironclad volume empty-trash --all
eventually prints '^1$' on n1 sh -c 'find /mnt/xfs -name disk.img | wc --lines'
# shellcheck disable=SC2016 # The inner shell expands it.
on n1 sh -c 'fallocate --length $(($(df --output=avail -B1 /mnt/xfs | tail -n 1) - 100000000)) /mnt/xfs/filler'
request_snapshot no-space db
eventually prints 'too full' kubectl get volumesnapshot no-space -o 'jsonpath={.status.error.message}'
kubectl patch pvc db --patch '{"spec": {"resources": {"requests": {"storage": "900Mi"}}}}'
eventually prints 'VolumeResizeFailed.*too full' warnings
check_database db
on n1 rm /mnt/xfs/filler
wait_for_snapshot no-space
kubectl delete volumesnapshot/no-space
remove db

echo "# the scheduler knows the free space, and a class may not have unknown parameters"
create_claim huge reflink 1Ti && start_database huge
eventually prints 'did not have enough free storage' warnings
create_class typo ironclad.io/local-path 'paht: /mnt/xfs'
create_claim typo typo 1Gi && start_database typo
eventually prints 'unknown parameter "paht"' warnings
remove huge && remove typo

eventually prints '^0$' sh -c 'kubectl get pv -o name | wc --lines'
run on n1 ironclad volume empty-trash --all
eventually prints '^0$' on n1 sh -c 'find /var/lib/ironclad/local-path /mnt/xfs /mnt/btrfs -mindepth 1 | wc --lines'
on n1 journalctl --no-pager --output cat --grep pause_ms
run on n1 check_no_problem_is_open

#!/bin/bash
# Moves a busy database between n1, which has one service per daemon, and the worker n2, which has one process.
# Then the worker is lost. It follows docs/operations/move-a-volume.md.
source "$(dirname "$0")/storage.sh"

has_copy() { on "$1" sh -c "ls -d /var/lib/ironclad/local-path/*_default_$2"; }
# Runs the CLI outside the hosts, with only the kubeconfig.
# shellcheck disable=SC2154 # hosts.rs sets n1_init.
remote() { "/proc/$n1_init/root/release/ironclad" "$@"; }
other_node() { [ "$(node_of "$1")" = n1 ] && echo n2 || echo n1; }

# check_move NAME FROM TO: checks that the database has every transaction that pgbench saw committed.
check_move() {
    wait "$load" || true
    local acknowledged
    acknowledged=$(sed -n 's/^number of transactions actually processed: \([0-9]*\).*/\1/p' "$SCRATCH/pgbench")
    ((acknowledged > 0))

    check_database "$1"
    prints t sql "select count(*) >= $rows_before + $acknowledged from pgbench_history"
    prints "$3" node_of "$1"
    has_copy "$3" "$1"
    fails has_copy "$2" "$1" 2>/dev/null
}

start_counted_load() {
    connect "$1"
    rows_before=$(sql 'select count(*) from pgbench_history')
    start_load
    mark_recovery_point
}

# move_with_crash STEP HOST UNIT: kills a daemon when the move reaches a step.
move_with_crash() {
    local from to
    from=$(node_of db) to=$(other_node db)
    start_counted_load db
    remote volume move db --to "$to" >/dev/null 2>&1 &
    local command=$!
    POLL_SECONDS=0.02 eventually prints "$1" progress
    on "$2" crash "$3"
    wait $command || true

    eventually remote volume move db --to "$to"
    check_move db "$from" "$to"
}

start_s3
prepare_host n1
prepare_host n2
on n1 configure_s3
run on n1 /release/ironclad install
read -ra join_flags <<<"$(on n1 ironclad token create | sed -n 's/.*join //p')"
run on n2 /release/ironclad install --one-process "${join_flags[@]}"
use_cluster n1
run load_postgresql n1

kubectl cordon n2
create_claim db local-path 400Mi && start_database db
create_claim limited local-limited 300Mi && start_database limited
for name in db limited; do connect $name && create_tables; done
on n1 add_difficult_files db
rejected 'cordoned' remote volume move db --to n2
kubectl uncordon n2

echo "# a directory moves with the CLI"
start_counted_load db
run remote volume move db --to n2
check_move db n1 n2
on n2 check_difficult_files db

echo "# an image moves with kubectl, to a node that the server chooses"
start_counted_load limited
kubectl apply -f - <<<'{apiVersion: ironclad.io/v1, kind: VolumeMove, metadata: {name: limited}, spec: {claimName: limited}}'
run kubectl wait --timeout 120s --for condition=Complete volumemove/limited
prints 'limited +n1 +n2 +Finished +Moved' kubectl get volumemoves
check_move limited n1 n2

echo "# a clone can be on another node"
connect db && start_load && mark_recovery_point
kubectl cordon n2
create_claim clone local-limited 400Mi 'dataSource: {kind: PersistentVolumeClaim, name: db}' && start_database clone
check_database clone
stop_load
kubectl delete statefulset/clone pvc/clone
kubectl uncordon n2

echo "# the source, the target and the controller crash at each step"
run move_with_crash 'Copying db' n2 ironclad
run move_with_crash 'Sealed db' n2 ironclad
run move_with_crash 'Sealed db' n2 ironclad
run move_with_crash 'Sealed $' n1 ironclad-host-agent
run move_with_crash 'Copying db' n1 ironclad-node-agent
run move_with_crash 'Sealed db' n1 ironclad-apiserver

echo "# a PodDisruptionBudget holds a move up, and cancelling it leaves one copy"
kubectl create pdb db --selector app=db --min-available 1
connect db && mark_recovery_point
rejected 'disruption budget' remote volume move db --to n1
prints 'stopping its pods; the last attempt failed' remote volume list
grep -q VolumeMoveStalled <(remote why pvc/db -o json)
kubectl apply -f - <<<'{apiVersion: ironclad.io/v1, kind: VolumeMove, metadata: {name: second}, spec: {claimName: db}}'
eventually prints VolumeBusy kubectl get volumemove second
run remote volume move db --cancel
kubectl delete pdb/db pod/db-0
check_database db
prints n2 node_of db
fails has_copy n1 db 2>/dev/null

echo "# a drain takes the volumes along"
run remote node drain n2 --move-volumes
check_database db
prints n1 node_of limited
on n1 check_difficult_files db
kubectl uncordon n2
run remote volume move db --to n2

echo "# the worker is lost"
kubectl cordon n1
create_claim scratch local-path 1Gi && kubectl annotate pvc scratch ironclad.io/backup=false
start_database scratch && connect scratch
kubectl uncordon n1
connect db && start_load && mark_recovery_point
run on n1 ironclad backup create
fails on n2 grep -rq secret_access_key /etc/ironclad
power_off n2
stop_load
eventually prints NotReady kubectl get node n2
rejected 'last backup of default/db is .* old.*--from-backup' remote volume move db --to n1
rejected 'has no backup' remote volume move scratch --to n1
run remote volume move db --to n1 --from-backup
check_database db
on n1 check_difficult_files db

lost_volume=$(volume_of scratch)
kubectl delete node/n2 statefulset/scratch
kubectl delete --force --grace-period 0 pod/scratch-0 --ignore-not-found
kubectl delete pvc/scratch
kubectl wait --timeout 60s --for delete "pv/$lost_volume"
run on n1 check_no_problem_is_open

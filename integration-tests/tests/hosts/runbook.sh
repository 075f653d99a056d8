#!/bin/bash
# Loses more and more of a PostgreSQL that has its WAL on a second claim, under pgbench. Each time it runs the commands
# that docs/operations/back-up-and-restore.md gives. The argument is a flag of `ironclad install`.
source "$(dirname "$0")/storage.sh"

PAGE=$(dirname "$0")/../../../docs/operations/back-up-and-restore.md

# commands_under HEADING: prints the shell blocks of one section of the page.
commands_under() {
    awk -v heading="## $1" '/^## / {section = $0} /```$/ {inside = 0} inside && section == heading; /```sh$/ {inside = 1}' "$PAGE" | grep .
}

# follow HOST HEADING [SED_SCRIPT]
follow() {
    local commands
    commands=$(commands_under "$2" | sed "${3:-}")
    run on "$1" bash -ec "PATH=\$PATH:/release; $commands"
}

tenant() { kubectl --as alice "$@"; }
no_volumes() { [ -z "$(kubectl get pv -o name)" ]; }

prepare_host n1
prepare_host n2
hosts=(n1)
start_s3
on n1 configure_s3
run on n1 /release/ironclad install ${1:+"$1"}
use_cluster n1
run load_postgresql n1

kubectl create namespace shop
kubectl config set-context --current --namespace shop
kubectl create rolebinding alice --clusterrole admin --user alice
create_claim db local-path 400Mi && create_claim wal local-path 400Mi
WAL_CLAIM=wal start_database db
connect db && create_tables

echo "# a file whose volumes have no backup does not pass, even if it names no recovery point"
on n1 ironclad backup create --output /tmp/early.tar.gz
on n1 mkdir /tmp/recovery-points
rejected 'lacks the backup of shop/db' on n1 ironclad backup verify /tmp/early.tar.gz

echo "# a tenant backs up and goes back with kubectl alone, but cannot reach another namespace"
start_load && mark_recovery_point
tenant create -f - <<<'{apiVersion: ironclad.io/v1, kind: RecoveryPoint, metadata: {name: friday}}'
run tenant wait recoverypoint/friday --for condition=Verified --timeout 3m
stop_load
sql 'drop table pgbench_history'
tenant create -f - <<<'{apiVersion: ironclad.io/v1, kind: VolumeRestore, metadata: {name: undo}, spec: {from: [friday], replace: true}}'
run tenant wait volumerestore/undo --for condition=Complete --timeout 2m
check_database db
prints 'shop +wal' on n1 ironclad volume trash
rejected orbidden tenant create -f - <<<'{apiVersion: ironclad.io/v1, kind: NamespaceRestore, metadata: {name: theft}}'

echo "# a restore gives no right to destroy data"
kubectl create role restorer --verb create --resource volumerestores
kubectl create rolebinding bob --role restorer --user bob
eventually kubectl --as bob auth can-i create volumerestores
kubectl --as bob create -f - <<<'{apiVersion: ironclad.io/v1, kind: VolumeRestore, metadata: {name: denied}, spec: {replace: true, declineAll: true}}'
eventually prints 'permission to delete' kubectl get volumerestore denied
prints 'moves to the trash' kubectl get volumerestore denied -o 'jsonpath={.status.notes}'

follow n1 "Take a backup and rehearse a restore"
omits rehears kubectl get namespaces --field-selector status.phase=Active

good=$(date --utc +%FT%TZ)
sql 'drop table pgbench_history'
follow n1 "The data is ruined" "s/3h/$good/"
check_database db

echo "# the trash is newer than the backup, and is not passed over"
kubectl delete namespace shop
eventually no_volumes
rejected 'newer data in the trash' on n1 ironclad backup restore -n shop
follow n1 "A namespace or claim was just deleted"
check_database db

kubectl delete namespace shop
eventually no_volumes
on n1 ironclad volume empty-trash --all
follow n1 "A namespace or claim is no longer in the trash"
check_database db

echo "# the recovery key is all that a new host needs besides the bucket"
on n1 ironclad config set --new-recovery-key >"$SCRATCH/recovery-key.txt"
on n2 sh -c 'cat >/tmp/recovery-key.txt' <"$SCRATCH/recovery-key.txt"
start_load && mark_recovery_point
run on n1 ironclad backup create
power_off n1
stop_load
hosts=(n2)
on n2 configure_s3
newest=$(on n2 /release/ironclad backup list | grep -o 's3://.*tar.gz.age' | tail -n 1)
follow n2 "The host is lost" "s|FILE|$newest|; s|recovery-key.txt|/tmp/&|; s/ironclad install/& ${1:-}/"
use_cluster n2
kubectl config set-context --current --namespace shop
run load_postgresql n2
eventually in_pod db 'test -e /wal/pg'
eventually prints '^10.83.0.2$' kubectl get pod db-0 -o 'jsonpath={.status.hostIP}'
check_database db
eventually prints 'volume backups +ok' on n2 ironclad status
run on n2 check_no_problem_is_open

#!/bin/bash
# Deletes a namespace with two PostgreSQL databases on the host n1, and undeletes it. The argument is a flag of
# `ironclad install`. It follows docs/operations/recover-a-deleted-volume.md.
source "$(dirname "$0")/storage.sh"

trash() { on n1 ironclad volume trash; }
claim_uid() { kubectl get pvc "$1" -o 'jsonpath={.metadata.uid}'; }
checksum() { connect "$1" >&2 && pg_dump --data-only | grep -v '^\\.*restrict ' | sort | sha256sum; }
no_volumes() { [ -z "$(kubectl get pv -o name)" ]; }

# The node agent's process is that of all daemons with --one-process.
agent_unit=ironclad-node-agent
[ -z "${1:-}" ] || agent_unit=ironclad

hosts=(n1)
on n1 create_loop_devices
on n1 add_disk /mnt/small ext4 400M
run on n1 /release/ironclad install ${1:+"$1"}
use_cluster n1
run load_postgresql n1

kubectl create namespace shop
kubectl config set-context --current --namespace shop
create_claim db local-path 400Mi && start_database db
create_claim limited local-limited 300Mi && start_database limited
for name in limited db; do
    connect $name && create_tables
    pgbench --no-vacuum --transactions 200 >/dev/null
    checksum $name >"$SCRATCH/$name.sum"
done
mark_recovery_point
volume=$(volume_of db)
run on n1 ironclad backup create

echo "# the volumes wait in the trash, which survives a crash"
run kubectl delete namespace shop
eventually no_volumes
on n1 crash $agent_unit
eventually prints 'shop +db +n1 +directory' trash
prints 'shop +limited +n1 +ext4' trash

echo "# every row returns, and the backups continue"
run on n1 ironclad undelete namespace shop --yes
check_database db
for name in db limited; do checksum $name | diff - "$SCRATCH/$name.sum"; done
prints "^$volume\$" volume_of db
prints 'No volumes' trash
run on n1 ironclad backup create
run on n1 ironclad volume restore -n shop db --to copy
kubectl delete pvc copy

echo "# the next tenant of the name gets nothing, even with the UID of the claim"
uid=$(claim_uid db)
run kubectl delete namespace shop
eventually no_volumes
kubectl create namespace shop
kubectl apply -f - <<<"{apiVersion: v1, kind: PersistentVolumeClaim,
  metadata: {name: db, annotations: {ironclad.io/undeleted-from: $uid}},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 400Mi}}}}"
start_database db
eventually prints 'not in the trash' on n1 sh -c 'ironclad why -n shop statefulset/db || true'
no_volumes
kubectl annotate pvc db ironclad.io/undeleted-from-
connect db
rejected 'does not exist' sql 'select * from pgbench_accounts'
prints 'shop +db +n1' trash

echo "# a volume that needs the disk displaces the trash"
kubectl apply -f - <<<"{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: small},
  provisioner: local.csi.ironclad.io, volumeBindingMode: WaitForFirstConsumer, parameters: {path: /mnt/small}}"
create_claim first small 200Mi && start_database first && connect first
kubectl delete statefulset/first pvc/first
eventually prints 'shop +first' trash
create_claim second small 200Mi && start_database second && connect second
omits 'shop +first' trash
prints 'shop +db +n1' trash

echo "# the trash is emptied on request, and with the other volumes by a purge"
prints 'shop/db: deleted' on n1 ironclad volume empty-trash -n shop db
omits 'shop +db +n1' trash
prints 'trash-pvc-' on n1 ls /var/lib/ironclad/local-path
run on n1 check_no_problem_is_open
run on n1 ironclad uninstall --purge --delete-volumes
on n1 test ! -e /var/lib/ironclad/local-path

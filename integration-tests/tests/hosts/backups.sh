#!/bin/bash
# Backs up busy databases on n1, which has one service per daemon, and restores a claim and a namespace. Then n1 is
# lost, and n2 takes over with one process and another name. It follows docs/operations/back-up-and-restore.md.
source "$(dirname "$0")/storage.sh"

HOOKS="pre.hook.backup.velero.io/command: '[\"sh\", \"-c\", \"touch /data/during-backup; test ! -e /data/fail\"]',
  post.hook.backup.velero.io/command: '[\"rm\", \"/data/during-backup\"]'"

newest_backup() { on "$1" ironclad backup list | grep -o 's3://.*tar.gz' | tail -n 1; }
bucket_kib() { du -sk "$SCRATCH/s3/bucket/lab/volumes" | cut -f1; }
count_scheduled() { on n1 ironclad backup list | grep -c 'shop  *db  *scheduled'; }

# has_expired ID: a listing that fails does not count. rclone fails to serve a file that is being replaced.
has_expired() {
    local listing
    listing=$(on n1 ironclad backup list) && [[ $listing != *"$1"* ]]
}

# plain_restic ARGUMENT...: runs restic on the repository of the claim db, without Ironclad.
plain_restic() {
    on n2 env AWS_ACCESS_KEY_ID=drill-id AWS_SECRET_ACCESS_KEY=drill-secret RESTIC_PASSWORD="$password" \
        restic --repo "s3:http://10.83.0.254:9000/bucket/lab/volumes/shop/db/$(volume_of db)" "$@"
}

prepare_host n1
prepare_host n2
hosts=(n1)
on n1 add_disk /mnt/backups ext4 100M
on n1 sh -c 'printf "[backup]\ndir = \"/mnt/backups\"\n" >/etc/ironclad/ironclad.toml'
run on n1 /release/ironclad install
use_cluster n1
run load_postgresql n1

kubectl create namespace shop
kubectl config set-context --current --namespace shop
kubectl create secret generic login --from-literal password=precious
kubectl create service clusterip db --tcp 5432
create_claim db local-path 400Mi && start_database db "$HOOKS"
create_claim limited local-limited 300Mi && start_database limited
connect limited && create_tables && sql 'create table note as select 42'
connect db && create_tables
on n1 add_difficult_files db

echo "# backups on the host are no protection, and never fill its disk"
run on n1 ironclad backup create
prints 'volume backups +warning .*not protected' on n1 ironclad status
in_pod db 'head -c 100000000 /dev/urandom >/data/large'
rejected 'shop/db: failed: .*too full' on n1 ironclad backup create
rejected 'volume backups +degraded .*too full' on n1 ironclad status
run on n1 ironclad backup verify "$(on n1 ironclad backup list | grep -o '/mnt/.*tar.gz' | tail -n 1)"

echo "# scheduled backups go to the bucket, are incremental, and expire"
start_s3
on n1 sh -c 'echo "backup.allow_unencrypted = true" >/etc/ironclad/ironclad.toml'
kubectl -n kube-system create secret generic ironclad-backup --from-literal access_key_id=drill-id --from-literal secret_access_key=drill-secret
run on n1 ironclad config set backup.s3.url=s3://bucket/lab backup.s3.endpoint=http://10.83.0.254:9000 \
    backup.secret_name=ironclad-backup backup.interval_s=10 backup.keep=2 backup.keep_{hourly,daily,weekly,monthly}=0
eventually prints 1 count_scheduled
run on n1 ironclad backup list
first_id=$(on n1 ironclad backup list | awk '$3 == "db" {print $5; exit}')
eventually has_expired "$first_id"
run on n1 ironclad config unset backup.interval_s backup.keep
prints '^[23]$' count_scheduled
size=$(bucket_kib)
run on n1 ironclad backup create
((size > 95000 && $(bucket_kib) - size < 20000))
eventually prints 'volume backups +ok' on n1 ironclad status
prints 'volume_backup_last_success.*"db".* [1-9]' on n1 fetch 127.0.0.1:2382/metrics
in_pod db 'rm /data/large'

echo "# a failed hook fails the backup, and the post hook still runs"
in_pod db 'touch /data/fail'
rejected 'pre-backup hook of pod shop/db-0 failed' on n1 ironclad backup create
kubectl delete recoverypoints --all
rejected 'volume backups +degraded .*pre-backup hook' on n1 ironclad status
in_pod db 'rm /data/fail; test ! -e /data/during-backup'

echo "# an unreachable bucket is reported"
kill "$s3" && wait "$s3" || true
rejected 'Check the settings in \[backup.s3\]' on n1 ironclad backup create
eventually prints 'db .*the backup failed: cannot use s3://bucket/lab' on n1 ironclad volume list
start_s3

echo "# a restart of the node agent fails no backup"
on n1 ironclad backup create &
command=$!
POLL_SECONDS=0.1 eventually prints 'backing up db' kubectl get recoverypoints -o wide
on n1 systemctl restart ironclad-node-agent
run wait $command

echo "# a backup resumes after the controller has crashed"
start_load && mark_recovery_point
on n1 ironclad backup create &
command=$!
POLL_SECONDS=0.1 eventually prints 'backing up db' kubectl get recoverypoints -o wide
on n1 crash ironclad-host-agent
run wait $command
stop_load

echo "# restic alone can check and restore it"
password=$(kubectl get secret -n kube-system volume-backup-password -o 'jsonpath={.data.password}' | base64 -d)
run plain_restic check --read-data --no-lock
run plain_restic restore latest --target /tmp/restored
on n2 test -e /tmp/restored/data/pg/PG_VERSION -a -e /tmp/restored/data/during-backup

echo "# one claim is restored into a new one, and never over data"
rejected 'exists and has data' on n1 ironclad volume restore -n shop db --to db
run on n1 ironclad volume restore -n shop db
start_database db-restored
check_database db-restored
on n1 check_difficult_files db-restored
kubectl delete statefulset/db-restored pvc/db-restored

echo "# a deleted namespace comes back with its objects and data"
backup=$(newest_backup n1)
kubectl delete namespace shop
eventually prints 'shop +db ' on n1 ironclad volume trash
rejected 'newer data' on n1 ironclad backup restore "$backup" --namespace shop
run on n1 ironclad backup restore "$backup" --namespace shop --decline-newer
check_database db
prints cHJlY2lvdXM= kubectl get secret/login service/db -o yaml
prints 'statefulset/db exists' on n1 ironclad backup restore "$backup" --namespace shop

echo "# the only host is lost, and its recovery points lack their objects"
start_load && mark_recovery_point
run on n1 ironclad backup create
power_off n1
stop_load
kill "$s3" && wait "$s3" || true
rm "$SCRATCH"/s3/bucket/lab/recovery-points/shop/*.objects
sed -i 's/"objectsDigest": "[0-9a-f]*"/"objectsDigest": null/' "$SCRATCH"/s3/bucket/lab/recovery-points/shop/*.json
start_s3
hosts=(n2)
on n2 configure_s3
run on n2 sh -c "/release/ironclad backup restore --take-over \$(/release/ironclad backup list | grep -o 's3://.*tar.gz' | tail -n 1)"
run on n2 /release/ironclad install --one-process --node-name n2
use_cluster n2
kubectl config set-context --current --namespace shop
run load_postgresql n2 --node n2
eventually prints n2 node_of db
check_database db
on n2 check_difficult_files db
eventually prints n2 node_of limited
connect limited
prints 42 sql 'select * from note'
eventually prints 'restored objects.*namespace shop.*another time' on n2 sh -c 'ironclad why --all-namespaces || true'
kubectl delete namespacerestores --all
run on n2 ironclad backup verify "$(newest_backup n2)"
run on n2 ironclad node delete n1 --skip-drain --force
run on n2 check_no_problem_is_open

#!/bin/bash
# Three control-plane hosts. The one that runs the volume controller is lost while it moves a volume between the others.
source "$(dirname "$0")/storage.sh"

leader() { kubectl get lease -n kube-system ironclad-volume-controller -o 'jsonpath={.spec.holderIdentity}' | grep -o '^n[123]'; }

start_s3
for host in n1 n2 n3; do prepare_host $host && on $host configure_s3; done
run on n1 /release/ironclad install
read -ra join_flags <<<"$(on n1 ironclad token create --control-plane | sed -n 's/.*join //p')"
run on n2 /release/ironclad install "${join_flags[@]}"
read -ra join_flags <<<"$(on n1 ironclad token create --control-plane | sed -n 's/.*join //p')"
run on n3 /release/ironclad install --one-process "${join_flags[@]}"

use_cluster n1
# This restarts each host, which changes the leader.
trust_this_client
eventually leader
lost=$(leader)
read -r from to < <(printf '%s\n' n1 n2 n3 | grep -vx "$lost" | xargs)
use_cluster "$to"
run load_postgresql "$to" --node "$from" --node "$to"

kubectl cordon "$lost" "$to"
create_claim db local-path 400Mi && start_database db
connect db && create_tables
kubectl uncordon "$to"

echo "# $lost backs up for a command on another host"
run on "$from" ironclad backup create

echo "# another host finishes the move"
start_load && mark_recovery_point
on "$to" ironclad volume move db --to "$to" >/dev/null 2>&1 &
command=$!
POLL_SECONDS=0.02 eventually prints 'Copying db' progress
prints "$lost" leader
power_off "$lost"
wait $command || true
WAIT_SECONDS=240 eventually on "$to" ironclad volume move db --to "$to"
stop_load
check_database db
prints "$to" node_of db
fails on "$from" sh -c 'ls -d /var/lib/ironclad/local-path/*_default_db' 2>/dev/null

echo "# and goes on with the same repository"
run on "$to" ironclad backup create
prints '^2$' grep -c 'default  *db  *manual' < <(on "$from" ironclad backup list)
run on "$from" ironclad backup verify "$(on "$to" ironclad backup list | grep -o 's3://.*tar.gz' | tail -n 1)"

run power_on "$lost"
run on "$to" check_no_problem_is_open

#!/usr/bin/env bash
# Each restore of a Compose project's namespace gives it code that fits its data, and a copy stays a copy.
source "$(dirname "$0")/../lib.sh"

add_shell && IMAGE_USER=0 load_image sh sh sh:latest
mkdir "$SCRATCH/shop" && cd "$SCRATCH/shop"
cat >compose.yaml <<'YAML'
x-shell: &shell {image: sh, stop_grace_period: 1s, restart: always}
services:
  web:
    <<: *shell
    command: [-c, 'grep -q $$CODE /media/schema || echo -n $$CODE >>/media/schema; exec httpd -f -p 8080 -h /media']
    environment: {CODE: $CODE}
    ports: ['8000:8080']
    volumes: ['media:/media']
    x-ironclad: {host: shop.test}
  db:
    <<: *shell
    command: [-c, 'echo rows >/data/table; exec httpd -f -p 5000 -h /data']
    volumes: ['data:/data']
volumes: {media: , data: }
YAML
deploy() { CODE=$1 ironclad compose up --monitor 1s "${@:2}"; }
in_web() { kubectl exec -n "$1" web-0 -- sh -c "$2"; }

# runs NAMESPACE CODE SCHEMA
# shellcheck disable=SC2016
runs() { eventually prints "$2 $3" in_web "$1" 'echo $CODE $(cat /media/schema)'; }
newest_point() { field '.items[*].metadata.name' recoverypoints -n shop --sort-by .metadata.creationTimestamp | xargs -n 1 | tail -n 1; }

deploy 1
ironclad backup create -n shop
first=$(newest_point)
ironclad backup create --output "$SCRATCH/first.tar.gz"
deploy 2

step "old code does not come back to newer data"
ironclad compose -p shop down
rejected 'older version would run on newer data' ironclad backup restore -n shop
deploy 2
ironclad backup create -n shop

step "a copy works inside, and takes no other app's namespace or host name"
kubectl create namespace blog
kubectl create deployment -n blog web --image sh --replicas 0
rejected 'has workloads or data' ironclad backup restore -n shop --to blog
echo '{apiVersion: ironclad.io/v1, kind: HostnameClaim, metadata: {name: blog.test}, spec: {namespace: blog}}' | kubectl create -f -
rejected 'belongs to namespace blog' ironclad backup restore -n shop --to staging --host blog.test
ironclad backup restore -n shop --to staging --host staging.test
runs staging 2 12
(cd / && ironclad compose -n staging exec web true)
eventually prints rows in_web staging 'timeout 2 wget -qO- db:5000/table'
ironclad backup restore -n shop --to data-only --skip-objects
kubectl get -n data-only networkpolicy/ironclad-copy

step "a later release cannot lead out of the copy"
ironclad compose -p shop stop
rejected 'is an isolated copy' deploy 2 -n staging

step "a refresh gives the copy new code, data and host names"
deploy 3
ironclad backup create -n shop
rejected 'pass --replace' ironclad backup restore -n shop --to staging --host new.test
ironclad backup restore -n shop --to staging --host new.test --replace
runs staging 3 123
prints new.test field '.items[*].spec.rules[*].host' ingresses -n staging

step "a replacement takes the code back with the data, and the next up works"
restart_control_plane
kubectl create job -n shop later --image sh -- sleep 9999
prints '*statefulset/web would be replaced*job/later*would be stopped*' ironclad backup restore -n shop --from "$first" --replace --dry-run
ironclad backup restore -n shop --from "$first" --replace
runs shop 1 1
prints true field .spec.suspend job/later -n shop
prints '*A restore has brought back release 1.' ironclad compose -p shop releases

step "it is undone with all copies in the trash, and a rollback"
trashed() { ironclad volume trash -n shop | grep " $1 " | grep -o 'n1/[0-9a-f]*'; }
undo=(ironclad backup restore -n shop --replace --from "$(trashed media)")
rejected 'Name a copy for each claim' "${undo[@]}"
undo+=(--from "$(trashed data)")
rejected 'has also replaced objects' "${undo[@]}"
ironclad compose -p shop stop
"${undo[@]}" --skip-objects
ironclad compose -p shop rollback --monitor 1s
runs shop 3 123
deploy 4
runs shop 4 1234

step "a file does not put its code on the data of a later point"
ironclad backup create -n shop
kubectl delete namespace shop
eventually ironclad backup restore "$SCRATCH/first.tar.gz" -n shop --decline-newer --data-dir "$CLUSTER_DIR"
runs shop 4 1234
prints '* kubernetes-admin *' ironclad compose -p shop releases

step "a rollback with data undoes a migration of an external volume that the earlier release only reads"
mkdir "$SCRATCH/archive" && cd "$SCRATCH/archive"
kubectl create namespace archive
kubectl create -n archive -f - <<<'{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: papers},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}'
archive() {
  echo "{volumes: {papers: {external: true}}, services: {$2 web: {image: sh, stop_grace_period: 1s, restart: always,
    command: [-c, sleep 9999], volumes: ['papers:/papers$1']}}}" >compose.yaml
  ironclad compose -p archive up --monitor 1s
}
archive '' ''
ironclad compose exec web sh -c 'echo good >/papers/one'
archive :ro ''
archive :ro "migrate: {image: sh, command: [-c, 'echo ruined >/papers/one'], volumes: ['papers:/papers'], x-ironclad: {job: true}},"
prints ruined ironclad compose exec web cat /papers/one
ironclad compose rollback --with-data --yes --monitor 1s
prints good ironclad compose exec web cat /papers/one

step "no container starts while the restore that a new host has asked for has not brought its namespace's objects"
kubectl create namespace held
kubectl create -f - <<'YAML'
apiVersion: ironclad.io/v1
kind: NamespaceRestore
metadata: {name: recovery-held, labels: {ironclad.io/holds-pods: held}}
spec: {namespace: held, from: [missing]}
YAML
kubectl run -n held old --image sh --image-pull-policy Never -- -c 'sleep 9999'
eventually prints NamespaceNotRestored field '.status.containerStatuses[0].state.waiting.reason' pod/old -n held
rejected 'is being restored' ironclad backup create -n held
kubectl delete namespacerestore recovery-held
kubectl wait -n held pod/old --for condition=Ready --timeout 2m

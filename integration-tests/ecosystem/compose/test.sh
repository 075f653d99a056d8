#!/usr/bin/env bash
# `ironclad compose` parses files as Docker Compose does, and runs a project through its life.
# hosts/compose.sh builds and updates a real application.
source "$(dirname "$0")/../lib.sh"

step "a project converts to the same manifests as what Docker Compose makes of it"
"$CACHE_DIR/ironclad-compose/bin/docker-compose" --project-directory parsing --env-file parsing/variables.env config >"$SCRATCH/resolved.yaml"
ironclad compose -f "$SCRATCH/resolved.yaml" convert >"$SCRATCH/expected.yaml"
(cd parsing && ironclad compose --env-file variables.env convert) | diff "$SCRATCH/expected.yaml" -
kubectl apply --dry-run=server --validate=strict -f "$SCRATCH/expected.yaml"

add_shell && load_image sh sh sh:latest
mkdir -p "$SCRATCH/app/site" && cd "$SCRATCH/app"
echo first >site/index.html
echo hunter2 >password
cat >compose.yaml <<'YAML'
x-shell: &shell {image: sh, stop_grace_period: 1s}
services:
  web:
    <<: *shell
    command: [-c, 'httpd -p 8081 -h /site; exec httpd -f -p 8080 -h /site']
    ports: ['8000:8080']
    volumes: ['./site:/site:ro']
    tmpfs: /site/cache
    networks: {front: {aliases: [www.local]}, back: }
    depends_on: {migrate: {condition: service_completed_successfully}}
  migrate:
    <<: *shell
    command: [-c, 'wget -qO- my_store:9000/password && exit ${MIGRATION:-0}']
    networks: [back]
    depends_on: {my_store: {condition: service_healthy}}
  my_store:
    <<: *shell
    command: [-c, 'sleep 2; date >>/data/starts; cp /run/secrets/password /data; exec httpd -f -p 9000 -h /data']
    healthcheck: {test: [CMD, wget, -qO-, '127.0.0.1:9000/password'], interval: 1s}
    volumes: ['data:/data']
    secrets: [password]
    networks: [back]
  visitor:
    <<: *shell
    command: [-c, '${VISITOR:-sleep 9999}']
    networks: [front]
volumes: {data: }
networks: {front: , back: }
secrets: {password: {file: ./password}}
YAML
from() { kubectl exec -n app "$1" -- timeout 2 wget -qO- "$2"; }
pods() { field '.items[*].metadata.uid' pods -n app; }

step "up starts the services in order"
ironclad compose up | tee "$SCRATCH/output"
prints "*my-store is ready*migrate has completed*web is ready*web*$(node_ip):8000" cat "$SCRATCH/output"
prints first curl -sS "$(node_ip):8000"
prints '*my-store*Running*web*Running*:8000' ironclad compose ps
prints 'migrate-*| hunter2' ironclad compose logs migrate

step "names work on any port, within a network only"
prints first from deployment/visitor web:8081
prints first from deployment/visitor www.local:8080
prints hunter2 from deployment/web my_store:9000/password
rejected 'exit code 143' from deployment/visitor my-store:9000/password

step "a second up changes only what has changed"
before=$(pods)
restart_control_plane
ironclad compose up | (! grep -E 'created|configured|deleted')
prints "$before" pods
echo second >site/index.html
prints '*deployment/web configured*' ironclad compose up
eventually prints second curl -sS "$(node_ip):8000"

step "a rollback restores the files too, and the next up undoes it"
ironclad rollout undo -n app deployment/web
eventually prints first curl -sS "$(node_ip):8000"
ironclad compose up
eventually prints second curl -sS "$(node_ip):8000"

step "what the cluster would reject changes nothing"
with() { echo "$1" >extra.yaml && ironclad compose -f compose.yaml -f extra.yaml "${@:2}"; }
rejected 'so nothing was changed' with 'services: {web: {mem_limit: 1m, mem_reservation: 1g}}' up
rejected 'external PersistentVolumeClaim absent' with 'volumes: {data: {external: true, name: absent}}' up
rejected 'namespace "app" has port 8000' ironclad compose -p second up
ironclad compose -p second down --volumes

step "a failure is explained, and the next up repairs it"
MIGRATION=3 rejected 'code 3' ironclad compose up
VISITOR='echo no configuration; exit 1' rejected 'no configuration' ironclad compose up visitor
VISITOR='true' rejected 'x-ironclad.job' ironclad compose up visitor
ironclad compose up

step "a renamed service does not share its volume with its former self"
sed -i 's/my_store/store/g' compose.yaml
rejected 'still uses the volume data' ironclad compose up
prints '*statefulset/my-store deleted*statefulset/store created*' ironclad compose up --remove-orphans

step "down keeps the volumes, and what is not the project's"
with 'volumes: {data: {external: true}}' down --volumes
prints persistentvolumeclaim/data kubectl get all,pvc,networkpolicies,secrets -n app -o name
kubectl create service clusterip -n app web --tcp 80
rejected 'service/web in namespace app belongs to something else' ironclad compose up
ironclad compose down
kubectl delete service -n app web

ironclad compose up store
prints '3 /data/starts' kubectl exec -n app store-0 -- wc -l /data/starts
ironclad compose down --volumes
prints '' kubectl get all,pvc -n app -o name

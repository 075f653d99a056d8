#!/usr/bin/env bash
# `ironclad compose` parses files as Docker Compose does, and runs a project through its releases.
# hosts/compose.sh builds and updates a real application.
source "$(dirname "$0")/../lib.sh"

step "a project converts to the same manifests as what Docker Compose makes of it"
"$CACHE_DIR/ironclad-compose/bin/docker-compose" --project-directory parsing --env-file parsing/variables.env config >"$SCRATCH/resolved.yaml"
ironclad compose -f "$SCRATCH/resolved.yaml" convert >"$SCRATCH/expected.yaml"
(cd parsing && ironclad compose --env-file variables.env convert) | diff "$SCRATCH/expected.yaml" -
kubectl apply --dry-run=server --validate=strict -f "$SCRATCH/expected.yaml"

add_shell && IMAGE_USER=0 load_image sh sh sh:latest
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
    tmpfs: /cache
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
    volumes: ['data:/data', './inbox:/inbox']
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
# Only the steps about crashes need to watch new containers for long.
watching_up() { command ironclad compose up "$@"; }
ironclad() {
  case " $* " in
  *' compose '*' up '* | *' compose up '* | *' compose rollback '*) command ironclad "$@" --monitor 1s ;;
  *) command ironclad "$@" ;;
  esac
}
from() { kubectl exec -n app "$1" -- timeout 2 wget -qO- "$2"; }
pods() { field '.items[*].metadata.uid' pods -n app -l '!job-name'; }

step "up starts the services in order"
ironclad compose up --upload | tee "$SCRATCH/output"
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
ironclad compose up | grep -v job/migrate | (! grep -E 'created|configured|deleted')
prints "$before" pods
prints app-1 field '.items[*].metadata.name' composereleases -n app
echo second >site/index.html
prints '*deployment/web configured*' ironclad compose up
eventually prints second curl -sS "$(node_ip):8000"

step "a rollback restores the files too, and the next up undoes it"
ironclad compose rollback
eventually prints first curl -sS "$(node_ip):8000"
ironclad compose up
eventually prints second curl -sS "$(node_ip):8000"

step "what the cluster would reject changes nothing"
with() { echo "$1" >extra.yaml && ironclad compose -f compose.yaml -f extra.yaml "${@:2}"; }
rejected 'no service was changed' with 'services: {web: {mem_limit: 1m, mem_reservation: 1g}}' up
rejected 'external PersistentVolumeClaim absent' with 'volumes: {data: {external: true, name: absent}}' up
rejected 'port 8000 cannot be published' ironclad compose -p second up --upload
echo '{apiVersion: ironclad.io/v1, kind: HostnameClaim, metadata: {name: taken.test}, spec: {namespace: other}}' | kubectl create -f -
rejected 'taken.test belongs to another namespace' with 'services: {web: {x-ironclad: {host: taken.test}}}' up
rejected 'which something else uses' with 'name: kube-system' up
prints '*deployment/visitor would be configured*+*workingDir: /tmp*' with 'services: {visitor: {working_dir: /tmp}}' up --dry-run

step "a restart that cannot get a port stops nothing"
ironclad compose stop web
kubectl create service loadbalancer squatter --tcp 8000
eventually prints '?*' field '.status.loadBalancer.ingress[0].ip' service squatter
before=$(pods)
rejected 'port 8000 cannot be published' ironclad compose restart
prints "$before" pods
kubectl delete service squatter
ironclad compose start web

step "a release that fails returns to the one before, and two at once do not interleave"
VISITOR='echo no configuration; exit 1' rejected 'no configuration' ironclad compose up visitor
prints '*RolledBack*visitor has failed*' ironclad compose releases
prints second from deployment/visitor web:8081
VISITOR='sleep 8888' ironclad compose up visitor &
VISITOR='sleep 7777' ironclad compose up visitor
wait $!
prints '*visitor-*| no configuration*' ironclad compose logs visitor

step "a release ends without its client, and notices a crash that comes late"
VISITOR='sleep 4; exit 1' watching_up visitor &
eventually prints '*Deploying*' ironclad compose releases
pkill -9 -P $!
eventually prints '*Release * of app has failed*exited with code 1*' ironclad why -n app
prints second from deployment/visitor web:8081

step "kubectl alone rolls back, which ends a release that hangs, and so does cancel"
hang() {
  with 'services: {visitor: {healthcheck: {test: [CMD, "false"], start_period: 1h}}}' up visitor &
  eventually prints '*Deploying*' ironclad compose releases
}
hang
prints '*still running*' sh -c 'kubectl delete composereleases -n app --all --dry-run=server 2>&1 || true'
ironclad compose cancel
! wait $! || fail "a cancelled release has succeeded"
hang
numbers=$(field '.items[*].spec.number' composereleases -n app | xargs -n 1 | sort -n)
next=app-$(($(tail -n 1 <<<"$numbers") + 1))
echo "{apiVersion: ironclad.io/v1, kind: ComposeRelease, metadata: {name: $next}, spec: {rollbackTo: 3, monitorSeconds: 1}}" | kubectl create -n app -f -
kubectl wait -n app "composerelease/$next" --for 'jsonpath={.status.phase}=Succeeded' --timeout 2m
! wait $! || fail "a release has succeeded after its rollback"

step "a rollback whose pods would be rejected stops nothing"
eventually prints '' field '.items[*].metadata.deletionTimestamp' pods -n app
before=$(pods)
kubectl label namespace app pod-security.kubernetes.io/enforce=restricted
rejected 'no service was changed: the cluster rejects the pods' ironclad compose rollback 1
kubectl label namespace app pod-security.kubernetes.io/enforce-
prints "$before" pods

step "a release removes what others have added, and so does an up that changes nothing else"
kubectl set env -n app deployment/visitor STRAY=1
diff=$(VISITOR='sleep 9999' ironclad compose up visitor --dry-run)
[[ $diff == *STRAY* && $diff != *dnsPolicy* ]] || fail "the diff is not just the drift: $diff"
VISITOR='sleep 9999' ironclad compose up visitor
prints '' field '.spec.template.spec.containers[0].env[?(@.name=="STRAY")].value' deployment/visitor -n app
kubectl patch -n app deployment/visitor -p '{"spec": {"template": {"spec": {"hostname": "stray"}}}}'
rolled_out -n app deployment/visitor
VISITOR='sleep 9999' ironclad compose up visitor
prints visitor ironclad compose exec visitor sh -c 'hostname | cut -d- -f1'

step "a schedule runs on the cluster, and run uses the release rather than the file"
with 'services: {report: {image: sh, command: [-c, echo released], x-ironclad: {schedule: "0 3 * * *"}}}' up report
prints released with 'services: {report: {image: sh, command: [-c, echo edited]}}' run report
kubectl create job -n app --from cronjob/report now
eventually prints 'now-*| released' ironclad compose logs report
kubectl delete job -n app now
ironclad compose down report

step "no migration runs without its snapshot"
kubectl annotate -n app pod my-store-0 'pre.hook.backup.velero.io/command=["false"]'
MIGRATION=3 rejected 'its snapshot failed' ironclad compose up
prints '*Rejected*its snapshot failed*' ironclad compose releases
kubectl annotate -n app pod my-store-0 pre.hook.backup.velero.io/command-

step "a failed migration stops the release, and a rollback can take the data back too"
MIGRATION=3 rejected '--with-data' ironclad compose up
ironclad compose exec my_store touch /data/later
rejected 'are set aside' ironclad compose rollback --with-data </dev/null
ironclad compose rollback --with-data --yes &
eventually prints '*Deploying*' ironclad compose releases
rejected 'cannot be cancelled' ironclad compose cancel
wait $!
prints $'password\nstarts' ironclad compose exec my_store ls /data

step "the owner can declare that a failed migration is undone"
undone='{x-ironclad: {on_failure: rollback-with-data}, services: {migrate: {command: [-c, touch /data/half; exit 1], volumes: [data:/data]}}}'
rejected 'runs again' with "$undone" up
prints $'password\nstarts' ironclad compose exec my_store ls /data

step "a missing .env changes nothing"
echo 'VISITOR="sleep 6666"' >.env
ironclad compose up visitor
rm .env
rejected 'Is .env missing' ironclad compose up

step "the roles edit and view are enough to deploy and to look, and view reads no variable"
for role in edit view; do
  kubectl create serviceaccount -n app $role
  kubectl create rolebinding -n app $role --clusterrole $role --serviceaccount app:$role
  kubectl config view --raw --flatten >"$SCRATCH/$role"
  kubectl --kubeconfig "$SCRATCH/$role" config set-credentials $role --token "$(kubectl create token -n app $role)"
  kubectl --kubeconfig "$SCRATCH/$role" config set-context --current --user $role
done
mkdir inbox && echo letter >inbox/first
KUBECONFIG=$SCRATCH/edit ironclad compose up --allow-missing-variables
prints letter ironclad compose exec my_store cat /inbox/first
KUBECONFIG=$SCRATCH/view prints '*Succeeded*serviceaccount:app:edit*before-app*' ironclad compose releases
KUBECONFIG=$SCRATCH/view prints '*web*Running*' ironclad compose ps
KUBECONFIG=$SCRATCH/view kubectl get all,configmaps,composereleases -n app -o yaml | (! grep 'sleep 6666')

step "a renamed service does not share its volume with its former self"
sed -i 's/my_store/store/g' compose.yaml
rejected 'still uses the volume' ironclad compose up
prints '*statefulset/my-store deleted*statefulset/store created*' ironclad compose up --remove-orphans

step "down keeps the volumes, and what is not the project's"
with 'volumes: {data: {external: true}}' down --volumes
prints $'persistentvolumeclaim/app.files\npersistentvolumeclaim/data\nsecret/app.compose' kubectl get all,pvc,networkpolicies,secrets -n app -o name
kubectl create service clusterip -n app web --tcp 80
rejected 'service/web in namespace app belongs to something else' ironclad compose up
ironclad compose down
kubectl delete service -n app web

ironclad compose up store
prints '5 /data/starts' kubectl exec -n app store-0 -- wc -l /data/starts
ironclad compose down --volumes
prints persistentvolumeclaim/app.files kubectl get all,pvc -n app -o name

step "a project as 0.2.0 has deployed it keeps its claim for a folder, and what was only in its container"
mkdir "$SCRATCH/old" && cd "$SCRATCH/old"
kubectl create namespace old
kubectl apply -n old --server-side --field-manager ironclad-compose -f - <<'YAML'
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: library
  labels: {app.kubernetes.io/part-of: old, app.kubernetes.io/managed-by: ironclad-compose}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: db
  labels: {app.kubernetes.io/part-of: old, app.kubernetes.io/name: db, app.kubernetes.io/managed-by: ironclad-compose}
spec:
  serviceName: db
  podManagementPolicy: Parallel
  selector: {matchLabels: &pods {app.kubernetes.io/part-of: old, app.kubernetes.io/name: db}}
  template:
    metadata: {labels: *pods}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: db, image: sh, args: [-c, sleep 9999], env: [{name: DSN, value: hunter2}], volumeMounts: [{name: library, mountPath: /library}]}]
      volumes: [{name: library, persistentVolumeClaim: {claimName: library}}]
YAML
rolled_out -n old statefulset/db
kubectl exec -n old db-0 -- sh -c 'mkdir /tables && echo rows >/tables/one && echo photo >/library/one'

echo "services: {db: {image: sh, command: [-c, sleep 9999], stop_grace_period: 1s, volumes: [./library:/library, /tables]}}" >compose.yaml
rejected 'would lose any data' ironclad compose restart
rejected 'would lose any data' ironclad compose down
ironclad compose up
prints $'rows\nphoto' ironclad compose exec db cat /tables/one /library/one
[[ $(kubectl get -n old controllerrevisions,composereleases -o yaml) != *hunter2* ]] || fail "a viewer can read an old variable"
rejected 'without its data' ironclad compose rollback
ironclad compose down --volumes
prints persistentvolumeclaim/library kubectl get pvc -n old -o name

step "a new one-shot counts as a migration, and no rollback runs one again"
mkdir "$SCRATCH/local" && cd "$SCRATCH/local"
cat >compose.yaml <<'YAML'
services:
  db: {image: sh, command: [-c, sleep 9999], stop_grace_period: 1s, volumes: [./data:/data]}
  seed: {image: sh, command: [-c, 'echo run >>/data/runs'], volumes: [./data:/data]}
YAML
ironclad compose up
sed -i '/seed/d' compose.yaml
rejected 'was not undone' with 'services: {migrate: {image: sh, command: [-c, exit 1]}}' up --remove-orphans
ironclad compose rollback
prints run cat data/runs

step "running services are not switched to another folder"
cp -a . ../copy
(cd ../copy && rejected 'still write to the old place' ironclad compose -p local up --take-over)
ironclad backup create -n local
kubectl delete namespace local
ironclad backup restore -n local --decline-newer
rolled_out -n local statefulset/db
prints '*a restored copy*' sh -c 'ironclad compose up --remove-orphans --keep-files 2>&1'

step "the restored copy can become the folder again"
ironclad compose stop
mv data data.old
ironclad compose up --take-over
prints run cat data/runs

#!/usr/bin/env bash
# The other users of a Compose project's namespace get neither its folder nor its former passwords.
source "$(dirname "$0")/../lib.sh"

add_shell && IMAGE_USER=0 load_image sh sh sh:latest
up() { ironclad compose up --monitor 1s --no-snapshot "$@"; }
editor() { kubectl --as eve -n site "$@"; }
plant() {
  editor create -f - <<'YAML'
apiVersion: v1
kind: Pod
metadata: {name: planted}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: sh, image: sh, args: [-c, touch /data/planted], volumeMounts: [{name: files, mountPath: /data, subPath: data}]}]
  volumes: [{name: files, persistentVolumeClaim: {claimName: site.files}}]
YAML
}

step "a pod that came before the first up does not get the folder"
mkdir "$SCRATCH/site" && cd "$SCRATCH/site"
echo 'services: {web: {image: sh, command: [-c, sleep 9999], stop_grace_period: 1s, volumes: [./data:/data]}}' >compose.yaml
kubectl create namespace site
kubectl create rolebinding -n site eve --clusterrole edit --user eve
eventually plant
rejected 'no service was changed' up -n site
kubectl wait -n site pod/planted --for 'jsonpath={.status.containerStatuses[0].restartCount}=1' --timeout 2m
kubectl delete -n site pod/planted
rejected 'was used before' up -n site
kubectl delete -n site pvc site.files
up -n site
ironclad compose exec web touch /data/own
prints own ls data
rejected 'only an administrator' plant
rejected 'only an administrator' editor delete pvc site.files
kubectl create rolebinding -n site ann --clusterrole admin --user ann
eventually kubectl --as ann auth can-i -n site create volumerestores
rejected 'only an administrator' kubectl --as ann create -n site -f - <<<'{apiVersion: ironclad.io/v1, kind: VolumeRestore, metadata: {name: a}}'

step "an undeleted claim is guarded like the original"
ironclad compose down
kubectl delete -n site pvc site.files
plant
ironclad undelete -n site pvc/site.files --yes
eventually prints '*pod/planted already mounts*' kubectl events -n site --for pvc/site.files
kubectl delete -n site pod/planted
kubectl wait -n site pvc/site.files --for 'jsonpath={.status.phase}=Bound' --timeout 2m
rejected 'only an administrator' plant
up
prints own ironclad compose exec web ls /data

step "a new deployer cannot read a replaced password, and an administrator can still return to it"
mkdir "$SCRATCH/shop" && cd "$SCRATCH/shop"
# shellcheck disable=SC2016
echo 'services: {web: {image: sh, command: [-c, sleep 9999], stop_grace_period: 1s, environment: {KEY: $KEY}}}' >compose.yaml
KEY=first up
KEY=second up
ironclad backup create -n shop
eventually prints '' field '.items[*].metadata.deletionTimestamp' pods -n shop
ironclad access grant ci --role deployer -n shop >"$SCRATCH/ci"
deployer() { KUBECONFIG=$SCRATCH/ci "$@"; }
keys() { deployer field '.items[*].data.KEY' secrets -n shop; }
# shellcheck disable=SC2016
key() { ironclad compose exec web sh -c 'echo $KEY'; }

prints "$(printf second | base64)" keys
ironclad backup restore -n shop --replace
prints "$(printf second | base64)" keys
rejected 'only an administrator can return to it' deployer ironclad compose rollback --monitor 1s
KEY=third deployer up
deployer ironclad compose rollback --monitor 1s
prints second key
[[ $(keys) != *$(printf first | base64)* ]] || fail "a rejected rollback has left its Secret"
ironclad compose rollback 1 --monitor 1s
prints first key

step "an upgrade removes a variable that 0.2.0 has left in a ReplicaSet, also of a workload that it still runs"
legacy='{metadata: {annotations: null}, spec: {containers: [{name: web, env: [{name: OLD, value: hunter2}]}]}}'
kubectl patch -n shop deployment/web -p "spec: {template: $legacy}"
rolled_out -n shop deployment/web
kubectl set env -n shop deployment/web OLD-
rolled_out -n shop deployment/web
old_values() { field '.items[*].spec.template.spec.containers[0].env[?(@.name=="OLD")].value' replicasets -n shop; }
restart_control_plane
eventually prints '' old_values

step "it also takes them out of each kind of workload that a restore brings back, and of its pods, and restarts none"
kubectl create namespace old
labels='{app.kubernetes.io/part-of: old, app.kubernetes.io/name: NAME}'
legacy_object() {
  echo "{apiVersion: $1, kind: $2, spec: {$3},
    metadata: {name: NAME, labels: ${labels%\}}, app.kubernetes.io/managed-by: ironclad-compose}}}" |
    sed "s/NAME/${2,,}/g" | kubectl apply -n old --server-side --field-manager ironclad-compose -f -
}
pod_template() {
  echo "template: {metadata: {labels: $labels}, spec: {restartPolicy: $1, terminationGracePeriodSeconds: 0,
    containers: [{name: sh, image: sh, args: [-c, $2], env: [{name: OLD, value: 'hunter\$\$2'}]}]}}"
}
legacy_object v1 Service 'clusterIP: None'
legacy_object batch/v1 Job "$(pod_template Never exit)"
for kind in Deployment StatefulSet DaemonSet; do
  legacy_object apps/v1 $kind "selector: {matchLabels: $labels}, $(pod_template Always 'sleep 9999')"
  rolled_out -n old "$kind/${kind,,}"
done
kubectl wait -n old job/job --for condition=Complete --timeout 2m
containers() { field '.items[*].status.containerStatuses[0].containerID' pods -n old --field-selector status.phase=Running; }
leftovers() { kubectl get all,controllerrevisions -n old -o yaml | grep -c 'hunter\|paused: true\|OnDelete' || true; }
before=$(containers)
eventually prints 0 leftovers
for kind in deployment statefulset daemonset; do rolled_out -n old $kind/$kind; done
prints "$before" containers
kubectl delete -n old pod/statefulset-0
# shellcheck disable=SC2016
eventually prints 'hunter$2' kubectl exec -n old statefulset-0 -- sh -c 'echo $OLD'

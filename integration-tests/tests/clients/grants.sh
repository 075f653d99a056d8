#!/bin/bash
# Usage: grants.sh life_cycle|roles
#
# Tests `ironclad access` in an empty directory. KUBECONFIG is an administrator's, and IRONCLAD and IRONCTL name the binaries.
set -eEuo pipefail
trap 'echo "line $LINENO has failed: $BASH_COMMAND" >&2' ERR
KEYS=$PWD
IMAGE=ironclad/demo:0.1.0
WAIT_SECONDS=60

ironclad() { "$IRONCLAD" "$@"; }
grant() { ironclad access grant "$@" >"$KEYS/new" && mv "$KEYS/new" "$KEYS/$1"; }
as() { KUBECONFIG=$KEYS/$1 "${@:2}"; }

# exits CODE PATTERN COMMAND...
exits() {
    local output code=0
    output=$("${@:3}" 2>&1) || code=$?
    if [ "$code" != "$1" ] || ! grep -Eq -- "$2" <<<"$output"; then
        echo "${*:3}: expected $1 and '$2', got $code and: $output" >&2
        return 1
    fi
}
prints() { exits 0 "$@"; }
fails() { exits 1 "$@"; }

eventually() {
    local deadline=$((SECONDS + WAIT_SECONDS))
    while ((SECONDS < deadline)); do
        if "$@" 2>/dev/null; then return; fi
        sleep 0.2
    done
    "$@"
}

# open_stream NAME PATTERN COMMAND...: leaves a command running once it has printed the pattern.
streams=()
open_stream() {
    local file=$KEYS/stream-$1
    { "${@:3}" >"$file" 2>&1 || touch "$file.failed"; touch "$file.closed"; } >/dev/null 2>&1 &
    streams+=("$file")
    eventually prints "$2" cat "$file"
}

revoke_closes_streams() {
    for file in "${streams[@]}"; do test ! -e "$file.closed"; done
    ironclad access revoke "$1"
    for file in "${streams[@]}"; do eventually prints . ls "$file.closed"; done
}

# pod NAMESPACE FIELDS
pod() {
    printf '%s\n' 'apiVersion: v1' 'kind: Pod' 'metadata: {name: attack}' "spec: {containers: [{name: c, image: '$IMAGE'}], $2}" |
        kubectl create -n "$1" -f -
}

# access_grant NAME FIELDS
access_grant() {
    printf '%s\n' 'apiVersion: ironclad.io/v1' 'kind: AccessGrant' "metadata: {name: $1}" \
        "spec: {expirationTime: '2100-01-01T00:00:00Z', $2}" | kubectl create -f -
}

life_cycle() {
    echo "# a deployer gets a new namespace, and nothing else"
    "$IRONCTL" access grant ci --role deployer -n shop >"$KEYS/ci"
    prints 600 stat -c %a ci
    prints 'ci +deployer +shop .* active' ironclad access list
    eventually as ci kubectl create configmap settings
    eventually prints 'ironclad-access:ci.*configmap/settings' ironclad history -n shop
    fails forbidden as ci kubectl get pods -n default
    fails forbidden as ci kubectl create token -n ironclad-access ci
    fails forbidden as ci kubectl label namespace shop pod-security.kubernetes.io/enforce-
    fails forbidden as ci kubectl create rolebinding stay --clusterrole edit --serviceaccount shop:default
    fails PodSecurity as ci pod shop 'volumes: [{name: v, hostPath: {path: /}}]'
    fails 'NFS without' as ci pod shop 'volumes: [{name: v, nfs: {server: localhost, path: /}}]'
    fails PriorityClasses as ci pod shop 'priorityClassName: system-node-critical'
    as ci kubectl create service clusterip web --tcp 80
    fails 'externalips.ironclad.io' as ci kubectl patch service web -p '{"spec": {"externalIPs": ["192.0.2.1"]}}'
    fails host-ports as ci kubectl create service loadbalancer thief --tcp 9093
    as ci kubectl annotate service web 'ironclad.io/host-ports=*'
    kubectl create service nodeport allowed -n shop --tcp 80
    as ci kubectl label service allowed keeps=its-port
    fails 'node ports' as ci kubectl create service nodeport thief --tcp 80 --node-port 31000
    fails 'node ports' as ci kubectl patch service web -p '{"spec": {"type": "LoadBalancer"}}'
    as ci kubectl patch service web -p '{"spec": {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false}}'
    fails host-ports as ci kubectl annotate service web ironclad.io/host-ports-

    echo "# the rules hold for an administrator too"
    fails allow-host-access kubectl create rolebinding -n default for-shop --clusterrole view --serviceaccount shop:default
    kubectl label namespace shop --overwrite pod-security.kubernetes.io/enforce=privileged
    fails 'host namespaces' pod shop 'hostPID: true'
    kubectl label namespace shop --overwrite pod-security.kubernetes.io/enforce=baseline

    echo "# kubectl alone can grant and revoke"
    access_grant plain 'role: viewer, namespace: shop'
    kubectl wait accessgrant/plain --for 'jsonpath={.status.phase}=Active'
    token=$(kubectl create token -n ironclad-access plain)
    as ci kubectl --token "$token" get configmaps
    fails 'cannot be changed' kubectl patch accessgrant plain --type merge -p '{"spec": {"role": "deployer"}}'
    kubectl delete accessgrant plain
    eventually fails Unauthorized as ci kubectl --token "$token" get configmaps

    fails 'needs a namespace' access_grant plain 'role: deployer'
    access_grant plain 'role: deployer, namespace: kube-system'
    eventually prints 'Denied.*own components' kubectl get accessgrant plain -o 'jsonpath={.status.phase}{.status.risks}'
    kubectl delete accessgrant plain

    echo "# a deployer of the default namespace does not get the API's Service"
    grant local --role deployer -n default
    fails 'Service of the API' as local kubectl patch service kubernetes -p '{"spec": {"selector": {"app": "thief"}}}'
    fails 'Service of the API' as local kubectl delete service kubernetes
    prints 'do not cover the deliveries' as local ironclad notify show
    as local kubectl create service clusterip other --tcp 80
    as local kubectl delete service other
    ironclad access revoke local
    kubectl label namespace default pod-security.kubernetes.io/enforce- access.ironclad.io/confined-

    echo "# a second grant renews the first"
    fails 'already deployer' grant ci --role admin
    cp ci earlier
    grant ci --role deployer -n shop
    fails Unauthorized as earlier kubectl get pods

    echo "# a revocation closes watches, and cannot be undeleted"
    open_stream rest settings as ci kubectl get configmaps --watch
    open_stream grpc settings as ci ironclad get configmaps --watch
    revoke_closes_streams ci
    prints 'No access' ironclad access list
    fails 'has no access' ironclad access revoke ci
    ironclad undelete -n ironclad-access serviceaccount/ci --yes
    prints 'No access' ironclad access list
    fails Unauthorized as ci kubectl get pods

    echo "# a binding that comes back gives nothing to a later grant"
    ironclad access revoke ci
    grant ci --role viewer
    ironclad undelete -n shop rolebinding/ironclad-access:ci --yes
    fails forbidden as ci kubectl get secrets -n shop
    [ "$(ironclad access list | grep --count '^ci ')" = 1 ]
    ironclad access revoke ci

    echo "# an undeleted namespace gives no rights that a grant could not check"
    kubectl create namespace blog
    kubectl create rolebinding -n blog for-wiki --clusterrole edit --serviceaccount wiki:default
    kubectl create rolebinding -n blog for-bob --clusterrole edit --user bob
    grant dev --role deployer -n blog
    kubectl create rolebinding -n blog for-dev --clusterrole edit --serviceaccount ironclad-access:dev
    kubectl delete namespace blog
    grant editor --role deployer -n wiki
    kubectl create rolebinding for-blog --clusterrole edit --serviceaccount blog:default
    eventually fails 'rights of RoleBinding default/for-blog' ironclad undelete namespace blog --yes
    kubectl delete rolebinding for-blog
    fails 'for-wiki names a ServiceAccount' ironclad undelete namespace blog --yes
    [ "$(kubectl get rolebindings -n blog -o 'jsonpath={.items[*].metadata.name}')" = for-bob ]
    fails Unauthorized as dev kubectl get secrets
    eventually prints '^dev .*revoked' ironclad access list
    grant dev --role deployer -n blog
    as dev kubectl get secrets
    ironclad undelete -n blog rolebinding/for-dev --yes

    echo "# a name inherits nothing, and what others created stays"
    grant ann --role admin
    fails 'cannot replace itself' as ann grant ann --role admin
    kubectl delete serviceaccount -n ironclad-access ann
    eventually prints '^ann .*revoked' ironclad access list
    grant ann --role viewer
    fails forbidden as ann kubectl get secrets
    fails forbidden as ann kubectl get clusterproblems
    kubectl create clusterrolebinding by-hand --clusterrole edit --serviceaccount ironclad-access:ann
    prints by-hand ironclad access revoke ann
    fails by-hand grant ann --role viewer
    kubectl create serviceaccount -n ironclad-access bot
    fails 'has no access' ironclad access revoke bot
    fails 'belongs to no grant' grant bot --role viewer

    echo "# a risk stops the grant before any change"
    fails 'own components' grant eve --role deployer -n kube-system
    pod default 'hostPID: true'
    fails 'Pod attack uses host namespaces' grant eve --role deployer -n default
    fails NotFound kubectl get serviceaccount -n ironclad-access eve
    grant eve --role deployer -n default --allow-host-access
    prints '^namespace/default' kubectl get namespaces -o name -l '!pod-security.kubernetes.io/enforce'
    prints 'Pod attack' ironclad access list

    echo "# a stricter level stays"
    kubectl label namespace shop --overwrite pod-security.kubernetes.io/enforce=restricted
    grant ci --role deployer -n shop
    fails restricted as ci pod shop ''
}

# project NAME VOLUMES [FIELDS]: writes a Compose project, and enters its folder.
project() {
    mkdir -p "$KEYS/projects/$1/files"
    cd "$KEYS/projects/$1"
    printf '%s\n' "services: {web: {image: '$IMAGE', user: '0', stop_grace_period: 0s, volumes: [data:/data, '$2'], ${3:-}}}" \
        'volumes: {data: }' >compose.yaml
}

# Each line of standard input is a pattern and a command.
reads() {
    while read -ra words; do
        eventually prints "${words[0]}" as "$1" ironclad "${words[@]:1}" </dev/null
    done
}

viewers_read() {
    grant local --role viewer -n shop
    grant global --role viewer
    as global kubectl config set-context --current --namespace shop

    for viewer in local global; do
        reads $viewer <<'END'
web-0 get all
Containers describe pod web-0
listening logs web-0
. why
healthy why web-0
. status
statefulset history
Running compose ps
listening compose logs
shop compose ls
8099 compose port web 8080
Succeeded compose releases
data volume list
shop|No.recovery backup list
IMAGE image list
complete rollout status statefulset/web
REVISION rollout history statefulset/web
met wait --for=condition=Ready pod/web-0
web-0 top pods
Server version
END
        fails forbidden as $viewer ironclad get secrets
        fails forbidden as $viewer ironclad exec web-0 -- /demo env
    done

    reads global <<'END'
n1 get nodes,hosts
n1 describe node n1
n1 why node/n1
n1 top nodes
HOST status
Ready cluster status
backup config get
demo image list
trash volume trash
Secret notify show
local access list
END
    fails forbidden as global ironclad image delete "$IMAGE"
    fails forbidden as global ironclad volume empty-trash --all
    fails forbidden as local ironclad get pods -n default
}

roles() {
    echo "# a deployer takes over an administrator's project"
    project shop ./files:/files:ro "ports: ['8099:8080']"
    ironclad compose up --monitor 0s
    prints 'can read .*/shop/files' grant ci --role deployer -n shop
    viewers_read
    project shop ./files:/files:ro "ports: ['8099:8080'], environment: [A=b]"
    as ci ironclad compose up --monitor 0s
    as ci ironclad compose rollback --monitor 0s
    cp -r . ../checkout
    fails 'pass -p' as ci ironclad compose -f ../checkout/compose.yaml up
    fails 'Read-only' as ci ironclad compose exec -T web /demo write /files/planted x

    echo "# a restore brings back no grant"
    ironclad backup create -n shop
    kubectl delete rolebinding -n shop ironclad-access:ci
    ironclad backup restore -n shop
    eventually fails 'logged in' as ci kubectl get pods
    grant ci --role deployer -n shop

    echo "# a deployer's workloads come back with no rights that were not accepted"
    kubectl create rolebinding -n default for-copy --clusterrole view --serviceaccount copy:default
    fails 'rights of RoleBinding default/for-copy' ironclad backup restore -n shop --to copy
    ironclad backup create --output cluster.tar.gz --data-dir "${KUBECONFIG%/*}"
    fails 'rights of RoleBinding' ironclad backup restore cluster.tar.gz -n shop --to copy --data-dir "${KUBECONFIG%/*}"
    fails NotFound kubectl get namespace copy
    kubectl annotate rolebinding -n default for-copy ironclad.io/allow-host-access=true
    prints 'statefulset/web created' ironclad backup restore -n shop --to copy
    kubectl delete namespace copy

    echo "# nor do they escape through a namespace that exists"
    kubectl create namespace open
    for option in --dry-run --replace; do
        fails 'not confined' ironclad backup restore -n shop --to open $option
        fails 'not confined' ironclad backup restore cluster.tar.gz -n shop --to open $option --data-dir "${KUBECONFIG%/*}"
    done
    prints 'No resources' kubectl get services,persistentvolumeclaims -n open
    kubectl create rolebinding -n open own --clusterrole cluster-admin --serviceaccount open:default
    fails 'rights of RoleBinding open/own' kubectl label namespace open access.ironclad.io/confined=true
    kubectl delete namespace open --wait=false

    echo "# a restore from a file gives its labels to no other namespace"
    kubectl label namespace shop access.ironclad.io/confined-
    ironclad backup create --output unconfined.tar.gz --data-dir "${KUBECONFIG%/*}"
    ironclad backup create -n shop
    kubectl label namespace shop access.ironclad.io/confined=true
    kubectl create namespace plain
    ironclad backup restore unconfined.tar.gz -n shop --to plain --data-dir "${KUBECONFIG%/*}"
    prints 'No resources' kubectl get namespaces --field-selector metadata.name=plain -l pod-security.kubernetes.io/enforce
    kubectl delete namespace plain --wait=false

    echo "# but it confines one that it has created from an older point"
    ironclad backup restore cluster.tar.gz -n shop --to older --data-dir "${KUBECONFIG%/*}"
    prints older kubectl get namespaces -l access.ironclad.io/confined
    kubectl delete namespace older --wait=false

    echo "# a rehearsal has only the rights that all pods have"
    kubectl create rolebinding -n default for-all --clusterrole view --group system:serviceaccounts
    ironclad backup rehearse -n shop
    kubectl delete rolebinding -n default for-all

    echo "# the node does not write to the folder for a pod either"
    as ci kubectl create -f - <<END
apiVersion: v1
kind: Pod
metadata: {name: fill, annotations: {ironclad.io/fill-from-image: /files}}
spec:
  volumes: [{name: v, persistentVolumeClaim: {claimName: shop.files}}]
  containers: [{name: c, image: '$IMAGE', volumeMounts: [{name: v, mountPath: /files, subPath: files, readOnly: true}]}]
END
    eventually prints 'cannot fill.*only for reading' as ci kubectl get pod fill -o json
    as ci kubectl delete pod fill --now

    echo "# the administrator cannot open the folder by accident"
    project shop ./files:/files
    fails 'could write to' ironclad compose up

    echo "# a revocation closes logs, shells and forwarded ports"
    echo hello >greeting
    mkfifo input
    exec 3<>input
    for client in kubectl ironclad; do
        open_stream "$client-logs" listening as ci $client logs -f web-0
    done
    for client in "$IRONCLAD" kubectl 'env KUBECTL_REMOTE_COMMAND_WEBSOCKETS=false kubectl'; do
        open_stream "exec-${#streams[@]}" hello as ci bash -c "$client exec -i web-0 -- /demo cat < <(cat greeting input)" 3>&-
    done
    open_stream forward Forwarding as ci kubectl port-forward web-0 :8080
    revoke_closes_streams ci
    for file in "$KEYS"/stream-exec-*.closed; do test -e "${file%.closed}.failed"; done
    exec 3>&-

    echo "# the advice for a writable folder works, and keeps the data"
    project blog ./files:/files
    echo kept >files/post
    ironclad compose up --monitor 0s
    kubectl create rolebinding -n blog eve --clusterrole edit --user eve
    fails 'only an administrator' kubectl --as eve exec -n blog web-0 -- /demo write /files/planted x
    fails 'only an administrator' kubectl --as eve set env -n blog statefulset/web A=b
    fails 'can write to .*/blog/files' grant ci --role deployer -n blog
    advice=$(grant ci --role deployer -n blog 2>&1 | sed -n 's/.*keeps its files: //p' || true)
    eval "${advice% && *}"
    fails 'can be undeleted' grant ci --role deployer -n blog
    eval "${advice##* && }"
    grant ci --role deployer -n blog
    echo uploaded >files/new
    as ci ironclad compose up --monitor 0s
    prints kept as ci ironclad compose exec -T web /demo cat /files/post /files/new
    as ci ironclad compose exec -T web /demo write /files/planted x
    test -e files/post
    test ! -e files/planted

    echo "# an administrator's new project beside a deployer is uploaded"
    grant dev --role deployer -n wiki
    project wiki ./files:/files
    ironclad compose up --monitor 0s
    as dev ironclad compose exec -T web /demo write /files/planted x
    test ! -e files/planted
}

"$1"

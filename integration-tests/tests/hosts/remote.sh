#!/bin/bash
# Moves a volume and changes a setting with the client binary, kubectl and grpcurl. They run outside the hosts, with only a
# kubeconfig. The gRPC calls are the examples of the documentation.
#
#   remote.sh IRONCTL
source "$(dirname "$0")/storage.sh"

DOCS=$(realpath "$(dirname "$0")/../../../docs")
client=$1
ironclad() { "$client" "$@"; }

# example PAGE TEXT: prints the first code block after a text.
example() {
    awk -v text="$2" 'index($0, text) { found = 1 } found && /^```/ { if (inside++) exit; next } inside' "$DOCS/$1"
}

# holds NODE: checks that the pod runs on a node and reads its data, and that only this node has the volume.
holds() {
    eventually prints "^db-0 +1/1 +Running .* $1 " kubectl get pod db-0 -o wide
    prints '^kept$' ironclad exec db-0 -- /demo cat /data/row
    for host in n1 n2; do
        [ "$host" = "$1" ] || fails on $host sh -c 'ls -d /var/lib/ironclad/local-path/*_shop_db' 2>/dev/null
    done
}

# runs_with KEY VALUE HOST...: checks a setting on the hosts themselves.
runs_with() {
    kubectl wait clusterconfig/cluster --for condition=RolledOut --timeout 3m
    for host in "${@:3}"; do prints "^$1 .*$2" on "$host" /release/ironclad config show; done
}

hosts=(n1 n2)
run on n1 /release/ironclad install
read -ra join_flags <<<"$(on n1 /release/ironclad token create | sed -n 's/.*join //p')"
run on n2 /release/ironclad install --one-process "${join_flags[@]}"
on n1 /release/ironclad kubeconfig --server 10.83.0.1 >"$KUBECONFIG"

kubectl create namespace shop
kubectl config set-context --current --namespace shop
kubectl cordon n2
kubectl apply -f - <<'YAML'
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: db},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {selector: {matchLabels: {app: db}}, template: {
  metadata: {labels: {app: db}},
  spec: {volumes: [{name: v, persistentVolumeClaim: {claimName: db}}], containers: [{
    name: c, image: "ironclad/demo:0.1.0", env: [{name: DRAIN_SECONDS, value: "0"}], securityContext: {runAsUser: 0},
    volumeMounts: [{name: v, mountPath: /data}]}]}}}}
YAML
wait_until_ready pod/db-0
kubectl uncordon n2
ironclad exec db-0 -- /demo write /data/row kept

echo "# a move with the CLI"
run ironclad volume move db --to n2
holds n2

echo "# a move with kubectl"
kubectl apply -f - <<<'{apiVersion: ironclad.io/v1, kind: VolumeMove, metadata: {name: back}, spec: {claimName: db}}'
run kubectl wait --timeout 120s --for condition=Complete volumemove/back
holds n1

echo "# a move with gRPC"
cd "$SCRATCH"
eval "$(example grpc.md '## Get the credentials')"
eval "$(example grpc.md '## From a shell')"
eval "$(example operations/move-a-volume.md '## With gRPC')" >watch &
eventually grep -q '"result": "Moved"' watch
eventually prints 'db-to-n2 .*Finished' kubectl get volumemoves
holds n2
prints 'shop +db +n2 .* ok$' ironclad volume list

echo "# a setting with the CLI"
run ironclad config set backup.keep=3
runs_with backup.keep 3 n1

echo "# a setting with kubectl"
kubectl patch clusterconfig cluster --type merge -p '{"spec": {"disable": ["metrics-api"]}}'
runs_with cluster.disable metrics-api n1 n2

echo "# a setting with gRPC"
eval "$(example operations/configuration.md 'Or with the function')"
runs_with cluster.recovery fast n1 n2

holds n2
eventually ironclad status
run check_no_problem_is_open

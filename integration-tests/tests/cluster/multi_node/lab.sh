#!/bin/sh
# Usage: lab.sh LAB-NETNS.SH IRONCLAD
#
# Starts the two-node lab and reaches a pod on the second node with kubectl on the first. Run it in a private
# mount namespace.
set -eu
script=$1 ironclad=$2
# Use a private /run/netns to avoid name conflicts with a running lab.
mkdir -p /run/netns
mount -t tmpfs lab /run/netns
one="nsenter --net=/run/netns/lab-one"
export KUBECONFIG="$IRONCLAD_LAB/ironclad-lab/one/admin.kubeconfig" KUBECACHEDIR="$IRONCLAD_LAB/cache"
clients=
trap 'kill $clients || true; "$script" down 2 "$ironclad"; [ -z "$(ip netns)" ]' EXIT

"$script" up 2 "$ironclad"
$one kubectl run web --image ironclad/demo:0.1.0 --port 8080 --env DRAIN_SECONDS=0 --overrides '{"spec": {"nodeName": "two"}}'
$one kubectl expose pod web
$one kubectl wait --for condition=Ready pod/web
expect_response() {
    $one curl -fsS --noproxy '*' --max-time 3 --retry 10 --retry-delay 1 --retry-all-errors "$1" | grep 'pod: web'
}
$one kubectl proxy --port 8001 &
clients=$!
expect_response 127.0.0.1:8001/api/v1/namespaces/default/pods/web:8080/proxy/
expect_response 127.0.0.1:8001/api/v1/namespaces/default/services/web:8080/proxy/
$one kubectl port-forward service/web 8002:8080 &
clients="$clients $!"
expect_response 127.0.0.1:8002

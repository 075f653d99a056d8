#!/bin/bash
# Runs the API servers n1 and n2, and the workers n3 and n4. Each worker is behind a NAT gateway of its own, which
# admits no inbound connection, and both have the address 192.168.1.10. n1 and n3 have one service per daemon, and the
# others one process. It follows docs/operations/workers-behind-nat.md.
source "$(dirname "$0")/storage.sh"

SERVERS=$(dirname "$0")/tunnel.py
LOAD_BALANCER=10.83.0.200
declare -A gateways

# gateway WORKER COMMAND...
gateway() { nsenter --net --target "${gateways[$1]}" "${@:2}"; }

use_private_address() {
    ip address flush eth0
    ip address add 192.168.1.10/24 dev eth0
    ip route add default via 192.168.1.1
}

# Moves a worker from the bridge to a gateway. The gateway also plays the load balancer in front of the API servers.
move_behind_nat() {
    setpriv --pdeathsig KILL unshare --net sleep infinity &
    gateways[$1]=$!
    eventually prints '^sleep$' cat /proc/$!/comm

    ip link set "$1" netns $!
    ip link add "nat-$1" up master switch type veth peer name wan netns $!
    gateway "$1" ip -batch - <<EOT
address add 192.168.1.1/24 dev $1
address add 10.83.0.10${1#n}/24 dev wan
link set $1 up
link set wan up
EOT
    gateway "$1" sysctl --quiet net.ipv4.ip_forward=1
    gateway "$1" nft -f - <<EOT
table ip gateway {
    chain balance { type nat hook prerouting priority dstnat
        ip daddr $LOAD_BALANCER dnat to numgen random mod 2 map { 0 : 10.83.0.1, 1 : 10.83.0.2 }; }
    chain hide { type nat hook postrouting priority srcnat; oifname wan masquerade; }
    chain inbound { type filter hook forward priority 0; iifname wan ct state != { established, related } drop; }
    chain outbound { type filter hook forward priority 1; }
}
EOT
    on "$1" use_private_address
}

join_flags() { on n1 ironclad token create "$@" | sed -n 's/.*join //p'; }

# via NUMBER ARGUMENT...: runs kubectl against one API server.
via() { timeout 60 kubectl --server "https://10.83.0.$1:6443" "${@:2}"; }
has_tunnels() { prints "^apiserver_node_tunnels $2\$" via "$1" get --raw /metrics >/dev/null; }
wait_for_pod() { kubectl wait --timeout 120s --for condition=Ready "pod/$1"; }

# start_pod NAME NODE IMAGE [CONTAINER_FIELDS] [POD_FIELDS]
start_pod() {
    on n1 create_pod_with "$3" "$1" "nodeName: $2, terminationGracePeriodSeconds: 1, ${5:-}" "${4:-}"
    wait_for_pod "$1"
}
create_pod_with() { IMAGE=$1 create_pod "${@:2}"; }

# Checks that a server reaches the right one of the workers.
check_exec() {
    for node in n3 n4; do prints "^HOSTNAME=web-$node\$" via "$1" exec "web-$node" -- /demo env || return; done
}

check_streams() {
    local node forwarder
    check_exec "$1"
    for node in n3 n4; do
        prints "pod: web-$node" via "$1" get --raw /api/v1/namespaces/default/pods/web-$node:8080/proxy/
        prints "pod: web-$node" via "$1" get --raw /api/v1/namespaces/default/services/web-$node:80/proxy/
        prints "\"nodeName\": ?\"$node\"" via "$1" get --raw /api/v1/nodes/$node/proxy/stats/summary
        prints . via "$1" logs web-$node
        eventually prints "^$node +[0-9]+m" via "$1" top nodes

        kubectl --server "https://10.83.0.$1:6443" port-forward web-$node 8080 >/dev/null &
        forwarder=$!
        eventually prints "pod: web-$node" fetch 127.0.0.1:8080
        kill $forwarder && wait $forwarder || true
    done
    check_attach "$1"
}

# containerd 1.6.20 can lose the output of a container that exits. So stdin stays open until the line has come back.
check_attach() {
    local output=$SCRATCH/attached-$1
    send_line() { echo echoed && eventually prints '^echoed$' cat "$output" >&2; }
    send_line | via "$1" attach --quiet --stdin "cat-$1" >"$output"
}

check_network_policy() {
    local url=/api/v1/namespaces/default/pods/web-n3:8080/proxy/
    kubectl create -f - <<YAML
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: first-server},
 spec: {podSelector: {}, ingress: [{from: [{ipBlock: {cidr: 10.83.0.1/32}}]}]}}
YAML
    eventually rejected 'do not admit this API server' via 2 get --raw $url
    prints 'pod: web-n3' via 1 get --raw $url
    kubectl delete networkpolicy first-server
    eventually prints 'pod: web-n3' via 2 get --raw $url
}

install_extension() {
    local bundle service
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=extension 2>/dev/null \
        -addext subjectAltName=DNS:extension.default.svc -keyout "$SCRATCH/tls.key" -out "$SCRATCH/tls.crt"
    kubectl create secret generic extension --from-file "$SCRATCH/tls.key" --from-file "$SCRATCH/tls.crt" --from-file "$SERVERS"
    start_pod extension n3 ecosystem/python:1 \
        'args: [/tls/tunnel.py, extension], volumeMounts: [{name: tls, mountPath: /tls}], readinessProbe: {tcpSocket: {port: 8443}, periodSeconds: 1}' \
        'volumes: [{name: tls, secret: {secretName: extension}}]'
    kubectl expose pod extension --port 443 --target-port 8443

    bundle=$(base64 -w0 "$SCRATCH/tls.crt")
    service="service: {namespace: default, name: extension}, caBundle: $bundle"
    kubectl apply -f - <<YAML
{apiVersion: apiregistration.k8s.io/v1, kind: APIService, metadata: {name: v1.tunnel.example},
 spec: {group: tunnel.example, version: v1, groupPriorityMinimum: 100, versionPriority: 10, $service}}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: extension},
 webhooks: [{name: deny.tunnel.example, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {$service},
   rules: [{operations: [CREATE], apiGroups: [""], apiVersions: [v1], resources: [resourcequotas]}]}]}
---
{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: widgets.crd.example},
 spec: {group: crd.example, scope: Cluster, names: {kind: Widget, plural: widgets},
   conversion: {strategy: Webhook, webhook: {conversionReviewVersions: [v1], clientConfig: {$service}}},
   versions: [{name: v1, served: true, storage: true, schema: &any {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}},
     {name: v2, served: true, storage: false, schema: *any}]}}
YAML
    kubectl wait --for condition=Established crd/widgets.crd.example
    kubectl create --raw /apis/crd.example/v1/widgets -f - <<<'{"apiVersion": "crd.example/v1", "kind": "Widget", "metadata": {"name": "w"}}'
}

check_webhook() { rejected 'denied by extension' via "$1" create quota any; }

check_extension() {
    eventually prints '"servedBy": "extension"' via "$1" get --raw /apis/tunnel.example/v1/
    prints '"convertedBy":"extension"' via "$1" get --raw /apis/crd.example/v2/widgets/w
    check_webhook "$1"
}

# Writes an image with a shell and 20 MB of random data as the repository $1 under $SCRATCH/registry.
write_repository() {
    local dir=$SCRATCH/registry/v2/$1 layer config
    mkdir -p "$dir"/{blobs,manifests}
    add_shell
    head -c 20000000 /dev/urandom >"$ROOTFS/random"
    write_image unused sh | tar -C "$dir" -x layer.tar config.json

    describe() { echo "{\"mediaType\": \"application/vnd.oci.image.$1\", \"size\": $(stat -c %s "$2"), \"digest\": \"${2##*/}\"}"; }
    layer=$dir/blobs/$(digest "$dir/layer.tar") config=$dir/blobs/$(digest "$dir/config.json")
    mv "$dir/layer.tar" "$layer" && mv "$dir/config.json" "$config"
    echo "{\"schemaVersion\": 2, \"mediaType\": \"application/vnd.oci.image.manifest.v1+json\",
      \"config\": $(describe config.v1+json "$config"), \"layers\": [$(describe layer.v1.tar "$layer")]}" >"$dir/manifests/1"
    cp "$dir/manifests/1" "$dir/manifests/$(digest "$dir/manifests/1")"
}
digest() { echo "sha256:$(sha256sum <"$1" | cut -c1-64)"; }

# as_admin NUMBER PATH CURL_OPTION...
as_admin() {
    curl --silent --show-error --fail-with-body --max-time 60 --insecure --cert "$SCRATCH/admin.pem" "${@:3}" "https://10.83.0.$1:6443$2"
}

check_images() {
    local dir=$SCRATCH/registry/v2/default/pushed blob node sleep='args: [-c, "sleep 1000"]'

    # Only the workers have nodes, so they keep the registry's layers.
    write_repository default/pushed
    for blob in "$dir"/blobs/*; do
        as_admin 1 "/v2/default/pushed/blobs/uploads/?digest=${blob##*/}" -H 'Content-Type: application/octet-stream' --data-binary "@$blob"
    done
    as_admin 2 /v2/default/pushed/manifests/1 -X PUT -H 'Content-Type: application/vnd.oci.image.manifest.v1+json' --data-binary "@$dir/manifests/1"
    for blob in "$dir"/blobs/*; do as_admin 2 "/v2/default/pushed/blobs/${blob##*/}" | cmp - "$blob"; done
    for node in n3 n4; do start_pod pushed-$node $node ironclad.internal/default/pushed:1 "$sleep"; done

    # The second worker gets the layer from the first.
    write_repository outside
    /usr/bin/python3 "$SERVERS" registry "$SCRATCH/registry" 2>"$SCRATCH/registry.log" &
    eventually fetch 10.83.0.254:5000/v2/
    for node in n3 n4; do start_pod pulled-$node $node registry.example/outside:1 "$sleep"; done
    # shellcheck disable=SC2012 # find cannot sort, and the names are digests.
    blob=$(ls -S "$SCRATCH/registry/v2/outside/blobs" | head -n 1)
    prints '^1$' grep -c "GET /v2/outside/blobs/$blob" "$SCRATCH/registry.log"
}

# use_volume NAME: runs a StatefulSet on the claim NAME.
use_volume() {
    kubectl apply -f - <<<"{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: $1}, spec: {selector: {matchLabels: {app: $1}},
      template: {metadata: {labels: {app: $1}}, spec: {terminationGracePeriodSeconds: 1,
        volumes: [{name: data, persistentVolumeClaim: {claimName: $1}}],
        containers: [{name: c, image: 'registry.example/outside:1', args: [-c, 'sleep 1000'], volumeMounts: [{name: data, mountPath: /data}]}]}}}}"
    eventually in_pod "$1" true
}

check_volumes() {
    kubectl cordon n4
    create_claim data local-path 100Mi
    use_volume data
    in_pod data 'cp /random /data'
    kubectl uncordon n4

    run on n2 ironclad volume move data --to n4
    eventually in_pod data 'cmp /random /data/random'
    prints n4 node_of data

    run on n1 ironclad backup create
    run on n1 ironclad volume restore data --to restored
    use_volume restored
    in_pod restored 'cmp /random /data/random'

    # A clone on another node is a snapshot and a transfer.
    kubectl cordon n4
    create_claim clone local-path 100Mi 'dataSource: {kind: PersistentVolumeClaim, name: data}'
    use_volume clone
    in_pod clone 'cmp /random /data/random'
    kubectl uncordon n4
}

# The node agent corrects the status soon, so this is repeated.
reaches_no_foreign_address() {
    kubectl patch pod web-n3 --subresource status --type merge -p '{"status": {"podIP": "192.168.1.1", "podIPs": [{"ip": "192.168.1.1"}]}}'
    rejected '192.168.1.1 is not an address of pod' kubectl get --raw /api/v1/namespaces/default/pods/web-n3:8080/proxy/
}

check_access() {
    local upgrade=(-H 'Connection: Upgrade' -H 'Upgrade: ironclad-tunnel/1' --http1.1)
    rejected 'only a node can open a tunnel' as_admin 1 /tunnel "${upgrade[@]}"
    rejected 'only a node can open a tunnel' as_admin 1 /tunnel "${upgrade[@]}" \
        -H 'Impersonate-User: system:node:n3' -H 'Impersonate-Group: system:nodes'
    eventually reaches_no_foreign_address
}

# block WORKER RULE...: adds a rule for the connections that a worker opens.
block() { gateway "$1" nft add rule ip gateway outbound "${@:2}"; }
unblock() { gateway "$1" nft flush chain ip gateway outbound; }

closed_tunnels() { on n3 journalctl --unit ironclad-node-agent | grep -c 'tunnel to an API server has closed'; }

check_recovery() {
    echo "# the first request after a crash of the API server waits for the tunnel"
    on n1 crash ironclad-apiserver
    POLL_SECONDS=0.05 eventually via 1 get --raw /readyz
    check_webhook 1
    check_exec 1

    echo "# the same after a crash of the node agent"
    on n3 crash ironclad-node-agent
    eventually check_exec 1
    check_webhook 2

    echo "# the gateway gets another address, and forgets its connections"
    gateway n3 ip address del 10.83.0.103/24 dev wan
    gateway n3 ip address add 10.83.0.113/24 dev wan
    WAIT_SECONDS=15 run eventually check_webhook 1
    WAIT_SECONDS=15 run eventually check_exec 2

    echo "# the worker notices a network that drops everything"
    local before
    before=$(closed_tunnels)
    block n3 drop
    WAIT_SECONDS=12 run eventually prints "^$((before + 2))\$" closed_tunnels
    unblock n3
    for server in 1 2; do WAIT_SECONDS=15 eventually check_exec $server; done

    echo "# certificates are renewed"
    for node in n3 n4; do on $node ironclad certificate rotate; done
    for server in 1 2; do eventually check_exec $server; done

    echo "# a missing tunnel is reported"
    block n3 ip daddr 10.83.0.2 reject with tcp reset
    eventually prints 'no tunnel to https://10.83.0.2:6443' on n1 sh -c 'ironclad why node/n3 || true'
    rejected 'node "n3" has no tunnel to this API server' via 2 logs web-n3
    rejected 'has no tunnel to an API server' on n1 ironclad status
    eventually rejected 'n3 has no tunnel to https://10.83.0.2:6443' on n3 ironclad status
    check_exec 1
    unblock n3
    eventually check_exec 2
    eventually on n1 ironclad status

    echo "# a worker that reaches only the load balancer finds both servers"
    block n4 ct original ip daddr != $LOAD_BALANCER tcp dport 6443 reject with tcp reset
    on n4 crash ironclad
    for server in 1 2; do eventually check_exec $server; done
    unblock n4
}

hosts=(n1 n2 n3 n4)
for node in n3 n4; do
    move_behind_nat $node
    on $node install -D -m 600 /dev/stdin /etc/ironclad/ironclad.toml <<<'[node-agent.registries."registry.example"]
mirrors = ["http://10.83.0.254:5000"]'
done

run on n1 /release/ironclad install --no-node --tls-san $LOAD_BALANCER
read -ra flags <<<"$(join_flags)"
run on n3 /release/ironclad install "${flags[@]}"
use_cluster n1
on n1 cat /etc/ironclad/pki/admin.{crt,key} >"$SCRATCH/admin.pem"

echo "# a worker finds an API server that joins later"
read -ra control_plane_flags <<<"$(join_flags --control-plane)"
run on n2 /release/ironclad install --one-process --no-node --tls-san $LOAD_BALANCER "${control_plane_flags[@]}"
eventually has_tunnels 2 1
run on n4 /release/ironclad install --one-process "${flags[@]/10.83.0.1:/$LOAD_BALANCER:}"
for server in 1 2; do eventually has_tunnels $server 2; done
ip route add 192.168.1.0/24 via 10.83.0.103
FETCH_SECONDS=1 fails fetch --insecure https://192.168.1.10:10250/healthz --no-fail

mkdir "$ROOTFS"
add_binaries /usr/bin/python3
add_directories "$(/usr/bin/python3 -c 'import os; print(os.path.dirname(os.__file__))')"
write_image python python3 >"$SCRATCH/python.tar"
eventually via 2 get --raw /api/v1/nodes/n4/proxy/stats/summary
run on n2 ironclad image load --node n3 --node n4 - <"$SCRATCH/python.tar"

for node in n3 n4; do
    start_pod web-$node $node ironclad/demo:0.1.0
    kubectl expose pod web-$node --port 80 --target-port 8080
done
run install_extension
for server in 1 2; do
    start_pod cat-$server n$((server + 2)) ironclad/demo:0.1.0 'args: [cat], stdin: true, stdinOnce: true' 'restartPolicy: Never'
    run check_streams $server
    run check_extension $server
done
run check_network_policy

echo "# why reads the log of a crashed container"
on n1 create_pod_with ecosystem/python:1 crashing 'nodeName: n4' 'args: [-c, "exit(str(6 * 7) + str(100))"]'
eventually prints 42100 on n2 sh -c 'ironclad why pod/crashing || true'
kubectl delete pod crashing

run check_images
run check_volumes
run check_recovery
run check_access
run on n1 check_no_problem_is_open

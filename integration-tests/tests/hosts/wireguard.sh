#!/bin/bash
# Encrypts a running dual-stack cluster with wireguard-go, attacks it, and switches back. n1 is the control plane, and
# n2 a worker that is labelled as a relay. n3 and n4 are behind NAT gateways, and both have the address 192.168.1.10. n1
# and n3 have one service per daemon, and the others one process. It follows docs/operations/encrypt-pod-traffic.md.
source "$(dirname "$0")/steps.sh"

TRAFFIC=$(realpath "$(dirname "$0")/wireguard.py")
SCRATCH=$(mktemp -d)
WAIT_SECONDS=120
export KUBECONFIG=$SCRATCH/kubeconfig

hosts=()
declare -A gateways ipv4 ipv6 pod_pids streams

clean_up() {
    local status=$? host
    trap - ERR
    set +e
    if [ $status != 0 ]; then
        for host in "${hosts[@]}"; do state_of "$host" && on "$host" print_journal; done
    fi
    jobs -p | xargs --no-run-if-empty kill 2>/dev/null
    rm -rf "$SCRATCH"
}

root_of() {
    local init=$1_init
    echo "/proc/${!init}/root"
}

# These print the nsenter option for the network of a host, and for that of its only pod.
host_net() {
    local init=$1_init
    echo "--net=/proc/${!init}/ns/net"
}
pod_net() { echo "--net=$(root_of "$1")/proc/${pod_pids[$1]}/ns/net"; }

from_host() { nsenter "$(host_net "$1")" "$TRAFFIC" "${@:2}"; }
from_pod() { nsenter "$(pod_net "$1")" "$TRAFFIC" "${@:2}"; }
gateway() { nsenter --net --target "${gateways[$1]}" "${@:2}"; }
state_of() { kubectl get node "$1" -o 'jsonpath={.metadata.annotations.ironclad\.io/wireguard}{"\n"}'; }
key_of() { state_of "$1" | sed 's/.*"key":"\([^"]*\)".*/\1/'; }

# reports HOST REGEX COMMAND...: checks the output of a command that may fail.
reports() { prints "$2" cat < <(on "$1" "${@:3}" 2>&1 || true); }

install_wireguard_go() {
    cp "$(command -v wireguard-go)" "$(root_of "$1")/usr/bin/"
    on "$1" sh -c 'mkdir -p /dev/net && mknod -m 666 /dev/net/tun c 10 200'
}

use_private_address() {
    ip address flush eth0
    ip address add "$1/24" dev eth0
    ip route add default via 192.168.1.1
}

# Moves a worker from the bridge to a gateway that admits no inbound connection, and gives each mapping a random port.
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
route add default via 10.83.0.254
EOT
    gateway "$1" sysctl --quiet net.ipv4.ip_forward=1
    gateway "$1" nft -f - <<EOT
table ip gateway {
    chain hide { type nat hook postrouting priority srcnat; oifname wan masquerade random; }
    chain inbound { type filter hook forward priority 0; iifname wan ct state != { established, related } drop; }
}
EOT
    on "$1" use_private_address 192.168.1.10
}

# join HOST FLAG...
join() {
    hosts+=("$1")
    # shellcheck disable=SC2046
    on "$1" /release/ironclad install $(on n1 ironclad token create | sed -n 's/.*join //p') "${@:2}" >/dev/null
}

# Starts the pod of a node, and an echo server in its network.
start_pod() {
    on n1 create_pod "web-$1" "nodeName: $1" 'env: [{name: DRAIN_SECONDS, value: "0"}]'
    kubectl wait --timeout 120s --for condition=Ready "pod/web-$1"
    read -r "ipv4[$1]" "ipv6[$1]" <<<"$(kubectl get pod "web-$1" -o 'jsonpath={.status.podIPs[*].ip}')"
    pod_pids[$1]=$(on "$1" pgrep --oldest --exact demo)
    nsenter "$(pod_net "$1")" "$TRAFFIC" serve >"$SCRATCH/received-$1" &
}

set_encryption() {
    on n1 ironclad config set "cluster.pod_encryption=$1"
}

# start_stream FROM TO: opens a connection between the pods of two nodes.
start_stream() {
    rm -f "$SCRATCH/stream-$1-$2"
    nsenter "$(pod_net "$1")" "$TRAFFIC" stream "${ipv4[$2]}" >"$SCRATCH/stream-$1-$2" &
    streams[$1-$2]=$!
    eventually grep -q connected "$SCRATCH/stream-$1-$2"
}

# stop_streams SECONDS: checks that every connection has survived, and never paused for that long.
stop_streams() {
    local name pause
    for name in "${!streams[@]}"; do
        kill "${streams[$name]}"
        wait "${streams[$name]}"
        pause=$(tail -n 1 "$SCRATCH/stream-$name")
        echo "# the connection $name paused for at most $pause s"
        test "${pause%.*}" -lt "$1"
    done
    streams=()
}

# Captures all that the bridge carries, except the TLS of the API.
start_capture() {
    tcpdump -i switch -Z root -U --immediate-mode -s 256 -B 32768 -w "$SCRATCH/capture" 'not tcp port 6443' 2>"$SCRATCH/tcpdump" &
    capture=$!
    eventually grep -q listening "$SCRATCH/tcpdump"
}

stop_capture() {
    kill $capture
    wait $capture
    prints '^0 packets dropped by kernel' cat "$SCRATCH/tcpdump"
}

read_capture() { tcpdump -nr "$SCRATCH/capture" "$@" 2>/dev/null; }

check_capture_is_encrypted() {
    stop_capture
    prints '^[1-9][0-9]{2}' wc -l < <(read_capture udp port 51871)
    fails grep -m 5 . < <(read_capture udp port 8472 or net 10.244.0.0/16 or net fd00:244::/56)
    fails grep -a -m 5 plaintext-marker < <(read_capture -A not host 10.83.0.254)
}

# check_pods FROM TO: pods keep their addresses, and large packets arrive.
check_pods() {
    eventually prints "^${ipv4[$1]}\$" from_pod "$1" whoami "${ipv4[$2]}"
    eventually prints "^${ipv6[$1]}\$" from_pod "$1" whoami "${ipv6[$2]}"
    for address in "${ipv4[$2]}" "${ipv6[$2]}"; do
        from_pod "$1" bulk "$address"
        from_host "$1" bulk "$address"
        # The first datagram of a pod with a larger MTU only teaches it the path's.
        eventually from_pod "$1" udp "$address" 4000
    done
}

# is_received FROM_NET SOURCE NODE: sends a datagram to the pod of a node, and returns whether it has arrived.
is_received() {
    local text=probe-$RANDOM-$RANDOM
    nsenter "$1" "$TRAFFIC" send "$2" "${ipv4[$3]}" $text
    # The server has handled the datagram once it has echoed a later one that took at least as long.
    from_pod n2 udp "${ipv4[$3]}" 100 && from_pod n2 udp "${ipv4[$3]}" 100 || return 2
    grep -q $text "$SCRATCH/received-$3"
}

is_dropped() {
    local status=0
    is_received "$@" || status=$?
    test $status = 1
}

start_plaintext_cluster() {
    hosts=(n1)
    on n1 /release/ironclad install --pod-cidr 10.244.0.0/16,fd00:244::/56 --service-cidr 10.96.0.0/16,fd00:96::/112 >/dev/null
    on n1 ironclad kubeconfig | sed 's|server: .*|server: https://10.83.0.1:6443|' >"$KUBECONFIG"
    join n2 --one-process
    kubectl label node n2 node-restriction.kubernetes.io/wireguard-relay=true
    for host in n1 n2; do start_pod $host; done
    for host in n1 n2; do nsenter "$(host_net $host)" "$TRAFFIC" serve >/dev/null & done

    # The controls: the capture sees plaintext, and a stranger can send with a pod's address.
    start_capture
    check_pods n1 n2
    stop_capture
    grep -aq plaintext-marker < <(read_capture -A net 10.244.0.0/16)
    ip route add "${ipv4[n1]}" via 10.83.0.1
    is_received --net=/proc/self/ns/net "${ipv4[n2]}" n1
}

# The switch-over waits, without harm, for a node that has no WireGuard and then for one whose port is blocked.
switch_over() {
    install_wireguard_go n1
    start_stream n1 n2
    set_encryption wireguard

    eventually reports n2 'pod encryption +degraded +.*the kernel has no WireGuard' ironclad status
    reports n2 'the kernel has no WireGuard, which cluster.pod_encryption needs' ironclad doctor
    reports n1 'WireGuard does not work' ironclad why node/n2

    on n2 nft 'table ip closed { chain input { type filter hook input priority 0; udp dport 51871 drop; }; }'
    install_wireguard_go n2
    eventually reports n2 'pod encryption +degraded +no WireGuard handshake with n1.*allow UDP 51871' ironclad status
    eventually reports n1 'no WireGuard handshake with n2' ironclad why node/n1
    from_pod n2 bulk "${ipv4[n1]}"

    on n2 nft delete table ip closed
    for host in n1 n2; do eventually reports $host 'pod encryption +ok +WireGuard, plaintext is rejected' ironclad status; done
    stop_streams 10

    # It must not share the cgroup in which backups run.
    # shellcheck disable=SC2016 # The host's shell expands it.
    on n1 sh -c 'grep -q "[.]scope$" "/proc/$(pgrep --exact wireguard-go)/cgroup"'
    eventually fails on n1 ip link show ironclad.vxlan
    is_dropped --net=/proc/self/ns/net "${ipv4[n2]}" n1
    is_dropped --net=/proc/self/ns/net 10.83.0.254 n1
}

# The proxy is paused, so that it cannot restore its rules. The probes are plaintext, so this runs before the capture.
flush_rules() {
    eventually on n1 nft list table ip ironclad-guard
    eventually prints "^${ipv4[n1]}\$" from_pod n1 whoami 10.83.0.2
    on n1 systemctl kill --signal STOP ironclad-proxy
    on n1 nft flush ruleset

    for source in "${ipv4[n2]}" 10.83.0.254; do is_dropped --net=/proc/self/ns/net "$source" n1; done
    # n2 would drop this connection if it were plaintext.
    prints "^${ipv4[n1]}\$" from_pod n1 whoami 10.83.0.2
    fails on n1 nft list table ip ironclad-encryption

    on n1 systemctl kill --signal CONT ironclad-proxy
    for table in ironclad ironclad-encryption; do eventually on n1 nft list table ip $table; done
}

join_workers_behind_nat() {
    for host in n3 n4; do move_behind_nat $host && install_wireguard_go $host; done
    join n3
    join n4 --one-process
    for host in n3 n4; do start_pod $host; done

    for pair in 'n1 n2' 'n2 n3' 'n3 n1' 'n3 n4' 'n4 n3'; do
        # shellcheck disable=SC2086
        check_pods $pair
    done
    prints 'mtu 1450' nsenter "$(pod_net n1)" ip link show eth0
    prints 'mtu 1420' nsenter "$(pod_net n3)" ip link show eth0
    eventually prints 'pod encryption +ok +.*reaches 1 node through a relay' on n3 ironclad status
}

check_services() {
    kubectl apply -f - <<YAML
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {type: NodePort, selector: {app: web-n4},
 ports: [{name: http, port: 80, targetPort: 8080}, {name: echo, port: 9000, nodePort: 30900}]}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web},
 spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}}
YAML
    eventually prints 'pod: web-n4' fetch http://10.83.0.1/
    eventually "$TRAFFIC" bulk 10.83.0.2 30900
    eventually prints 'pod: web-n4' kubectl exec web-n3 -- /demo fetch web.default.svc.cluster.local
    from_host n3 bulk "$(kubectl get service web -o 'jsonpath={.spec.clusterIP}')"

    # Pods reach the API server and other servers on nodes through WireGuard too.
    prints gitVersion nsenter "$(pod_net n3)" curl --silent --insecure --max-time 5 https://10.96.0.1/version
    for node in 10.83.0.1 10.83.0.2; do
        prints "^${ipv4[n3]}\$" from_pod n3 whoami $node
        from_pod n3 udp $node 1000
    done
    from_pod n2 bulk 10.83.0.1 30900

    kubectl apply -f - <<<'{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: web},
        spec: {podSelector: {matchLabels: {app: web-n4}}, ingress: [{from: [{podSelector: {matchLabels: {app: web-n3}}}]}]}}'
    eventually fails from_pod n1 whoami "${ipv4[n4]}"
    from_pod n3 bulk "${ipv4[n4]}"
    kubectl delete networkpolicy web
}

has_rotated() { [ "$(key_of "$1")" != "$2" ] && omits nextKey state_of "$1"; }

rotate_keys() {
    local -A old
    for host in "${hosts[@]}"; do old[$host]=$(key_of "$host"); done
    start_stream n1 n2
    start_stream n3 n4

    kubectl annotate node n3 --overwrite ironclad.io/rotate-wireguard-key=1
    eventually has_rotated n3 "${old[n3]}"
    old[n3]=$(key_of n3)
    kubectl annotate nodes --all --overwrite ironclad.io/rotate-wireguard-key=2
    for host in "${hosts[@]}"; do eventually has_rotated "$host" "${old[$host]}"; done
    stop_streams 15
}

restart_daemons() {
    start_stream n1 n2
    start_stream n3 n4
    for host in n1 n3; do on $host systemctl restart ironclad-proxy ironclad-node-agent; done
    for host in n2 n4; do on $host systemctl restart ironclad; done
    on n1 systemctl stop ironclad-proxy
    check_pods n3 n4
    on n1 systemctl start ironclad-proxy
    stop_streams 3
}

# Nothing here may put plaintext on the network, which the capture shows in the end.
break_things() {
    on n3 systemctl stop ironclad-proxy
    on n3 ip link delete ironclad.wg
    for address in "${ipv4[n1]}" "${ipv6[n1]}" 10.83.0.1; do fails from_pod n3 udp "$address" 100; done
    fails from_host n3 udp "${ipv4[n1]}" 100

    # A reboot also loses the rules and routes, and the node agent may start before the proxy.
    # shellcheck disable=SC2016 # The inner shell expands it.
    on n3 sh -ec 'nft flush ruleset; for family in -4 -6; do ip $family route flush table all proto 29; done'
    on n3 systemctl restart ironclad-node-agent
    for address in "${ipv4[n1]}" "${ipv6[n1]}" 10.83.0.1; do fails from_pod n3 udp "$address" 100; done
    on n3 systemctl start ironclad-proxy
    check_pods n3 n4

    on n1 pkill -KILL wireguard-go
    check_pods n3 n1
    on n1 nft flush ruleset
    eventually on n1 nft list table ip ironclad-encryption

    on n3 systemctl stop ironclad-node-agent
    kubectl annotate node n3 ironclad.io/wireguard-
    eventually fails from_pod n1 udp "${ipv4[n3]}" 100
    eventually reports n1 'no WireGuard key from n3, so pod traffic is dropped' ironclad why node/n1
    on n3 systemctl start ironclad-node-agent
    check_pods n1 n3

    # A node of an older release.
    kubectl create -f - <<<'{apiVersion: v1, kind: Node, metadata: {name: old}, spec: {podCIDR: 10.244.99.0/24},
        status: {addresses: [{type: InternalIP, address: 10.83.0.254}]}}'
    eventually prints 'withoutKey":\["old"' state_of n1
    fails from_pod n1 udp 10.244.99.5 100
    kubectl delete node old
}

as_node() { kubectl --as "system:node:$1" --as-group system:nodes "${@:2}" 2>&1 || true; }

attack_from_a_worker() {
    is_received "$(host_net n3)" "${ipv4[n3]%.*}.200" n1
    for victim in n2 n4; do is_dropped "$(host_net n3)" "${ipv4[$victim]}" n1; done
    is_dropped "$(host_net n3)" "${ipv4[n2]}" n4

    prints 'not allowed to use the WireGuard key of node "n2"' \
        as_node n3 annotate node n3 --overwrite "ironclad.io/wireguard={\"key\":\"$(key_of n2)\"}"
    prints Forbidden as_node n3 annotate node n2 --overwrite 'ironclad.io/wireguard={}'
    prints Forbidden as_node n3 label node n3 node-restriction.kubernetes.io/wireguard-relay=true
    prints '^no' cat < <(kubectl auth can-i patch nodes --as system:kube-proxy 2>/dev/null || true)
}

change_addresses() {
    start_stream n3 n4
    gateway n3 ip -batch - <<<$'address flush wan\naddress add 10.83.0.113/24 dev wan\nroute add default via 10.83.0.254'
    check_pods n1 n3
    on n4 use_private_address 192.168.1.11
    eventually prints 192.168.1.11 kubectl get node n4 -o wide
    check_pods n1 n4
    stop_streams 15
}

# n1 is also the only API server, so the workers must agree without it.
fail_over() {
    start_stream n3 n4
    ip link set n1 nomaster
    eventually from_pod n3 whoami "${ipv4[n4]}"
    stop_streams 15

    ip link set n1 master switch
    check_pods n3 n1
    for host in n3 n4; do eventually prints '"relays":\["n1","n2"\]' state_of $host; done
    check_pods n3 n4
}

remove_node() {
    # The node keeps its pod and its interface, and a finalizer keeps its Node.
    is_received "$(pod_net n4)" "${ipv4[n4]}" n1
    kubectl patch node n4 --type merge --patch '{"metadata": {"finalizers": ["example.com/stay"]}}'
    on n4 systemctl stop ironclad
    kubectl delete node n4 --wait=false

    for victim in n1 n3; do WAIT_SECONDS=3 eventually is_dropped "$(pod_net n4)" "${ipv4[n4]}" $victim; done
    kubectl patch node n4 --type merge --patch '{"metadata": {"finalizers": null}}'
    hosts=(n1 n2 n3)
}

switch_back() {
    start_stream n1 n2
    set_encryption none
    for host in "${hosts[@]}"; do
        eventually fails on "$host" test -e /var/lib/ironclad/wireguard/keys.json
        prints '^$' state_of "$host"
        fails on "$host" sh -c 'ip link show ironclad.wg || nft list table ip ironclad-encryption || ip route show table all proto 29 | grep .'
    done
    check_pods n1 n2
    stop_streams 10
    is_received --net=/proc/self/ns/net "${ipv4[n2]}" n1
}

trap clean_up EXIT
run start_plaintext_cluster
run switch_over
run flush_rules

start_capture
run join_workers_behind_nat
run check_services
run rotate_keys
run restart_daemons
run break_things
run attack_from_a_worker
run change_addresses
run fail_over
run remove_node
run check_capture_is_encrypted

run switch_back

# Its only pod was on n4.
kubectl delete service,ingress web --ignore-not-found

# Without WireGuard, no pod traffic passes its NAT.
on n3 systemctl stop 'ironclad*'
run on n1 ironclad node delete n3 --skip-drain --force
run on n1 check_no_problem_is_open

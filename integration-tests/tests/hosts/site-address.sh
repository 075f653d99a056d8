#!/bin/bash
# Three control-plane hosts serve a site at one address, while its holder freezes, is cut off and loses power, and
# while the quorum is lost. The certificates come from Pebble. The argument is a flag for `ironclad install`.
source "$(dirname "$0")/storage.sh"

layout=$1
SITE=10.83.0.200
API_VIP=10.83.0.100
FAILOVER_MS_MAX=5000

# configure ADDRESS: standard input is the CA's TLS certificate.
configure() {
    cat >/pebble.crt
    echo "$1 shop.example blog.example" >>/etc/hosts
    mkdir -p /etc/ironclad
    printf '%s\n' '[ingress]' 'healthz_listen = "0.0.0.0:10253"' '[ingress.acme]' 'email = "me@example.com"' \
        'directory = "https://10.83.0.254:14000/dir"' 'ca_file = "/pebble.crt"' >/etc/ironclad/ironclad.toml
}

publish() { kubectl create ingress "$1" --rule "$1.example/*=web:80,tls=$1" --annotation kubernetes.io/tls-acme=true; }
published() { kubectl get ingress shop -o 'jsonpath={.status.loadBalancer.ingress[*].ip}'; }
orders() { grep -c 'POST /order-plz' "$SCRATCH/pebble.log"; }
address_of() { echo "10.83.0.${1#n}"; }
health() { curl --silent --max-time 1 --write-out '%{http_code}' "$(address_of "$1"):10253/healthz" | tr '\n' ' '; }
milliseconds() { echo $((${EPOCHREALTIME/./} / 1000)); }

# signal_controller SIGNAL
signal_controller() {
    local process
    for process in /proc/[0-9]*; do
        if grep -qsz 'plan/ingress[.]toml$' "$process/cmdline"; then kill "-$1" "${process#/proc/}"; fi
    done
}

# visit [ADDRESS [NAME]]
visit() {
    local name=${2:-shop}.example
    fetch --cacert "$SCRATCH/root.crt" --resolve "$name:443:${1:-$SITE}" --output /dev/null "https://$name"
}

# Prints the host to which this client sends the site's traffic.
holder() {
    local mac
    mac=$(ip neighbour show $SITE | grep -Eo '(..:){5}..')
    bridge fdb get "$mac" br switch | grep -ow 'n[123]'
}

# filter HOOK RULE...: adds rules to the switch. `forward` is between hosts, `input` and `output` are this script's traffic.
filter() {
    nft "add table bridge drill; add chain bridge drill $1 { type filter hook $1 priority 0; }"
    for rule in "${@:2}"; do nft "add rule bridge drill $1 $rule"; done
}

heal() { nft delete table bridge drill; }
freeze() { on "$1" signal_controller STOP; }
stop_daemons() { on "$1" systemctl stop --no-block "${units[@]}"; }
unplug() { ip link set "$1" down; }
cut_off_from_peers() { filter forward "iifname $1 ether type ip drop" "oifname $1 ether type ip drop"; }

# fail_over FAULT: applies a fault to the holder, which becomes $failed. Measures the time until another host has the
# address, and the start of ten good requests in a row, some of which would have gone to the old holder's pod.
fail_over() {
    local started recovered good=0
    failed=$(holder)
    "$1" "$failed"
    started=$(milliseconds)

    while ((good < 10 && $(milliseconds) - started < 6 * FAILOVER_MS_MAX)); do
        ((good > 0)) || recovered=$(milliseconds)
        if [ "$(holder 2>/dev/null || echo "$failed")" != "$failed" ] && FETCH_SECONDS=1 visit; then
            good=$((good + 1))
        else
            good=0 && sleep 0.1
        fi
    done

    successor=$(holder)
    echo "# $1: the address moved from $failed to $successor, and answered after $((recovered - started)) ms"
    ((recovered - started <= FAILOVER_MS_MAX))
}

# keeps_answering SECONDS: checks that no request fails, and that the address does not move.
keeps_answering() {
    local deadline=$((SECONDS + $1)) first
    first=$(holder)
    while ((SECONDS < deadline)); do
        visit
        prints "$first" holder
        sleep 0.2
    done
}

wait_until_all_serve() {
    for host in "${hosts[@]}"; do eventually prints '"Serving".* 200' health "$host"; done
    eventually prints "^$SITE 10.83.0.1 10.83.0.2 10.83.0.3$" published
    eventually prints '^3$' kubectl get daemonset web -o 'jsonpath={.status.numberReady}'
    keeps_answering 5
}

has_left_status() { published >"$SCRATCH/published" && fails grep -w "$(address_of "$1")" "$SCRATCH/published"; }

if [ -n "$layout" ]; then units=(ironclad); else units=(ironclad-{ingress,host-agent,proxy,apiserver}); fi

start_pebble $SITE shop.example blog.example
flags=(--api-vip "$API_VIP" --load-balancer-pools "$SITE/32")
for host in n1 n2 n3; do
    hosts+=("$host")
    on $host configure $SITE <"$SCRATCH/pebble.crt"
    run on $host /release/ironclad install ${layout:+"$layout"} "${flags[@]}"
    read -ra flags <<<"$(on n1 ironclad token create --control-plane | sed -n 's/.*join //p')"
done
on n1 ironclad kubeconfig >"$KUBECONFIG"

kubectl apply -f - <<<"{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: web}, spec: {selector: {matchLabels: {app: web}},
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: 'ironclad/demo:0.1.0'}]}}}}"
kubectl create service clusterip web --tcp 80:8080
publish shop

echo "# an app without pods, and a Service that asks for the address, do not affect the site"
kubectl apply -f - <<<"{apiVersion: v1, kind: Service, metadata: {name: empty}, spec: {externalIPs: [$SITE, $API_VIP], ports: [{port: 443}]}}"
kubectl create ingress empty --rule 'empty.example/*=empty:443'
eventually visit
run wait_until_all_serve
prints '^1$' orders

echo "# a restart of the holder's host agent does not move the address"
keeps_answering 15 &
if [ -n "$layout" ]; then on "$(holder)" ironclad restart; else on "$(holder)" systemctl restart ironclad-host-agent; fi
wait $!

fail_over freeze
eventually has_left_status "$failed"
visit $API_VIP
on "$failed" signal_controller CONT
run wait_until_all_serve
prints "$successor" holder

fail_over stop_daemons
on "$failed" systemctl start "${units[@]}"
run wait_until_all_serve

fail_over cut_off_from_peers
eventually has_left_status "$failed"
heal
run wait_until_all_serve
prints "$successor" holder

fail_over unplug
ip link set "$failed" up
run wait_until_all_serve
prints "$successor" holder

echo "# $failed starts without a pod network, and refuses connections until it has one"
on "$failed" systemctl stop "${units[@]}"
filter forward "iifname $failed ip daddr 10.244.0.0/16 drop" "iifname $failed udp dport 8472 drop"
on "$failed" systemctl start --no-block "${units[@]}"
eventually prints 'NoPodNetwork.* 503' health "$failed"
rejected 'curl: \(7\)' visit "$(address_of "$failed")"
heal
deadline=$((SECONDS + 30))
until output=$(visit "$(address_of "$failed")" 2>&1); do
    prints 'curl: \(7\)' echo "$output"
    ((SECONDS < deadline))
done
run wait_until_all_serve

echo "# the host that orders a certificate is lost before the CA has validated the name"
filter output 'tcp dport 80 drop'
filter input "iifname "{n1,n2,n3}" tcp dport 14000 counter"
publish blog
POLL_SECONDS=0.1 eventually grep -q 'validate.*blog.example' "$SCRATCH/pebble.log"
ordering=$(nft list chain bridge drill input | awk '/counter/ { print $NF, $2 }' | sort -n | tail -n 1 | grep -o 'n[123]')
unplug "$ordering"
lost_at=$SECONDS
heal
eventually visit $SITE blog
echo "# another host got the certificate $((SECONDS - lost_at)) s after $ordering was lost"
prints '^3$' orders
ip link set "$ordering" up
run wait_until_all_serve

fail_over power_off
eventually has_left_status "$failed"

echo "# the two other hosts lose the quorum"
filter forward 'tcp dport 2380 drop' 'tcp sport 2380 drop'
keeps_answering 20
fails kubectl get --request-timeout 3s namespace default
visit $API_VIP

echo "# their daemons restart without an API server"
for host in "${hosts[@]}"; do on "$host" systemctl stop "${units[@]}"; done
fails visit
for host in "${hosts[@]}"; do on "$host" systemctl start --no-block "${units[@]}"; done
for host in "${hosts[@]}"; do eventually prints ' 200' health "$host"; done
eventually visit $API_VIP
eventually visit
keeps_answering 15

fail_over power_off
keeps_answering 10
visit $API_VIP blog
prints ' 200' health "$successor"

echo "# the hosts and the quorum return"
heal
for host in n1 n2 n3; do [ $host = "$successor" ] || power_on $host; done
eventually kubectl delete --ignore-not-found ingress/empty service/empty
run on n1 check_no_problem_is_open

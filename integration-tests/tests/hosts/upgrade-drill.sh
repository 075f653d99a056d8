#!/bin/bash
# Three control-plane hosts and two workers, each behind its own NAT, with one service per daemon. While a site gets
# requests and a client writes, the cluster is upgraded, a broken release rolls back, and a host loses power.
source "$(dirname "$0")/releases.sh"

# The path of the site's requests, which the packet capture is searched for.
MARKER=plaintext-marker

# The kernel may have no WireGuard.
add_wireguard_go() {
    cp "$(command -v wireguard-go)" "$(root_of "$1")/usr/bin/"
    on "$1" sh -c 'mkdir -p /dev/net && mknod -m 666 /dev/net/tun c 10 200'
}

# reaches_every_node ADDRESS: checks that an Ingress gets responses from the pods of all five nodes.
reaches_every_node() {
    for _ in {1..30}; do fetch "http://$1/" || return 1; done >"$SCRATCH/responses"
    prints '^5$' wc -l < <(grep -ow 'n[1-5]' "$SCRATCH/responses" | sort -u)
}

# Logs and exec need the workers' tunnels.
reach_workers() {
    local pod
    for node in n4 n5; do
        pod=$(ironclad get pods -l app=site --field-selector spec.nodeName=$node -o 'jsonpath={.items[0].metadata.name}')
        prints . ironclad logs "$pod" && prints "NODE_NAME=$node" ironclad exec "$pod" -- /demo env || return 1
    done
}

# ready_endpoints: prints the node of each pod that gets the site's traffic.
ready_endpoints() {
    on n1 ironclad get endpointslices -l kubernetes.io/service-name=site \
        -o 'jsonpath={range .items[*].endpoints[?(@.conditions.ready==true)]}{.nodeName}{"\n"}{end}'
}

has_left() {
    ready_endpoints >"$SCRATCH/endpoints" && fails grep -x n3 "$SCRATCH/endpoints"
}

is_replaced() {
    ready_endpoints >"$SCRATCH/endpoints" && prints '^5$' grep -vcx n3 "$SCRATCH/endpoints"
}

prepare_releases
create_release 0.1.9 deb tarball <"$SCRATCH/binary"
create_release 0.2.0 deb tarball <"$SCRATCH/binary"
# The store and the API server of this one work, but its scheduler does not start.
LC_ALL=C sed 's|ironclad-scheduler --plan|ironclad-scheduler --oops|' "$SCRATCH/binary" | create_release 0.2.1 deb tarball

for number in 4 5; do put_behind_nat $number; done
for host in n1 n2 n4; do install_release $host 0.1.9 deb; done
for host in n3 n5; do install_release $host 0.1.9 tarball; done
for host in "${hosts[@]}"; do add_wireguard_go "$host"; done

# Everything on the switch's ports, except the downloads of the releases and the TLS of the API and the store.
tcpdump -i any -Z root -U -w "$SCRATCH/capture" 'not (tcp port 8000 or tcp port 6443 or tcp portrange 2379-2380)' 2>"$SCRATCH/tcpdump" &
capture=$!

on n1 mkdir -p /etc/ironclad
on n1 tee /etc/ironclad/ironclad.toml <<<$'[cluster]\npod_encryption = "wireguard"\nrecovery = "fast"'
run on n1 ironclad install
# shellcheck disable=SC2046
for host in n2 n3; do run on $host ironclad install $(join_flags --control-plane); done
# shellcheck disable=SC2046
for host in n4 n5; do run on $host ironclad install $(join_flags); done

run eventually prints 'plaintext is rejected' on n1 ironclad status
run on n1 create_site
for address in "${CONTROL_PLANE[@]}"; do run eventually reaches_every_node "$address"; done
run eventually on n1 reach_workers
before=$(containers)

"$CLIENTS" visit "/?$MARKER" "${CONTROL_PLANE[@]}" >"$SCRATCH/visits" &
visitor=$!
"$CLIENTS" write "$(root_of n1)/etc/ironclad/pki" "${CONTROL_PLANE[@]}" >"$SCRATCH/writes" &
writer=$!

echo "# [${SECONDS}s] the upgrade outlives its command"
on n1 ironclad cluster upgrade $RELEASES/0.2.0 --batch-size 2 >"$SCRATCH/output" 2>&1 &
WAIT_SECONDS=600 eventually prints 'n1: installing' cat "$SCRATCH/output"
on n1 pkill -KILL --full '^ironclad cluster upgrade'
cat "$SCRATCH/output"
prints 'upgrade .*the upgrade to 0.2.0 is running: at n1' cat < <(on n5 ironclad status || true)
run on n2 ironclad cluster upgrade | tee "$SCRATCH/output"
prints 'The upgrade to 0.2.0 is complete' cat "$SCRATCH/output"
all_run 0.2.0

echo "# [${SECONDS}s] a broken release stops at the first host"
rejects 'has failed: n1: rolled back to 0.2.0: .*ironclad-scheduler' on n3 ironclad cluster upgrade $RELEASES/0.2.1
all_run 0.2.0
rejects 'the upgrade to 0.2.1 has failed' on n2 ironclad status
run on n2 ironclad cluster upgrade --abort

kill $visitor
echo "# $(wc -l <"$SCRATCH/visits") requests, of which the slowest took $(cut -d' ' -f2 "$SCRATCH/visits" | sort -n | tail -n 1) s"
fails grep -v ' ok 200 ' "$SCRATCH/visits"
test "$(wc -l <"$SCRATCH/visits")" -gt 500
test "$(containers)" = "$before"
for host in "${hosts[@]}"; do eventually on "$host" ironclad status; done
for host in n1 n2 n3; do run eventually on $host reach_workers; done

echo "# [${SECONDS}s] n3 loses power"
"$CLIENTS" visit "/?$MARKER" "${CONTROL_PLANE[@]:0:2}" >"$SCRATCH/visits" &
visitor=$!
eventually grep -qw n3 "$SCRATCH/visits"
save_boot_command n3
ip link set n3 down
kill -KILL "${n3_init:?}"
cut_at=$EPOCHREALTIME
hosts=(n1 n2 n4 n5)

# Kubernetes' default would be 350 seconds.
WAIT_SECONDS=60 eventually has_left
left_at=$EPOCHREALTIME
WAIT_SECONDS=60 eventually is_replaced
replaced_at=$EPOCHREALTIME
written=$(wc -l <"$SCRATCH/writes")
eventually sh -c "test \$(wc -l <'$SCRATCH/writes') -gt $((written + 20))"
kill $visitor $writer

# A request for the dead node's pod is slow, because the Ingress must try another. So is one on an overloaded test host.
awk -v cut="$cut_at" -v left="$left_at" -v replaced="$replaced_at" '
    $4 != "ok" { failed++ }
    $2 > 1 { slow++; last = $1 - cut }
    END { printf "# n3 left the endpoints after %.1f s, and its pod was replaced after %.1f s\n", left - cut, replaced - cut
          printf "# of %d requests, %d failed and %d took over a second, the last of them after %.1f s\n", NR, failed, slow, last }
' "$SCRATCH/visits"
prints ' ok 200 ' tail -n 1 "$SCRATCH/visits"
run eventually on n2 reach_workers

echo "# every acknowledged write is there"
awk 'NR > 1 && $1 - last > gap { gap = $1 - last } { last = $1 }
     END { printf "# %d writes, at most %.1f s apart\n", NR, gap }' "$SCRATCH/writes"
for host in n1 n2; do
    on $host ironclad get configmaps -o 'jsonpath={range .items[*]}{.metadata.name}{"\n"}{end}' >"$SCRATCH/stored"
    fails grep -vxFf "$SCRATCH/stored" <(cut -d' ' -f2 "$SCRATCH/writes")
done

echo "# the capture has the visitor's own requests in plaintext, but nothing of the pods"
kill $capture && wait $capture
cat "$SCRATCH/tcpdump"
read_capture() { tcpdump -nr "$SCRATCH/capture" "$@" 2>/dev/null; }
prints '^[1-9]' grep -ac $MARKER < <(read_capture -A host 10.83.0.254)
prints '^[1-9][0-9]{3}' wc -l < <(read_capture udp port 51871)
fails grep -a -m 5 $MARKER < <(read_capture -A not host 10.83.0.254)
fails grep -m 5 . < <(read_capture udp port 8472 or net 10.244.0.0/16)

run power_on n3
on n3 sh -c 'mkdir -p /dev/net && mknod -m 666 /dev/net/tun c 10 200'
run on n1 check_no_problem_is_open

# Helpers for the scripts in this directory, which hosts.rs runs in the test's network namespace. Source this file.
# shellcheck shell=bash
set -Eeuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND"' ERR

run() {
    echo "# [${SECONDS}s] $*"
    "$@"
}

# Repeats a command until it succeeds. On timeout, prints its last output. `set -e` does not apply to the command.
eventually() {
    local deadline=$((SECONDS + ${WAIT_SECONDS:-60})) output
    until output=$("$@" 2>&1); do
        ((SECONDS < deadline)) || { echo "timed out waiting for: $*; last saw: $output" && return 1; }
        sleep "${POLL_SECONDS:-0.5}"
    done
}

fails() {
    if "$@"; then echo "unexpectedly succeeded: $*" && return 1; fi
}

# prints REGEX COMMAND...: checks that a command succeeds, and that a line of its output matches.
prints() {
    local output
    output=$("${@:2}") && grep -Eq -- "$1" <<<"$output" && return 0
    echo "expected /$1/ from '${*:2}', got: $output" && return 1
}

# omits REGEX COMMAND...: checks that a command succeeds, and that no line of its output matches.
omits() {
    local output
    output=$("${@:2}") && ! grep -Eq -- "$1" <<<"$output" && return 0
    echo "expected '${*:2}' to succeed without /$1/, got: $output" && return 1
}

# field RESOURCE JSONPATH: prints a field of an object.
field() {
    ironclad get "$1" -o "jsonpath={$2}"
}

# create_pod NAME POD_FIELDS CONTAINER_FIELDS: the fields are in YAML's flow style. $IMAGE overrides the image.
create_pod() {
    ironclad apply -f - <<<"{apiVersion: v1, kind: Pod, metadata: {name: $1, labels: {app: $1}},
      spec: {containers: [{name: c, image: '${IMAGE:-ironclad/demo:0.1.0}', $3}], $2}}"
}

# expose POD NODE_PORT: creates a Service with the pod's name.
expose() {
    ironclad apply -f - <<<"{apiVersion: v1, kind: Service, metadata: {name: $1},
      spec: {type: NodePort, selector: {app: $1}, ports: [{port: 80, targetPort: 8080, nodePort: $2}]}}"
}

wait_until_ready() {
    eventually prints True field "$1" '.status.conditions[?(@.type=="Ready")].status'
}

fetch() {
    curl --silent --show-error --fail --max-time "${FETCH_SECONDS:-3}" "$@"
}

# Prints a script that runs a command with all functions of the caller.
script_for() {
    declare -f
    echo "set -Eeuo pipefail; cd /; export HOME=/ WAIT_SECONDS=${WAIT_SECONDS:-60}; ${*@Q}"
}

# on HOST COMMAND...: runs a command or function on a host in namespaces. The variable HOST_init has its PID 1.
on() {
    local init=$1_init
    nsenter --all --target "${!init}" /usr/bin/env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin bash -c "$(script_for "${@:2}")"
}

# put_behind_nat NUMBER: puts a router between a host and the switch. It takes over the host's address, and accepts no
# connection from outside.
put_behind_nat() {
    unshare --net sleep infinity &
    local router=$! host=n$1
    printf -v "${host}_router" %s $router
    eventually fails test "/proc/$router/ns/net" -ef /proc/self/ns/net

    ip link set "$host" netns $router
    ip link add "nat$1" up master switch type veth peer name uplink netns $router
    nsenter --net --target $router sh -e <<SCRIPT
ip address add 10.83.0.$1/24 dev uplink && ip link set uplink up
ip address add 192.168.$1.1/24 dev $host && ip link set $host up
echo 1 >/proc/sys/net/ipv4/ip_forward
nft 'table ip nat {
  chain out { type nat hook postrouting priority srcnat; oifname uplink masquerade; }
  chain local { type filter hook input priority 0; iifname uplink drop; }
  chain through { type filter hook forward priority 0; iifname uplink ct state new drop; }
}'
SCRIPT
    on "$host" sh -ec "ip address flush dev eth0; ip address add 192.168.$1.2/24 dev eth0; ip route add default via 192.168.$1.1"
}

# save_boot_command HOST: notes in $SCRATCH what power_on needs.
save_boot_command() {
    local init=$1_init
    cat "/proc/$(ps -o ppid= "${!init}" | xargs)/cmdline" >"$SCRATCH/$1.boot"
    on "$1" cat /sys/class/net/eth0/address >"$SCRATCH/$1.mac"
}

# power_on HOST: boots a host whose systemd has exited, as hosts.rs did, with a fresh network stack and empty cgroups.
power_on() {
    local boot cgroup controller parent
    mapfile -d '' boot <"$SCRATCH/$1.boot"
    for cgroup in "${boot[@]}"; do
        [[ $cgroup == /sys/fs/cgroup/*ironclad-systemd* ]] || continue
        eventually find "$cgroup" -mindepth 1 -depth -type d -delete
        grep -so '[^ ]*' "$cgroup/cgroup.subtree_control" | while read -r controller; do
            echo "-$controller" >"$cgroup/cgroup.subtree_control"
        done || true
    done

    local router=$1_router number=${1#n}
    local uplink=$$ address=10.83.0.$number gateway=10.83.0.254 attach="link set $1 master switch"
    if [ -n "${!router:-}" ]; then
        uplink=${!router} address=192.168.$number.2 gateway=192.168.$number.1 attach="address add 192.168.$number.1/24 dev $1"
    fi

    nsenter --net --target "$uplink" ip link delete "$1" 2>/dev/null || true
    setpriv --pdeathsig KILL unshare --net sh -ec "
        ip link add eth0 address $(cat "$SCRATCH/$1.mac") type veth peer name $1 netns $uplink
        nsenter --net --target $uplink sh -c 'ip $attach && ip link set $1 up'
        ip link set lo up && ip link set eth0 up
        ip address add $address/24 dev eth0 && ip route add default via $gateway
        exec \"\$@\"" sh "${boot[@]}" &>/dev/null &
    parent=$!
    disown

    eventually pgrep --parent $parent --exact systemd
    printf -v "$1_init" %s "$(pgrep --parent $parent --exact systemd)"
    [[ " ${hosts[*]} " == *" $1 "* ]] || hosts+=("$1")
}

print_journal() {
    journalctl --no-pager --output=short-precise --lines=100 --unit='ironclad*'
}

has_no_problem() { ironclad why --all-namespaces --exit-code; }

# Waits until the list of problems is current and empty. Each drill ends with this, on a control-plane host.
check_no_problem_is_open() {
    WAIT_SECONDS=90 POLL_SECONDS=2 eventually has_no_problem >/dev/null && return 0

    echo "# these problems are slow to close"
    has_no_problem || WAIT_SECONDS=90 POLL_SECONDS=2 eventually has_no_problem
}

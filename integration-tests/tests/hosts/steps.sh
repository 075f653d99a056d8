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

    ip link delete "$1" 2>/dev/null || true
    setpriv --pdeathsig KILL unshare --net sh -ec "
        ip link add eth0 address $(cat "$SCRATCH/$1.mac") type veth peer name $1 netns $$
        nsenter --net=/proc/$$/ns/net ip link set $1 up master switch
        ip link set lo up && ip link set eth0 up
        ip address add 10.83.0.${1#n}/24 dev eth0 && ip route add default via 10.83.0.254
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
    WAIT_SECONDS=180 POLL_SECONDS=2 eventually has_no_problem
}

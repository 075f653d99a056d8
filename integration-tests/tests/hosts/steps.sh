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

print_journal() {
    journalctl --no-pager --output=short-precise --lines=100 --unit='ironclad*'
}

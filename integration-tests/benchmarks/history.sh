#!/bin/sh
# Measures what recording the history of changes costs.
# usage: history.sh DIRECTORY_OF_RELEASE_BINARIES [REQUESTS_EACH] [ROUNDS]
#
# The API server runs with the history off and on in turn. Columns: load, history, and the medians of the rounds for
# requests per second and for the CPU time of the API server and the store per request.
set -eu
bin=$1 count=${2:-10000} rounds=${3:-3} port=${PORT:-27443} target=ours
# load_api patches the first 1,000 pods.
[ "$count" -ge 1000 ] || { echo "error: REQUESTS_EACH must be at least 1000" >&2 && exit 2; }
data=$(mktemp -d)
. "$(dirname "$0")/servers.sh"
trap 'stop; rm -rf "$data"' EXIT

pki=$data/pki
"$bin/ironclad" daemon pki "$pki" >/dev/null
mkdir "$data/results"

load() {
    "$bin/examples/load_api" "127.0.0.1:$port" "$pki" "$@"
}

# measure LABEL OPERATION SETTING…: appends the throughput and the CPU time to the results of this configuration.
measure() {
    results="$data/results/$1 | $enabled"
    shift
    row=$(load "$@" count="$count" pids="$server,$store")
    echo "$row" | awk -F '|' '{ split($6, cpu, "+"); print $3 + 0, cpu[1] + cpu[2] }' >>"$results"
}

# median FILE COLUMN
median() {
    cut -d ' ' -f "$2" "$1" | sort -g | sed -n "$(((rounds + 1) / 2))p"
}

for _ in $(seq "$rounds"); do
    for enabled in false true; do
        stop
        rm -rf "$data/store" "$data/history"
        server_flags="--set history.enabled=$enabled --set history.dir=$data/history"
        start_store
        start_server
        load wait >/dev/null

        measure 'create pod, 64 clients' create kind=pod
        measure 'create ConfigMap, 64 clients' create kind=configmap
        measure 'patch a label of a pod, 16 clients' patch kind=pod clients=16
    done
done

for results in "$data"/results/*; do
    echo "| ${results##*/} | $(median "$results" 1)/s | $(median "$results" 2) us |"
done

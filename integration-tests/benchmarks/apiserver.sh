#!/bin/sh
# Benchmarks ironclad-apiserver and ironclad-store as separate processes, with TLS, HTTP/2 and real fdatasync.
# usage: apiserver.sh DIRECTORY_OF_RELEASE_BINARIES [SECONDS_EACH] [OBJECTS]
#
# Columns: operation, throughput, p50, p99, CPU time per operation (API server + store), resident memory, goal,
# and the quoted result for kube-apiserver 1.36.2 with etcd 3.6.
#
# If KUBERNETES_BIN is a directory with kube-apiserver and etcd, the same load then runs against them. A third
# table compares the measured ratios with the ratios of goal to quoted result.
#
# Data is written under TMPDIR, which should be on a real disk.
set -eu
bin=$1 seconds=${2:-5} objects=${3:-10000} port=${PORT:-27443}
data=$(mktemp -d)
. "$(dirname "$0")/servers.sh"
trap 'stop; rm -rf "$data"' EXIT

# row LABEL GOAL QUOTED OPERATION SETTING…
row() {
    label=$1 goal=$2 quoted=$3
    shift 3
    set -- "$bin/examples/load_api" "127.0.0.1:$port" "$pki" "$@" pids="$server,$store"
    if [ "$target" = ours ]; then
        result=$("$@" goal="$goal" quoted="$quoted")
    else
        # This can fail, because kube-apiserver closes watches that fall behind.
        result=$("$@" 2>>"$data/quiet.log") || result='| failed |'
    fi
    echo "| $label $result" | tee -a "$data/$target.rows"
}

# quiet OPERATION SETTING…: runs a setup load without printing a row.
quiet() {
    "$bin/examples/load_api" "127.0.0.1:$port" "$pki" "$@" >>"$data/quiet.log"
}

# Restarts with an empty store, so that objects and pending snapshots do not affect the next load.
reset_cluster() {
    stop
    rm -rf "$data/store"
    start_store
    start_server
    quiet wait
}

pki=$data/pki
"$bin/ironclad" daemon pki "$pki" >>"$data/pki.log"
measure() {
    reset_cluster
    # Restart on existing data, so that startup time excludes bootstrapping.
    kill $server && wait $server || true
    start_server
    row 'start, empty' '0.2 s' '2.9 s' wait
    row 'one idle second' '' '' hold watchers=0 seconds="$seconds"

    row 'create pod, 64 clients' '5000/s, p99 30 ms, 300 us' '478/s, p99 276 ms, 4000 us' create kind=pod seconds="$seconds"
    reset_cluster
    row 'create pod, distinct templates, 64 clients' '' '' create kind=lonepod from=500000 seconds="$seconds"
    reset_cluster
    row 'create ConfigMap, 64 clients' '8000/s, p99 25 ms, 200 us' '815/s, p99 170 ms, 2300 us' \
        create kind=configmap seconds="$seconds"
    reset_cluster
    row 'create pod, 1 client' '1000/s' '121/s' create kind=pod clients=1 from=1000000 seconds="$seconds"
    row 'create ConfigMap, 1 client' '1000/s' '336/s' create kind=configmap clients=1 from=1000000 seconds="$seconds"
    quiet create kind=pod count=1000 from=2000000
    row 'get pod, 16 clients' '25000/s, p99 2 ms, 40 us' '2644/s, p99 23 ms, 660 us' \
        get kind=pod clients=16 from=2000000 seconds="$seconds"
    row 'patch a label of a pod, 16 clients' '4000/s, p99 15 ms, 400 us' '260/s, p99 159 ms, 7400 us' \
        patch kind=pod clients=16 from=2000000 seconds="$seconds"
    quiet create kind=pod count=$((seconds * 1000)) from=3000000
    row 'delete pod, 16 clients' '4000/s, 400 us' '320/s, 5900 us' \
        delete kind=pod clients=16 from=3000000 count=$((seconds * 1000))
    reset_cluster
    row 'renew Lease, 256 clients' '13000/s' '' renew clients=256 connections=16 seconds="$seconds"
    reset_cluster
    row '64 watchers, 64 writers of ConfigMaps' '200000 events/s, 3000 writes/s, 3 us' \
        '28000 events/s, 441 writes/s, 45 us' watch watchers=64 clients=64 from=4000000 seconds="$seconds"
    row 'create to its event, 1 watcher' 'p50 0.3 ms' 'p50 1.1 ms' latency watchers=1 from=5000000 seconds="$seconds"
    row 'create to its event, 64 watchers' 'p50 2 ms' 'p50 21 ms' latency watchers=64 from=6000000 seconds="$seconds"

    reset_cluster
    quiet create kind=pod count="$objects" clients=16
    row "list $objects pods, 1 client" '6/s, 70000 us' '0.83/s, 1430000 us' list kind=pod clients=1 seconds="$seconds"
    kill $server && wait $server || true
    start_server
    row "start, $objects pods" '0.5 s' '13 s' wait
    row "$objects pods at rest, a second" '120 MiB' '903 MiB' hold watchers=0 seconds="$seconds"
    row "16 clients list $objects pods" '' '' list kind=pod clients=16 connections=16 count=16
    row "$objects pods after that" '200 MiB' '2.7 GiB' hold watchers=0 seconds="$seconds"
    row "list $objects pods in protobuf" '' '' list kind=pod clients=1 seconds="$seconds" accept=application/vnd.kubernetes.protobuf
    row "list $objects pods as a table" '' '' list kind=pod clients=1 seconds="$seconds" 'accept=application/json;as=Table;v=v1;g=meta.k8s.io'
    # kube-apiserver takes many minutes to open this many watches.
    if [ "$target" = ours ]; then
        row '10000 idle watches, a second' '' '' hold watchers=10000 seconds="$seconds"
        row 'create ConfigMap with 10000 unrelated watches' '' '' create kind=configmap idle=10000 seconds="$seconds"
    fi
    stop
}

target=ours
measure
if [ -n "${KUBERNETES_BIN:-}" ]; then
    target=kubernetes
    printf '\n%s, %s:\n' "$("$KUBERNETES_BIN/kube-apiserver" --version)" "$("$KUBERNETES_BIN/etcd" --version | head -n 1)"
    measure
    printf '\n| load | throughput ratio | goal | CPU time ratio | goal |\n'
    awk -F '|' '
        function time(text,  parts) { split(text, parts, "+"); return parts[1] + parts[2] }
        function last(text) { if (text !~ / us *$/) return 0; sub(/.*,/, "", text); return text + 0 }
        function times(a, b) { return a && b ? sprintf("%.1f", a / b) : "" }
        NR == FNR { rate[$2] = $4; used[$2] = time($7); goal[$2] = $9; quoted[$2] = $10; next }
        goal[$2] ~ /\/s/ && $4 + 0 {
            printf "|%s| %s | %s | %s | %s |\n", $2, times(rate[$2] + 0, $4 + 0), times(goal[$2] + 0, quoted[$2] + 0),
                times(time($7), used[$2]), times(last(quoted[$2]), last(goal[$2]))
        }' "$data/ours.rows" "$data/kubernetes.rows"
fi

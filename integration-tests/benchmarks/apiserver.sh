#!/bin/sh
# Measures ironclad-apiserver on ironclad-store, each a process of its own, over TLS and HTTP/2 with real fdatasync.
# usage: apiserver.sh DIRECTORY_OF_RELEASE_BINARIES [SECONDS_EACH] [OBJECTS]
# Prints the rows of a table: operation; per second; p50; p99; processor time of API server + store per operation; their
# resident memory; what we want; what kube-apiserver 1.36.2 with etcd 3.6 needs (quoted).
# With KUBERNETES_BIN, a directory that has kube-apiserver and etcd, these get the same load after ours: a second table, and a
# third with how far we are ahead of them, beside how far the goals are ahead of what is quoted.
# The data lies below TMPDIR: point that at a real disk.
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
    if [ "$who" = ours ]; then
        said=$("$@" goal="$goal" quoted="$quoted")
    else
        # It may give up: kube-apiserver ends watches that fall behind.
        said=$("$@" 2>>"$data/quiet.log") || said='| gave up |'
    fi
    echo "| $label $said" | tee -a "$data/$who.rows"
}

# quiet OPERATION SETTING…: the same, for what only prepares.
quiet() {
    "$bin/examples/load_api" "127.0.0.1:$port" "$pki" "$@" >>"$data/quiet.log"
}

# A store without the objects of the load before, and without a snapshot of them still to be written.
afresh() {
    stop
    rm -rf "$data/store"
    start_store
    start_server
    quiet wait
}

pki=$data/pki
"$bin/ironclad-pki" "$pki" >>"$data/pki.log"
measure() {
    afresh
    # Once more on the data of the first: nothing has to be created.
    kill $server && wait $server || true
    start_server
    row 'start, empty' '0.2 s' '2.9 s' wait
    row 'one idle second' '' '' hold watchers=0 seconds="$seconds"

    row 'create pod, 64 clients' '5000/s, p99 30 ms, 300 us' '478/s, p99 276 ms, 4000 us' create kind=pod seconds="$seconds"
    afresh
    row 'create pod, each of another template, 64 clients' '' '' create kind=lonepod from=500000 seconds="$seconds"
    afresh
    row 'create ConfigMap, 64 clients' '8000/s, p99 25 ms, 200 us' '815/s, p99 170 ms, 2300 us' \
        create kind=configmap seconds="$seconds"
    afresh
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
    afresh
    row 'renew Lease, 256 clients' '13000/s' '' renew clients=256 connections=16 seconds="$seconds"
    afresh
    row '64 watchers, 64 writers of ConfigMaps' '200000 events/s, 3000 writes/s, 3 us' \
        '28000 events/s, 441 writes/s, 45 us' watch watchers=64 clients=64 from=4000000 seconds="$seconds"
    row 'create to its event, 1 watcher' 'p50 0.3 ms' 'p50 1.1 ms' latency watchers=1 from=5000000 seconds="$seconds"
    row 'create to its event, 64 watchers' 'p50 2 ms' 'p50 21 ms' latency watchers=64 from=6000000 seconds="$seconds"

    afresh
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
    # kube-apiserver takes many minutes to begin so many.
    if [ "$who" = ours ]; then
        row '10000 idle watches, a second' '' '' hold watchers=10000 seconds="$seconds"
        row 'create ConfigMap beside 10000 watches of others' '' '' create kind=configmap idle=10000 seconds="$seconds"
    fi
    stop
}

who=ours
measure
if [ -n "${KUBERNETES_BIN:-}" ]; then
    who=kubernetes
    printf '\n%s, %s:\n' "$("$KUBERNETES_BIN/kube-apiserver" --version)" "$("$KUBERNETES_BIN/etcd" --version | head -n 1)"
    measure
    printf '\n| load | times its rate | goal | its processor time, in ours | goal |\n'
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

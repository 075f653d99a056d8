#!/bin/sh
# Benchmarks complete control planes, matching the setup of the quoted results: `ironclad up --no-node` against
# etcd, kube-apiserver, kube-scheduler and kube-controller-manager from KUBERNETES_BIN. The speed of a shared
# host varies, so the two alternate and the idle one is paused.
# usage: control-planes.sh DIRECTORY_OF_RELEASE_BINARIES [TURNS]
#
# For each load, prints the median throughputs, the per-turn ratio of Ironclad to Kubernetes (median, minimum,
# maximum) and the ratio of goal to quoted result. Data is written under TMPDIR, which should be on a real disk.
set -eu
bin=$1 turns=${2:-7} port=${PORT:-27443} target=kubernetes
: "${KUBERNETES_BIN:?must be the directory that contains etcd, kube-apiserver, kube-scheduler and kube-controller-manager}"
data=$(mktemp -d)
pki=$data/pki
. "$(dirname "$0")/servers.sh"
ours='' others=''
trap 'kill_all; rm -rf "$data"' EXIT
trap 'exit 1' INT TERM

kill_all() {
    # shellcheck disable=SC2086
    kill -KILL $ours $others $server $store 2>/dev/null || true
    wait 2>/dev/null
}

# load TARGET OPERATION SETTING…
# shellcheck disable=SC2086
load() {
    case $1 in
    ours) set -- "$ours" "$others $server $store" "127.0.0.1:$((port + 3))" "$data/up/pki" "$@" ;;
    *) set -- "$others $server $store" "$ours" "127.0.0.1:$port" "$pki" "$@" ;;
    esac
    kill -STOP $2
    kill -CONT $1
    address=$3 keys=$4
    shift 5
    "$bin/examples/load_api" "$address" "$keys" "$@"
}

reset_cluster() {
    kill_all
    rm -rf "$data/store" "$data/up"
    "$bin/ironclad" up --no-node --data-dir "$data/up" --api-listen "127.0.0.1:$((port + 3))" >>"$data/up.log" 2>&1 &
    ours=$! others=''
    start_store
    start_server
    "$bin/examples/load_api" "127.0.0.1:$port" "$pki" wait >/dev/null
    set -- --kubeconfig "$data/kubeconfig" --leader-elect=false --secure-port 0
    "$KUBERNETES_BIN/kube-scheduler" "$@" >>"$data/others.log" 2>&1 &
    others=$!
    "$KUBERNETES_BIN/kube-controller-manager" "$@" --root-ca-file "$pki/ca.crt" >>"$data/others.log" 2>&1 &
    others="$others $!"
    # Wait for the controllers' caches to sync.
    sleep 5
}

# row LABEL GOAL QUOTED OPERATION SETTING…: `@` in a setting is replaced by the turn number.
row() {
    label=$1 goal=$2 quoted=$3
    shift 3
    for turn in $(seq "$turns"); do
        for side in ours kubernetes; do
            # shellcheck disable=SC2046
            load $side $(echo "$@" | sed "s/@/$turn/") >"$data/$side.row"
        done
        cat "$data/ours.row" "$data/kubernetes.row" | awk -F '|' '{ rate[NR] = $3 + 0 } END { print rate[1], rate[2], rate[1] / rate[2] }'
    done >"$data/turns"
    printf '| %s | %.0f/s | %.0f/s | %.1f (%.1f to %.1f) | %s |\n' "$label" "$(nth 1 $middle)" "$(nth 2 $middle)" \
        "$(nth 3 $middle)" "$(nth 3 1)" "$(nth 3 "$turns")" "$(awk "BEGIN { printf \"%.1f\", $goal / $quoted }")"
}

# nth COLUMN N: prints the Nth smallest value in the column.
nth() {
    cut -d ' ' -f "$1" "$data/turns" | sort -g | sed -n "$2p"
}

middle=$(((turns + 1) / 2))
"$bin/ironclad" daemon pki "$pki" >/dev/null
cat >"$data/kubeconfig" <<END
{apiVersion: v1, kind: Config, current-context: it, contexts: [{name: it, context: {cluster: it, user: it}}],
 clusters: [{name: it, cluster: {server: "https://127.0.0.1:$port", certificate-authority: "$pki/ca.crt"}}],
 users: [{name: it, user: {client-certificate: "$pki/admin.crt", client-key: "$pki/admin.key"}}]}
END
printf '| load | ironclad | %s | throughput ratio | goal |\n' "$("$KUBERNETES_BIN/kube-apiserver" --version)"
reset_cluster
row 'create pod, 1 client' 1000 121 create kind=pod clients=1 from=@000000 seconds=1
row 'create ConfigMap, 1 client' 1000 336 create kind=configmap clients=1 from=@000000 seconds=1
reset_cluster
row 'create pod, 64 clients' 5000 478 create kind=pod from=@000000 seconds=1
reset_cluster
row 'create ConfigMap, 64 clients' 8000 815 create kind=configmap from=@000000 seconds=1
reset_cluster
for side in ours kubernetes; do
    for turn in $(seq "$turns"); do load $side create kind=pod count=1000 from="${turn}000000" >/dev/null; done
done
row 'get pod, 16 clients' 25000 2644 get kind=pod clients=16 from=1000000 seconds=1
row 'patch a label of a pod, 16 clients' 4000 260 patch kind=pod clients=16 from=@000000 seconds=1
row 'delete pod, 16 clients' 4000 320 delete kind=pod clients=16 from=@000000 count=1000

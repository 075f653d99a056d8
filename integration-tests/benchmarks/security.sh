#!/bin/sh
# Measures what API Priority and Fairness, encryption at rest and the audit log cost.
# usage: security.sh DIRECTORY_OF_RELEASE_BINARIES [SECONDS_EACH] [ROUNDS]
#
# The client is an ordinary user with the role cluster-admin, because system:masters is exempt from
# fairness. The configurations take turns, and each cell is the median of the rounds in requests/s.
#
# If BASELINE_BIN is a directory with the binaries of another version, they add a first column.
set -eu
current=$1 seconds=${2:-3} rounds=${3:-5} port=${PORT:-27443} target=ours
data=$(mktemp -d)
. "$(dirname "$0")/servers.sh"
trap 'stop; rm -rf "$data"' EXIT

pki=$data/pki
"$current/ironclad" daemon pki "$pki" >>"$data/pki.log"

# load_api reads its identity from admin.crt and admin.key.
for user in load noisy; do
    mkdir "$data/$user" && cp "$pki/ca.crt" "$data/$user"
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/O=load/CN=$user" -days 1 \
        -CA "$pki/ca.crt" -CAkey "$pki/ca.key" -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=clientAuth \
        -keyout "$data/$user/admin.key" -out "$data/$user/admin.crt" 2>>"$data/pki.log"
done

# load USER OPERATION SETTING…
load() {
    user=$1
    shift
    "$current/examples/load_api" "127.0.0.1:$port" "$data/$user" "$@"
}

# start CONFIGURATION: starts an empty cluster in which both users may do everything.
start() {
    stop
    rm -rf "$data/store" "$data/audit" "$data/keys"
    mkdir "$data/keys"
    bin=$current
    encryption="--set encryption.key_file=$data/keys/keys.yaml"

    case $1 in
    baseline) bin=$BASELINE_BIN server_flags='' ;;
    none) server_flags='--set flow_control.enabled=false' ;;
    fairness) server_flags='' ;;
    default) server_flags=$encryption ;;
    audit) server_flags="$encryption --set audit.enabled=true --set audit.log.path=$data/audit/audit.log" ;;
    esac

    start_store
    start_server
    "$current/examples/load_api" "127.0.0.1:$port" "$pki" wait >>"$data/quiet.log"
    curl --silent --show-error --fail --noproxy '*' --output /dev/null \
        --cacert "$pki/ca.crt" --cert "$pki/admin.crt" --key "$pki/admin.key" --header 'Content-Type: application/json' \
        --data '{"metadata":{"name":"load"},"roleRef":{"kind":"ClusterRole","name":"cluster-admin"},"subjects":[{"kind":"Group","name":"load"}]}' \
        "https://127.0.0.1:$port/apis/rbac.authorization.k8s.io/v1/clusterrolebindings"
}

# measure LABEL OPERATION SETTING…: appends the throughput to the results of this configuration.
measure() {
    label=$1
    shift
    row=$(load load "$@" seconds="$seconds")
    echo "$row" | awk -F '|' '{ print $3 + 0 }' >>"$data/$label.$configuration"
}

configurations="${BASELINE_BIN:+baseline} none fairness default audit"
for round in $(seq "$rounds"); do
    for configuration in $configurations; do
        echo "round $round of $rounds: $configuration" >&2
        start "$configuration"
        measure 'create pod, 64 clients' create kind=pod
        measure 'get pod, 16 clients' get kind=pod clients=16
        measure 'create Secret, 64 clients' create kind=secret
        measure 'get Secret, 16 clients' get kind=secret clients=16
    done
done

printf '| load'
for configuration in $configurations; do printf ' | %s' "$configuration"; done
printf ' |\n'

for label in 'create pod, 64 clients' 'get pod, 16 clients' 'create Secret, 64 clients' 'get Secret, 16 clients'; do
    printf '| %s' "$label"
    for configuration in $configurations; do
        sort -n "$data/$label.$configuration" |
            awk '{ rate[NR] = $1 } END { printf " | %d (%d to %d)", rate[int((NR + 1) / 2)], rate[1], rate[NR] }'
    done
    printf ' |\n'
done

printf '\nOne user creates ConfigMaps while 200 clients of another list 1,000 pods:\n'
for configuration in none default; do
    start "$configuration"
    load noisy create kind=pod count=1000 >>"$data/quiet.log"
    load noisy list kind=pod clients=200 connections=8 seconds=20 >"$data/noisy.row" &
    noisy=$!

    sleep 3
    echo "| $configuration, quiet user $(load load create kind=configmap clients=1 seconds=12)"
    wait "$noisy"
    echo "| $configuration, noisy user $(cat "$data/noisy.row")"
done

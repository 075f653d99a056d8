#!/bin/sh
# Compares ironclad-apiserver with kube-apiserver field by field (see fields.py). Both run standalone on
# loopback.
# usage: KUBERNETES_BIN=DIRECTORY run.sh IRONCLAD [KIND...]
# KUBERNETES_BIN must contain etcd and a kube-apiserver close to version 1.36.
set -eu
ironclad=$1 port=${PORT:-28443}
shift
data=$(mktemp -d)
pids=''
trap 'kill $pids; wait; "$ironclad" down --purge --data-dir "$data/ours"; rm -rf "$data"' EXIT

openssl genrsa -out "$data/key" 2048
printf 'compared,admin,admin,"system:masters"\n' >"$data/tokens"
"$KUBERNETES_BIN/etcd" --data-dir "$data/etcd" --listen-client-urls "http://127.0.0.1:$((port + 1))" \
    --advertise-client-urls "http://127.0.0.1:$((port + 1))" --listen-peer-urls "http://127.0.0.1:$((port + 2))" >"$data/etcd.log" 2>&1 &
pids="$pids $!"
"$KUBERNETES_BIN/kube-apiserver" --bind-address 127.0.0.1 --secure-port "$port" --cert-dir "$data/certs" --allow-privileged \
    --etcd-servers "http://127.0.0.1:$((port + 1))" --token-auth-file "$data/tokens" --authorization-mode Node,RBAC \
    --service-account-key-file "$data/key" --service-account-signing-key-file "$data/key" \
    --service-account-issuer https://kubernetes.default.svc --service-cluster-ip-range 10.96.0.0/16 >"$data/apiserver.log" 2>&1 &
pids="$pids $!"
"$ironclad" up --api-only --detach --data-dir "$data/ours" --token-file "$data/tokens" --api-listen "127.0.0.1:$((port + 3))"
until curl -fsk -H 'Authorization: Bearer compared' "https://127.0.0.1:$port/readyz" >"$data/ready"; do
    # shellcheck disable=SC2086 # A list of PIDs.
    kill -0 $pids
    sleep 1
done
python3 "$(dirname "$0")/fields.py" "127.0.0.1:$port" "127.0.0.1:$((port + 3))" compared "$@"

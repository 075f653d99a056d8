#!/usr/bin/env bash
# Usage: scenarios.sh BUILD [NAME]
#
# Runs the control plane scenarios against upstream Kubernetes in KUBERNETES_BIN to validate their expectations.
# BUILD is cargo's `debug` directory. Scenarios for Ironclad-only or newer features fail. Requires root.
set -euo pipefail

# The test manages its cluster with `ironclad up|down ... --data-dir DIR`. This script also acts as that binary.
up() {
    local port=${*: -3:1} pki=${*: -1}/pki
    cd "${*: -1}"
    exec >ironclad.log 2>&1
    "$BUILD/ironclad" daemon pki pki 127.0.0.1
    start() { "$KUBERNETES_BIN/$1" "${@:2}" & echo $! >>pids; }
    start etcd
    start kube-apiserver --secure-port "${port#*:}" --advertise-address 192.0.2.2 --etcd-servers http://127.0.0.1:2379 \
        --client-ca-file pki/ca.crt --tls-cert-file pki/apiserver.crt --tls-private-key-file pki/apiserver.key \
        --service-account-{,signing-}key-file=pki/sa.key --service-account-issuer https://kubernetes.default.svc.cluster.local \
        --service-cluster-ip-range 10.96.0.0/16 --authorization-mode Node,RBAC --enable-admission-plugins NodeRestriction \
        --allow-privileged
    cat >admin.kubeconfig <<END
clusters: [{name: c, cluster: {server: "https://$port", certificate-authority: $pki/ca.crt}}]
users: [{name: c, user: {client-certificate: $pki/admin.crt, client-key: $pki/admin.key}}]
contexts: [{name: c, context: {cluster: c, user: c}}]
current-context: c
END
    api_get() { curl -fs --retry 90 --retry-delay 1 --retry-all-errors --cacert pki/ca.crt -E pki/admin.crt --key pki/admin.key "https://$port$1"; }
    api_get /readyz
    local client=(--kubeconfig admin.kubeconfig --leader-elect=false --secure-port 0)
    start kube-scheduler "${client[@]}"
    start kube-controller-manager "${client[@]}" --root-ca-file pki/ca.crt --service-account-private-key-file pki/sa.key \
        --cluster-signing-cert-file pki/ca.crt --cluster-signing-key-file pki/ca.key --node-monitor-grace-period 10m
    api_get /api/v1/namespaces/default/serviceaccounts/default
}

case ${0##*/}:$1 in
ironclad:up) up "$@" ;;
ironclad:down) xargs kill -9 <"${*: -1}/pids" ;;
ironclad:*) echo "Kubernetes has no such command" && exit 1 ;;
*)
    BUILD=$(readlink -f "$1") && export BUILD
    dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT
    install -D "$(find "$BUILD/build" -name 'daemons-*' -type f -executable -exec ls -t {} + | head -n 1)" "$dir/deps/daemons"
    cp "$0" "$dir/ironclad"
    "$dir/deps/daemons" --include-ignored "root_scenario_${2:-}"
    ;;
esac

#!/usr/bin/env bash
# A controller-runtime operator with admission and conversion webhooks and leader election. It runs in pods or,
# under `ironclad sandbox -f api.yaml`, as a process.
source "$(dirname "$0")/../lib.sh"

# apply_v1 NAME SPEC [FLAG...]
apply_v1() {
  kubectl apply --server-side "${@:3}" -f - 2>&1 <<YAML
apiVersion: operator.ironclad.test/v1
kind: Website
metadata: {name: $1}
spec: $2
YAML
}

# check_website NAME: creates a Website in the old version, and scales it in the new one.
check_website() {
  step "default, validate, convert and reconcile $1"
  eventually apply_v1 "$1" '{}' --dry-run=server
  rejected 'too many replicas' apply_v1 "$1" '{size: 4}'
  prints 'Warning: one replica is not highly available*' apply_v1 "$1" '{}'
  prints 1 field .spec.replicas websites.v2.operator.ironclad.test "$1"
  eventually prints 1 field .status.readyReplicas website "$1"

  kubectl patch website "$1" --type merge -p '{"spec": {"replicas": 2}}'
  prints 2 field .spec.size websites.v1.operator.ironclad.test "$1"
  eventually prints 2 field .status.readyReplicas website "$1"

  # The patch owns the field under its name in v2.
  rejected 'conflict with "kubectl-patch" using operator.ironclad.test/v2: .spec.replicas' apply_v1 "$1" '{size: 3}'
}

check_deletion() {
  step "finalize $1 and collect its Deployment"
  kubectl delete website "$1" --timeout ${TIMEOUT_SECONDS}s
  eventually prints '*Finalized*' field '.items[*].reason' events --field-selector "involvedObject.name=$1"
  eventually prints '' kubectl get deployment "$1" --ignore-not-found
}

leader() { field .spec.holderIdentity lease operator | cut -d_ -f1; }

if [ -n "${IRONCLAD_SANDBOX:-}" ]; then
  # The sandbox terminates it.
  "$GO_BIN/operator" --webhook-port "$IRONCLAD_WEBHOOK_PORT" --cert-dir "$IRONCLAD_WEBHOOK_CERT_DIR" &
  check_website first
  prints "$HOSTNAME" leader
  check_deletion first
  exit
fi

load_binary "$GO_BIN/operator"
self_signed_certificate operator.default.svc
kubectl create secret tls operator --cert "$SCRATCH/tls.crt" --key "$SCRATCH/tls.key"
sed "s|clientConfig: {|&caBundle: $(base64 -w0 "$SCRATCH/tls.crt"), |" api.yaml | kubectl apply -f - -f operator.yaml
rolled_out deployment/operator
check_website first

restart_control_plane
check_website second

step "replace the leader"
old_leader=$(leader)
kubectl delete pod "$old_leader"
eventually prints "!($old_leader)" field .status.reconciledBy website first
prints "$(leader)" field .status.reconciledBy website first
check_deletion first

# Helpers for the scripts NAME/test.sh. Source this file.
#
# A script needs `ironclad`, kubectl and helm in PATH, and CLUSTER_DIR: the data directory of a throw-away cluster on
# this host. It cleans up nothing in the cluster.
# shellcheck shell=bash disable=SC2034
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/images.sh"
cd "$(dirname "$0")"

# deploy/test.sh installs the software here.
CACHE_DIR=${XDG_CACHE_HOME:-$HOME/.cache}
CONDA_DIR=$CACHE_DIR/ironclad-ecosystem-conda
GO_BIN=$CACHE_DIR/ironclad-ecosystem-go/bin

DEMO_IMAGE=ironclad/demo:0.1.0
TIMEOUT_SECONDS=180

[ -n "${IRONCLAD_SANDBOX:-}" ] || export KUBECONFIG=${CLUSTER_DIR:?}/admin.kubeconfig
SCRATCH=$(mktemp -d)
# The root filesystem of the next image.
ROOTFS=$SCRATCH/rootfs
mkdir "$ROOTFS"
# shellcheck disable=SC2154 # The trap assigns it.
trap 'status=$?; [ $status = 0 ] || show_cluster; rm -rf "$SCRATCH"; exit $status' EXIT

step() { echo "== [${SECONDS}s] $*"; }
fail() { echo "error: $*" >&2 && exit 1; }

show_cluster() {
  set +e
  kubectl get pods -A -o wide
  kubectl events -A --types Warning | tail -n 20
  kubectl get pods -A --no-headers | while read -r namespace pod _; do
    kubectl logs -n "$namespace" "$pod" --all-containers --prefix --tail 20
  done
}

# prints PATTERN COMMAND...: checks that the command succeeds, and that its whole output matches a glob pattern.
prints() {
  local output
  # shellcheck disable=SC2053
  output=$("${@:2}") && [[ $output == $1 ]] && return
  echo "'${*:2}' printed '$output', expected '$1'" >&2
  return 1
}

# rejected MESSAGE COMMAND...: checks that the command fails with the message.
rejected() {
  local output
  ! output=$("${@:2}" 2>&1) && [[ $output == *"$1"* ]] || fail "'${*:2}' printed '$output', expected the error '$1'"
}

# eventually COMMAND...: repeats a command until it succeeds.
eventually() {
  local deadline=$((SECONDS + TIMEOUT_SECONDS)) output
  until output=$("$@" 2>&1); do
    [ $SECONDS -lt $deadline ] || fail "timed out waiting for '$*': $output"
    sleep 2
  done
}

# field JSONPATH ARGUMENT...: prints a field of the objects that `kubectl get ARGUMENT...` returns.
field() { kubectl get "${@:2}" -o jsonpath="{$1}"; }

# rolled_out ARGUMENT...: waits for the rollout of a workload.
rolled_out() { kubectl rollout status --timeout ${TIMEOUT_SECONDS}s "$@"; }

node_ip() { field '.items[0].status.addresses[?(@.type=="InternalIP")].address' nodes; }

# restart_control_plane [FLAG...]: restarts all daemons, which closes every watch.
restart_control_plane() {
  step "restart the control plane"
  ironclad restart --data-dir "$CLUSTER_DIR" "$@"
}

# module_dir MODULE: prints the directory of a Go module that go.mod pins. Manifests and charts are read from there.
module_dir() { readlink -e "$GO_BIN/../modules/$1"; }

# with_image IMAGE: copies manifests from standard input to standard output, and replaces their images.
with_image() { sed -E "s|image: .*|image: $1|"; }

# load_image NAME ENTRYPOINT [TAG...]: loads what write_image prints.
load_image() { write_image "$@" | ironclad image load -; }

# load_binary FILE: loads an image that is named after a binary, and runs it.
load_binary() {
  add_binaries "$1"
  load_image "${1##*/}" "${1##*/}"
}

# self_signed_certificate HOST: writes tls.crt and tls.key to $SCRATCH.
self_signed_certificate() {
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" -addext "subjectAltName=DNS:$1" \
    -keyout "$SCRATCH/tls.key" -out "$SCRATCH/tls.crt" 2>/dev/null
}

# start_demo NAME: starts a Deployment and a Service that answer on port 80 with a page that contains NAME.
start_demo() {
  kubectl apply -f - <<YAML
apiVersion: apps/v1
kind: Deployment
metadata: {name: $1}
spec:
  selector:
    matchLabels: {app: $1}
  template:
    metadata:
      labels: {app: $1}
    spec:
      containers:
        - name: web
          image: $DEMO_IMAGE
          env: [{name: GREETING, value: $1}]
          resources:
            requests: {cpu: 10m, memory: 8Mi}
---
apiVersion: v1
kind: Service
metadata: {name: $1}
spec:
  selector: {app: $1}
  ports: [{port: 80, targetPort: 8080}]
YAML
}

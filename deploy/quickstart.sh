#!/usr/bin/env bash
# Installs dependencies, builds Ironclad into /usr/local/bin, starts a single-node cluster, applies
# docs/examples/hello.yaml and fetches the page through both Services. Safe to rerun.
#
# --release        Build an optimized binary, which takes at least twice as long
# --no-install     Skip package installation
# --data-dir DIR   Set the data directory (default /var/lib/ironclad)
# --bin-dir DIR    Put the binary here (default /usr/local/bin)
set -euo pipefail
cd "$(dirname "$0")/.."
source deploy/packages.sh

# The CPU time of a first unoptimized build on a cloud VM. The estimate assumes that a quarter is serial.
quick_cpu_minutes=16

install=1 data_dir=/var/lib/ironclad bin_dir=/usr/local/bin profile=quick
while [ $# -gt 0 ]; do
  case "$1" in
    --release) profile=release ;;
    --bin-dir) bin_dir="$2"; shift ;;
    --no-install) install=0 ;;
    --data-dir) data_dir="$2"; shift ;;
    *) echo "usage: deploy/quickstart.sh [--release] [--no-install] [--data-dir DIR] [--bin-dir DIR]" >&2; exit 2 ;;
  esac
  shift
done
[ "$(id -u)" -eq 0 ] || { echo "quickstart: root is required to run containers and set nftables rules. Run: sudo $0" >&2; exit 1; }

heading() { printf '\n\033[1m%s\033[0m\n' "$*"; }
[ "$install" -eq 0 ] || { heading "System packages"; install_missing "${BUILD_PACKAGES[@]}" "${NODE_PACKAGES[@]}" curl; echo ok; }

target="${CARGO_TARGET_DIR:-target}"
command -v cargo >/dev/null ||
  { echo "quickstart: cargo is not on the PATH. Install Rust, or keep your PATH: sudo env PATH=\"\$PATH\" HOME=\"\$HOME\" $0" >&2; exit 1; }

heading "Building"
if [ -e "$target/$profile/ironclad" ]; then
  echo "Only what changed since the last build is compiled."
elif [ $profile = quick ]; then
  cores=$(nproc)
  echo "The first build takes about $quick_cpu_minutes CPU-minutes: roughly $(( (quick_cpu_minutes * (cores + 3) + 4 * cores - 1) / (4 * cores) )) minutes on this host's $cores core(s), and longer on slow ones."
else
  echo "The first optimized build takes about an hour of CPU time."
fi
cargo build --profile $profile --locked --bin ironclad
ironclad="$bin_dir/ironclad"
install -D "$target/$profile/ironclad" "$ironclad"
echo "Installed $ironclad"

heading "Starting the cluster"
"$ironclad" up --data-dir "$data_dir" --detach

heading "Applying docs/examples/hello.yaml"
"$ironclad" apply --data-dir "$data_dir" -f docs/examples/hello.yaml
"$ironclad" rollout status --data-dir "$data_dir" -n hello deployment/hello

heading "Pods"
"$ironclad" get --data-dir "$data_dir" -n hello pods
cluster_ip=$("$ironclad" get --data-dir "$data_dir" -n hello service hello -o "jsonpath={.spec.clusterIP}")
heading "Fetching the page through the Service's cluster IP, http://$cluster_ip"
curl -sf --max-time 5 "http://$cluster_ip"
node_ip=$("$ironclad" get --data-dir "$data_dir" nodes -o "jsonpath={.items[0].status.addresses[?(@.type==\"InternalIP\")].address}")
heading "Fetching the page through the NodePort, http://$node_ip:30080"
curl -sf --max-time 5 "http://$node_ip:30080"

heading "Next steps"
[ "$(command -v ironclad)" != "$ironclad" ] || ironclad=ironclad
cat <<MSG
  $ironclad get pods -A --data-dir $data_dir
  export KUBECONFIG=$data_dir/admin.kubeconfig && kubectl get pods -A
  kubectl -n hello scale deployment hello --replicas=5
  $ironclad down --data-dir $data_dir --purge
MSG
[ $profile = release ] || echo "This binary is not optimized. For real use, rerun with --release or install a package: docs/operations/install.md"

#!/usr/bin/env bash
# Usage: deploy/quickstart.sh [OPTION...]
#
# Installs what is missing, builds Ironclad, starts a one-node cluster, serves a page from it and sets up kubectl.
# It uses sudo where it needs root. Where containers cannot run, it shows simulated nodes instead. Safe to rerun.
#
#   --dry-run        Only say what would change on this host
#   --sandbox        Show simulated nodes even if containers can run
#   --release        Build an optimized binary, which takes at least twice as long
#   --install-rust   Install Rust without asking, if it is missing or too old
#   --no-install     Install no packages and fetch no tools
#   --no-start       Stop after the build. A second run then needs no network.
#   --data-dir DIR   Keep the cluster's data here (default /var/lib/ironclad)
#   --bin-dir DIR    Put ironclad and kubectl here (default /usr/local/bin, or ~/.local/bin for a user's sandbox)
set -euo pipefail
# shellcheck source=packages.sh
source "$(dirname "$0")/packages.sh"

# The CPU time of a first unoptimized build on a cloud VM.
QUICK_CPU_MINUTES=11
CONTEXT='ironclad-quickstart'
EXAMPLE=docs/examples/hello.yaml

heading() { printf '\n== %s\n' "$*"; }
# suggest COMMAND PURPOSE
suggest() { printf '  %-56s # %s\n' "$1" "$2"; }

parse_arguments() {
  mode=cluster profile=quick data_dir=/var/lib/ironclad bin_dir=''
  dry_run=false install=true install_rust=false start=true

  while [ $# -gt 0 ]; do
    if [[ $1 =~ ^--(data|bin)-dir$ && ${2:--} == -* ]]; then
      fail "$1 needs a directory. See '$0 --help'." 2
    fi

    case $1 in
    --dry-run) dry_run=true ;;
    --sandbox) mode=sandbox ;;
    --release) profile=release ;;
    --install-rust) install_rust=true ;;
    --no-install) install=false ;;
    --no-start) start=false ;;
    --data-dir) data_dir=$(realpath -ms "$2") && shift ;;
    --bin-dir) bin_dir=$(realpath -ms "$2") && shift ;;
    -h | --help) print_usage "$0" && exit ;;
    *) fail "unknown option $1. See '$0 --help'." 2 ;;
    esac
    shift
  done
}

choose_mode() {
  [ $mode = cluster ] || return 0

  if ! SUDO_PROMPT="Running containers needs root. Password of %p for sudo: " can_become_root; then
    echo "Containers cannot run here: you are not root, and sudo is not available."
    mode=sandbox
  elif ! root_is_privileged; then
    echo "Containers cannot run here: root cannot create namespaces or cgroups, as in an unprivileged container."
    mode=sandbox
  fi
}

plan() {
  packages=("${BUILD_PACKAGES[@]}")
  [ $mode = sandbox ] || packages+=("${NODE_PACKAGES[@]}" curl tzdata)

  if [ $mode = cluster ] || is_root; then
    bin_dir=${bin_dir:-/usr/local/bin}
  else
    bin_dir=${bin_dir:-$HOME/.local/bin}
  fi
  ironclad=$bin_dir/ironclad
  kubectl=$(command -v kubectl || echo "$bin_dir/kubectl")
  built=${CARGO_TARGET_DIR:-$PWD/target}/$profile/ironclad
  kubeconfig=$(sudo_user_home || echo "$HOME")/.kube/config
}

# Only root can read the data directory.
has_data_file() { as_root test -e "$data_dir/$1"; }

# `ironclad up` would reject these hosts too, but only after the build has replaced their binary.
check_existing_host() {
  local remedy="Run 'deploy/quickstart.sh --no-start' to build a new binary"
  [ $mode = cluster ] && $start || return 0

  if has_data_file layout; then
    fail "systemd runs the cluster in $data_dir. $remedy, and then 'ironclad install' as root to use it."
  elif has_data_file member.json; then
    fail "this host has joined a cluster. $remedy, and then 'ironclad restart' as root to use it."
  fi
}

print_plan() {
  local missing
  [ $mode = cluster ] || echo "You will see the sandbox instead of a cluster: a real control plane with SIMULATED nodes."

  heading "What this changes on this host"
  if $install; then
    missing=$(missing_packages "${packages[@]}" "${FETCH_PACKAGES[@]}")
    [ -z "$missing" ] || echo "- Installs these packages with apt: $missing"
    has_rust || echo "- Offers to install Rust"
    echo "- Keeps downloaded tools in $CACHE_DIR"
    [ -x "$kubectl" ] || echo "- Installs $kubectl"
  fi
  echo "- Builds in ${built%/*}, and installs $ironclad"
  [ ! -e "$ironclad" ] || echo "- Replaces the $ironclad that is there now"

  if [ $mode = cluster ] && $start; then
    if has_data_file admin.kubeconfig; then
      echo "- Uses the EXISTING cluster in $data_dir, and starts it with the new binary if it is stopped"
    else
      echo "- Starts a cluster as root, with its data in $data_dir. It does not start at boot."
    fi
    echo "- Applies $EXAMPLE, in the namespace hello"
    echo "- Turns on IP forwarding, and adds nftables rules, routes, network interfaces and cgroups for pods"
    echo "- Listens on port 6443 for the API, 30080 for the example, and the other ports of docs/requirements.md"
    echo "- Adds the context $CONTEXT to $kubeconfig"
  fi
}

offer_rust() {
  local reply problem
  problem="the build needs Rust $(minimum_rust) or later"

  if $install && ! $install_rust && [ -t 0 ]; then
    read -rp "${problem^}. Install it in $CACHE_DIR/ironclad-rust? [Y/n] " reply || reply=no
    [[ ${reply:-yes} != [Yy]* ]] || install_rust=true
  fi
  if ! $install || ! $install_rust; then
    fail "$problem. Install it with rustup, or run 'deploy/quickstart.sh --install-rust'."
  fi
}

# install_binary SOURCE DESTINATION: uses sudo only if the directory needs it.
install_binary() {
  if mkdir -p "$bin_dir" 2>/dev/null && [ -w "$bin_dir" ]; then
    install "$1" "$2"
  else
    as_root install -D "$1" "$2"
  fi
  echo "Installed $2"
}

install_dependencies() {
  local fetched=$CACHE_DIR/ironclad-clients/bin/kubectl

  heading "Installing dependencies"
  if ! install_missing "${packages[@]}" "${FETCH_PACKAGES[@]}"; then
    [ -z "$(missing_packages "${packages[@]}")" ] || fail "required packages are missing. Nothing was compiled."
    warn "going on without ${FETCH_PACKAGES[*]}, which only fetches tools"
  fi

  if ! has_rust; then
    fetch_tool rust
    find_rust
    has_rust || fail "cannot install Rust. Install it with rustup, and run this script again."
  fi

  if [ ! -x "$kubectl" ]; then
    fetch_tool clients
    [ ! -x "$fetched" ] || install_binary "$fetched" "$kubectl"
  fi
  bundle_console
  echo "The required packages and Rust are installed."
}

build() {
  local cores minutes features=()

  heading "Building"
  if [ -e "$built" ]; then
    echo "Only what changed since the last build is compiled."
  elif [ $profile = quick ]; then
    # About a quarter of the build is serial.
    cores=$(nproc)
    minutes=$((QUICK_CPU_MINUTES * (cores + 3) / (4 * cores) + 1))
    echo "The first build takes about $QUICK_CPU_MINUTES CPU-minutes: roughly $minutes minutes on $cores core(s)."
  else
    echo "The first optimized build takes about half an hour of CPU time."
  fi

  # jemalloc takes two minutes to compile, and matters only for memory use under load.
  [ $profile = release ] || features=(--no-default-features)
  cargo build --profile $profile --locked --package ironclad "${features[@]}"
  install_binary "$built" "$ironclad"
}

in_cluster() { as_root "$ironclad" "$@" --data-dir "$data_dir"; }

# fetch_page ROUTE URL
fetch_page() {
  heading "Fetching the page through $1, $2"
  # The proxy adds its rules shortly after the pods become ready.
  curl -fsS --noproxy '*' --max-time 5 --retry 5 --retry-connrefused "$2" ||
    fail "$2 does not serve the page. To find the cause, run as root: $ironclad why --data-dir $data_dir"
}

show_cluster() {
  local cluster_ip node_ip

  heading "Starting the cluster"
  in_cluster up --detach ||
    fail "the cluster did not start. Fix the cause above, or see simulated nodes with 'deploy/quickstart.sh --sandbox'."

  heading "Applying $EXAMPLE"
  in_cluster apply -f $EXAMPLE
  in_cluster rollout status -n hello deployment/hello --timeout 300s

  heading "Listing the pods"
  if ! in_cluster kubeconfig --merge --overwrite --name $CONTEXT --kubeconfig "$kubeconfig"; then
    warn "kubectl is not set up. The credentials are in $data_dir/admin.kubeconfig."
  elif [ -x "$kubectl" ]; then
    "$kubectl" --kubeconfig "$kubeconfig" --context $CONTEXT get pods -n hello
    echo "kubectl works."
  else
    in_cluster get pods -n hello
  fi

  cluster_ip=$(in_cluster get -n hello service hello -o 'jsonpath={.spec.clusterIP}')
  fetch_page "the Service's cluster IP" "http://$cluster_ip"
  node_ip=$(in_cluster get nodes -o 'jsonpath={.items[0].status.addresses[?(@.type=="InternalIP")].address}')
  fetch_page "the NodePort" "http://$node_ip:30080"
}

show_sandbox() {
  heading "Applying $EXAMPLE in the sandbox, on SIMULATED nodes"
  PATH=$bin_dir:$PATH "$ironclad" sandbox --nodes 3 -f $EXAMPLE -- sh -ec "
    ironclad rollout status -n hello deployment/hello --timeout 300s
    $client get nodes
    $client get pods -n hello -o wide"

  [ $client != kubectl ] || echo "kubectl works."
  echo "These nodes and pods were simulated: no container ran, and no page was served. The sandbox has been deleted."
}

print_next_steps() {
  local admin=$ironclad flags=''
  [ "$bin_dir" != /usr/local/bin ] || admin=ironclad
  if ! is_root || sudo_user_home >/dev/null; then admin="sudo $admin"; fi
  [ "$data_dir" = /var/lib/ironclad ] || flags=" --data-dir ${data_dir@Q}"

  heading "Next steps"
  [ "$(command -v ironclad)" = "$ironclad" ] || echo "  export PATH=${bin_dir@Q}:\$PATH"

  if [ $mode = sandbox ]; then
    suggest "ironclad sandbox --nodes 3 -f $EXAMPLE" "open a shell in a new sandbox, and there:"
    suggest "$client get pods -A" "list the simulated pods"
    suggest "ironclad ui" "open the web console"
    echo "As root on a host or a virtual machine, this script starts a real cluster for 'ironclad compose up',"
    echo "and 'ironclad install' runs it as systemd services."
  else
    # Otherwise the commands below would act on another cluster.
    [ "${KUBECONFIG:-$HOME/.kube/config}" = "$kubeconfig" ] || echo "  export KUBECONFIG=${kubeconfig@Q}"
    grep -qs "current-context.*$CONTEXT" "$kubeconfig" || echo "  kubectl config use-context $CONTEXT"

    suggest "$client scale -n hello deployment hello --replicas=5" "change the example"
    suggest "ironclad compose up" "run the compose.yaml of the current folder"
    suggest "ironclad ui" "open the web console"
    suggest "$admin install" "run the cluster in /var/lib/ironclad as systemd services"
    suggest "$admin down --purge$flags" "stop the cluster and delete its data"
    echo "A running cluster keeps its binary. After another build, run '$admin restart$flags'."
  fi

  [ $profile = release ] || echo "This binary is not optimized. For real use, see docs/operations/install.md."
}

parse_arguments "$@"
cd "$DEPLOY_DIR/.."
find_rust
choose_mode
plan
check_existing_host
print_plan
! $dry_run || exit 0

has_rust || offer_rust
trap restore_ownership EXIT
! $install || install_dependencies

client=kubectl
if [ ! -x "$kubectl" ]; then
  warn "going on without kubectl. 'ironclad get', 'apply', 'logs' and 'exec' work like its commands."
  client=ironclad
fi

build
$start || exit 0

case $mode in
cluster) show_cluster ;;
sandbox) show_sandbox ;;
esac
print_next_steps

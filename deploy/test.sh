#!/usr/bin/env bash
# Installs what the tests need, checks formatting, links and lints, and runs one of the two test tiers.
#
#   deploy/test.sh                    Run the gate, as CI does
#   deploy/test.sh --full [AREA...]   Run all other tests, or those of some areas
#
#   --resume       With --full, leave out the tests that have passed since the last run without --resume
#   --no-install   Install nothing
#
# Tests that need root or a missing tool are skipped and listed. .config/nextest.toml assigns tests to the tiers.
set -euo pipefail
cd "$(dirname "$0")/.."
source deploy/packages.sh

usage() { sed -n '2,/^set /s/^# \?//p' deploy/test.sh; }
fail() { echo "error: $1" >&2 && exit "${2:-1}"; }
step() { printf '\n== [%d:%02d] %s\n' $((SECONDS / 60)) $((SECONDS % 60)) "$*"; }

parse_arguments() {
  local known_areas
  known_areas=$(sed -n 's/^ *("\([a-z_]*\)", .*::trials()),$/\1/p' integration-tests/tests/main.rs | xargs)

  tier=gate install=true resume=false areas=()
  for argument in "$@"; do
    case $argument in
    --full) tier=full ;;
    --resume) resume=true ;;
    --no-install) install=false ;;
    -h | --help) usage && echo "Areas: $known_areas" && exit ;;
    -*) fail "unknown option $argument. See '$0 --help'." 2 ;;
    *)
      tr ' ' '\n' <<<"$known_areas" | grep -qxFe "$argument" ||
        fail "unknown area '$argument'. Choose from: $known_areas" 2
      areas+=("$argument")
      ;;
    esac
  done

  if [ $tier = gate ] && { $resume || [ ${#areas[@]} -gt 0 ]; }; then
    fail "--resume and areas need --full. See '$0 --help'." 2
  fi
}

install_tools() {
  install_missing "${BUILD_PACKAGES[@]}"
  command -v cargo-nextest >/dev/null || fetch nextest from_conda_or_source cargo-nextest
  install_site_tools
  # The tutorial shows the output of these versions.
  fetch clients from_conda kubernetes-client=1.34 kubernetes-helm=4.2
  fetch helm helm_library
  deploy/console/build.sh >/dev/null || echo "warning: cannot bundle the console's terminal and editor" >&2

  if [ $tier = full ]; then
    command -v cargo-deny >/dev/null || fetch deny from_conda_or_source cargo-deny
    timeout 60 cargo deny fetch db 2>/dev/null || echo "warning: cannot fetch the RustSec database" >&2
    # The S3 server of the backup tests. Debian's is too old.
    fetch rclone from_conda 'rclone>=1.68'
    # The examples of docs/grpc.md.
    fetch grpcurl from_conda grpcurl=1.9 jq
    go -C docs/examples/grpc mod download || echo "warning: cannot fetch the Go example's modules" >&2
    # The cluster that the migration tests start from.
    fetch kubernetes from_conda kubernetes-server=1.34
    # The storage drills use PostgreSQL and the VolumeSnapshot CRDs too.
    [[ ! " ${areas[*]:-ecosystem} " =~ \ (ecosystem|hosts)\  ]] || integration-tests/ecosystem/install.sh
  fi

  [ "$(id -u)" -eq 0 ] || return 0
  install_missing "${NODE_PACKAGES[@]}" "${TEST_PACKAGES[@]}"
  fetch debian debian_root
  if [ $tier = full ]; then
    install_missing "${FULL_TEST_PACKAGES[@]}"
    fetch vm vm_kernel

    # The tests build a release without a network.
    local arch
    arch=$(dpkg --print-architecture)
    install_missing "${RELEASE_PACKAGES[@]}"
    fetch "node-base-$arch" node_base "$arch"
    fetch fresh-debian fresh_debian_root
    deploy/kubectl/build.sh --quick "$arch" "$CACHE_DIR/ironclad-kubectl" || echo "warning: cannot build kubectl" >&2
    deploy/helm/build.sh --quick "$arch" "$CACHE_DIR/ironclad-packaged-helm" || echo "warning: cannot build Helm" >&2
    go -C integration-tests/ecosystem/gateway-api mod download sigs.k8s.io/gateway-api &&
      go -C integration-tests/ecosystem/csi-sanity mod download ||
      echo "warning: cannot fetch the packaged CRDs" >&2
    fetch debian13 debian13_root
    fetch debian-cloud cloud_root
    if [ -n "${IRONCLAD_ARM64_BINARY:-}" ]; then
      install_missing qemu-system-arm
      fetch arm64 node_base arm64 busybox-static liblzma5 linux-image-arm64 linux-image-arm64-16k
    fi
  fi
}

configure_cargo() {
  # In CI, keep the target directory in the cache so that a fresh checkout reuses the dependencies.
  if [ -n "${CI:-}" ]; then
    export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$CACHE_DIR/ironclad-target} CARGO_INCREMENTAL=0
  fi

  # Clippy is a complete compiler. Building with it saves the second pass over all crates that `cargo clippy` makes.
  RUSTC_WORKSPACE_WRAPPER=$(command -v clippy-driver) || fail "Clippy is missing. Run 'rustup component add clippy'."
  export RUSTC_WORKSPACE_WRAPPER CLIPPY_ARGS=-Dwarnings CARGO_PROFILE_DEV_DEBUG=false

  # Use a fixed seed so that failures are reproducible. Set PROPTEST_RNG_SEED to try other inputs.
  export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}
}

# list_tests FILTER OPTION...: prints "BINARY NAME" for each matching test.
list_tests() {
  cargo nextest list --workspace --locked --cargo-quiet --ignore-default-filter --message-format oneline -E "$@"
}

# logged_tests RESULT_REGEX: prints "BINARY NAME" for each test whose last result in the log matches.
logged_tests() {
  sed -nE 's/^ *([A-Z+ -]+[A-Z]) \[ *[0-9.]+s\] \([^)]*\) ([^ ]+ [^ ]+)$/\2 \1/p' "$log" |
    awk -v wanted="^($1)$" '{ result[$1 " " $2] = $3 } END { for (test in result) if (result[test] ~ wanted) print test }'
}
passed_tests() { logged_tests 'PASS|LEAK'; }

# run_tests FILTER: runs nextest and appends its output to the log. After a signal, it waits until the tests have exited.
run_tests() {
  exec 3> >(trap '' INT TERM && exec tee -a "$log")
  local tee=$!
  cargo nextest run --workspace --locked --cargo-quiet --ignore-default-filter -E "$1" \
    --no-fail-fast --no-tests=pass --color never >&3 2>&3 3>&- &
  local nextest=$!
  exec 3>&-

  # The terminal sends SIGINT to nextest as well, and a second signal would make it kill the tests at once.
  trap : INT
  trap 'kill $nextest' TERM
  wait $nextest || status=$?
  while kill -0 $nextest 2>/dev/null; do wait $nextest || true; done
  wait $tee
  trap - INT TERM
}

# Purges the clusters that interrupted tests have left in $scratch. They are detached, so signals do not reach them.
remove_leftovers() {
  local isolate=()
  # The purge must not touch the network of this host.
  [ "$(id -u)" -ne 0 ] || isolate=(unshare --net)

  # Every user can write to the directory, so follow no links and skip the clusters of other users.
  find "${scratch:?}" -xdev -mindepth 1 -maxdepth 1 -type d -user "$(id -u)" -print0 |
    while IFS= read -rd '' data_dir; do
      [ -f "$data_dir/ironclad.pid" ] || continue
      "${isolate[@]}" "$target_dir/debug/ironclad" down --purge --force --delete-volumes --data-dir "$data_dir" </dev/null || true
    done
  rm -rf --one-file-system "$scratch"
}

parse_arguments "$@"
PATH=$CACHE_DIR/ironclad-clients/bin:$PATH:$CACHE_DIR/ironclad-nextest/bin:$CACHE_DIR/ironclad-deny/bin:$CACHE_DIR/ironclad-grpcurl/bin
configure_cargo
target_dir=${CARGO_TARGET_DIR:-target}
results=$target_dir/test-results/$tier
log=$results/log
mkdir -p "$results"
$resume || rm -f "$log"
touch "$log"

if $install; then
  step "install tools"
  install_tools
fi
command -v cargo-nextest >/dev/null || fail "cargo-nextest is missing. Run without --no-install."

step "check formatting"
cargo fmt --all --check
step "check the links of the documentation"
deploy/docs.py site "$target_dir/site"
step "lint and build"
cargo build --workspace --all-targets --locked

selected='default()'
if [ $tier = full ]; then
  selected='not default()'
  [ ${#areas[@]} -eq 0 ] || selected+=" & test(/^($(IFS='|' && echo "${areas[*]}"))::/)"

  if [ -z "${IRONCLAD_OLD_BINARY:-}" ] && [ "$(id -u)" -eq 0 ] && list_tests "$selected" --run-ignored all | grep rolling_upgrade >/dev/null; then
    step "build the release to upgrade from"
    IRONCLAD_OLD_BINARY=$(deploy/build-old-release.sh)
    export IRONCLAD_OLD_BINARY
  fi
fi

IRONCLAD_SKIP_REPORT=$(realpath "$results")/prerequisites list_tests "$selected" --run-ignored only >"$results/skipped"
awk 'FILENAME == ARGV[1] { reason[$1] = $0; next } { print "SKIP", ($2 in reason ? reason[$2] : $2) }' \
  "$results/prerequisites" "$results/skipped" >"$results/skip-reasons"

# CI must not pass because an installation failed.
if [ -n "${CI:-}" ] && [ "$(id -u)" -eq 0 ] && [ $tier = gate ] && [ -s "$results/skipped" ]; then
  cat "$results/skip-reasons" >&2
  fail "this host lacks prerequisites of the tests above"
fi

list_tests "$selected" >"$results/selected"
[ -s "$results/selected" ] || [ -s "$results/skipped" ] || fail "no test of the full tier is in ${areas[*]}" 2
earlier=$(sort <(passed_tests) "$results/selected" | uniq -d | wc -l)

# The name is short because of the limit on socket paths. Some tests switch to other users.
scratch=$(mktemp -d --tmpdir icXXX)
trap remove_leftovers EXIT
chmod 1777 "$scratch"
export TMPDIR=$scratch

status=0
if [ $tier = gate ]; then
  step "run the documentation tests"
  cargo test --doc --workspace --locked >"$results/doc-log" 2>&1 || { cat "$results/doc-log" && fail "a documentation test failed"; }
fi

step "run the tests"
run_tests "($selected)$(passed_tests | sed -E 's/(.*) (.*)/ - (binary_id(=\1) \& test(=\2))/' | tr -d '\n')"

step summary
grep -vxFf <(passed_tests) "$results/selected" >"$results/not-passed" || true
cat "$results/skip-reasons"
grep -vxFf <(logged_tests '.*') "$results/not-passed" | sed 's/^/NOT RUN /' || true
grep -xFf <(logged_tests '.*') "$results/not-passed" | sed 's/^/FAIL /' || true

not_passed=$(wc -l <"$results/not-passed")
passed=$(($(wc -l <"$results/selected") - not_passed))
[ "$earlier" -eq 0 ] || passed+=" ($earlier in earlier runs)"
echo "$tier: $passed passed, $not_passed failed or not run, $(wc -l <"$results/skipped") skipped"

if [ "$not_passed" -gt 0 ]; then
  [ $tier = gate ] || echo "To run only these again, add --resume."
  fail "the output of the failed tests is in $log"
fi
exit $status

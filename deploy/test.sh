#!/usr/bin/env bash
# Installs what the tests need, checks formatting, links and lints, and runs one of the three test tiers.
#
#   deploy/test.sh --unit             Run the unit and simulation tests, which need no root
#   deploy/test.sh                    Run the gate, as CI does
#   deploy/test.sh --full [AREA...]   Run all other tests, or those of some areas
#
#   --resume       With --full, leave out the tests that have passed since the last run without --resume
#   --no-install   Install nothing
#
# Tests that need root or a missing tool are skipped and listed. Lints are errors only if the variable CI is set.
# .config/nextest.toml assigns tests to the tiers.
set -euo pipefail
cd "$(dirname "$0")/.."
source deploy/packages.sh

# The most machine code that the unoptimized binary may have, on x86-64. Lower it when you have saved some.
MAX_CODE_MIB=171

is_ci() { [ -n "${CI:-}" ]; }
can_run_root_tests() { is_root && root_is_privileged; }
step() { printf '\n== [%d:%02d] %s\n' $((SECONDS / 60)) $((SECONDS % 60)) "$*"; }

parse_arguments() {
  local known_areas
  known_areas=$(sed -n 's/^ *("\([a-z_]*\)", .*::trials()),$/\1/p' integration-tests/tests/main.rs | xargs)

  tier=gate install=true resume=false areas=()
  for argument in "$@"; do
    case $argument in
    --unit | --full)
      [ "$tier" = gate ] || fail "choose one of --unit and --full. See '$0 --help'." 2
      tier=${argument#--}
      ;;
    --resume) resume=true ;;
    --no-install) install=false ;;
    -h | --help) print_usage deploy/test.sh && echo "Areas: $known_areas" && exit ;;
    -*) fail "unknown option $argument. See '$0 --help'." 2 ;;
    *)
      tr ' ' '\n' <<<"$known_areas" | grep -qxFe "$argument" ||
        fail "unknown area '$argument'. Choose from: $known_areas" 2
      areas+=("$argument")
      ;;
    esac
  done

  if [ "$tier" != full ] && { $resume || [ ${#areas[@]} -gt 0 ]; }; then
    fail "--resume and areas need --full. See '$0 --help'." 2
  fi
}

# Installs what must be there before the build starts.
install_required_tools() {
  local packages=("${BUILD_PACKAGES[@]}" "${FETCH_PACKAGES[@]}" "${UNIT_TEST_PACKAGES[@]}")
  [ "$tier" = unit ] || packages+=("${BASIC_TEST_PACKAGES[@]}")
  install_missing "${packages[@]}" || fail "required packages are missing. Nothing was compiled."

  fetch_tool nextest
  # The build embeds the result.
  bundle_console
}

install_gate_tools() {
  local packages=("${TEST_PACKAGES[@]}") had_etcd=false
  ! can_run_root_tests || packages+=("${NODE_PACKAGES[@]}" "${ROOT_TEST_PACKAGES[@]}")
  ! is_installed etcd-server || had_etcd=true
  install_missing "${packages[@]}" || warn "the tests that need these packages will be skipped"

  # The package starts a server on the ports of Ironclad's store. The tests need only its binary.
  if ! $had_etcd && is_installed etcd-server && [ -d /run/systemd/system ]; then
    as_root systemctl disable --quiet --now etcd || warn "cannot stop the etcd service"
  fi

  fetch_tool actionlint clients lychee mdbook shellcheck
  fetch helm helm_library "$HELM_LIBRARY"
  ! can_run_root_tests || fetch debian debian_root
}

has_go() { is_at_least "$(sed -n 's/^go /go/p' deploy/kubectl/go.mod)" "$(go env GOVERSION 2>/dev/null)"; }

install_full_tools() {
  # rclone is the S3 server of the backup tests, and the migration tests start from Kubernetes.
  fetch_tool deny grpcurl kubernetes rclone
  timeout 60 cargo deny fetch db 2>/dev/null || warn "cannot fetch the RustSec database"

  has_go || fetch_tool go
  go -C docs/examples/grpc mod download || warn "cannot fetch the Go example's modules"
  # The storage drills use PostgreSQL and the VolumeSnapshot CRDs too.
  [[ ! " ${areas[*]:-ecosystem} " =~ \ (ecosystem|hosts)\  ]] || integration-tests/ecosystem/install.sh

  can_run_root_tests || return 0
  install_missing "${FULL_TEST_PACKAGES[@]}"
  fetch vm vm_kernel

  # The tests build a release without a network.
  local arch
  arch=$(dpkg --print-architecture)
  install_missing "${RELEASE_PACKAGES[@]}"
  fetch "node-base-$arch" node_base "$arch"
  fetch fresh-debian fresh_debian_root
  deploy/kubectl/build.sh --quick "$arch" "$CACHE_DIR/ironclad-kubectl" || warn "cannot build kubectl"
  deploy/helm/build.sh --quick "$arch" "$CACHE_DIR/ironclad-packaged-helm" || warn "cannot build Helm"
  go -C integration-tests/ecosystem/gateway-api mod download sigs.k8s.io/gateway-api || warn "cannot fetch the Gateway CRDs"
  go -C integration-tests/ecosystem/csi-sanity mod download || warn "cannot fetch the VolumeSnapshot CRDs"

  fetch debian13 debian13_root
  fetch uutils uutils 0.8.0
  fetch debian-cloud cloud_root
  if [ -n "${IRONCLAD_ARM64_BINARY:-}" ]; then
    install_missing qemu-system-arm
    fetch arm64 node_base arm64 busybox-static liblzma5 linux-image-arm64 linux-image-arm64-16k
  fi
}

start_installation() {
  step "install tools"
  install_required_tools
  [ "$tier" != unit ] || return 0

  # sudo may ask for a password, so only root installs in the background.
  if is_root; then
    echo "The other tools are installed during the build. The log is $results/install-log."
    (trap 'exit 130' INT && install_gate_tools) >"$results/install-log" 2>&1 &
    installer=$!
  else
    install_gate_tools
  fi
}

finish_installation() {
  [ -n "$installer" ] || return 0
  step "wait for the installation"
  wait "$installer" || warn "the installation did not finish"
  installer=''
  cat "$results/install-log"
}

configure_path() {
  local tool
  find_rust
  has_rust || fail "the build needs Rust $(minimum_rust) or later. Install it with rustup, or let deploy/quickstart.sh do so."

  for tool in actionlint clients deny go grpcurl nextest nodejs shellcheck; do
    PATH=$CACHE_DIR/ironclad-$tool/bin:$PATH
  done
  # Debian leaves these out for users.
  PATH+=:/usr/sbin:/sbin
  export GOTOOLCHAIN=local
}

# lint NAME COMMAND...: a failure stops CI. Elsewhere the summary lists it, because a tool may be missing or newer than CI's.
lint() {
  "${@:2}" && return 0
  ! is_ci || fail "the check of $1 did not pass."
  failed_lints+=("$1")
}

check_shell_scripts() {
  git ls-files -z '*.sh' .ci/run deploy/debian/{postinst,prerm} | xargs -0 -n 20 -P "$(nproc)" shellcheck
}

check_code_size() {
  # Incremental builds have more copies of inlined functions.
  [ "$(uname -m) ${CARGO_INCREMENTAL-}" = "x86_64 0" ] || return 0

  local mib
  mib=$(size -A "$target_dir/debug/ironclad" | awk '$1 == ".text" { print int($2 / 2 ^ 20) }')
  echo "The binary has $mib MiB of code, and may have $MAX_CODE_MIB. See 'Keep the binary small' in CONTRIBUTING.md."
  [ "$mib" -le $MAX_CODE_MIB ]
}

configure_cargo() {
  # In CI, keep the target directory in the cache so that a fresh checkout reuses the dependencies.
  if is_ci; then
    export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$CACHE_DIR/ironclad-target} CARGO_INCREMENTAL=0
  fi

  # Clippy is a complete compiler. Building with it saves the second pass over all crates that `cargo clippy` makes.
  if clippy-driver --version &>/dev/null; then
    RUSTC_WORKSPACE_WRAPPER=$(command -v clippy-driver)
    # Some of Clippy's lints are errors by default.
    export RUSTC_WORKSPACE_WRAPPER CLIPPY_ARGS=--cap-lints=warn
    ! is_ci || CLIPPY_ARGS=-Dwarnings
  else
    warn "Clippy is missing. To get its lints, run 'rustup component add clippy'."
    lint "Clippy's lints" false
  fi
  export CARGO_PROFILE_DEV_DEBUG=false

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

# failure_reason TEST: prints the first lines of the last error or panic of "BINARY NAME" in the log.
failure_reason() {
  awk -v test="$1" '
    /^ *[A-Z+ -]+ \[[ >]*[0-9.]+s\] / { is_selected = ($(NF - 1) " " $NF == test); wanted = 0 }
    wanted && !NF { wanted = 0 }
    wanted { reason = reason substr($0, 1, 400) "\n"; wanted-- }
    is_selected && /^ *(---- .* ----$|thread .* panicked at )/ { reason = ""; wanted = 4 }
    END { printf "%s", reason }' "$log"
}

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
  ! can_run_root_tests || isolate=(unshare --net)

  # Every user can write to the directory, so follow no links and skip the clusters of other users.
  find "${scratch:?}" -xdev -mindepth 1 -maxdepth 1 -type d -user "$(id -u)" -print0 |
    while IFS= read -rd '' data_dir; do
      [ -f "$data_dir/ironclad.pid" ] || continue
      "${isolate[@]}" "$target_dir/debug/ironclad" down --purge --force --delete-volumes --data-dir "$data_dir" </dev/null || true
    done
  rm -rf --one-file-system "$scratch" || warn "cannot remove $scratch"
  scratch=''
}

clean_up() {
  # Killing apt would leave packages half installed.
  finish_installation
  [ -z "$scratch" ] || remove_leftovers
  restore_ownership
}

parse_arguments "$@"
installer='' scratch='' failed_lints=()
trap clean_up EXIT

configure_path
configure_cargo
target_dir=${CARGO_TARGET_DIR:-target}
results=$target_dir/test-results/$tier
log=$results/log
mkdir -p "$results"
$resume || rm -f "$log"
touch "$log"

if [ "$tier" != unit ] && ! is_root; then
  echo "The tests that need root will be skipped. To include them, run this script with sudo."
elif [ "$tier" != unit ] && ! root_is_privileged; then
  echo "The tests that need root will be skipped: root cannot create namespaces or cgroups, as in an unprivileged container."
  export IRONCLAD_SKIP_ROOT_TESTS=1
fi

! $install || start_installation
has_command cargo-nextest ||
  fail "cargo-nextest is missing. Let this script fetch it from conda-forge, or run 'cargo install --locked cargo-nextest'."

step "check formatting"
lint formatting cargo fmt --all --check
# All tiers build the same targets with the same features, so that none recompiles what another has built.
step "lint and build"
cargo build --workspace --all-targets --locked
lint "the size of the code" check_code_size

finish_installation
if $install && [ "$tier" = full ]; then
  step "install the tools of the full tier"
  install_full_tools
fi

if [ "$tier" = unit ]; then
  export NEXTEST_PROFILE=unit
else
  step "check the scripts, the workflows and the links of the documentation"
  lint "the shell scripts" check_shell_scripts
  lint "the workflows" actionlint .github/workflows/*.yml
  lint "the links" deploy/docs.py site "$target_dir/site"
fi

selected='default()'
if [ "$tier" = full ]; then
  selected='not default()'
  [ ${#areas[@]} -eq 0 ] || selected+=" & test(/^($(IFS='|' && echo "${areas[*]}"))::/)"

  if [ -z "${IRONCLAD_OLD_BINARY:-}" ] && can_run_root_tests && list_tests "$selected" --run-ignored all | grep from_an_older_build >/dev/null; then
    step "build the release to upgrade from"
    IRONCLAD_OLD_BINARY=$(deploy/build-old-release.sh)
    export IRONCLAD_OLD_BINARY
  fi
fi

# The unit tier does not list the binary that writes this file.
: >"$results/prerequisites"
IRONCLAD_SKIP_REPORT=$(realpath "$results")/prerequisites list_tests "$selected" --run-ignored only >"$results/skipped"
awk 'FILENAME == ARGV[1] { reason[$1] = $0; next } { print "SKIP", ($2 in reason ? reason[$2] : $2) }' \
  "$results/prerequisites" "$results/skipped" >"$results/skip-reasons"

# CI must not pass because an installation failed.
if is_ci && is_root && [ "$tier" = gate ] && [ -s "$results/skipped" ]; then
  cat "$results/skip-reasons" >&2
  fail "this host lacks prerequisites of the tests above"
fi

list_tests "$selected" >"$results/selected"
[ -s "$results/selected" ] || [ -s "$results/skipped" ] || fail "no test of the full tier is in ${areas[*]}" 2
earlier=$(sort <(passed_tests) "$results/selected" | uniq -d | wc -l)

# The name is short because of the limit on socket paths. Some tests switch to other users.
scratch=$(mktemp -d --tmpdir icXXX)
chmod 1777 "$scratch"
export TMPDIR=$scratch
# `ironclad` would act for that user.
unset SUDO_USER

status=0
if [ "$tier" = gate ]; then
  step "run the documentation tests"
  cargo test --doc --workspace --locked >"$results/doc-log" 2>&1 || { cat "$results/doc-log" && fail "a documentation test failed"; }
fi

step "run the tests"
run_tests "($selected)$(passed_tests | sed -E 's/(.*) (.*)/ - (binary_id(=\1) \& test(=\2))/' | tr -d '\n')"
remove_leftovers

step summary
grep -vxFf <(passed_tests) "$results/selected" >"$results/not-passed" || true
cat "$results/skip-reasons"
grep -vxFf <(logged_tests '.*') "$results/not-passed" | sed 's/^/NOT RUN /' || true
# CI may keep only the end of the output.
while read -r test; do
  echo "FAIL $test"
  failure_reason "$test"
done < <(grep -xFf <(logged_tests '.*') "$results/not-passed")

for name in "${failed_lints[@]}"; do
  echo "WARN the check of $name did not pass, which is an error only in CI"
done
[ "$earlier" -eq 0 ] || echo "$earlier of the tests passed in earlier runs."

failed=$(wc -l <"$results/not-passed")
if [ "$failed" -gt 0 ]; then
  [ "$tier" != full ] || echo "To run only these again, add --resume."
  echo "The output of the failed tests is in $log. A test that did not run counts as failed."
  status=1
fi

echo "$tier: $(($(wc -l <"$results/selected") - failed)) passed, $failed failed, $(wc -l <"$results/skipped") skipped"
[ "$status" -eq 0 ] || exit "$status"

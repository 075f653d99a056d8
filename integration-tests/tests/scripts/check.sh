#!/usr/bin/env bash
# Usage: check.sh TEST
#
# The tests of scripts.rs. Each runs a copy of deploy/quickstart.sh or deploy/test.sh on a pretended host: commands that
# compile, download or need root are stubs. By default, the user is root, all packages are installed and downloads fail.
# shellcheck disable=SC2016 # The stubs expand their own arguments.
set -Eeuo pipefail
trap 'echo "check.sh:$LINENO: failed: $BASH_COMMAND" >&2; tail -n 50 output calls >&2' ERR

repo=$(realpath "$(dirname "$0")/../../..")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

# stub FILE CODE: creates a command that logs its calls.
stub() {
  mkdir -p "$(dirname "$1")"
  printf '#!/bin/bash\necho "${0##*/} $*" >>%q\n%s\n' "$work/calls" "$2" >"$1"
  chmod +x "$1"
}

create_host() {
  mkdir bin
  (cd "$repo" && cp --parents Cargo.toml deploy/{packages,quickstart,test}.sh docs/examples/hello.yaml \
    integration-tests/tests/main.rs "$work")
  echo 'from_wheel() { false; }; debian_root() { false; }' >>deploy/packages.sh
  for name in awk bash cat chmod cut dirname echo env find grep install mkdir mktemp nproc realpath rm sed sh sort stat tee \
    touch tr true uniq wc xargs; do
    ln -s "$(type -P $name)" bin/
  done

  for file in bin/{actionlint,apt-get,cargo-nextest,clippy-driver,curl,git,kubectl,shellcheck,unshare} \
    deploy/{console/build.sh,docs.py} target/quick/ironclad; do
    stub "$file" true
  done
  stub bin/id 'echo 0'
  stub bin/dpkg-query '[[ " $MISSING " == *" $4 "* ]] || echo install ok installed'
  stub bin/cargo '
    case $* in
    --version) echo "cargo ${RUST:-1.999.0}" ;;
    fmt*) exit "${FMT_STATUS:-0}" ;;
    build*) echo "built with lints: ${CLIPPY_ARGS:-none}" ;;
    *"--run-ignored only") [ -z "$IRONCLAD_SKIP_ROOT_TESTS" ] || echo crate root_three ;;
    *"--run-ignored all") echo crate "${IGNORED:-}" ;;
    "nextest list"*) printf "crate %s\n" one two ;;
    "nextest run"*) printf "%s [ 0.1s] (1/2) crate %s\n" PASS one "${RESULT:-PASS}" two; printf "${OUTPUT:-}" ;;
    esac'
}

# run EXIT_CODE [VARIABLE=VALUE...] COMMAND...
run() {
  local status=0
  : >calls
  env -i "PATH=$work/bin" "HOME=$work" "TMPDIR=$work" "${@:2}" >output 2>&1 </dev/null || status=$?
  [ "$status" -eq "$1" ]
}

printed() { grep -qe "$1" output; }
called() { grep -qe "^$1" calls; }
not() { ! "$@"; }
ends_with() { [ "$(tail -n 1 output)" = "$1" ]; }
become_user() { stub bin/id 'echo 1000'; }

QUICKSTART=(deploy/quickstart.sh --bin-dir bin --data-dir data)

scripts_reject_bad_options() {
  run 2 deploy/quickstart.sh --unknown
  run 2 deploy/quickstart.sh --data-dir
  run 2 deploy/quickstart.sh --bin-dir --release
  run 2 deploy/test.sh --unit --full
  run 2 deploy/test.sh --unit --resume
  run 2 deploy/test.sh --full unknown
}

scripts_name_packages_for_an_administrator_before_compiling() {
  become_user
  for script in deploy/{quickstart,test}.sh; do
    run 1 MISSING='cmake containerd containerd.io' "$script"
    printed 'apt-get install --no-install-recommends cmake$'
    not called 'cargo build'
  done
}

quickstart_dry_run_changes_nothing() {
  run 0 MISSING=cmake "${QUICKSTART[@]}" --dry-run
  printed 'with apt: cmake$'
  printed 'nftables rules'
  not called '\(apt-get\|cargo build\|ironclad\)'
}

quickstart_looks_at_an_existing_host_before_compiling() {
  mkdir data
  touch data/admin.kubeconfig bin/ironclad
  run 0 "${QUICKSTART[@]}" --dry-run
  printed 'EXISTING cluster'
  printed 'Replaces the'

  for file in data/{layout,member.json}; do
    touch "$file"
    run 1 "${QUICKSTART[@]}"
    printed --no-start
    not called 'cargo build'

    run 0 "${QUICKSTART[@]}" --no-start
    rm "$file"
  done
}

quickstart_keeps_the_containerd_of_docker() {
  run 0 MISSING='containerd runc restic' "${QUICKSTART[@]}" --dry-run
  printed 'with apt: restic$'
}

quickstart_uses_sudo_for_the_cluster_but_not_the_build() {
  become_user
  stub bin/sudo '[ "$1" = -n ] || "$@"'
  run 0 "${QUICKSTART[@]}"
  called 'sudo .*ironclad up'
  not called 'sudo cargo'
  for command in 'compose up' ui install; do printed "ironclad $command"; done
}

quickstart_under_sudo_uses_the_rust_of_the_user() {
  mkdir -p user/.cargo/bin
  mv bin/cargo user/.cargo/bin/
  stub bin/getent "echo user:x:1000:1000::$work/user:"
  stub bin/chown true
  rm bin/stat
  stub bin/stat 'echo 1000'

  run 0 SUDO_UID=1000 SUDO_GID=1000 "${QUICKSTART[@]}" --no-install
  called 'chown .* 1000:1000 .*/target'
  called "kubectl --kubeconfig $work/user/.kube/config"
  # After `sudo -i`, kubectl would read root's kubeconfig.
  printed 'export KUBECONFIG=.*/user/.kube/config'

  mv target elsewhere
  run 0 SUDO_UID=1000 SUDO_GID=1000 CARGO_TARGET_DIR=elsewhere "${QUICKSTART[@]}" --no-install
  called 'chown .* 1000:1000 .*/elsewhere'

  stub bin/stat 'echo 0'
  run 0 SUDO_UID=1000 SUDO_GID=1000 CARGO_TARGET_DIR=elsewhere "${QUICKSTART[@]}" --no-install
  not called chown
}

quickstart_shows_the_sandbox_in_an_unprivileged_container() {
  stub bin/unshare false
  run 0 "${QUICKSTART[@]}"
  [[ $(<output) == *'unprivileged container'*SIMULATED*Building* ]]
  called 'ironclad sandbox'
  not called 'ironclad up'
}

quickstart_shows_a_real_sandbox_without_root_or_downloads() {
  become_user
  rm bin/kubectl
  stub deploy/console/build.sh false
  stub target/quick/ironclad "exec ${IRONCLAD@Q} \"\$@\""

  run 0 "${QUICKSTART[@]}"
  [[ $(<output) == *'not root'*'cannot bundle'*'without kubectl'*Building*Running*'no container ran'* ]]
  not printed 'kubectl works'
}

quickstart_fails_unless_the_page_and_kubectl_work() {
  stub bin/curl false
  run 1 "${QUICKSTART[@]}"
  printed 'does not serve the page'

  stub bin/curl true
  stub bin/kubectl false
  run 1 "${QUICKSTART[@]}"
  not printed 'kubectl works'
}

quickstart_installs_rust_only_if_needed_and_allowed() {
  run 1 RUST=1.63.0 "${QUICKSTART[@]}"
  printed --install-rust
  not printed 'fetching rust'

  run 1 RUST=1.63.0 "${QUICKSTART[@]}" --install-rust
  printed 'cannot fetch rust'

  run 0 "${QUICKSTART[@]}" --install-rust
  not printed 'fetching rust'
}

gate_fails_on_lints_only_in_ci() {
  run 0 FMT_STATUS=1 deploy/test.sh
  printed 'lints: --cap-lints=warn'
  printed 'WARN the check of formatting'
  run 1 CI=true FMT_STATUS=1 deploy/test.sh
  run 0 CI=true deploy/test.sh
  printed 'lints: -Dwarnings'

  for tool in actionlint clippy-driver shellcheck; do
    stub bin/$tool false
    run 0 deploy/test.sh --no-install
    run 1 CI=true deploy/test.sh --no-install
    stub bin/$tool true
  done
}

gate_fails_in_ci_if_root_lacks_its_privileges() {
  stub bin/unshare false
  run 0 deploy/test.sh
  ends_with 'gate: 2 passed, 0 failed, 1 skipped'

  run 1 CI=true deploy/test.sh
  printed 'lacks prerequisites'
}

gate_ends_with_its_counts() {
  run 0 deploy/test.sh
  ends_with 'gate: 2 passed, 0 failed, 0 skipped'
  run 1 RESULT=FAIL deploy/test.sh
  ends_with 'gate: 1 passed, 1 failed, 0 skipped'

  become_user
  run 0 MISSING='curl etcd-server' deploy/test.sh --unit
  ends_with 'unit: 2 passed, 0 failed, 0 skipped'
}

gate_summary_says_why_a_test_failed() {
  for heading in '---- two ----' 'thread two panicked at a.rs:1:1:'; do
    run 1 RESULT=FAIL "OUTPUT=  noise\n  $heading\n  the reason\n\n  more noise\n" deploy/test.sh
    [[ $(<output) == *$'FAIL crate two\n  the reason\nThe output'* ]]
  done
}

full_tier_builds_the_old_release_for_each_test_that_needs_it() {
  stub deploy/build-old-release.sh true
  run 0 deploy/test.sh --full --no-install
  not called build-old-release.sh

  for name in root_node_rolling_upgrade root_node_upgrade_drill root_services_on_several_hosts_upgrade; do
    run 0 "IGNORED=${name}_from_an_older_build" deploy/test.sh --full --no-install
    called build-old-release.sh
  done
}

fetch_repeats_only_when_the_pin_changes() {
  stub bin/download 'mkdir "$2"'
  run 0 bash -c 'source deploy/packages.sh; for version in 1 1 2; do fetch tool download $version; done'
  [ "$(grep -c ^download calls)" -eq 2 ]
}

drill_checks_of_output_reject_a_failed_command() {
  local steps="source $repo/integration-tests/tests/hosts/steps.sh"
  run 0 bash -c "$steps; prints one echo one; omits two echo one"
  run 1 bash -c "$steps; omits one echo one"
  run 1 bash -c "$steps; omits two false"
  run 1 bash -c "$steps; prints one sh -c 'echo one; false'"
}

create_host
"$1"

#!/usr/bin/env bash
# Usage: test.sh IRONCLAD DIR
#
# Runs the test suites that build.sh has compiled in DIR, with Ironclad in place of envtest's binaries. A spec may fail
# only if it fails with etcd and kube-apiserver too. Some suites try to download files, so run this in a network
# namespace whose default route leads nowhere.
#
# SUITES=REGEX selects packages, JOBS runs several at once, and COMPARE=1 runs each on both. LOG_DIR keeps their output.
set -euo pipefail
dir=$(realpath "$2")
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

export scratch LOG_DIR=${LOG_DIR:-$scratch} PROJECT_DIR=$dir/ KUEUE_BIN=$dir/bin ARTIFACTS=$scratch
"$1" envtest --dir "$scratch/ironclad" >/dev/null
mkdir -p "$scratch/kubernetes" "$LOG_DIR"
ln -s "${XDG_CACHE_HOME:-$HOME/.cache}"/ironclad-kubernetes/bin/kube-apiserver "$(command -v etcd)" "$(command -v kubectl)" "$scratch/kubernetes"

# run_suite PACKAGE SERVER LOG: prints the time, and the most memory that the servers have had together.
run_suite() {
  local started=$SECONDS peak=0 kib suite status=0
  KUBEBUILDER_ASSETS=$scratch/$2 setsid env --chdir "$PROJECT_DIR$1" GINKGO_NO_COLOR=true ./suite.test -test.timeout 40m &>"$3" </dev/null &
  suite=$!

  while kill -0 $suite 2>/dev/null; do
    kib=$(ps -o rss=,comm= -s $suite | awk '$2 != "suite.test" { sum += $1 } END { print sum + 0 }' || true)
    ((kib < peak)) || peak=$kib
    sleep 0.5
  done
  wait $suite || status=$?
  pkill --session $suite || true

  echo "$1 on $2: $((SECONDS - started)) s, $((peak >> 10)) MiB, $(grep -ao '[0-9]* Passed | [0-9]* Failed' "$3" | xargs), exit $status"
  return $status
}

# Prints the names of the failed specs and tests. A crash has no name, but counts too.
failures() { grep -aE '^ *(\[(FAIL|PANICKED!|TIMEDOUT)\]|--- FAIL:|panic:)' "$1" | sed -E 's/ \([0-9.]+s\)$//' | sort -u; }

check_suite() {
  local log=$LOG_DIR/${1//\//-} has_passed=true ours
  run_suite "$1" ironclad "$log.ironclad" || has_passed=false
  ! $has_passed || [ -n "${COMPARE:-}" ] || return 0

  if run_suite "$1" kubernetes "$log.kubernetes" && ! $has_passed; then
    ours="$(failures "$log.ironclad") "
  else
    ours=$(comm -23 <(failures "$log.ironclad") <(failures "$log.kubernetes"))
  fi
  [ -z "$ours" ] || { printf 'only on Ironclad, in %s:\n%s\n' "$1" "$ours" && return 1; }
}

export -f run_suite failures check_suite
# shellcheck disable=SC2016 # The inner shell expands it.
find "$dir" -name suite.test -printf '%P\n' | xargs dirname | sort | grep -E "${SUITES:-.}" |
  xargs -n 1 -P "${JOBS:-2}" bash -c 'check_suite "$0"'

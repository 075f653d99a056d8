#!/usr/bin/env bash
# Builds `ironclad` from an older commit for the rolling upgrade test, and prints the binary's path.
#   usage: build-old-release.sh [COMMIT]
set -euo pipefail
cd "$(dirname "$0")/.."

# 0.3.0, the oldest release from which a running cluster upgrades. See `host::compatibility`.
commit=${1:-b24cba07da9b10a08763b3f55050d9f1cf0b6949}
commit=$(git rev-parse --verify --quiet "$commit^{commit}") ||
  { echo "error: commit ${1:-of the old release} is not in this clone. Run 'git fetch --unshallow'." >&2 && exit 1; }

dir=$(realpath -m "${CARGO_TARGET_DIR:-target}/old-release")
binary=$dir/$commit/ironclad
if [ ! -x "$binary" ]; then
  # Outside this checkout, so that Cargo does not take it for a part of this workspace.
  source=$(mktemp -d)
  trap 'rm -rf "$source" "$dir/build"' EXIT
  git archive "$commit" | tar -x -C "$source"

  (cd "$source" && env -u RUSTC_WORKSPACE_WRAPPER CARGO_TARGET_DIR="$dir/build" cargo build --profile quick --locked --bin ironclad >&2)
  mkdir -p "$dir/$commit"
  mv "$dir/build/quick/ironclad" "$binary"
fi
echo "$binary"

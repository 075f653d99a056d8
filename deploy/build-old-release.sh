#!/usr/bin/env bash
# Builds `ironclad` from an older commit for the rolling upgrade test, and prints the binary's path.
#   usage: build-old-release.sh [COMMIT]
set -euo pipefail
cd "$(dirname "$0")/.."

# The oldest build from which an upgrade is supported. Move it forward with each release.
commit=${1:-a82e00610fce37c164ac44f4150afc91ad533cbe}
commit=$(git rev-parse --verify --quiet "$commit^{commit}") ||
  { echo "error: commit ${1:-of the old release} is not in this clone. Run 'git fetch --unshallow'." >&2 && exit 1; }

dir=$(realpath -m "${CARGO_TARGET_DIR:-target}/old-release")
binary=$dir/$commit/ironclad
if [ ! -x "$binary" ]; then
  # Outside this checkout, so that Cargo does not take it for a part of this workspace.
  source=$(mktemp -d)
  trap 'rm -rf "$source" "$dir/build"' EXIT
  git archive "$commit" | tar -x -C "$source"

  (cd "$source" && env -u RUSTC_WORKSPACE_WRAPPER CARGO_TARGET_DIR=$dir/build CARGO_PROFILE_DEV_DEBUG=false cargo build --locked --bin ironclad >&2)
  mkdir -p "$dir/$commit"
  mv "$dir/build/debug/ironclad" "$binary"
fi
echo "$binary"

#!/usr/bin/env bash
# Builds the store, the API server and the Ingress controller for the work that they do most (docs/adr/0021-tuned-builds.md).
# They are built to count their branches, put under the benchmarks' loads, and built again by the counts: twenty minutes on two cores.
# Usage: tune.sh; the programs are then in target/tuned, with what their benchmarks need.
set -euo pipefail
cd "$(dirname "$0")/.."
source deploy/packages.sh

triple=$(rustc -vV | sed -n 's/^host: //p')
llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
# Only the compiler's own LLVM reads the counts: that of `rustup component add llvm-tools`, else Debian's.
merge=$(rustc --print sysroot)/lib/rustlib/$triple/bin/llvm-profdata
[ -x "$merge" ] || { install_missing "llvm-$llvm" && merge=llvm-profdata-$llvm; }
install_missing "${BUILD_PACKAGES[@]}" nginx-light wrk curl

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
work=$target/tuning
rm -rf "$work"

# gather DIR FLAGS PROGRAM…: builds them and the Ingress's benchmark with these flags, and puts them beside the load generator.
gather() {
  local dir=$1 flags=$2 built=$target/$triple/release
  shift 2
  # With a target named, build scripts do not get the flags.
  RUSTFLAGS=$flags cargo build --release --locked --target "$triple" "${@/#/--bin=}" --example serve_ingress
  rm -rf "$dir"
  install -D -t "$dir" "${@/#/$built/}" "$target/release/ironclad-pki"
  install -D -t "$dir/examples" "$built/examples/serve_ingress" "$target/release/examples/load_api"
}

echo "1/3: programs that count"
cargo build --release --locked --bin ironclad-pki --example load_api
gather "$work" -Cprofile-generate ironclad-store ironclad-apiserver

echo "2/3: loads"
export LLVM_PROFILE_FILE=$work/%m.profraw
KUBERNETES_BIN='' crates/apiserver/examples/bench.sh "$work" 1 2000 | cut -d '|' -f 2
crates/ingress/examples/bench.sh "$work" 1 1 | grep ironclad | cut -d '|' -f 3
"$merge" merge -o "$work/all.profdata" "$work"/*.profraw

echo "3/3: programs by the counts"
# What these loads did not run may be somebody else's main work: it is not made small at the cost of its speed.
gather "$target/tuned" "-Cprofile-use=$work/all.profdata -Cllvm-args=-pgso=false" ironclad-store ironclad-apiserver ironclad-ingress
echo "They are in $target/tuned."

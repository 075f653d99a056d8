#!/usr/bin/env bash
# Builds `ironclad`, the store, the API server and the Ingress controller for the work that they do most (docs/adr/0021-tuned-builds.md).
# They are built to count their branches, put under the benchmarks' loads, and built again by the counts: 35 minutes on two cores.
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
  # With a target named, build scripts do not get the flags. The client reads every pod for scheduler and controllers.
  RUSTFLAGS=$flags cargo build --release --locked --target "$triple" --config profile.release.package.ironclad-client.opt-level=3 \
    "${@/#/--bin=}" --example serve_ingress
  rm -rf "$dir"
  install -D -t "$dir" "${@/#/$built/}" "$target/release/ironclad-pki"
  install -D -t "$dir/examples" "$built/examples/serve_ingress" "$target/release/examples/load_api"
}

# A whole control plane in one process: requests of one client and of many, then Deployments on simulated nodes.
whole() (
  export PATH=$work:$work/examples:$PATH
  local at=--data-dir=$work/cluster api=127.0.0.1:27446 load replicas
  ironclad up --no-node --detach "$at" --api-listen $api >/dev/null
  trap 'ironclad down --purge "$at" >/dev/null' EXIT
  for load in 'create kind=pod count=4000 clients=1' 'create kind=pod count=4000 from=4000' 'create kind=lonepod count=2000 from=8000' \
    'create count=4000 clients=1' 'create from=4000' 'get kind=pod clients=16' 'patch kind=pod clients=16' 'list kind=pod clients=1' \
    'delete kind=pod count=10000' 'renew' 'watch from=1000000'; do
    echo "$load"
    # shellcheck disable=SC2086
    load_api $api "$work/cluster/pki" $load seconds=1 >/dev/null
  done
  timeout --preserve-status -s INT 10m ironclad simulate nodes "$at" >/dev/null &
  ironclad apply "$at" -f docs/examples/hello.yaml
  for replicas in 3000 100 3000; do
    ironclad scale "$at" -n hello deploy/hello --replicas $replicas
    ironclad rollout status "$at" -n hello deploy/hello --timeout 2m | tail -n 1
  done
  kill -INT $! && wait $!
)

echo "1/3: programs that count"
cargo build --release --locked --bin ironclad-pki --example load_api
gather "$work" -Cprofile-generate ironclad ironclad-store ironclad-apiserver

echo "2/3: loads"
export LLVM_PROFILE_FILE=$work/%m.profraw
KUBERNETES_BIN='' crates/apiserver/examples/bench.sh "$work" 1 2000 | cut -d '|' -f 2
crates/ingress/examples/bench.sh "$work" 1 1 | grep ironclad | cut -d '|' -f 3
whole
"$merge" merge -o "$work/all.profdata" "$work"/*.profraw

echo "3/3: programs by the counts"
# What these loads did not run may be somebody else's main work: it is not made small at the cost of its speed.
flags="-Cprofile-use=$work/all.profdata -Cllvm-args=-pgso=false"
# A lone request finds little of its code in the processor's caches: what it runs of each function is laid in a row, and the rest elsewhere.
flags+=" -Cllvm-args=-enable-ext-tsp-block-placement -Cllvm-args=-enable-split-machine-functions"
gather "$target/tuned" "$flags" ironclad ironclad-store ironclad-apiserver ironclad-ingress
echo "They are in $target/tuned."

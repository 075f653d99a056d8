#!/usr/bin/env bash
# Usage: deploy/smoke-test.sh [EMULATOR...] IRONCLAD
#
# Starts a control plane on loopback, and checks that a Deployment rolls out to a simulated node.
# It needs no root and starts no containers, so it also works under qemu-user:
#
#   deploy/smoke-test.sh qemu-aarch64 target/aarch64-unknown-linux-gnu/release/ironclad
set -euo pipefail
[ $# -ge 1 ] || { echo "usage: deploy/smoke-test.sh [EMULATOR...] IRONCLAD" >&2; exit 2; }

command=("$@")
dir=$(mktemp -d)
ironclad() { "${command[@]}" "$@" --data-dir "$dir/data"; }

finish() {
  local status=$?
  [ $status -eq 0 ] || tail -20 "$dir/log" >&2
  jobs -p | xargs -r kill 2>/dev/null || true
  wait
  rm -rf "$dir"
}
trap finish EXIT

# `--detach` would execute the binary again, without the emulator.
"${command[@]}" up --no-node --api-listen "127.0.0.1:${PORT:-16443}" --data-dir "$dir/data" >"$dir/log" 2>&1 &
until ironclad get namespace default >/dev/null 2>&1; do
  kill -0 $! && [ $SECONDS -lt 300 ] || { echo "smoke-test: the control plane did not start" >&2; exit 1; }
  sleep 1
done

"${command[@]}" simulate nodes --count 1 --keep --data-dir "$dir/data" >/dev/null &
ironclad apply -f "$(dirname "$0")/../docs/examples/hello.yaml"
timeout 300 "${command[@]}" rollout status -n hello deployment/hello --data-dir "$dir/data"
ironclad get pods -n hello -o wide
echo "The smoke test passed."

#!/usr/bin/env bash
# Usage: deploy/kubectl/build.sh [--quick] ARCH FILE
#
# Compiles the kubectl that go.mod pins. --quick turns optimization off, for tests.
set -euo pipefail
flags=(-trimpath -buildvcs=false)
[ "${1-}" != --quick ] || { flags+=('-gcflags=all=-N -l') && shift; }
[ $# -eq 2 ] || { echo "usage: deploy/kubectl/build.sh [--quick] ARCH FILE" >&2 && exit 2; }
output=$(realpath -m "$2")
cd "$(dirname "$0")"

# The module v0.37.3 is the code of Kubernetes v1.37.3.
module=$(go list -m -f '{{.Version}}' k8s.io/kubectl)
minor=$(cut -d. -f2 <<<"$module")
ldflags='-s -w'
for package in k8s.io/component-base/version k8s.io/client-go/pkg/version; do
  for variable in "gitVersion=v1.${module#v0.}" gitMajor=1 "gitMinor=$minor" gitCommit=; do
    ldflags+=" -X $package.$variable"
  done
done

CGO_ENABLED=0 GOOS=linux GOARCH=$1 go build "${flags[@]}" -ldflags "$ldflags" -o "$output"

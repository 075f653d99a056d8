#!/usr/bin/env bash
# Usage: deploy/helm/build.sh [--quick] ARCH FILE
#
# Compiles the Helm that go.mod pins. --quick turns optimization off, for tests.
set -euo pipefail
flags=(-trimpath -buildvcs=false)
[ "${1-}" != --quick ] || { flags+=('-gcflags=all=-N -l') && shift; }
[ $# -eq 2 ] || { echo "usage: deploy/helm/build.sh [--quick] ARCH FILE" >&2 && exit 2; }
output=$(realpath -m "$2")
cd "$(dirname "$0")"

module=helm.sh/helm/v4
ldflags="-s -w -X $module/internal/version.version=$(go list -m -f '{{.Version}}' $module)"
CGO_ENABLED=0 GOOS=linux GOARCH=$1 go build "${flags[@]}" -ldflags "$ldflags" -o "$output" $module/cmd/helm

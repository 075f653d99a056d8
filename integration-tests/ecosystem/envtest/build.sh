#!/usr/bin/env bash
# Usage: build.sh MODULE@VERSION PACKAGES DIR
#
# Copies a Go module to DIR, and compiles the tests of each of its PACKAGES to the file suite.test in that package.
set -euo pipefail
module=$1 packages=$2 dir=$3
export CGO_ENABLED=0

cp -r --no-preserve=mode "$(cd / && go mod download -json "$module" | sed -n 's/.*"Dir": "\(.*\)",/\1/p')" "$dir"
cd "$dir"
# A module has no file modes.
find . -name '*.sh' -exec chmod +x {} +
go mod download

# What Kueue's `make test-integration` prepares, without the tools that it would build.
if [[ $module == sigs.k8s.io/kueue@* ]]; then
  mkdir config/components/crd/_output
  kubectl kustomize config/components/crd >config/components/crd/_output/crds-with-webhooks.yaml
  make --silent --old-file=appwrapper-manifests --old-file=gomod-download dep-crds &>/dev/null
  go build -ldflags '-s -w' -o bin/kubectl-kueue ./cmd/kueuectl
fi

go list -f '{{if or .TestGoFiles .XTestGoFiles}}{{.Dir}}{{end}}' "$packages" | while read -r package; do
  go test -c -vet=off -ldflags '-s -w' -o "$package/suite.test" "$package"
done

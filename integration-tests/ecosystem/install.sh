#!/usr/bin/env bash
# Installs the software that the ecosystem tests run. The Go modules are pinned in go.mod.
# A failure is reported, and leaves the tests that need it ignored.
set -euo pipefail
cd "$(dirname "$0")"
source ../../deploy/packages.sh
go_dir=$CACHE_DIR/ironclad-ecosystem-go

# from_pypi PACKAGE... DIR
from_pypi() { /usr/bin/python3 -m pip install --quiet --no-compile --target "${@: -1}" "${@:1:$#-1}"; }

# from_debian13 PACKAGE... DIR: unpacks packages with their dependencies, and runs none of their scripts.
from_debian13() (
  umask 022
  install_missing mmdebstrap debian-archive-keyring &&
    mmdebstrap --quiet --mode=chrootless --variant=extract --include="${*:1:$#-1}" --skip=check/chrootless,cleanup \
      trixie "${@: -1}" &&
    cd "${@: -1}" && rm -rf var/{cache,lib}/apt etc/{apt,hostname,resolv.conf} {dev,tmp}/* usr/share/{doc,info,locale,man}
)

# from_debian PACKAGE DIR: unpacks one package of this host's release. Installing a server would start it.
from_debian() (
  mkdir "$2" && cd "$2" && apt-get download -qq -o APT::Sandbox::User=root "$1" && dpkg -x ./*.deb . && rm ./*.deb
)

# build_go DIR MODULE...: builds the packages and tools of the Go module in DIR, and links the sources of the MODULEs,
# which have manifests.
build_go() {
  local module
  for module in "${@:2}"; do
    mkdir -p "$go_dir/modules/${module%/*}" && go -C "$1" mod download "$module" &&
      ln -sfn "$(go -C "$1" list -m -f '{{.Dir}}' "$module")" "$go_dir/modules/$module" || return
  done

  # Compiling without optimization is faster.
  CGO_ENABLED=${CGO_ENABLED:-0} go -C "$1" build -trimpath -gcflags=all='-N -l' -ldflags '-s -w' -o "$go_dir/bin/" work tool
}

# k8s.io/kubernetes cannot be a dependency, but it has the release of k8s.io/api. Flannel needs cgo.
build_upstream() {
  local version
  CGO_ENABLED=1 build_go upstream k8s.io/api github.com/flannel-io/flannel || return

  version=v1$(go -C upstream list -m -f '{{.Version}}' k8s.io/api | cut -c3-)
  go -C / mod download "k8s.io/kubernetes@$version" &&
    ln -sfn "$(go env GOMODCACHE)/k8s.io/kubernetes@$version" "$go_dir/modules/k8s.io/kubernetes"
}

[ "$(id -u)" -ne 0 ] || install_missing buildah docker-registry git knot make postgresql redis-server skopeo
fetch ecosystem-conda from_conda argocd-cli=3.4.3 opentofu=1.11.5 terraform-provider-kubernetes=3.1.0 traefik=3.7.1
fetch alertmanager from_debian prometheus-alertmanager
fetch nginx from_debian nginx
fetch_tool nodejs
fetch compose from_conda docker-compose=5.5.1
fetch compose-apps from_debian13 base-files coreutils dash grep hostname sed util-linux gunicorn mariadb-server miniflux \
  php-cli postgresql python3-django wordpress
fetch ansible from_pypi ansible==12.3.0 kubernetes==36.0.3 jsonpatch==1.33
fetch patroni from_pypi 'patroni[kubernetes]==4.1.6' psycopg2-binary==2.9.13

fetch controller-runtime envtest/build.sh sigs.k8s.io/controller-runtime@v0.25.3 ./pkg/...
fetch kueue envtest/build.sh sigs.k8s.io/kueue@v0.17.8 ./test/integration/...

# This runs every time, because the operator's source may have changed. Old binaries must not pass for new ones.
if ! build_go . github.com/cert-manager/cert-manager k8s.io/kube-state-metrics/v2 sigs.k8s.io/{custom-metrics-apiserver,kueue} ||
  ! build_go csi-sanity github.com/kubernetes-csi/external-snapshotter/client/v8 ||
  ! build_go gateway-api sigs.k8s.io/gateway-api ||
  ! build_go metrics-server sigs.k8s.io/metrics-server ||
  ! build_go registry ||
  ! build_go snapshot-controller ||
  ! build_upstream; then
  rm -rf "$go_dir"
  echo "warning: cannot build the Go binaries of the ecosystem tests. They need the Go version that go.mod names." >&2
fi

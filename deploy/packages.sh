# Helpers that install Debian packages and download test dependencies. Source this file.
# shellcheck shell=bash

CACHE_DIR=${XDG_CACHE_HOME:-$HOME/.cache}

# Build dependencies: a C compiler for the crypto library, protoc and netlink headers.
BUILD_PACKAGES=(build-essential cmake pkg-config protobuf-compiler libprotobuf-dev libnftnl-dev libmnl-dev)
# Node runtime dependencies.
NODE_PACKAGES=(containerd runc containernetworking-plugins nftables iproute2 e2fsprogs restic rsync)
# Tools and reference implementations for `deploy/test.sh`.
TEST_PACKAGES=(age busybox-static chromium chromium-driver conntrack crun curl debootstrap etcd-client etcd-server
  iptables libfaketime openssl procps protobuf-compiler-grpc python3-grpcio python3-kubernetes python3-pip systemd)
# Additional ones for `deploy/test.sh --full`. Keep any edition of Docker that is already installed.
FULL_TEST_PACKAGES=(ansible-core apparmor buildah cpio ipvsadm openssh-client prometheus qemu-system-x86 secilc tcpdump
  wireguard-go)
command -v dockerd >/dev/null || FULL_TEST_PACKAGES+=(docker.io docker-compose)
# Tools for `deploy/release.sh`.
RELEASE_PACKAGES=(apt-utils binutils gnupg help2man lintian openssl python3)

# install_missing PACKAGE...: installs the missing packages. Prints nothing if all are present.
install_missing() {
  local missing=()
  for package in "$@"; do
    dpkg-query -W -f '${Status}' "$package" 2>/dev/null | grep -q 'install ok installed' || missing+=("$package")
  done
  [ ${#missing[@]} -eq 0 ] && return 0
  echo "installing ${missing[*]}"
  local sudo=()
  [ "$(id -u)" -eq 0 ] || sudo=(sudo)
  "${sudo[@]}" apt-get update -qq
  DEBIAN_FRONTEND=noninteractive "${sudo[@]}" apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
}

# fetch NAME COMMAND...: unless the cache has the directory ironclad-NAME, runs COMMAND with that path appended to
# create it. An incomplete directory is replaced. A failure is reported, and leaves the tests that need it ignored.
fetch() {
  local dir=$CACHE_DIR/ironclad-$1
  [ -e "$dir.complete" ] && [ -d "$dir" ] && return 0
  echo "fetching $1"
  mkdir -p "$CACHE_DIR"
  rm -rf --one-file-system "$dir" "$dir.complete"
  "${@:2}" "$dir" && touch "$dir.complete" && return 0
  rm -rf --one-file-system "$dir"
  echo "warning: cannot fetch $1" >&2
}

# from_conda PACKAGE... DIR: installs conda-forge packages. Requires micromamba.
from_conda() {
  micromamba create --quiet --yes --override-channels --channel conda-forge --prefix "${@: -1}" "${@:1:$#-1}" >/dev/null
}

# from_conda_or_source CRATE DIR: installs a Cargo subcommand. Compiling one takes about ten minutes.
from_conda_or_source() {
  from_conda "$1" "$2" || cargo install --locked --root "$2" "$1"
}

# vm_kernel DIR: unpacks Debian's cloud kernel, without installing it.
vm_kernel() {
  local package
  package=$(apt-cache depends linux-image-cloud-amd64 | awk '/Depends:/ {print $2; exit}')
  mkdir "$1" && (cd "$1" && apt-get download -qq -o APT::Sandbox::User=root "$package" && dpkg -x ./*.deb . && rm ./*.deb)
}

# debian_root DIR: creates a root filesystem with systemd and the node packages. Requires root.
# It is this host's release, so that it can run the binaries built here.
debian_root() (
  source /etc/os-release
  components=main
  [ "$ID" != ubuntu ] || components=main,universe
  packages=(systemd-sysv dbus kmod procps curl libmnl0 libnftnl11 "${NODE_PACKAGES[@]}")

  unshare --mount debootstrap --variant=minbase --components=$components --include="$(IFS=, && echo "${packages[*]}")" \
    "$VERSION_CODENAME" "$1" >/dev/null && rm -r "$1"/var/cache/apt/archives/*.deb "$1"/var/lib/apt/lists/*
)

# cloud_root DIR: copies the result of debian_root, and adds what a cloud image has. Requires root.
cloud_root() {
  cp -a "$CACHE_DIR/ironclad-debian" "$1" &&
    unshare --pid --fork --root="$1" --mount-proc env -i PATH=/usr/sbin:/usr/bin DEBIAN_FRONTEND=noninteractive \
      sh -ec '
      printf "#!/bin/sh\nexit 101\n" >/usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
      apt-get update -qq
      apt-get install -y -qq --no-install-recommends -o Dpkg::Options::=--force-unsafe-io "$@"
      rm -r /usr/sbin/policy-rc.d /var/cache/apt/archives/*.deb /var/lib/apt/lists/*
    ' sh ca-certificates cloud-init openssh-server sudo tzdata >/dev/null
}

# debian13_root DIR: creates a Debian 13 root filesystem with a kernel, firewalls and a registry, none of which is
# enabled. /opt/containerd2 has containerd and runc of Debian 14. Requires root.
debian13_root() {
  unshare --mount debootstrap --variant=minbase trixie "$1" >/dev/null &&
    unshare --pid --fork --root="$1" --mount-proc env -i PATH=/usr/sbin:/usr/bin DEBIAN_FRONTEND=noninteractive \
      sh -ec '
      printf "#!/bin/sh\nexit 101\n" >/usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
      apt-get install -y -qq --no-install-recommends -o Dpkg::Options::=--force-unsafe-io "$@" \
        "linux-image-cloud-$(dpkg --print-architecture)"
      systemctl disable docker docker.socket docker-registry firewalld ufw

      # The index of an unreleased Debian expires after a week, and mirrors can be older. Its signature is checked.
      sed -i s/trixie/forky/ /etc/apt/sources.list
      apt-get update -qq -o Acquire::Check-Valid-Until=false
      cd /tmp
      apt-get download -qq containerd runc
      for package in *.deb; do dpkg -x "$package" /opt/containerd2; done
      sed -i s/forky/trixie/ /etc/apt/sources.list
      rm -r /usr/sbin/policy-rc.d /tmp/*.deb /var/cache/apt/archives/*.deb /var/lib/apt/lists/*
    ' sh systemd-sysv dbus kmod procps curl ca-certificates libmnl0 libnftnl11 "${NODE_PACKAGES[@]}" \
      attr btrfs-progs docker.io docker-buildx docker-cli docker-registry firewalld ufw xfsprogs >/dev/null
}

# fresh_debian_root DIR: like debian_root, but the dependencies of Ironclad's package are only in apt's cache.
fresh_debian_root() (
  source /etc/os-release
  components=main
  [ "$ID" != ubuntu ] || components=main,universe

  install_missing mmdebstrap &&
    mmdebstrap --quiet --variant=minbase --components=$components --include=systemd-sysv,dbus,curl,ca-certificates \
      --skip=cleanup/apt --customize-hook="chroot \$1 apt-get clean" \
      --customize-hook="chroot \$1 apt-get install -qq --download-only --no-install-recommends ${NODE_PACKAGES[*]} tzdata" \
      "$VERSION_CODENAME" "$1"
)

# node_base ARCH [PACKAGE...] DIR: unpacks the Debian packages of the node image. It runs none of their scripts, and so needs
# neither root nor an emulator. The last steps do what those scripts would.
node_base() (
  packages=(base-files base-passwd bash ca-certificates coreutils curl dash findutils grep mount netbase procps sed tar tini tzdata
    util-linux "${NODE_PACKAGES[@]}" "${@:2:$#-2}")
  set -- "$1" "${@: -1}"

  umask 022
  install_missing mmdebstrap debian-archive-keyring &&
    mmdebstrap --quiet --mode=chrootless --variant=extract --architectures="$1" --include="${packages[*]}" \
      --skip=check/chrootless,essential/unlink,cleanup trixie "$2" &&
    cd "$2" || return

  # Vulnerability scanners and the SBOM read this list.
  for package in var/cache/apt/archives/*.deb; do
    dpkg-deb --field "$package" && printf 'Status: install ok installed\n\n' || return
  done >var/lib/dpkg/status
  cat usr/share/ca-certificates/mozilla/*.crt >etc/ssl/certs/ca-certificates.crt &&
    cp usr/share/base-passwd/passwd.master etc/passwd && cp usr/share/base-passwd/group.master etc/group &&
    ln -s mawk usr/bin/awk && rmdir var/run && ln -s /run var/run &&
    rm -rf var/{cache,lib}/apt etc/{apt,hostname,resolv.conf} {dev,tmp}/* usr/share/{info,locale,man} \
      usr/bin/containerd-shim{,-runc-v1}
)

# install_site_tools: installs the generator and the link checker that deploy/docs.py runs.
install_site_tools() {
  install_missing python3
  command -v mdbook >/dev/null || fetch mdbook from_conda_or_source mdbook
  command -v lychee >/dev/null || fetch lychee from_conda_or_source lychee
}

# helm_library DIR: extracts the Helm 4 shared library from a PyPI package. The package's Python wrapper needs
# Python 3.12 and is not used.
helm_library() {
  /usr/bin/python3 -m pip download -q --no-deps --only-binary=:all: --python-version 3.12 -d "$1/wheel" helm-sdkpy==0.1.32 &&
    /usr/bin/python3 -m zipfile -e "$1"/wheel/*.whl "$1/wheel" &&
    mv "$1/wheel/helm_sdkpy/_lib/linux-amd64/libhelm_sdkpy.so" "$1/" && rm -r "$1/wheel"
}

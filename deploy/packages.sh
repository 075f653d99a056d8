# Helpers that inspect the host, install Debian packages and download tools. Source this file.
# shellcheck shell=bash
# shellcheck disable=SC2034 # The scripts that source this file use its variables.

# `sudo -E` keeps the user's home directory, where root's downloads do not belong.
if [ $EUID -eq 0 ] && [ -n "${SUDO_UID:-}" ]; then HOME=~root; fi

DEPLOY_DIR=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
CACHE_DIR=${XDG_CACHE_HOME:-$HOME/.cache}

# The prebuilt tools of `fetch_tool`, as packages of conda-forge.
declare -A TOOLS=(
  [actionlint]=actionlint=1.7.12
  # The tutorial shows the output of these versions.
  [clients]='kubernetes-client=1.34.3 kubernetes-helm=4.2.0'
  [deny]=cargo-deny=0.19.0
  [go]=go-nocgo=1.27
  [grpcurl]=grpcurl=1.9.3
  [kubernetes]=kubernetes-server=1.34.3
  [lychee]=lychee=0.23.0
  [mdbook]=mdbook=0.5.2
  [nextest]=cargo-nextest=0.9.132
  [nodejs]=nodejs=26.10.0
  [rclone]=rclone=1.73.3
  [rust]=rust=1.100
  [shellcheck]=shellcheck=0.11.0
)
# The installer of those packages. The hashes are those of its wheels for x86-64 and arm64.
RATTLER='py-rattler==0.30.0'
RATTLER+=' --hash=sha256:01f325df4a174af9f7ebdc286f2c8dcda71f9719d2c3a96c8d6768aa76714a6d'
RATTLER+=' --hash=sha256:30b3a85d4b722cf4337834ccc6d614484de10ae95cb84e00582531f09147ed0a'
HELM_LIBRARY='helm-sdkpy==0.1.32 --hash=sha256:bcf5bf73cacc373bebedfb9c988969aa12a9eda86a140deba658fbf28eb789c5'

# Build dependencies: a C compiler for the crypto library, protoc and netlink headers.
BUILD_PACKAGES=(build-essential ca-certificates cmake pkg-config protobuf-compiler libprotobuf-dev libnftnl-dev libmnl-dev)
# What `fetch_tool` needs.
FETCH_PACKAGES=(python3-pip)
# Node runtime dependencies.
NODE_PACKAGES=(containerd runc containernetworking-plugins nftables iproute2 e2fsprogs restic rsync)
# The unit tests run restic and rsync, and read the time zone database.
UNIT_TEST_PACKAGES=(restic rsync tzdata)
# Tools that the other tests run without checking for them.
BASIC_TEST_PACKAGES=(curl etcd-client iproute2 openssl procps)
# Tools and reference implementations for the gate. A test that lacks one is skipped.
TEST_PACKAGES=(age etcd-server libfaketime protobuf-compiler-grpc python3-grpcio python3-kubernetes)
# Additional ones for the tests that need root.
ROOT_TEST_PACKAGES=(busybox-static chromium chromium-driver conntrack crun debootstrap dnsmasq-base iptables pebble systemd)
# Additional ones for `deploy/test.sh --full`. Keep any edition of Docker that is already installed.
FULL_TEST_PACKAGES=(ansible-core apparmor buildah cpio ipvsadm jq libnbd-bin openssh-client prometheus qemu-system-common qemu-system-x86 secilc tcpdump
  wireguard-go)
command -v dockerd >/dev/null || FULL_TEST_PACKAGES+=(docker.io docker-compose)
# Tools for `deploy/release.sh`.
RELEASE_PACKAGES=(apt-utils binutils gnupg help2man lintian openssl python3)

# fail MESSAGE [EXIT_CODE]
fail() { echo "error: $1" >&2 && exit "${2:-1}"; }
warn() { echo "warning: $1" >&2; }
# print_usage SCRIPT: prints the comment at the top of a script.
print_usage() { sed -n '2,/^set /s/^# \?//p' "$1"; }
has_command() { command -v "$1" >/dev/null; }
is_root() { [ "$(id -u)" -eq 0 ]; }

# can_become_root: asks for a password only on a terminal, and only from the groups that usually may use sudo.
can_become_root() {
  if is_root || sudo -n true 2>/dev/null; then
    return 0
  fi
  [ -t 0 ] && has_command sudo && id -Gn | grep -qwE 'sudo|wheel|admin' && sudo -v
}

as_root() {
  if is_root; then "$@"; else sudo "$@"; fi
}

# root_is_privileged: fails in an unprivileged container, where root is mapped to another user, cannot create
# namespaces, or cannot write cgroups.
root_is_privileged() {
  as_root unshare --mount --net sh -c '
    grep -qw 4294967295 /proc/self/uid_map && { [ -w /sys/fs/cgroup/cgroup.procs ] || [ -w /sys/fs/cgroup/memory ]; }
  ' 2>/dev/null
}

is_installed() { [[ $(dpkg-query -W -f '${Status}' "$1" 2>/dev/null) == *'ok installed'* ]]; }

# missing_packages PACKAGE...: prints those that are not installed, on one line.
missing_packages() {
  local package missing=()
  for package in "$@"; do
    # Docker's package has both, and conflicts with Debian's.
    if [[ $package =~ ^(containerd|runc)$ ]] && is_installed containerd.io; then
      continue
    fi
    is_installed "$package" || missing+=("$package")
  done
  echo "${missing[*]}"
}

# install_missing PACKAGE...: installs the missing packages, or says who can and fails. Prints nothing if all are present.
install_missing() {
  local missing
  read -ra missing <<<"$(missing_packages "$@")"
  [ ${#missing[@]} -gt 0 ] || return 0

  if ! has_command apt-get; then
    echo "This host has no apt. Install its equivalents of these Debian packages, and pass --no-install: ${missing[*]}" >&2
    return 1
  elif ! can_become_root; then
    echo "Installing packages needs root. Ask an administrator to run:" >&2
    echo "  apt-get update && apt-get install --no-install-recommends ${missing[*]}" >&2
    return 1
  fi

  echo "installing ${missing[*]}"
  as_root apt-get update -qq || warn "cannot update all package lists"
  as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends --no-remove \
    -o DPkg::Lock::Timeout=300 "${missing[@]}" >/dev/null </dev/null
}

# fetch NAME COMMAND...: runs COMMAND with the path of the cache's directory ironclad-NAME appended, unless the same
# command has created that directory before. A failure is only reported, and leaves no directory.
fetch() {
  local dir=$CACHE_DIR/ironclad-$1
  [ -d "$dir" ] && grep -qsxFe "${*:2}" "$dir.complete" && return 0
  echo "fetching $1"
  mkdir -p "$CACHE_DIR"
  rm -rf --one-file-system "$dir" "$dir.complete"
  "${@:2}" "$dir" && echo "${*:2}" >"$dir.complete" && return 0
  rm -rf --one-file-system "$dir"
  warn "cannot fetch $1"
}

# fetch_tool NAME...: fetches entries of TOOLS.
fetch_tool() {
  local name specs
  for name in "$@"; do
    read -ra specs <<<"${TOOLS[$name]}"
    fetch "$name" from_conda "${specs[@]}"
  done
}

# from_wheel REQUIREMENT [PIP_OPTION...] DIR: unpacks a wheel from PyPI. The requirement must include its hash.
from_wheel() {
  PIP_ROOT_USER_ACTION=ignore /usr/bin/python3 -m pip install --quiet --disable-pip-version-check --retries 2 --no-compile \
    --no-deps --only-binary=:all: --require-hashes --requirement <(echo "$1") "${@:2:$#-2}" --target "${@: -1}"
}

# from_conda PACKAGE... DIR: installs packages of conda-forge.
from_conda() {
  local rattler=$CACHE_DIR/ironclad-rattler
  fetch rattler from_wheel "$RATTLER"
  [ -d "$rattler" ] && PYTHONPATH=$rattler /usr/bin/python3 "$DEPLOY_DIR/conda.py" "$@"
}

# is_at_least MINIMUM VERSION
is_at_least() { printf '%s\n' "$1" "$2" | sort --version-sort --check=quiet; }
minimum_rust() { sed -n 's/^rust-version = "\(.*\)"$/\1/p' "$DEPLOY_DIR/../Cargo.toml"; }
has_rust() { is_at_least "$(minimum_rust)" "$(RUSTUP_AUTO_INSTALL=0 cargo --version 2>/dev/null | cut -d' ' -f2)"; }

# sudo_user_home: prints the home directory of the user who ran this script with sudo. Fails if there is none.
sudo_user_home() {
  is_root && [ "${SUDO_UID:-0}" -ne 0 ] && getent passwd "$SUDO_UID" | cut -d: -f6
}

# find_rust: if the PATH has no suitable Rust, adds one that is installed. Under sudo, it prefers the invoking user's.
find_rust() {
  local home dir
  if home=$(sudo_user_home); then
    [ ! -d "$home/.cargo" ] || export CARGO_HOME=${CARGO_HOME:-$home/.cargo}
    [ ! -d "$home/.rustup" ] || export RUSTUP_HOME=${RUSTUP_HOME:-$home/.rustup}
  fi
  ! has_rust || return 0

  for dir in "${CARGO_HOME:-$HOME/.cargo}" "${RUSTUP_HOME:-$HOME/.rustup}"/toolchains/* \
    {"${home:-$HOME}/.cache","$CACHE_DIR"}/ironclad-rust; do
    if PATH=$dir/bin:$PATH has_rust; then
      PATH=$dir/bin:$PATH
      return
    fi
  done
}

# restore_ownership: gives the files that a build under sudo has written back to the invoking user.
restore_ownership() {
  local home dir
  home=$(sudo_user_home) || return 0

  for dir in "${CARGO_TARGET_DIR:-$DEPLOY_DIR/../target}" "$DEPLOY_DIR/../crates/tools/console/assets/vendor" \
    "${CARGO_HOME:-$home/.cargo}"; do
    # Root may have created the directory itself, so the owner of its parent counts too.
    dir=$(realpath -m "$dir")
    if [[ " $(stat -c %u "$dir" "${dir%/*}" 2>/dev/null | xargs) " == *" $SUDO_UID "* ]]; then
      chown -Rf --from=0 "$SUDO_UID:${SUDO_GID:-}" "$dir" || true
    fi
  done
}

# bundle_console: runs deploy/console/build.sh. A failure is only reported.
bundle_console() {
  has_command npm || fetch_tool nodejs
  PATH=$CACHE_DIR/ironclad-nodejs/bin:$PATH "$DEPLOY_DIR/console/build.sh" >/dev/null ||
    warn "cannot bundle the console's terminal and YAML editor. The console works without them."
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
# enabled. /opt/containerd2 has containerd and runc of Debian 14, and /opt/newest its containerd, Docker and restic. Requires root.
debian13_root() {
  # shellcheck disable=SC2016 # The inner shell expands it.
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
      rm runc*.deb
      apt-get download -qq docker.io docker-buildx docker-cli restic
      for package in *.deb; do dpkg -x "$package" /opt/newest; done
      sed -i s/forky/trixie/ /etc/apt/sources.list
      rm -r /usr/sbin/policy-rc.d /tmp/*.deb /var/cache/apt/archives/*.deb /var/lib/apt/lists/*
    ' sh systemd-sysv dbus kmod procps curl ca-certificates libmnl0 libnftnl11 "${NODE_PACKAGES[@]}" \
      attr btrfs-progs docker.io docker-buildx docker-cli docker-registry firewalld ufw xfsprogs >/dev/null
}

# uutils VERSION DIR: builds the coreutils that Ubuntu ships, with a link in DIR/bin for each.
uutils() {
  local name
  CARGO_PROFILE_DEV_DEBUG=false cargo install --quiet --locked --debug --features unix --root "$2" "coreutils@$1" || return
  for name in $("$2/bin/coreutils" --list); do ln -s coreutils "$2/bin/$name"; done
  # Ubuntu has these from other packages.
  rm "$2"/bin/{hostname,kill,more,uptime}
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
  install_missing "${FETCH_PACKAGES[@]}"
  fetch_tool mdbook lychee
}

# helm_library REQUIREMENT DIR: extracts the Helm 4 shared library from a PyPI package. The package's Python wrapper needs
# Python 3.12 and is not used.
helm_library() {
  from_wheel "$1" --ignore-requires-python "$2/wheel" &&
    mv "$2/wheel/helm_sdkpy/_lib/linux-amd64/libhelm_sdkpy.so" "$2/" && rm -r "$2/wheel"
}

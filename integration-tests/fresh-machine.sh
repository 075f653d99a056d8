#!/usr/bin/env bash
# Usage: integration-tests/fresh-machine.sh [--as WHO] [--online] DIR COMMAND...
#
# Runs COMMAND in a clone of this checkout's HEAD, on a Debian 12 that has only git and this host's Rust. Needs root.
# The first run creates that system in DIR, and later ones continue with it. All processes and mounts end with COMMAND.
# It is not a security boundary: run only code that you would run as root.
#
#   --as root        Run as root (the default)
#   --as user        Run as a user who cannot become root
#   --as sudoer      Run as the same user, with sudo. The first such run needs --online, to install sudo.
#   --as container   Run as root, with the capabilities and the read-only /sys of an unprivileged container
#   --online         Share this host's network, for downloads. Do not start a node that way: it would change this
#                    host's routes and nftables rules. By default, the network leads nowhere.
set -euo pipefail
script=$(realpath "$0")
repo=${script%/*/*}
source "$repo/deploy/packages.sh"

# All users share the clone and Cargo's home, so that one build serves them all.
USER_HOME=/srv/user
# The variables that tell package managers about proxies, mirrors and CAs.
NETWORK_VARIABLES='(https?|no)_proxy|SSL_CERT_(FILE|DIR)|NODE_EXTRA_CA_CERTS|PIP_(CERT|INDEX_URL)|NPM_CONFIG_REGISTRY|GOPROXY'
# Docker's default.
CONTAINER_CAPABILITIES=-all,+audit_write,+chown,+dac_override,+fowner,+fsetid,+kill,+mknod,+net_bind_service,+net_raw
CONTAINER_CAPABILITIES+=,+setfcap,+setgid,+setpcap,+setuid,+sys_chroot

parse_arguments() {
  who=root online=false
  while [[ ${1-} == -* ]]; do
    case $1 in
    --as)
      [[ ${2-} =~ ^(root|user|sudoer|container)$ ]] || fail "--as takes root, user, sudoer or container." 2
      who=$2
      shift
      ;;
    --online) online=true ;;
    -h | --help) print_usage "$script" && exit ;;
    *) fail "unknown option $1. See '$0 --help'." 2 ;;
    esac
    shift
  done

  [ $# -ge 2 ] || fail "a directory and a command are required. See '$0 --help'." 2
  root=$(realpath -m "$1")
  command=("${@:2}")
}

create_root() {
  local toolchain apt_options file
  [ ! -e "$root" ] || fail "$root exists, but is not a complete system from this script. Pass a new directory."
  find_rust
  toolchain=$(rustc --print sysroot)
  [ "$toolchain" != /usr ] || fail "the distribution's Rust cannot be copied. Install Rust with rustup."
  apt_options=$(apt-config dump Acquire::{Check-Date,Check-Valid-Until,http,https})

  install_missing mmdebstrap debian-archive-keyring iproute2
  unshare --mount mmdebstrap --quiet --variant=apt --include=git,ca-certificates,passwd,mount \
    ${apt_options:+"--aptopt=$apt_options"} bookworm "$root"
  chroot "$root" useradd --create-home --home-dir "$USER_HOME" --shell /bin/bash user

  # As with rustup, Rust is on the user's PATH, but not on that of sudo.
  mkdir -p "$root/opt/rust" "$root$USER_HOME/.cargo"
  cp -a "$toolchain"/{bin,lib} "$root/opt/rust/"
  ln -s /opt/rust/bin "$root$USER_HOME/.cargo/bin"

  for file in /etc/{hosts,pip.conf} /usr/local/share/ca-certificates; do
    [ ! -e "$file" ] || cp -rL --parents "$file" "$root"
  done
  file=${CARGO_HOME:-$HOME/.cargo}/config.toml
  [ ! -e "$file" ] || cp "$file" "$root$USER_HOME/.cargo/"
  chroot "$root" update-ca-certificates >/dev/null

  touch "$root/etc/fresh-machine"
}

# Unchanged files keep their times, so Cargo rebuilds only what new commits have changed.
update_clone() {
  local clone=$root$USER_HOME/ironclad
  chown -R root: "$root$USER_HOME"
  git -c init.defaultBranch=main init --quiet "$clone"
  git -C "$clone" fetch --quiet --update-shallow "$repo" HEAD
  git -C "$clone" checkout --quiet --detach FETCH_HEAD
}

# A node needs an address and a default route.
add_unconnected_uplink() {
  ip link add uplink type veth peer name nowhere
  ip address add 192.0.2.2/24 dev uplink
  for link in lo uplink nowhere; do ip link set $link up; done
  ip route add default via 192.0.2.1
}

# After a chroot, the kernel would deny user namespaces, and runc could not enter containers.
pivot_to_root() {
  mount --bind "$root" "$root"
  cd "$root"
  mount -t proc proc proc
  mount -t sysfs sysfs sys
  mount --rbind /sys/fs/cgroup sys/fs/cgroup
  mount --rbind /dev dev
  mount -t tmpfs shm dev/shm
  mount -t tmpfs -o mode=755 run run

  pivot_root . mnt
  cd "$USER_HOME/ironclad"
  hash -r
  umount --lazy /mnt
  mount --make-rshared /
}

run_command() {
  local variables switch=()
  mapfile -t variables < <(env | grep -iE "^($NETWORK_VARIABLES|TERM)=")

  rm -f /etc/sudoers.d/user
  if [ "$who" = sudoer ]; then
    install_missing sudo
    printf 'user ALL=(ALL) NOPASSWD: ALL\nDefaults env_keep += "LANG %s"\n' "${variables[*]%%=*}" >/etc/sudoers.d/user
  elif [ "$who" = container ]; then
    findmnt --raw --noheadings --submounts --output TARGET /sys | xargs -n1 mount -o remount,bind,ro
    switch=(setpriv "--bounding-set=$CONTAINER_CAPABILITIES")
  fi

  if [ "$who" = user ] || [ "$who" = sudoer ]; then
    chown -R user: "$USER_HOME"
    switch=(setpriv --reuid=user --regid=user --init-groups)
    variables+=(USER=user "HOME=$USER_HOME" "PATH=$USER_HOME/.cargo/bin:/usr/local/bin:/usr/bin")
  else
    variables+=(USER=root HOME=/root "CARGO_HOME=$USER_HOME/.cargo" "PATH=$USER_HOME/.cargo/bin:/usr/local/bin:/usr/sbin:/usr/bin")
  fi

  # This shell remains PID 1, to reap orphans.
  "${switch[@]}" env -i LANG=C.UTF-8 "${variables[@]}" "${command[@]}"
}

parse_arguments "$@"
is_root || fail "creating namespaces needs root. Run this script with sudo."

if [ -z "${FRESH_MACHINE_HAS_NAMESPACES:-}" ]; then
  # The guest shares this host's cgroups, so its node would take these pods for its own leftovers.
  if find /sys/fs/cgroup -maxdepth 2 -name kubepods | grep -q .; then
    pods=$(find /sys/fs/cgroup -path '*/kubepods/*' -name cgroup.procs -exec cat {} +)
    [ -z "$pods" ] || fail "this host runs pods in the cgroup kubepods. Stop its node first."
  fi

  [ -e "$root/etc/fresh-machine" ] || create_root
  update_clone

  namespaces=(--mount --pid --ipc --uts)
  $online || namespaces+=(--net)
  FRESH_MACHINE_HAS_NAMESPACES=1 exec unshare "${namespaces[@]}" --kill-child "$script" "$@"
fi

$online || add_unconnected_uplink
pivot_to_root
run_command

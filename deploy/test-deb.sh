#!/usr/bin/env bash
# Usage: deploy/test-deb.sh PACKAGE.deb [ROOT]
#
# Installs the package from `just dist` in a minimal Debian root, and runs the example application
# there, in its own network, mount and PID namespaces. Needs root and debootstrap.
# ROOT is created if it is missing, and kept. The default is a temporary directory.
set -euo pipefail

# Runs inside the root, as PID 1.
check() {
  ip link set lo up
  trap 'ironclad down --purge' EXIT
  ironclad up --detach
  ironclad apply -f /usr/share/doc/ironclad/examples/hello.yaml
  timeout 120 ironclad rollout status -n hello deployment/hello
  ironclad get pods -n hello -o wide
  ironclad exec -n hello deployment/hello -- /demo get hello.hello.svc.cluster.local:80 / | grep Hello
}

# Makes $1 the root of this mount namespace. runc does not work in a chroot.
enter() {
  mount --bind "$1" "$1"
  cd "$1"
  mount -t proc proc proc
  mount -t tmpfs run run
  mount --rbind /sys sys
  mount --rbind /dev dev
  pivot_root . mnt
  cd /
  hash -r
  umount --lazy /mnt
}

package=$(realpath "${1:?usage: deploy/test-deb.sh PACKAGE.deb [ROOT]}")
if [ $# -ge 2 ]; then
  root=$(realpath -m "$2")
else
  root=$(mktemp -d)
  trap 'rm -rf --one-file-system "$root"' EXIT
fi

if [ ! -e "$root/etc/debian_version" ]; then
  echo "Creating a Debian root in $root"
  unshare --mount debootstrap --variant=minbase bookworm "$root" >/dev/null
  chmod 755 "$root"
  # Do not start the services of the dependencies.
  printf '#!/bin/sh\nexit 101\n' >"$root/usr/sbin/policy-rc.d"
  chmod +x "$root/usr/sbin/policy-rc.d"
  # Reach the mirror through the host's proxy, if any.
  apt-config dump Acquire::http >"$root/etc/apt/apt.conf.d/99host"
fi

mkdir -p "$root/dist"
cp "$package" "$(dirname "$package")"/{SHA256SUMS,install.sh} "$root/dist/"
functions="set -euo pipefail; export PATH=/usr/sbin:/usr/bin:/sbin:/bin; $(declare -f enter check)"
isolate=(unshare --mount --pid --fork --kill-child)

"${isolate[@]}" bash -c "$functions"'; enter "$1"; /dist/install.sh "/dist/$2"' - "$root" "${package##*/}"
"${isolate[@]}" --net --uts bash -c "$functions"'; enter "$1"; check' - "$root"
echo "The package works."

#!/bin/sh
# Usage: deploy/compose/image.sh IRONCLAD
#
# Builds the `ironclad-lab` image from this build and the host's node binaries. It needs no registry and uses
# the libraries that the build was linked against.
set -eu
ironclad=$(readlink -f "${1:?usage: deploy/compose/image.sh IRONCLAD}")
here=$(dirname "$(readlink -f "$0")")
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT

missing=
for name in sh bash containerd containerd-shim-runc-v2 runc ip nft unshare nsenter mount umount curl busybox; do
    binary=$(command -v "$name") && binaries="${binaries-} $binary" || missing="$missing $name"
done
for plugin in ptp host-local loopback; do
    binary=/usr/lib/cni/$plugin
    [ -x "$binary" ] && binaries="$binaries $binary" || missing="$missing $binary"
done
[ -z "$missing" ] || { echo "cannot build the lab image. Install these binaries on the host:$missing" >&2; exit 1; }

for dir in bin sbin lib lib64; do
    mkdir -p "$root/usr/$dir"
    ln -s "usr/$dir" "$root/$dir"
done
mkdir -p "$root/etc" "$root/tmp" "$root/var/lib" "$root/proc" "$root/sys" "$root/run" "$root/join"
# Ignore ldd errors for static binaries.
libraries=$(ldd $binaries "$ironclad" 2>/dev/null | grep -o '^[[:space:]].*' | grep -o '/[^ ]*' | sort -u)
cp -L --parents --remove-destination -t "$root" $binaries $libraries
for applet in $(busybox --list); do
    [ -e "$root/usr/bin/$applet" ] || [ -e "$root/usr/sbin/$applet" ] || ln -s busybox "$root/usr/bin/$applet"
done
strip --strip-debug -o "$root/usr/bin/ironclad" "$ironclad"
cp "$here/machine.sh" "$root/bin/machine"
# CA certificates are needed to pull images over TLS.
[ ! -e /etc/ssl/certs/ca-certificates.crt ] || cp -L --parents -t "$root" /etc/ssl/certs/ca-certificates.crt
tar -C "$root" -c . | docker import --change 'ENTRYPOINT ["machine"]' --change 'ENV HOME=/' - ironclad-lab >/dev/null

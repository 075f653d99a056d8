#!/usr/bin/env bash
# Usage: deploy/docker/image.sh ARCH TAG FILES >ARCHIVE
#
# Writes the node image ironclad-node:TAG as an archive for `docker load`. It needs neither Docker nor a registry.
# The first layer has Debian's packages, and the second the directory FILES as /usr, which must have bin/ironclad.
set -euo pipefail
umask 022
[ $# -eq 3 ] || { echo "usage: deploy/docker/image.sh ARCH TAG FILES >ARCHIVE" >&2 && exit 2; }
arch=$1 tag=$2 files=$3
here=$(dirname "$(realpath "$0")")
source "$here/../packages.sh"

fetch "node-base-$arch" node_base "$arch" >&2
base=$CACHE_DIR/ironclad-node-base-$arch
[ -d "$base" ] || { echo "error: cannot download Debian's packages for the node image." >&2 && exit 1; }

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
time=${SOURCE_DATE_EPOCH:-$(date +%s)}
archive() { tar --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$time" -c "$@"; }
digest() { echo "sha256:$(sha256sum <"$work/$1" | cut -d' ' -f1)"; }

root=$work/root
mkdir -p "$root"/{usr/bin,.kube}
cp -r --dereference "$files/." "$root/usr/"
install "$here/entrypoint.sh" "$root/usr/bin/entrypoint"
install "$here/kubeconfig.sh" "$root/usr/bin/kubeconfig"
[ ! -e "$root/usr/libexec/ironclad/kubectl" ] || ln -s ../libexec/ironclad/kubectl "$root/usr/bin/"
ln -s /var/lib/ironclad/admin.kubeconfig "$root/.kube/config"

archive -C "$base" . >"$work/debian.tar"
archive -C "$root" . >"$work/ironclad.tar"

# tini reaps the shims of containerd, whose parent exits.
cat >"$work/config.json" <<JSON
{
  "architecture": "$arch",
  "os": "linux",
  "created": "$(date -u -d "@$time" +%FT%TZ)",
  "config": {
    "Entrypoint": ["tini", "--", "entrypoint"],
    "Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin", "HOME=/"],
    "ExposedPorts": {"6443/tcp": {}, "80/tcp": {}, "443/tcp": {}},
    "Volumes": {"/var/lib/ironclad": {}},
    "Labels": {"org.opencontainers.image.title": "Ironclad node", "org.opencontainers.image.version": "$tag"}
  },
  "rootfs": {"type": "layers", "diff_ids": ["$(digest debian.tar)", "$(digest ironclad.tar)"]}
}
JSON
cat >"$work/manifest.json" <<JSON
[{"Config": "config.json", "RepoTags": ["ironclad-node:$tag"], "Layers": ["debian.tar", "ironclad.tar"]}]
JSON
archive -C "$work" manifest.json config.json debian.tar ironclad.tar

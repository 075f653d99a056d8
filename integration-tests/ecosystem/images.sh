# Packs images from the files of this host. Source this file. $ROOTFS is the root filesystem of the next image, and
# $SCRATCH a temporary directory.
# shellcheck shell=bash

# add_binaries FILE...: copies binaries to /usr/bin of the next image, with their shared libraries.
add_binaries() {
  mkdir -p "$ROOTFS/usr/bin"
  cp --dereference "$@" "$ROOTFS/usr/bin"
  add_libraries "$@"
}

# add_directories DIR...: copies directories to the same paths in the next image, with their shared libraries.
add_directories() {
  local binaries
  cp --recursive --parents "$@" "$ROOTFS"
  mapfile -t binaries < <(find "$@" -type f \( -name '*.so' -o -path '*/bin/*' \))
  add_libraries "${binaries[@]}"
}

add_libraries() {
  # ldd fails for a static binary, and omits the loader of a position-independent one. /bin/true brings the loader.
  { ldd /bin/true "$@" 2>/dev/null || true; } | sed -n 's|^\t\(.* => \)\?\(/[^ ]*\) (.*|\2|p' | sort -u |
    xargs --no-run-if-empty cp --dereference --parents --target-directory "$ROOTFS"
  # The loader finds a library outside its default directories only through this.
  cp --parents --target-directory "$ROOTFS" /etc/ld.so.cache
}

add_shell() {
  mkdir -p "$ROOTFS/bin"
  cp /bin/busybox "$ROOTFS/bin"
  chroot "$ROOTFS" /bin/busybox --install -s /bin
}

# write_image NAME ENTRYPOINT [TAG...]: prints what was added as the image ecosystem/NAME:1, with further tags. It runs as
# IMAGE_USER, or as user 1000.
write_image() {
  local dir=$SCRATCH/image tags
  printf -v tags '"%s", ' "ecosystem/$1:1" "${@:3}"
  mkdir -p "$dir" "$ROOTFS/etc"
  mkdir -m 1777 "$ROOTFS/tmp"
  echo 'app:x:1000:1000::/tmp:/bin/sh' >"$ROOTFS/etc/passwd"
  tar -C "$ROOTFS" --mode a+rX -cf "$dir/layer.tar" .

  cat >"$dir/config.json" <<JSON
{"architecture": "$(dpkg --print-architecture)", "os": "linux",
 "config": {"Entrypoint": ["$2"], "Env": ["PATH=/usr/bin:/bin"], "User": "${IMAGE_USER:-1000:1000}"},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(openssl sha256 -r "$dir/layer.tar" | cut -c1-64)"]}}
JSON
  echo "[{\"Config\": \"config.json\", \"RepoTags\": [${tags%, }], \"Layers\": [\"layer.tar\"]}]" >"$dir/manifest.json"
  tar -C "$dir" -c manifest.json config.json layer.tar

  rm -r "$dir" "$ROOTFS"
  mkdir "$ROOTFS"
}

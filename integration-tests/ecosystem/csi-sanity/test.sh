#!/usr/bin/env bash
# The built-in CSI driver passes csi-sanity, with file systems and with raw block volumes.
source "$(dirname "$0")/../lib.sh"

check() {
  step "csi-sanity with $1 volumes"
  "$GO_BIN/csi-sanity" --ginkgo.no-color --csi.endpoint "$CLUSTER_DIR/node/plugins/local.sock" \
    --csi.mountdir "$SCRATCH/target" --csi.stagingdir "$SCRATCH/staging" --csi.testvolumeaccesstype "$1" \
    --csi.testvolumesize $((32 << 20)) --csi.testvolumeexpandsize $((64 << 20)) "${@:2}"
}

# Growing a mounted ext4 file system needs CAP_SYS_RESOURCE. The storage drills grow XFS, which does not.
skip=()
(($(sed -n 's/^CapEff:\s*/0x/p' /proc/self/status) & 1 << 24)) ||
  skip=(--ginkgo.skip 'should work if node-expand is called after node-publish')

check mount "${skip[@]}"
restart_control_plane
check block
prints '' ls "$CLUSTER_DIR/local-path"

# Describes the StorageClass local-limited to the external storage suite of Kubernetes' e2e.test. See docs/compatibility.md.
StorageClass: {FromExistingClassName: local-limited}
SnapshotClass: {FromExistingClassName: local}
DriverInfo:
  Name: local.csi.ironclad.io
  SupportedSizeRange: {Min: 64Mi, Max: 1Gi}
  TopologyKeys: [kubernetes.io/hostname]
  Capabilities:
    block: true
    capacity: true
    controllerExpansion: true
    exec: true
    fsGroup: true
    multipods: true
    nodeExpansion: true
    persistence: true
    pvcDataSource: true
    readWriteOncePod: true
    singleNodeVolume: true
    snapshotDataSource: true
    topology: true

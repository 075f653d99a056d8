# Describes the StorageClass local-path to the external storage suite of Kubernetes' e2e.test. See docs/compatibility.md.
StorageClass: {FromExistingClassName: local-path}
SnapshotClass: {FromExistingClassName: local}
DriverInfo:
  Name: local.csi.ironclad.io
  SupportedSizeRange: {Min: 64Mi, Max: 1Gi}
  TopologyKeys: [kubernetes.io/hostname]
  Capabilities:
    FSResizeFromSourceNotSupported: true
    block: false
    capacity: false
    controllerExpansion: true
    exec: true
    fsGroup: true
    multipods: true
    nodeExpansion: false
    persistence: true
    pvcDataSource: true
    readWriteOncePod: true
    singleNodeVolume: true
    snapshotDataSource: true
    topology: true

let c containers: [{name: c, image: i}]
let up status: {allocatable: {cpu: 4, pods: 99}, conditions: [{type: Ready, status: "True"}]}
let once accessModes: [ReadWriteOnce]
let disk capacity: {storage: 2Gi}, csi: {driver: d.io, volumeHandle: h}
let gig resources: {requests: {storage: 1Gi}}
let claim POST persistentvolumeclaims {metadata: {name: d}, spec: {$once, $gig
let d persistentvolumeclaims/d
let bound GET $d -> 200 {status: {phase: Bound}}
let uses $c, volumes: [{name: d, persistentVolumeClaim: {claimName: d}}]
let attaches annotations: {volumes.kubernetes.io/controller-managed-attach-detach: "true"}
let placed {spec: {nodeName: n1}}
POST nodes {metadata: {name: n1, labels: {rack: a}}, $up}
POST csidrivers {metadata: {name: d.io}, spec: {attachRequired: false}}

## A PVC binds to the smallest matching PV, which is released when the PVC is deleted
POST persistentvolumes {metadata: {name: big}, spec: {$once, capacity: {storage: 9Gi}, hostPath: {path: /a}, storageClassName: $ns}}
POST persistentvolumes {metadata: {name: $ns}, spec: {$once, $disk, storageClassName: $ns}}
soon GET persistentvolumes/$ns -> 200 {status: {phase: Available}}
$claim, storageClassName: $ns}}
soon GET $d -> 200 {spec: {volumeName: $ns}, status: {capacity: {storage: 2Gi}}}
DELETE $d
soon GET persistentvolumes/$ns -> 200 {status: {phase: Released}}
PATCH persistentvolumes/$ns {spec: {claimRef: null}}
soon GET persistentvolumes/$ns -> 200 {status: {phase: Available}}

## A PV pre-bound to a PVC binds regardless of StorageClass
POST persistentvolumes {metadata: {name: $ns}, spec: {$once, $disk, claimRef: {namespace: $ns, name: d}}}
$claim, storageClassName: $ns}}
soon $bound

## A PV and a PVC that reference each other bind without matching checks
POST persistentvolumes {metadata: {name: $ns}, spec: {$once, $disk, claimRef: {namespace: $ns, name: d}}}
$claim, storageClassName: $ns, volumeName: $ns}}
soon $bound

## Binding sets the PVC's currentVolumeAttributesClassName from the PV
POST persistentvolumes {metadata: {name: $ns}, spec: {$once, $disk, storageClassName: $ns, volumeAttributesClassName: fast}}
$claim, storageClassName: $ns, volumeAttributesClassName: fast}}
soon $bound
GET $d -> 200 {status: {currentVolumeAttributesClassName: fast}}

## The PV controller leaves deletion of a released CSI volume to the driver
POST persistentvolumes {metadata: {name: $ns},
  spec: {$once, $disk, persistentVolumeReclaimPolicy: Delete, claimRef: {namespace: $ns, name: d, uid: gone}}}
soon GET persistentvolumes/$ns -> 200 {status: {phase: "!~Pending"}}
still GET persistentvolumes/$ns -> 200 {status: {phase: Released}}

## Expansion of a CSI PVC waits for the external resizer or the node
POST storageclasses {metadata: {name: $ns}, provisioner: d.io, allowVolumeExpansion: true}
$claim, storageClassName: $ns}}
soon GET $d -> 200 {metadata: {annotations: {volume.kubernetes.io/storage-provisioner: d.io}}}
POST persistentvolumes {metadata: {name: $ns}, spec: {$once, $disk, storageClassName: $ns}}
soon $bound
soon PATCH $d {spec: {resources: {requests: {storage: 3Gi}}}}
soon GET events -> 200 "~ExternalExpanding"
PATCH persistentvolumes/$ns {spec: {capacity: {storage: 3Gi}}}
still GET $d -> 200 {status: {capacity: {storage: 2Gi}}}

## A local-path volume is provisioned for its first consumer and can be expanded
PATCH nodes/n1 {metadata: {labels: {kubernetes.io/hostname: n1}}}
$claim}}
POST pods {metadata: {name: a}, spec: {$uses}}
soon GET pods/a -> 200 $placed
soon PATCH $d {spec: {resources: {requests: {storage: 3Gi}}}}
soon GET $d -> 200 {status: {capacity: {storage: 3Gi}}}

## An in-use volume attaches to another node only after the first is tainted out-of-service
POST nodes {metadata: {name: m1, $attaches}, status: {volumesInUse: [kubernetes.io/csi/e.io^h]}}
POST nodes {metadata: {name: m2, $attaches}, spec: {unschedulable: true}, $up}
POST persistentvolumes {metadata: {name: $ns}, spec: {$once, capacity: {storage: 1Gi}, csi: {driver: e.io, volumeHandle: h}}}
$claim, storageClassName: "", volumeName: $ns}}
POST pods {metadata: {name: a}, spec: {nodeName: m1, $uses}}
soon GET volumeattachments -> 200 {items: [{metadata: {name: "=>name"}, spec: {attacher: e.io, nodeName: m1}}]}
PATCH volumeattachments/$name/status {status: {attached: true}}
soon GET nodes/m1 -> 200 {status: {volumesAttached: [{name: kubernetes.io/csi/e.io^h}]}}
DELETE pods/a?gracePeriodSeconds=0
POST pods {metadata: {name: b}, spec: {nodeName: m2, $uses}}
soon GET events -> 200 "~FailedAttachVolume"
PATCH nodes/m1 {spec: {taints: [{key: node.kubernetes.io/out-of-service, effect: NoExecute}]}}
soon GET volumeattachments -> 200 {items: [{spec: {nodeName: m2}}]}

## A ReadWriteOncePod PVC is used by one pod at a time
POST persistentvolumes {metadata: {name: $ns}, spec: {accessModes: [ReadWriteOncePod], $disk}}
POST persistentvolumeclaims {metadata: {name: d}, spec: {accessModes: [ReadWriteOncePod], $gig, storageClassName: ""}}
POST pods {metadata: {name: a}, spec: {nodeName: n1, $uses}}
soon $bound
POST pods {metadata: {name: b}, spec: {$uses}}
soon GET pods/b -> 200 {status: "~ReadWriteOncePod"}
DELETE pods/a?gracePeriodSeconds=0
soon GET pods/b -> 200 $placed

## A node without zone labels accepts volumes from any zone
POST persistentvolumes {metadata: {name: $ns, labels: {topology.kubernetes.io/zone: z}}, spec: {$once, $disk, storageClassName: $ns}}
$claim, storageClassName: $ns}}
POST pods {metadata: {name: a}, spec: {$uses}}
soon GET pods/a -> 200 $placed

## A generic ephemeral volume does not use a PVC that the pod does not own
POST persistentvolumeclaims {metadata: {name: a-d}, spec: {$once, $gig}}
POST pods {metadata: {name: a}, spec: {$c, volumes: [{name: d, ephemeral: {volumeClaimTemplate: {spec: {$once, $gig}}}}]}}
soon GET pods/a -> 200 {status: "~was not created for pod"}

## The scheduler keeps two writers of one iSCSI target off the same node
let uses $c, volumes: [{name: d, iscsi: {targetPortal: 10.0.0.1, iqn: "iqn.2020-01.io.d:a", lun: 0}}]
POST pods {metadata: {name: a}, spec: {nodeName: n1, $uses}}
POST pods {metadata: {name: b}, spec: {$uses}}
soon GET pods/b -> 200 {status: "~1 node(s) had no available disk"}
DELETE pods/a?gracePeriodSeconds=0
soon GET pods/b -> 200 $placed

## Pods on one node can share an RBD image only read-only
let uses $c, volumes: [{name: d, rbd: {monitors: [m], image: i
POST pods {metadata: {name: a}, spec: {nodeName: n1, $uses, readOnly: true}}]}}
POST pods {metadata: {name: b}, spec: {$uses, readOnly: true}}]}}
soon GET pods/b -> 200 $placed
POST pods {metadata: {name: c}, spec: {$uses}}]}}
soon GET pods/c -> 200 {status: "~1 node(s) had no available disk"}

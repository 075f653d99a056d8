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

## A claim gets the smallest volume that fits, which is released after it
POST persistentvolumes {metadata: {name: big}, spec: {$once, capacity: {storage: 9Gi}, hostPath: {path: /a}, storageClassName: $ns}}
POST persistentvolumes {metadata: {name: $ns}, spec: {$once, $disk, storageClassName: $ns}}
soon GET persistentvolumes/$ns -> 200 {status: {phase: Available}}
$claim, storageClassName: $ns}}
soon GET $d -> 200 {spec: {volumeName: $ns}, status: {capacity: {storage: 2Gi}}}
DELETE $d
soon GET persistentvolumes/$ns -> 200 {status: {phase: Released}}
PATCH persistentvolumes/$ns {spec: {claimRef: null}}
soon GET persistentvolumes/$ns -> 200 {status: {phase: Available}}

## A volume reserved for a claim is bound whatever its class
POST persistentvolumes {metadata: {name: $ns}, spec: {$once, $disk, claimRef: {namespace: $ns, name: d}}}
$claim, storageClassName: $ns}}
soon $bound

## A volume and a claim that name each other are bound unchecked
POST persistentvolumes {metadata: {name: $ns}, spec: {$once, $disk, claimRef: {namespace: $ns, name: d}}}
$claim, storageClassName: $ns, volumeName: $ns}}
soon $bound

## A claim is bound with the attributes class of its volume
POST persistentvolumes {metadata: {name: $ns}, spec: {$once, $disk, storageClassName: $ns, volumeAttributesClassName: fast}}
$claim, storageClassName: $ns, volumeAttributesClassName: fast}}
soon $bound
GET $d -> 200 {status: {currentVolumeAttributesClassName: fast}}

## Deleting a released CSI volume is left to its driver
POST persistentvolumes {metadata: {name: $ns},
  spec: {$once, $disk, persistentVolumeReclaimPolicy: Delete, claimRef: {namespace: $ns, name: d, uid: gone}}}
soon GET persistentvolumes/$ns -> 200 {status: {phase: "!~Pending"}}
still GET persistentvolumes/$ns -> 200 {status: {phase: Released}}

## A CSI claim has not grown until its resizer or its node says so
POST storageclasses {metadata: {name: $ns}, provisioner: d.io, allowVolumeExpansion: true}
$claim, storageClassName: $ns}}
soon GET $d -> 200 {metadata: {annotations: {volume.kubernetes.io/storage-provisioner: d.io}}}
POST persistentvolumes {metadata: {name: $ns}, spec: {$once, $disk, storageClassName: $ns}}
soon $bound
soon PATCH $d {spec: {resources: {requests: {storage: 3Gi}}}}
soon GET events -> 200 "~ExternalExpanding"
PATCH persistentvolumes/$ns {spec: {capacity: {storage: 3Gi}}}
still GET $d -> 200 {status: {capacity: {storage: 2Gi}}}

## A local volume is made for its first consumer, and grows
PATCH nodes/n1 {metadata: {labels: {kubernetes.io/hostname: n1}}}
$claim}}
POST pods {metadata: {name: a}, spec: {$uses}}
soon GET pods/a -> 200 $placed
soon PATCH $d {spec: {resources: {requests: {storage: 3Gi}}}}
soon GET $d -> 200 {status: {capacity: {storage: 3Gi}}}

## A volume in use moves to another node only when the first is out of service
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

## A ReadWriteOncePod claim has one pod at a time
POST persistentvolumes {metadata: {name: $ns}, spec: {accessModes: [ReadWriteOncePod], $disk}}
POST persistentvolumeclaims {metadata: {name: d}, spec: {accessModes: [ReadWriteOncePod], $gig, storageClassName: ""}}
POST pods {metadata: {name: a}, spec: {nodeName: n1, $uses}}
soon $bound
POST pods {metadata: {name: b}, spec: {$uses}}
soon GET pods/b -> 200 {status: "~ReadWriteOncePod"}
DELETE pods/a?gracePeriodSeconds=0
soon GET pods/b -> 200 $placed

## A node in no zone takes volumes of any
POST persistentvolumes {metadata: {name: $ns, labels: {topology.kubernetes.io/zone: z}}, spec: {$once, $disk, storageClassName: $ns}}
$claim, storageClassName: $ns}}
POST pods {metadata: {name: a}, spec: {$uses}}
soon GET pods/a -> 200 $placed

## An ephemeral volume is never somebody else's claim
POST persistentvolumeclaims {metadata: {name: a-d}, spec: {$once, $gig}}
POST pods {metadata: {name: a}, spec: {$c, volumes: [{name: d, ephemeral: {volumeClaimTemplate: {spec: {$once, $gig}}}}]}}
soon GET pods/a -> 200 {status: "~was not created for pod"}

## Two pods of a node do not write to one iSCSI target
let uses $c, volumes: [{name: d, iscsi: {targetPortal: 10.0.0.1, iqn: "iqn.2020-01.io.d:a", lun: 0}}]
POST pods {metadata: {name: a}, spec: {nodeName: n1, $uses}}
POST pods {metadata: {name: b}, spec: {$uses}}
soon GET pods/b -> 200 {status: "~1 node(s) had no available disk"}
DELETE pods/a?gracePeriodSeconds=0
soon GET pods/b -> 200 $placed

## Only readers share an RBD image on a node
let uses $c, volumes: [{name: d, rbd: {monitors: [m], image: i
POST pods {metadata: {name: a}, spec: {nodeName: n1, $uses, readOnly: true}}]}}
POST pods {metadata: {name: b}, spec: {$uses, readOnly: true}}]}}
soon GET pods/b -> 200 $placed
POST pods {metadata: {name: c}, spec: {$uses}}]}}
soon GET pods/c -> 200 {status: "~1 node(s) had no available disk"}

let c containers: [{name: c, image: i}]
let up status: {allocatable: {cpu: 4, pods: 99, r.io/a: 1}, conditions: [{type: Ready, status: "True"}]}
let waits volumeBindingMode: WaitForFirstConsumer
let static provisioner: kubernetes.io/no-provisioner, $waits
let once accessModes: [ReadWriteOnce]
let gig $once, resources: {requests: {storage: 1Gi}}
let disk $once, capacity: {storage: 1Gi}, hostPath: {path: /d}
let there nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: zone, operator: In, values: [b]}]}]}}
let uses $c, volumes: [{name: d, persistentVolumeClaim: {claimName: d}}]
let placed {spec: {nodeName: "=>node"}}
let selected volume.kubernetes.io/selected-node
let slice nodeName: n2, pool: {name: p, resourceSliceCount: 1}, devices: [{name: d}]
let shuns affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: zone, labelSelector: {}}]}}
POST priorityclasses {metadata: {name: high}, value: 9}
POST nodes {metadata: {name: n1, labels: {zone: a}}, $up}
POST nodes {metadata: {name: n2, labels: {zone: b}}, $up}
soon GET nodes -> 200 "!~not-ready"
soon POST pods?dryRun=All {metadata: {name: a}, spec: {priorityClassName: high, $c}}

## Volume binding skips a PV released by an earlier PVC of the same name
POST storageclasses {metadata: {name: $ns}, $static}
POST persistentvolumes {metadata: {name: $ns-old}, spec: {$disk, storageClassName: $ns, claimRef: {namespace: $ns, name: d, uid: u}}}
POST persistentvolumes {metadata: {name: $ns}, spec: {$disk, storageClassName: $ns}}
POST persistentvolumeclaims {metadata: {name: d}, spec: {$gig, storageClassName: $ns}}
POST pods {metadata: {name: a}, spec: {$uses}}
soon GET pods/a -> 200 $placed

## A PVC whose volumeName does not exist binds to no other PV
POST storageclasses {metadata: {name: $ns}, $static}
POST persistentvolumes {metadata: {name: $ns}, spec: {$disk, storageClassName: $ns}}
POST persistentvolumeclaims {metadata: {name: d}, spec: {$gig, storageClassName: $ns, volumeName: missing}}
POST pods {metadata: {name: a}, spec: {$uses}}
soon GET pods/a -> 200 {status: "~unbound immediate"}

## WaitForFirstConsumer applies to a class set by the beta annotation
POST storageclasses {metadata: {name: $ns}, provisioner: a.io, $waits}
POST persistentvolumeclaims {metadata: {name: d, annotations: {volume.beta.kubernetes.io/storage-class: $ns}}, spec: {$gig}}
POST pods {metadata: {name: a}, spec: {$uses}}
soon GET persistentvolumeclaims/d -> 200 {metadata: {annotations: {$selected: "=>node"}}}

## The pod is rescheduled when the provisioner removes the selected-node annotation
POST storageclasses {metadata: {name: $ns}, provisioner: a.io, $waits}
POST persistentvolumeclaims {metadata: {name: d}, spec: {$gig, storageClassName: $ns}}
POST pods {metadata: {name: a}, spec: {$uses}}
soon GET persistentvolumeclaims/d -> 200 {metadata: {annotations: {$selected: "=>node"}}}
PATCH persistentvolumeclaims/d {metadata: {annotations: {$selected: null}}}
soon GET persistentvolumeclaims/d -> 200 {metadata: {annotations: {$selected: "=>node"}}}

## A pod is not bound to a node that violates the provisioned PV's node affinity
POST storageclasses {metadata: {name: $ns}, provisioner: a.io, $waits}
POST persistentvolumeclaims {metadata: {name: d}, spec: {$gig, storageClassName: $ns}} -> 201 {metadata: {uid: "=>uid"}}
POST pods {metadata: {name: a}, spec: {nodeSelector: {zone: a}, $uses}}
soon GET persistentvolumeclaims/d -> 200 {metadata: {annotations: {$selected: n1}}}
POST persistentvolumes {metadata: {name: $ns}, spec: {$disk, $there, storageClassName: $ns, claimRef: {namespace: $ns, name: d, uid: $uid}}}
soon GET pods/a -> 200 {spec: {nodeName: null}, status: "~node affinity"}

## A DRA device is reallocated when the pod using it terminates
POST deviceclasses {metadata: {name: a}, spec: {selectors: [{cel: {expression: 'device.driver == "a.io"'}}]}}
POST resourceslices {metadata: {name: a}, spec: {driver: a.io, $slice}}
POST resourceclaimtemplates {metadata: {name: t}, spec: {spec: {devices: {requests: [{name: r, exactly: {deviceClassName: a}}]}}}}
let wants $c, resourceClaims: [{name: r, resourceClaimTemplateName: t}]
POST pods {metadata: {name: a}, spec: {$wants}}
soon GET pods/a -> 200 $placed
POST pods {metadata: {name: b}, spec: {$wants}}
soon GET pods/b -> 200 {status: "~cannot allocate all claims"}
PATCH pods/a/status {status: {phase: Succeeded}}
soon GET resourceclaims -> 200 {items: [{status: {reservedFor: [{name: b}]}}]}

## Pods share a ResourceClaim, which is deallocated after the last one is deleted
POST deviceclasses {metadata: {name: b}, spec: {selectors: [{cel: {expression: 'device.driver == "b.io"'}}]}}
POST resourceslices {metadata: {name: b}, spec: {driver: b.io, $slice}}
let wants $c, resourceClaims: [{name: r, resourceClaimName: r}]
POST pods {metadata: {name: a}, spec: {$wants}}
POST pods {metadata: {name: b}, spec: {$wants}}
POST resourceclaims {metadata: {name: r}, spec: {devices: {requests: [{name: r, exactly: {deviceClassName: b}}]}}}
soon GET pods -> 200 {items: [$placed, $placed]}
soon GET resourceclaims/r -> 200 {status: {reservedFor: [{}, {}]}}
DELETE pods?gracePeriodSeconds=0
soon GET resourceclaims/r -> 200 {metadata: {finalizers: []}, status: {allocation: null}}

## A pod preempts a pod that violates its anti-affinity
POST pods {metadata: {name: a}, spec: {nodeName: n1, terminationGracePeriodSeconds: 0, $c}}
POST pods {metadata: {name: b}, spec: {nodeSelector: {zone: a}, priorityClassName: high, $c, $shuns}}
soon GET pods -> 200 {items: [{metadata: {name: b}, spec: {nodeName: n1}}]}

## A preemptor is nominated for another node when its nominated node stops matching
let one containers: [{name: c, image: i, resources: {limits: {r.io/a: 1}}}]
PATCH nodes/n1 {metadata: {labels: {open: a}}}
POST pods {metadata: {name: a}, spec: {nodeName: n1, $one}}
POST pods {metadata: {name: b}, spec: {nodeName: n2, $one}}
POST pods {metadata: {name: c}, spec: {nodeSelector: {open: a}, priorityClassName: high, $one}}
soon GET pods -> 200 {items: [{metadata: {deletionTimestamp: "=>at"}}, {}, {status: {nominatedNodeName: n1}}]}
PATCH nodes/n1 {metadata: {labels: {open: null}}}
PATCH nodes/n2 {metadata: {labels: {open: a}}}
soon GET pods/c -> 200 {status: {nominatedNodeName: n2}}

## ResourceQuota counts the maximum number of devices a ResourceClaim can allocate
POST resourcequotas {metadata: {name: x}, spec: {hard: {g.deviceclass.resource.k8s.io/devices: 40}}}
soon GET resourcequotas/x -> 200 {status: {used: {}}}
POST resourceclaims {metadata: {name: a}, spec: {devices: {requests: [{name: a, exactly: {deviceClassName: g, allocationMode: All}},
  {name: b, firstAvailable: [{name: a, deviceClassName: g, count: 3}, {name: b, deviceClassName: g}]}]}}}
still GET resourcequotas/x -> 200 {status: {used: {g.deviceclass.resource.k8s.io/devices: "35"}}}

## A DeviceClass backs an extended resource, and containers reuse an init container's device
# Enabled by default since Kubernetes 1.36.
let gpu image: i, resources: {limits: {c.io/gpu: 1}}
POST resourceslices {metadata: {name: c}, spec: {driver: c.io, $slice}}
POST pods {metadata: {name: a}, spec: {initContainers: [{name: i, $gpu}], containers: [{name: c, $gpu}]}}
POST deviceclasses {metadata: {name: c}, spec: {extendedResourceName: c.io/gpu, selectors: [{cel: {expression: 'device.driver == "c.io"'}}]}}
soon GET pods/a -> 200 {spec: {nodeName: n2}, status: {extendedResourceClaimStatus: {requestMappings: [{}, {}]}}}
POST pods {metadata: {name: b}, spec: {containers: [{name: c, image: i, resources: {limits: {deviceclass.resource.kubernetes.io/c: 1}}}]}}
soon GET pods/b -> 200 {status: "~cannot allocate all claims"}
PATCH pods/a/status {status: {phase: Succeeded}}
soon GET resourceclaims -> 200 {items: [{status: {reservedFor: [{name: b}]}}, "..."]}

## Anti-affinity accounts for pods that are waiting for volume provisioning
POST storageclasses {metadata: {name: $ns}, provisioner: a.io/slow, $waits}
POST persistentvolumeclaims {metadata: {name: d}, spec: {$gig, storageClassName: $ns}}
POST persistentvolumeclaims {metadata: {name: e}, spec: {$gig, storageClassName: $ns}}
POST pods {metadata: {name: a}, spec: {$uses, $shuns}}
soon GET persistentvolumeclaims/d -> 200 {metadata: {annotations: {$selected: "=>first"}}}
POST pods {metadata: {name: b}, spec: {$c, volumes: [{name: d, persistentVolumeClaim: {claimName: e}}], $shuns}}
soon GET persistentvolumeclaims/e -> 200 {metadata: {annotations: {$selected: ["=>second", "!~$first", "..."]}}}

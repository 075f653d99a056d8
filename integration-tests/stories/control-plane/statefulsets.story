let c containers: [{name: c, image: i}]
let running {status: {phase: Running, conditions: [{type: Ready, status: "True"}]}}
let x selector: {matchLabels: {app: x}}, template: {metadata: {labels: {app: x, v: a}}, spec: {$c}}
let next {spec: {template: {metadata: {labels: {v: b}}}}}
let set POST statefulsets {metadata: {name: x}, spec: {serviceName: s, $x
let claims volumeClaimTemplates: [{metadata: {name: d}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]
let a {metadata: {labels: {v: a}}}
let b {metadata: {labels: {v: b}}}

## A StatefulSet creates pods in order from the start ordinal
$set, replicas: 2, ordinals: {start: 5}}}
soon GET pods/x-5 -> 200 {metadata: {labels: {apps.kubernetes.io/pod-index: "5"}}, spec: {hostname: x-5, subdomain: s}}
still GET pods -> 200 {items: [{}]}
PATCH pods/x-5/status $running
soon PATCH pods/x-6/status $running
PATCH statefulsets/x {spec: {ordinals: {start: 6}}}
soon PATCH pods/x-7/status $running
soon GET pods/x-5 -> 404

## A pod recreated below the partition uses the old template
$set, replicas: 2, updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 1}}}}
soon PATCH pods/x-0/status $running
soon PATCH pods/x-1/status $running
PATCH statefulsets/x $next
soon GET pods -> 200 {items: [$a, $b]}
DELETE pods/x-0
soon GET pods -> 200 {items: [$a, $b]}
soon GET statefulsets/x -> 200 {status: {currentReplicas: 1, updatedReplicas: 1}}

## A rolling update replaces maxUnavailable pods at once, rounding a percentage down
$set, replicas: 3, podManagementPolicy: Parallel, updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 70%}}}}
soon PATCH pods/x-2/status $running
soon PATCH pods/x-1/status $running
soon PATCH pods/x-0/status $running
soon GET statefulsets/x -> 200 {status: {availableReplicas: 3}}
PATCH statefulsets/x $next
soon GET pods -> 200 {items: [{}, $b, $b]}
still GET pods/x-0 -> 200 $a

## OnDelete updates a pod only when it is recreated
$set, updateStrategy: {type: OnDelete}}}
soon PATCH pods/x-0/status $running
PATCH statefulsets/x $next
soon GET statefulsets/x -> 200 {status: {observedGeneration: 2}}
still GET pods/x-0 -> 200 $a
PATCH pods/x-0/status {status: {phase: Failed}}
soon GET pods/x-0 -> 200 $b

## whenScaled Delete removes only the PVCs of scaled-down pods
$set, replicas: 2, $claims, persistentVolumeClaimRetentionPolicy: {whenScaled: Delete}}}
soon PATCH pods/x-0/status $running
soon GET pods/x-1 -> 200 {spec: {volumes: [{persistentVolumeClaim: {claimName: d-x-1}}, "..."]}}
PATCH statefulsets/x/scale {spec: {replicas: 1}}
soon GET persistentvolumeclaims/d-x-1 -> 404
DELETE statefulsets/x
still GET persistentvolumeclaims/d-x-0 -> 200 {metadata: {deletionTimestamp: null}}

## whenDeleted Delete makes the StatefulSet the controller of its PVCs
$set, $claims, persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}}}
soon GET persistentvolumeclaims/d-x-0 -> 200 {metadata: {ownerReferences: [{kind: StatefulSet}]}}
GET persistentvolumeclaims/d-x-0 -> 200 {metadata: {ownerReferences: [{controller: true, blockOwnerDeletion: true}]}}
DELETE statefulsets/x
soon GET persistentvolumeclaims/d-x-0 -> 404

## The StatefulSet controller retries a PVC rejected by a quota
POST resourcequotas {metadata: {name: q}, spec: {hard: {persistentvolumeclaims: 0}}}
soon GET resourcequotas/q -> 200 {status: {used: {persistentvolumeclaims: "0"}}}
$set, $claims}}
soon GET events -> 200 "~exceeded quota"
DELETE resourcequotas/q
soon GET persistentvolumeclaims/d-x-0
soon GET pods/x-0

## The StatefulSet controller recreates a pending pod's missing PVC
$set, $claims}}
soon GET pods/x-0
soon DELETE persistentvolumeclaims/d-x-0 -> 200 {metadata: {uid: "=>uid"}}
soon GET persistentvolumeclaims -> 200 "!~$uid"
PATCH pods/x-0 {metadata: {labels: {look: again}}}
soon GET persistentvolumeclaims/d-x-0

## The StatefulSet controller restores the pod-name label
$set}}
soon PATCH pods/x-0/status $running
PATCH pods/x-0 {metadata: {labels: {statefulset.kubernetes.io/pod-name: null}}}
soon GET pods/x-0 -> 200 {metadata: {labels: {statefulset.kubernetes.io/pod-name: x-0}}}

## A recreated StatefulSet adopts pods and ControllerRevisions without a restart
$set}}
soon PATCH pods/x-0/status $running -> 200 {metadata: {uid: "=>uid"}}
DELETE statefulsets/x?propagationPolicy=Orphan
soon $set}}
soon GET statefulsets/x -> 200 {status: {updatedReplicas: 1}}
still GET pods/x-0 -> 200 {metadata: {uid: $uid}}
soon GET controllerrevisions -> 200 {items: [{metadata: {ownerReferences: [{name: x}]}}]}

let n1 as system:node:n1,system:nodes
let n2 as system:node:n2,system:nodes
let pod containers: [{name: c, image: i}]
let own POST pods {metadata: {name: a}, spec: {nodeName: n1, $pod}} -> 201 {metadata: {uid: "=>uid"}}
let claim {metadata: {name: a}, spec: {storageClassName: "", accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
let token POST serviceaccounts/default/token
$n1 POST nodes {metadata: {name: n1}} -> 201 {metadata: {uid: "=>node"}, spec: {taints: [{key: node.kubernetes.io/not-ready}]}}
$n2 POST nodes {metadata: {name: n2}}

## A node can read Secrets and ConfigMaps only while its pods reference them
POST pods {metadata: {name: a}, spec: {nodeName: n1, $pod, imagePullSecrets: [{name: a}], volumes: [{name: v, configMap: {name: b}}]}}
POST secrets {metadata: {name: a}}
soon $n1 GET secrets/a
$n1 GET configmaps?fieldSelector=metadata.name=b
$n1 GET secrets/b -> 403
$n1 GET secrets -> 403
$n1 DELETE secrets/a -> 403
$n2 GET secrets/a -> 403
as system:node:n1 GET secrets/a -> 403
$n1 DELETE pods/a?gracePeriodSeconds=0
soon $n1 GET secrets/a -> 403

## A node can label its own Node but cannot set restricted labels or taints, or modify other Nodes
$n1 PATCH nodes/n1 {metadata: {labels: {a.io/b: c, topology.kubernetes.io/zone: z}}}
$n1 PATCH nodes/n1/status {metadata: {labels: {node-restriction.kubernetes.io/a: b}}} -> 403
$n1 PATCH nodes/n1 {spec: {taints: [{key: a, effect: NoSchedule}]}} -> 403
$n1 PATCH nodes/n2/status {status: {capacity: {cpu: "1"}}} -> 403
$n1 POST nodes {metadata: {name: n3}} -> 403
$n1 DELETE nodes/n1?dryRun=All -> 403

## A node can write only its own Lease and CSINode
let leases /apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases
$n1 POST $leases {metadata: {name: n1}}
$n1 POST $leases {metadata: {name: n2}} -> 403
$n2 DELETE $leases/n1 -> 403
$n1 POST leases {metadata: {name: n1}} -> 403
$n1 POST csinodes {metadata: {name: n1}, spec: {drivers: []}}
$n1 POST csinodes {metadata: {name: n2}, spec: {drivers: []}} -> 403

## A node can update status and delete only for its own pods
$own
$n1 PATCH pods/a/status {status: {phase: Running}}
$n1 PATCH pods/a/status {metadata: {labels: {a: b}}} -> 403
$n1 PATCH pods/a {metadata: {annotations: {a: b}}} -> 403
$n2 PATCH pods/a/status {status: {phase: Failed}} -> 403
$n2 DELETE pods/a -> 403

## A node can evict only its own pods
$own
PATCH pods/a/status {status: {phase: Running}}
let evict POST pods/a/eviction {apiVersion: policy/v1, kind: Eviction, metadata: {name: a}}
$n2 $evict -> 403
GET pods/a -> 200 {status: "!~DisruptionTarget"}
$n1 $evict

## A node can create only mirror pods that reference no API objects
let mirror metadata: {name: a, annotations: {kubernetes.io/config.mirror: x},
  ownerReferences: [{apiVersion: v1, kind: Node, name: n1, uid: $node, controller: true}]}
$n1 POST pods {metadata: {name: a}, spec: {nodeName: n1, $pod}} -> 403
$n1 POST pods {$mirror, spec: {nodeName: n2, $pod}} -> 403
$n1 POST pods {$mirror, spec: {nodeName: n1, $pod, imagePullSecrets: [{name: a}]}} -> 403
$n1 POST pods {$mirror, spec: {nodeName: n1, $pod}} -> 201 {spec: {serviceAccountName: null, volumes: []}}

## A node can request tokens only for its own pods
$own
let bound {spec: {boundObjectRef: {apiVersion: v1, kind: Pod, name: a, uid: $uid}}}
soon $n1 $token $bound
$n1 $token {spec: {}} -> 403
POST pods {metadata: {name: b}, spec: {nodeName: n2, $pod}}
soon $n2 $token $bound -> 403 {message: "~different node"}

## A node can request tokens only for audiences in the pod spec
POST pods {metadata: {name: a}, spec: {nodeName: n1, $pod,
  volumes: [{name: v, projected: {sources: [{serviceAccountToken: {path: t, audience: vault}}]}}]}} -> 201 {metadata: {uid: "=>uid"}}
let bound boundObjectRef: {apiVersion: v1, kind: Pod, name: a, uid: $uid}
soon $n1 $token {spec: {$bound, audiences: [vault]}}
$n1 $token {spec: {$bound, audiences: [bank]}} -> 403

## A node can read only its own pods
$own
soon $n1 GET pods/a
$n1 GET pods?fieldSelector=spec.nodeName=n1
$n2 GET pods/a -> 403
$n2 GET pods -> 403

## A node cannot read other Nodes
$n1 GET nodes/n1
$n1 GET nodes/n2 -> 403

## A node can update the status capacity only of PVCs that its pods use
POST persistentvolumeclaims $claim
POST pods {metadata: {name: a}, spec: {nodeName: n1, $pod, volumes: [{name: v, persistentVolumeClaim: {claimName: a}}]}}
soon $n1 PATCH persistentvolumeclaims/a/status {status: {capacity: {storage: 2Gi}}}
$n1 PATCH persistentvolumeclaims/a/status {status: {phase: Lost}} -> 403
$n2 PATCH persistentvolumeclaims/a/status {status: {capacity: {storage: 3Gi}}} -> 403

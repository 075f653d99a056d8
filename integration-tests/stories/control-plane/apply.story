let a metadata: {name: a}
let map apiVersion: v1, kind: ConfigMap
let pod apiVersion: v1, kind: Pod
let c name: c, image: i
let m fieldManager=m
let rc replicas: 0, template: {metadata: {labels: {a: b}}, spec: {containers: [{$c}]}}
let scale apiVersion: autoscaling/v1, kind: Scale
let service apiVersion: v1, kind: Service, $a

## Server-side apply removes a shared field when its last manager drops it
APPLY configmaps/a?$m {$map, $a, data: {a: b}}
APPLY configmaps/a?fieldManager=o {$map, $a, data: {a: b}}
APPLY configmaps/a?$m {$map, $a, data: {a: c}} -> 409
APPLY configmaps/a?$m {$map, $a} -> 200 {data: {a: b}}
APPLY configmaps/a?fieldManager=o {$map, $a} -> 200 {data: null}

## Server-side apply removes a list item even if another manager set fields in it
APPLY services/a?$m {$service, spec: {ports: [{name: a, port: 1}, {name: b, port: 2}]}}
STRATEGIC services/a {spec: {ports: [{port: 2, targetPort: 3}]}}
APPLY services/a?$m {$service, spec: {ports: [{name: a, port: 1}]}} -> 200 {spec: {ports: [{port: 1}]}}

## Server-side apply stores quantities and timestamps in canonical form
let apply APPLY limitranges/a?$m {apiVersion: v1, kind: LimitRange, $a, spec: {limits: [{type: Pod, max: {cpu: 0.5, memory: 1024Mi}}]}}
$apply -> 201 {metadata: {resourceVersion: "=>rv"}, spec: {limits: [{max: {cpu: 500m, memory: 1Gi}}]}}
$apply -> 200 {metadata: {resourceVersion: "$rv"}}
APPLY events/a?$m {apiVersion: v1, kind: Event, $a, involvedObject: {namespace: $ns}, lastTimestamp: "2026-01-01T01:00:00+01:00"}
  -> 201 {lastTimestamp: "2026-01-01T00:00:00Z"}

## Server-side apply rejects byte fields that are not base64
APPLY secrets/a?$m {apiVersion: v1, kind: Secret, $a, data: {a: "!"}} -> 500

## Server-side apply defaults empty values
APPLY pods/a?$m {$pod, $a, spec: {dnsPolicy: "", hostPID: false, volumes: null, containers: [{$c, env: [], resources: null}]}}
  -> 201 {spec: {dnsPolicy: ClusterFirst, hostPID: null, containers: [{env: null, resources: {}}]}}

## Create through apply or update ignores resourceVersion
APPLY configmaps/a?$m {$map, metadata: {name: a, resourceVersion: "1"}} -> 201
PUT leases/a {metadata: {name: a, resourceVersion: "1"}} -> 201

## resourceVersion 0 is treated as unset on writes
POST configmaps {metadata: {name: a, resourceVersion: "0"}}
PUT configmaps/a {metadata: {name: a, resourceVersion: "0"}, data: {a: b}}

## Applying the scale subresource checks resourceVersion
POST replicationcontrollers {$a, spec: {$rc}}
APPLY replicationcontrollers/a/scale?$m&force=true {$scale, metadata: {name: a, resourceVersion: "1"}, spec: {replicas: 1}} -> 409

## Updating the scale subresource checks the UID
POST replicationcontrollers {$a, spec: {$rc}}
PUT replicationcontrollers/a/scale {$scale, metadata: {name: a, uid: other}, spec: {replicas: 1}} -> 409

## One empty entry resets managedFields, and the next apply conflicts with before-first-apply
APPLY configmaps/a?$m {$map, $a, data: {a: b}}
PATCH configmaps/a {metadata: {managedFields: [{}]}} -> 200 {metadata: {managedFields: null}}
APPLY configmaps/a?$m {$map, $a, data: {a: c}} -> 409 {message: "~before-first-apply"}

## Editing managedFields transfers ownership from an Update manager to an Apply manager
POST configmaps?$m {$a, data: {a: b, c: d}}
JSONPATCH configmaps/a [{op: replace, path: /metadata/managedFields/0/operation, value: Apply}]
APPLY configmaps/a?$m {$map, $a, data: {a: c}} -> 200 {data: {c: null}}

## A patch deduplicates ownerReferences
let owner {apiVersion: a.io/v1, kind: A, name: a, uid: u, controller: true}
POST configmaps {$a}
PATCH configmaps/a {metadata: {ownerReferences: [$owner, $owner]}} -> 200 {metadata: {ownerReferences: [{}]}}

## The force option is rejected for patches other than apply
POST configmaps {$a}
PATCH configmaps/a?force=true {} -> 422

## A second delete shortens the grace period only if it sets one
POST pods {$a, spec: {nodeName: x, containers: [{$c}]}}
DELETE pods/a?gracePeriodSeconds=100
DELETE pods/a -> 200 {metadata: {deletionGracePeriodSeconds: 100}}
DELETE pods/a?gracePeriodSeconds=50 -> 200 {metadata: {deletionGracePeriodSeconds: 50}}

## A pod with scheduling gates cannot be bound
POST pods {$a, spec: {schedulingGates: [{name: a}], containers: [{$c}]}}
POST pods/a/binding {$a, target: {name: x}} -> 409

## Ephemeral containers can be added only through their subresource and cannot be removed
POST pods {$a, spec: {containers: [{$c}]}}
PATCH pods/a {spec: {ephemeralContainers: [{name: d, image: i}]}} -> 422
APPLY pods/a/ephemeralcontainers?$m {$pod, $a, spec: {ephemeralContainers: [{name: d, image: i}]}} -> 200 {metadata: {generation: 2}}
APPLY pods/a/ephemeralcontainers?$m {$pod, $a} -> 422

## A dry-run Service update returns an allocated cluster IP
POST services {$a, spec: {ports: [{port: 1}], type: ExternalName, externalName: a}}
PATCH services/a?dryRun=All {spec: {type: ClusterIP, externalName: null}} -> 200 {spec: {clusterIP: "=>ip"}}

## Continue tokens and paginated lists at a resourceVersion read a consistent snapshot
POST secrets {$a}
POST secrets {metadata: {name: b}}
GET secrets?limit=1 -> 200 {metadata: {continue: "=>next", resourceVersion: "=>rv", remainingItemCount: 1}}
DELETE secrets/b
GET secrets?continue=$next -> 200 {items: [{metadata: {name: b}}]}
GET secrets?limit=5&resourceVersion=$rv -> 200 {items: [{}, {}]}

## A watch sends DELETED when an object stops matching its selector
POST secrets {metadata: {name: a, labels: {a: b}}} -> 201 {metadata: {resourceVersion: "=>rv"}}
PATCH secrets/a {metadata: {labels: null}}
soon GET secrets?watch=1&timeoutSeconds=1&labelSelector=a&resourceVersion=$rv -> 200 "~DELETED"

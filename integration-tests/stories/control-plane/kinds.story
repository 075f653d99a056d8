let a metadata: {name: a}
let template template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}
let set replicas: 0, selector: {matchLabels: {a: b}}, $template
let scale apiVersion: autoscaling/v1, kind: Scale
let scaled 200 {$scale, spec: {replicas: 1}, status: {selector: a=b}}
let kite apiVersion: a.io/v1, kind: Kite
let timed eventTime: "2026-01-01T00:00:00.000000Z", reportingController: a.io/b, reportingInstance: i, action: A, reason: R, type: Normal
POST customresourcedefinitions {metadata: {name: kites.a.io}, spec: {group: a.io, scope: Namespaced, names: {plural: kites, kind: Kite},
  versions: [{name: v1, served: true, storage: true, additionalPrinterColumns: [{name: Size, type: integer, jsonPath: .spec.size},
  {name: Of, type: string, jsonPath: .status.of, priority: 1}],
  subresources: {status: {}, scale: {specReplicasPath: .spec.size, statusReplicasPath: .status.size, labelSelectorPath: .status.of}},
  schema: {openAPIV3Schema: {type: object, properties: {status: {type: object, properties: {size: {type: integer}, of: {type: string}}},
  spec: {type: object, default: {}, x-kubernetes-validations: [{rule: "!has(self.namespace) || self.part * 2.0 > 3.0"}],
  properties: {size: {type: integer, default: 2, maximum: 5}, namespace: {type: string}, part: {type: number}}}}}}}]}}
soon GET /apis/a.io/v1/kites

## The scale subresource supports update, patch and apply on built-in workloads
POST replicasets {$a, spec: {$set}}
POST statefulsets {$a, spec: {$set}}
POST replicationcontrollers {$a, spec: {replicas: 0, $template}}
PUT replicasets/a/scale {$scale, $a, spec: {replicas: 1}} -> $scaled
STRATEGIC statefulsets/a/scale {spec: {replicas: 1}} -> $scaled
APPLY replicationcontrollers/a/scale?fieldManager=m&force=true {$scale, $a, spec: {replicas: 1}} -> $scaled
GET replicationcontrollers/a -> 200 {metadata: {generation: 2, managedFields: [{manager: m, subresource: scale}, "..."]}}
APPLY replicationcontrollers/a/scale?fieldManager=o {$scale, $a, spec: {replicas: 2}} -> 409
PATCH replicasets/a/scale {spec: {replicas: -1}} -> 422
PUT replicasets/a/scale {$scale, metadata: {name: a, resourceVersion: "1"}} -> 409
PUT replicasets/a/scale {$scale, $a}
GET replicasets/a -> 200 {spec: {replicas: 0}}

## Custom resources support defaulting, pruning, printer columns, and the scale and status subresources
let kites /apis/a.io/v1/namespaces/$ns/kites
POST $kites {$kite, $a, odd: 1, status: {size: 1}} -> 201 {spec: {size: 2}, odd: null, status: null}
TABLE $kites/a -> 200 {columnDefinitions: [{name: Name}, {name: Size}, {priority: 1}], rows: [{cells: [a, 2, null]}]}
PATCH $kites/a/status {metadata: {labels: {a: b}}, spec: {size: 3}, status: {of: a=b}}
  -> 200 {metadata: {generation: 1, labels: null}, spec: {size: 2}}
PATCH $kites/a/status {status: {size: x}} -> 422
PATCH $kites/a/scale {spec: {replicas: 1}} -> $scaled
PATCH $kites/a/scale {spec: {replicas: 6}} -> 422
PATCH $kites/a {spec: {size: null}, status: null} -> 200 {metadata: {generation: 3}, spec: {size: 2}, status: {of: a=b}}
PUT $kites/a/scale {$scale, $a, spec: {replicas: 1}} -> $scaled
PUT $kites/a {$kite, $a} -> 422
STRATEGIC $kites/a {} -> 415
PATCH $kites/a {spec: {namespace: x, part: 1}} -> 422
PATCH $kites/a {spec: {namespace: x, part: 2}}

## New CRD defaults and selectableFields apply to existing objects
let kites /apis/a.io/v1/namespaces/$ns/kites
let add JSONPATCH customresourcedefinitions/kites.a.io [{op: add, path: /spec/versions/0
POST $kites {$kite, $a}
POST $kites {$kite, metadata: {name: b}, spec: {size: 3}}
GET $kites?labelSelector=a
GET $kites?fieldSelector=spec.size=3 -> 400
$add/selectableFields, value: [{jsonPath: .spec.size}]}]
soon GET $kites?fieldSelector=spec.size=3 -> 200 {items: [{metadata: {name: b}}]}
$add/schema/openAPIV3Schema/properties/tail, value: {type: string, default: long}}]
soon GET $kites/a -> 200 {tail: long}
PATCH $kites/a {metadata: {labels: {a: b}}} -> 200 {metadata: {generation: 1}}
$add/selectableFields/-, value: {jsonPath: .tail}}]
soon GET $kites?fieldSelector=tail=long
GET $kites?fieldSelector=tail=long -> 200 {items: [{}, {}]}

## Only some resources allow create-on-update
PUT configmaps/a {$a} -> 404
PUT endpoints/a {$a} -> 201
PUT roles/a {$a} -> 201
PUT limitranges/a {$a, spec: {limits: []}} -> 201
PUT events/a {$a, involvedObject: {namespace: $ns}} -> 201
PUT services/a {$a, spec: {ports: [{port: 1}]}} -> 201 {spec: {clusterIP: "=>ip"}}
PATCH leases/b {} -> 404

## Create-on-update does not require a resourceVersion
PUT leases/a {$a} -> 201
PUT runtimeclasses/b {metadata: {name: b}, handler: h} -> 201

## Some resources require a resourceVersion on update
let refused 422 {details: {causes: [{field: metadata.resourceVersion}]}}
POST runtimeclasses {$a, handler: h}
PUT runtimeclasses/a {$a, handler: h} -> $refused
POST csidrivers {$a, spec: {}}
PUT csidrivers/a {$a, spec: {}} -> $refused
POST validatingwebhookconfigurations {$a}
PUT validatingwebhookconfigurations/a {$a} -> $refused
POST poddisruptionbudgets {$a}
PUT poddisruptionbudgets/a {$a} -> $refused
POST leases {$a}
PUT leases/a {$a} -> $refused

## Changing EndpointSlice labels increments the generation
POST endpointslices {$a, addressType: IPv4}
PATCH endpointslices/a {metadata: {annotations: {a: b}}} -> 200 {metadata: {generation: 1}}
PATCH endpointslices/a {metadata: {labels: {a: b}}} -> 200 {metadata: {generation: 2}}

## A StatefulSet's partition is defaulted unless updateStrategy sets only the type
POST statefulsets?dryRun=All {$a, spec: {$set}} -> 201 {spec: {updateStrategy: {rollingUpdate: {partition: 0}}}}
POST statefulsets {$a, spec: {$set, updateStrategy: {type: RollingUpdate}}} -> 201 {spec: {updateStrategy: {rollingUpdate: null}}}

## Events can be selected and updated through both core/v1 and events.k8s.io/v1
let new /apis/events.k8s.io/v1/namespaces/$ns/events
POST events {$a, involvedObject: {namespace: $ns, name: p}, message: m, source: {component: old}}
POST $new {metadata: {name: b}, $timed, regarding: {namespace: elsewhere, name: q}, note: o}
GET events?fieldSelector=involvedObject.name=q -> 200 {items: [{message: o}]}
GET $new?fieldSelector=regarding.name=p -> 200 {items: [{note: m, deprecatedSource: {component: old}}]}
GET $new?fieldSelector=reportingController=a.io/b -> 200 {items: [{note: o}]}
GET $new?fieldSelector=involvedObject.name=p -> 400
GET events?fieldSelector=source=old -> 200 {items: [{message: m}]}
PATCH $new/a {metadata: {labels: {a: b}}}
PATCH $new/b {note: other} -> 422
POST $new {metadata: {name: c}, $timed, regarding: {kind: Node}} -> 422
POST /apis/events.k8s.io/v1/namespaces/kube-system/events {$a, $timed, regarding: {kind: Node}}
GET events?fieldSelector=source=a.io/b -> 200 {items: [{message: o}]}

## A false matchCondition skips the webhook even if another errors, and an error alone denies the request
POST validatingwebhookconfigurations {metadata: {name: $ns}, webhooks: [{name: a.b.io, sideEffects: None, admissionReviewVersions: [v1],
  clientConfig: {url: "https://127.0.0.1:1"}, rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [secrets]}],
  objectSelector: {matchLabels: {a: b}},
  matchConditions: [{name: a, expression: "object.data.x == ''"}, {name: b, expression: "object.metadata.name == 'a'"}]}]}
soon POST secrets?dryRun=All {metadata: {name: a, labels: {a: b}}, data: {x: ""}} -> 500
POST secrets {metadata: {name: b, labels: {a: b}}}
POST secrets {metadata: {name: a, labels: {a: b}}} -> 403

## Admission receives CreateOptions or UpdateOptions for a patch
POST validatingadmissionpolicies {$a, spec: {validations: [{expression: "request.options.kind == 'CreateOptions'",
  messageExpression: "string(request.options.kind)"}],
  matchConstraints: {resourceRules: [{apiGroups: ["*"], apiVersions: [v1], operations: ["*"], resources: [networkpolicies]}]}}}
POST validatingadmissionpolicybindings {$a, spec: {policyName: a, validationActions: [Deny]}}
POST networkpolicies {metadata: {name: b}}
soon PATCH networkpolicies/b {metadata: {labels: {a: b}}} -> 422 {message: "~UpdateOptions"}
APPLY networkpolicies/a?fieldManager=m {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, $a} -> 201

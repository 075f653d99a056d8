let a metadata: {name: a}
let c name: c, image: i
let m fieldManager=m
let claim {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
let later RUN sleep 1
let first {metadata: {resourceVersion: "=>rv"}}
let pods selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}, creationTimestamp: null, annotations: {}}
let form apiVersion: v1, kind: PodTemplate, $a
let env env: [{name: a, value: a}, {name: b}, {name: a, value: c}]
let kite apiVersion: a.io/v1, kind: Kite, $a
let set {type: array, maxItems: 9, x-kubernetes-list-type: set, items: {type: integer}, x-kubernetes-validations: [{rule: self == oldSelf}]}
POST customresourcedefinitions {metadata: {name: kites.a.io}, spec: {group: a.io, scope: Namespaced, names: {plural: kites, kind: Kite},
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, properties: {set: $set}}}},
  {name: v2, served: true, storage: false, schema: {openAPIV3Schema: {type: object}}}]}}
soon GET /apis/a.io/v2/kites

## CEL compares set lists regardless of order
POST /apis/a.io/v1/namespaces/$ns/kites {$kite, set: [1, 2]}
PATCH /apis/a.io/v1/namespaces/$ns/kites/a {set: [2, 1]}
PATCH /apis/a.io/v1/namespaces/$ns/kites/a {set: [2, 3]} -> 422

## A custom resource is pruned to the schema of the requested version
POST /apis/a.io/v1/namespaces/$ns/kites {$kite, set: [1]}
GET /apis/a.io/v2/namespaces/$ns/kites/a -> 200 {set: null}

## AlreadyExists reports that the existing object is being deleted
POST configmaps {metadata: {name: a, finalizers: [a.io/a]}}
DELETE configmaps/a
POST configmaps {$a} -> 409 {reason: AlreadyExists, message: 'object is being deleted: configmaps "a" already exists'}

## Create keeps supplied managedFields for fields that the creator does not set
POST configmaps?$m {metadata: {name: a, managedFields: [{manager: o, operation: Apply, apiVersion: v1, fieldsType: FieldsV1,
  fieldsV1: {"f:data": {"f:a": {}, "f:b": {}}}}]}, data: {a: b}}
  -> 201 {metadata: {managedFields: [{manager: o, fieldsV1: {"f:data": {"f:a": null}}}, {manager: m}]}}

## Reapplying a Deployment with null and empty fields does not change its generation
let do APPLY deployments/a?$m {apiVersion: apps/v1, kind: Deployment, metadata: {name: a, annotations: null}, status: {},
  spec: {replicas: 0, strategy: {}, $pods, spec: {nodeSelector: {}, tolerations: [], affinity: {}, volumes: null, hostNetwork: false,
  containers: [{$c, args: [], env: [{name: a, value: ""}], ports: [{containerPort: 1}], resources: {limits: {cpu: 1}}}]}}}}
$do
$do -> 200 {metadata: {generation: 1}}

## Reapplying volumeClaimTemplates does not change the generation
let do APPLY statefulsets/a?$m {apiVersion: apps/v1, kind: StatefulSet, $a, spec: {replicas: 0, $pods, spec: {containers: [{$c}]}},
  volumeClaimTemplates: [{metadata: {name: a, creationTimestamp: null}, spec: $claim}]}}
$do
$do -> 200 {metadata: {generation: 1}}
PATCH statefulsets/a {spec: {volumeClaimTemplates: [{apiVersion: v1, kind: PersistentVolumeClaim, $a, spec: $claim, status: {}}]}}
  -> 200 {metadata: {generation: 1}}

## Reapplying a Job is a no-op despite its generated labels
let do APPLY jobs/a?$m {apiVersion: batch/v1, kind: Job, $a, spec: {suspend: true,
  template: {metadata: {labels: null}, spec: {restartPolicy: Never, containers: [{$c, resources: null}]}}}}
$do
$do -> 200 {metadata: {generation: 1}}

## Writing identical stringData is a no-op, even on an immutable Secret
let it {apiVersion: v1, kind: Secret, $a, immutable: true, data: {}, stringData: {a: b, e: ""}}
APPLY secrets/a?$m $it -> 201 $first
$later
APPLY secrets/a?$m $it -> 200 {metadata: {resourceVersion: "$rv"}}
PATCH secrets/a {stringData: {a: b}} -> 200 {metadata: {resourceVersion: "$rv"}}
PATCH secrets/a {stringData: {a: c}} -> 422
PATCH secrets/a {immutable: null} -> 422

## Reapplying a Service keeps its allocated IP and ports
let do APPLY services/a?$m {apiVersion: v1, kind: Service, $a, spec: {type: NodePort, clusterIP: "", ports: [{port: 1, nodePort: null}]}}
$do -> 201 $first
$later
$do -> 200 {metadata: {resourceVersion: "$rv"}}

## Replacing a Service with the same manifest keeps its allocated IP and ports
let it {$a, spec: {type: LoadBalancer, externalTrafficPolicy: Local, ports: [{port: 1}]}}
POST services $it -> 201 $first
$later
PUT services/a $it -> 200 {metadata: {resourceVersion: "$rv"}}

## Empty values are a no-op for apply, patch and update
let it {$form, template: {metadata: {labels: {}, creationTimestamp: null}, spec: {volumes: [], containers: [{$c, args: [], env: null}]}}}
APPLY podtemplates/a?$m $it -> 201 $first
$later
APPLY podtemplates/a?$m $it -> 200 {metadata: {resourceVersion: "$rv"}}
STRATEGIC podtemplates/a $it -> 200 {metadata: {resourceVersion: "$rv"}}
PUT podtemplates/a $it -> 200 {metadata: {resourceVersion: "$rv"}}

## Server-side apply rejects duplicate list keys and keeps existing duplicates until that key is applied
POST podtemplates {$a, template: {spec: {containers: [{$c, $env}]}}}
APPLY podtemplates/a?$m {$form, template: {spec: {containers: [{$c, $env}]}}} -> 500
APPLY podtemplates/a?$m {$form, template: {spec: {containers: [{$c, env: [{name: b}]}]}}} -> 200 {template: {spec: {containers: [{$env}]}}}
APPLY podtemplates/a?$m&force=true {$form, template: {spec: {containers: [{$c, env: [{name: a}, {name: b}]}]}}}
  -> 200 {template: {spec: {containers: [{env: [{name: a, value: null}, {name: b}]}]}}}

## A strategic merge delete directive removes all items with the key
POST podtemplates {$a, template: {spec: {containers: [{$c, $env}]}}}
STRATEGIC podtemplates/a {template: {spec: {containers: [{$c, env: [{name: a, $patch: delete}]}]}}}
  -> 200 {template: {spec: {containers: [{env: [{name: b}]}]}}}

## Strategic merge patch supports the order, delete, retainKeys and replace directives
POST configmaps {metadata: {name: a, finalizers: [a.io/a, a.io/b]}, data: {a: b}}
STRATEGIC configmaps/a {data: {$patch: replace, c: d}, metadata: {finalizers: [a.io/c], $deleteFromPrimitiveList/finalizers: [a.io/a],
  $setElementOrder/finalizers: [a.io/c, a.io/b]}} -> 200 {metadata: {finalizers: [a.io/c, a.io/b]}, data: {a: null, c: d}}
STRATEGIC configmaps/a {data: {$retainKeys: [e], e: f}} -> 200 {data: {c: null, e: f}}
STRATEGIC configmaps/a {data: {$patch: delete}} -> 200 {data: null}

## Applying null keeps values owned by other managers
POST configmaps {metadata: {name: a, labels: {a: b}, finalizers: [a.io/a]}}
APPLY configmaps/a?$m {apiVersion: v1, kind: ConfigMap, metadata: {name: a, labels: null, finalizers: null}}
  -> 200 {metadata: {labels: {a: b}, finalizers: [a.io/a]}}

## Applying null as a map value stores an empty string
APPLY configmaps/a?$m {apiVersion: v1, kind: ConfigMap, $a, data: {a: null}} -> 201 {data: {a: ""}}

## Duplicate list keys do not conflict with an apply of another key
POST podtemplates {$a, template: {spec: {containers: [{$c, $env}]}}}
APPLY podtemplates/a?$m {$form, template: {spec: {containers: [{$c, env: [{name: d}]}]}}}

## A strategic merge patch by port number leaves the other protocol's port unchanged
POST services {$a, spec: {ports: [{name: a, port: 53}, {name: b, port: 53, protocol: UDP}]}}
STRATEGIC services/a {spec: {$setElementOrder/ports: [{port: 53}, {port: 53}, {port: 1}], ports: [{name: c, port: 1}]}}
  -> 200 {spec: {ports: [{name: a}, {name: b}, {name: c}]}}
STRATEGIC services/a {spec: {ports: [{port: 53, targetPort: 2}]}} -> 200 {spec: {ports: [{targetPort: 2}, {targetPort: 53}, {}]}}

## Patch directives inside new items are not stored
POST podtemplates {$a, template: {spec: {containers: [{$c}]}}}
STRATEGIC podtemplates/a {template: {spec: {$setElementOrder/volumes: [{name: a}], volumes: [{name: a, $retainKeys: [name], secret: null}],
  containers: [{$c, env: [{name: a, $patch: delete}]}]}}} -> 200 {template: {spec: {volumes: [{name: a}], containers: [{env: []}]}}}

## A field dropped from an apply is removed with its defaulted children
APPLY podtemplates/a?$m {$form, template: {spec: {volumes: [{name: a, secret: {secretName: a}}], containers: [{$c}]}}}
APPLY podtemplates/a?$m {$form, template: {spec: {volumes: [{name: a, emptyDir: {}}], containers: [{$c}]}}}
  -> 200 {template: {spec: {volumes: [{secret: null}]}}}

## Applying null leaves no empty struct behind
APPLY podtemplates/a?$m {$form, template: {spec: {volumes: [{name: a, emptyDir: {}}], containers: [{$c,
  env: [{name: a, valueFrom: {secretKeyRef: {name: a, key: a}}}]}]}}}
APPLY podtemplates/a?$m {$form, template: {spec: {volumes: [{name: a, emptyDir: null, secret: {secretName: a}}], containers: [{$c,
  env: [{name: a, value: a, valueFrom: null}]}]}}}

## Applying null removes a previously applied rollingUpdate
let do APPLY deployments/a?$m {apiVersion: apps/v1, kind: Deployment, $a, spec: {replicas: 0, $pods, spec: {containers: [{$c}]}}, strategy
$do: {rollingUpdate: {maxSurge: 1, maxUnavailable: 1}}}}
$do: {type: Recreate, rollingUpdate: null}}}

## Applying a Service as ClusterIP clears its node ports
APPLY services/a?$m {apiVersion: v1, kind: Service, $a, spec: {type: LoadBalancer, ports: [{port: 1}]}}
APPLY services/a?$m {apiVersion: v1, kind: Service, $a, spec: {ports: [{port: 1}]}} -> 200 {spec: {ports: [{nodePort: null}]}}

## Reapplying a RoleBinding without its defaulted apiGroups is a no-op
let do APPLY rolebindings/a?$m {apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, $a, roleRef: {kind: Role, name: a},
  subjects: [{kind: User, name: a}, {kind: ServiceAccount, name: a, apiGroup: ""}]}
$do -> 201 $first
$later
$do -> 200 {metadata: {resourceVersion: "$rv"}}

## Applying null conflicts with an empty value owned by another manager
POST podtemplates {$a, template: {spec: {containers: [{$c}]}}}
APPLY podtemplates/a?$m {$form, template: {spec: {containers: [{$c, resources: null}]}}} -> 409

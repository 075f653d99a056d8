let a metadata: {name: a}
let c name: c, image: i
let once accessModes: [ReadWriteOnce]
let need affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms
let has operator: Exists
let task template: {spec: {restartPolicy: Never, containers: [{$c}]}}

## Pod tolerations cannot be removed, and activeDeadlineSeconds can only decrease
POST pods {$a, spec: {containers: [{$c}]}}
JSONPATCH pods/a [{op: add, path: /spec/tolerations/-, value: {$has}}, {op: add, path: /spec/tolerations/0/tolerationSeconds, value: 1}]
PATCH pods/a {spec: {tolerations: [{$has}]}} -> 422
PATCH pods/a {spec: {activeDeadlineSeconds: 90}} -> 200 {metadata: {generation: 3}}
PATCH pods/a {spec: {activeDeadlineSeconds: 91}} -> 422
PATCH pods/a {spec: {activeDeadlineSeconds: null}} -> 422

## A pod's node selector and affinity can be narrowed only while it has scheduling gates
POST pods {$a, spec: {schedulingGates: [{name: a}], containers: [{$c}]}}
PATCH pods/a {spec: {$need: [{matchExpressions: [{key: a, $has}]}]}}}}}
PATCH pods/a {spec: {$need: [{matchExpressions: [{key: a, $has}, {key: b, $has}]}]}}}}}
PATCH pods/a {spec: {$need: [{matchExpressions: [{key: b, $has}]}]}}}}} -> 422
STRATEGIC pods/a {spec: {schedulingGates: [{name: b}]}} -> 422
PATCH pods/a {spec: {schedulingGates: null, nodeSelector: {a: b}}}
PATCH pods/a {spec: {nodeSelector: {c: d}}} -> 422

## Reapplying a pod is a no-op despite fields added by admission
let do APPLY pods/a?fieldManager=m {apiVersion: v1, kind: Pod, $a, spec: {tolerations: [{key: a, $has}], volumes: [], containers: [{$c}]}}
$do
$do -> 200 {metadata: {generation: 1}}

## A pod update that omits priority keeps it
let it {$a, spec: {serviceAccountName: default, automountServiceAccountToken: false, containers: [{$c}]}}
POST pods $it
PUT pods/a $it -> 200 {spec: {priority: 0}}

## A PVC's volumeName can be set only once
POST persistentvolumeclaims {$a, spec: {$once, resources: {requests: {storage: 1Gi}}}}
PATCH persistentvolumeclaims/a {spec: {volumeName: a}}
PATCH persistentvolumeclaims/a {spec: {volumeName: ""}} -> 422

## A PV's source is immutable except for adding controllerExpandSecretRef
POST persistentvolumes {metadata: {name: v}, spec: {$once, storageClassName: v, capacity: {storage: 1}, csi: {driver: a, volumeHandle: a}}}
PATCH persistentvolumes/v {spec: {csi: {volumeHandle: b}}} -> 422
PATCH persistentvolumes/v {spec: {volumeMode: Block}} -> 422
PATCH persistentvolumes/v {spec: {csi: {controllerExpandSecretRef: {name: a, namespace: a}}}}

## A suspended Job's scheduling directives are mutable, but its image and completions are not
POST jobs {$a, spec: {suspend: true, $task}}
PATCH jobs/a {spec: {backoffLimit: 1, template: {metadata: {labels: {a: b}}, spec: {nodeSelector: {a: b}, schedulingGates: [{name: a}]}}}}
PATCH jobs/a {spec: {template: {spec: {$need: [{matchExpressions: [{key: a, $has}]}]}}}}}}}
PATCH jobs/a {spec: {template: {spec: {containers: [{name: c, image: j}]}}}} -> 422
PATCH jobs/a {spec: {completions: 2, parallelism: 2}} -> 422

## deletecollection honors selectors and DeleteOptions
POST secrets {metadata: {name: a, labels: {a: b}, finalizers: [a.io/a]}}
POST secrets {metadata: {name: b}}
DELETE secrets {dryRun: [All]} -> 200 {items: [{}, {}]}
DELETE secrets?labelSelector=a -> 200 {kind: SecretList, items: [{$a}]}
GET secrets -> 200 {items: ["~deletionTimestamp", "!~deletionTimestamp"]}

## Setting activeDeadlineSeconds is checked against a Terminating quota
POST resourcequotas {$a, spec: {scopes: [Terminating], hard: {pods: 0}}}
soon GET resourcequotas/a -> 200 {status: {used: {pods: "0"}}}
soon POST pods?dryRun=All {$a, spec: {activeDeadlineSeconds: 9, containers: [{$c}]}} -> 403 "~exceeded"
POST pods {$a, spec: {containers: [{$c}]}}
PATCH pods/a {spec: {activeDeadlineSeconds: 9}} -> 403

## An equal quantity in another notation is not a spec change
POST pods {$a, spec: {containers: [{$c, resources: {requests: {memory: 1Ki}}}]}}
JSONPATCH pods/a [{op: add, path: /spec/containers/0/resources/requests/memory, value: "1024"}]
  -> 200 {metadata: {generation: 1}, spec: {containers: [{resources: {requests: {memory: "1024"}}}]}}
JSONPATCH pods/a [{op: add, path: /spec/containers/0/resources/requests/memory, value: "1025"}] -> 422

## Event and PDB names need not be DNS subdomains
POST events {metadata: {name: "system:A.1"}, involvedObject: {namespace: $ns}}
POST poddisruptionbudgets {metadata: {name: My_budget}}

## A CSIDriver's generation starts at its first spec change
POST csidrivers {metadata: {name: $ns}, spec: {}} -> 201 {metadata: {generation: null}}
PATCH csidrivers/$ns {spec: {requiresRepublish: true}} -> 200 {metadata: {generation: 1}}

## ResourceClaim status writes keep finalizers, and devices can be applied without optional keys
let device driver: a.io, pool: p, device: d
POST resourceclaims {metadata: {name: a, finalizers: [a.io/b]}, spec: {devices: {requests: [{name: r, exactly: {deviceClassName: c}}]}}}
PATCH resourceclaims/a/status {metadata: {finalizers: null}, status: {allocation: {devices: {results: [{request: r, $device}]}}}}
  -> 200 {metadata: {finalizers: [a.io/b]}}
let applied APPLY resourceclaims/a/status?fieldManager=m {apiVersion: resource.k8s.io/v1, kind: ResourceClaim, status: {devices
$applied: [{$device}]}} -> 200 {status: {devices: [{$device}]}}

## Server-side apply defaults omitted list keys where possible and requires a name on create
let pod APPLY pods/a?fieldManager=m {apiVersion: v1, kind: Pod
$pod, metadata: {name: a}, spec: {containers: [{image: i}]}} -> 422 {message: "~spec.containers[0].name: Required value"}
$pod, spec: {containers: [{name: c, image: i}]}} -> 400 {message: "~undeterminable"}
$pod, metadata: {name: a}, spec: {imagePullSecrets: [{}], containers: [{name: c, image: i}]}}
APPLY serviceaccounts/a?fieldManager=m {apiVersion: v1, kind: ServiceAccount, metadata: {name: a}, secrets: [{}]}
  -> 500 {message: '~omits all key fields ["name"]'}

## A PV status update preserves lastPhaseTransitionTime
POST persistentvolumes {metadata: {name: $ns}, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1}, hostPath: {path: /d}}}
soon GET persistentvolumes/$ns -> 200 {status: {phase: Available, lastPhaseTransitionTime: "=>at"}}
PATCH persistentvolumes/$ns/status {status: {lastPhaseTransitionTime: null}} -> 200 {status: {lastPhaseTransitionTime: "$at"}}

## A list rejects a future resourceVersion and ignores limit at resourceVersion 0
POST secrets {metadata: {name: a}}
POST secrets {metadata: {name: b}}
soon GET secrets?resourceVersion=0&limit=1 -> 200 {items: [{}, {}]}
GET secrets?resourceVersion=999999999&limit=1 -> 504
GET secrets?resourceVersionMatch=Exact&continue=x -> 422 {details: {causes: [{message: "~unless resourceVersion"}, {message: "~when continue is"}]}}

## Strategic merge patch replaces a PDB selector and processes deletes before additions
POST poddisruptionbudgets {metadata: {name: a}, spec: {selector: {matchLabels: {a: b}}}}
STRATEGIC poddisruptionbudgets/a {spec: {selector: {matchLabels: {c: d}}}} -> 200 {spec: {selector: {matchLabels: {a: null, c: d}}}}
POST podtemplates {metadata: {name: a}, template: {spec: {containers: [{name: c, image: i, workingDir: /a}]}}}
STRATEGIC podtemplates/a {template: {spec: {containers: [{name: c, image: j}, {name: c, $patch: delete}]}}}
  -> 200 {template: {spec: {containers: [{image: j, workingDir: null}]}}}

## Some resources accept finalizers without a domain prefix
POST leases {metadata: {name: a, finalizers: [plain]}}
POST validatingwebhookconfigurations?dryRun=All {metadata: {name: a, finalizers: [plain]}}
POST configmaps {metadata: {name: a, finalizers: [plain]}} -> 422

let a metadata: {name: a}
let c name: c, image: i
let pod containers: [{$c}]
let set replicas: 0, selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {$pod}}
let once template: {spec: {restartPolicy: Never, $pod}}
let timed eventTime: "2026-01-01T00:00:00.000000Z", reportingController: a.io/b, reportingInstance: i, action: A, reason: R, type: Normal

## A CronJob's podFailurePolicy defaults the condition status to True
POST cronjobs {$a, spec: {schedule: "0 0 1 1 *", jobTemplate: {spec: {$once,
  podFailurePolicy: {rules: [{action: Ignore, onPodConditions: [{type: DisruptionTarget}]}]}}}}}
  -> 201 {spec: {jobTemplate: {spec: {podFailurePolicy: {rules: [{onPodConditions: [{status: "True"}]}]}}}}}

## A pod with a zero request below its limit is Burstable
soon POST pods {$a, spec: {containers: [{$c, resources: {limits: {cpu: "1", memory: 1Gi}, requests: {cpu: "0"}}}]}}
  -> 201 {status: {qosClass: Burstable}}

## A negative terminationGracePeriodSeconds becomes 1
soon POST pods {$a, spec: {$pod, terminationGracePeriodSeconds: -1}} -> 201 {spec: {terminationGracePeriodSeconds: 1}}

## StatefulSet and Service names must be DNS labels
POST statefulsets {metadata: {name: a.b}, spec: {$set}} -> 422 {message: "~must not contain dots"}
POST deployments {metadata: {name: a.b}, spec: {$set}} -> 201
POST services {metadata: {name: a.b}, spec: {clusterIP: None}} -> 422 {details: {causes: [{field: metadata.name}]}}

## A StatefulSet accepts duplicate volumeClaimTemplates
let claim {$a, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
POST statefulsets {$a, spec: {$set, volumeClaimTemplates: [$claim, $claim]}} -> 201

## Only labels and annotations are mutable in a suspended Job's template metadata
POST jobs {$a, spec: {suspend: true, $once}}
PATCH jobs/a {spec: {template: {metadata: {labels: {x: z}, annotations: {x: z}}}}} -> 200
PATCH jobs/a {spec: {template: {metadata: {name: other}}}} -> 422

## events.k8s.io/v1 rejects deprecated fields on create
let events /apis/events.k8s.io/v1/namespaces/$ns/events
POST $events {$a, $timed, regarding: {namespace: $ns}, deprecatedCount: 2}
  -> 422 {details: {causes: [{field: count, message: "~needs to be unset"}]}}
POST $events {$a, $timed, regarding: {namespace: $ns}} -> 201

## An image volume requires a reference and a valid pullPolicy
soon POST pods {$a, spec: {$pod, volumes: [{name: v, image: {}}]}} -> 422 {details: {causes: [{field: "spec.volumes[0].image.reference"}]}}
POST pods {$a, spec: {$pod, volumes: [{name: v, image: {reference: i, pullPolicy: Often}}]}} -> 422 {message: "~pullPolicy"}

## Container status validates user IDs and resource health
soon POST pods {$a, spec: {$pod}}
PATCH pods/a/status {status: {containerStatuses: [{$c, user: {linux: {uid: -1, gid: 0}}}]}} -> 422 {message: "~user.linux.uid"}
PATCH pods/a/status {status: {containerStatuses: [{$c, allocatedResourcesStatus: [{name: a.io/b, resources: [{resourceID: d, health: Fine}]}]}]}}
  -> 422 {message: "~resources[0].health"}

## An EndpointSlice requires canonical IPv6 addresses, and its table shows unnumbered ports by name
POST endpointslices {$a, addressType: IPv6, endpoints: [{addresses: ["FD00::1"]}]} -> 422 {message: "~canonical form"}
POST endpointslices {$a, addressType: IPv6, endpoints: [{addresses: ["fd00::1"]}], ports: [{name: web}]}
TABLE endpointslices/a -> 200 {rows: [{cells: [a, IPv6, web, "..."]}]}

## An update that omits deletionGracePeriodSeconds preserves a value of 0
let held metadata: {name: a, finalizers: [a.io/hold]}
POST configmaps {$held}
DELETE configmaps/a
PUT configmaps/a {$held, data: {a: b}} -> 200 {metadata: {deletionGracePeriodSeconds: 0}}
soon POST pods {$held, spec: {$pod}}
DELETE pods/a
PATCH pods/a/status {status: {message: m}} -> 200 {metadata: {deletionGracePeriodSeconds: 0}}

## A null quantity inside a merge patch list is dropped
POST deployments {$a, spec: {$set}}
PATCH deployments/a {spec: {template: {spec: {containers: [{$c, resources: {limits: {cpu: "1", memory: null}}}]}}}}
  -> 200 {spec: {template: {spec: {containers: [{resources: {limits: {cpu: "1", memory: null}}}]}}}}

## An RBAC escalation error lists missing rules, and an empty resourceName is not a wildcard
let verbs apiGroups: [""], verbs: [get, list]
POST roles {$a, rules: [{apiGroups: ["*"], resources: [roles], verbs: [create]}, {$verbs, resources: [pods]},
  {$verbs, resources: [secrets], resourceNames: [""]}]}
POST rolebindings {$a, roleRef: {kind: Role, name: a}, subjects: [{kind: User, name: eve}]}
soon as eve POST roles {metadata: {name: b}, rules: [{$verbs, resources: [pods, secrets]}]}
  -> 403 {message: ['~{APIGroups:[""], Resources:["secrets"], Verbs:["get" "list"]}', "!~pods", "..."]}

## Whitespace around a quantity is trimmed
POST limitranges {$a, spec: {limits: [{type: Pod, max: {memory: " 1Gi "}}]}} -> 201 {spec: {limits: [{max: {memory: 1Gi}}]}}

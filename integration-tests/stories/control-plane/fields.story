let a metadata: {name: a}
let c name: c, image: i
let pod containers: [{$c}]
let set replicas: 0, selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {$pod}}
let once template: {spec: {restartPolicy: Never, $pod}}
let timed eventTime: "2026-01-01T00:00:00.000000Z", reportingController: a.io/b, reportingInstance: i, action: A, reason: R, type: Normal

## A CronJob's failure policy need not say that its condition holds
POST cronjobs {$a, spec: {schedule: "0 0 1 1 *", jobTemplate: {spec: {$once,
  podFailurePolicy: {rules: [{action: Ignore, onPodConditions: [{type: DisruptionTarget}]}]}}}}}
  -> 201 {spec: {jobTemplate: {spec: {podFailurePolicy: {rules: [{onPodConditions: [{status: "True"}]}]}}}}}

## A pod that requests nothing below its limits is not guaranteed
soon POST pods {$a, spec: {containers: [{$c, resources: {limits: {cpu: "1", memory: 1Gi}, requests: {cpu: "0"}}}]}}
  -> 201 {status: {qosClass: Burstable}}

## A grace below zero is a second
soon POST pods {$a, spec: {$pod, terminationGracePeriodSeconds: -1}} -> 201 {spec: {terminationGracePeriodSeconds: 1}}

## Names that become host names are labels
POST statefulsets {metadata: {name: a.b}, spec: {$set}} -> 422 {message: "~must not contain dots"}
POST deployments {metadata: {name: a.b}, spec: {$set}} -> 201
POST services {metadata: {name: a.b}, spec: {clusterIP: None}} -> 422 {details: {causes: [{field: metadata.name}]}}

## A StatefulSet may name a claim twice
let claim {$a, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
POST statefulsets {$a, spec: {$set, volumeClaimTemplates: [$claim, $claim]}} -> 201

## Of a suspended Job's template, labels and annotations can change, and no other metadata
POST jobs {$a, spec: {suspend: true, $once}}
PATCH jobs/a {spec: {template: {metadata: {labels: {x: z}, annotations: {x: z}}}}} -> 200
PATCH jobs/a {spec: {template: {metadata: {name: other}}}} -> 422

## A new Event has nothing of the old form
let events /apis/events.k8s.io/v1/namespaces/$ns/events
POST $events {$a, $timed, regarding: {namespace: $ns}, deprecatedCount: 2}
  -> 422 {details: {causes: [{field: count, message: "~needs to be unset"}]}}
POST $events {$a, $timed, regarding: {namespace: $ns}} -> 201

## A volume of an image says which
soon POST pods {$a, spec: {$pod, volumes: [{name: v, image: {}}]}} -> 422 {details: {causes: [{field: "spec.volumes[0].image.reference"}]}}
POST pods {$a, spec: {$pod, volumes: [{name: v, image: {reference: i, pullPolicy: Often}}]}} -> 422 {message: "~pullPolicy"}

## A node reports users and devices that there can be
soon POST pods {$a, spec: {$pod}}
PATCH pods/a/status {status: {containerStatuses: [{$c, user: {linux: {uid: -1, gid: 0}}}]}} -> 422 {message: "~user.linux.uid"}
PATCH pods/a/status {status: {containerStatuses: [{$c, allocatedResourcesStatus: [{name: a.io/b, resources: [{resourceID: d, health: Fine}]}]}]}}
  -> 422 {message: "~resources[0].health"}

## An EndpointSlice has its addresses of IPv6 in one form, and shows ports without a number by name
POST endpointslices {$a, addressType: IPv6, endpoints: [{addresses: ["FD00::1"]}]} -> 422 {message: "~canonical form"}
POST endpointslices {$a, addressType: IPv6, endpoints: [{addresses: ["fd00::1"]}], ports: [{name: web}]}
TABLE endpointslices/a -> 200 {rows: [{cells: [a, IPv6, web, "..."]}]}

## What is going keeps its grace of nothing through a write that does not name it
let held metadata: {name: a, finalizers: [a.io/hold]}
POST configmaps {$held}
DELETE configmaps/a
PUT configmaps/a {$held, data: {a: b}} -> 200 {metadata: {deletionGracePeriodSeconds: 0}}
soon POST pods {$held, spec: {$pod}}
DELETE pods/a
PATCH pods/a/status {status: {message: m}} -> 200 {metadata: {deletionGracePeriodSeconds: 0}}

## Nothing in a merge patch's list is an amount of nothing
POST deployments {$a, spec: {$set}}
PATCH deployments/a {spec: {template: {spec: {containers: [{$c, resources: {limits: {cpu: "1", memory: null}}}]}}}}
  -> 200 {spec: {template: {spec: {containers: [{resources: {limits: {cpu: "1", memory: null}}}]}}}}

## Who is refused a role is told what lacks, and the empty name is not all names
let verbs apiGroups: [""], verbs: [get, list]
POST roles {$a, rules: [{apiGroups: ["*"], resources: [roles], verbs: [create]}, {$verbs, resources: [pods]},
  {$verbs, resources: [secrets], resourceNames: [""]}]}
POST rolebindings {$a, roleRef: {kind: Role, name: a}, subjects: [{kind: User, name: eve}]}
soon as eve POST roles {metadata: {name: b}, rules: [{$verbs, resources: [pods, secrets]}]}
  -> 403 {message: ['~{APIGroups:[""], Resources:["secrets"], Verbs:["get" "list"]}', "!~pods", "..."]}

## Blanks around an amount are no part of it
POST limitranges {$a, spec: {limits: [{type: Pod, max: {memory: " 1Gi "}}]}} -> 201 {spec: {limits: [{max: {memory: 1Gi}}]}}

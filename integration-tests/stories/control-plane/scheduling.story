let c containers: [{name: c, image: i}]
let running {status: {phase: Running, conditions: [{type: Ready, status: "True"}]}}
# Each scenario that fills nodes uses its own extended resource.
let up status: {allocatable: {cpu: 4, pods: 99, r.io/a: 1, r.io/b: 1}, conditions: [{type: Ready, status: "True"}]}
let takes containers: [{name: c, image: i, resources: {limits:
let placed {spec: {nodeName: "=>node"}}
let x labels: {app: x}
let zones topologyKey: zone, labelSelector: {matchLabels: {app: x}}
let spread $c, topologySpreadConstraints: [{maxSkew: 1, whenUnsatisfiable: DoNotSchedule, $zones
let skewed {status: "~didn't match pod topology spread constraints"}
POST priorityclasses {metadata: {name: high}, value: 9}
POST priorityclasses {metadata: {name: polite}, value: 5, preemptionPolicy: Never}
POST nodes {metadata: {name: n1, labels: {zone: a}}, $up}
POST nodes {metadata: {name: n2, labels: {zone: b}}, $up}
POST nodes {metadata: {name: n3, labels: {zone: c}}, spec: {taints: [{key: gpu, effect: NoSchedule}]}, $up}
soon GET nodes -> 200 "!~not-ready"
soon POST pods?dryRun=All {metadata: {name: a}, spec: {priorityClassName: polite, $c}}

## An unschedulable pod gets a condition, an event and hints from `ironclad why`
POST pods {metadata: {name: a}, spec: {$takes {cpu: 5}}}]}}
let why "~0/3 nodes are available: 1 node(s) had untolerated taint(s), 2 Insufficient cpu."
soon GET pods/a -> 200 {status: {conditions: [{type: PodScheduled, reason: Unschedulable, message: $why}]}}
soon GET events -> 200 {items: [{reason: FailedScheduling, message: $why}, "..."]}
RUN ironclad why pod/a -> 0 ["~is unschedulable", "~taint {gpu", "~reduce the cpu request by 1", "..."]

## A pod is not scheduled until its scheduling gates are removed
POST pods {metadata: {name: a}, spec: {$c, schedulingGates: [{name: g}]}}
still GET pods/a -> 200 {spec: {nodeName: null}, status: {conditions: [{reason: SchedulingGated}]}}
PATCH pods/a {spec: {schedulingGates: null, nodeSelector: {zone: b}}}
soon GET pods/a -> 200 {spec: {nodeName: n2}}
soon RUN ironclad why pod/a -> 0 "~runs on n2"

## `ironclad why` names the scheduling gate that blocks a pod
POST pods {metadata: {name: a}, spec: {$c, schedulingGates: [{name: a.io/wait}]}}
RUN ironclad why pod/a -> 0 "~a.io/wait"

## Preemption avoids PDB violations and waits for the victim to terminate
let one $takes {r.io/a: 1}}}]
POST poddisruptionbudgets {metadata: {name: x}, spec: {minAvailable: 1, selector: {matchLabels: {app: x}}}}
POST pods {metadata: {name: a, $x}, spec: {nodeName: n1, $one}}
POST pods {metadata: {name: b}, spec: {nodeName: n2, priorityClassName: polite, $one}}
PATCH pods/a/status $running
soon GET poddisruptionbudgets/x -> 200 {status: {currentHealthy: 1}}
POST pods {metadata: {name: c}, spec: {priorityClassName: polite, $one}}
soon GET pods/c -> 200 {status: "~preemptionPolicy=Never"}
POST pods {metadata: {name: d}, spec: {priorityClassName: high, $one}}
soon GET pods/b -> 200 {metadata: {deletionTimestamp: "=>at"}, status: "~PreemptionByScheduler"}
soon GET pods/d -> 200 {spec: {nodeName: null}, status: {nominatedNodeName: n2}}
DELETE pods/b?gracePeriodSeconds=0
soon GET pods/d -> 200 {spec: {nodeName: n2}}
GET pods/a -> 200 {metadata: {deletionTimestamp: null}}

## Gang scheduling binds all pods of a group or none
let gang labels: {pod-group.scheduling.sigs.k8s.io/name: g, pod-group.scheduling.sigs.k8s.io/min-available: "2"}
let one $takes {r.io/b: 1}}}]
POST pods {metadata: {name: other}, spec: {nodeName: n1, $one}}
POST pods {metadata: {name: a, $gang}, spec: {$one}}
POST pods {metadata: {name: b, $gang}, spec: {$one}}
still GET pods?fieldSelector=spec.nodeName= -> 200 {items: [{}, {}]}
DELETE pods/other?gracePeriodSeconds=0
soon GET pods -> 200 {items: [$placed, $placed]}

## Topology spread honors nodeTaintsPolicy and minDomains
POST pods {metadata: {name: a, $x}, spec: {nodeName: n1, $c}}
POST pods {metadata: {name: b, $x}, spec: {nodeName: n2, $c}}
POST pods {metadata: {name: c, $x}, spec: {$spread}]}}
POST pods {metadata: {name: d, $x}, spec: {$spread, nodeTaintsPolicy: Honor, minDomains: 3}]}}
POST pods {metadata: {name: e, $x}, spec: {$spread, nodeTaintsPolicy: Honor}]}}
soon GET pods -> 200 {items: [{}, {}, $skewed, $skewed, $placed]}

## Topology spread honors nodeAffinityPolicy and matchLabelKeys
let spread nodeSelector: {zone: a}, $spread
POST pods {metadata: {name: a, $x}, spec: {nodeName: n1, $c}}
POST pods {metadata: {name: b, $x}, spec: {$spread}]}}
POST pods {metadata: {name: c, $x}, spec: {$spread, nodeAffinityPolicy: Ignore}]}}
POST pods {metadata: {name: d, labels: {app: x, v: b}}, spec: {$spread, nodeAffinityPolicy: Ignore, matchLabelKeys: [v]}]}}
soon GET pods -> 200 {items: [{}, $placed, $skewed, $placed]}

## A pod with required pod affinity is scheduled once another pod gets the matching label
POST pods {metadata: {name: a}, spec: {nodeName: n2, $c}}
POST pods {metadata: {name: b}, spec: {$c, affinity: {podAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{$zones}]}}}}
soon GET pods/b -> 200 {status: "~2 node(s) didn't match pod affinity rules"}
PATCH pods/a {metadata: {$x}}
soon GET pods/b -> 200 {spec: {nodeName: n2}}

## A terminal pod releases its host port
let port nodeSelector: {zone: a}, containers: [{name: c, image: i, ports: [{containerPort: 1, hostPort: 1}]}]
POST pods {metadata: {name: a}, spec: {nodeName: n1, $port}}
POST pods {metadata: {name: b}, spec: {$port}}
soon GET pods/b -> 200 {status: "~1 node(s) didn't have free ports"}
PATCH pods/a/status {status: {phase: Succeeded}}
soon GET pods/b -> 200 $placed

## The scheduler counts a downsized pod's old requests until the node reports the resize
POST pods {metadata: {name: a}, spec: {nodeName: n2, $takes {cpu: 1}}}]}}
PATCH pods/a/status {status: {containerStatuses: [{name: c, resources: {requests: {cpu: 4}}}]}}
POST pods {metadata: {name: b}, spec: {nodeSelector: {zone: b}, $takes {cpu: 1}}}]}}
soon GET pods/b -> 200 {status: "~1 Insufficient cpu"}
PATCH pods/a/status {status: {containerStatuses: [{name: c, resources: {requests: {cpu: 1}}}]}}
soon GET pods/b -> 200 $placed

## A pod stays pending until a node declares the feature it requires
# Since Kubernetes 1.36.
POST pods {metadata: {name: a}, spec: {containers: [{name: c, image: i, restartPolicy: Never,
  restartPolicyRules: [{action: RestartAllContainers, exitCodes: {operator: In, values: [1]}}]}]}}
soon GET pods/a -> 200 {status: "~didn't match Pod's required features"}
PATCH nodes/n2/status {status: {declaredFeatures: [RestartAllContainersOnContainerExits]}}
soon GET pods/a -> 200 {spec: {nodeName: n2}}

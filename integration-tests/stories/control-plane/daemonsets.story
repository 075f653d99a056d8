let c containers: [{name: c, image: i}]
let running {status: {phase: Running, conditions: [{type: Ready, status: "True"}]}}
let up status: {allocatable: {cpu: 4, pods: 99}, conditions: [{type: Ready, status: "True"}]}
let p {metadata: {name: "=>p"}}
let q {metadata: {name: "=>q"}}
let set POST daemonsets {metadata: {name: x}, spec: {selector: {matchLabels: {app: x}}, template: {metadata: {labels: {app: x}}, spec: {$c
let next {spec: {template: {metadata: {labels: {v: b}}}}}
let leaving {metadata: {deletionTimestamp: "=>at"}}
let staying {metadata: {deletionTimestamp: null}}
let k node.kubernetes.io
POST nodes {metadata: {name: n1, labels: {pool: a, first: a}}, $up}
POST nodes {metadata: {name: n2, labels: {pool: a}}, $up}

## DaemonSet pods follow node labels, including on cordoned nodes
POST nodes {metadata: {name: $ns}, spec: {unschedulable: true}, $up}
$set, nodeSelector: {pool: $ns}}}}}
soon GET daemonsets/x -> 200 {status: {observedGeneration: 1, desiredNumberScheduled: 0}}
PATCH nodes/$ns {metadata: {labels: {pool: $ns}}}
soon GET pods -> 200 {items: [{spec: {nodeName: $ns}}]}
PATCH nodes/$ns {metadata: {labels: null}}
soon GET pods -> 200 {items: [$leaving]}

## A NoSchedule taint keeps a DaemonSet pod, and a NoExecute taint removes it
POST nodes {metadata: {name: $ns, labels: {pool: $ns}}, $up}
$set, nodeSelector: {pool: $ns}}}}}
soon GET pods -> 200 {items: [{spec: {nodeName: $ns}}]}
PATCH nodes/$ns {spec: {taints: [{key: t, effect: NoSchedule}]}}
# Upstream reaches the same counts, but only after another event triggers a sync of the DaemonSet.
soon GET daemonsets/x -> 200 {status: {numberMisscheduled: 1, desiredNumberScheduled: 0}}
GET pods -> 200 {items: [$staying]}
PATCH nodes/$ns {spec: {taints: [{key: t, effect: NoExecute}]}}
soon GET pods -> 200 {items: [$leaving]}

## With maxSurge, each old DaemonSet pod is deleted once its replacement is ready
$set, nodeSelector: {pool: a}}}, updateStrategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}}}
soon GET pods?fieldSelector=spec.nodeName!= -> 200 {items: [$p, $q]}
PATCH pods/$p/status $running
PATCH pods/$q/status $running
soon GET daemonsets/x -> 200 {status: {numberAvailable: 2}}
PATCH daemonsets/x $next
soon GET pods?labelSelector=v -> 200 {items: [{metadata: {name: "=>p"}}]}
still GET pods -> 200 {items: [$staying, $staying, $staying]}
PATCH pods/$p/status $running
soon GET pods?labelSelector=v -> 200 {items: [{}, {}]}
soon GET pods?labelSelector=!v -> 200 {items: [$leaving, $staying, "..."]}

## A recreated DaemonSet adopts orphaned pods without restarting them
$set, nodeSelector: {first: a}}}}}
soon GET pods?fieldSelector=spec.nodeName=n1 -> 200 {items: [$p]}
PATCH pods/$p/status $running
DELETE daemonsets/x?propagationPolicy=Orphan
soon $set, nodeSelector: {first: a}}}}}
soon GET daemonsets/x -> 200 {status: {numberReady: 1}}
still GET pods -> 200 {items: [$staying]}

## DaemonSet pods tolerate an unreachable node indefinitely, overriding the template
$set, nodeSelector: {first: a}, tolerations: [{key: $k/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 9}]}}}}
soon GET pods -> 200 {items: [$p]}
GET pods/$p -> 200 {spec: {tolerations: "!~tolerationSeconds"}}

## Node pressure taints are added and removed with their conditions
POST nodes {metadata: {name: $ns}, $up}
STRATEGIC nodes/$ns/status {status: {conditions: [{type: DiskPressure, status: "True"}, {type: PIDPressure, status: "True"}]}}
soon GET nodes/$ns -> 200 {spec: {taints: [{key: $k/disk-pressure, effect: NoSchedule}, {key: $k/pid-pressure}, "..."]}}
PATCH nodes/$ns/status {$up}
soon GET nodes/$ns -> 200 {spec: {taints: []}}

## Pods tolerate a NotReady node until it is tainted out-of-service
POST nodes {metadata: {name: $ns}, $up}
POST pods {metadata: {name: a}, spec: {nodeName: $ns, $c}}
PATCH pods/a/status $running
PATCH nodes/$ns/status {status: {conditions: [{type: Ready, status: "False"}]}}
soon GET nodes/$ns -> 200 {spec: {taints: [{key: $k/not-ready, effect: NoExecute}, "..."]}}
still GET pods/a -> 200 $staying
# The finalizer stops the pod garbage collector from removing the pod before the check.
PATCH pods/a {metadata: {finalizers: [a.b/c]}}
PATCH nodes/$ns {spec: {taints: [{key: $k/out-of-service, effect: NoExecute}]}}
soon GET pods/a -> 200 $leaving

let c containers: [{name: c, image: i}]
let running {status: {phase: Running, conditions: [{type: Ready, status: "True"}]}}
let selector selector: {matchLabels: {app: x}}
let x $selector, template: {metadata: {labels: {app: x}}, spec: {$c}}
let next {spec: {template: {metadata: {labels: {v: b}}}}}
let p {metadata: {name: "=>p"}}
let scaler POST horizontalpodautoscalers {metadata: {name: x}, spec: {scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: x}

## A roll over a stuck roll gives up the stuck version and keeps what serves
POST deployments {metadata: {name: x}, spec: {$x}}
soon GET pods -> 200 {items: [$p]}
PATCH pods/$p/status $running
soon GET deployments/x -> 200 {status: {availableReplicas: 1}}
PATCH deployments/x $next
soon GET pods -> 200 {items: [{}, {}]}
PATCH deployments/x {spec: {template: {metadata: {labels: {v: c}}}}}
soon GET pods?labelSelector=v -> 200 {items: [{metadata: {labels: {v: c}}}]}
GET pods/$p

## Annotations and minReadySeconds reach the ReplicaSet while paused too
POST deployments {metadata: {name: x}, spec: {$x}}
soon GET replicasets -> 200 {items: [$p]}
PATCH deployments/x {metadata: {annotations: {a: b}}, spec: {paused: true, minReadySeconds: 9}}
soon GET replicasets/$p -> 200 {metadata: {annotations: {a: b}}, spec: {minReadySeconds: 9}}

## Recreate misses its deadline when an old pod never goes
POST deployments {metadata: {name: x}, spec: {strategy: {type: Recreate}, $x}}
soon GET pods -> 200 {items: [$p]}
PATCH pods/$p {metadata: {finalizers: [a.io/b]}}
PATCH deployments/x {spec: {progressDeadlineSeconds: 1, template: {metadata: {labels: {v: b}}}}}
soon GET deployments/x -> 200 {status: {conditions: [{reason: ProgressDeadlineExceeded, message: '~Deployment "x"'}, "..."]}}

## Refused pods are a ReplicaFailure until they are admitted
POST deployments {metadata: {name: x}, spec: {$selector, template: {metadata: {labels: {app: x}}, spec: {serviceAccountName: a, $c}}}}
soon GET deployments/x -> 200 {status: {conditions: [{type: ReplicaFailure, reason: FailedCreate}, "..."]}}
POST serviceaccounts {metadata: {name: a}}
soon GET deployments/x -> 200 {status: {replicas: 1, conditions: "!~ReplicaFailure"}}

## A template pasted from a live pod still makes pods
POST replicationcontrollers {metadata: {name: x}, spec: {template: {metadata: {labels: {app: x}, resourceVersion: "1"}, spec: {$c}}}}
soon GET pods -> 200 {items: [{}]}

## An autoscaler without metrics still enforces its bounds
POST deployments {metadata: {name: x}, spec: {$x}}
$scaler, minReplicas: 2, maxReplicas: 3}}
soon GET deployments/x -> 200 {spec: {replicas: 2}}
soon GET horizontalpodautoscalers/x -> 200 {status: {desiredReplicas: 2, lastScaleTime: "=>at"}}

## A budget counts by the scale of the owner, and allows nothing once an owner has none
POST deployments {metadata: {name: x}, spec: {$x}}
POST poddisruptionbudgets {metadata: {name: x}, spec: {maxUnavailable: 1, $selector}}
soon GET pods -> 200 {items: [$p]}
PATCH pods/$p/status $running
soon GET poddisruptionbudgets/x -> 200 {status: {expectedPods: 1, disruptionsAllowed: 1}}
POST jobs {metadata: {name: j}, spec: {template: {metadata: {labels: {app: x}}, spec: {restartPolicy: Never, $c}}}}
soon GET poddisruptionbudgets/x -> 200 {status: {disruptionsAllowed: 0, conditions: [{reason: SyncFailed}]}}

## An owner that is not a pod's controller leaves it alone
POST replicasets {metadata: {name: x}, spec: {replicas: 0, $x}} -> 201 {metadata: {uid: "=>uid"}}
POST pods {metadata: {name: a, ownerReferences: [{apiVersion: apps/v1, kind: ReplicaSet, name: x, uid: $uid}]}, spec: {$c}}
PATCH replicasets/x $next
still GET pods/a -> 200 {metadata: {ownerReferences: [{}]}}

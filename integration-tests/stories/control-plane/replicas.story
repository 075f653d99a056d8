let c containers: [{name: c, image: i}]
let running {status: {phase: Running, conditions: [{type: Ready, status: "True"}]}}
let selector selector: {matchLabels: {app: x}}
let x $selector, template: {metadata: {labels: {app: x}}, spec: {$c}}
let next {spec: {template: {metadata: {labels: {v: b}}}}}
let p {metadata: {name: "=>p"}}
let scaler POST horizontalpodautoscalers {metadata: {name: x}, spec: {scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: x}

## A new rollout scales down a stuck ReplicaSet and keeps available pods
POST deployments {metadata: {name: x}, spec: {$x}}
soon GET pods -> 200 {items: [$p]}
PATCH pods/$p/status $running
soon GET deployments/x -> 200 {status: {availableReplicas: 1}}
PATCH deployments/x $next
soon GET pods -> 200 {items: [{}, {}]}
PATCH deployments/x {spec: {template: {metadata: {labels: {v: c}}}}}
soon GET pods?labelSelector=v -> 200 {items: [{metadata: {labels: {v: c}}}]}
GET pods/$p

## A paused Deployment propagates annotations and minReadySeconds to its ReplicaSet
POST deployments {metadata: {name: x}, spec: {$x}}
soon GET replicasets -> 200 {items: [$p]}
PATCH deployments/x {metadata: {annotations: {a: b}}, spec: {paused: true, minReadySeconds: 9}}
soon GET replicasets/$p -> 200 {metadata: {annotations: {a: b}}, spec: {minReadySeconds: 9}}

## A Recreate rollout exceeds its progress deadline if an old pod is never removed
POST deployments {metadata: {name: x}, spec: {strategy: {type: Recreate}, $x}}
soon GET pods -> 200 {items: [$p]}
PATCH pods/$p {metadata: {finalizers: [a.io/b]}}
PATCH deployments/x {spec: {progressDeadlineSeconds: 1, template: {metadata: {labels: {v: b}}}}}
soon GET deployments/x -> 200 {status: {conditions: [{reason: ProgressDeadlineExceeded, message: '~Deployment "x"'}, "..."]}}

## A Deployment reports ReplicaFailure until its pods are admitted
POST deployments {metadata: {name: x}, spec: {$selector, template: {metadata: {labels: {app: x}}, spec: {serviceAccountName: a, $c}}}}
soon GET deployments/x -> 200 {status: {conditions: [{type: ReplicaFailure, reason: FailedCreate}, "..."]}}
POST serviceaccounts {metadata: {name: a}}
soon GET deployments/x -> 200 {status: {replicas: 1, conditions: "!~ReplicaFailure"}}

## A ReplicationController creates pods from a template that has a resourceVersion
POST replicationcontrollers {metadata: {name: x}, spec: {template: {metadata: {labels: {app: x}, resourceVersion: "1"}, spec: {$c}}}}
soon GET pods -> 200 {items: [{}]}

## An HPA without metrics still enforces minReplicas
POST deployments {metadata: {name: x}, spec: {$x}}
$scaler, minReplicas: 2, maxReplicas: 3}}
soon GET deployments/x -> 200 {spec: {replicas: 2}}
soon GET horizontalpodautoscalers/x -> 200 {status: {desiredReplicas: 2, lastScaleTime: "=>at"}}

## A PDB uses the controller's scale and allows no disruptions if a controller has no scale
POST deployments {metadata: {name: x}, spec: {$x}}
POST poddisruptionbudgets {metadata: {name: x}, spec: {maxUnavailable: 1, $selector}}
soon GET pods -> 200 {items: [$p]}
PATCH pods/$p/status $running
soon GET poddisruptionbudgets/x -> 200 {status: {expectedPods: 1, disruptionsAllowed: 1}}
POST jobs {metadata: {name: j}, spec: {template: {metadata: {labels: {app: x}}, spec: {restartPolicy: Never, $c}}}}
soon GET poddisruptionbudgets/x -> 200 {status: {disruptionsAllowed: 0, conditions: [{reason: SyncFailed}]}}

## A ReplicaSet ignores a pod that it owns but does not control
POST replicasets {metadata: {name: x}, spec: {replicas: 0, $x}} -> 201 {metadata: {uid: "=>uid"}}
POST pods {metadata: {name: a, ownerReferences: [{apiVersion: apps/v1, kind: ReplicaSet, name: x, uid: $uid}]}, spec: {$c}}
PATCH replicasets/x $next
still GET pods/a -> 200 {metadata: {ownerReferences: [{}]}}

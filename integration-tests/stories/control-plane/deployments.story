let c containers: [{name: c, image: i}]
let running {status: {phase: Running, conditions: [{type: Ready, status: "True"}]}}
let x selector: {matchLabels: {app: x}}, template: {metadata: {labels: {app: x, v: a}}, spec: {$c}}
let next {spec: {template: {metadata: {labels: {v: b}}}}}
let p {metadata: {name: "=>p"}}
let q {metadata: {name: "=>q"}}
let cost controller.kubernetes.io/pod-deletion-cost
let revision deployment.kubernetes.io/revision

## A ReplicaSet scales down unready pods first, then by pod-deletion-cost
POST replicasets {metadata: {name: x}, spec: {replicas: 3, $x}}
soon GET pods -> 200 {items: [$p, $q, {}]}
PATCH pods/$p {metadata: {annotations: {$cost: "-1"}}}
PATCH pods/$q {metadata: {annotations: {$cost: "-5"}}}
PATCH pods/$p/status $running
PATCH pods/$q/status $running
soon GET replicasets/x -> 200 {status: {readyReplicas: 2}}
PATCH replicasets/x/scale {spec: {replicas: 1}}
soon GET pods -> 200 {items: [{metadata: {name: $p}}]}

## A ReplicationController adopts matching pods and releases pods that stop matching
POST replicationcontrollers {metadata: {name: x}, spec: {template: {metadata: {labels: {app: x}}, spec: {$c}}}}
POST pods {metadata: {name: a, labels: {app: x}}, spec: {nodeName: n1, $c}}
soon GET pods -> 200 {items: [{metadata: {name: a, ownerReferences: [{name: x, controller: true}]}}]}
PATCH pods/a {metadata: {labels: {app: z}}}
soon GET pods -> 200 {items: [{metadata: {ownerReferences: []}}, {metadata: {generateName: x-}}]}

## The Recreate strategy waits for terminating pods and reports them in terminatingReplicas
POST deployments {metadata: {name: x}, spec: {strategy: {type: Recreate}, $x}}
soon GET pods -> 200 {items: [$p]}
POST pods/$p/binding {apiVersion: v1, kind: Binding, metadata: {name: $p}, target: {name: n1}}
PATCH deployments/x $next
soon GET deployments/x -> 200 {status: {replicas: null, terminatingReplicas: 1}}
still GET replicasets -> 200 {items: [{status: {terminatingReplicas: 1}}]}
DELETE pods/$p?gracePeriodSeconds=0
soon GET deployments/x -> 200 {status: {updatedReplicas: 1, terminatingReplicas: 0}}

## A paused Deployment scales but does not roll out
POST deployments {metadata: {name: x}, spec: {$x}}
soon GET pods -> 200 {items: [{}]}
PATCH deployments/x {spec: {paused: true, replicas: 2}}
PATCH deployments/x $next
soon GET deployments/x -> 200 {status: {observedGeneration: 3, replicas: 2, conditions: [{reason: DeploymentPaused}, "..."]}}
GET replicasets -> 200 {items: [{}]}
PATCH deployments/x {spec: {paused: false}}
soon GET deployments/x -> 200 {status: {replicas: 3, updatedReplicas: 1}}

## A Deployment scales proportionally during a rollout
POST deployments {metadata: {name: x}, spec: {replicas: 4, strategy: {rollingUpdate: {maxSurge: 2, maxUnavailable: 0}}, $x}}
soon GET deployments/x -> 200 {status: {replicas: 4}}
PATCH deployments/x $next
soon GET deployments/x -> 200 {status: {replicas: 6, updatedReplicas: 2}}
PATCH deployments/x/scale {spec: {replicas: 10}}
soon GET deployments/x -> 200 {status: {replicas: 12, updatedReplicas: 4}}

## A Deployment reports ProgressDeadlineExceeded until it makes progress
POST deployments {metadata: {name: x}, spec: {progressDeadlineSeconds: 1, $x}}
soon GET deployments/x -> 200 {status: {conditions: [{status: "False", reason: ProgressDeadlineExceeded}, "..."]}}
soon GET pods -> 200 {items: [$p]}
PATCH pods/$p/status $running
soon GET deployments/x -> 200 {status: {conditions: [{reason: NewReplicaSetAvailable}, {type: Available, status: "True"}, "..."]}}

## A rollback reuses the old ReplicaSet with a new revision
POST deployments {metadata: {name: x}, spec: {$x}}
soon GET replicasets -> 200 {items: [$p]}
PATCH deployments/x $next
soon GET replicasets -> 200 {items: [{}, {}]}
PATCH deployments/x {spec: {$x}}
soon GET replicasets/$p -> 200 {metadata: {annotations: {$revision: "3", $revision-history: "1"}}}

## revisionHistoryLimit is enforced while a Deployment is paused
POST deployments {metadata: {name: x}, spec: {replicas: 0, $x}}
soon GET replicasets -> 200 {items: [$p]}
PATCH deployments/x $next
soon GET replicasets -> 200 {items: [{}, {}]}
PATCH deployments/x {spec: {paused: true, revisionHistoryLimit: 0}}
soon GET replicasets/$p -> 404

## A recreated Deployment adopts the orphaned ReplicaSet and its pods
POST deployments {metadata: {name: x}, spec: {$x}}
soon GET pods -> 200 {items: [$p]}
DELETE deployments/x?propagationPolicy=Orphan
soon POST deployments {metadata: {name: x}, spec: {$x}}
soon GET deployments/x -> 200 {status: {updatedReplicas: 1}}
GET pods -> 200 {items: [{metadata: {name: $p}}]}

## A long Deployment name is truncated to fit the template hash
let l aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa
POST deployments {metadata: {name: $l$l$l$l$l}, spec: {$x}}
soon GET pods -> 200 {items: [{}]}

## A rollout whose first pod is rejected exceeds its progress deadline
POST deployments {metadata: {name: x}, spec: {progressDeadlineSeconds: 2, $x}}
soon GET pods -> 200 {items: [$p]}
PATCH pods/$p/status $running
soon GET deployments/x -> 200 {status: {conditions: [{reason: NewReplicaSetAvailable}, "..."]}}
PATCH deployments/x {spec: {template: {spec: {serviceAccountName: none}}}}
soon GET deployments/x -> 200 {status: {conditions: [{reason: ProgressDeadlineExceeded}, "..."]}}

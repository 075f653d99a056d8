let pod {nodeName: n1, containers: [{name: c, image: i}]}
let running {status: {phase: Running, conditions: [{type: Ready, status: "True"}]}}
let eviction apiVersion: policy/v1, kind: Eviction
POST nodes {metadata: {name: n1}}

## The Eviction API allows only as many disruptions as the PDB permits
POST pods {metadata: {name: a, labels: {app: x}}, spec: $pod}
POST pods {metadata: {name: b, labels: {app: x}}, spec: $pod}
PATCH pods/a/status $running
PATCH pods/b/status $running
POST poddisruptionbudgets {metadata: {name: x}, spec: {minAvailable: 1, selector: {matchLabels: {app: x}}}}
soon GET poddisruptionbudgets/x -> 200 {status: {disruptionsAllowed: 1}}
POST pods/b/eviction?dryRun=All {$eviction, metadata: {name: b}}
POST pods/a/eviction {$eviction, metadata: {name: a}}
GET pods/a -> 200 {metadata: {deletionTimestamp: "=>at"}, status: {conditions: [{reason: EvictionByEvictionAPI}, "..."]}}
still POST pods/b/eviction {$eviction, metadata: {name: b}} -> 429 {details: {causes: [{reason: DisruptionBudget}]}}
GET pods/b -> 200 {metadata: {deletionTimestamp: null}}

## Evicting an unready pod under a violated PDB requires unhealthyPodEvictionPolicy AlwaysAllow
POST pods {metadata: {name: a}, spec: $pod}
PATCH pods/a/status {status: {phase: Running}}
POST poddisruptionbudgets {metadata: {name: x}, spec: {minAvailable: 1, selector: {}}}
soon GET poddisruptionbudgets/x -> 200 {status: {expectedPods: 1}}
POST pods/a/eviction {$eviction, metadata: {name: a}} -> 429
PATCH poddisruptionbudgets/x {spec: {unhealthyPodEvictionPolicy: AlwaysAllow}}
soon POST pods/a/eviction {apiVersion: policy/v1beta1, kind: Eviction, metadata: {name: a}}

## A pending pod is evicted regardless of its PDB and gets a disruption condition
POST pods {metadata: {name: a}, spec: $pod}
POST poddisruptionbudgets {metadata: {name: x}, spec: {minAvailable: 1, selector: {}}}
POST pods/a/eviction {$eviction, metadata: {name: a}, deleteOptions: {preconditions: {uid: other}}} -> 409
POST pods/a/eviction {$eviction, metadata: {name: a}}
GET pods/a -> 200 {status: {conditions: [{reason: EvictionByEvictionAPI}, "..."]}}

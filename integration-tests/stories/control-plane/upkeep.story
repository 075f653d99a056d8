let c containers: [{name: c, image: i}]
let serving {status: {phase: Running, podIP: 10.1.0.1, conditions: [{type: Ready, status: "True"}]}}
let secret type: kubernetes.io/service-account-token, metadata: {name: s, annotations: {kubernetes.io/service-account.name: a}}
POST nodes {metadata: {name: n1}, spec: {taints: [{key: k, effect: NoExecute}]}}

## Taint eviction uses the tolerationSeconds of the first matching toleration
let briefly {key: k, effect: NoExecute, tolerationSeconds: 1}
POST pods {metadata: {name: a}, spec: {nodeName: n1, $c, tolerations: [{operator: Exists}, $briefly]}}
POST pods {metadata: {name: b}, spec: {nodeName: n1, $c, tolerations: [$briefly, {operator: Exists}]}}
soon GET pods/b -> 200 {metadata: {deletionTimestamp: "=>at"}, status: "~DeletionByTaintManager"}
still GET pods/a -> 200 {metadata: {deletionTimestamp: null}}

## Endpoints and EndpointSlices are updated while a finalizer delays Service deletion
POST services {metadata: {name: x, finalizers: [a.io/b]}, spec: {selector: {app: x}, ports: [{port: 80}]}}
POST pods {metadata: {name: a, labels: {app: x}}, spec: {nodeName: n1, tolerations: [{operator: Exists}], $c}}
PATCH pods/a/status $serving
soon GET endpointslices -> 200 "~10.1.0.1"
DELETE services/x
PATCH pods/a/status {status: {podIP: 10.1.0.2, podIPs: [{ip: 10.1.0.2}]}}
soon GET endpoints/x -> 200 "~10.1.0.2"
soon GET endpointslices -> 200 "~10.1.0.2"

## Endpoints of a headless Service omit a pod that has none of its ports
POST pods {metadata: {name: a, labels: {app: x}}, spec: {nodeName: n1, tolerations: [{operator: Exists}], $c}}
PATCH pods/a/status $serving
POST services {metadata: {name: x}, spec: {clusterIP: None, selector: {app: x}, ports: [{port: 80}]}}
soon GET endpoints/x -> 200 {subsets: [{}]}
PATCH services/x {spec: {ports: [{port: 80, targetPort: web}]}}
soon GET endpoints/x -> 200 {subsets: []}

## The token controller repairs a stale ca.crt without changing the token
POST serviceaccounts {metadata: {name: a}}
POST secrets {$secret}
soon GET secrets/s -> 200 {data: {token: "=>token", ca.crt: "=>authority"}}
PATCH secrets/s {data: {ca.crt: eA==}}
soon GET secrets/s -> 200 {data: {token: $token, ca.crt: $authority}}

## The token controller reissues a cleared token and deletes the Secret with its ServiceAccount
POST serviceaccounts {metadata: {name: a}}
POST secrets {$secret}
soon GET secrets/s -> 200 {data: {token: "~ZXlK"}}
PATCH secrets/s {data: {token: ""}}
soon GET secrets/s -> 200 {data: {token: "~ZXlK"}}
DELETE serviceaccounts/a
soon GET secrets/s -> 404

## An approved CSR is signed unless its usages are invalid for the signer
RUN openssl req -new -newkey ed25519 -nodes -keyout /dev/null -subj /CN=eve 2>/dev/null | base64 -w0 -> 0 "=>request"
let asks request: $request, signerName: kubernetes.io/kube-apiserver-client
let approved {status: {conditions: [{type: Approved, status: "True"}]}}
POST certificatesigningrequests {metadata: {name: a}, spec: {$asks, usages: [client auth]}}
POST certificatesigningrequests {metadata: {name: b}, spec: {$asks, usages: [server auth]}}
PATCH certificatesigningrequests/a/approval $approved
PATCH certificatesigningrequests/b/approval $approved
soon GET certificatesigningrequests/a -> 200 {status: {certificate: "=>pem"}}
soon GET certificatesigningrequests/b -> 200 {status: {certificate: null, conditions: [{}, {reason: SignerValidationFailure}]}}

## A PDB uses the scale subresource of a custom resource, even one whose kind is StatefulSet
# Upstream passes only if the CRD is 30 s older than the PDB.
POST customresourcedefinitions {metadata: {name: statefulsets.a.io}, spec: {group: a.io, scope: Namespaced,
  names: {plural: statefulsets, kind: StatefulSet}, versions: [{name: v1, served: true, storage: true,
  subresources: {scale: {specReplicasPath: .spec.size, statusReplicasPath: .status.size}},
  schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}
let kind apiVersion: a.io/v1, kind: StatefulSet
soon POST /apis/a.io/v1/namespaces/$ns/statefulsets {$kind, metadata: {name: x}, spec: {size: 3}} -> 201 {metadata: {uid: "=>uid"}}
POST pods {metadata: {name: a, labels: {app: x}, ownerReferences: [{$kind, name: x, uid: $uid, controller: true}]}, spec: {$c}}
POST poddisruptionbudgets {metadata: {name: x}, spec: {maxUnavailable: 1, selector: {}}}
soon GET poddisruptionbudgets/x -> 200 {status: {expectedPods: 3}}

## A legacy token Secret records its last use and is rejected once labeled invalid
POST serviceaccounts {metadata: {name: a}, secrets: [{name: s}]}
POST secrets {$secret}
soon GET secrets/s -> 200 {data: {token: "=>token"}}
RUN echo $token | base64 -d -> 0 "=>jwt"
soon POST tokenreviews {spec: {token: $jwt}} -> 201 {status: {authenticated: true}}
soon GET secrets/s -> 200 {metadata: {labels: {kubernetes.io/legacy-token-last-used: "=>day"}}}
PATCH secrets/s {metadata: {labels: {kubernetes.io/legacy-token-invalid-since: "$day"}}}
# Upstream caches a successful authentication for ten seconds.
soon POST tokenreviews {spec: {token: $jwt}} -> 201 {status: {error: "~invalid"}}

let rbac apiGroups: [rbac.authorization.k8s.io]
let secrets {apiGroups: [""], resources: [secrets], verbs: [get]}
let pods {apiGroups: [""], resources: [pods], verbs: [list]}
let eve subjects: [{kind: User, name: eve}]
let author POST rolebindings {metadata: {name: author}, $eve, roleRef: {kind: ClusterRole, name: author}}
let unheld 403 {message: "~not currently held"}
let pod containers: [{name: c, image: i}]
let token POST serviceaccounts/default/token
let issued 201 {status: {token: "=>jwt"}}
let valid 201 {status: {authenticated: true}}
let void 201 {status: {authenticated: null, error: "=>why"}}
let csrs certificatesigningrequests
let certificates apiGroups: [certificates.k8s.io]
let request openssl req -new -newkey ed25519 -nodes -keyout /dev/null 2>/dev/null -subj
POST clusterroles {metadata: {name: author}, rules: [$pods,
  {$rbac, resources: [roles, rolebindings, clusterroles], verbs: [create, patch]}]}
POST clusterroles {metadata: {name: secrets}, rules: [$secrets]}

## RBAC prevents privilege escalation through a Role unless the user has the escalate verb
$author
soon as eve POST roles {metadata: {name: a}, rules: [$pods]}
as eve POST roles {metadata: {name: b}, rules: [$secrets]} -> $unheld
as eve PATCH roles/a {rules: [{apiGroups: [""], resources: [pods], verbs: ["*"]}]} -> $unheld
as eve APPLY roles/b?fieldManager=m {apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: b}, rules: [$secrets]} -> 403
POST roles {metadata: {name: up}, rules: [{$rbac, resources: [roles], verbs: [escalate]}]}
POST rolebindings {metadata: {name: up}, $eve, roleRef: {kind: Role, name: up}}
soon as eve PATCH roles/a {rules: [$secrets]}

## An RBAC escalation error lists only the missing permissions
$author
soon as eve GET pods
as eve POST roles {metadata: {name: a}, rules: [{apiGroups: [""], resources: [pods], verbs: [list, delete]}]}
  -> 403 {message: '~Resources:["pods"], Verbs:["delete"]'}

## Creating a RoleBinding requires the role's permissions or the bind verb, and grants access in its namespace only
$author
soon as eve GET pods
let binding {metadata: {name: s}, $eve, roleRef: {kind: ClusterRole, name: secrets}}
as eve POST rolebindings $binding -> $unheld
as eve POST rolebindings {metadata: {name: s}, $eve, roleRef: {kind: Role, name: none}} -> 404
POST roles {metadata: {name: b}, rules: [{$rbac, resources: [clusterroles], verbs: [bind], resourceNames: [secrets]}]}
POST rolebindings {metadata: {name: b}, $eve, roleRef: {kind: Role, name: b}}
soon as eve POST rolebindings $binding
as eve POST rolebindings {metadata: {name: t}, $eve, roleRef: {kind: ClusterRole, name: cluster-admin}} -> $unheld
soon as eve GET secrets/x -> 404
as eve GET /api/v1/namespaces/default/secrets/x -> 403
PATCH rolebindings/s {roleRef: {name: view}} -> 422
DELETE rolebindings/s
soon as eve GET secrets/x -> 403

## Adding an aggregation rule or label to a ClusterRole is checked for escalation
POST clusterrolebindings {metadata: {name: $ns}, subjects: [{kind: User, name: mal}], roleRef: {kind: ClusterRole, name: author}}
soon as mal GET pods
as mal POST clusterroles {metadata: {name: $ns}, aggregationRule: {clusterRoleSelectors: [{matchLabels: {a: b}}]}} -> 403
as mal PATCH clusterroles/secrets {metadata: {labels: {rbac.authorization.k8s.io/aggregate-to-view: "true"}}} -> $unheld

## Finalizer updates on Roles and RoleBindings skip the escalation check
$author
POST roles {metadata: {name: s}, rules: [$secrets]}
POST rolebindings {metadata: {name: s}, roleRef: {kind: ClusterRole, name: secrets}}
soon as eve PATCH roles/s {metadata: {finalizers: [a.io/b]}}
as eve PATCH rolebindings/s {$eve} -> $unheld
as eve PATCH rolebindings/s {metadata: {finalizers: [a.io/b]}}

## ClusterRole aggregation propagates added and removed rules from view to admin
POST clusterroles {metadata: {name: $ns, labels: {rbac.authorization.k8s.io/aggregate-to-view: "true"}},
  rules: [{apiGroups: [a.io], resources: [kites], verbs: [fly]}]}
POST rolebindings {metadata: {name: a}, $eve, roleRef: {kind: ClusterRole, name: admin}}
let ask as eve POST selfsubjectaccessreviews {spec: {resourceAttributes: {namespace: $ns, group: a.io, resource: kites, verb: fly}}}
soon $ask -> 201 {status: {allowed: true}}
DELETE clusterroles/$ns
soon $ask -> 201 {status: {allowed: false}}

## A rule with resourceNames allows a list only with a matching metadata.name field selector
POST roles {metadata: {name: a}, rules: [{apiGroups: [""], resources: [secrets, "*/status"], verbs: ["*"], resourceNames: [a]}]}
POST rolebindings {metadata: {name: a}, $eve, roleRef: {kind: Role, name: a}}
soon as eve GET secrets?fieldSelector=metadata.name=a
as eve GET secrets -> 403
as eve GET secrets?fieldSelector=metadata.name!=a -> 403
as eve POST secrets {metadata: {name: a}} -> 403
as eve GET pods/a/status -> 404
as eve GET pods/a -> 403

## Create-on-update and server-side apply require the create verb
POST roles {metadata: {name: a}, rules: [{apiGroups: ["*"], resources: [endpoints], verbs: [list, update, patch]}]}
POST rolebindings {metadata: {name: a}, $eve, roleRef: {kind: Role, name: a}}
soon as eve GET endpoints
as eve PUT endpoints/a {metadata: {name: a}} -> 403
as eve APPLY endpoints/a?fieldManager=m {apiVersion: v1, kind: Endpoints, metadata: {name: a}} -> 403

## Impersonation adds the implicit groups of the impersonated user
let who POST selfsubjectreviews {}
as eve,x $who -> 201 {status: {userInfo: {username: eve, groups: [x, "system:authenticated"]}}}
as system:serviceaccount:a:b $who
  -> 201 {status: {userInfo: {groups: ["system:serviceaccounts", "system:serviceaccounts:a", "system:authenticated"]}}}
as system:serviceaccount:a:b,x $who -> 201 {status: {userInfo: {groups: [x, "system:authenticated"]}}}
as system:anonymous $who -> 403
as system:anonymous GET /version

## Impersonating system:unauthenticated does not add system:authenticated
as eve,system:unauthenticated POST selfsubjectreviews {} -> 403

## A ServiceAccount token is valid only for its audiences and until the ServiceAccount is deleted
$token {spec: {expirationSeconds: 599}} -> 422
$token {spec: {audiences: [a, b]}} -> $issued
POST tokenreviews {spec: {token: $jwt}} -> $void
let review POST tokenreviews {spec: {token: $jwt, audiences: [b, c]}}
$review -> 201 {status: {audiences: [b], user: {username: "system:serviceaccount:$ns:default"}}}
DELETE serviceaccounts/default
soon GET serviceaccounts/default
soon $review -> $void

## A pod-bound token carries the pod UID, has an extended expiry, and is invalid for a recreated pod
POST pods {metadata: {name: a}, spec: {$pod}} -> 201 {metadata: {uid: "=>uid"}}
let bound boundObjectRef: {apiVersion: v1, kind: Pod, name
$token {spec: {$bound: b}}} -> 404
$token {spec: {$bound: a, uid: other}}} -> 409
POST serviceaccounts {metadata: {name: other}}
POST serviceaccounts/other/token {spec: {$bound: a}}} -> 400
$token {spec: {$bound: a}, expirationSeconds: 3607}} -> 201 {spec: {expirationSeconds: 3607}, status: {token: "=>jwt"}}
RUN echo $jwt== | cut -d. -f2 | tr _- /+ | base64 -d 2>/dev/null; true -> 0 {exp: "=>exp", iat: "=>iat"}
RUN test $(($exp - $iat)) = 31536000
POST tokenreviews {spec: {token: $jwt}} -> 201 {status: {user: {extra: {authentication.kubernetes.io/pod-uid: [$uid]}}}}
DELETE pods/a
POST pods {metadata: {name: a}, spec: {$pod}}
soon POST tokenreviews {spec: {token: $jwt}} -> $void

## A Secret-bound token stays valid while a finalizer delays deletion of the Secret
POST secrets {metadata: {name: a, finalizers: [a.io/b]}}
$token {spec: {boundObjectRef: {apiVersion: v1, kind: Secret, name: a}}} -> $issued
DELETE secrets/a
still POST tokenreviews {spec: {token: $jwt}} -> $valid
PATCH secrets/a {metadata: {finalizers: null}}
soon POST tokenreviews {spec: {token: $jwt}} -> $void

## A node-bound token is invalidated when the Node is deleted
POST nodes {metadata: {name: $ns}}
$token {spec: {boundObjectRef: {apiVersion: v1, kind: Node, name: $ns}}} -> $issued
POST tokenreviews {spec: {token: $jwt}} -> 201 {status: {user: {extra: {authentication.kubernetes.io/node-name: [$ns]}}}}
DELETE nodes/$ns
soon POST tokenreviews {spec: {token: $jwt}} -> $void

## Admission rejects a client CSR for system:masters
RUN $request /O=system:masters/CN=eve | base64 -w0 -> 0 "=>pem"
POST $csrs {metadata: {name: $ns}, spec: {request: $pem, signerName: kubernetes.io/kube-apiserver-client, usages: [client auth]}} -> 403

## A node can create CSRs only for its own name
RUN $request /O=system:nodes/CN=system:node:a | base64 -w0 -> 0 "=>pem"
let ask POST $csrs {metadata: {generateName: a}, spec: {request: $pem, signerName: kubernetes.io/kubelet-serving, usages: [server auth]}}
as system:node:a,system:nodes $ask
as system:node:b,system:nodes $ask -> 403

## CSR approval and signing are authorized per signer, and approval is timestamped and final
RUN $request /CN=x | base64 -w0 -> 0 "=>pem"
let write {$certificates, resources: [$csrs, $csrs/approval, $csrs/status], verbs: ["*"]}
let approved {type: Approved, status: "True"}
POST clusterroles {metadata: {name: $ns}, rules: [$write]}
POST clusterrolebindings {metadata: {name: $ns}, subjects: [{kind: User, name: ca}], roleRef: {kind: ClusterRole, name: $ns}}
soon as ca POST $csrs {metadata: {name: a}, spec: {request: $pem, signerName: a.io/b, usages: [client auth], username: root}}
  -> 201 {spec: {username: ca}}
as ca PATCH $csrs/a/approval {status: {conditions: [$approved]}} -> 403 {message: "~not permitted to approve"}
PATCH clusterroles/$ns {rules: [$write, {$certificates, resources: [signers], resourceNames: [a.io/*], verbs: [approve]}]}
soon as ca PATCH $csrs/a/approval {status: {conditions: [$approved]}}
  -> 200 {status: {conditions: [{lastUpdateTime: "=>at", lastTransitionTime: "=>at"}]}}
PATCH $csrs/a/approval {status: {conditions: [{type: Denied, status: "True"}]}} -> 422
let add as ca JSONPATCH $csrs/a/status [{op: add, path: /status/conditions/-, value: {status: "True", type
$add: Failed}}] -> 403 {message: "~not permitted to sign"}
$add: Queued}}] -> 403

## SelfSubjectRulesReview and LocalSubjectAccessReview report permissions in a namespace
let reviews /apis/authorization.k8s.io/v1
let may POST $reviews/namespaces/$ns/localsubjectaccessreviews {spec: {user: eve, resourceAttributes: {namespace: $ns, resource: pods, verb
$author
soon as eve POST $reviews/selfsubjectrulesreviews {spec: {namespace: $ns}} -> 201 {status: {resourceRules: [$pods, "..."]}}
$may: list}}} -> 201 {status: {allowed: true}}
$may: get}}} -> 201 {status: {allowed: false}}

let held finalizers: [a.io/b]
let free {metadata: {finalizers: null}}
let made 201 {metadata: {uid: "=>uid"}}
let going 200 {metadata: {deletionTimestamp: "=>at"}}
let map apiVersion: v1, kind: ConfigMap
let kite apiVersion: a.io/v1, kind: Kite
let defined group: a.io, versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
POST customresourcedefinitions {metadata: {name: kites.a.io}, spec: {$defined, scope: Namespaced, names: {plural: kites, kind: Kite}}}
soon GET /apis/a.io/v1/kites

## A terminating namespace rejects new objects and reports remaining content in its conditions
let kites /apis/a.io/v1/namespaces/$ns/kites
POST $kites {$kite, metadata: {name: a, $held}}
POST secrets {metadata: {name: a}}
DELETE namespaces/$ns -> 200 {status: {phase: Terminating}}
soon POST secrets?dryRun=All {metadata: {name: b}} -> 403 {details: {causes: [{reason: NamespaceTerminating}]}}
soon GET secrets/a -> 404
soon GET namespaces/$ns -> 200 {status: {conditions: [{type: NamespaceContentRemaining, status: "True", message: "~kites.a.io has 1"},
  {type: NamespaceFinalizersRemaining, message: "~a.io/b in 1"}, {type: NamespaceDeletionContentFailure, status: "False"}, "..."]}}
PATCH $kites/a $free
soon GET namespaces/$ns -> 404

## Namespace deletion removes pods before other resources
POST pods {metadata: {name: a, $held}, spec: {containers: [{name: c, image: i}]}}
POST secrets {metadata: {name: a}}
DELETE namespaces/$ns
soon GET pods/a -> $going
still GET secrets/a
soon GET namespaces/$ns -> 200 {status: {conditions: [{type: NamespaceDeletionContentFailure}, "..."]}}
PATCH pods/a $free
soon GET namespaces/$ns -> 404

## Namespace deletion waits for both spec and metadata finalizers
DELETE namespaces/default -> 403
POST namespaces {metadata: {name: a, $held}, spec: {$held}} -> 201 {spec: {finalizers: [a.io/b, kubernetes]}}
DELETE namespaces/a
soon GET namespaces/a -> 200 {spec: {$held}}
PATCH namespaces/a {spec: {finalizers: null}} -> 200 {spec: {$held}}
PUT namespaces/a/finalize {metadata: {name: a, $held}, spec: {}}
GET namespaces/a -> $going
PATCH namespaces/a $free
soon GET namespaces/a -> 404

## Foreground deletion waits for blocking dependents at any depth
let kites /apis/a.io/v1/namespaces/$ns/kites
POST $kites {$kite, metadata: {name: a}} -> $made
POST secrets {metadata: {name: loose, $held, ownerReferences: [{$kite, name: a, uid: $uid}]}}
POST configmaps {metadata: {name: b, ownerReferences: [{$kite, name: a, uid: $uid, blockOwnerDeletion: true}]}} -> $made
POST $kites {$kite, metadata: {name: c, $held, ownerReferences: [{$map, name: b, uid: $uid, blockOwnerDeletion: true}]}}
still GET $kites/c
DELETE $kites/a {propagationPolicy: Foreground} -> 200 {metadata: {finalizers: [foregroundDeletion]}}
soon GET $kites/c -> $going
still GET $kites/a
PATCH $kites/c $free
soon GET $kites/a -> 404
soon GET secrets/loose -> $going

## Orphan deletion keeps dependents and removes their ownerReferences
let kites /apis/a.io/v1/namespaces/$ns/kites
POST $kites {$kite, metadata: {name: a}} -> $made
POST $kites {$kite, metadata: {name: b, ownerReferences: [{$kite, name: a, uid: $uid}]}}
DELETE $kites/a?propagationPolicy=Orphan
soon GET $kites/a -> 404
still GET $kites/b -> 200 {metadata: {ownerReferences: []}}

## The garbage collector deletes a dependent only after its last owner
POST configmaps {metadata: {name: a}} -> 201 {metadata: {uid: "=>first"}}
POST configmaps {metadata: {name: b}} -> $made
POST secrets {metadata: {name: c, ownerReferences: [{$map, name: a, uid: $first, blockOwnerDeletion: true}, {$map, name: b, uid: $uid}]}}
DELETE configmaps/a {propagationPolicy: Foreground}
soon GET configmaps/a -> 404
soon GET secrets/c -> 200 {metadata: {ownerReferences: [{name: b}]}}
DELETE configmaps/b
soon GET secrets/c -> 404

## A background delete with a resourceVersion precondition removes the foregroundDeletion finalizer
POST configmaps {metadata: {name: a}} -> $made
POST secrets {metadata: {name: b, finalizers: [a.io/b], ownerReferences: [{$map, name: a, uid: $uid, blockOwnerDeletion: true}]}}
still GET secrets/b
DELETE configmaps/a {propagationPolicy: Foreground} -> 200 {metadata: {resourceVersion: "=>version"}}
DELETE configmaps/a {propagationPolicy: Background, preconditions: {resourceVersion: "$version"}}
GET configmaps/a -> 404

## An ownership cycle does not block foreground deletion
POST configmaps {metadata: {name: a}} -> $made
POST configmaps {metadata: {name: b, ownerReferences: [{$map, name: a, uid: $uid, blockOwnerDeletion: true}]}} -> $made
PATCH configmaps/a {metadata: {ownerReferences: [{$map, name: b, uid: $uid, blockOwnerDeletion: true}]}}
DELETE configmaps/a {propagationPolicy: Foreground}
soon GET configmaps/a -> 404
soon GET configmaps/b -> 404

## The garbage collector treats a cross-namespace owner as absent and keeps objects with unresolvable owners
POST /api/v1/namespaces/default/configmaps {metadata: {name: a}} -> $made
POST secrets {metadata: {name: b, ownerReferences: [{apiVersion: b.io/v1, kind: Unknown, name: a, uid: u}]}}
POST clusterroles {metadata: {name: $ns, ownerReferences: [{$map, name: none, uid: v}]}}
POST secrets {metadata: {name: a, ownerReferences: [{$map, name: a, uid: $uid}]}}
soon GET secrets/a -> 404
still GET secrets/b
GET clusterroles/$ns

## Deleting a CRD deletes its custom resources and their dependents
# Upstream passes only once the CRD is 30 s old, the discovery interval of its garbage collector.
let owl apiVersion: a.io/v1, kind: Owl
POST customresourcedefinitions {metadata: {name: owls.a.io}, spec: {$defined, scope: Cluster, names: {plural: owls, kind: Owl}}}
soon POST /apis/a.io/v1/owls {$owl, metadata: {name: a, $held}} -> $made
POST secrets {metadata: {name: a, ownerReferences: [{$owl, name: a, uid: $uid}]}}
still GET secrets/a
DELETE customresourcedefinitions/owls.a.io
soon GET /apis/a.io/v1/owls/a -> $going
PATCH /apis/a.io/v1/owls/a $free
soon GET customresourcedefinitions/owls.a.io -> 404
soon GET secrets/a -> 404

## Delete checks preconditions, and a terminating object rejects new finalizers
POST secrets {metadata: {name: a, $held}} -> $made
DELETE secrets/a {preconditions: {uid: other}} -> 409
DELETE secrets/a {preconditions: {resourceVersion: "1"}} -> 409
DELETE secrets/a {propagationPolicy: Orphan, orphanDependents: true} -> 422
DELETE secrets/a {preconditions: {uid: $uid}} -> $going
PATCH secrets/a {metadata: {finalizers: [a.io/b, a.io/c]}} -> 422
PATCH secrets/a {metadata: {deletionTimestamp: null}} -> $going

## A dependent with the orphan finalizer orphans its own dependents
POST secrets {metadata: {name: a}} -> $made
POST secrets {metadata: {name: b, finalizers: [orphan], ownerReferences: [{apiVersion: v1, kind: Secret, name: a, uid: $uid}]}} -> $made
POST secrets {metadata: {name: c, ownerReferences: [{apiVersion: v1, kind: Secret, name: b, uid: $uid}]}}
DELETE secrets/a
soon GET secrets -> 200 {items: [{metadata: {name: c, ownerReferences: null}}]}

## orphanDependents accepts True as the Python client spells it
POST secrets {metadata: {name: a}} -> $made
POST configmaps {metadata: {name: b, ownerReferences: [{apiVersion: v1, kind: Secret, name: a, uid: $uid}]}}
DELETE secrets/a?orphanDependents=True
soon GET secrets/a -> 404
still GET configmaps/b -> 200 {metadata: {ownerReferences: null}}

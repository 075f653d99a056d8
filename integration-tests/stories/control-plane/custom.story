let str type: string
let free x-kubernetes-preserve-unknown-fields: true
let a apiVersion: a.io/v1, kind: Kite, metadata: {name: a}
let in /apis/a.io/v1/namespaces
let crd customresourcedefinitions
let v1 name: v1, served: true, storage: true
let schema /spec/versions/0/schema/openAPIV3Schema
let any schema: {openAPIV3Schema: {type: object, $free}}
POST $crd {metadata: {name: kites.a.io}, spec: {group: a.io, scope: Namespaced, names: {plural: kites, kind: Kite}, versions: [{$v1,
  subresources: {scale: {specReplicasPath: .spec.size, statusReplicasPath: .status.size}},
  schema: {openAPIV3Schema: {type: object, properties: {spec: {type: object, $free}, text: {$str}, any: {$free},
  void: {$str, nullable: true, default: d}, filled: {$str, default: d}, tenth: {type: number, multipleOf: 0.1},
  cidr: {$str, format: cidr}, day: {$str, format: date}, bytes: {$str, format: byte},
  inner: {type: object, $free, x-kubernetes-embedded-resource: true},
  pod: {type: object, $free, x-kubernetes-embedded-resource: true,
  x-kubernetes-validations: [{rule: "self.kind == 'Pod' && self.metadata.name == 'p'"}]},
  rising: {type: integer, x-kubernetes-validations: [{rule: self > oldSelf}]}, low: {type: integer, maximum: 1},
  even: {type: integer, x-kubernetes-validations: [{rule: self % 2 == 0, message: odd}]},
  map: {type: object, additionalProperties: {type: integer, x-kubernetes-validations: [{rule: self > 0}]}}}}}}]}}
soon GET /apis/a.io/v1/kites

## Null is preserved only in nullable fields
POST $in/$ns/kites {$a, void: null, filled: null, text: null} -> 201 [{void: null, filled: d}, '~"void":null', '!~"text"', "..."]

## An untyped field accepts any value
APPLY $in/$ns/kites/a?fieldManager=m {$a, any: [1]} -> 201 {any: [1]}
APPLY $in/$ns/kites/a?fieldManager=m {$a, any: a} -> 200 {any: a}
APPLY $in/$ns/kites/a?fieldManager=m {$a, any: {a: b}} -> 200 {any: {a: b}}

## An embedded resource requires apiVersion and kind, and its metadata is pruned
POST $in/$ns/kites {$a, inner: {a: b}} -> 422 {details: {causes: [{field: inner.apiVersion}, {field: inner.kind}, "..."]}}
POST $in/$ns/kites {$a, inner: {apiVersion: v1, kind: A, metadata: {odd: 1}}} -> 201 {inner: {metadata: {odd: null}}}

## CEL rules can read the kind and name of an embedded resource
POST $in/$ns/kites {$a, pod: {apiVersion: v1, kind: Pod, metadata: {name: p}}}

## multipleOf tolerates floating-point rounding
POST $in/$ns/kites {$a, tenth: 0.35} -> 422
POST $in/$ns/kites {$a, tenth: 0.3}

## String formats are validated
POST $in/$ns/kites {$a, cidr: 10.0.0.0/33} -> 422
POST $in/$ns/kites {$a, day: "2026-02-30"} -> 422
POST $in/$ns/kites {$a, bytes: "!"} -> 422
POST $in/$ns/kites {$a, cidr: 10.0.0.1/8, day: "2026-02-28", bytes: YQ==}

## A transition rule is evaluated even when the field is unchanged
POST $in/$ns/kites {$a, rising: 1}
PATCH $in/$ns/kites/a {text: a} -> 422
PATCH $in/$ns/kites/a {rising: 2}

## CEL rules still run after a maximum violation
POST $in/$ns/kites {$a, low: 2, even: 1} -> 422 {details: {causes: [{field: low}, {field: even}]}}

## CEL errors show map keys in brackets in the field path
POST $in/$ns/kites {$a, map: {a: 0}} -> 422 {details: {causes: [{field: "map[a]"}]}}

## The field at specReplicasPath must be a non-negative integer
POST $in/$ns/kites {$a, spec: {size: -1}} -> 422
POST $in/$ns/kites {$a, spec: {size: a}} -> 422

## Server-side apply rejects null in a non-nullable field without a default
APPLY $in/$ns/kites/a?fieldManager=m {$a, text: null}
  -> 422 {details: {causes: [{field: text, reason: FieldValueTypeInvalid}, "..."]}}
APPLY $in/$ns/kites/a?fieldManager=m {$a, map: {a: null}} -> 422
APPLY $in/$ns/kites/a?fieldManager=m {$a, void: null, filled: null, any: null, spec: {a: null}} -> 201 {filled: d}

## The apiVersion, kind and metadata of an embedded resource are validated
POST $in/$ns/kites {$a, inner: {apiVersion: a/b/c, kind: a b, metadata: {name: a/b, labels: {a b: c}}}} -> 422 {details: {causes: [
  {field: inner.apiVersion}, {field: inner.kind}, {field: inner.metadata.name}, {field: inner.metadata.labels}, "..."]}}

## A mismatched kind is reported as an invalid field
POST $in/$ns/kites {apiVersion: a.io/v1, kind: B, metadata: {name: a}} -> 422 {details: {kind: B, causes: [{field: kind}, "..."]}}
POST $in/$ns/kites {$a}
PATCH $in/$ns/kites/a {kind: B} -> 422 {message: "~must be Kite"}

## Scale subresource errors name the custom resource's field
POST $in/$ns/kites {$a}
GET $in/$ns/kites/a/scale -> 500 {message: "~does not exist"}
PATCH $in/$ns/kites/a/scale {spec: {replicas: -1}} -> 422 {details: {causes: [{field: .spec.size}]}}

## Custom resources reject undeclared subresources and strategic merge patches
POST $in/$ns/kites {$a}
GET $in/$ns/kites/a/status -> 404 {details: {name: a, kind: kites}}
STRATEGIC $in/$ns/kites/a {} -> 415 {message: "~application/merge-patch+json", details: null}

## A CRD version cannot be removed while it is in storedVersions
POST $crd {metadata: {name: bs.b.io}, spec: {group: b.io, scope: Cluster, names: {plural: bs, kind: B}, versions: [{$v1, $any}]}}
soon POST /apis/b.io/v1/bs {apiVersion: b.io/v1, kind: B, metadata: {name: a}}
let v2 {name: v2, served: true, storage: true, $any}
PATCH $crd/bs.b.io {spec: {versions: [$v2, {name: v1, served: false, storage: false, $any}]}} -> 200 {status: {storedVersions: [v1, v2]}}
soon GET /apis/b.io/v1/bs -> 404
soon PATCH /apis/b.io/v2/bs/a {} -> 200 {metadata: {generation: 1}}
PATCH $crd/bs.b.io {spec: {versions: [$v2]}} -> 422
PATCH $crd/bs.b.io/status {status: {storedVersions: [v2]}}
PATCH $crd/bs.b.io {spec: {versions: [$v2]}}
GET /apis/b.io/v2/bs/a -> 200 {apiVersion: b.io/v2}

## A StorageVersionMigration rewrites all objects so that the old version can be removed
# Upstream needs the StorageVersionMigrator feature gate instead of this manifest.
RUN ironclad apply -f "$(printenv CARGO_MANIFEST_DIR)/../docs/examples/storage-version-migrations.yaml"
POST $crd {metadata: {name: ms.m.io}, spec: {group: m.io, scope: Namespaced, names: {plural: ms, kind: M}, versions: [{$v1, $any}]}}
soon POST /apis/m.io/v1/namespaces/$ns/ms {apiVersion: m.io/v1, kind: M, metadata: {name: a}} -> 201 {metadata: {resourceVersion: "=>old"}}
let v2 {name: v2, served: true, storage: true, $any}
PATCH $crd/ms.m.io {spec: {versions: [$v2, {name: v1, served: true, storage: false, $any}]}} -> 200 {status: {storedVersions: [v1, v2]}}
let svms /apis/storagemigration.k8s.io/v1beta1/storageversionmigrations
let migration apiVersion: storagemigration.k8s.io/v1beta1, kind: StorageVersionMigration
soon POST $svms {$migration, metadata: {name: a}, spec: {resource: {group: m.io, resource: ms}}}
POST $svms {$migration, metadata: {name: b}, spec: {resource: {resource: nothings}}}
soon GET $svms/a -> 200 {status: {conditions: [{type: Succeeded, status: "True"}, {type: Running, status: "False"}]}}
PATCH /apis/m.io/v2/namespaces/$ns/ms/a {metadata: {resourceVersion: "$old"}} -> 409
PATCH $crd/ms.m.io {spec: {versions: [$v2]}} -> 200 {status: {storedVersions: [v2]}}
soon GET $svms/b -> 200 {status: {conditions: [{type: Failed, status: "True"}, "..."]}}

## A field removed from the schema is pruned from existing objects
POST $crd {metadata: {name: cs.c.io}, spec: {group: c.io, scope: Cluster, names: {plural: cs, kind: C}, versions: [{$v1, $any}]}}
soon POST /apis/c.io/v1/cs {apiVersion: c.io/v1, kind: C, metadata: {name: a}, old: 1}
JSONPATCH $crd/cs.c.io [{op: add, path: $schema, value: {type: object}}]
soon POST /apis/c.io/v1/cs?dryRun=All {apiVersion: c.io/v1, kind: C, metadata: {name: b}, old: 1} -> 201 {old: null}
GET /apis/c.io/v1/cs/a -> 200 {old: null}
PATCH /apis/c.io/v1/cs/a?fieldValidation=Strict {metadata: {labels: {a: b}}} -> 200 {metadata: {generation: 1}}

## Validation ratcheting allows unchanged values under a stricter schema
POST $crd {metadata: {name: ds.d.io}, spec: {group: d.io, scope: Cluster, names: {plural: ds, kind: D}, versions: [{$v1, $any}]}}
soon POST /apis/d.io/v1/ds {apiVersion: d.io/v1, kind: D, metadata: {name: a}, a: 5, b: [5]}
JSONPATCH $crd/ds.d.io [{op: add, path: $schema/properties,
  value: {a: {type: integer, maximum: 1}, b: {type: array, items: {type: integer, x-kubernetes-validations: [{rule: self < 1}]}}}}]
soon PATCH /apis/d.io/v1/ds/a?dryRun=All {a: 4} -> 422
PATCH /apis/d.io/v1/ds/a {c: 1}
PATCH /apis/d.io/v1/ds/a {b: [5, 0]} -> 422

## A CRD with conflicting names is accepted once the conflict is removed
POST $crd {metadata: {name: es.e.io}, spec: {group: e.io, scope: Cluster, names: {plural: es, kind: E}, versions: [{$v1, $any}]}}
soon GET /apis/e.io/v1/es
POST $crd {metadata: {name: fs.e.io}, spec: {group: e.io, scope: Cluster, names: {plural: fs, kind: E}, versions: [{$v1, $any}]}}
soon GET $crd/fs.e.io -> 200 {status: {conditions: [{type: NamesAccepted, status: "False"}, "..."]}}
DELETE $crd/es.e.io
soon GET /apis/e.io/v1/fs

## OpenAPI v2 omits the structure of nullable and preserve-unknown-fields schemas
let known type: object, properties: {a: {type: string}}
POST customresourcedefinitions {metadata: {name: looses.v2.io}, spec: {group: v2.io, scope: Cluster, names: {plural: looses, kind: Loose},
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, required: [void, open], properties: {
  void: {$known, nullable: true}, open: {$known, x-kubernetes-preserve-unknown-fields: true}, other: {type: string, not: {enum: [a]}}}}}}]}}
soon GET /openapi/v2 -> 200 {definitions: {io.v2.v1.Loose: {required: [open], properties: {
  void: {type: null, properties: null}, open: {type: null, properties: null}, other: {type: string, not: null}}}}}

## Arrays preserve unknown fields, CEL treats null as absent, and a property can be named kind
POST $crd {metadata: {name: gs.g.io}, spec: {group: g.io, scope: Cluster, names: {plural: gs, kind: G}, versions: [{$v1, schema: {openAPIV3Schema:
  {type: object, properties: {spec: {type: object, x-kubernetes-validations: [{rule: "!has(self.void)"}], properties: {
  void: {type: string, nullable: true}, kind: {type: array, items: {type: string, nullable: true}},
  open: {type: array, x-kubernetes-preserve-unknown-fields: true, items: {type: object}}}}}}}}]}}
soon POST /apis/g.io/v1/gs {apiVersion: g.io/v1, kind: G, metadata: {name: a}, spec: {void: null, kind: [null], open: [{a: 1}]}}
  -> 201 {spec: {kind: [null], open: [{a: 1}]}}
POST /apis/g.io/v1/gs {apiVersion: g.io/v1, kind: G, metadata: {name: b}, spec: {void: a}} -> 422

## CEL rules support optional values
POST $crd {metadata: {name: hs.h.io}, spec: {group: h.io, scope: Cluster, names: {plural: hs, kind: H}, versions: [{$v1, schema: {openAPIV3Schema:
  {type: object, properties: {ns: {type: array, maxItems: 9, items: {type: integer}}, o: {type: object, properties: {a: {type: string}}}},
  x-kubernetes-validations: [{rule: "self.?ns.optMap(ns, ns[0] < ns[1]).orValue(true) && !has(self.?o.a)"},
  {rule: "[2, 1].first().value() == 2"},
  {rule: "isURL('https://a/{b} c') && !isURL('https://a b') && !format.dns1123LabelPrefix().validate('a-').hasValue()"}]}}}]}}
soon POST /apis/h.io/v1/hs {apiVersion: h.io/v1, kind: H, metadata: {name: a}, ns: [1, 2]}
POST /apis/h.io/v1/hs {apiVersion: h.io/v1, kind: H, metadata: {name: b}, ns: [2, 1]} -> 422
POST /apis/h.io/v1/hs {apiVersion: h.io/v1, kind: H, metadata: {name: b}, o: {a: b}} -> 422

let policy POST validatingadmissionpolicies
let bind POST validatingadmissionpolicybindings
let rule apiGroups: [""], apiVersions: [v1], operations: ["*"]
let secrets matchConstraints: {resourceRules: [{$rule, resources: [secrets]}]}
let maps paramKind: {apiVersion: v1, kind: ConfigMap}
let deny validationActions: [Deny], matchResources: {namespaceSelector: {matchLabels: {kubernetes.io/metadata.name
let try POST secrets?dryRun=All {metadata: {name: a}}

## A ValidatingAdmissionPolicy must pass for every selected param, and variables are evaluated lazily
$policy {metadata: {name: a}, spec: {$secrets, $maps, variables: [{name: bad, expression: object.data.x},
  {name: of, expression: params.metadata.name}], validations: [{expression: "variables.of != object.metadata.name", reason: Forbidden}]}}
$bind {metadata: {name: a}, spec: {policyName: a, $deny: $ns}}},
  paramRef: {selector: {matchLabels: {a: b}}, parameterNotFoundAction: Deny}}}
soon $try -> 422 {message: "~no params"}
POST configmaps {metadata: {name: b, labels: {a: b}}}
soon $try
POST configmaps {metadata: {name: a, labels: {a: b}}}
soon $try -> 403

## Policies see only oldObject on delete and deletecollection
POST secrets {metadata: {name: a}}
$policy {metadata: {name: b}, spec: {$secrets, validations: [{expression: "object != null",
  messageExpression: "'kept ' + oldObject.metadata.name + ' in ' + namespaceObject.metadata.name"}]}}
$bind {metadata: {name: b}, spec: {policyName: b, $deny: $ns}}}}}
soon DELETE secrets/a?dryRun=All -> 422 {message: "~kept a in $ns"}
DELETE secrets -> 422

## A multi-line messageExpression result falls back to message
$policy {metadata: {name: c}, spec: {$secrets, validations: [{expression: "false", message: fixed, messageExpression: '"a\nb"'}]}}
$bind {metadata: {name: c}, spec: {policyName: c, $deny: $ns}}}}}
soon $try -> 422
$try -> 422 {message: "~fixed"}

## A paramRef with a namespace is an error for a cluster-scoped paramKind
$policy {metadata: {name: d}, spec: {$secrets, paramKind: {apiVersion: v1, kind: Namespace}, validations: [{expression: "false"}]}}
$bind {metadata: {name: d}, spec: {policyName: d, $deny: $ns}}}, paramRef: {name: $ns, namespace: a, parameterNotFoundAction: Deny}}}
soon $try -> 422
$try -> 422 {message: "~must not be provided"}

## Creating a policy or binding requires read access to its params
POST clusterroles {metadata: {name: e}, rules: [{apiGroups: [admissionregistration.k8s.io], resources: ["*"], verbs: [create]}]}
POST clusterrolebindings {metadata: {name: e}, roleRef: {kind: ClusterRole, name: e}, subjects: [{kind: User, name: eve}]}
soon as eve $policy {metadata: {name: e}, spec: {$secrets, validations: [{expression: "true"}]}}
as eve $policy {metadata: {name: f}, spec: {$secrets, $maps, validations: [{expression: "true"}]}} -> 422
$policy {metadata: {name: f}, spec: {$secrets, $maps, validations: [{expression: "true"}]}}
as eve $bind {metadata: {name: f}, spec: {policyName: f, $deny: $ns}}}, paramRef: {name: a, parameterNotFoundAction: Deny}}} -> 422

## A policy sees a Service's allocated cluster IP and node ports
$policy {metadata: {name: chosen}, spec: {matchConstraints: {resourceRules: [{$rule, resources: [services]}]},
  validations: [{expression: "object.spec.clusterIP != '' && object.spec.ipFamilies == ['IPv4']"},
  {expression: "object.spec.ports.all(p, !has(p.nodePort))", message: no node ports}]}}
$bind {metadata: {name: chosen}, spec: {policyName: chosen, $deny: $ns}}}}}
soon POST services?dryRun=All {metadata: {name: a}, spec: {type: NodePort, ports: [{port: 80}]}} -> 422 {message: "~no node ports"}
POST services {metadata: {name: a}, spec: {type: NodePort, ports: [{port: 80}]}} -> 422 {message: "~no node ports"}
POST services {metadata: {name: a}, spec: {ports: [{port: 80}]}} -> 201
PATCH services/a {spec: {type: NodePort}} -> 422 {message: "~no node ports"}

let c name: c, image: i
let pod containers: [{$c}]
let a metadata: {name: a}
let try POST pods?dryRun=All {metadata: {name: t}, spec
let pvcs persistentvolumeclaims
let claim accessModes: [ReadWriteOnce], resources: {requests: {storage: 2Gi}}
let resize STRATEGIC pods/a/resize {spec: {containers: [{name: c, resources
let small containers: [{$c, resources: {requests: {cpu: 100m}}}]
let used GET resourcequotas/a -> 200 {status: {used
let over 403 {message: "~exceeded quota: a"}
let enforce pod-security.kubernetes.io/enforce

## LimitRanger applies defaults and enforces limits on containers, pods and PVCs
POST limitranges {$a, spec: {limits: [{type: Container, min: {cpu: 100m}, max: {cpu: "1"}, defaultRequest: {cpu: 200m}},
  {type: Pod, max: {cpu: 1500m}}, {type: PersistentVolumeClaim, max: {storage: 1Gi}}]}}
soon $try: {$pod}} -> 201 {spec: {containers: [{resources: {requests: {cpu: 200m}, limits: {cpu: "1"}}}]}, status: {qosClass: Burstable}}
$try: {containers: [{$c, resources: {limits: {cpu: 500m}}}]}} -> 201 {spec: {containers: [{resources: {requests: {cpu: 500m}}}]}}
$try: {containers: [{$c, resources: {requests: {cpu: 50m}}}]}} -> 403 {message: "~minimum cpu usage per Container"}
$try: {containers: [{$c, resources: {requests: {cpu: "2"}}}]}} -> 422
$try: {$pod, initContainers: [{name: d, image: i}]}}
$try: {$pod, initContainers: [{name: d, image: i, restartPolicy: Always}]}} -> 403 {message: "~maximum cpu usage per Pod"}
POST $pvcs {$a, spec: {$claim}} -> 403

## LimitRanger enforces limits on a pod resize
POST limitranges {$a, spec: {limits: [{type: Container, max: {cpu: "1"}}]}}
soon $try: {$pod}} -> 201 {status: {qosClass: Burstable}}
POST pods {$a, spec: {$pod}}
$resize: {limits: {cpu: "2"}}}]}} -> 403 {message: "~maximum cpu usage"}

## A pod resize cannot exceed the node's allocatable resources
POST nodes {metadata: {name: $ns}, status: {allocatable: {cpu: "2", memory: 1Gi}}}
POST pods {$a, spec: {nodeName: $ns, $small}}
soon $resize: {requests: {cpu: "2"}}}]}} -> 200 {metadata: {generation: 2}}
$resize: {requests: {cpu: "3"}}}]}} -> 403 {message: "~cpu, requested: 3000, allocatable: 2000"}

## ResourceQuota counts existing and resized pods, and releases the resources of terminal pods
POST pods {$a, spec: {$small}}
POST resourcequotas {$a, spec: {hard: {cpu: 250m, pods: "5", count/pods: "5"}}}
soon $used: {cpu: 100m, pods: "1"}}}
$try: {$pod}} -> 403 {message: "~must specify cpu for: c"}
$try: {$small}}
$resize: {requests: {cpu: 300m}}}]}} -> $over
$resize: {requests: {cpu: 200m}}}]}}
soon $try: {$small}} -> $over
PATCH pods/a/status {status: {phase: Succeeded}}
soon $used: {cpu: "0", pods: "0", count/pods: "1"}}}
DELETE pods/a
soon $used: {count/pods: "0"}}}

## A scoped ResourceQuota applies only to pods that match all its scopes
POST resourcequotas {$a, spec: {hard: {cpu: "0"}, scopes: [BestEffort]}} -> 422
POST resourcequotas {$a, spec: {hard: {pods: "0"}, scopes: [BestEffort, Terminating]}}
soon $try: {$pod, activeDeadlineSeconds: 9}} -> $over
$try: {$small, activeDeadlineSeconds: 9}}
POST pods {$a, spec: {$pod}}
PATCH pods/a {spec: {activeDeadlineSeconds: 9}} -> $over

## Priority admission resolves a new PriorityClass immediately, and a quota can be scoped to it
$try: {$pod, priorityClassName: $ns}} -> 403
POST priorityclasses {metadata: {name: $ns}, value: 7, preemptionPolicy: Never}
$try: {$pod, priorityClassName: $ns}} -> 201 {spec: {priority: 7, preemptionPolicy: Never}}
$try: {$pod, priority: 7}} -> 403
POST resourcequotas {$a, spec: {hard: {pods: "0"},
  scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In, values: [$ns]}]}}}
soon $try: {$pod, priorityClassName: $ns}} -> $over
$try: {$pod}}

## ResourceQuota counts node ports, storage per StorageClass and objects of any resource
POST resourcequotas {$a, spec: {hard: {services.nodeports: "1", gold.storageclass.storage.k8s.io/requests.storage: 1Gi,
  count/leases.coordination.k8s.io: "1"}}}
soon POST $pvcs?dryRun=All {$a, spec: {$claim, storageClassName: gold}} -> $over
POST $pvcs {$a, spec: {$claim, storageClassName: tin}}
POST services {$a, spec: {ports: [{name: a, port: 1}, {name: b, port: 2}]}}
PATCH services/a {spec: {type: NodePort}} -> $over
PATCH services/a {spec: {type: LoadBalancer, allocateLoadBalancerNodePorts: false}}
POST leases {$a}
soon POST leases?dryRun=All {metadata: {name: b}} -> $over
DELETE leases/a
soon POST leases {metadata: {name: b}}

## PodSecurity checks pod creation, image changes and ephemeral containers, but allows label updates and templates
POST pods {$a, spec: {$pod, hostPID: true}}
POST pods {metadata: {name: b}, spec: {$pod}}
PATCH namespaces/$ns {metadata: {labels: {$enforce: strict}}} -> 422
PATCH namespaces/$ns {metadata: {labels: {$enforce: baseline}}}
soon $try: {$pod, hostPID: true}} -> 403 {message: "~host namespaces (hostPID=true)"}
$try: {containers: [{$c, livenessProbe: {tcpSocket: {host: a, port: 1}}}]}} -> 403
PATCH pods/a {metadata: {labels: {a: b}}}
STRATEGIC pods/a {spec: {containers: [{name: c, image: j}]}} -> 403
PATCH pods/b/ephemeralcontainers {spec: {ephemeralContainers: [{name: e, image: i, securityContext: {privileged: true}}]}} -> 403
POST podtemplates {$a, template: {spec: {$pod, hostPID: true}}}

## PodSecurity enforces the restricted level at the pinned policy version
let modest runAsNonRoot: true, allowPrivilegeEscalation: false
PATCH namespaces/$ns {metadata: {labels: {$enforce: restricted}}}
soon $try: {containers: [{$c, securityContext: {$modest}}]}} -> 403 {message: ["~seccompProfile", "~unrestricted capabilities", "..."]}
$try: {containers: [{$c, securityContext: {$modest, capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}}]}}
PATCH namespaces/$ns {metadata: {labels: {$enforce-version: v1.18}}}
soon $try: {containers: [{$c, securityContext: {$modest}}]}}

## RuntimeClass admission applies overhead and scheduling constraints immediately
$try: {$pod, runtimeClassName: a}} -> 403
POST runtimeclasses {$a, handler: h, overhead: {podFixed: {cpu: "1"}}, scheduling: {nodeSelector: {a: b}, tolerations: [{key: k}]}}
$try: {$pod, runtimeClassName: a}} -> 201 {spec: {overhead: {cpu: "1"}, nodeSelector: {a: b}, tolerations: [{key: k}, "..."]}}
$try: {$pod, runtimeClassName: a, overhead: {cpu: 1000m}}}
$try: {$pod, runtimeClassName: a, nodeSelector: {a: c}}} -> 403
$try: {$pod, overhead: {cpu: "1"}}} -> 403

## PVCs and Ingresses without a class get the default class
POST storageclasses {metadata: {name: a, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}, provisioner: a.io/b}
soon POST $pvcs?dryRun=All {$a, spec: {$claim}} -> 201 {spec: {storageClassName: a}}
POST $pvcs {$a, spec: {$claim, storageClassName: ""}} -> 201 {spec: {storageClassName: ""}, metadata: {finalizers: ["~pvc-protection"]}}
POST ingressclasses {metadata: {name: a, annotations: {ingressclass.kubernetes.io/is-default-class: "true"}}, spec: {controller: a.io/b}}
let spec spec: {defaultBackend: {service: {name: a, port: {number: 1}}}}
soon POST ingresses?dryRun=All {$a, $spec} -> 201 {spec: {ingressClassName: a}}
POST ingresses {metadata: {name: a, annotations: {kubernetes.io/ingress.class: b}}, $spec} -> 201 {spec: {ingressClassName: null}}

## A bound PVC can be expanded if its StorageClass allows it, but cannot shrink below its capacity
POST storageclasses {metadata: {name: $ns}, provisioner: a.io/b}
POST persistentvolumes {$a, spec: {storageClassName: $ns, accessModes: [ReadWriteOnce], capacity: {storage: 2Gi}, hostPath: {path: /a}}}
POST $pvcs {$a, spec: {$claim, storageClassName: $ns}}
soon GET $pvcs/a -> 200 {status: {phase: Bound}}
let size PATCH $pvcs/a {spec: {resources: {requests: {storage
$size: 4Gi}}}} -> 403
PATCH storageclasses/$ns {allowVolumeExpansion: true}
soon $size: 4Gi}}}}
$size: 3Gi}}}}
$size: 1Gi}}}} -> 422

## ServiceAccount admission adds imagePullSecrets and honors automountServiceAccountToken
$try: {$pod, serviceAccountName: a}} -> 403
POST serviceaccounts {$a, automountServiceAccountToken: false, imagePullSecrets: [{name: s}]}
$try: {$pod, serviceAccount: a}} -> 201 {spec: {serviceAccountName: a, volumes: [], imagePullSecrets: [{name: s}]}}
$try: {$pod, serviceAccountName: a, automountServiceAccountToken: true}} -> 201 {spec: {volumes: [{name: "~kube-api-access-"}]}}

## ServiceAccount admission enforces mountable secrets when annotated
POST serviceaccounts {metadata: {name: a, annotations: {kubernetes.io/enforce-mountable-secrets: "true"}}, secrets: [{name: s}]}
$try: {$pod, serviceAccountName: a, volumes: [{name: v, secret: {secretName: s}}]}}
$try: {$pod, serviceAccountName: a, volumes: [{name: v, secret: {secretName: t}}]}} -> 403

## A pod-level resize requires the node to declare the feature
# Since Kubernetes 1.36.
let whole PATCH pods/a/resize {spec: {resources: {requests: {cpu: 200m}}}}
POST nodes {metadata: {name: $ns}, status: {allocatable: {cpu: 2}}}
POST pods {$a, spec: {nodeName: $ns, resources: {requests: {cpu: 100m}}, $pod}}
soon $whole -> 403 {message: "~requires features InPlacePodLevelResourcesVerticalScaling which are not available on node"}
PATCH nodes/$ns/status {status: {declaredFeatures: [InPlacePodLevelResourcesVerticalScaling]}}
soon $whole

## A pod gets its node's zone label on creation with nodeName and on binding
# Since Kubernetes 1.35.
let zoned {metadata: {labels: {topology.kubernetes.io/zone: z}}}
POST nodes {metadata: {name: $ns, labels: {topology.kubernetes.io/zone: z}}}
soon $try: {nodeName: $ns, $pod}} -> 201 $zoned
POST pods {$a, spec: {schedulerName: none, $pod}}
POST pods/a/binding {apiVersion: v1, kind: Binding, $a, target: {name: $ns}}
GET pods/a -> 200 $zoned

## Only one PriorityClass can be the global default
POST priorityclasses {metadata: {name: $ns}, value: 0, globalDefault: true}
soon $try: {$pod}} -> 201 {spec: {priorityClassName: $ns}}
POST priorityclasses {$a, value: 1, globalDefault: true} -> 403 {message: "~Only one default can exist"}

## LimitRanger does not block deletion of a PVC that predates the LimitRange
POST $pvcs {$a, spec: {$claim}}
POST limitranges {$a, spec: {limits: [{type: PersistentVolumeClaim, max: {storage: 1Gi}}]}}
soon POST $pvcs?dryRun=All {metadata: {name: b}, spec: {$claim}} -> 403
DELETE $pvcs/a
soon GET $pvcs/a -> 404

## generateName is resolved after mutating admission
POST pods {metadata: {generateName: web-}, spec: {serviceAccountName: none, $pod}} -> 403 {message: '~pods "web-" is forbidden'}
POST namespaces?dryRun=All {metadata: {generateName: n-}} -> 201 {metadata: {name: "=>made"}}
POST namespaces?dryRun=All {metadata: {generateName: n-}} -> 201 {metadata: {labels: {kubernetes.io/metadata.name: "~n-"}}}

## Pod-level requests default to the sum of container requests when pod-level limits are set
let asks image: i, resources: {requests: {cpu: 100m, memory: 1Mi}}
$try: {resources: {limits: {cpu: 2}}, containers: [{name: c, $asks}], initContainers: [{name: s, restartPolicy: Always, $asks}]}}
  -> 201 {spec: {resources: {requests: {cpu: 200m, memory: 2Mi}}}}

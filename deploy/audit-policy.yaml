# The audit policy that `apiserver.audit.enabled = true` applies. To change it, edit a copy and set
# `apiserver.audit.policy_file`. The first rule that matches a request decides its level.
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
omitManagedFields: true
rules:
# Record every access to credentials and configuration, but never their contents.
- level: Metadata
  resources:
  - group: ""
    resources: [secrets, configmaps, serviceaccounts/token]
  - group: authentication.k8s.io
    resources: [tokenreviews]

# Record who changed permissions or admission control, and the result.
- level: RequestResponse
  verbs: [create, update, patch, delete, deletecollection]
  resources:
  - group: rbac.authorization.k8s.io
  - group: admissionregistration.k8s.io
  - group: certificates.k8s.io

# Skip the traffic that a healthy cluster produces all the time.
- level: None
  userGroups: [system:authenticated, system:unauthenticated]
  nonResourceURLs: [/healthz*, /livez*, /readyz*, /version, /grpc.health.*]
- level: None
  userGroups: [system:nodes]
  verbs: [get, update, patch]
  resources:
  - group: coordination.k8s.io
    resources: [leases]
  - group: ""
    resources: [nodes/status, pods/status]
- level: None
  users: [system:kube-controller-manager, system:kube-scheduler]
  verbs: [get, update]
  resources:
  - group: coordination.k8s.io
    resources: [leases]
- level: None
  users: [system:kube-controller-manager, system:kube-scheduler, system:kube-proxy]
  verbs: [get, list, watch]

# The control plane's own writes, and all Events, are frequent and follow from other requests.
- level: Metadata
  users: [system:kube-controller-manager, system:kube-scheduler]
- level: Metadata
  resources:
  - group: ""
    resources: [events]
  - group: events.k8s.io

# Record the bodies of other changes to workloads and networking. Custom resources may hold
# credentials, so they are left to the last rule.
- level: Request
  verbs: [create, update, patch, delete, deletecollection]
  resources:
  - group: ""
  - group: apps
  - group: batch
  - group: networking.k8s.io
  - group: policy
  - group: storage.k8s.io

- level: Metadata

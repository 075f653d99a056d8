# ServiceAccount for `ironclad csi-controller`. Set it as the `serviceAccountName` of the driver's controller pod,
# and add this container:
#
#   - name: csi-controller
#     image: ...                # any image that contains the `ironclad` binary
#     command: [ironclad, csi-controller, --csi-address, /csi/csi.sock]
#     volumeMounts: [{name: socket-dir, mountPath: /csi}]
apiVersion: v1
kind: Namespace
metadata: {name: csi}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: csi-controller, namespace: csi}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: csi-controller}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims, persistentvolumeclaims/status], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [nodes], verbs: [list, watch]}
  - {apiGroups: [""], resources: [events], verbs: [create, patch]}
  - {apiGroups: [storage.k8s.io], resources: [csidrivers, csinodes, storageclasses], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments, volumeattachments/status], verbs: [get, list, watch, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: csi-controller}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: csi-controller}
subjects: [{kind: ServiceAccount, name: csi-controller, namespace: csi}]
---
# Access to the leader election Lease and to Secrets referenced by StorageClasses.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: csi-controller, namespace: csi}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, patch]}
  - {apiGroups: [""], resources: [secrets], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: csi-controller, namespace: csi}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: csi-controller}
subjects: [{kind: ServiceAccount, name: csi-controller, namespace: csi}]

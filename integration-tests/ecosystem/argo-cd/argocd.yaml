# Argo CD's core components in one pod. The package has no manifests.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: applications.argoproj.io}
spec:
  group: argoproj.io
  names: {kind: Application, plural: applications}
  scope: Namespaced
  versions:
    - name: v1alpha1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: appprojects.argoproj.io}
spec:
  group: argoproj.io
  names: {kind: AppProject, plural: appprojects}
  scope: Namespaced
  versions:
    - name: v1alpha1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: argocd}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: argocd}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: argocd}
subjects: [{kind: ServiceAccount, namespace: default, name: argocd}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: argocd}
rules:
  - {apiGroups: ["*"], resources: ["*"], verbs: ["*"]}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: argocd-cm
  labels: {app.kubernetes.io/part-of: argocd}
---
apiVersion: v1
kind: Secret
metadata:
  name: argocd-secret
  labels: {app.kubernetes.io/part-of: argocd}
stringData: {server.secretkey: test}
---
apiVersion: v1
kind: Pod
metadata: {name: argocd}
spec:
  serviceAccountName: argocd
  containers:
    - name: repo-server
      image: ecosystem/argocd:1
      args: [--redis, "localhost:6379"]
      env:
        - {name: ARGOCD_BINARY_NAME, value: argocd-repo-server}
        - {name: ARGOCD_GPG_ENABLED, value: "false"}
        # The directory must exist.
        - {name: ARGOCD_PLUGINSOCKFILEPATH, value: /etc}
      readinessProbe: {tcpSocket: {port: 8081}}
    - name: application-controller
      image: ecosystem/argocd:1
      args: [--redis, "localhost:6379", --repo-server, "localhost:8081"]
      env: [{name: ARGOCD_BINARY_NAME, value: argocd-application-controller}]
    - name: redis
      image: ecosystem/argocd:1
      command: [redis-server, --save, ""]

# Enables ClusterTrustBundles (KEP-3257), which provide trust anchors to pods through the clusterTrustBundle
# volume source. As upstream, the API is off by default. Enable it with `kubectl apply -f` on this file.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: clustertrustbundles.certificates.k8s.io
  annotations:
    api-approved.kubernetes.io: https://github.com/kubernetes/enhancements/issues/3257
spec:
  group: certificates.k8s.io
  scope: Cluster
  names: {kind: ClusterTrustBundle, listKind: ClusterTrustBundleList, plural: clustertrustbundles, singular: clustertrustbundle}
  versions:
    - name: v1beta1
      served: true
      storage: true
      selectableFields: [{jsonPath: .spec.signerName}]
      additionalPrinterColumns: [{name: SignerName, type: string, jsonPath: .spec.signerName}]
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [trustBundle]
              properties:
                signerName: {type: string, x-kubernetes-validations: [{rule: self == oldSelf, message: field is immutable}]}
                trustBundle: {type: string, minLength: 1, maxLength: 1048576}
          x-kubernetes-validations:
            - rule: "!has(self.spec.signerName) || self.spec.signerName == '' ? !self.metadata.name.contains(':') : self.metadata.name.startsWith(self.spec.signerName.replace('/', ':') + ':')"
              message: the name must begin with the signer's, as example.com:signer:, or have no colon without one
---
# Nodes need read access to mount the bundles.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: cluster-trust-bundle-reader}
rules:
  - apiGroups: [certificates.k8s.io]
    resources: [clustertrustbundles]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: cluster-trust-bundle-reader}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-trust-bundle-reader}
subjects:
  - {apiGroup: rbac.authorization.k8s.io, kind: Group, name: "system:nodes"}

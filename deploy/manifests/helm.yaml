# The API of the Helm controller. The policies are first, so that no chart is ever accepted without them.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: ironclad-helm-charts
spec:
  matchConstraints:
    resourceRules:
      - apiGroups: [helm.cattle.io]
        apiVersions: ["*"]
        resources: [helmcharts, helmchartconfigs, helmcharts/status]
        operations: [CREATE, UPDATE, DELETE]
  validations:
    - expression: authorizer.group('*').resource('*').check('*').allowed() ||
        (request.userInfo.username == 'system:kube-controller-manager' &&
        (request.operation == 'DELETE' || (request.operation == 'UPDATE' && object.spec == oldObject.spec)))
      message: Helm runs as a cluster administrator, so only those may create, change or delete this object
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: ironclad-helm-charts
spec:
  policyName: ironclad-helm-charts
  validationActions: [Deny]
---
# Helm obeys a release's revisions and the objects that its chart names. The controller adds a binding for each release.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: ironclad-helm-inputs
spec:
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        resources: [secrets, configmaps]
        operations: [CREATE, UPDATE, DELETE]
  validations:
    - expression: authorizer.group('').resource('secrets').namespace('kube-system').check('update').allowed() ||
        request.userInfo.username == 'system:kube-controller-manager'
      message: this object steers a HelmChart, so only cluster administrators may create, change or delete it
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: ironclad-helm-inputs
spec:
  policyName: ironclad-helm-inputs
  validationActions: [Deny]
  matchResources:
    objectSelector:
      matchExpressions: [{key: ironclad.io/helm-protected, operator: Exists}]
---
# An object with the name of a release's next revision blocks its upgrade. With the labels of that revision, the binding of the release applies to it.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: ironclad-helm-revision-names
spec:
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        resources: [secrets, configmaps]
        operations: [CREATE, UPDATE]
  matchConditions:
    - name: revision-name
      expression: object.metadata.name.matches('^sh[.]helm[.]release[.]v1[.].+[.]v[0-9]+$')
  validations:
    - expression: (has(object.metadata.labels) && ['owner', 'name', 'version'].all(key, key in object.metadata.labels) &&
        object.metadata.labels['owner'] == 'helm' && object.metadata.labels['version'].matches('^[0-9]+$') &&
        object.metadata.name == 'sh.helm.release.v1.' + object.metadata.labels['name'] + '.v' + object.metadata.labels['version']) ||
        authorizer.group('').resource('secrets').namespace('kube-system').check('update').allowed()
      message: this is the name of a Helm revision, so the object needs the labels owner, name and version of that revision
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: ironclad-helm-revision-names
spec:
  policyName: ironclad-helm-revision-names
  validationActions: [Deny]
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: helmchartconfigs.helm.cattle.io
spec:
  group: helm.cattle.io
  scope: Namespaced
  names: {plural: helmchartconfigs, kind: HelmChartConfig, shortNames: [hcc]}
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          description: Overrides the values of the HelmChart with the same name.
          properties:
            spec: {type: object, x-kubernetes-preserve-unknown-fields: true}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: helmcharts.helm.cattle.io
spec:
  group: helm.cattle.io
  scope: Namespaced
  names: {plural: helmcharts, kind: HelmChart, shortNames: [hc]}
  versions:
    - name: v1
      served: true
      storage: true
      subresources:
        status: {}
      additionalPrinterColumns:
        - {name: Chart, type: string, jsonPath: .spec.chart}
        - {name: Version, type: string, jsonPath: .spec.version}
        - {name: Target, type: string, jsonPath: .status.releaseNamespace}
        - {name: Status, type: string, jsonPath: ".status.conditions[0].reason"}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          type: object
          description: A Helm release that the cluster installs and upgrades.
          required: [spec]
          properties:
            spec: {type: object, x-kubernetes-preserve-unknown-fields: true}
            status: {type: object, x-kubernetes-preserve-unknown-fields: true}

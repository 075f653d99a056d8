# Enables StorageVersionMigrations (KEP-4192), which rewrite all stored objects of a resource. As upstream, the
# API is off by default. Enable it with `kubectl apply -f` on this file.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: storageversionmigrations.storagemigration.k8s.io
  annotations:
    api-approved.kubernetes.io: https://github.com/kubernetes/enhancements/issues/4192
spec:
  group: storagemigration.k8s.io
  scope: Cluster
  names: {kind: StorageVersionMigration, plural: storageversionmigrations}
  versions:
    - name: v1beta1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Resource, type: string, jsonPath: .spec.resource.resource}
        - {name: Status, type: string, jsonPath: ".status.conditions[0].type"}
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [resource]
              x-kubernetes-validations: [{rule: self == oldSelf, message: field is immutable}]
              properties:
                resource:
                  type: object
                  required: [resource]
                  properties:
                    group: {type: string, pattern: "^[a-z0-9.-]*$"}
                    resource: {type: string, pattern: "^[a-z0-9-]+$"}
            status: {type: object, x-kubernetes-preserve-unknown-fields: true}

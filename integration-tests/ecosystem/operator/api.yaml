# The CRD and the webhooks. test.sh adds a caBundle to each clientConfig, and the sandbox replaces them.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: websites.operator.ironclad.test}
spec:
  group: operator.ironclad.test
  names: {kind: Website, plural: websites}
  scope: Namespaced
  conversion:
    strategy: Webhook
    webhook:
      conversionReviewVersions: [v1]
      clientConfig: {service: {namespace: default, name: operator, path: /convert}}
  versions:
    - name: v1
      served: true
      storage: false
      subresources: {status: {}}
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec: {type: object, properties: {size: {type: integer}}}
            status: {type: object, properties: {readyReplicas: {type: integer}, reconciledBy: {type: string}}}
    - name: v2
      served: true
      storage: true
      subresources: {status: {}}
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec: {type: object, properties: {replicas: {type: integer}}}
            status: {type: object, properties: {readyReplicas: {type: integer}, reconciledBy: {type: string}}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: operator}
webhooks:
  - name: default.operator.ironclad.test
    admissionReviewVersions: [v1]
    sideEffects: None
    clientConfig: {service: {namespace: default, name: operator, path: /mutate-operator-ironclad-test-v2-website}}
    rules:
      - {apiGroups: [operator.ironclad.test], apiVersions: [v2], resources: [websites], operations: [CREATE, UPDATE]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: operator}
webhooks:
  - name: validate.operator.ironclad.test
    admissionReviewVersions: [v1]
    sideEffects: None
    clientConfig: {service: {namespace: default, name: operator, path: /validate-operator-ironclad-test-v2-website}}
    rules:
      - {apiGroups: [operator.ironclad.test], apiVersions: [v2], resources: [websites], operations: [CREATE, UPDATE]}

apiVersion: kueue.x-k8s.io/v1beta2
kind: ResourceFlavor
metadata: {name: default}
---
# There is quota for one Job at a time.
apiVersion: kueue.x-k8s.io/v1beta2
kind: ClusterQueue
metadata: {name: batch}
spec:
  namespaceSelector: {}
  resourceGroups:
    - coveredResources: [cpu]
      flavors: [{name: default, resources: [{name: cpu, nominalQuota: 100m}]}]
---
# The older version goes through the conversion webhook.
apiVersion: kueue.x-k8s.io/v1beta1
kind: LocalQueue
metadata: {name: batch}
spec: {clusterQueue: batch}

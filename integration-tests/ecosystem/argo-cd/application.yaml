apiVersion: argoproj.io/v1alpha1
kind: AppProject
metadata: {name: default}
spec:
  sourceRepos: ["*"]
  destinations: [{server: "*", namespace: "*"}]
  clusterResourceWhitelist: [{group: "*", kind: "*"}]
---
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata:
  name: hello
  finalizers: [resources-finalizer.argocd.argoproj.io]
spec:
  project: default
  source: {repoURL: "file:///tmp/repository", targetRevision: main, path: .}
  destination: {server: "https://kubernetes.default.svc", namespace: hello}
  syncPolicy:
    automated: {prune: true, selfHeal: true}

apiVersion: v1
kind: ServiceAccount
metadata: {name: patroni}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: patroni}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: patroni}
subjects: [{kind: ServiceAccount, namespace: default, name: patroni}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: patroni}
rules:
  - {apiGroups: [""], resources: [endpoints], verbs: [get, list, watch, create, patch, update]}
  - {apiGroups: [""], resources: [pods], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [services], verbs: [create]}
---
# Patroni keeps its leader lock in the Endpoints of this Service, and points them at the primary.
apiVersion: v1
kind: Service
metadata: {name: db}
spec:
  ports: [{name: postgresql, port: 5432}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: patroni}
data:
  patroni.yaml: |
    scope: db
    kubernetes: {namespace: default, labels: {app: db}, use_endpoints: true, ports: [{name: postgresql, port: 5432}]}
    restapi: {listen: "0.0.0.0:8008"}
    bootstrap:
      dcs: {loop_wait: 2, postgresql: {use_pg_rewind: true}}
      initdb: [data-checksums, no-sync]
    postgresql:
      listen: 0.0.0.0:5432
      data_dir: /data/postgresql
      parameters: {unix_socket_directories: /tmp}
      pg_hba: [host all all all trust, host replication all all trust]
      authentication: {superuser: {username: postgres}, replication: {username: replicator}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 2
  selector:
    matchLabels: {app: db}
  template:
    metadata:
      labels: {app: db, cluster-name: db}
    spec:
      serviceAccountName: patroni
      securityContext: {fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch}
      containers:
        - name: patroni
          image: ecosystem/patroni:1
          args: [-m, patroni, /config/patroni.yaml]
          env:
            - {name: PATRONI_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: PATRONI_KUBERNETES_POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: PATRONI_POSTGRESQL_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):5432"}
            - {name: PATRONI_RESTAPI_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):8008"}
            - {name: PATRONI_POSTGRESQL_BIN_DIR, value: /postgresql/bin}
            - {name: PYTHONPATH, value: /patroni}
          readinessProbe: {httpGet: {path: /readiness, port: 8008}, periodSeconds: 2}
          volumeMounts: [{name: config, mountPath: /config}, {name: data, mountPath: /data}]
      volumes: [{name: config, configMap: {name: patroni}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}

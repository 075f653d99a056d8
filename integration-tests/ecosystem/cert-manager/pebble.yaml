apiVersion: v1
kind: ConfigMap
metadata: {name: pebble}
data:
  config.json: |
    {"pebble": {"listenAddress": ":14000", "managementListenAddress": ":15000", "httpPort": 80,
                "certificate": "/certs/tls.crt", "privateKey": "/certs/tls.key"}}
---
apiVersion: v1
kind: Pod
metadata:
  name: pebble
  labels: {app: pebble}
spec:
  containers:
    - name: pebble
      image: ecosystem/pebble:1
      args: [-config, /config/config.json]
      env: [{name: PEBBLE_VA_NOSLEEP, value: "1"}, {name: PEBBLE_WFE_NONCEREJECT, value: "0"}]
      readinessProbe: {tcpSocket: {port: 14000}}
      volumeMounts: [{name: config, mountPath: /config}, {name: certs, mountPath: /certs}]
  volumes: [{name: config, configMap: {name: pebble}}, {name: certs, secret: {secretName: pebble}}]
---
apiVersion: v1
kind: Service
metadata: {name: pebble}
spec:
  selector: {app: pebble}
  ports: [{name: acme, port: 14000}, {name: management, port: 15000}]

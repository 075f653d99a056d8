#!/usr/bin/env bash
# A Gateway gets its certificate from Pebble, and serves an HTTPRoute with it. This test is small enough for the gate.
source "$(dirname "$0")/../lib.sh"

HOST=shop.example.test
address=$(node_ip)
nameserver=$(awk '$1 == "nameserver" { print $2; exit }' /etc/resolv.conf)
trap 'status=$?; [ $status = 0 ] || show_cluster; kill $(jobs -p); wait; rm -rf "$SCRATCH"; exit $status' EXIT

# crd KIND SCOPE: prints a CRD without a schema. The real ones need Go, so only the conformance test has them.
crd() {
  local singular=${1,,} plural
  plural=${singular/%class/classe}s
  cat <<YAML
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: $plural.gateway.networking.k8s.io, annotations: {api-approved.kubernetes.io: unapproved}}
spec:
  group: gateway.networking.k8s.io
  scope: $2
  names: {kind: $1, plural: $plural}
  versions:
    - {name: v1, served: true, storage: true, subresources: {status: {}},
       schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
YAML
}

get() { curl -sS --max-time 5 --cacert "$SCRATCH/root.crt" -w ' %{http_code}' "https://$HOST$1"; }

step "start the DNS server and the CA"
# The test has its own network namespace, in which dnsmasq takes the address of the host's resolver.
ip address replace "$nameserver" dev lo
/usr/sbin/dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file= --no-resolv --no-hosts --bind-interfaces \
  --listen-address="$nameserver" --local=/test/ --host-record="$HOST,$address" &

self_signed_certificate localhost
cat >"$SCRATCH/pebble.json" <<JSON
{"pebble": {"listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000", "httpPort": 80,
  "certificate": "$SCRATCH/tls.crt", "privateKey": "$SCRATCH/tls.key"}}
JSON
PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 /usr/bin/pebble -config "$SCRATCH/pebble.json" >"$SCRATCH/pebble.log" &
eventually curl -fsS --insecure -o "$SCRATCH/root.crt" https://127.0.0.1:15000/roots/0

start_demo web
{ crd GatewayClass Cluster && crd Gateway Namespaced && crd HTTPRoute Namespaced; } | kubectl apply -f -
restart_control_plane --acme-email admin@example.org \
  --set ingress.acme.directory=https://localhost:14000/dir --set "ingress.acme.ca_file=$SCRATCH/tls.crt"

step "order a certificate, and serve the route"
kubectl apply -f - <<YAML
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: shop, annotations: {kubernetes.io/tls-acme: "true"}}
spec:
  gatewayClassName: ironclad
  listeners:
    - {name: https, protocol: HTTPS, port: 443, hostname: $HOST,
       tls: {mode: Terminate, certificateRefs: [{group: "", kind: Secret, name: shop}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop}
spec:
  parentRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: shop}]
  rules:
    - matches: [{path: {type: Exact, value: /}}]
      backendRefs: [{group: "", kind: Service, name: web, port: 80, weight: 1}]
YAML
eventually prints '*web* 200' get /
prints '* 404' get /elsewhere
eventually prints True field '.status.conditions[?(@.type=="Programmed")].status' gateway shop
prints 1 grep -c 'POST /order-plz' "$SCRATCH/pebble.log"

step "a route to a missing Service fails, and says why"
kubectl delete service web
eventually prints '* 500' get /
eventually prints BackendNotFound field '.status.parents[0].conditions[?(@.type=="ResolvedRefs")].reason' httproute shop

#!/usr/bin/env bash
# cert-manager obtains certificates from Pebble, with HTTP-01 challenges through the built-in Ingress controller.
source "$(dirname "$0")/../lib.sh"

install_cert_manager() {
  load_binary "$GO_BIN/cert-manager"
  helm template cert-manager "$(module_dir github.com/cert-manager/cert-manager)/deploy/charts/cert-manager" \
    --set crds.enabled=true --show-only 'templates/crd-*' --show-only templates/rbac.yaml \
    --show-only templates/serviceaccount.yaml | kubectl apply --server-side -f -
  kubectl run cert-manager --image ecosystem/cert-manager:1 --overrides '{"spec": {"serviceAccountName": "cert-manager"}}'
}

install_pebble() {
  load_binary "$GO_BIN/pebble"
  self_signed_certificate pebble.default.svc
  kubectl create secret tls pebble --cert "$SCRATCH/tls.crt" --key "$SCRATCH/tls.key"
  kubectl apply -f pebble.yaml
  eventually curl -fsS --max-time 5 --insecure -o "$SCRATCH/root.crt" "https://$(field .spec.clusterIP service pebble):15000/roots/0"

  kubectl apply -f - <<YAML
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: pebble}
spec:
  acme:
    server: https://pebble.default.svc:14000/dir
    caBundle: $(base64 -w0 "$SCRATCH/tls.crt")
    privateKeySecretRef: {name: pebble-account}
    solvers: [{http01: {ingress: {ingressClassName: ironclad}}}]
YAML
}

# check_site NAME: publishes a site, and waits until it is served with a certificate from Pebble.
check_site() {
  local host=$1.default.svc.cluster.local address
  address=$(node_ip)
  step "issue a certificate for $host"

  # A headless Service stands in for the site's public DNS record.
  kubectl apply -f - <<YAML
apiVersion: v1
kind: Service
metadata: {name: $1}
spec: {clusterIP: None}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: $1
  labels: {kubernetes.io/service-name: $1}
addressType: IPv4
endpoints: [{addresses: [$address]}]
YAML
  kubectl create ingress "$1" --rule "$host/*=web:80,tls=$1" --annotation cert-manager.io/issuer=pebble

  eventually prints '*web*' curl -fsS --max-time 5 --cacert "$SCRATCH/root.crt" --resolve "$host:443:$address" "https://$host"
  eventually prints '' kubectl get pods,services,ingresses -l acme.cert-manager.io/http01-solver -o name
}

install_cert_manager
install_pebble
start_demo web
check_site first

restart_control_plane
check_site second

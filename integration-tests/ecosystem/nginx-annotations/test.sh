#!/usr/bin/env bash
# The built-in controller and Traefik's ingress-nginx provider serve the Ingresses of cases.yaml side by side.
source "$(dirname "$0")/../lib.sh"

address=$(node_ip)
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=site \
  -addext 'subjectAltName=DNS:*.site.test,DNS:www.www-tls.site.test' \
  -keyout "$SCRATCH/tls.key" -out "$SCRATCH/tls.crt" 2>/dev/null
kubectl create secret tls site --cert "$SCRATCH/tls.crt" --key "$SCRATCH/tls.key"
kubectl create secret generic users --from-literal "auth=ann:$(openssl passwd -apr1 secret)"
restart_control_plane --set ingress.nginx_class=true

step "compare"
/usr/bin/python3 compare.py "$address" "$SCRATCH/tls.crt" "$CONDA_DIR/bin/traefik"

#!/usr/bin/env bash
# Traefik serves Ingresses on the node's port 443, through a LoadBalancer Service.
source "$(dirname "$0")/../lib.sh"

# check_site NAME
check_site() {
  local host=$1.example address
  address=$(node_ip)
  step "serve $host"

  start_demo "$1"
  self_signed_certificate "$host"
  kubectl create secret tls "$1" --cert "$SCRATCH/tls.crt" --key "$SCRATCH/tls.key"
  kubectl create ingress "$1" --class traefik --rule "$host/*=$1:80,tls=$1"

  eventually prints "*$1*" curl -fsS --max-time 5 --cacert "$SCRATCH/tls.crt" --resolve "$host:443:$address" "https://$host"
  eventually prints "$address" field '.status.loadBalancer.ingress[0].ip' ingress "$1"
}

load_binary "$CONDA_DIR/bin/traefik"
kubectl apply -f traefik.yaml
check_site first

restart_control_plane
check_site second

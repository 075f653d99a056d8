#!/usr/bin/env bash
# The Gateway API's conformance suite, with every feature that the GatewayClass claims. Arguments go to the suite, and
# GATEWAY_REPORT names a file for its report.
source "$(dirname "$0")/../lib.sh"

load_images() {
  local echo=registry.k8s.io/gateway-api/echo-basic
  add_binaries "$GO_BIN/echo-basic"
  load_image echo-basic echo-basic $echo:v1.5.1 $echo:v1.6.0-dev.2 $echo:v1.6.0-dev.3
  add_binaries "$GO_BIN/udp-dns"
  IMAGE_USER=0 load_image udp-dns udp-dns registry.k8s.io/coredns/coredns:v1.12.2
}

# Without address pools, a Gateway shares the host's ports with Ingresses.
check_host_address() {
  prints '*web*' curl -fsS --max-time 5 -H 'Host: gateway.example' "http://$address"
  prints '*shop*' curl -fsS --max-time 5 -H 'Host: ingress.example' "http://$address"
}

address=$(node_ip)
subnet=${address%.*}
for crd in "$(module_dir sigs.k8s.io/gateway-api)"/config/crd/standard/gateway.networking.k8s.io_*s.yaml; do
  kubectl apply --server-side -f "$crd"
done
kubectl wait crd --all --for condition=Established

step "serve a Gateway beside an Ingress"
start_demo web
start_demo shop
kubectl create ingress shop --rule 'ingress.example/*=shop:80'
kubectl apply -f site.yaml
eventually prints "$address" field '.status.addresses[0].value' gateway site
eventually prints '*web*' curl -fsS --max-time 5 -H 'Host: gateway.example' "http://$address"
eventually prints '*shop*' curl -fsS --max-time 5 -H 'Host: ingress.example' "http://$address"
eventually ironclad why httproute/web

restart_control_plane
check_host_address
kubectl delete -f site.yaml

step "run the conformance suite"
ironclad config set --data-dir "$CLUSTER_DIR" "cluster.load_balancer_pools=$subnet.100-$subnet.199"
load_images
"$GO_BIN/gateway-conformance" -test.v -gateway-class ironclad -cleanup-base-resources=false \
  -conformance-profiles GATEWAY-HTTP,GATEWAY-GRPC,GATEWAY-TLS,GATEWAY-TCP,GATEWAY-UDP \
  -usable-address "$subnet.199" -unusable-address 203.0.113.1 \
  -organization ironclad -project ironclad -url https://example.org/ironclad -contact maintainers \
  -version "$(ironclad --version | cut -d' ' -f2)" -report-output "${GATEWAY_REPORT:-$SCRATCH/report.yaml}" "$@"

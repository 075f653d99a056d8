#!/usr/bin/env bash
# metrics-server, installed from its chart, serves kubectl top and an autoscaler.
source "$(dirname "$0")/../lib.sh"

# check_metrics NAME
check_metrics() {
  step "measure $1"
  start_demo "$1"
  eventually prints "$1-* *m *Mi*" kubectl top pods -l "app=$1" --no-headers
  prints '* *m *% *Mi *%*' kubectl top nodes --no-headers

  # The pod uses more memory than the target.
  kubectl apply -f - <<YAML
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: $1}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: $1}
  maxReplicas: 2
  metrics: [{type: Resource, resource: {name: memory, target: {type: AverageValue, averageValue: 1Ki}}}]
YAML
  eventually prints 2 field .spec.replicas deployment "$1"
}

load_binary "$GO_BIN/metrics-server"
helm install metrics-server "$(module_dir sigs.k8s.io/metrics-server)/charts/metrics-server" -n kube-system \
  --set image.repository=ecosystem/metrics-server --set-string image.tag=1
kubectl wait --for condition=Available --timeout ${TIMEOUT_SECONDS}s apiservice/v1beta1.metrics.k8s.io
check_metrics first

# Now metrics-server is the only source.
ironclad config set --data-dir "$CLUSTER_DIR" cluster.disable=metrics-api
check_metrics second

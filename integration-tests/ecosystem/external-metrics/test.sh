#!/usr/bin/env bash
# The sample adapter of custom-metrics-apiserver drives autoscalers with an external and a custom metric.
source "$(dirname "$0")/../lib.sh"

# autoscale NAME METRIC: autoscales a Deployment, and waits until it has two replicas.
autoscale() {
  kubectl apply -f - <<YAML
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: $1}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: $1}
  maxReplicas: 5
  metrics: [$2]
YAML
  eventually prints 2 field .spec.replicas deployment "$1"
}

# check_metrics NAME
check_metrics() {
  local target='target: {type: AverageValue, averageValue: 21}'
  start_demo "$1-external"
  start_demo "$1-custom"

  # The adapter reports 42 for this label, and 43 for another.
  step "scale on an external metric"
  autoscale "$1-external" "{type: External, external: {metric: {name: my-external-metric, selector: {matchLabels: {foo: bar}}}, $target}}"

  step "scale on a custom metric"
  curl -fsS --max-time 5 -H 'Content-Type: application/json' -d '"42"' \
    "http://$(field .spec.clusterIP -n custom-metrics service custom-metrics-apiserver)/write-metrics/namespaces/default/services/$1-custom/requests"
  autoscale "$1-custom" "{type: Object, object: {metric: {name: requests}, describedObject: {apiVersion: v1, kind: Service, name: $1-custom}, $target}}"
}

load_binary "$GO_BIN/test-adapter"
with_image ecosystem/test-adapter:1 <"$(module_dir sigs.k8s.io/custom-metrics-apiserver)/test-adapter-deploy/testing-adapter.yaml" |
  sed /--v=/d | kubectl apply -f -
check_metrics first

restart_control_plane
check_metrics second

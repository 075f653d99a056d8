#!/usr/bin/env bash
# kube-state-metrics, installed from its standard manifests, reports objects and can watch all its resources.
source "$(dirname "$0")/../lib.sh"

# metrics PORT PATTERN: prints the matching lines.
metrics() {
  curl -fsS --max-time 5 "http://$(field '.items[0].status.podIP' -n kube-system pods -l app.kubernetes.io/name=kube-state-metrics):$1/metrics" |
    sed -n "/$2/p"
}

# check_deployment NAME
check_deployment() {
  step "report $1"
  start_demo "$1"
  eventually prints '* 1' metrics 8080 "^kube_deployment_status_replicas_available.*\"$1\""
  eventually prints '* 0.01' metrics 8080 "^kube_pod_container_resource_requests.*\"$1-.*cpu"
  prints '* 1' metrics 8080 '^kube_node_status_condition.*"Ready",status="true"'
}

load_binary "$GO_BIN/kube-state-metrics"
kubectl kustomize "$(module_dir k8s.io/kube-state-metrics/v2)/examples/standard" |
  with_image ecosystem/kube-state-metrics:1 | kubectl apply -f -
check_deployment first
prints '?*' metrics 8081 '^kube_state_metrics_watch_total.*success'
prints '' metrics 8081 '^kube_state_metrics_\(list\|watch\)_total.*error'

restart_control_plane
check_deployment second

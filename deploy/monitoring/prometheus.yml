# Prometheus configuration for one Ironclad cluster. See docs/operations/monitoring.md.
#
# Replace the 192.0.2.x addresses in the two places marked EDIT. Put ca.crt, token and alerts.yml
# beside this file. The job names are the defaults of kubernetes-mixin.
global:
  scrape_interval: 30s
  evaluation_interval: 30s

rule_files:
  - alerts.yml

scrape_configs:
  # Hosts are listed instead of discovered, because they must be monitored while the API is down.
  # Write an IPv6 address in brackets.
  - job_name: kube-apiserver
    static_configs: &control_plane_hosts
      - targets: ["192.0.2.1", "192.0.2.2", "192.0.2.3"] # EDIT: every control-plane host
    scheme: https
    authorization: &token {credentials_file: token}
    tls_config: &cluster_ca {ca_file: ca.crt}
    relabel_configs:
      - &host_as_instance {source_labels: [__address__], target_label: instance}
      - {source_labels: [__address__], target_label: __address__, replacement: "${1}:6443"}

  - job_name: etcd
    static_configs: *control_plane_hosts
    relabel_configs:
      - *host_as_instance
      - {source_labels: [__address__], target_label: __address__, replacement: "${1}:2381"}

  # As in Kubernetes, these two have self-signed certificates unless you set metrics_tls.
  - job_name: kube-scheduler
    static_configs: *control_plane_hosts
    scheme: https
    authorization: *token
    tls_config: &self_signed {insecure_skip_verify: true}
    relabel_configs:
      - *host_as_instance
      - {source_labels: [__address__], target_label: __address__, replacement: "${1}:10259"}

  - job_name: kube-controller-manager
    static_configs: *control_plane_hosts
    scheme: https
    authorization: *token
    tls_config: *self_signed
    relabel_configs:
      - *host_as_instance
      - {source_labels: [__address__], target_label: __address__, replacement: "${1}:10257"}

  - job_name: kubelet
    static_configs: &nodes
      - targets: ["192.0.2.1", "192.0.2.2", "192.0.2.3", "192.0.2.4"] # EDIT: every node
    scheme: https
    authorization: *token
    tls_config: *cluster_ca
    relabel_configs:
      - *host_as_instance
      - {source_labels: [__address__], target_label: __address__, replacement: "${1}:10250"}

  - job_name: cadvisor
    static_configs: *nodes
    metrics_path: /metrics/cadvisor
    scheme: https
    authorization: *token
    tls_config: *cluster_ca
    relabel_configs:
      - *host_as_instance
      - {source_labels: [__address__], target_label: __address__, replacement: "${1}:10250"}

  # Remove the job of a component that you have turned off with --disable.
  - job_name: kube-proxy
    static_configs: *nodes
    relabel_configs:
      - *host_as_instance
      - {source_labels: [__address__], target_label: __address__, replacement: "${1}:10249"}

  - job_name: coredns
    static_configs: *nodes
    relabel_configs:
      - *host_as_instance
      - {source_labels: [__address__], target_label: __address__, replacement: "${1}:9153"}

  # Enable this job once the cluster has an Ingress or a Gateway. Its port is closed until then.
  # - job_name: ironclad-ingress
  #   static_configs: *control_plane_hosts
  #   relabel_configs:
  #     - *host_as_instance
  #     - {source_labels: [__address__], target_label: __address__, replacement: "${1}:10254"}

  # Enable this job if the hosts run one systemd service per daemon. In a single process, the API
  # server exports the backup metrics.
  # - job_name: ironclad-backup
  #   static_configs: *control_plane_hosts
  #   relabel_configs:
  #     - *host_as_instance
  #     - {source_labels: [__address__], target_label: __address__, replacement: "${1}:2382"}

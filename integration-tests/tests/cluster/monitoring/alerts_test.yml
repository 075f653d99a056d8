# Unit tests of deploy/monitoring/alerts.yml, for `promtool test rules`. In each, the host "good" is
# just on the healthy side of the rule. The queries list every alert that fires.
rule_files:
  - ../../../../deploy/monitoring/alerts.yml
evaluation_interval: 1m

tests:
  - name: all API servers are down
    interval: 1m
    input_series:
      - {series: 'up{job="kube-apiserver", instance="a"}', values: 1x4 0x20}
      - {series: 'up{job="kube-apiserver", instance="b"}', values: 1x14 0x10}
    promql_expr_test:
      - expr: &firing count by (alertname, instance, severity) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="IroncladComponentDown", instance="a", severity="warning"}', value: 1}
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="IroncladComponentDown", instance="a", severity="warning"}', value: 1}
          - {labels: '{alertname="IroncladApiServerDown", severity="critical"}', value: 1}

  - name: a standby is normal, but a lease without a holder is not
    interval: 1m
    input_series:
      - &api_is_up {series: 'up{job="kube-apiserver", instance="good"}', values: 1x60}
      - {series: 'leader_election_master_status{job="kube-scheduler", instance="a"}', values: 1x10 0x20}
      - {series: 'leader_election_master_status{job="kube-scheduler", instance="b"}', values: 0x30}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="IroncladComponentNoLeader", severity="critical"}', value: 1}

  - name: store faults
    interval: 1m
    input_series:
      - *api_is_up
      - {series: 'up{job="etcd", instance="good"}', values: 1x18 0 1x10}
      - {series: 'up{job="etcd", instance="down"}', values: 0x30}
      - {series: 'etcd_server_has_leader{job="etcd", instance="good"}', values: 1x19 0 1x10}
      - {series: 'etcd_server_has_leader{job="etcd", instance="alone"}', values: 0x30}
      - {series: 'etcd_server_leader_changes_seen_total{job="etcd", instance="good"}', values: 1x9 3x20}
      - {series: 'etcd_server_leader_changes_seen_total{job="etcd", instance="flapping"}', values: 0+1x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="good", le="0.256"}', values: 0+99x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="good", le="+Inf"}', values: 0+99x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="slow", le="1.024"}', values: 0+99x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="slow", le="+Inf"}', values: 0+99x30}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd", instance="good"}', values: 79x30}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd", instance="good"}', values: 100x30}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd", instance="full"}', values: 81x30}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd", instance="full"}', values: 100x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="IroncladStoreMemberDown", instance="down", severity="critical"}', value: 1}
          - {labels: '{alertname="IroncladStoreNoLeader", instance="alone", severity="critical"}', value: 1}
          - {labels: '{alertname="IroncladStoreLeaderChanges", instance="flapping", severity="warning"}', value: 1}
          - {labels: '{alertname="IroncladStoreSlowDisk", instance="slow", severity="warning"}', value: 1}
          - {labels: '{alertname="IroncladStoreQuotaLow", instance="full", severity="warning"}', value: 1}

  # The clock starts at 0. The last backups are from hour 1 and hour 12.
  - name: backups fail on one host, and later stop on the other
    interval: 5m
    input_series:
      - {series: 'up{job="kube-apiserver", instance="good"}', values: 1x500}
      - {series: 'ironclad_backup_last_success_timestamp_seconds{instance="failing"}', values: 0x11 3600x488}
      - {series: 'ironclad_backup_failures_total{instance="failing"}', values: 0x155 1x344}
      - {series: 'ironclad_backup_last_success_timestamp_seconds{instance="good"}', values: 0x143 43200x356}
      - {series: 'ironclad_backup_failures_total{instance="good"}', values: 0x140 1x359}
    promql_expr_test:
      - expr: *firing
        eval_time: 15h
        exp_samples:
          - {labels: '{alertname="IroncladBackupFailing", instance="failing", severity="warning"}', value: 1}
      - {expr: *firing, eval_time: 30h, exp_samples: []}
      - expr: *firing
        eval_time: 39h
        exp_samples:
          - {labels: '{alertname="IroncladBackupStale", severity="critical"}', value: 1}

  - name: one of two volumes has never been backed up
    interval: 5m
    input_series:
      - {series: 'ironclad_volume_backup_last_success_timestamp_seconds{persistentvolumeclaim="good"}', values: 0+300x360}
      - {series: 'ironclad_volume_backup_last_success_timestamp_seconds{persistentvolumeclaim="db"}', values: 0x360}
    promql_expr_test:
      - expr: count by (alertname, persistentvolumeclaim) (ALERTS{alertstate="firing", persistentvolumeclaim!=""})
        eval_time: 28h
        exp_samples:
          - {labels: '{alertname="IroncladVolumeBackupStale", persistentvolumeclaim="db"}', value: 1}

  - name: no host reports backups
    interval: 5m
    input_series:
      - *api_is_up
    promql_expr_test:
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - {labels: '{alertname="IroncladBackupStale", severity="critical"}', value: 1}

  # The certificates have 31, 29 and 6 days left.
  - name: host faults
    interval: 1m
    input_series:
      - *api_is_up
      - {series: 'ironclad_certificate_expiration_timestamp_seconds{instance="good"}', values: 2678400x30}
      - {series: 'ironclad_certificate_expiration_timestamp_seconds{instance="soon", job="a"}', values: 2505600x30}
      - {series: 'ironclad_certificate_expiration_timestamp_seconds{instance="soon", job="b"}', values: 2505600x30}
      - {series: 'ironclad_certificate_expiration_timestamp_seconds{instance="urgent"}', values: 518400x30}
      - {series: 'ironclad_filesystem_avail_bytes{instance="good"}', values: 21x30}
      - {series: 'ironclad_filesystem_size_bytes{instance="good"}', values: 100x30}
      - {series: 'ironclad_filesystem_avail_bytes{instance="urgent"}', values: 4x30}
      - {series: 'ironclad_filesystem_size_bytes{instance="urgent"}', values: 100x30}
      - {series: 'kubeproxy_sync_proxy_rules_nftables_sync_failures_total{instance="good"}', values: 0x17 1x12}
      - {series: 'kubeproxy_sync_proxy_rules_nftables_sync_failures_total{instance="failing"}', values: 0+2x30}
      - {series: 'ingress_certificate_overdue{secret="shop/new"}', values: 0x9 1x9 0x10}
      - {series: 'ingress_certificate_overdue{secret="shop/old"}', values: 1x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="IroncladIngressCertificateOverdue", severity="warning"}', value: 1}
          - {labels: '{alertname="IroncladCertificateExpiring", instance="soon", severity="warning"}', value: 1}
          - {labels: '{alertname="IroncladCertificateExpiring", instance="urgent", severity="warning"}', value: 1}
          - {labels: '{alertname="IroncladCertificateExpiring", instance="urgent", severity="critical"}', value: 1}
          - {labels: '{alertname="IroncladDiskLow", instance="urgent", severity="warning"}', value: 1}
          - {labels: '{alertname="IroncladDiskLow", instance="urgent", severity="critical"}', value: 1}
          - {labels: '{alertname="IroncladProxySyncFailing", instance="failing", severity="warning"}', value: 1}

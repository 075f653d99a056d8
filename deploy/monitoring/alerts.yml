# Prometheus alert rules for Ironclad's own components. They expect the job names of prometheus.yml.
# Each alert has a runbook in docs/operations/monitoring.md. For workloads, use kubernetes-mixin.
groups:
  - name: ironclad-control-plane
    rules:
      - alert: IroncladApiServerDown
        expr: absent(up{job="kube-apiserver"} == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot scrape any API server."
          runbook: docs/operations/monitoring.md#ironcladapiserverdown

      - alert: IroncladComponentDown
        expr: up{job=~"kube-apiserver|kube-scheduler|kube-controller-manager|kubelet|kube-proxy|coredns"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.job }} on {{ $labels.instance }}."
          runbook: docs/operations/monitoring.md#ironcladcomponentdown

      - alert: IroncladComponentNoLeader
        expr: max without (instance) (leader_election_master_status{job=~"kube-scheduler|kube-controller-manager"}) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No instance of {{ $labels.job }} holds its lease."
          runbook: docs/operations/monitoring.md#ironcladcomponentnoleader

  - name: ironclad-store
    rules:
      - alert: IroncladStoreNoLeader
        expr: etcd_server_has_leader{job="etcd"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The store on {{ $labels.instance }} has no leader and cannot accept writes."
          runbook: docs/operations/monitoring.md#ironcladstorenoleader

      - alert: IroncladStoreMemberDown
        expr: up{job="etcd"} == 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "The store member on {{ $labels.instance }} is unreachable."
          runbook: docs/operations/monitoring.md#ironcladstorememberdown

      - alert: IroncladStoreLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total{job="etcd"}[15m]) > 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The store on {{ $labels.instance }} saw {{ $value | humanize }} leader changes in 15 minutes."
          runbook: docs/operations/monitoring.md#ironcladstoreleaderchanges

      - alert: IroncladStoreSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd"}[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The slowest 1% of WAL syncs on {{ $labels.instance }} take {{ $value | humanizeDuration }}."
          runbook: docs/operations/monitoring.md#ironcladstoreslowdisk

      - alert: IroncladStoreQuotaLow
        expr: etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd"} / etcd_server_quota_backend_bytes{job="etcd"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The store on {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota."
          runbook: docs/operations/monitoring.md#ironcladstorequotalow

  - name: ironclad-backups
    rules:
      - alert: IroncladBackupStale
        expr: |
          # Two scheduled backups have been missed on all hosts, or no host reports backups at all.
          time() - max without (instance) (ironclad_backup_last_success_timestamp_seconds) > 25 * 3600
          or
          absent(ironclad_backup_last_success_timestamp_seconds)
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: "The cluster has no backup from the last 25 hours."
          runbook: docs/operations/monitoring.md#ironcladbackupstale

      - alert: IroncladBackupFailing
        expr: |
          increase(ironclad_backup_failures_total[13h]) > 0
          and
          time() - ironclad_backup_last_success_timestamp_seconds > 13 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Scheduled backups fail on {{ $labels.instance }}."
          runbook: docs/operations/monitoring.md#ironcladbackupfailing

      - alert: IroncladVolumeBackupStale
        expr: time() - max without (instance) (ironclad_volume_backup_last_success_timestamp_seconds) > 25 * 3600
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: "The volume of {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} has no backup from the last 25 hours."
          runbook: docs/operations/monitoring.md#ironcladvolumebackupstale

  - name: ironclad-hosts
    rules:
      - alert: IroncladCertificateExpiring
        expr: min without (job) (ironclad_certificate_expiration_timestamp_seconds) - time() < 30 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          runbook: docs/operations/monitoring.md#ironcladcertificateexpiring

      - alert: IroncladCertificateExpiring
        expr: min without (job) (ironclad_certificate_expiration_timestamp_seconds) - time() < 7 * 86400
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          runbook: docs/operations/monitoring.md#ironcladcertificateexpiring

      - alert: IroncladDiskLow
        expr: ironclad_filesystem_avail_bytes / ironclad_filesystem_size_bytes < 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The filesystem of {{ $labels.path }} on {{ $labels.instance }} has {{ $value | humanizePercentage }} free."
          runbook: docs/operations/monitoring.md#ironcladdisklow

      - alert: IroncladDiskLow
        expr: ironclad_filesystem_avail_bytes / ironclad_filesystem_size_bytes < 0.05
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The filesystem of {{ $labels.path }} on {{ $labels.instance }} has {{ $value | humanizePercentage }} free."
          runbook: docs/operations/monitoring.md#ironcladdisklow

      - alert: IroncladProxySyncFailing
        expr: increase(kubeproxy_sync_proxy_rules_nftables_sync_failures_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The proxy on {{ $labels.instance }} cannot program its {{ $labels.ip_family }} Service rules."
          runbook: docs/operations/monitoring.md#ironcladproxysyncfailing

      - alert: IroncladIngressCertificateOverdue
        expr: max by (secret) (ingress_certificate_overdue) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The certificate in Secret {{ $labels.secret }} is missing, or should have been renewed."
          runbook: docs/operations/monitoring.md#ironcladingresscertificateoverdue

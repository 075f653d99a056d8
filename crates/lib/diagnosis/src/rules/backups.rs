//! Assesses the BackupReport, which is the root of all failures to back up.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec};
use kinds::backup_report::{self, BackupReportStatus, CheckState, VOLUMES_CHECK};
use kinds::host::{Host, HostRole, HostSpec};
use well_known::labels::VOLUME_NODE;

use super::host::{backups_failing, slow_disk};
use super::{node, storage};
use crate::cluster::CachedCluster;
use crate::finding::{Assessment, Finding, Health};
use crate::object::{GroupKind, Object, ObjectRef};

pub(super) fn assess(cluster: &CachedCluster, report: &Object) -> Assessment {
    let status: BackupReportStatus = report.status();
    let Some(checked) = status.check_time else {
        return Assessment::progressing("not checked yet");
    };
    let summary = format!("checked {}", cluster.ago(checked.0));

    let mut hosts = cluster.list_if_allowed(&GroupKind::of::<Host>(), "");
    hosts.retain(|host| host.spec::<HostSpec>().role == HostRole::ControlPlane);
    let mut findings = cluster.follow_all(&hosts);

    // A target that times out while the host waits for its own disk is not at fault.
    let is_failing =
        status.is_target_failing || !backup_report::is_recent(status.check_time, cluster.now());
    if is_failing
        && let Some(finding) = hosts.iter().find_map(|host| slow_disk(cluster, host.name()))
    {
        return Assessment::new(summary, [finding]);
    }
    findings.retain(|finding| finding.root == report.reference);

    if !backup_report::is_recent(status.check_time, cluster.now()) {
        let cause = format!("The volumes' backups have not been checked since {}.", checked.0);
        findings.push(backups_failing(cause).degraded());
        return Assessment::new(summary, findings);
    }

    // The hosts and the volume controller notice a broken target at different times.
    let mut failing = status.checks.iter().filter(|check| check.state == CheckState::Degraded);
    if status.is_target_failing
        && let Some(check) = failing.next()
        && findings.is_empty()
    {
        let detail = storage::backup_error(cluster, &check.message);
        findings.push(backups_failing(format!("No volume is backed up: {detail}.")));
    }

    for check in failing {
        if check.name == VOLUMES_CHECK
            && let Some(outages) = node_outages(cluster)
        {
            findings.extend(outages);
        } else {
            let detail = storage::backup_error(cluster, &check.message);
            let finding = backups_failing(format!("The check of {} fails: {detail}.", check.name));

            // One tenant can keep a check failing, which must not hide the failure of other backups.
            let reason = if check.name == VOLUMES_CHECK {
                "VolumeBackupsFailing"
            } else {
                "BackupCheckFailing"
            };
            findings.push(Finding { reason: reason.to_owned(), ..finding });
        }
    }
    Assessment::new(summary, findings)
}

/// Returns why their nodes are down, if that is so for all volumes that lack a backup.
fn node_outages(cluster: &CachedCluster) -> Option<Vec<Finding>> {
    let lacks_backup = |volume: &Object| {
        let claim = volume.spec::<PersistentVolumeSpec>().claim_ref?;
        let claim = cluster
            .get(&ObjectRef::new::<PersistentVolumeClaim>(&claim.namespace?, &claim.name?))
            .found()?;
        storage::failed_backup(cluster, &claim, volume.name())
    };

    let mut outages = Vec::new();
    for volume in cluster.list_if_allowed(&GroupKind::of::<PersistentVolume>(), "") {
        if lacks_backup(&volume).is_some() {
            let mut findings =
                node::outage(cluster, volume.metadata.labels.get(VOLUME_NODE)?).into_iter();
            outages.push(findings.find(|finding| finding.severity != Health::Degraded)?);
        }
    }
    (!outages.is_empty()).then_some(outages)
}

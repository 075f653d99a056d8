//! Creates the scratch namespace of a rehearsal, judges its workloads, and schedules the next one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use apimachinery::time::human_duration;
use client::Key;
use collect_btree::CollectBTree as _;
use host::settings::BackupConfig;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kinds::NamespaceRestore;
use kinds::backup_report::{Check, CheckState};
use kinds::condition::{find_true, printable};
use kinds::restore::{COMPLETE, FAILED};
use volume_inventory::trash::{self, TrashAction};
use well_known::labels::REHEARSAL;

use super::request::Restore;
use crate::cluster::VolumeClient;
use crate::error::{Error, Result};

const POD_SECURITY_LABEL: &str = "pod-security.kubernetes.io/enforce";

/// How long a pod must stay ready. One without a probe is ready until it crashes.
const MIN_READY: SignedDuration = SignedDuration::from_secs(10);

const REMOVAL_TIMEOUT: Duration = Duration::from_secs(120);
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the scratch namespace. It has none of the labels by which others select the `original`.
pub(super) fn namespace(restore: &Restore, original: &ObjectMeta) -> Namespace {
    let level = original
        .labels
        .as_ref()
        .and_then(|labels| labels.get(POD_SECURITY_LABEL))
        .filter(|level| *level == "restricted");
    let labels = [
        (REHEARSAL, restore.spec.namespace.as_str()),
        (POD_SECURITY_LABEL, level.map_or("baseline", String::as_str)),
    ];

    // These keep a tenant on its own nodes.
    let mut annotations = original.annotations.clone().unwrap_or_default();
    annotations.retain(|name, _| name.starts_with("scheduler.alpha.kubernetes.io/"));

    let owner = OwnerReference {
        api_version: "ironclad.io/v1".to_owned(),
        kind: "NamespaceRestore".to_owned(),
        name: restore.metadata.name.clone().unwrap_or_default(),
        uid: restore.uid().to_owned(),
        ..OwnerReference::default()
    };
    let metadata = ObjectMeta {
        name: Some(restore.target_namespace()),
        labels: Some(labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into()),
        annotations: Some(annotations),
        owner_references: Some(vec![owner]),
        ..ObjectMeta::default()
    };
    Namespace { metadata, ..Namespace::default() }
}

/// Names the workloads and pods of a namespace that are not ready.
pub(super) async fn unready(
    cluster: &VolumeClient,
    namespace: &str,
    now: Timestamp,
) -> Result<Vec<String>> {
    let mut unready = Vec::new();
    let mut check = |kind: &str, metadata: ObjectMeta, wanted: Option<i32>, ready: Option<i32>| {
        if ready.unwrap_or(0) < wanted.unwrap_or(1) {
            unready.push(format!("{kind}/{}", metadata.name.unwrap_or_default()));
        }
    };

    for Deployment { metadata, spec, status } in cluster.list(namespace).await? {
        check(
            "deployment",
            metadata,
            spec.replicas,
            status.and_then(|status| status.ready_replicas),
        );
    }
    for StatefulSet { metadata, spec, status } in cluster.list(namespace).await? {
        check(
            "statefulset",
            metadata,
            spec.replicas,
            status.and_then(|status| status.ready_replicas),
        );
    }
    for ReplicaSet { metadata, spec, status } in cluster.list(namespace).await? {
        check(
            "replicaset",
            metadata,
            spec.replicas,
            status.and_then(|status| status.ready_replicas),
        );
    }
    for DaemonSet { metadata, status, .. } in cluster.list(namespace).await? {
        let status = status.unwrap_or_default();
        check(
            "daemonset",
            metadata,
            status.observed_generation.map(|_| status.desired_number_scheduled),
            Some(status.number_ready),
        );
    }

    for Pod { metadata, status, .. } in cluster.list(namespace).await? {
        let status = status.unwrap_or_default();
        let ready = status
            .conditions
            .iter()
            .flatten()
            .find(|condition| condition.type_ == "Ready" && condition.status == "True");
        let is_settled = ready
            .and_then(|ready| ready.last_transition_time.as_ref())
            .is_some_and(|since| now >= since.0 + MIN_READY);

        if !is_settled && status.phase.as_deref() != Some("Succeeded") {
            let waiting = status
                .container_statuses
                .into_iter()
                .flatten()
                .find_map(|container| container.state?.waiting?.reason);
            unready.push(format!(
                "pod/{} ({})",
                metadata.name.unwrap_or_default(),
                waiting.or(status.phase).unwrap_or_default()
            ));
        }
    }
    Ok(unready)
}

/// Deletes the scratch namespace, and its volumes from the trash, where they would displace others.
pub(super) async fn remove(cluster: &VolumeClient, restore: &Restore) -> Result<()> {
    let name = restore.target_namespace();
    if let Some(Namespace { metadata, .. }) = cluster.find("", &name).await? {
        if !metadata.owner_references.iter().flatten().any(|owner| owner.uid == restore.uid()) {
            return Ok(());
        }
        cluster.delete::<Namespace>(&metadata).await?;
    }

    let is_scratch = |volume: &PersistentVolume| {
        client::local_volumes::claim_key(volume).is_some_and(|claim| claim.namespace == name)
    };
    let volumes_are_gone = async {
        while cluster.list("").await?.iter().any(is_scratch) {
            tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
        }
        Ok::<_, Error>(())
    };
    let _expires_from_the_trash = tokio::time::timeout(REMOVAL_TIMEOUT, volumes_are_gone).await;

    trash::ask_nodes(&cluster.client, &cluster.data, TrashAction::Empty, &Key::new(&name, ""))
        .await?;
    Ok(())
}

/// Returns the last finished rehearsal of each namespace. `restores` are oldest first.
fn last_rehearsals(restores: &[Restore]) -> BTreeMap<&str, &Restore> {
    let finished = restores.iter().filter(|restore| {
        // A copy that the user has named says nothing about the newest backup.
        let options = &restore.spec.options;
        let is_of_newest = options.from.is_empty() && options.time.is_none();
        restore.spec.rehearsal && is_of_newest && !options.dry_run && !restore.is_running()
    });
    finished.map(|restore| (restore.spec.namespace.as_str(), restore)).collect_map()
}

/// Returns the scheduled rehearsal to start now. One runs at a time.
pub(crate) fn next_due(
    restores: &[Restore],
    namespaces: &BTreeSet<String>,
    config: &BackupConfig,
    now: Timestamp,
) -> Option<NamespaceRestore> {
    let interval = SignedDuration::from_secs(config.rehearsal_interval_s.into());
    if interval.is_zero()
        || restores.iter().any(|restore| restore.spec.rehearsal && restore.is_running())
    {
        return None;
    }

    let last = last_rehearsals(restores);
    let times = namespaces
        .iter()
        .map(|name| (last.get(name.as_str()).map(|restore| restore.phase_time()), name));
    let (_, namespace) =
        times.min().filter(|(time, _)| time.is_none_or(|time| now >= time + interval))?;

    let mut rehearsal = NamespaceRestore::default();
    rehearsal.metadata.generate_name = Some(format!("rehearsal-{namespace}-"));
    rehearsal.spec.namespace.clone_from(namespace);
    rehearsal.spec.rehearsal = true;
    Some(rehearsal)
}

/// Returns the row of `ironclad status`: a namespace whose last rehearsal failed, or else the latest.
pub(crate) fn last_result(
    restores: &[Restore],
    namespaces: &BTreeSet<&str>,
    now: Timestamp,
) -> Option<Check> {
    let mut last = last_rehearsals(restores);
    last.retain(|namespace, _| namespaces.contains(namespace));

    let failure = |restore: &Restore| {
        find_true(&restore.status.conditions, FAILED).map(|failed| failed.message.clone())
    };
    let shown = last
        .into_values()
        .max_by_key(|restore| (failure(restore).is_some(), restore.phase_time()))?;
    let age = human_duration(now.duration_since(shown.phase_time()).as_secs().max(0));

    let (state, message) = match failure(shown) {
        Some(cause) => (
            CheckState::Degraded,
            format!("that of {} failed {age} ago: {cause}", shown.spec.namespace),
        ),
        None => (
            CheckState::Ok,
            format!("{age} ago, {}", find_true(&shown.status.conditions, COMPLETE)?.message),
        ),
    };
    Some(Check { name: "rehearsal".to_owned(), state, message: printable(&message) })
}

#[cfg(test)]
mod tests {
    use kinds::Condition;
    use kinds::restore::{RestorePhase, RestoreReason};

    use super::*;

    #[test]
    fn failed_rehearsal_is_shown_and_repeated_after_its_interval() {
        let at = |seconds| Timestamp::from_second(seconds).unwrap();
        let config = BackupConfig { rehearsal_interval_s: 100, ..BackupConfig::default() };
        let namespaces = ["shop".to_owned()].into();

        let mut restores = [Restore::from(next_due(&[], &namespaces, &config, at(0)).unwrap())];
        assert!(next_due(&restores, &namespaces, &config, at(500)).is_none(), "one is running");

        restores[0].status.phase = RestorePhase::Finished;
        restores[0].status.conditions =
            vec![Condition::new(FAILED, true, RestoreReason::NotReady, "", at(0))];
        assert_eq!(
            [99, 100].map(|now| next_due(&restores, &namespaces, &config, at(now)).is_some()),
            [false, true]
        );
        assert_eq!(
            last_result(&restores, &["shop"].into(), at(1)).unwrap().state,
            CheckState::Degraded
        );
    }
}

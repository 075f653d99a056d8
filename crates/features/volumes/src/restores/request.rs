//! One type for a `VolumeRestore` and a `NamespaceRestore`.

use client::{Cache, Key, Patch};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::restore::{NamespaceRestoreSpec, Requester, RestorePhase, RestoreReason, RestoreStatus};
use kinds::{NamespaceRestore, VolumeRestore};
use serde_json::json;

use crate::cluster::VolumeClient;
use crate::error::{Error, Result};

/// How the ID starts under which a node keeps restored data until the switch. The UID follows.
pub(super) const STAGING_PREFIX: &str = "pvc-restore-";

/// How many points of a namespace its incomplete restores can keep from expiring.
const MAX_UNFINISHED_POINTS: usize = 3;

/// Why a restore has ended, or cannot start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Cause {
    pub(crate) reason: RestoreReason,
    pub(crate) message: String,
}

impl Cause {
    pub(crate) fn new(reason: RestoreReason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }
}

/// A restore of either kind.
#[derive(Debug, Clone, Default)]
pub(crate) struct Restore {
    pub(crate) metadata: ObjectMeta,
    pub(crate) spec: NamespaceRestoreSpec,
    /// `None` for an administrator's `NamespaceRestore`.
    pub(crate) requester: Option<Requester>,
    pub(crate) status: RestoreStatus,
}

impl From<NamespaceRestore> for Restore {
    fn from(NamespaceRestore { metadata, spec, status }: NamespaceRestore) -> Self {
        Self { metadata, spec, requester: None, status }
    }
}

impl From<VolumeRestore> for Restore {
    fn from(VolumeRestore { metadata, spec, status }: VolumeRestore) -> Self {
        let namespace = metadata.namespace.clone().unwrap_or_default();
        let anonymous =
            Requester { username: "system:anonymous".to_owned(), ..Requester::default() };

        Self {
            metadata,
            spec: NamespaceRestoreSpec { namespace, options: spec.options, ..Default::default() },
            requester: Some(spec.requester.unwrap_or(anonymous)),
            status,
        }
    }
}

impl Restore {
    pub(crate) fn cached(cache: &Cache) -> Vec<Self> {
        let of_tenants =
            cache.list::<VolumeRestore>().into_iter().map(|object| (*object).clone().into());
        let others =
            cache.list::<NamespaceRestore>().into_iter().map(|object| (*object).clone().into());
        of_tenants.chain(others).collect()
    }

    /// Lists all restores, oldest first.
    pub(crate) async fn list(cluster: &VolumeClient) -> Result<Vec<Self>> {
        let mut restores =
            Vec::from_iter(cluster.list::<VolumeRestore>("").await?.into_iter().map(Self::from));
        restores.extend(cluster.list::<NamespaceRestore>("").await?.into_iter().map(Self::from));
        restores.sort_by_key(Self::created_at);
        Ok(restores)
    }

    pub(super) async fn read(cluster: &VolumeClient, key: &Key) -> Result<Self> {
        if key.namespace.is_empty() {
            return Ok(cluster.client.get::<NamespaceRestore>("", &key.name).await?.into());
        }
        Ok(cluster.client.get::<VolumeRestore>(&key.namespace, &key.name).await?.into())
    }

    pub(super) async fn delete(&self, cluster: &VolumeClient) -> Result<()> {
        match self.requester {
            Some(_) => cluster.delete::<VolumeRestore>(&self.metadata).await,
            None => cluster.delete::<NamespaceRestore>(&self.metadata).await,
        }
    }

    /// Changes the status, unless another leader has advanced the restore since it was read.
    pub(super) async fn update_status(
        &self,
        cluster: &VolumeClient,
        change: impl FnOnce(&mut RestoreStatus),
    ) -> Result<()> {
        let key = Key::from_meta(&self.metadata);
        let mut latest = Self::read(cluster, &key).await?;
        if latest.uid() != self.uid() || latest.status.phase != self.status.phase {
            return Err(Error::RestoreChanged);
        }

        change(&mut latest.status);
        let version = latest.metadata.resource_version;
        let patch = Patch::Merge(
            json!({"metadata": {"resourceVersion": version}, "status": latest.status}),
        );
        match self.requester {
            Some(_) => drop(
                cluster
                    .client
                    .patch_status::<VolumeRestore>(&key.namespace, &key.name, patch)
                    .await?,
            ),
            None => {
                drop(cluster.client.patch_status::<NamespaceRestore>("", &key.name, patch).await?)
            }
        }
        Ok(())
    }

    pub(crate) fn uid(&self) -> &str {
        self.metadata.uid.as_deref().unwrap_or_default()
    }

    pub(crate) fn created_at(&self) -> Timestamp {
        self.metadata.creation_timestamp.as_ref().map(|time| time.0).unwrap_or_default()
    }

    /// Returns when it reached its phase.
    pub(crate) fn phase_time(&self) -> Timestamp {
        self.status.phase_time.map_or(self.created_at(), |time| time.0)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.status.phase != RestorePhase::Finished
    }

    /// Returns whether the recovery of a cluster has asked for it, and no user.
    pub(super) fn is_for_recovery(&self) -> bool {
        self.metadata.generate_name == Some(format!("recovery-{}-", self.spec.namespace))
    }

    /// See [`kinds::restore::is_left_incomplete`].
    pub(crate) fn is_left_incomplete(&self) -> bool {
        kinds::restore::is_left_incomplete(&self.spec, &self.status)
    }

    /// Returns whether it has repeated an incomplete restore, so that only its own result matters.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        let takes_over = match self.status.outcome().map(|outcome| outcome.reason) {
            Some(RestoreReason::Restored) => true,
            // A tenant could delete its restore, and with it the report of an administrator's.
            Some(RestoreReason::Incomplete) => {
                self.requester.is_none() || other.requester.is_some()
            }
            _ => false,
        };
        let is_repeat = self.spec.options.has_objects()
            && other.uid() != self.uid()
            && other.status.recovery_point == self.status.recovery_point
            && other.target_namespace() == self.target_namespace();

        takes_over && is_repeat && other.is_left_incomplete() && !other.is_running()
    }

    /// Returns the namespace that it writes to.
    pub(crate) fn target_namespace(&self) -> String {
        match self.spec.written_namespace() {
            Some(namespace) => namespace.to_owned(),
            None => format!("rehearsal-{:.13}", self.uid()),
        }
    }

    /// Returns the claim that gets the data of the claim `source`.
    pub(crate) fn target_claim(&self, source: &str) -> Key {
        Key::new(
            self.target_namespace(),
            self.spec.options.target_claim_name.as_deref().unwrap_or(source),
        )
    }
}

/// Returns the IDs of the points that the latest incomplete restores of a namespace still need.
pub(crate) fn unfinished_points<'a>(restores: &'a [Restore], namespace: &str) -> Vec<&'a str> {
    let mut incomplete = Vec::from_iter(
        restores
            .iter()
            .filter(|restore| restore.spec.namespace == namespace && restore.is_left_incomplete()),
    );
    // A copy under another name must not displace what the namespace itself lacks.
    incomplete
        .sort_by_key(|restore| (restore.target_namespace() == namespace, restore.created_at()));

    let mut points = Vec::new();
    for id in incomplete.iter().rev().filter_map(|restore| restore.status.recovery_point.as_deref())
    {
        if points.len() < MAX_UNFINISHED_POINTS && !points.contains(&id) {
            points.push(id);
        }
    }
    points
}

#[cfg(test)]
pub(super) mod tests {
    use kinds::Condition;
    use kinds::restore::{COMPLETE, FAILED};

    use super::*;

    /// Returns a restore of the namespace `shop` that has finished at the start of the epoch.
    pub(crate) fn finished(uid: &str, reason: RestoreReason) -> Restore {
        let mut restore = Restore::default();
        restore.metadata.uid = Some(uid.to_owned());
        restore.spec.namespace = "shop".to_owned();
        restore.status.phase = RestorePhase::Finished;

        let type_ = if reason == RestoreReason::Restored { COMPLETE } else { FAILED };
        let outcome = Condition::new(type_, true, reason, "", Timestamp::UNIX_EPOCH);
        restore.status.conditions.push(outcome);
        restore
    }

    #[test]
    fn only_the_points_of_the_latest_incomplete_restores_are_kept() {
        let mut restores = ["a", "b", "c", "d", "d"].map(|point| {
            let mut restore = finished(point, RestoreReason::Incomplete);
            restore.status.recovery_point = Some(point.to_owned());
            restore
        });

        assert_eq!(unfinished_points(&restores, "shop"), ["d", "c", "b"]);
        assert!(unfinished_points(&restores, "other").is_empty());

        restores[1].spec.target_namespace = Some("copy".to_owned());
        assert_eq!(unfinished_points(&restores, "shop"), ["d", "c", "a"]);
    }

    #[test]
    fn only_a_repeat_supersedes_an_incomplete_restore() {
        let incomplete = finished("first", RestoreReason::Incomplete);
        assert!(!incomplete.supersedes(&incomplete));

        for (reason, spec, supersedes) in [
            (RestoreReason::Restored, json!({}), true),
            (RestoreReason::Incomplete, json!({}), true),
            (RestoreReason::Ambiguous, json!({}), false),
            (RestoreReason::Restored, json!({"claimName": "data"}), false),
            (RestoreReason::Restored, json!({"targetNamespace": "copy"}), false),
            (RestoreReason::Incomplete, json!({"rehearsal": true}), false),
        ] {
            let mut next = finished("next", reason);
            next.spec = NamespaceRestoreSpec {
                namespace: "shop".to_owned(),
                ..serde_json::from_value(spec.clone()).unwrap()
            };
            assert_eq!(next.supersedes(&incomplete), supersedes, "{reason:?} {spec}");
        }

        let mut of_another_point = finished("next", RestoreReason::Restored);
        of_another_point.status.recovery_point = Some("newer".to_owned());
        assert!(!of_another_point.supersedes(&incomplete));

        let mut of_a_tenant = finished("next", RestoreReason::Incomplete);
        of_a_tenant.requester = Some(Requester::default());
        assert!(!of_a_tenant.supersedes(&incomplete));
    }
}

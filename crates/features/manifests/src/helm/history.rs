//! The revisions of a release, which Helm keeps in Secrets or ConfigMaps of the release's namespace.

use client::client::{DeleteOptions, Scope};
use client::{Client, Key};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;

use super::api::{HelmChart, Storage, optional, set_finalizer};
use super::protection::Protection;

/// The label of a revision that names its `HelmChart` by UID.
pub(super) const CHART_LABEL: &str = "ironclad.io/helm-chart";

/// The metadata of one revision.
#[derive(Deserialize)]
pub(super) struct Revision {
    metadata: ObjectMeta,
}

impl Revision {
    fn label(&self, key: &str) -> &str {
        self.metadata.labels.as_ref().and_then(|labels| labels.get(key)).map_or("", String::as_str)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.label("status") == "failed"
    }

    fn is_unfinished(&self) -> bool {
        self.label("status").starts_with("pending-")
    }

    /// Returns whether Helm has written it for `chart`.
    pub(super) fn belongs_to(&self, chart: &HelmChart) -> bool {
        self.label(CHART_LABEL) == chart.uid()
    }
}

/// The history of one chart's release.
pub(super) struct History<'a> {
    pub(super) client: &'a Client,
    pub(super) chart: &'a HelmChart,
    pub(super) namespace: &'a str,
}

impl History<'_> {
    fn storage(&self) -> Storage {
        self.chart.status.driver
    }

    /// Returns the revisions, oldest first.
    pub(super) async fn list(&self) -> anyhow::Result<Vec<Revision>> {
        let scope = Scope {
            namespace: self.namespace.to_owned(),
            labels: format!("owner=helm,name={}", self.chart.name()),
            projection: vec!["metadata".to_owned()],
            ..Scope::default()
        };

        let mut revisions: Vec<Revision> = Vec::new();
        for object in self.client.list_raw(&self.storage().kind(), &scope).await?.0 {
            revisions.push(serde_json::from_slice(&object.json)?);
        }
        revisions.sort_by_key(|revision| revision.label("version").parse::<u64>().ok());
        Ok(revisions)
    }

    /// Makes sure that no tenant has written a revision, or can write one.
    pub(super) async fn protect(&self, protection: &Protection) -> anyhow::Result<()> {
        protection.reserve_release(self.chart, self.namespace).await?;
        for revision in self.list().await? {
            protection.protect(self.storage(), &revision.metadata).await?;
        }
        Ok(())
    }

    /// Deletes the revisions of a Helm that was killed. Until then, Helm rejects an upgrade.
    pub(super) async fn delete_unfinished(&self) -> anyhow::Result<()> {
        for revision in self.list().await? {
            if revision.belongs_to(self.chart) && revision.is_unfinished() {
                let key = Key::from_meta(&revision.metadata);
                let options = DeleteOptions::default();
                optional(self.client.delete_raw(&self.storage().kind(), &key, options).await)?;
            }
        }
        Ok(())
    }

    /// Gives the latest revision a finalizer, so that the release can still be uninstalled while its
    /// namespace is deleted. Helm drops the finalizer whenever it updates a revision.
    pub(super) async fn hold_latest(&self) -> anyhow::Result<()> {
        let revisions = self.list().await?;
        let latest = revisions.iter().rposition(|revision| {
            revision.belongs_to(self.chart)
                && !revision.is_unfinished()
                && revision.metadata.deletion_timestamp.is_none()
        });

        for (index, revision) in revisions.iter().enumerate().rev() {
            let is_held = latest == Some(index);
            set_finalizer(self.client, &self.storage().kind(), &revision.metadata, is_held).await?;
        }
        Ok(())
    }

    /// Undoes [`Self::hold_latest`].
    pub(super) async fn remove_finalizers(&self) -> anyhow::Result<()> {
        for revision in self.list().await? {
            set_finalizer(self.client, &self.storage().kind(), &revision.metadata, false).await?;
        }
        Ok(())
    }
}

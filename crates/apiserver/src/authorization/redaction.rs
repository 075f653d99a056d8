//! Removes the fields that a user may not see from the objects of a list or watch.

use std::sync::{Arc, LazyLock};

use apimachinery::meta;
use apimachinery::raw_json::FieldFilter;
use kinds::cluster_config::SECRET_NAMESPACE;

use super::{backup_secrets, token_secrets};
use crate::storage::cacher::entry::Entry;

/// The pod fields that NetworkPolicy and host ports need. Annotations are left out on purpose:
/// `kubectl apply` copies the whole spec into one.
static POD_NETWORK_FIELDS: LazyLock<FieldFilter> = LazyLock::new(|| {
    field_filter(&[
        "apiVersion",
        "kind",
        "metadata.creationTimestamp",
        "metadata.deletionTimestamp",
        "metadata.labels",
        "metadata.name",
        "metadata.namespace",
        "metadata.resourceVersion",
        "metadata.uid",
        "spec.containers.name",
        "spec.containers.ports",
        "spec.hostNetwork",
        "spec.initContainers.name",
        "spec.initContainers.ports",
        "spec.initContainers.restartPolicy",
        "spec.nodeName",
        "status.hostIP",
        "status.hostIPs",
        "status.phase",
        "status.podIP",
        "status.podIPs",
    ])
});

/// What an informer needs to track a Secret. `kubectl apply` copies the data into an annotation.
static SECRET_IDENTITY_FIELDS: LazyLock<FieldFilter> = LazyLock::new(|| {
    field_filter(&[
        "apiVersion",
        "kind",
        "metadata.creationTimestamp",
        "metadata.labels",
        "metadata.name",
        "metadata.namespace",
        "metadata.resourceVersion",
        "metadata.uid",
        "type",
    ])
});

pub(super) fn field_filter(paths: &[&str]) -> FieldFilter {
    let mut filter = FieldFilter::default();
    for path in paths {
        filter.include(&path.split('.').collect::<Vec<_>>());
    }
    filter
}

/// What a list or watch leaves out.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Redaction {
    Nothing,
    /// All fields of pods that do not concern the network.
    PodDetails,
    /// The contents of the [`backup_secrets`].
    BackupSecrets,
    /// Also those of the [`token_secrets`].
    BackupAndTokenSecrets,
}

impl Redaction {
    pub(crate) fn apply(self, entry: Arc<Entry>) -> Arc<Entry> {
        let kept = match self {
            Self::PodDetails => &POD_NETWORK_FIELDS,
            Self::BackupSecrets if is_backup_secret(&entry) => &SECRET_IDENTITY_FIELDS,
            Self::BackupAndTokenSecrets
                if is_backup_secret(&entry) || token_secrets::is_token_secret(&entry.parse()) =>
            {
                &SECRET_IDENTITY_FIELDS
            }
            Self::BackupSecrets | Self::BackupAndTokenSecrets | Self::Nothing => return entry,
        };

        Entry::from_json(kept.project(&entry.json()).into(), entry.revision)
    }
}

fn is_backup_secret(entry: &Entry) -> bool {
    // The API server has encoded the entry, and escapes no character of a valid name.
    if memchr::memmem::find(&entry.json(), SECRET_NAMESPACE.as_bytes()).is_none() {
        return false;
    }

    let secret = entry.parse();
    backup_secrets::is_backup_secret(meta::namespace(&secret), meta::name(&secret))
}

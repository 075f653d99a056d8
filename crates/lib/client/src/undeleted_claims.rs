//! Decides which data an undeleted PersistentVolumeClaim gets back.
//!
//! `ironclad undelete` recreates a claim with [`UNDELETED_FROM_ANNOTATION`]. The PersistentVolume
//! controller rebinds a retained volume, and the volume controller takes a local one from the
//! trash. Until then, nothing else may give the claim a volume. Binding removes the annotation.

use apimachinery::history::{self, UNDELETED_FROM_ANNOTATION};
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::Key;
use crate::local_volumes::{annotation, claim_key};

/// The annotation of a PersistentVolume that holds the UID of its claim's namespace. A volume
/// without it cannot be undeleted.
pub const NAMESPACE_UID_ANNOTATION: &str = well_known::annotations::CLAIM_NAMESPACE_UID;

/// The reason of the Event that says why a claim has not got its data back.
pub const FAILED_REASON: &str = "UndeleteFailed";

/// The claim that a volume was last bound to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormerClaim {
    /// Its namespace and name.
    pub key: Key,
    /// Its UID.
    pub uid: String,
    /// The UID that its namespace had.
    pub namespace_uid: String,
    /// The name of its StorageClass. Empty if it had none, or if that was not recorded.
    pub storage_class: String,
}

impl FormerClaim {
    /// Returns `None` if the volume cannot be undeleted.
    #[must_use]
    pub fn of(volume: &PersistentVolume) -> Option<Self> {
        Some(Self {
            key: claim_key(volume)?,
            uid: volume.spec.as_ref()?.claim_ref.as_ref()?.uid.clone()?,
            namespace_uid: annotation(&volume.metadata, NAMESPACE_UID_ANNOTATION)?.to_owned(),
            storage_class: volume.spec.as_ref()?.storage_class_name.clone().unwrap_or_default(),
        })
    }

    /// Returns whether `claim`, which is in `namespace`, may have this claim's data.
    ///
    /// A tenant chooses the annotation of a claim, but only an administrator sets that of a
    /// namespace. `namespace` must not be older than the claim, as one from a stale cache may be.
    #[must_use]
    pub fn is_undeleted_as(&self, claim: &PersistentVolumeClaim, namespace: &Namespace) -> bool {
        let mut namespace_uids =
            former_uids(&namespace.metadata).chain(namespace.metadata.uid.as_deref());

        self.key == Key::from_meta(&claim.metadata)
            && former_uids(&claim.metadata).any(|uid| uid == self.uid)
            && namespace_uids.any(|uid| uid == self.namespace_uid)
    }
}

/// Returns the UIDs that an undeleted claim or namespace had before, newest first.
pub fn former_uids(metadata: &ObjectMeta) -> impl Iterator<Item = &str> {
    history::former_uids(annotation(metadata, UNDELETED_FROM_ANNOTATION).unwrap_or_default())
}

/// Returns whether a claim waits for the data of a deleted one. A claim that names a volume or a
/// data source does not, so a restore from a backup works even if it has the annotation.
#[must_use]
pub fn is_waiting(claim: &PersistentVolumeClaim) -> bool {
    let names_other_data = claim.spec.as_ref().is_some_and(|spec| {
        spec.volume_name.as_ref().is_some_and(|name| !name.is_empty())
            || spec.data_source.is_some()
            || spec.data_source_ref.is_some()
    });
    !names_other_data && annotation(&claim.metadata, UNDELETED_FROM_ANNOTATION).is_some()
}

/// Returns the message of a [`FAILED_REASON`] Event.
#[must_use]
pub fn failure_message(problem: impl std::fmt::Display) -> String {
    format!(
        "{problem}. To start with an empty volume instead, remove the claim's annotation \
         {UNDELETED_FROM_ANNOTATION}"
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn data_returns_only_to_the_same_name_in_the_same_or_an_undeleted_namespace() {
        let former = FormerClaim {
            key: Key::new("shop", "db"),
            uid: "claim-1".into(),
            namespace_uid: "shop-1".into(),
            storage_class: String::new(),
        };

        for (name, claim_from, namespace_uid, namespace_from, expected) in [
            ("db", "claim-1", "shop-1", "", true),
            ("db", "claim-2,claim-1", "shop-3", "shop-2,shop-1", true),
            ("db", "claim-1", "shop-2", "", false),
            ("db", "claim-1,shop-1", "shop-2", "shop-0", false),
            ("db", "claim-0", "shop-1", "", false),
            ("copy", "claim-1", "shop-1", "", false),
        ] {
            let claim = json!({"metadata": {
                "namespace": "shop", "name": name,
                "annotations": {UNDELETED_FROM_ANNOTATION: claim_from},
            }});
            let namespace = json!({"metadata": {
                "uid": namespace_uid, "annotations": {UNDELETED_FROM_ANNOTATION: namespace_from},
            }});

            let is_allowed = former
                .is_undeleted_as(&from_value(claim).unwrap(), &from_value(namespace).unwrap());
            assert_eq!(is_allowed, expected, "{name} {claim_from} {namespace_uid}");
        }
    }
}

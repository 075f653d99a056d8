//! Finds out whether a user or a group has lost a RoleBinding since it was backed up.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::rbac::v1::{RoleBinding, Subject};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use wire::apiserver::change::Operation;
use wire::apiserver::history_client::HistoryClient;
use wire::apiserver::list_changes_reply::Item;
use wire::apiserver::{ListChangesRequest, ObjectKey};

use crate::cluster::VolumeClient;
use crate::error::Result;

/// Where the objects of a restore come from, and what the user has accepted.
#[derive(Debug, Clone, Copy)]
pub struct Origin<'a> {
    /// The namespace that was backed up.
    pub saved: &'a ObjectMeta,
    /// The time of the backup.
    pub saved_at: Timestamp,
    /// Whether RoleBindings that could give a revoked right back may stay missing.
    pub skip_bindings: bool,
}

/// Returns whether the namespace that was backed up no longer gives a user or a group what `binding`
/// did. The deletion of the whole namespace does not count.
pub(super) async fn was_revoked(
    cluster: &VolumeClient,
    binding: &RoleBinding,
    origin: Origin<'_>,
    namespaces: &[Namespace],
) -> Result<bool> {
    let namespace = origin.saved.name.as_deref().unwrap_or_default();
    let name = binding.metadata.name.as_deref().unwrap_or_default();
    let mut people = binding.subjects.iter().flatten().filter(|subject| is_user_or_group(subject));

    if !namespaces.iter().any(|namespace| namespace.metadata.uid == origin.saved.uid) {
        return Ok(people.next().is_some() && was_changed_by_hand(cluster, name, origin).await?);
    }

    let current = cluster.find::<RoleBinding>(namespace, name).await?;
    let current = current.filter(|current| current.role_ref == binding.role_ref);
    let remaining = current.and_then(|current| current.subjects).unwrap_or_default();
    Ok(people.any(|subject| !remaining.contains(subject)))
}

fn is_user_or_group(subject: &Subject) -> bool {
    subject.kind != "ServiceAccount" && !subject.name.starts_with("system:serviceaccount")
}

/// Asks the history, which has no answer if it is turned off or on a new host.
async fn was_changed_by_hand(
    cluster: &VolumeClient,
    name: &str,
    origin: Origin<'_>,
) -> Result<bool, client::Error> {
    let request = ListChangesRequest {
        object: Some(ObjectKey {
            group: "rbac.authorization.k8s.io".to_owned(),
            resource: "rolebindings".to_owned(),
            namespace: origin.saved.name.clone().unwrap_or_default(),
            name: name.to_owned(),
        }),
        since_millis: origin.saved_at.as_millisecond(),
        ..ListChangesRequest::default()
    };
    let mut page = match HistoryClient::new(cluster.objects.clone()).list_changes(request).await {
        Err(status) if status.code() == tonic::Code::FailedPrecondition => return Ok(false),
        response => response?.into_inner(),
    };

    while let Some(reply) = page.message().await? {
        if let Some(Item::Change(change)) = reply.item
            && change.operation() != Operation::Create
            && origin.saved.uid.as_ref() == Some(&change.namespace_uid)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

//! Finds out whether a user or a group has lost a RoleBinding since it was backed up.

use auth::node_component::REQUIRE_CREDENTIAL_IDS;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use k8s_openapi::api::rbac::v1::{RoleBinding, Subject};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use wire::apiserver::change::Operation;
use wire::apiserver::history_client::HistoryClient;
use wire::apiserver::list_changes_reply::Item;
use wire::apiserver::{Change, ListChangesRequest, ObjectKey};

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
        let people = Vec::from_iter(people);
        return Ok(
            !people.is_empty() && was_lost_before_deletion(cluster, name, &people, origin).await?
        );
    }

    let current = cluster.find::<RoleBinding>(namespace, name).await?;
    let current = current.filter(|current| current.role_ref == binding.role_ref);
    let remaining = current.and_then(|current| current.subjects).unwrap_or_default();
    Ok(people.any(|subject| !remaining.contains(subject)))
}

fn is_user_or_group(subject: &Subject) -> bool {
    subject.kind != "ServiceAccount" && !subject.name.starts_with("system:serviceaccount")
}

/// Asks the history. Without an answer, only a restore that has suspended all bindings casts a doubt.
async fn was_lost_before_deletion(
    cluster: &VolumeClient,
    name: &str,
    people: &[&Subject],
    origin: Origin<'_>,
) -> Result<bool> {
    let changes = changes_since_backup(cluster, name, origin).await?;
    if changes.iter().any(|change| !change.automatic && change.operation() != Operation::Create) {
        return Ok(true);
    }

    let deletion = changes.iter().find(|change| change.operation() == Operation::Delete);
    match deletion.and_then(|change| client::json::from_slice::<RoleBinding>(&change.before).ok()) {
        Some(last) => {
            let remaining = last.subjects.unwrap_or_default();
            Ok(people.iter().any(|subject| !remaining.contains(subject)))
        }
        None => {
            Ok(cluster.find::<ConfigMap>("kube-system", REQUIRE_CREDENTIAL_IDS).await?.is_some())
        }
    }
}

/// Returns them newest first. There are none if the history is turned off.
async fn changes_since_backup(
    cluster: &VolumeClient,
    name: &str,
    origin: Origin<'_>,
) -> Result<Vec<Change>, client::Error> {
    let request = ListChangesRequest {
        object: Some(ObjectKey {
            group: "rbac.authorization.k8s.io".to_owned(),
            resource: "rolebindings".to_owned(),
            namespace: origin.saved.name.clone().unwrap_or_default(),
            name: name.to_owned(),
        }),
        since_millis: origin.saved_at.as_millisecond(),
        automatic: true,
        versions: true,
        ..ListChangesRequest::default()
    };
    let mut page = match HistoryClient::new(cluster.objects.clone()).list_changes(request).await {
        Err(status) if status.code() == tonic::Code::FailedPrecondition => return Ok(Vec::new()),
        response => response?.into_inner(),
    };

    let mut changes = Vec::new();
    while let Some(reply) = page.message().await? {
        if let Some(Item::Change(change)) = reply.item
            && origin.saved.uid.as_ref() == Some(&change.namespace_uid)
        {
            changes.push(change);
        }
    }
    Ok(changes)
}

//! Finds out from the cluster's history whether a tenant who has no RoleBinding now may have had one
//! while an object existed.

use client::Key;
use daemon::Channel;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use wire::apiserver::change::Operation;
use wire::apiserver::history_client::HistoryClient;
use wire::apiserver::list_changes_reply::Item;
use wire::apiserver::{Change, ListChangesRequest, ObjectKey};

use super::api::Storage;

/// With more changes than this, nothing is known.
const MAX_CHANGES: u32 = 1000;

/// Returns the changes of a resource since a time, or `None` if some may be missing.
async fn changes_since(
    channel: &Channel,
    object: ObjectKey,
    since_millis: i64,
) -> anyhow::Result<Option<Vec<Change>>> {
    let mut request = ListChangesRequest {
        object: Some(object),
        since_millis,
        limit: MAX_CHANGES,
        automatic: true,
        ..ListChangesRequest::default()
    };

    let mut changes = Vec::new();
    while changes.len() < MAX_CHANGES as usize {
        let mut page =
            HistoryClient::new(channel.clone()).list_changes(request.clone()).await?.into_inner();
        let known = changes.len();

        while let Some(reply) = page.message().await? {
            match reply.item {
                Some(Item::Change(change)) => {
                    request.before_id = change.id;
                    changes.push(change);
                }
                Some(Item::Gap(gap)) if since_millis > 0 && gap.until_millis > since_millis => {
                    return Ok(None);
                }
                _ => {}
            }
        }
        if changes.len() == known {
            return Ok(Some(changes));
        }
    }
    Ok(None)
}

/// Returns whether the history shows that no right in its namespace was withdrawn since an object's
/// creation. The RoleBindings that exist then name all tenants who could write it.
pub(super) async fn has_none(
    channel: &Channel,
    storage: Storage,
    object: &ObjectMeta,
) -> anyhow::Result<bool> {
    let Key { namespace, name } = Key::from_meta(object);
    let key =
        ObjectKey { resource: storage.kind().resource, namespace, name, group: String::new() };

    let own = changes_since(channel, key.clone(), 0).await?.unwrap_or_default();
    let creation = own.into_iter().find(|change| {
        change.operation() == Operation::Create && Some(&change.uid) == object.uid.as_ref()
    });
    let Some(creation) = creation else { return Ok(false) };

    for resource in ["rolebindings", "roles"] {
        let rights = ObjectKey {
            group: "rbac.authorization.k8s.io".to_owned(),
            resource: resource.to_owned(),
            namespace: key.namespace.clone(),
            name: String::new(),
        };
        let changes = changes_since(channel, rights, creation.time_millis).await?;
        if changes.is_none_or(|all| all.iter().any(|c| c.operation() != Operation::Create)) {
            return Ok(false);
        }
    }
    Ok(true)
}

//! Finds a workload that a restore would bring back in an older version than the one that has written the data.

use serde_json::Value;
use well_known::workloads::WorkloadKind;
use wire::apiserver::history_client::HistoryClient;
use wire::apiserver::list_changes_reply::Item;
use wire::apiserver::{ListChangesRequest, ObjectKey};

use super::creation::restoration;
use super::text;
use crate::catalog::Point;
use crate::cluster::VolumeClient;
use crate::error::{Error, Result};

/// Fails if one of the `objects` of `point` is missing, and ran other pods when it was deleted.
pub(crate) async fn check(cluster: &VolumeClient, point: &Point, objects: &[Value]) -> Result<()> {
    let resources = cluster.client.resources().await?;

    for saved in objects {
        let Some(workload) = WorkloadKind::find(text(&saved["kind"])) else { continue };
        let object = restoration(&resources, saved);
        if !object.get(&cluster.client).await.is_err_and(|error| error.is_not_found()) {
            continue;
        }

        let key = ObjectKey {
            group: workload.group().to_owned(),
            resource: workload.plural().to_owned(),
            namespace: object.key.namespace.clone(),
            name: object.key.name.clone(),
        };
        let containers = format!("/{}", workload.path_to(&["spec", "containers"]).join("/"));
        let last = last_version(cluster, key, point).await?;
        if last.is_some_and(|last| last.pointer(&containers) != saved.pointer(&containers)) {
            return Err(Error::OutdatedWorkload { object: object.name, point: point.name.clone() });
        }
    }
    Ok(())
}

/// Returns an object as it was when it was last deleted after `point`, if the history knows.
async fn last_version(
    cluster: &VolumeClient,
    key: ObjectKey,
    point: &Point,
) -> Result<Option<Value>> {
    let request = ListChangesRequest {
        object: Some(key),
        since_millis: point.time().as_millisecond(),
        automatic: true,
        deletions: true,
        versions: true,
        ..ListChangesRequest::default()
    };
    let mut page = match HistoryClient::new(cluster.objects.clone()).list_changes(request).await {
        Err(status) if status.code() == tonic::Code::FailedPrecondition => return Ok(None),
        response => response.map_err(client::Error::from)?.into_inner(),
    };

    while let Some(reply) = page.message().await.map_err(client::Error::from)? {
        if let Some(Item::Change(change)) = reply.item
            && point.namespace.uid.as_ref() == Some(&change.namespace_uid)
        {
            return Ok(serde_json::from_slice(&change.before).ok());
        }
    }
    Ok(None)
}

//! Migrates the ConfigMaps in which release 0.2.0 kept what Hosts and ClusterUpgrades hold now.
//!
//! Only the list of removed nodes is worth keeping, because each host registers itself.

use auth::node_component::REMOVED_NODES;
use client::client::{DeleteOptions, Scope};
use client::{Client, Patch};
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kinds::host::{Host, HostSpec};
use serde_json::json;
use well_known::annotations::HOST_REPORT;

const PUBLIC: &str = "kube-public";
const SYSTEM: &str = "kube-system";
const PLAN: &str = "ironclad-upgrade";

/// The ConfigMap with the report of each control-plane host. A worker's is an annotation of its Node.
const REPORTS: &str = "ironclad-hosts";

/// Marks the Host of each removed node, and deletes the records. Several hosts may do so at once.
///
/// # Errors
/// If a request fails. The next call continues.
pub async fn migrate(client: &Client) -> Result<(), client::Error> {
    if let Some(removed) = optional(client.get::<ConfigMap>(SYSTEM, REMOVED_NODES).await)? {
        for name in removed.data.unwrap_or_default().keys() {
            mark_removed(client, name).await?;
        }
        delete(client, SYSTEM, REMOVED_NODES).await?;
    }
    if optional(client.get::<ConfigMap>(PUBLIC, REPORTS).await)?.is_none() {
        return Ok(());
    }

    let scope = Scope { projection: vec!["metadata".to_owned()], ..Scope::default() };
    for Node { metadata, .. } in client.list::<Node>(&scope).await?.0 {
        if metadata.annotations.is_some_and(|annotations| annotations.contains_key(HOST_REPORT)) {
            let name = metadata.name.unwrap_or_default();
            let patch = json!({"metadata": {"annotations": {HOST_REPORT: null}}});
            optional(client.patch::<Node>("", &name, Patch::Merge(patch)).await)?;
        }
    }

    // The reports go last, because they show that work is left.
    delete(client, PUBLIC, PLAN).await?;
    delete(client, PUBLIC, REPORTS).await
}

async fn mark_removed(client: &Client, name: &str) -> Result<(), client::Error> {
    let host = Host::new(name, HostSpec { removed: true, ..HostSpec::default() });
    match client.create(&host).await {
        Err(error) if error.is_already_exists() => {
            let patch = Patch::Merge(json!({"spec": {"removed": true}}));
            client.patch::<Host>("", name, patch).await.map(drop)
        }
        created => created.map(drop),
    }
}

async fn delete(client: &Client, namespace: &str, name: &str) -> Result<(), client::Error> {
    optional(client.delete::<ConfigMap>(namespace, name, DeleteOptions::default()).await).map(drop)
}

fn optional<T>(result: Result<T, client::Error>) -> Result<Option<T>, client::Error> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        other => other.map(Some),
    }
}

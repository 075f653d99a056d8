//! Lists and empties the nodes' trash of deleted volumes.

use std::time::Duration;

use client::client::Scope;
use client::local_volumes::DRIVER;
use client::undeleted_claims::FormerClaim;
use client::{Client, Key};
use daemon::Channel;
use futures::StreamExt as _;
use k8s_openapi::api::storage::v1::CSINode;
use wire::apiserver::volumes_client::VolumesClient;
use wire::apiserver::{TrashRequest, TrashedVolume};

/// How many nodes are asked at once, and how long each may take to list its trash.
const NODE_CONCURRENCY: usize = 32;
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// A volume in the trash of a node.
#[derive(Debug, Clone)]
pub struct TrashEntry {
    /// The node.
    pub node: String,
    /// What the node reports. It is as trustworthy as that node.
    pub volume: TrashedVolume,
}

impl TrashEntry {
    /// Returns the claim that the volume belonged to.
    #[must_use]
    pub fn former_claim(&self) -> FormerClaim {
        let TrashedVolume { namespace, claim, claim_uid, namespace_uid, storage_class, .. } =
            self.volume.clone();
        FormerClaim {
            key: Key::new(namespace, claim),
            uid: claim_uid,
            namespace_uid,
            storage_class,
        }
    }
}

/// The responses of all nodes.
#[derive(Debug, Default)]
pub struct TrashReport {
    /// The volumes, oldest first.
    pub entries: Vec<TrashEntry>,
    /// The error of each node that has failed.
    pub errors: Vec<NodeError>,
}

/// Why a node has not reported its trash. The message names the node.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The call has failed.
    #[error("{}", .0.message())]
    Failed(tonic::Status),
    /// The node has not responded in time.
    #[error("node {0} does not respond")]
    TimedOut(String),
}

/// What to do with the selected volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrashAction {
    /// Only report them.
    List,
    /// Delete them for good.
    Empty,
}

/// Lists or empties the trash of all nodes. An empty part of `claims` selects all.
///
/// # Errors
/// If the nodes cannot be listed.
pub async fn ask_nodes(
    client: &Client,
    channel: &Channel,
    action: TrashAction,
    claims: &Key,
) -> Result<TrashReport, client::Error> {
    let (mut nodes, _) = client.list::<CSINode>(&Scope::default()).await?;
    nodes.retain(|node| node.spec.drivers.iter().any(|driver| driver.name == DRIVER));

    let ask =
        |node: CSINode| ask_node(channel, action, node.metadata.name.unwrap_or_default(), claims);
    let mut responses = futures::stream::iter(nodes).map(ask).buffer_unordered(NODE_CONCURRENCY);

    let mut report = TrashReport::default();
    while let Some(response) = responses.next().await {
        match response {
            Ok(entries) => report.entries.extend(entries),
            Err(error) => report.errors.push(error),
        }
    }
    report.entries.sort_by_key(|entry| entry.volume.deleted_seconds);
    Ok(report)
}

async fn ask_node(
    channel: &Channel,
    action: TrashAction,
    node: String,
    claims: &Key,
) -> Result<Vec<TrashEntry>, NodeError> {
    let Key { namespace, name: claim } = claims.clone();
    let request = TrashRequest { node: node.clone(), namespace, claim };
    let mut nodes = VolumesClient::new(channel.clone());
    let reply = match action {
        TrashAction::Empty => nodes.empty_trash(request).await,
        TrashAction::List => tokio::time::timeout(LIST_TIMEOUT, nodes.list_trash(request))
            .await
            .map_err(|_| NodeError::TimedOut(node.clone()))?,
    };

    let volumes = reply.map_err(NodeError::Failed)?.into_inner().volumes;
    Ok(volumes.into_iter().map(|volume| TrashEntry { node: node.clone(), volume }).collect())
}

//! `Node.UsageHistory`: adds up the usage that the node agents have recorded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::error::ApiError;
use apimachinery::{meta, time};
use auth::User;
use futures::StreamExt as _;
use wire::apiserver as pb;

use super::GrpcService;
use super::authorization::ObjectCall;
use crate::registry::resources::resource_metrics::METRICS_GROUP;
use crate::request::{Action, ListOptions};

const MAX_UIDS: usize = 256;
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of nodes that are asked concurrently.
const CONCURRENCY: usize = 32;

/// A younger point is left out, because some nodes may still be taking their sample.
const SETTLE_SECONDS: i64 = 5;

/// Older points are dropped, so that no node can make the reply grow.
const MAX_AGE_SECONDS: i64 = 24 * 3600;

impl GrpcService {
    pub(super) async fn sum_usage_history(
        &self,
        user: Arc<User>,
        request: pb::UsageHistoryRequest,
    ) -> Result<pb::UsageHistoryReply, ApiError> {
        self.authorize_metrics(user, &request.namespace).await?;
        if request.uids.len() > MAX_UIDS || request.uids.iter().any(|uid| uid.len() > 64) {
            return Err(ApiError::BadRequest(format!("uids must be at most {MAX_UIDS} UIDs")));
        }

        let storage = &self.registry.storage;
        let cache_of = |plural| storage.resource_cache(&storage.resource("", "v1", plural));
        let now = self.ctx.clock.now().as_second();
        let mut since = now - MAX_AGE_SECONDS;

        // The usage of an earlier namespace with this name belongs to another tenant.
        if !request.namespace.is_empty() {
            let namespace =
                cache_of("namespaces").get(&request.namespace).map(|namespace| namespace.parse());
            let created = namespace.as_ref().and_then(meta::creation_timestamp);
            since =
                since.max(created.and_then(time::parse).map_or(now, |created| created.as_second()));
        }

        let nodes = cache_of("nodes").list("", "").into_iter().map(|(name, _)| name.to_string());
        let nodes: Vec<String> =
            nodes.filter(|name| request.node.is_empty() || *name == request.node).collect();
        let mut replies = futures::stream::iter(nodes)
            .map(|node| self.node_usage_history(node, request.clone()))
            .buffer_unordered(CONCURRENCY);

        let mut totals: BTreeMap<i64, pb::UsagePoint> = BTreeMap::new();
        while let Some(points) = replies.next().await {
            let is_shown = |point: &pb::UsagePoint| {
                (since..now - SETTLE_SECONDS).contains(&point.time_seconds)
            };
            for point in points.into_iter().flatten().filter(is_shown) {
                let total = totals.entry(point.time_seconds).or_default();
                total.time_seconds = point.time_seconds;
                total.cpu_cores += point.cpu_cores;
                total.memory_bytes += point.memory_bytes;
            }
        }

        Ok(pb::UsageHistoryReply { points: totals.into_values().collect() })
    }

    /// Requires the permission to list the current metrics of a namespace's pods, or of the nodes.
    async fn authorize_metrics(&self, user: Arc<User>, namespace: &str) -> Result<(), ApiError> {
        let resource = pb::Resource {
            group: METRICS_GROUP.to_owned(),
            version: "v1beta1".to_owned(),
            resource: if namespace.is_empty() { "nodes" } else { "pods" }.to_owned(),
        };
        let key = pb::Key {
            resource: Some(resource),
            namespace: namespace.to_owned(),
            name: String::new(),
        };

        let action = Action::List(ListOptions::default());
        let call = ObjectCall { user, key: Some(key), subresource: String::new(), action };
        self.authorizer.authorize_objects(call).await.map(drop)
    }

    /// Returns `None` if the node is unreachable. The resource metrics API omits such nodes too.
    async fn node_usage_history(
        &self,
        node: String,
        request: pb::UsageHistoryRequest,
    ) -> Option<Vec<pb::UsagePoint>> {
        let mut agent = self.nodes.shared_client(&node).ok()?;
        let reply = tokio::time::timeout(NODE_TIMEOUT, agent.usage_history(request)).await;
        Some(reply.ok()?.ok()?.into_inner().points)
    }
}

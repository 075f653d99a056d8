//! Reads the current CPU and memory usage, its history, how full volumes are, and
//! what the trash of a node holds.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::value::Value;
use client::client::Scope;
use client::{Error, Key, Kind};
use component_helpers::pod_resources::{ContainerKind, PodTotal};
use jiff::Timestamp;
use wire::apiserver as pb;
use wire::apiserver::node_client::NodeClient;
use wire::apiserver::volumes_client::VolumesClient;

use super::ClusterSession;
use super::reflector::Query;
use crate::object::{Object, parse_json, quantity};

/// The API server caches metrics for this long.
pub(super) const CURRENT_INTERVAL: Duration = Duration::from_secs(10);

/// Node agents add to the history once a minute.
pub(super) const HISTORY_INTERVAL: Duration = Duration::from_secs(30);

/// A node has to measure its volumes for each request.
pub(super) const VOLUMES_INTERVAL: Duration = Duration::from_secs(60);

/// An amount of CPU and memory.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) cores: f64,
    pub(crate) bytes: f64,
}

impl Usage {
    /// Reads a `ResourceList`, such as a node's `status.allocatable`.
    pub(crate) fn parse(list: &Value) -> Self {
        Self { cores: quantity(&list["cpu"]), bytes: quantity(&list["memory"]) }
    }
}

impl std::iter::Sum for Usage {
    fn sum<I: Iterator<Item = Self>>(items: I) -> Self {
        items.fold(Self::default(), |a, b| Self {
            cores: a.cores + b.cores,
            bytes: a.bytes + b.bytes,
        })
    }
}

/// What usage is compared with. An amount of zero means that there is no such bound.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Bounds {
    pub(crate) request: Usage,
    /// The limit, or the allocatable resources of a node.
    pub(crate) limit: Usage,
}

impl Bounds {
    pub(crate) fn of_container(container: &Value) -> Self {
        let amount = |field| Usage::parse(&container["resources"][field]);
        Self { request: amount("requests"), limit: amount("limits") }
    }

    /// Returns the bounds of a pod or a node.
    pub(crate) fn of(object: &Object) -> Self {
        if object.kind() == "Node" {
            return Self {
                limit: Usage::parse(&object.value["status"]["allocatable"]),
                ..Self::default()
            };
        }

        let spec = &object.value["spec"];
        let amount = |field| Usage {
            cores: pod_total(spec, field, "cpu"),
            bytes: pod_total(spec, field, "memory"),
        };
        Self { request: amount("requests"), limit: amount("limits") }
    }

    /// Adds up the bounds of objects. If one of them has no limit, neither has the sum.
    pub(crate) fn of_all<'a>(objects: impl Iterator<Item = &'a Object>) -> Self {
        let all: Vec<Self> = objects.map(Self::of).collect();
        let limit = |of: fn(&Self) -> f64| {
            let limits = all.iter().map(|bounds| Some(of(bounds)).filter(|limit| *limit > 0.0));
            limits.sum::<Option<f64>>().unwrap_or(0.0)
        };

        Self {
            request: all.iter().map(|bounds| bounds.request).sum(),
            limit: Usage {
                cores: limit(|bounds| bounds.limit.cores),
                bytes: limit(|bounds| bounds.limit.bytes),
            },
        }
    }
}

/// Returns the effective `requests` or `limits` of a pod for one resource.
fn pod_total(spec: &Value, field: &str, resource: &str) -> f64 {
    let milli = |owner: &Value| (1000.0 * quantity(&owner["resources"][field][resource])) as i64;
    if milli(spec) > 0 {
        return milli(spec) as f64 / 1000.0;
    }

    let mut total = PodTotal::<i64>::default();
    for container in spec["initContainers"].items() {
        let kind = ContainerKind::of_init_container(container["restartPolicy"].as_str());
        total.add_container(kind, milli(container));
    }
    for container in spec["containers"].items() {
        if field == "limits" && milli(container) == 0 {
            return 0.0;
        }
        total.add_container(ContainerKind::App, milli(container));
    }

    total.total() as f64 / 1000.0
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) time: Timestamp,
    pub(crate) total: Usage,
}

/// The latest usage of each node or pod that reported any.
#[derive(Debug)]
pub(crate) struct CurrentUsage {
    time: Timestamp,
    /// By container name. A node has one part with an empty name.
    parts: HashMap<Key, Vec<(String, Usage)>>,
}

impl CurrentUsage {
    fn parts(&self, object: &Object) -> Option<impl Iterator<Item = &(String, Usage)>> {
        // A container that has exited is reported with zeros.
        let is_running =
            |parts: &&Vec<(String, Usage)>| parts.iter().any(|(_, usage)| usage.bytes > 0.0);
        Some(self.parts.get(&object.key()).filter(is_running)?.iter())
    }

    pub(crate) fn of(&self, object: &Object) -> Option<Usage> {
        Some(self.parts(object)?.map(|(_, usage)| *usage).sum())
    }

    pub(crate) fn of_container(&self, pod: &Object, container: &str) -> Option<Usage> {
        self.parts(pod)?.find(|(name, _)| name == container).map(|(_, usage)| *usage)
    }

    /// Returns the sum for some objects, unless none of them reported any usage.
    pub(crate) fn sample<'a>(&self, objects: impl Iterator<Item = &'a Object>) -> Option<Sample> {
        let mut usages = objects.filter_map(|object| self.of(object)).peekable();
        usages.peek()?;
        Some(Sample { time: self.time, total: usages.sum() })
    }
}

/// Reads the usage of the pods or nodes that `query` selects.
pub(super) async fn current(
    cluster: Arc<ClusterSession>,
    query: Query,
) -> Result<CurrentUsage, Error> {
    let kind =
        Kind { group: "metrics.k8s.io".into(), version: "v1beta1".into(), ..query.kind.clone() };
    let projection = vec!["containers".to_owned(), "usage".to_owned()];
    let scope = Scope { projection, cells: false, ..query.scope() };

    let mut parts = HashMap::new();
    for object in cluster.client.list_raw(&kind, &scope).await?.0 {
        let metrics = parse_json(&object)?;
        let own = metrics.has("usage").then_some(&metrics);
        let usages = metrics["containers"].items().iter().chain(own);
        let usages =
            usages.map(|usage| (usage["name"].text().to_owned(), Usage::parse(&usage["usage"])));
        parts.insert(Key::new(object.namespace, object.name), usages.collect());
    }

    Ok(CurrentUsage { time: cluster.clock.now(), parts })
}

/// Reads the usage of the last hours, oldest first.
pub(super) async fn history(
    cluster: Arc<ClusterSession>,
    request: pb::UsageHistoryRequest,
) -> Result<Vec<Sample>, Error> {
    let mut client = NodeClient::new(cluster.connection.channel.clone());
    let points = client.usage_history(request).await?.into_inner().points;

    let samples = points.iter().filter_map(|point| {
        let total = Usage { cores: point.cpu_cores, bytes: point.memory_bytes };
        Some(Sample { time: Timestamp::from_second(point.time_seconds).ok()?, total })
    });
    Ok(samples.collect())
}

/// The file system that holds a volume. For a plain directory, that is the node's disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FileSystem {
    pub(crate) used_bytes: f64,
    pub(crate) capacity_bytes: f64,
}

/// The file system of each claim.
pub(crate) type VolumeUsage = HashMap<Key, FileSystem>;

/// Reads the usage of the claims that are mounted on a node.
pub(super) async fn volumes(
    cluster: Arc<ClusterSession>,
    node: String,
) -> Result<VolumeUsage, Error> {
    let page = "stats/summary".to_owned();
    let request = pb::StatsRequest { page, node, only_cpu_and_memory: false };
    let reply = NodeClient::new(cluster.connection.channel.clone()).stats(request).await?;
    let summary = parse_json(&pb::Object { json: reply.into_inner().body, ..Default::default() })?;

    let volumes = summary["pods"].items().iter().flat_map(|pod| pod["volume"].items());
    let claims = volumes.filter_map(|volume| {
        let claim = volume.get("pvcRef")?;
        let key = Key::new(claim["namespace"].text(), claim["name"].text());
        let used_bytes = volume["usedBytes"].as_int()? as f64;
        let capacity_bytes = volume["capacityBytes"].as_int().filter(|bytes| *bytes > 0)? as f64;
        Some((key, FileSystem { used_bytes, capacity_bytes }))
    });
    Ok(claims.collect())
}

/// Lists the deleted volumes that a node still has.
pub(super) async fn trash(
    cluster: Arc<ClusterSession>,
    request: pb::TrashRequest,
) -> Result<Vec<pb::TrashedVolume>, Error> {
    let mut client = VolumesClient::new(cluster.connection.channel.clone());
    Ok(client.list_trash(request).await?.into_inner().volumes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_without_a_limit_leaves_its_pod_and_workload_unlimited() {
        let both = "{resources: {requests: {cpu: 500m}, limits: {cpu: '1', memory: 1Ki}}}";
        let cpu_only = "{resources: {limits: {cpu: '2'}}}";
        let pods = [format!("[{both}]"), format!("[{both}, {cpu_only}]")]
            .map(|containers| Object::from_yaml(&format!("spec: {{containers: {containers}}}")));

        assert_eq!(Bounds::of(&pods[0]).limit.bytes, 1024.0);
        let Bounds { request, limit } = Bounds::of_all(pods.iter());
        assert_eq!([request.cores, limit.cores, limit.bytes], [1.0, 4.0, 0.0]);
    }
}

//! Reads the current CPU and memory usage, its history, how full volumes are, and
//! what the trash of a node holds.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use client::client::Scope;
use client::{Error, Key, Kind};
use component_helpers::pod_resources::{ContainerKind, PodTotal};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde::Deserialize;
use wire::apiserver as pb;
use wire::apiserver::node_client::NodeClient;
use wire::apiserver::volumes_client::VolumesClient;

use super::ClusterSession;
use super::query::Query;
use crate::object::{Amounts, Items as _, Object, parse};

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
    pub(crate) fn of(list: &impl Amounts) -> Self {
        Self { cores: list.amount("cpu"), bytes: list.amount("memory") }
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
    pub(crate) fn of_resources(resources: Option<&ResourceRequirements>) -> Self {
        resources.map_or_default(|resources| Self {
            request: Usage::of(&resources.requests),
            limit: Usage::of(&resources.limits),
        })
    }

    /// Returns the bounds of a pod or a node.
    pub(crate) fn of(object: &Object) -> Self {
        if let Some(status) = object.get::<Node>().and_then(|node| node.status.as_ref()) {
            return Self { limit: Usage::of(&status.allocatable), ..Self::default() };
        }
        let Some(spec) = object.pod_spec() else { return Self::default() };

        // One container without a limit leaves the pod unlimited.
        let own = Self::of_resources(spec.resources.as_ref());
        let limit = |amount: fn(Self) -> f64| {
            let mut all =
                spec.containers.iter().map(|each| Self::of_resources(each.resources.as_ref()));
            let is_limited = amount(own) > 0.0 || all.all(|bounds| amount(bounds) > 0.0);
            if is_limited { pod_total(spec, amount) } else { 0.0 }
        };

        Self {
            request: Usage {
                cores: pod_total(spec, |bounds| bounds.request.cores),
                bytes: pod_total(spec, |bounds| bounds.request.bytes),
            },
            limit: Usage {
                cores: limit(|bounds| bounds.limit.cores),
                bytes: limit(|bounds| bounds.limit.bytes),
            },
        }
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

/// Returns a pod's effective request or limit, which `amount` selects.
fn pod_total(spec: &PodSpec, amount: fn(Bounds) -> f64) -> f64 {
    let milli = |resources| (1000.0 * amount(Bounds::of_resources(resources))) as i64;

    let mut total = PodTotal::<i64>::default();
    for container in spec.init_containers.items() {
        let kind = ContainerKind::of_init_container(container.restart_policy.as_deref());
        total.add_container(kind, milli(container.resources.as_ref()));
    }
    for container in &spec.containers {
        total.add_container(ContainerKind::App, milli(container.resources.as_ref()));
    }
    if let own @ 1.. = milli(spec.resources.as_ref()) {
        total.set_pod_level(own);
    }

    total.total() as f64 / 1000.0
}

/// A NodeMetrics, a PodMetrics, or one of its containers.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Metrics {
    name: String,
    usage: Option<BTreeMap<String, Quantity>>,
    containers: Vec<Self>,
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
        let metrics: Metrics = parse(&object.json)?;
        let own = metrics.usage.is_some().then_some(&metrics);
        let usages = metrics.containers.iter().chain(own);
        let usages = usages.map(|part| (part.name.clone(), Usage::of(&part.usage)));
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

/// The parts of the kubelet's Summary API that are about claims.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Summary {
    pods: Option<Vec<PodStats>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodStats {
    volume: Vec<VolumeStats>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct VolumeStats {
    pvc_ref: Option<ClaimReference>,
    used_bytes: Option<f64>,
    capacity_bytes: f64,
}

#[derive(Deserialize)]
struct ClaimReference {
    namespace: String,
    name: String,
}

/// Reads the usage of the claims that are mounted on a node.
pub(super) async fn volumes(
    cluster: Arc<ClusterSession>,
    node: String,
) -> Result<VolumeUsage, Error> {
    let page = "stats/summary".to_owned();
    let request = pb::StatsRequest { page, node, only_cpu_and_memory: false };
    let reply = NodeClient::new(cluster.connection.channel.clone()).stats(request).await?;
    let summary: Summary = parse(&reply.into_inner().body)?;

    let volumes = summary.pods.items().iter().flat_map(|pod| &pod.volume);
    let claims = volumes.filter(|volume| volume.capacity_bytes > 0.0).filter_map(|volume| {
        let claim = volume.pvc_ref.as_ref()?;
        let key = Key::new(&claim.namespace, &claim.name);
        let used_bytes = volume.used_bytes?;
        let capacity_bytes = volume.capacity_bytes;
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
        let pods = [format!("[{both}]"), format!("[{both}, {cpu_only}]")].map(|containers| {
            Object::from_yaml(&format!(
                "{{apiVersion: v1, kind: Pod, spec: {{containers: {containers}}}}}"
            ))
        });

        assert_eq!(Bounds::of(&pods[0]).limit.bytes, 1024.0);
        let Bounds { request, limit } = Bounds::of_all(pods.iter());
        assert_eq!([request.cores, limit.cores, limit.bytes], [1.0, 4.0, 0.0]);
    }
}

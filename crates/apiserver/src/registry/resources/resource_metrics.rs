//! The resource metrics API (`metrics.k8s.io`), served on demand from the node agents. It replaces
//! metrics-server.
//!
//! Nothing is stored. CPU usage is the rate between two samples, so the first request for a node
//! takes two, a second apart. Samples are cached briefly, so concurrent clients cost a node no more
//! than one does. As in metrics-server, unreachable nodes are omitted.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api::resource::Resource;
use apimachinery::error::ApiError;
use apimachinery::value::{Map, Value};
use collect_btree::CollectBTree as _;
use daemon::Clock;
use futures::StreamExt as _;
use parking_lot::Mutex;
use storage_format::keys::cache_key;
use wire::apiserver::StatsRequest;

use crate::egress::node_client::NodeConnections;
use crate::registry::Outcome;
use crate::registry::list::SelectionPredicate;
use crate::request::{Action, List, Request};
use crate::storage::Storage;
use crate::storage::cacher::entry::Entry;

pub(crate) const METRICS_GROUP: &str = "metrics.k8s.io";

/// How long a sample is served from the cache.
const CACHE_TTL: Duration = Duration::from_secs(10);

/// Maximum age of a sample that can still start a rate window.
const MAX_WINDOW: Duration = Duration::from_secs(90);

/// The delay between the two samples of a first request.
const INITIAL_WINDOW: Duration = Duration::from_secs(1);
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of nodes scraped concurrently.
const SCRAPE_CONCURRENCY: usize = 32;

/// One sample of the usage of a node and its containers.
#[derive(Clone, Debug, Default)]
struct Sample {
    /// The time of the sample on this server's monotonic clock.
    taken_at: Duration,
    node: Usage,
    /// The name and usage of each container, by pod UID.
    pods: HashMap<String, Vec<(String, Usage)>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Usage {
    cpu_ns: i64,
    memory_bytes: i64,
}

/// Two samples of one node, and the timestamp of the second.
#[derive(Debug)]
struct SamplePair {
    before: Sample,
    after: Sample,
    timestamp: String,
}

type Slot = Arc<tokio::sync::Mutex<Option<Arc<SamplePair>>>>;

/// Serves NodeMetrics and PodMetrics from samples of the node agents' stats.
#[derive(Debug)]
pub(crate) struct ResourceMetrics {
    storage: Arc<Storage>,
    nodes: Arc<NodeConnections>,
    clock: Clock,
    /// The latest samples of each node.
    samples: Mutex<HashMap<String, Slot>>,
}

impl Sample {
    /// Parses a `stats/summary` response.
    fn parse(summary: &[u8], taken_at: Duration) -> Option<Self> {
        let summary = apimachinery::codec::json::parse(summary).ok()?;
        let parse_usage = |value: &Value| Usage {
            cpu_ns: value.int_at(&["cpu", "usageCoreNanoSeconds"]).unwrap_or(0),
            memory_bytes: value.int_at(&["memory", "workingSetBytes"]).unwrap_or(0),
        };

        let items = |value: &'_ Value, name: &str| -> Vec<Value> {
            value.at(&[name]).map(Value::items).unwrap_or_default().to_vec()
        };

        let pods = items(&summary, "pods").into_iter().filter_map(|pod| {
            let containers = items(&pod, "containers");
            let containers = containers
                .iter()
                .filter_map(|c| Some((c.str_at(&["name"])?.to_owned(), parse_usage(c))));
            Some((pod.str_at(&["podRef", "uid"])?.to_owned(), containers.collect()))
        });
        Some(Self { taken_at, node: parse_usage(summary.at(&["node"])?), pods: pods.collect() })
    }
}

impl SamplePair {
    fn window(&self) -> Duration {
        self.after.taken_at.saturating_sub(self.before.taken_at)
    }

    /// Computes the CPU rate and current memory. Returns `None` without an earlier sample.
    fn usage(&self, before: Option<&Usage>, after: &Usage) -> Option<Value> {
        let window_s = self.window().as_secs_f64();
        let cpu_ns = (after.cpu_ns - before?.cpu_ns).max(0) as f64 / window_s;
        let mut usage = Value::Object(Map::default());
        usage.set("cpu", format!("{}n", cpu_ns as i64));
        usage.set("memory", format!("{}Ki", after.memory_bytes / 1024));

        Some(usage)
    }

    fn node(&self) -> Option<Value> {
        self.usage(Some(&self.before.node), &self.after.node)
    }

    /// Returns the usage of a pod's containers, or `None` if any of them has been sampled only
    /// once.
    fn pod(&self, uid: &str) -> Option<Value> {
        let before = self.before.pods.get(uid)?;
        let containers = self.after.pods.get(uid)?.iter().map(|(name, after)| {
            let before = before.iter().find(|(n, _)| n == name).map(|(_, parse_usage)| parse_usage);
            let mut container = Value::Object(Map::default());
            container.set("name", name.as_str());
            container.set("usage", self.usage(before, after)?);
            Some(container)
        });
        containers.collect::<Option<Vec<Value>>>().map(Value::Array)
    }
}

impl ResourceMetrics {
    pub(crate) fn new(storage: Arc<Storage>, nodes: Arc<NodeConnections>, clock: Clock) -> Self {
        Self { storage, nodes, clock, samples: Mutex::default() }
    }

    /// Serves `get` and `list` of NodeMetrics and PodMetrics.
    pub(crate) async fn serve(&self, request: &Request) -> Result<Outcome, ApiError> {
        let revision = self.storage.wait_until_fresh().await?;
        let is_node_metrics = !request.resource.namespaced;
        let subjects =
            self.storage.resource("", "v1", if is_node_metrics { "nodes" } else { "pods" });

        // Build the selector for the underlying resource, because entries cache that resource's
        // selectable fields.
        let subject_request = Request { resource: subjects.clone(), ..request.clone() };
        let filter = match &request.action {
            Action::List(options) => SelectionPredicate::new(&subject_request, options)?,
            _ => {
                SelectionPredicate::new(&subject_request, &crate::request::ListOptions::default())?
            }
        };

        let is_get = matches!(request.action, Action::Get { .. });
        let selected: Vec<Arc<Entry>> = if is_get {
            let key = cache_key(&subjects, &request.namespace, &request.name);
            self.storage.resource_cache(&subjects).get(&key).into_iter().collect()
        } else {
            let prefix = match request.namespace.as_str() {
                namespace if is_node_metrics || namespace.is_empty() => String::new(),
                namespace => format!("{namespace}/"),
            };

            self.storage
                .resource_cache(&subjects)
                .list(&prefix, "")
                .into_iter()
                .map(|(_, entry)| entry)
                .collect()
        };

        let selected: Vec<Value> = selected
            .iter()
            .filter(|entry| filter.matches(entry))
            .map(|entry| entry.parse())
            .collect();
        let node_of = |object: &Value| {
            let path: &[&str] =
                if is_node_metrics { &["metadata", "name"] } else { &["spec", "nodeName"] };
            object.str_at(path).unwrap_or_default().to_owned()
        };

        let nodes: BTreeSet<String> =
            selected.iter().map(node_of).filter(|n| !n.is_empty()).collect_set();
        let samples = futures::stream::iter(nodes).map(|node| async move {
            let pair = self.sample_node(&node).await?;
            Some((node, pair))
        });

        let samples: HashMap<String, Arc<SamplePair>> = samples
            .buffer_unordered(SCRAPE_CONCURRENCY)
            .filter_map(std::future::ready)
            .collect()
            .await;

        let metrics = selected.iter().filter_map(|subject| {
            build_metrics(&request.resource, subject, samples.get(&node_of(subject))?)
        });
        let mut items = metrics.map(|object| Entry::from_object(&object, revision));

        if is_get {
            let entry = items.next().ok_or_else(|| request.not_found())?;
            return Ok(Outcome::object(entry.json()));
        }

        let items = items.collect();
        let continue_token = String::new();
        Ok(Outcome::List(List { revision, items, continue_token, remaining: None }))
    }

    /// Returns a recent pair of samples for a node, or `None` if it is unreachable.
    async fn sample_node(&self, node: &str) -> Option<Arc<SamplePair>> {
        let slot = self.samples.lock().entry(node.to_owned()).or_default().clone();
        let mut slot = slot.lock().await;
        let now = self.clock.monotonic();
        let last = slot.take();

        let before = match last {
            Some(pair) if now.saturating_sub(pair.after.taken_at) < CACHE_TTL => {
                *slot = Some(pair.clone());
                return Some(pair);
            }
            Some(pair) if now.saturating_sub(pair.after.taken_at) < MAX_WINDOW => {
                pair.after.clone()
            }
            _ => {
                let first = self.scrape_node(node).await;
                if first.is_none() {
                    self.samples.lock().remove(node);
                }

                let first = first?;
                tokio::time::sleep(INITIAL_WINDOW).await;
                first
            }
        };

        let after = self.scrape_node(node).await?;
        let timestamp = apimachinery::time::format(self.clock.now());
        let pair = Arc::new(SamplePair { before, after, timestamp });
        *slot = Some(pair.clone());

        Some(pair)
    }

    async fn scrape_node(&self, node: &str) -> Option<Sample> {
        let page = "stats/summary".to_owned();
        let stats_request = StatsRequest { page, node: node.to_owned(), only_cpu_and_memory: true };
        let mut agent = self.nodes.shared_client(node).ok()?;
        let reply = tokio::time::timeout(NODE_TIMEOUT, agent.stats(stats_request)).await;

        match reply {
            Ok(Ok(reply)) => Sample::parse(&reply.into_inner().body, self.clock.monotonic()),
            Ok(Err(status)) => {
                tracing::debug!(node, %status, "failed to fetch node stats");
                None
            }
            Err(_) => None,
        }
    }
}

/// Builds the NodeMetrics or PodMetrics object.
fn build_metrics(resource: &Resource, subject: &Value, pair: &SamplePair) -> Option<Value> {
    // The node still lists the containers of a finished pod. metrics-server leaves such pods out.
    if matches!(subject["status"]["phase"].text(), "Succeeded" | "Failed") {
        return None;
    }

    let mut object = Value::Object(Map::default());
    object.set("apiVersion", resource.api_version());
    object.set("kind", resource.kind.as_ref());

    let mut metadata = Value::Object(Map::default());
    for field in ["name", "namespace", "labels"] {
        if let Some(value) = subject.at(&["metadata", field]) {
            metadata.set(field, value.clone());
        }
    }

    metadata.set("creationTimestamp", pair.timestamp.as_str());
    object.set("metadata", metadata);
    object.set("timestamp", pair.timestamp.as_str());
    object.set("window", format!("{:.3}s", pair.window().as_secs_f64()));

    if resource.namespaced {
        object.set("containers", pair.pod(subject.str_at(&["metadata", "uid"])?)?);
    } else {
        object.set("usage", pair.node()?);
    }

    Some(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(at_s: u64, cpu_ns: i64) -> Sample {
        let page = format!(
            r#"{{"node":{{"cpu":{{"usageCoreNanoSeconds":{cpu_ns}}},"memory":{{"workingSetBytes":2048}}}},
            "pods":[{{"podRef":{{"uid":"u"}},"containers":[
              {{"name":"c","cpu":{{"usageCoreNanoSeconds":{cpu_ns}}},"memory":{{"workingSetBytes":1024}}}}]}}]}}"#
        );
        Sample::parse(page.as_bytes(), Duration::from_secs(at_s)).unwrap()
    }

    #[test]
    fn cpu_usage_is_rate_between_two_samples() {
        let pair = SamplePair {
            before: sample(10, 1_000_000_000),
            after: sample(14, 3_000_000_000),
            timestamp: String::new(),
        };

        let usage = pair.node().unwrap();
        assert_eq!(usage.str_at(&["cpu"]), Some("500000000n"));
        assert_eq!(usage.str_at(&["memory"]), Some("2Ki"));

        let containers = pair.pod("u").unwrap();
        assert_eq!(containers.items()[0].str_at(&["usage", "memory"]), Some("1Ki"));
        assert!(pair.pod("other").is_none());
    }

    #[test]
    fn container_with_one_sample_has_no_metrics() {
        let mut before = sample(10, 0);
        before.pods.get_mut("u").unwrap().clear();
        let pair = SamplePair { before, after: sample(14, 1), timestamp: String::new() };
        assert!(pair.pod("u").is_none());
    }
}

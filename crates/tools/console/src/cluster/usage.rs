//! Samples CPU and memory usage. The resource metrics API has neither a watch nor a history.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::value::Value;
use client::client::Scope;
use client::{Client, Kind};
use daemon::Clock;
use jiff::Timestamp;

use super::feed::Publisher;
use crate::object::{parse_json, quantity};

/// How long samples are kept.
pub(super) const HISTORY: Duration = Duration::from_secs(15 * 60);

/// The API server caches metrics for this long.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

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

#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) time: Timestamp,
    pub(crate) total: Usage,
}

#[derive(Debug, Default)]
pub(crate) struct UsageHistory {
    /// Oldest first.
    pub(crate) samples: Vec<Sample>,
    /// The latest usage of each node or pod that reported any.
    pub(crate) by_name: HashMap<String, Usage>,
    pub(crate) error: Option<client::Error>,
}

/// Publishes the history of a namespace's pods, or of all nodes, until the task is aborted.
pub(super) async fn run(
    client: Client,
    clock: Clock,
    namespace: String,
    publisher: Publisher<UsageHistory>,
) {
    let mut samples: Vec<Sample> = Vec::new();

    loop {
        let result = read(&client, &namespace).await;
        let error = result.as_ref().err().cloned();
        let by_name = result.unwrap_or_default();

        let time = clock.now();
        samples.retain(|sample| time.duration_since(sample.time).unsigned_abs() < HISTORY);
        if !by_name.is_empty() {
            samples.push(Sample { time, total: by_name.values().copied().sum() });
        }

        publisher.send_replace(Arc::new(UsageHistory { samples: samples.clone(), by_name, error }));
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

async fn read(client: &Client, namespace: &str) -> Result<HashMap<String, Usage>, client::Error> {
    let resource = if namespace.is_empty() { "nodes" } else { "pods" };
    let kind = Kind {
        group: "metrics.k8s.io".into(),
        version: "v1beta1".into(),
        resource: resource.into(),
    };
    let scope = Scope { namespace: namespace.to_owned(), ..Scope::default() };

    let mut by_name = HashMap::new();
    for object in client.list_raw(&kind, &scope).await?.0 {
        // A pod reports usage per container, and a node as a whole.
        let metrics = parse_json(&object)?;
        let parts = metrics["containers"].items().iter().chain([&metrics]);
        by_name.insert(object.name, parts.map(|part| Usage::parse(&part["usage"])).sum());
    }

    Ok(by_name)
}

//! One rendering of a page. Reading data through a frame subscribes the page to its changes.

use std::collections::HashMap;
use std::sync::Arc;

use jiff::Timestamp;

use crate::cluster::Cluster;
use crate::cluster::diagnosis::{Report, Subject};
use crate::cluster::discovery::Catalog;
use crate::cluster::feed::Subscriptions;
use crate::cluster::reflector::{Query, Snapshot, is_rejection};
use crate::cluster::usage::UsageHistory;
use crate::health::Health;
use crate::logs::LogSources;
use crate::object::Object;
use crate::topology::{self, Inventory};

pub(crate) struct Frame {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) now: Timestamp,
    pub(crate) subscriptions: Subscriptions,
    /// Whether a watch is still waiting for its first list.
    pub(crate) is_loading: bool,
    /// Why a watch is broken, so that the page may be out of date.
    pub(crate) outage: Option<client::Error>,
    /// The containers whose logs the page shows.
    pub(crate) log_sources: LogSources,
}

impl Frame {
    pub(crate) fn new(cluster: &Arc<Cluster>) -> Self {
        let mut subscriptions = Subscriptions::default();

        Self {
            cluster: cluster.clone(),
            catalog: subscriptions.read(cluster.catalog()),
            now: cluster.clock.now(),
            subscriptions,
            is_loading: false,
            outage: None,
            log_sources: LogSources::new(),
        }
    }

    /// Returns the objects of a resource such as `deployments.apps`.
    pub(crate) fn list(&mut self, resource: &str, namespace: &str) -> Arc<Snapshot> {
        let query = self.catalog.get(resource).map(|resource| resource.query(namespace));
        query.map(|query| self.watch(query)).unwrap_or_default()
    }

    pub(crate) fn watch(&mut self, query: Query) -> Arc<Snapshot> {
        let snapshot = self.subscriptions.read(self.cluster.watch(query));
        match &snapshot.error {
            Some(error) if is_rejection(error) => {}
            Some(error) => self.outage = Some(error.clone()),
            None => self.is_loading |= !snapshot.is_synced,
        }

        snapshot
    }

    /// Gives progressing workloads the health that they have on the map. Their own status does not
    /// distinguish pods that are starting from pods that are failing.
    pub(crate) fn roll_up(&mut self, snapshot: Arc<Snapshot>, namespace: &str) -> Arc<Snapshot> {
        let is_undecided = |object: &&Object| {
            object.health() == Health::Progressing && object.value["spec"].has("template")
        };
        let undecided: Vec<&Object> = snapshot.iter().filter(is_undecided).collect();
        if undecided.is_empty() {
            return snapshot;
        }

        let pods = self.list("pods", namespace);
        let replica_sets = self.list("replicasets.apps", namespace);
        let nodes = self.list("nodes", "");
        let workloads = topology::build_workloads(&Inventory {
            controllers: replica_sets.iter().chain(undecided).collect(),
            pods: pods.iter().collect(),
            nodes: nodes.iter().collect(),
            ..Inventory::default()
        });

        let vertices = workloads.into_iter().map(|workload| workload.vertex);
        let mut statuses: HashMap<_, _> =
            vertices.map(|vertex| (&vertex.object.uid, vertex.status)).collect();

        let mut rolled_up = Snapshot::clone(&snapshot);
        for object in &mut rolled_up.objects {
            if let Some(status) = statuses.remove(&object.uid) {
                Arc::make_mut(object).status = Some(status);
            }
        }
        Arc::new(rolled_up)
    }

    pub(crate) fn diagnose(&mut self, subject: Subject) -> Arc<Report> {
        self.subscriptions.read(self.cluster.diagnose(subject))
    }

    pub(crate) fn usage(&mut self, namespace: &str) -> Arc<UsageHistory> {
        self.subscriptions.read(self.cluster.usage(namespace))
    }

    /// Formats the time since an RFC 3339 timestamp as kubectl does.
    pub(crate) fn age(&self, time: &str) -> String {
        match apimachinery::time::parse(time) {
            // The clocks of this host and the cluster may differ.
            Some(time) => {
                apimachinery::time::human_duration(self.now.duration_since(time).as_secs().max(0))
            }
            None => String::new(),
        }
    }
}

//! One rendering of a page. Reading data through a frame subscribes the page to its changes.

use std::collections::HashMap;
use std::sync::Arc;

use jiff::Timestamp;
use kinds::{ClusterProblem, Problem};
use wire::apiserver as pb;

use crate::cluster::ClusterSession;
use crate::cluster::access::Permission;
use crate::cluster::diagnosis::{Report, Subject};
use crate::cluster::discovery::Catalog;
use crate::cluster::feed::{Feed, Polled, Subscriptions, loaded};
use crate::cluster::history::JournalResult;
use crate::cluster::query::Query;
use crate::cluster::snapshot::{Snapshot, is_rejection};
use crate::cluster::usage::CurrentUsage;
use crate::health::Health;
use crate::logs::LogSources;
use crate::object::Object;
use crate::problems::ProblemIndex;
use crate::topology::{self, Inventory};

pub(crate) struct Frame {
    pub(crate) cluster: Arc<ClusterSession>,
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
    pub(crate) fn new(cluster: &Arc<ClusterSession>) -> Self {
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
        self.list_with(resource, namespace, |query| query)
    }

    /// Like `list`, with all fields of the objects.
    pub(crate) fn list_complete(&mut self, resource: &str, namespace: &str) -> Arc<Snapshot> {
        self.list_with(resource, namespace, Query::complete)
    }

    pub(crate) fn list_with(
        &mut self,
        resource: &str,
        namespace: &str,
        refine: impl FnOnce(Query) -> Query,
    ) -> Arc<Snapshot> {
        let query = self.catalog.get(resource).map(|resource| resource.query(namespace));
        query.map(|query| self.watch(refine(query))).unwrap_or_default()
    }

    /// Returns one object with all its fields, if it exists and the user may read it.
    pub(crate) fn get(
        &mut self,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Option<Arc<Object>> {
        let resource = self.catalog.get(resource).filter(|_| !name.is_empty())?;
        self.watch(resource.query_one(namespace, name)).objects.first().cloned()
    }

    /// Returns whether the API server has said that a namespace does not exist.
    pub(crate) fn lacks_namespace(&mut self, name: &str) -> bool {
        let Some(namespaces) = self.catalog.get("namespaces").filter(|_| !name.is_empty()) else {
            return false;
        };

        let snapshot = self.watch(namespaces.query_one("", name));
        let is_not_found = snapshot.error.as_ref().is_some_and(client::Error::is_not_found);
        is_not_found || (snapshot.is_synced && snapshot.objects.is_empty())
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

    /// Returns the Problems of a namespace, and the ClusterProblems if the user may read them.
    pub(crate) fn problems(&mut self, namespace: &str) -> ProblemIndex {
        let own = self.list_complete("problems.ironclad.io", namespace);
        let shared = self.list_complete("clusterproblems.ironclad.io", "");

        let own = own.typed::<Problem>().map(|(_, problem)| &problem.spec);
        let shared = shared.typed::<ClusterProblem>().map(|(_, problem)| &problem.spec);
        ProblemIndex::new(own.chain(shared).cloned().collect())
    }

    /// Gives objects the health that they have on the map.
    pub(crate) fn roll_up(&mut self, snapshot: Arc<Snapshot>, namespace: &str) -> Arc<Snapshot> {
        let mut snapshot = self.roll_up_pods(snapshot, namespace);
        let problems = self.problems(namespace);
        if problems.is_empty() {
            return snapshot;
        }

        for object in &mut Arc::make_mut(&mut snapshot).objects {
            if let Some(status) = problems.worse_status(object, object.health()) {
                Arc::make_mut(object).status = Some(status);
            }
        }
        snapshot
    }

    /// A workload's own status does not distinguish pods that are starting from pods that are failing.
    fn roll_up_pods(&mut self, snapshot: Arc<Snapshot>, namespace: &str) -> Arc<Snapshot> {
        let is_undecided = |object: &&Object| {
            object.health() == Health::Progressing && object.pod_template().is_some()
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

    pub(crate) fn usage(&mut self, query: Query) -> Arc<Polled<CurrentUsage>> {
        self.subscriptions.read(self.cluster.usage(query))
    }

    pub(crate) fn journal(&mut self, request: pb::ListChangesRequest) -> Arc<JournalResult> {
        self.await_feed(self.cluster.journal(request))
    }

    /// Reads a feed for whose first value the page briefly waits.
    pub(crate) fn await_feed<T: Send + Sync + 'static>(
        &mut self,
        feed: Feed<Option<T>>,
    ) -> Arc<Option<T>> {
        let value = self.subscriptions.read(feed);
        self.is_loading |= value.is_none();
        value
    }

    /// Returns whether the API server has said that the user lacks a permission.
    pub(crate) fn is_denied(&mut self, permission: &Permission) -> bool {
        // The answer for all names serves a whole list of buttons.
        let for_all = Permission { name: String::new(), ..permission.clone() };
        [for_all, permission.clone()].into_iter().all(|permission| {
            loaded(&self.await_feed(self.cluster.permission(permission))) == Some(&false)
        })
    }

    /// Formats the time since `time` as kubectl does. Empty if there is no time.
    pub(crate) fn age(&self, time: Option<Timestamp>) -> String {
        time.map(|time| self.age_of(time)).unwrap_or_default()
    }

    /// Like `age`, as in `5m ago`.
    pub(crate) fn ago(&self, time: Option<Timestamp>) -> String {
        time.map(|time| self.age_of(time) + " ago").unwrap_or_default()
    }

    pub(crate) fn age_of(&self, time: Timestamp) -> String {
        // The clocks of this host and the cluster may differ.
        apimachinery::time::human_duration(self.now.duration_since(time).as_secs().max(0))
    }
}

//! Has the API server scan each namespace in turn, and writes the Problems that the tracker wants.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use client::client::DeleteOptions;
use client::{Cache, Client, Key, Kind, Patch};
use collect_btree::CollectBTree as _;
use daemon::{Channel, Clock};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::Namespace;
use kinds::problem::ProblemSpec;
use kinds::{ClusterProblem, Problem, Time};
use serde_json::json;
use tokio::sync::watch;
use wire::apiserver::ScanRequest;
use wire::apiserver::diagnosis_client::DiagnosisClient;

use crate::schedule::{ScanOutcome, Schedule};
use crate::tracker::{Problems, Scan, Tracker};

/// Scans of namespaces that run at once. That of the cluster never waits for them.
const CONCURRENT_SCANS: usize = 2;
const SCAN_TIMEOUT: Duration = Duration::from_secs(20);

const TICK: Duration = Duration::from_secs(1);

/// The pause after a round of writes, in which the cache sees them.
const WRITE_PAUSE: Duration = Duration::from_secs(2);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Recorder {
    pub(crate) client: Client,
    pub(crate) api_server: Channel,
    pub(crate) cache: Cache,
    pub(crate) clock: Clock,
    pub(crate) check_time: watch::Sender<Option<Time>>,
}

#[derive(Default)]
struct FinishedScan {
    namespace: String,
    scan: Scan,
    outcome: ScanOutcome,
    /// The results for namespaces that still hold, if this is a successful scan of the cluster.
    unchanged_ids: Option<HashSet<u64>>,
}

pub(crate) fn stored_problems(cache: &Cache) -> Problems {
    let mut stored = Problems::new();
    for problem in cache.list::<Problem>() {
        stored.insert(Key::from_meta(&problem.metadata), problem.spec.clone());
    }
    for problem in cache.list::<ClusterProblem>() {
        stored.insert(Key::from_meta(&problem.metadata), problem.spec.clone());
    }
    stored
}

impl Recorder {
    /// Runs until it is dropped. `open` gets the Problems even if they cannot be written.
    pub(crate) async fn run(&self, open: watch::Sender<Option<Problems>>) {
        let scanned_at = watch::Sender::default();
        let write = async {
            loop {
                let time = *scanned_at.borrow();
                let wanted = open.borrow().clone();
                if let Some(wanted) = wanted
                    && self.write_all(&wanted).await
                    && let Some(time) = time
                {
                    self.check_time.send_replace(Some(time));
                }
                tokio::time::sleep(WRITE_PAUSE).await;
            }
        };
        tokio::join!(self.keep_scanning(&open, &scanned_at), write);
    }

    /// `scanned_at` gets the time of each scan of the cluster at which no other scan was overdue.
    async fn keep_scanning(
        &self,
        open: &watch::Sender<Option<Problems>>,
        scanned_at: &watch::Sender<Option<Time>>,
    ) {
        let mut tracker = Tracker::new(stored_problems(&self.cache), self.clock.monotonic());
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        let mut schedule = Schedule::default();
        let mut running = FuturesUnordered::new();

        loop {
            let finished = tokio::select! {
                _ = ticks.tick() => None,
                Some(finished) = running.next() => Some(finished),
            };
            let now = self.clock.monotonic();

            if let Some(FinishedScan { namespace, scan, outcome, unchanged_ids }) = finished {
                if let Some(unchanged_ids) = unchanged_ids {
                    for unchanged in schedule.confirm(&unchanged_ids, now) {
                        tracker.confirm(&unchanged, now);
                    }
                    if scan.is_complete && schedule.is_on_time(now) {
                        scanned_at.send_replace(Some(self.clock.now().into()));
                    }
                }
                tracker.record(&namespace, scan, self.clock.now(), now);
                schedule.finish(&namespace, outcome, now);
            } else {
                let scopes = self.scopes();
                tracker.set_scopes(&scopes);
                schedule.set_scopes(&scopes, now);
                open.send_replace(Some(tracker.open_problems(now)));
            }

            if schedule.start_cluster_scan(now) {
                running.push(self.scan(String::new()));
            }
            while running.len() < CONCURRENT_SCANS
                && let Some(namespace) = schedule.start_namespace_scan(now)
            {
                running.push(self.scan(namespace));
            }
        }
    }

    /// Returns the empty name, and the namespaces that can have Problems.
    fn scopes(&self) -> BTreeSet<String> {
        let namespaces = self.cache.list::<Namespace>();
        let active =
            namespaces.iter().filter(|namespace| namespace.metadata.deletion_timestamp.is_none());
        active
            .filter_map(|namespace| namespace.metadata.name.clone())
            .chain([String::new()])
            .collect_set()
    }

    async fn scan(&self, namespace: String) -> FinishedScan {
        let started = self.clock.monotonic();
        let mut client = DiagnosisClient::new(self.api_server.clone());
        let call = client.scan(ScanRequest { namespace: namespace.clone() });

        let reply = match tokio::time::timeout(SCAN_TIMEOUT, call).await {
            Ok(Ok(reply)) => reply.into_inner(),
            failure => {
                let error =
                    failure.ok().and_then(Result::err).map(|status| status.message().to_owned());
                tracing::debug!(error, namespace, "failed to scan for problems, will retry");
                return FinishedScan { namespace, ..FinishedScan::default() };
            }
        };

        let scan = Scan {
            problems: decode(&reply.problems),
            cluster_problems: decode(&reply.cluster_problems),
            is_complete: !reply.incomplete,
        };
        let outcome = ScanOutcome {
            result_id: reply.id,
            has_findings: !scan.problems.is_empty() || !scan.cluster_problems.is_empty(),
            duration: self.clock.monotonic().saturating_sub(started),
        };
        let unchanged_ids = namespace.is_empty().then(|| reply.unchanged_ids.into_iter().collect());
        FinishedScan { namespace, scan, outcome, unchanged_ids }
    }

    /// Returns whether the API now has the `wanted` Problems, and no others.
    async fn write_all(&self, wanted: &Problems) -> bool {
        let stored = stored_problems(&self.cache);
        let keys = stored.keys().chain(wanted.keys()).collect_set();
        let mut is_current = true;

        for key in keys {
            if stored.get(key) == wanted.get(key) {
                continue;
            }
            match tokio::time::timeout(WRITE_TIMEOUT, self.write(key, wanted.get(key))).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) if error.is_not_found() || error.is_namespace_terminating() => {}
                Ok(Err(error)) => {
                    tracing::info!(%error, problem = %key, "failed to write a problem, will retry");
                    is_current = false;
                }
                Err(_timed_out) => return false,
            }
        }
        is_current
    }

    async fn write(&self, key: &Key, spec: Option<&ProblemSpec>) -> Result<(), client::Error> {
        let (resource, kind) = match key.namespace.as_str() {
            "" => (Kind::of::<ClusterProblem>(), "ClusterProblem"),
            _ => (Kind::of::<Problem>(), "Problem"),
        };
        let Some(spec) = spec else {
            return self
                .client
                .delete_raw(&resource, key, DeleteOptions::default())
                .await
                .map(drop);
        };

        let api_version = format!("{}/{}", kinds::GROUP, kinds::VERSION);
        let body = json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": key.name}, "spec": spec});
        self.client.patch_raw(&resource, key, Patch::Apply { body, force: true }).await.map(drop)
    }
}

fn decode(specs: &[impl AsRef<[u8]>]) -> Vec<ProblemSpec> {
    specs.iter().filter_map(|json| serde_json::from_slice(json.as_ref()).ok()).collect()
}

//! Observes whether this host can serve, and publishes the `verdict`: to the daemons that announce
//! addresses, to load balancers, and as a readiness check, from which the Ingresses' status follows.
//!
//! A probe is a TCP connection, which needs no privileges, no other daemon and no API server.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use collect_btree::CollectBTree as _;
use daemon::Context;
use daemon::net::health_endpoints::{not_found, response};
use daemon::net::optional_listener::OptionalListener;
use futures::future::join_all;
use http::StatusCode;
use ingress_verdict::{Report, Verdict};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::verdict::{self, Observed, PeerState, PodPath, Probe};
use crate::config::Config;
use crate::data_plane::dial;
use crate::inputs::topology::Topology;
use crate::routing::backend::Endpoint;

/// The length of a round, which is also the timeout of a probe.
const PROBE_INTERVAL: Duration = Duration::from_millis(400);

/// The interval on a healthy host that is the only node.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

const WORKER_TIMEOUT: Duration = Duration::from_secs(2);

/// The readiness check, and how long a fault must last to fail it. A restart waits until the new
/// process has been ready once.
pub(super) const READINESS_CHECK: &str = "can-serve";
const READINESS_GRACE: Duration = Duration::from_secs(2);

/// What the control loop tells the monitor.
#[derive(Clone, Default)]
pub(super) struct Subject {
    pub(super) topology: Arc<Topology>,
    pub(super) pool_addresses: BTreeSet<IpAddr>,
    /// Whether another process has the HTTP or the HTTPS port.
    pub(super) lacks_port: bool,
    /// Whether it serves saved routes, of which not all did fit.
    pub(super) lacks_routes: bool,
}

/// What the monitor tells the control loop.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Reachability {
    /// Stays true once it is. A later fault shows in `unreachable`.
    pub(super) has_pod_network: bool,
    pub(super) unreachable: BTreeSet<String>,
}

struct Monitor {
    workers: Vec<Handle>,
    peers: BTreeMap<String, PeerState>,
    reachability: watch::Sender<Reachability>,
    reports: watch::Sender<Option<Report>>,
    last_healthy: Instant,
    ctx: Context,
}

/// Starts to monitor the data plane with these `workers`, and returns after the first round.
pub(super) async fn start(
    config: &Config,
    mut subjects: watch::Receiver<Subject>,
    workers: Vec<Handle>,
    ctx: &Context,
) -> watch::Receiver<Reachability> {
    let mut monitor = Monitor {
        workers,
        peers: BTreeMap::new(),
        reachability: watch::Sender::default(),
        reports: watch::Sender::default(),
        last_healthy: Instant::now(),
        ctx: ctx.clone(),
    };
    let first = subjects.borrow_and_update().clone();
    monitor.observe(&first).await;

    let reachability = monitor.reachability.subscribe();
    serve_health(config, monitor.reports.subscribe(), ctx);
    ctx.tasks.spawn_loop("verdict socket", ingress_verdict::serve(monitor.reports.subscribe()));
    ctx.tasks.spawn_loop("verdict", monitor.run(subjects));
    reachability
}

fn serve_health(config: &Config, reports: watch::Receiver<Option<Report>>, ctx: &Context) {
    let listener = OptionalListener::plain("ingress.healthz_listen", config.healthz_listen);
    listener.spawn(ctx, move |request| {
        let verdict = reports.borrow().as_ref().map(|report| report.verdict);
        let code = match verdict.is_some_and(Verdict::can_serve) {
            true => StatusCode::OK,
            false => StatusCode::SERVICE_UNAVAILABLE,
        };

        let body = serde_json::json!({"verdict": verdict});
        std::future::ready(match request.uri.path() {
            "/healthz" => response(code, "application/json", format!("{body}\n")),
            _ => not_found(),
        })
    });
}

impl Monitor {
    async fn run(mut self, mut subjects: watch::Receiver<Subject>) {
        loop {
            let subject = subjects.borrow_and_update().clone();
            let (verdict, ()) =
                tokio::join!(self.observe(&subject), tokio::time::sleep(PROBE_INTERVAL));

            if verdict == Verdict::Serving && subject.topology.peers.is_empty() {
                let _changed = timeout(IDLE_INTERVAL, subjects.changed()).await;
            }
        }
    }

    /// Runs one round, and publishes its results.
    async fn observe(&mut self, subject: &Subject) -> Verdict {
        let workers = join_all(self.workers.iter().map(|worker| worker.spawn(async {})));
        let (reachability, responses) =
            tokio::join!(self.probe_nodes(&subject.topology), timeout(WORKER_TIMEOUT, workers));

        let verdict = verdict::decide(Observed {
            workers_respond: responses.is_ok_and(|responses| responses.iter().all(Result::is_ok)),
            has_pod_network: reachability.has_pod_network,
            has_ports: !subject.lacks_port,
            has_all_routes: !subject.lacks_routes,
            peer_count: subject.topology.peers.len(),
            unreachable: &reachability.unreachable,
            backends: &subject.topology.backends,
        });

        let report = Report { verdict, pool_addresses: subject.pool_addresses.clone() };
        if self.reports.send_replace(Some(report)).is_none_or(|last| last.verdict != verdict) {
            tracing::info!(?verdict, unreachable = ?reachability.unreachable, "this host's ability to serve changed");
        }
        if *self.reachability.borrow() != reachability {
            self.reachability.send_replace(reachability);
        }

        self.update_readiness(verdict, &subject.topology);
        verdict
    }

    /// The check exists to send clients to other hosts, so the only host passes it.
    fn update_readiness(&mut self, verdict: Verdict, topology: &Topology) {
        let is_only_host = !topology.peers.values().any(|peer| peer.is_ingress);

        if verdict.can_serve() || is_only_host || !self.ctx.health.has_started() {
            self.last_healthy = Instant::now();
            self.ctx.health.set_ready(READINESS_CHECK);
        } else if self.last_healthy.elapsed() >= READINESS_GRACE {
            self.ctx.health.set_not_ready(READINESS_CHECK);
        }
    }

    async fn probe_nodes(&mut self, topology: &Topology) -> Reachability {
        let is_starting = !self.reachability.borrow().has_pod_network;
        let local_pods =
            if is_starting { topology.samples(&topology.local_name) } else { Vec::new() };
        let probes = topology.peers.keys().map(|name| self.probe_peer(name, topology));
        let (results, local_pod_replies) = tokio::join!(join_all(probes), any_replies(&local_pods));

        let local = match local_pod_replies {
            true => PodPath::Works,
            false if local_pods.is_empty() => PodPath::NoPods,
            false => PodPath::Silent,
        };
        let remote = results.iter().map(|result| result.pods).max().unwrap_or(PodPath::NoPods);

        let states = results.iter().map(|result| result.state);
        self.peers = topology.peers.keys().cloned().zip(states).collect_map();
        let unreachable = self.peers.iter().filter(|(_, state)| state.is_unreachable());
        Reachability {
            has_pod_network: !is_starting || verdict::has_pod_network(local, remote),
            unreachable: unreachable.map(|(name, _)| name.clone()).collect_set(),
        }
    }

    async fn probe_peer(&self, name: &str, topology: &Topology) -> PeerResult {
        let peer = &topology.peers[name];
        let samples = topology.samples(name);
        let mut state = self.peers.get(name).copied().unwrap_or_default();

        let is_undecided = state.best.is_none() || !self.reachability.borrow().has_pod_network;
        let needs_agent = state.best != Some(Probe::PodGateway);
        let (gateway_replies, agent_replies, pod_replies) = tokio::join!(
            any_replies(peer.pod_gateway.as_slice()),
            async { needs_agent && any_replies(peer.agent.as_slice()).await },
            async { is_undecided && any_replies(&samples).await },
        );

        let replies = [
            gateway_replies.then_some(Probe::PodGateway),
            agent_replies.then_some(Probe::Agent),
            pod_replies.then_some(Probe::Pod),
        ];
        state.record(replies.into_iter().flatten().max());

        let pods = if samples.is_empty() {
            PodPath::NoPods
        } else if gateway_replies || pod_replies {
            PodPath::Works
        } else if agent_replies {
            PodPath::OnlyHostReplies
        } else {
            PodPath::Silent
        };
        PeerResult { state, pods }
    }
}

/// The outcome of a round for one other node.
struct PeerResult {
    state: PeerState,
    pods: PodPath,
}

/// Returns whether one of `targets` accepts or refuses a connection.
async fn any_replies(targets: &[Endpoint]) -> bool {
    let results = join_all(targets.iter().map(|target| dial(*target, PROBE_INTERVAL))).await;
    let mut errors = results.into_iter().map(Result::err);
    errors.any(|error| error.is_none_or(|error| error.kind() == ErrorKind::ConnectionRefused))
}

//! The control loop: compiles the routing table whenever an object that it depends on changes, and
//! hands the results to the data plane and to the tasks that write to the API.
//!
//! There is no leader. Every control-plane host computes the same writes, and a worker makes none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Once};
use std::time::Duration;

use client::ingress_ports::is_selected_worker;
use client::{Cache, Client, InformerSpec, Recorder};
use collect_btree::CollectBTree as _;
use daemon::Context;
use k8s_openapi::api::core::v1::Node;
use tokio::sync::watch;
use tokio::time::Instant;

mod address_reservation;
mod claim_records;
pub(crate) mod compiler;
mod default_class;
mod events;
mod hostname_claims;
mod informers;
mod logins;
mod metrics;
mod monitor;
pub(crate) mod nginx_check;
mod port_claim;
mod saved_state;
mod shared_state;
#[cfg(test)]
mod tests;
mod verdict;
mod writer;

use crate::acme::{self, AcmeStatus};
use crate::config::{Config, Role};
use crate::data_plane::DataPlane;
use crate::data_plane::sockets::{BindError, Sockets};
use crate::inputs::secrets::DataRef;
use crate::routing::builder::{Problems, TableBuilder};
use crate::routing::{RoutingTable, SocketId};
use crate::writes::Write;
use compiler::{Compilation, Compiler};
use informers::Informers;
use monitor::{Reachability, Subject};
use port_claim::PortUse;
use saved_state::SavedState;

/// The pause after a compilation, during which further changes are batched.
const BATCH_WINDOW: Duration = Duration::from_millis(10);

/// How often certificates are checked for expiry, and thus the longest time between compilations.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The readiness check of a worker that has all ports of its Gateways, and when it first applies.
const GATEWAY_PORTS_CHECK: &str = "gateway-ports";
const STARTUP_GRACE: Duration = Duration::from_secs(1);

/// How long a worker keeps its table while the copy of a newly named Secret is on its way.
const COPY_WAIT: Duration = Duration::from_secs(1);

/// How long a starting host keeps its ports closed for want of a pod network. It then serves what
/// needs no pod, such as redirects and ACME challenges.
const POD_NETWORK_WAIT: Duration = Duration::from_secs(30);

/// Runs until it fails or is dropped.
pub(crate) async fn run(config: &Config, client: &Client, ctx: &Context) -> anyhow::Result<()> {
    ctx.sockets.set_drain_period(Duration::from_secs(config.drain_period_s.into()));

    // Like ports 80 and 443, this one is left to other Ingress controllers until it is needed.
    let once = Once::new();
    let serve_metrics = || {
        let listen = config.metrics_listen;
        once.call_once(|| {
            daemon::net::health_endpoints::serve_metrics("ingress.metrics_listen", listen, ctx)
        });
    };
    if config.role == Role::ControlPlane {
        return serve(config, client, &serve_metrics, ctx).await;
    }

    let own_node =
        InformerSpec::<Node>::all().fields(&format!("metadata.name={}", config.node_name));
    let nodes =
        Cache::builder(client.clone()).kind(own_node.project(&["metadata.labels"])).start(ctx);
    let mut changes = nodes.changes();
    let was_selected = saved_state::exists(config);
    let is_selected = || match nodes.is_synced() {
        true => nodes.list::<Node>().iter().any(|node| is_selected_worker(node)),
        false => was_selected,
    };

    // A worker must be able to start while the control plane is down.
    if !ctx.sockets.has_predecessor() {
        ctx.health.started();
    }
    if !was_selected {
        nodes.wait_for_sync().await;
    }

    loop {
        if !is_selected() {
            saved_state::delete(config);
            ctx.health.started();
            changes.wait_for(|_| is_selected()).await?;
        }

        let scope = ctx.scoped(ctx.shutdown.child_token());
        let _stop_serving = scope.shutdown.clone().drop_guard();
        tokio::select! {
            result = serve(config, client, &serve_metrics, &scope) => return result,
            changed = async { changes.wait_for(|_| !is_selected()).await.map(drop) } => changed?,
        }
        ctx.health.set_ready(GATEWAY_PORTS_CHECK);
        ctx.health.set_ready(monitor::READINESS_CHECK);
        tracing::info!("this node is no longer selected to serve routes");
    }
}

async fn serve(
    config: &Config,
    client: &Client,
    serve_metrics: &(dyn Fn() + Sync),
    ctx: &Context,
) -> anyhow::Result<()> {
    let (wake, mut changes) = watch::channel(());
    let mut informers = Informers::start(config, client, &wake, ctx);
    let mut saved = SavedState::start(config, ctx);
    let outputs = Outputs::start(config, client, informers.base(), &wake, ctx)?;
    let mut compiler = Compiler::new(config);
    let mut serving = None::<Serving>;
    let mut copies = CopyWait::default();
    let expiry = daemon::ExpiryClock::new(ctx.clock.clone());

    loop {
        changes.mark_unchanged();
        let view = saved.view(&mut informers, serving.is_none()).await;
        let compiled_view = view.clone();
        let acme = outputs.acme_status.borrow().clone();
        let now = ctx.clock.now();

        compiler.trusts_clock =
            expiry.cutoff(hostname_claims::RESERVATION.unsigned_abs()).is_some();
        compiler.failing_api_servers = informers.hosts_with_failing("apiserver");
        if let Some(serving) = &serving {
            compiler.unreachable.clone_from(&serving.reachability.borrow().unreachable);
        }

        let started = Instant::now();
        let compiling = ctx.tasks.spawn_blocking(move || {
            let compilation = compiler.compile(&view, &acme, now);
            (compiler, compilation)
        });
        let mut compilation: Compilation;
        (compiler, compilation) = compiling.await?;
        let pause = BATCH_WINDOW.max(started.elapsed());
        saved.save((!compilation.table.ports.is_empty()).then_some(compiled_view));

        let subject = Subject {
            topology: std::mem::take(&mut compilation.topology).into(),
            pool_addresses: compilation.pool_addresses.clone(),
            lacks_port: false,
            lacks_routes: compilation.table.is_partial,
        };
        if serving.is_none() && !compilation.table.ports.is_empty() {
            serve_metrics();
            serving = Some(Serving::start(config, subject.clone(), &wake, ctx).await?);
        }

        let mut next_run =
            outputs.certificates.update(&mut compilation.builder, now).min(RESYNC_INTERVAL);
        let port_use = PortUse::new(config, &compilation, informers.core());
        if let Some(serving) = &mut serving {
            match copies.remaining(std::mem::take(&mut compilation.missing_copies)) {
                Some(wait) => next_run = wait,
                None => serving.set_table(std::mem::take(&mut compilation.table)),
            }

            let lacks_port = serving.bind_errors.keys().any(|socket| socket.is_shared());
            let lacks_routes = serving.plane.has_partial_table();
            serving.subject.send_replace(Subject { lacks_port, lacks_routes, ..subject });

            // The writes must not send traffic to a port that another process has.
            if !serving.bind_errors.keys().eq(&compiler.unbound) {
                compiler.unbound = serving.bind_errors.keys().copied().collect_set();
                continue;
            }
            if !serving.bind_errors.is_empty() || !serving.may_listen {
                next_run = next_run.min(BIND_RETRY_INTERVAL);
            }
            if config.role == Role::Worker {
                serving.update_readiness(ctx);
            }
            report_sockets(
                config,
                &serving.bind_errors,
                &outputs.taken_ports.borrow(),
                &mut compilation.builder,
            );
        }
        ctx.health.started();

        if saved.is_current() {
            outputs.publish(compilation, port_use);
        }
        tokio::time::sleep(pause).await;
        let _changed = tokio::time::timeout(next_run, changes.changed()).await;
    }
}

/// The data plane and its sockets.
struct Serving {
    plane: Arc<DataPlane>,
    sockets: Sockets,
    bind_errors: BTreeMap<SocketId, BindError>,
    started: Instant,
    /// Until then, clients are refused and try another host, instead of getting a 502.
    may_listen: bool,
    subject: watch::Sender<Subject>,
    reachability: watch::Receiver<Reachability>,
}

impl Serving {
    async fn start(
        config: &Config,
        subject: Subject,
        wake: &watch::Sender<()>,
        ctx: &Context,
    ) -> anyhow::Result<Self> {
        let plane = DataPlane::start(config, ctx)?;
        let sockets = Sockets::new(config, &plane)?;
        let subject = watch::Sender::new(subject);
        let reachability =
            monitor::start(config, subject.subscribe(), sockets.runtimes(), ctx).await;

        Ok(Self {
            sockets,
            plane,
            bind_errors: BTreeMap::new(),
            started: Instant::now(),
            may_listen: ctx.sockets.has_predecessor(),
            subject,
            reachability: forward_changes(reachability, wake, ctx),
        })
    }

    /// Fails the readiness check while another process has the port of a Gateway.
    fn update_readiness(&self, ctx: &Context) {
        // A restart waits until the new process is ready once. A local user must not block that.
        let is_starting = self.started.elapsed() < STARTUP_GRACE;

        if !is_starting && self.bind_errors.keys().any(|socket| !socket.is_shared()) {
            ctx.health.set_not_ready(GATEWAY_PORTS_CHECK);
        } else {
            ctx.health.set_ready(GATEWAY_PORTS_CHECK);
        }
    }

    fn set_table(&mut self, table: RoutingTable) {
        let wanted = table.ports.keys().copied().collect_set();
        self.plane.set_table(table);

        self.may_listen |= self.reachability.borrow().has_pod_network
            || self.started.elapsed() >= POD_NETWORK_WAIT;
        if self.may_listen {
            self.bind_errors = self.sockets.sync(&wanted);
        }
    }
}

/// Keeps a worker from serving a changed route before the Secret that it names has been copied.
#[derive(Default)]
struct CopyWait {
    /// What the table in use lacks.
    missing: Option<BTreeSet<DataRef>>,
    deadline: Option<Instant>,
}

impl CopyWait {
    /// Returns how much longer to keep the table in use, given what the new one lacks.
    fn remaining(&mut self, missing: BTreeSet<DataRef>) -> Option<Duration> {
        let now = Instant::now();
        if self.missing.as_ref().is_some_and(|known| !missing.is_subset(known)) {
            let deadline = *self.deadline.get_or_insert(now + COPY_WAIT);
            if now < deadline {
                return Some(deadline - now);
            }
        }

        *self = Self { missing: Some(missing), deadline: None };
        None
    }
}

/// Adds the problems of the sockets that get no traffic to the objects that use them.
fn report_sockets(
    config: &Config,
    errors: &BTreeMap<SocketId, BindError>,
    taken: &BTreeSet<u16>,
    table: &mut TableBuilder,
) {
    // A worker leaves all other problems to the control plane.
    if config.role == Role::Worker {
        table.problems = Problems::default();
    }

    let node = if config.node_name.is_empty() { "the host" } else { &config.node_name };
    for (socket, users) in &table.socket_users {
        let mut report = |reason, message: String| {
            users.iter().for_each(|origin| table.problems.add(origin, reason, &message))
        };
        let (port, remedy) = match socket {
            SocketId::Http => (Some(config.http.port()), ", or change the setting ingress.http"),
            SocketId::Https => (Some(config.https.port()), ", or change the setting ingress.https"),
            SocketId::Tcp(_) | SocketId::Udp(_) => (None, ""),
        };

        if let Some(error) = errors.get(socket) {
            report(
                "PortUnavailable",
                format!("{error} Stop the program that uses the port on {node}{remedy}."),
            );
        }

        // The message does not name the other object, which may be another tenant's.
        if let Some(port) = port.filter(|port| taken.contains(port)) {
            let message = format!(
                "Port {port} of the hosts belongs to a Service or a hostPort that had it first. \
                 Move that to another port{remedy}."
            );
            report("PortTaken", message);
        }
    }
}

/// The channels to and from the tasks that act on a compilation. Each task sees only the latest.
struct Outputs {
    writes: watch::Sender<Arc<Vec<Write>>>,
    problems: watch::Sender<Problems>,
    port_use: watch::Sender<Option<PortUse>>,
    acme_requests: watch::Sender<acme::Requests>,
    acme_status: watch::Receiver<AcmeStatus>,
    taken_ports: watch::Receiver<BTreeSet<u16>>,
    certificates: metrics::CertificateMonitor,
}

impl Outputs {
    fn start(
        config: &Config,
        client: &Client,
        base: &Cache,
        wake: &watch::Sender<()>,
        ctx: &Context,
    ) -> anyhow::Result<Self> {
        let acme_status = watch::Sender::default();
        let taken_ports = watch::Sender::default();
        let outputs = Self {
            writes: watch::Sender::default(),
            problems: watch::Sender::default(),
            port_use: watch::Sender::default(),
            acme_requests: watch::Sender::default(),
            acme_status: forward_changes(acme_status.subscribe(), wake, ctx),
            taken_ports: forward_changes(taken_ports.subscribe(), wake, ctx),
            certificates: metrics::CertificateMonitor::new(&ctx.metrics),
        };

        let recorder = Recorder::start(client.clone(), "ironclad-ingress", "", ctx);
        let reporting = events::report(
            outputs.problems.subscribe(),
            base.clone(),
            recorder.clone(),
            ctx.clock.clone(),
        );
        ctx.tasks.spawn_loop("Ingress events", reporting);
        if config.role == Role::Worker {
            return Ok(outputs);
        }

        let resolving =
            events::resolve_earlier(outputs.problems.subscribe(), client.clone(), recorder.clone());
        ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(resolving));
        ctx.tasks.spawn_loop("IngressClass", default_class::run(base.clone(), client.clone()));
        ctx.tasks.spawn_loop(
            "API writes",
            writer::run(outputs.writes.subscribe(), client.clone(), recorder.clone()),
        );
        let claiming = port_claim::run(
            outputs.port_use.subscribe(),
            taken_ports,
            client.clone(),
            ctx.clock.clone(),
        );
        ctx.tasks.spawn_loop("port claim", claiming);

        if let Some(issuer) = acme::Issuer::new(
            &config.acme,
            client.clone(),
            recorder,
            acme_status,
            ctx.clock.clone(),
        )? {
            ctx.tasks.spawn_loop("ACME", issuer.run(outputs.acme_requests.subscribe()));
        }
        Ok(outputs)
    }

    fn publish(&self, compilation: Compilation, port_use: Option<PortUse>) {
        self.writes.send_replace(Arc::new(compilation.writes));
        self.problems.send_replace(compilation.builder.problems);
        self.acme_requests.send_replace(compilation.acme_requests);
        self.port_use.send_replace(port_use);
    }
}

/// Notifies `wake` of each change to `channel`, and returns the channel.
fn forward_changes<T: Send + Sync + 'static>(
    channel: watch::Receiver<T>,
    wake: &watch::Sender<()>,
    ctx: &Context,
) -> watch::Receiver<T> {
    let mut changes = channel.clone();
    let wake = wake.clone();
    ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(async move {
        while changes.changed().await.is_ok() {
            wake.send_replace(());
        }
    }));
    channel
}

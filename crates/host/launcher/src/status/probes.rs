//! Sends each daemon a request that a frozen one fails, for `ironclad status` and for the Host.
//!
//! Every process serves its readiness checks on its status socket. Unlike `/readyz`, that needs no
//! port, so it cannot be turned off or taken. The store, the API server and DNS also get a request
//! of their own protocol.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;

use anyhow::Context as _;
use client::Client;
use daemon::{Channel, Context};
use futures::future::{OptionFuture, join_all};
use host::component_status::{self, ComponentStatus, DaemonReport, NodeProbes, State, names};
use host::connection::connection_failure;
use host::data_dir::DataDir;
use host::layout::{self, Layout};
use host::recorded_members;
use host_agent::{ProbeResult, Prober};
use k8s_openapi::api::core::v1::Namespace;
use kinds::condition::printable;
use kinds::host::{DaemonState, DaemonStatus, StoreRole};
use kinds::route_traffic::RouteTraffic;
use membership::members;
use nix::unistd::Pid;
use parking_lot::Mutex;

use super::dns_query;
use super::timeouts::{API_TIMEOUT, NETWORK_TIMEOUT, with_timeout};
use crate::plan::{Daemon, HostPlan};

/// Serves the readiness of a daemon that has a process of its own, until shutdown.
pub(crate) fn serve_readiness(ctx: &Context) {
    let health = ctx.health.clone();
    let traffic: ingress::Traffic = ctx.metrics.get_or_register();
    let report = move || {
        let failing = health.failing_checks().join(", ");
        let own = match failing.is_empty() {
            true => ComponentStatus::new("", State::Ok, ""),
            false if !health.has_started() => ComponentStatus::new("", State::Starting, ""),
            false => {
                ComponentStatus::new("", State::Degraded, format!("failing checks: {failing}"))
            }
        };
        DaemonReport {
            is_complete: true,
            components: vec![own],
            routes: traffic.report(),
            ..DaemonReport::default()
        }
    };

    ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(async move {
        if let Err(error) = component_status::serve(report).await {
            tracing::warn!(%error, "failed to serve the status socket");
        }
    }));
}

/// Probes the processes and the store of one host.
pub(super) struct DaemonProbes {
    data_dir: DataDir,
    layout: Layout,
    /// `None` for a store that has no port. The API server's probe goes through that one.
    store_address: Option<String>,
    /// Looking one up starts a process, or uses up a place in a frozen daemon's listen queue.
    pids: Mutex<BTreeMap<Daemon, Pid>>,
    /// What the Ingress controller has reported in the current round.
    routes: Mutex<Vec<RouteTraffic>>,
}

impl DaemonProbes {
    pub(super) fn new(data_dir: &DataDir) -> Self {
        let layout = Layout::of(data_dir);
        let store_address = match layout {
            Layout::UnitPerDaemon => Some("127.0.0.1".to_owned()),
            Layout::Process | Layout::OneUnit => recorded_members::own_address(data_dir),
        };
        Self {
            data_dir: data_dir.clone(),
            layout,
            store_address,
            pids: Mutex::default(),
            routes: Mutex::default(),
        }
    }

    /// Probes the daemons that `rows` says to work, and corrects their rows. Returns the role of the
    /// store's member.
    pub(super) async fn correct(&self, rows: &mut [ComponentStatus]) -> Option<StoreRole> {
        let is_separate = |daemon: &Daemon| {
            *daemon != Daemon::Store
                && (self.layout == Layout::UnitPerDaemon || daemon.serves_applications())
        };
        let separate = Daemon::ALL.into_iter().filter(is_separate);
        let separate = Vec::from_iter(separate.filter(|daemon| works(rows, daemon.display_name())));

        let processes = join_all(separate.into_iter().map(|daemon| self.probe_process(daemon)));
        let store = OptionFuture::from(works(rows, names::STORE).then(|| self.probe_store()));
        let (processes, store) = tokio::join!(processes, store);

        let (store, role) = store.flatten().unzip();
        record_problems(rows, processes.into_iter().chain(store));
        role.flatten()
    }

    async fn probe_process(&self, daemon: Daemon) -> ComponentStatus {
        let name = daemon.display_name();
        match self.query(daemon).await {
            Ok(own) => ComponentStatus::new(name, own.state, own.detail),
            Err(error) => ComponentStatus::new(name, State::Failed, connection_failure(&error)),
        }
    }

    async fn query(&self, daemon: Daemon) -> anyhow::Result<ComponentStatus> {
        let is_gone = |error: &anyhow::Error| {
            let cause = error.downcast_ref::<std::io::Error>();
            cause.is_some_and(|cause| cause.kind() == ErrorKind::ConnectionRefused)
        };

        let known = self.pids.lock().get(&daemon).copied();
        let mut report = match OptionFuture::from(known.map(component_status::query)).await {
            Some(result) if !result.as_ref().is_err_and(is_gone) => result?,
            _ => {
                let pid = self.find_process(daemon).await.context("it is not running")?;
                self.pids.lock().insert(daemon, pid);
                component_status::query(pid).await?
            }
        };
        if daemon == Daemon::Ingress {
            *self.routes.lock() = report.routes;
        }
        report.components.pop().context("it reports nothing")
    }

    async fn find_process(&self, daemon: Daemon) -> Option<Pid> {
        if self.layout != Layout::UnitPerDaemon {
            return daemon::handover::current_instance(&daemon.handover_name(&self.data_dir)).await;
        }

        let mut systemctl = tokio::process::Command::new("systemctl");
        systemctl.args(["show", "--property", "MainPID", "--value", &daemon.binary_name()]);
        let output = systemctl.env_remove("NOTIFY_SOCKET").kill_on_drop(true).output();
        let output = tokio::time::timeout(API_TIMEOUT, output).await.ok()?.ok()?;

        let pid = String::from_utf8_lossy(&output.stdout).trim().parse().ok()?;
        (pid != 0).then(|| Pid::from_raw(pid))
    }

    async fn probe_store(&self) -> Option<(ComponentStatus, Option<StoreRole>)> {
        let address = self.store_address.clone()?;
        let (state, detail, role) = match members::probe(&self.data_dir, address).await.state {
            Ok(member) if !member.has_leader => (State::Failed, member.errors.join(", "), None),
            Ok(member) if member.errors.is_empty() => (State::Ok, String::new(), Some(member.role)),
            Ok(member) => (State::Degraded, member.errors.join(", "), Some(member.role)),
            Err(error) => (State::Failed, error.to_string(), None),
        };
        Some((ComponentStatus::new(names::STORE, state, detail), role))
    }
}

fn works(rows: &[ComponentStatus], name: &str) -> bool {
    rows.iter().any(|row| row.name == name && row.state == State::Ok)
}

/// Replaces rows that are ok. A problem that is already known is kept, as it is the cause.
fn record_problems(rows: &mut [ComponentStatus], results: impl Iterator<Item = ComponentStatus>) {
    for result in results.filter(|result| result.state != State::Ok) {
        if let Some(row) =
            rows.iter_mut().find(|row| row.name == result.name && row.state == State::Ok)
        {
            *row = result;
        }
    }
}

/// Resolves the name of the `kubernetes` Service. Returns `None` if the node has no DNS server.
pub(super) async fn probe_dns(node: &NodeProbes) -> Option<ComponentStatus> {
    let address = node.dns_address?;
    let name = format!("kubernetes.default.svc.{}", node.cluster_domain);
    let query = dns_query::resolve(SocketAddr::new(address, dns_query::DNS_PORT), &name);

    let (state, detail) = match with_timeout(NETWORK_TIMEOUT, query).await {
        Ok(()) => (State::Ok, format!("{address} resolves {name}")),
        Err(error) => (State::Failed, format!("{address} does not resolve {name}: {error:#}")),
    };
    Some(ComponentStatus::new(names::DNS, state, detail))
}

/// This is a consistent read, so it also needs the store's quorum.
async fn probe_api_server(client: &Client) -> ComponentStatus {
    let read = async { Ok(client.get::<Namespace>("", "kube-system").await?) };
    match with_timeout(API_TIMEOUT, read).await {
        Ok(_) => ComponentStatus::new(names::API_SERVER, State::Ok, ""),
        Err(error) => ComponentStatus::new(
            names::API_SERVER,
            State::Failed,
            format!("cannot read: {error:#}"),
        ),
    }
}

/// What a supervisor knows about the daemons before any request.
enum Supervisor {
    /// They run in this process, or as its children.
    Process(Box<dyn Fn() -> DaemonReport + Send + Sync>),
    /// The installed services have these names.
    Systemd(Vec<String>),
}

/// The probes with which the host agent fills the status of its Host.
pub(crate) struct HostProber {
    daemons: Vec<Daemon>,
    supervisor: Supervisor,
    node: Option<NodeProbes>,
    own_api_server: Option<Client>,
    probes: DaemonProbes,
}

impl HostProber {
    /// Probes the daemons of this process, whose state `report` returns, and its children.
    pub(crate) fn of_process(
        plan: &HostPlan,
        report: impl Fn() -> DaemonReport + Send + Sync + 'static,
        own_api_server: Option<Channel>,
    ) -> Self {
        let store_address = plan.host.member_address.map(|address| address.to_string());
        Self {
            daemons: plan.daemons(),
            supervisor: Supervisor::Process(Box::new(report)),
            node: plan.node_probes(),
            own_api_server: own_api_server.map(|channel| Client::new(channel, "ironclad")),
            probes: DaemonProbes { store_address, ..DaemonProbes::new(plan.data_dir()) },
        }
    }

    /// Probes the services of `plan`, or the installed ones if the settings give no plan.
    pub(crate) fn of_services(
        data_dir: &DataDir,
        plan: Option<&HostPlan>,
        own_api_server: Option<Channel>,
    ) -> Self {
        let installed = layout::installed_services(data_dir);
        let is_installed = |daemon: &Daemon| installed.contains(&daemon.binary_name());
        let daemons = match plan {
            Some(plan) => plan.daemons(),
            None => Daemon::ALL.into_iter().filter(is_installed).collect(),
        };

        Self {
            daemons,
            supervisor: Supervisor::Systemd(installed),
            node: plan.and_then(HostPlan::node_probes),
            own_api_server: own_api_server.map(|channel| Client::new(channel, "ironclad")),
            probes: DaemonProbes::new(data_dir),
        }
    }

    fn supervised_row(&self, daemon: Daemon) -> ComponentStatus {
        let name = daemon.display_name();
        match &self.supervisor {
            Supervisor::Process(report) if daemon != Daemon::HostAgent => {
                let launched = report().components.into_iter().find(|row| row.name == name);
                launched.unwrap_or_else(|| ComponentStatus::new(name, State::Starting, ""))
            }
            // No restart would help, so this must not keep the turn from ending.
            Supervisor::Systemd(installed) if !installed.contains(&daemon.binary_name()) => {
                let problem = "the service is not installed. Run 'ironclad install'";
                ComponentStatus::new(name, State::Degraded, problem)
            }
            _ => ComponentStatus::new(name, State::Ok, ""),
        }
    }
}

impl Prober for HostProber {
    async fn probe(&self) -> ProbeResult {
        let mut rows =
            Vec::from_iter(self.daemons.iter().map(|daemon| self.supervised_row(*daemon)));
        let has_dns = works(&rows, names::DNS);
        let dns = async {
            match &self.node {
                Some(node) if has_dns => probe_dns(node).await,
                _ => None,
            }
        };
        let api_server = OptionFuture::from(self.own_api_server.as_ref().map(probe_api_server));

        let (store_role, dns, api_server) =
            tokio::join!(self.probes.correct(&mut rows), dns, api_server);
        record_problems(&mut rows, dns.into_iter().chain(api_server));

        let daemons = self.daemons.iter().zip(rows).map(|(daemon, row)| DaemonStatus {
            name: daemon.name().to_owned(),
            state: match row.state {
                State::Ok | State::Warning | State::Disabled => DaemonState::Healthy,
                State::Starting => DaemonState::Starting,
                State::Degraded => DaemonState::Degraded,
                State::Failed => DaemonState::Failed,
            },
            message: printable(&row.detail),
        });
        let routes = std::mem::take(&mut *self.probes.routes.lock());
        ProbeResult { daemons: daemons.collect(), store_role, routes }
    }
}

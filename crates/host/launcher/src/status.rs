//! Finds out whether each component of this host works, for `ironclad status` and for readiness.
//!
//! The daemons' own reports come from the process of `up` or `join`, or from systemd. Real requests
//! then test each daemon (`probes`, which also fill the Host's status), the node and the pod network.

mod dns_query;
mod encryption;
mod probes;
mod timeouts;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use client::Client;
use client::client::Scope;
use daemon::Channel;
use daemon::net::http_client::HttpEndpoint;
use daemon::net::tls::ClientTls;
use diagnosis::node_conditions::{NODE_FAULTS, TUNNEL_UNAVAILABLE};
use host::cluster_summary::NodeSummary;
use host::commands;
use host::component_status::{self, ComponentStatus, DaemonReport, NodeProbes, State, names};
use host::connection::{connection_failure, local_admin_channel};
use host::data_dir::DataDir;
use host::facts::HostFacts;
use host::kubeconfig::{self, CLUSTER_INFO, CLUSTER_INFO_NAMESPACE};
use host::layout::{self, Layout};
use host::settings::Overrides;
use k8s_openapi::api::core::v1::{ConfigMap, Node, NodeCondition};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kinds::{ClusterUpgrade, cluster_upgrade};
use membership::members;
use pki::credentials::{NODE_CERT, NodeCredentials, PROXY};
use store_backup::history::{self, History};
use well_known::labels::FLEET;
use wire::apiserver::StatsRequest;
use wire::apiserver::node_client::NodeClient;

use crate::config::HostConfig;
use crate::plan::HostPlan;
use crate::settings_snapshot;
use probes::DaemonProbes;
pub(crate) use probes::{HostProber, serve_readiness};
use timeouts::{API_TIMEOUT, NETWORK_TIMEOUT, with_timeout};

/// Time limit for starting and removing a sandbox, which is slow on an overloaded host.
const SANDBOX_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum number of nodes to which the pod network is tested.
pub(crate) const POD_NETWORK_PEERS_MAX: usize = 128;

/// The state of all components of a host.
#[derive(Debug, Default)]
pub struct HostStatus {
    /// The components, in the order in which they start.
    pub components: Vec<ComponentStatus>,
    /// Whether the Node is NotReady only because no third-party CNI is installed yet.
    pub(crate) awaits_cni: bool,
}

impl HostStatus {
    /// Tests every component. A problem is part of the result, never an error.
    pub async fn collect(data_dir: &DataDir) -> Self {
        let report = daemon_report(data_dir).await;
        let mut status = Self { components: report.components, awaits_cni: false };
        DaemonProbes::new(data_dir).correct(&mut status.components).await;
        status.probe_components(data_dir, report.node.as_ref()).await;

        status.check_store_members(data_dir).await;
        status.check_upgrade(data_dir).await;
        if let Some(values) = undecodable_values(data_dir).await {
            let advice = "Restore the key, or see 'Delete an unreadable object' in the \
                          troubleshooting guide";
            status.set("stored objects", State::Degraded, format!("{values}. {advice}"));
        }
        for error in manifests::errors(data_dir) {
            status.components.push(ComponentStatus::new("manifests", State::Degraded, error));
        }

        let config = HostConfig::load(data_dir, &Overrides::default());
        if let (Ok(config), Some(node)) = (&config, &report.node)
            && config.proxy.pod_routes
            && !node.has_external_cni
        {
            status.check_pod_network(data_dir, &node.name, &config.proxy).await;
        }

        if let Ok(HostConfig { settings, .. }) = &config
            && settings.store_dir().is_some_and(|dir| store::has_data(&dir))
        {
            let now = daemon::Clock::system().now();
            let host_age = history::host_age(data_dir, now);
            let observed = store_backup::publish::observe(&settings.backup, data_dir).await;
            status.components.push(History::read(data_dir).status(
                &observed,
                &settings.backup,
                host_age,
                now,
            ));
        }

        match config.map(|config| config.settings.cluster.disable) {
            Ok(disabled) => status.components.extend(disabled.into_iter().map(|component| {
                // The proxy daemon still runs without Service proxying, for pod routes.
                let name = component.name().replace(names::PROXY, "Service proxying");
                ComponentStatus::new(&name, State::Disabled, "")
            })),
            Err(_) => {
                status.set("configuration", State::Degraded, "invalid; see 'ironclad config show'")
            }
        }
        status
    }

    /// Like [`Self::collect`], but skips whatever cannot delay a start, and sends no requests
    /// while a daemon is still starting.
    pub(crate) async fn collect_for_readiness(data_dir: &DataDir) -> Self {
        let report = daemon_report(data_dir).await;
        let mut status = Self::from_report(&report);

        if status.first_pending().is_none() {
            status.probe_components(data_dir, report.node.as_ref()).await;
        }
        status
    }

    /// Returns only what the daemons say about themselves.
    pub(crate) async fn of_daemons(data_dir: &DataDir) -> Self {
        Self::from_report(&daemon_report(data_dir).await)
    }

    fn from_report(report: &DaemonReport) -> Self {
        let mut status = Self { components: report.components.clone(), awaits_cni: false };
        if !report.is_complete && status.first_pending().is_none() {
            status.set("Ironclad", State::Starting, "");
        }
        status
    }

    /// Returns the component that keeps the host from being ready, preferably one that has failed.
    pub(crate) fn first_pending(&self) -> Option<&ComponentStatus> {
        let first = |state| self.components.iter().find(|component| component.state == state);
        first(State::Failed).or_else(|| first(State::Starting))
    }

    /// Adds or updates a component. A problem that is already known is kept, as it is the cause.
    fn set(&mut self, name: &str, state: State, detail: impl Into<String>) {
        let new = ComponentStatus::new(name, state, detail);
        match self.components.iter_mut().find(|component| component.name == name) {
            Some(known) if known.state == State::Ok => *known = new,
            Some(_) => {}
            None => self.components.push(new),
        }
    }

    fn record(&mut self, name: &str, result: anyhow::Result<String>) {
        match result {
            Ok(detail) => self.set(name, State::Ok, detail),
            Err(error) => self.set(name, State::Failed, format!("{error:#}")),
        }
    }

    /// Tests the components from outside.
    async fn probe_components(&mut self, data_dir: &DataDir, node: Option<&NodeProbes>) {
        let api = match ApiAccess::open(data_dir) {
            Ok(api) => api,
            Err(error) => return self.record(names::API_SERVER, Err(error)),
        };

        // This is a consistent read, so it also needs the store's quorum.
        let endpoints = api.api_endpoints().await;
        let is_api_working = endpoints.is_ok();
        let known_endpoints = endpoints.as_ref().cloned().unwrap_or_default();
        self.record(names::API_SERVER, endpoints.map(|_| api.servers.clone()));

        let Some(node) = node else { return };
        if is_api_working {
            self.check_node(&api, node).await;
        }

        // An API server that listens only on loopback is not an endpoint of the Service.
        let proxy = async {
            let address = node.api_service.filter(|_| !known_endpoints.is_empty())?;
            Some(check_proxy(address, &known_endpoints).await)
        };

        let (dns, proxy) = tokio::join!(probes::probe_dns(node), proxy);
        for row in dns.into_iter().chain(proxy) {
            self.set(&row.name, row.state, row.detail);
        }
    }

    /// Checks the conditions of this host's Node, and that its agent responds to the API server.
    async fn check_node(&mut self, api: &ApiAccess, probes: &NodeProbes) {
        let name = &probes.name;
        let client = Client::new(api.channel.clone(), "ironclad");
        let request = with_timeout(API_TIMEOUT, async { Ok(client.get::<Node>("", name).await) });
        let node = match request.await {
            Ok(Ok(node)) => node,
            Ok(Err(error)) if error.is_not_found() => {
                // Any node may read this, unless it was removed.
                let info = client.get::<ConfigMap>(CLUSTER_INFO_NAMESPACE, CLUSTER_INFO);
                return match tokio::time::timeout(API_TIMEOUT, info).await {
                    Ok(Err(error)) if error.is_forbidden() => {
                        self.record(names::NODE, Err(error.into()))
                    }
                    _ => {
                        self.set(names::NODE, State::Starting, format!("{name} is not registered"))
                    }
                };
            }
            Ok(Err(error)) => return self.record(names::NODE, Err(error.into())),
            Err(error) => return self.record(names::NODE, Err(error)),
        };

        let conditions = node.status.and_then(|status| status.conditions).unwrap_or_default();
        let verdict = evaluate_node(probes, &conditions);
        self.awaits_cni = verdict.awaits_cni;
        self.set(names::NODE, verdict.state, verdict.detail);

        // The Ready condition may be left over from before a restart.
        if api.is_admin {
            let page = "metrics/resource".to_owned();
            let request = StatsRequest { page, node: name.clone(), only_cpu_and_memory: true };
            let stats = async {
                let response = NodeClient::new(api.channel.clone()).stats(request).await;
                response.map_err(|status| anyhow!("{}", status.message()))
            };

            if let Err(error) = with_timeout(API_TIMEOUT, stats).await {
                self.record(names::NODE_AGENT, Err(error.context("it does not respond")));
            }
        }
    }

    /// Tests pod traffic between the node `name` and the other Ready nodes, if there are any.
    async fn check_pod_network(&mut self, data_dir: &DataDir, name: &str, config: &proxy::Config) {
        const COMPONENT: &str = "pod network";

        // Another row reports an API server that does not work.
        let works = |row: &ComponentStatus| row.name == names::API_SERVER && row.state == State::Ok;
        if !self.components.iter().any(works) {
            return;
        }
        let Ok(api) = ApiAccess::open(data_dir) else { return };

        let client = Client::new(api.endpoints_channel, "ironclad");
        let scope = Scope { labels: format!("!{FLEET}"), ..Scope::default() };
        let request = with_timeout(API_TIMEOUT, async { Ok(client.list::<Node>(&scope).await?) });
        let nodes = match request.await {
            Ok((nodes, _)) => nodes,
            Err(error) => {
                return self.record(COMPONENT, Err(error.context("cannot list nodes")));
            }
        };

        let is_local = |node: &&Node| node.metadata.name.as_deref() == Some(name);
        let encryption = encryption::status(data_dir, name, &nodes, config.pod_encryption);
        let advice = match encryption {
            Some(_) => "Allow ICMP from the pod CIDR and WireGuard's UDP port on those nodes",
            None => {
                "Allow UDP 8472 and ICMP between the nodes, and check proxy.pod_network_backend"
            }
        };
        self.components.extend(encryption);

        let is_ready = |node: &&Node| NodeSummary::from(*node).ready;
        let peers = nodes.iter().filter(|node| !is_local(node)).filter(is_ready);
        let peers: Vec<&Node> = peers.take(POD_NETWORK_PEERS_MAX).collect();
        let Some(local) = nodes.iter().find(is_local).filter(|_| !peers.is_empty()) else { return };
        if !config.ping_nodes {
            return self.set(COMPONENT, State::Disabled, "not tested: proxy.ping_nodes is false");
        }

        match proxy::pod_network::unreachable_nodes(local, &peers).await {
            Ok(unreachable) if unreachable.is_empty() => {
                let nodes = if peers.len() == 1 { "node" } else { "nodes" };
                self.set(COMPONENT, State::Ok, format!("reaches {} other {nodes}", peers.len()));
            }
            Ok(unreachable) => {
                let detail = format!(
                    "pings from a pod address do not reach {}. {advice}",
                    Vec::from_iter(unreachable).join(", ")
                );
                self.set(COMPONENT, State::Degraded, detail);
            }
            Err(error) => self.set(COMPONENT, State::Disabled, format!("not tested: {error:#}")),
        }
    }

    /// Reports a cluster upgrade that is running or has failed.
    async fn check_upgrade(&mut self, data_dir: &DataDir) {
        if let Some(step) = upgrades::installer_progress(data_dir) {
            return self.set("upgrade", State::Warning, format!("this host: {step}"));
        }

        // Another row reports an API server that does not work.
        let works = |row: &ComponentStatus| row.name == names::API_SERVER && row.state == State::Ok;
        if self.components.iter().any(works)
            && let Ok(api) = ApiAccess::open(data_dir)
        {
            let client = Client::new(api.channel, "ironclad");
            let read = async {
                match client.get::<ClusterUpgrade>("", cluster_upgrade::NAME).await {
                    Err(error) if error.is_not_found() => Ok(None),
                    found => Ok(Some(found?)),
                }
            };

            match with_timeout(API_TIMEOUT, read).await {
                Ok(None) => {}
                Ok(Some(upgrade)) => {
                    let state = if upgrade.has_failed() { State::Degraded } else { State::Warning };
                    let row = |notice| ComponentStatus::new("upgrade", state, notice);
                    self.components.extend(upgrade.notice().map(row));
                }
                Err(error) => self.set("upgrade", State::Warning, format!("unknown: {error:#}")),
            }
        }
    }

    /// Reports alarms and unreachable members of the built-in store.
    async fn check_store_members(&mut self, data_dir: &DataDir) {
        let members = with_timeout(API_TIMEOUT, members::member_reports(data_dir)).await;
        let problem = |member: &members::MemberReport| match &member.state {
            Ok(state) if state.errors.is_empty() => None,
            Ok(state) => Some(format!("{}: {}", member.address, state.errors.join(", "))),
            Err(error) => Some(format!("{}: {error}", member.address)),
        };

        // The list is empty if the store accepts no peers.
        let problems: Vec<String> = match members {
            Ok(members) => members.iter().filter_map(problem).collect(),
            Err(error) => vec![format!("cannot list the members: {error:#}")],
        };
        if !problems.is_empty() {
            self.set(names::STORE, State::Degraded, problems.join("; "));
        }
    }
}

/// Describes the stored values that this host's API server cannot read, if it reports any.
pub(crate) async fn undecodable_values(data_dir: &DataDir) -> Option<String> {
    let admin = kubeconfig::read_admin(&data_dir.kubeconfig()).ok()?;
    let url = format!("{}/readyz/stored-values", admin.server.trim_end_matches('/'));
    let tls = Some(&admin.tls);
    let endpoint = HttpEndpoint { url: &url, dialer: None, tls, insecure_skip_verify: false };

    let response = endpoint.request(http::Method::GET, &[], Vec::new(), NETWORK_TIMEOUT).await;
    let (_status, body) = response.ok()?;
    let body = String::from_utf8_lossy(&body).into_owned();
    Some(body.strip_prefix("internal server error: ")?.trim_end().to_owned())
}

/// Sends a request to the `kubernetes` Service at `address`, whose backends are `endpoints`.
async fn check_proxy(address: SocketAddr, endpoints: &[SocketAddr]) -> ComponentStatus {
    let status = |state, detail: String| ComponentStatus::new(names::PROXY, state, detail);
    let Err(error) = request_livez(address).await else {
        return status(State::Ok, format!("{address} leads to the API server"));
    };

    // If a direct request to an endpoint fails too, the proxy is not the cause.
    let direct = futures::future::join_all(endpoints.iter().copied().map(request_livez)).await;
    let silent = endpoints.iter().zip(direct).filter(|(_, result)| result.is_err());
    let endpoints = Vec::from_iter(silent.map(|(endpoint, _)| endpoint.to_string()));
    if !endpoints.is_empty() {
        let detail = format!(
            "this host cannot reach the API server's advertised address {}",
            endpoints.join(", ")
        );
        return status(State::Degraded, detail);
    }

    status(State::Failed, format!("cannot connect to {address}: {}", connection_failure(&error)))
}

/// Succeeds with any response. Nothing is sent that the server's identity would have to protect.
pub(crate) async fn request_livez(address: SocketAddr) -> anyhow::Result<()> {
    let url = format!("https://{address}/livez");
    let tls = ClientTls::default();
    let endpoint =
        HttpEndpoint { url: &url, dialer: None, tls: Some(&tls), insecure_skip_verify: true };
    endpoint.request(http::Method::GET, &[], Vec::new(), NETWORK_TIMEOUT).await.map(drop)
}

/// What a Node's conditions mean.
struct NodeVerdict {
    state: State,
    detail: String,
    awaits_cni: bool,
}

fn evaluate_node(node: &NodeProbes, conditions: &[NodeCondition]) -> NodeVerdict {
    let name = &node.name;
    let verdict = |state, detail| NodeVerdict { state, detail, awaits_cni: false };
    let ready = conditions.iter().find(|condition| condition.type_ == "Ready");

    if ready.is_none_or(|ready| ready.status != "True") {
        let reason = ready.and_then(|ready| ready.message.as_deref()).unwrap_or_default();
        if node.has_external_cni
            && reason.contains("NetworkReady")
            && !reason.contains("RuntimeReady")
        {
            let detail = format!("{name} is NotReady until a CNI plugin is installed");
            return NodeVerdict { awaits_cni: true, ..verdict(State::Degraded, detail) };
        }
        return verdict(State::Failed, format!("{name} is NotReady: {reason}"));
    }

    let faults = NODE_FAULTS.iter().filter_map(|fault| {
        let condition = conditions.iter().find(|condition| condition.type_ == fault.condition)?;
        let text = match &condition.message {
            Some(message) if fault.condition == TUNNEL_UNAVAILABLE => message.as_str(),
            _ => fault.condition,
        };
        (condition.status == "True").then_some(text)
    });
    match Vec::from_iter(faults).as_slice() {
        [] => verdict(State::Ok, format!("{name} is Ready")),
        faults => verdict(State::Degraded, format!("{name} has {}", faults.join(", "))),
    }
}

/// This host's connections to the API server: as the administrator, or as a worker's components.
struct ApiAccess {
    /// A channel that may read this host's Node.
    channel: Channel,
    /// A channel that may list EndpointSlices and Nodes.
    endpoints_channel: Channel,
    /// The URLs, for display.
    servers: String,
    is_admin: bool,
}

impl ApiAccess {
    fn open(data_dir: &DataDir) -> anyhow::Result<Self> {
        daemon::net::tls::install_provider();
        let joined = NodeCredentials::open(data_dir)?;

        let Some(worker) = joined.filter(|joined| joined.config.is_worker()) else {
            let channel = local_admin_channel(data_dir)?;
            let servers = kubeconfig::read_admin(&data_dir.kubeconfig())?.server;
            return Ok(Self {
                endpoints_channel: channel.clone(),
                channel,
                servers,
                is_admin: true,
            });
        };

        worker.check_node_certificate()?;
        let mut urls = worker.config.servers.clone();
        host::apiserver_endpoints::reachable_first(&mut urls);
        worker.servers.set(urls.clone());

        Ok(Self {
            channel: worker.channel(NODE_CERT)?,
            endpoints_channel: worker.channel(PROXY.file)?,
            servers: urls.join(", "),
            is_admin: false,
        })
    }

    /// Returns the endpoints of the `kubernetes` Service.
    async fn api_endpoints(&self) -> anyhow::Result<Vec<SocketAddr>> {
        let scope = Scope {
            namespace: "default".into(),
            fields: "metadata.name=kubernetes".into(),
            ..Scope::default()
        };

        let client = Client::new(self.endpoints_channel.clone(), "ironclad");
        let list = async {
            client.list::<EndpointSlice>(&scope).await.map_err(|error| match error {
                client::Error::Transport(_) => anyhow!("the connection failed"),
                error => error.into(),
            })
        };

        let listed = with_timeout(API_TIMEOUT, list).await;
        let (slices, _) = listed.with_context(|| format!("cannot read from {}", self.servers))?;
        let urls = slices.iter().flat_map(host::apiserver_endpoints::urls_from_slice);
        Ok(urls.filter_map(|url| url.trim_start_matches("https://").parse().ok()).collect())
    }
}

/// Asks the process of `up` or `join` about its daemons, or systemd about the services.
async fn daemon_report(data_dir: &DataDir) -> DaemonReport {
    let overall_report = |state, detail: String| DaemonReport {
        components: vec![ComponentStatus::new("Ironclad", state, detail)],
        ..DaemonReport::default()
    };

    if let Some(pid) = data_dir.running_pid() {
        return component_status::query(pid).await.unwrap_or_else(|error| {
            let cause = connection_failure(&error);
            overall_report(
                State::Starting,
                format!("process {pid} has not reported its components: {cause}"),
            )
        });
    }

    if Layout::of(data_dir) != Layout::UnitPerDaemon {
        return overall_report(State::Starting, String::new());
    }

    match service_report(data_dir).await {
        Ok(report) => report,
        Err(error) => overall_report(State::Failed, format!("{error:#}")),
    }
}

/// Returns the plan of a host with one systemd service per daemon.
pub(crate) fn service_plan(data_dir: &DataDir) -> anyhow::Result<HostPlan> {
    // The error may quote a secret from the file, and the report goes into support bundles.
    let config = HostConfig::load(data_dir, &Overrides::default()).ok();
    let config = config.or_else(|| settings_snapshot::load_applied(data_dir));
    let config = config.context("the configuration is invalid. See 'ironclad config show'")?;
    Ok(HostPlan::new(&config, HostFacts::observe(&config.settings)?, Layout::UnitPerDaemon))
}

/// Builds the report of a host with one systemd service per daemon. A service becomes active only
/// when its daemon reports that it is ready.
async fn service_report(data_dir: &DataDir) -> anyhow::Result<DaemonReport> {
    let plan = service_plan(data_dir)?;
    let installed = layout::installed_services(data_dir);
    let mut report = DaemonReport { is_complete: true, ..DaemonReport::default() };

    for daemon in plan.daemons() {
        let name = daemon.display_name();
        let service = daemon.binary_name();
        if !installed.contains(&service) {
            let problem = "the service is not installed. Run 'ironclad install'";
            report.components.push(ComponentStatus::new(name, State::Failed, problem));
            continue;
        }

        let state = commands::service_property(&service, "ActiveState");
        let state = state.context("cannot run systemctl")?;
        let problem = format!("the service is {state}. See 'journalctl -u {service}'");
        report.components.push(match state.as_str() {
            "active" => ComponentStatus::new(name, State::Ok, ""),
            "activating" | "reloading" => ComponentStatus::new(name, State::Starting, problem),
            _ => ComponentStatus::new(name, State::Failed, problem),
        });
    }

    report.node = plan.node_probes();
    let Some(agent) = &plan.node_agent else { return Ok(report) };
    report.components.push(
        match with_timeout(SANDBOX_TIMEOUT, node_agent::check_sandbox(agent)).await {
            Ok(()) => ComponentStatus::new(names::SANDBOX, State::Ok, ""),
            Err(error) => ComponentStatus::new(names::SANDBOX, State::Failed, format!("{error:#}")),
        },
    );
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_without_its_external_cni_does_not_delay_a_start() {
        let no_network = "container runtime network not ready: NetworkReady: NetworkPluginNotReady";

        for (has_external_cni, ready, message, pressure, expected) in [
            (false, "True", "", "False", State::Ok),
            (false, "True", "", "True", State::Degraded),
            (false, "False", no_network, "False", State::Failed),
            (true, "False", no_network, "False", State::Degraded),
            (true, "False", "RuntimeReady: down", "False", State::Failed),
        ] {
            let node = NodeProbes {
                name: "n1".into(),
                dns_address: None,
                cluster_domain: String::new(),
                api_service: None,
                has_external_cni,
            };
            let conditions: Vec<NodeCondition> = serde_json::from_value(serde_json::json!([
                {"type": "Ready", "status": ready, "message": message},
                {"type": "DiskPressure", "status": pressure},
            ]))
            .unwrap();

            assert_eq!(evaluate_node(&node, &conditions).state, expected, "{ready} {message}");
        }
    }
}

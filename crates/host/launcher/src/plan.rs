//! `HostPlan`: the complete configuration of each daemon that a host runs.
//!
//! The plan is a pure function of the host's settings and of what the host is. Every daemon could
//! run with its part as a process of its own. A runner that puts several into one process only
//! replaces their connections to each other.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use daemon::ListenAddress;
use daemon::net::channel::ServerUrls;
use daemon::net::tls::TlsFiles;
use host::component_status::{NodeProbes, names};
use host::data_dir::{DataDir, LOCAL_PATH_DIRECTORY, ROOT_DATA_DIR};
use host::facts::{HostFacts, Role};
use host::layout::{CONTAINERD_SERVICE, Layout};
use host::recorded_members::{self, CLIENT_PORT, PEER_PORT};
use host::settings::{Component, Mode, Settings};
use membership::members;
use node_agent::host::cni::CniProvider;
use pki::credentials::{DNS, NODE_CERT, PROXY, SERVING_CERT};
use pki::issue::{ADMIN_CERT, API_CERT};
use sha2::{Digest as _, Sha256};
use store::config::{InitialClusterState, TlsMode};

use crate::config::HostConfig;

/// The default port of the cluster DNS server, which leaves port 53 to the host.
const DNS_LISTEN_PORT: u16 = 10053;
const NODE_AGENT_PORT: u16 = 10250;
const API_SERVICE_PORT: u16 = 443;

/// The port that kubeadm gives to etcd's `--listen-metrics-urls`.
const STORE_METRICS_PORT: u16 = 2381;

/// The `RuntimeDirectory` of the DNS server's unit, which is the only place that it can write to.
pub(crate) const DNS_RUNTIME_DIR: &str = "/run/ironclad-dns";

/// The `RuntimeDirectory` of the Ingress controller's service.
pub(crate) const INGRESS_RUNTIME_DIR: &str = "/run/ironclad-ingress";

/// One of a host's daemons.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Daemon {
    /// The built-in store.
    Store,
    /// The API server.
    ApiServer,
    /// The agent for host maintenance.
    HostAgent,
    /// The scheduler.
    Scheduler,
    /// The controller manager.
    ControllerManager,
    /// The node agent.
    NodeAgent,
    /// The Service proxy.
    Proxy,
    /// The cluster DNS server.
    Dns,
    /// The Ingress controller.
    Ingress,
}

impl Daemon {
    /// All daemons, in an order in which each can become ready before the next one starts.
    pub const ALL: [Self; 9] = [
        Self::Store,
        Self::ApiServer,
        Self::HostAgent,
        Self::Scheduler,
        Self::ControllerManager,
        Self::NodeAgent,
        Self::Proxy,
        Self::Dns,
        Self::Ingress,
    ];

    /// Returns the name of the daemon's section, such as `node-agent`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Store => "store",
            Self::ApiServer => "apiserver",
            Self::HostAgent => "host-agent",
            Self::Scheduler => "scheduler",
            Self::ControllerManager => "controller-manager",
            Self::NodeAgent => "node-agent",
            Self::Proxy => "proxy",
            Self::Dns => "dns",
            Self::Ingress => "ingress",
        }
    }

    /// Returns the name of its binary, and also of its service and its user.
    #[must_use]
    pub fn binary_name(self) -> String {
        format!("ironclad-{}", self.name())
    }

    /// Returns the name under which `ironclad status` lists it.
    pub(crate) fn display_name(self) -> &'static str {
        match self {
            Self::ApiServer => names::API_SERVER,
            Self::HostAgent => "host agent",
            Self::NodeAgent => names::NODE_AGENT,
            Self::Dns => names::DNS,
            other => other.name(),
        }
    }

    /// Returns whether applications' traffic passes through the daemon. Such a daemon always has a
    /// process of its own, and hands its sockets over to its successor.
    pub(crate) fn serves_applications(self) -> bool {
        matches!(self, Self::Dns | Self::Ingress)
    }

    /// Returns the name of the socket on which the daemon of `data_dir` hands over.
    pub(crate) fn handover_name(self, data_dir: &DataDir) -> String {
        if data_dir.dir() == Path::new(ROOT_DATA_DIR) {
            return self.binary_name();
        }

        let digest = Sha256::digest(data_dir.dir().as_os_str().as_encoded_bytes());
        format!("{}-{:.16}", self.binary_name(), hex::encode(digest))
    }
}

/// The configuration of each daemon that a host runs. The others are `None`.
#[derive(Debug, Clone)]
pub struct HostPlan {
    /// The settings that all daemons share.
    pub(crate) settings: Settings,
    pub(crate) host: HostFacts,
    pub(crate) layout: Layout,
    pub(crate) store: Option<store::Config>,
    pub(crate) apiserver: Option<apiserver::Config>,
    pub(crate) host_agent: host_agent::Config,
    pub(crate) scheduler: Option<scheduler::Config>,
    pub(crate) controller_manager: Option<controller_manager::Config>,
    pub(crate) node_agent: Option<node_agent::Config>,
    pub(crate) proxy: Option<proxy::Config>,
    pub(crate) dns: Option<dns::Config>,
    pub(crate) ingress: Option<ingress::Config>,
}

impl HostPlan {
    /// Plans the daemons of a host.
    #[must_use]
    pub fn new(config: &HostConfig, host: HostFacts, layout: Layout) -> Self {
        let settings = &config.settings;
        let cluster = &settings.cluster;
        let planner =
            Planner { config, settings, host: &host, layout, pki: settings.data_dir.pki() };

        let is_control_plane = host.role == Role::ControlPlane;
        let has_controllers = is_control_plane && cluster.mode != Mode::ApiOnly;
        let has_dns = host.has_node && cluster.is_enabled(Component::Dns);
        let has_ingress = host.has_node && cluster.is_enabled(Component::Ingress);

        Self {
            store: settings.store_dir().filter(|_| is_control_plane).map(|dir| planner.store(dir)),
            apiserver: is_control_plane.then(|| planner.apiserver()),
            host_agent: planner.host_agent(),
            scheduler: has_controllers.then(|| planner.scheduler()),
            controller_manager: has_controllers.then(|| planner.controller_manager()),
            node_agent: host.has_node.then(|| planner.node_agent()),
            proxy: host.has_node.then(|| planner.proxy()),
            dns: has_dns.then(|| planner.dns()),
            ingress: has_ingress.then(|| planner.ingress()),
            settings: settings.clone(),
            host,
            layout,
        }
    }

    /// Returns the settings that the daemons run with, including the defaults that depend on the
    /// host. A daemon that the host does not run keeps its section of `config`.
    #[must_use]
    pub fn into_effective(self, config: HostConfig) -> HostConfig {
        HostConfig {
            store: self.store.unwrap_or(config.store),
            apiserver: self.apiserver.unwrap_or(config.apiserver),
            scheduler: self.scheduler.unwrap_or(config.scheduler),
            controller_manager: self.controller_manager.unwrap_or(config.controller_manager),
            proxy: self.proxy.unwrap_or(config.proxy),
            dns: self.dns.unwrap_or(config.dns),
            node_agent: self.node_agent.unwrap_or(config.node_agent),
            ingress: self.ingress.unwrap_or(config.ingress),
            settings: config.settings,
        }
    }

    pub(crate) fn data_dir(&self) -> &DataDir {
        &self.settings.data_dir
    }

    /// Returns the daemons that the host runs, in the order of [`Daemon::ALL`].
    #[must_use]
    pub fn daemons(&self) -> Vec<Daemon> {
        let is_planned = |daemon: &Daemon| match daemon {
            Daemon::Store => self.store.is_some(),
            Daemon::ApiServer => self.apiserver.is_some(),
            Daemon::HostAgent => true,
            Daemon::Scheduler => self.scheduler.is_some(),
            Daemon::ControllerManager => self.controller_manager.is_some(),
            Daemon::NodeAgent => self.node_agent.is_some(),
            Daemon::Proxy => self.proxy.is_some(),
            Daemon::Dns => self.dns.is_some(),
            Daemon::Ingress => self.ingress.is_some(),
        };
        Daemon::ALL.into_iter().filter(is_planned).collect()
    }

    /// Returns how `status` and the wait for readiness test the node, if the host has one.
    pub(crate) fn node_probes(&self) -> Option<NodeProbes> {
        let cluster = &self.settings.cluster;
        let api_service = SocketAddr::new(cluster.api_service_address(), API_SERVICE_PORT);

        self.node_agent.as_ref().map(|agent| NodeProbes {
            name: self.host.node_name.clone(),
            dns_address: self.dns.as_ref().map(|dns| dns.listen.ip()),
            cluster_domain: cluster.cluster_domain.clone(),
            api_service: cluster.is_enabled(Component::Proxy).then_some(api_service),
            has_external_cni: agent.cni == CniProvider::External,
        })
    }
}

/// The inputs of a plan. Each method completes one daemon's section.
struct Planner<'a> {
    config: &'a HostConfig,
    settings: &'a Settings,
    host: &'a HostFacts,
    layout: Layout,
    pki: PathBuf,
}

impl Planner<'_> {
    /// Returns `given` if the user has set `key`, and otherwise this host's default for it.
    fn or_default<T: Clone>(&self, key: &str, given: &T, default: T) -> T {
        if self.settings.is_set(key) { given.clone() } else { default }
    }

    /// Like `or_default`, for a monitoring port. A cluster whose API server listens only on loopback
    /// opens none by default, because a host may run many such clusters.
    fn monitoring(&self, key: &str, given: ListenAddress) -> ListenAddress {
        let is_local_only = self.settings.cluster.api_listen.ip().is_loopback();
        self.or_default(key, &given, if is_local_only { ListenAddress::NONE } else { given })
    }

    /// Returns the API servers: the host's own, and then those of the other hosts.
    fn api_servers(&self) -> ServerUrls {
        let is_control_plane = self.host.role == Role::ControlPlane;
        let own = is_control_plane.then(|| self.settings.cluster.local_api_url());
        let others = host::apiserver_endpoints::failover_file(&self.settings.data_dir);
        ServerUrls::new(Vec::from_iter(own)).with_file(&others)
    }

    fn tls(&self, certificate: &str) -> TlsFiles {
        TlsFiles::in_dir(&self.pki, certificate)
    }

    fn member_tls(&self) -> TlsFiles {
        TlsFiles::in_dir(&self.settings.data_dir.store_pki(), members::CERTIFICATE)
    }

    /// Returns this host's name in leader elections. A stable one lets it resume its Leases after a
    /// restart. A host that no other can join holds no elections.
    fn election_identity(&self) -> Option<String> {
        self.host.member_address.map(|address| address.to_string())
    }

    fn store(&self, data_dir: PathBuf) -> store::Config {
        let mut store = store::Config { data_dir, ..self.config.store.clone() };
        if !self.settings.is_set("store.metrics_listen") {
            store.metrics_listen = ListenAddress::loopback(STORE_METRICS_PORT);
        }
        store.metrics_listen = self.monitoring("store.metrics_listen", store.metrics_listen);

        store.client.tls = TlsMode::Files;
        store.client.files = self.member_tls();
        let Some(address) = self.host.member_address else {
            store.client.listen = Some(SocketAddr::from((Ipv4Addr::LOCALHOST, CLIENT_PORT)).into());
            return store;
        };

        // The host's own API server connects over loopback, which works while the link is down.
        let url = |port| format!("https://{}", SocketAddr::new(address, port));
        store.client.listen = Some(self.host.wildcard(CLIENT_PORT).into());
        store.client.advertise.0 = vec![url(CLIENT_PORT)];
        store.peer.listen = Some(self.host.wildcard(PEER_PORT).into());
        store.peer.advertise.0 = vec![url(PEER_PORT)];
        store.peer.tls = TlsMode::Files;
        store.peer.files = self.member_tls();

        store.name = address.to_string();
        if let Some(members) = &self.host.initial_cluster {
            // After a change of address, the recorded list no longer names this member.
            let own = format!("{address}={}", url(PEER_PORT));
            store.initial_cluster = Some(match members.split(',').any(|member| member == own) {
                true => members.clone(),
                false => format!("{members},{own}"),
            });
            store.initial_cluster_state = InitialClusterState::Existing;
        }
        store
    }

    fn apiserver(&self) -> apiserver::Config {
        let Settings { cluster, data_dir, .. } = self.settings;
        let mut config = self.config.apiserver.clone();

        let mut advertise = cluster.advertise_address;
        config.listen = cluster.api_listen;
        if config.listen.ip().is_unspecified() {
            config.listen = self.host.wildcard(config.listen.port());
            advertise = advertise.or(self.host.addresses.first().copied());
        }
        config.advertise = advertise.map(Into::into);
        config.serves_virtual_ip = cluster.api_vip.is_some();

        if cluster.store_endpoints.is_empty() {
            let own = ServerUrls::new(vec![recorded_members::client_url("127.0.0.1")]);
            config.store.endpoints = own.with_file(&recorded_members::failover_file(data_dir));
            config.store.tls = self.member_tls();
        }

        config.tls = self.tls(API_CERT);
        config.node = self.tls(API_CERT);
        config.encryption.key_file = Some(data_dir.encryption_key_file());
        config.tokens.key = Some(self.pki.join("sa.key"));
        config.audit.default_log_to(data_dir.dir());
        config.history.dir.get_or_insert_with(|| data_dir.history_dir());
        config.releases_dir = Some(data_dir.releases_dir());
        config
    }

    fn host_agent(&self) -> host_agent::Config {
        let mut backup = self.settings.backup.clone();
        backup.metrics_listen = self.monitoring("backup.metrics_listen", backup.metrics_listen);

        host_agent::Config {
            data_dir: self.settings.data_dir.dir().to_owned(),
            store_dir: match self.host.role {
                Role::ControlPlane => self.settings.store_dir(),
                Role::Worker => None,
            },
            server: self.api_servers(),
            tls: self.tls(if self.host.role == Role::Worker { NODE_CERT } else { ADMIN_CERT }),
            host: self.host.clone(),
            cluster: self.settings.cluster.clone(),
            ignored_settings: self.settings.ignored_keys.clone(),
            backup,
            firewalld_policies: self.host.has_node && self.config.proxy.firewall_rules,
        }
    }

    fn scheduler(&self) -> scheduler::Config {
        let given = &self.config.scheduler;
        scheduler::Config {
            server: self.api_servers(),
            tls: self.tls("scheduler"),
            metrics_listen: self.monitoring("scheduler.metrics_listen", given.metrics_listen),
            leader_elect: self.election_identity().is_some(),
            identity: self.election_identity(),
            ..given.clone()
        }
    }

    fn controller_manager(&self) -> controller_manager::Config {
        let given = &self.config.controller_manager;
        let local_path = self.settings.data_dir.dir().join(LOCAL_PATH_DIRECTORY);
        let signing = controller_manager::SigningConfig {
            cert: Some(self.pki.join("ca.crt")),
            key: Some(self.pki.join("ca.key")),
        };

        controller_manager::Config {
            server: self.api_servers(),
            tls: self.tls("controller-manager"),
            metrics_listen: self
                .monitoring("controller-manager.metrics_listen", given.metrics_listen),
            leader_elect: self.election_identity().is_some(),
            identity: self.election_identity(),
            local_path: self.or_default(
                "controller-manager.local_path",
                &given.local_path,
                Some(local_path),
            ),
            signing: self.or_default("controller-manager.signing", &given.signing, signing),
            ..given.clone()
        }
    }

    fn node_agent(&self) -> node_agent::Config {
        let Settings { cluster, data_dir, .. } = self.settings;
        let given = &self.config.node_agent;
        let listen = self.host.wildcard(NODE_AGENT_PORT).into();
        let static_pods_dir = Some(data_dir.node_dir().join("static-pods"));
        let is_worker = self.host.role == Role::Worker;
        let has_containerd_unit = self.layout.uses_systemd() && given.containerd_address.is_none();

        // Earlier releases had only the controller manager's setting.
        let local_path = self.controller_manager().local_path;
        let local_path = local_path.unwrap_or_else(|| data_dir.dir().join(LOCAL_PATH_DIRECTORY));

        node_agent::Config {
            server: self.api_servers(),
            tls: self.tls(NODE_CERT),
            serving: self.tls(SERVING_CERT),
            listen: self.or_default("node-agent.listen", &given.listen, listen),
            tunnel: self.or_default("node-agent.tunnel", &given.tunnel, is_worker),
            healthz_listen: self.monitoring("node-agent.healthz_listen", given.healthz_listen),
            node_name: Some(self.host.node_name.clone()),
            node_ip: self.host.addresses.clone(),
            cluster_dns: self.or_default(
                "node-agent.cluster_dns",
                &given.cluster_dns,
                Some(cluster.dns_address()),
            ),
            static_pods_dir: self.or_default(
                "node-agent.static_pods_dir",
                &given.static_pods_dir,
                static_pods_dir,
            ),
            data_dir: data_dir.node_dir(),
            wireguard_dir: Some(data_dir.wireguard_dir()),
            local_path: self.or_default("node-agent.local_path", &given.local_path, local_path),
            cgroup_root: data_dir.cgroup_root(),
            containerd_unit: has_containerd_unit.then(|| format!("{CONTAINERD_SERVICE}.service")),
            ..given.clone()
        }
    }

    fn dns_port(&self) -> u16 {
        self.or_default("proxy.dns_port", &self.config.proxy.dns_port, DNS_LISTEN_PORT)
    }

    fn proxy(&self) -> proxy::Config {
        let cluster = &self.settings.cluster;
        let given = &self.config.proxy;

        // No Service may take over the API server's port on the virtual IP.
        let mut protected_addresses = given.protected_addresses.clone();
        protected_addresses.extend(cluster.api_vip);

        let advertised = cluster.advertise_address.filter(|ip| !self.host.addresses.contains(ip));
        let advertised = advertised.map(|ip| SocketAddr::new(ip, given.wireguard_port));

        proxy::Config {
            server: self.api_servers(),
            tls: self.tls(PROXY.file),
            metrics_listen: self.monitoring("proxy.metrics_listen", given.metrics_listen),
            healthz_listen: self.monitoring("proxy.healthz_listen", given.healthz_listen),
            node_name: self.host.node_name.clone(),
            node_ip: self.host.addresses.clone(),
            pod_routes: given.pod_routes && self.config.node_agent.cni == CniProvider::Ironclad,
            dns_address: cluster.is_enabled(Component::Dns).then(|| cluster.dns_address()),
            dns_port: self.dns_port(),
            protected_addresses,
            wireguard_endpoint: self.or_default(
                "proxy.wireguard_endpoint",
                &given.wireguard_endpoint,
                advertised,
            ),
            wireguard_dir: Some(self.settings.data_dir.wireguard_dir()),
            state_dir: Some(self.settings.data_dir.proxy_dir()),
            ..given.clone()
        }
    }

    fn dns(&self) -> dns::Config {
        let given = &self.config.dns;
        let zone_file = match self.layout {
            Layout::UnitPerDaemon => Path::new(DNS_RUNTIME_DIR).join("zone.json"),
            Layout::Process | Layout::OneUnit => self.settings.data_dir.dns_zone_file(),
        };

        dns::Config {
            server: self.api_servers(),
            tls: self.tls(DNS.file),
            metrics_listen: self.monitoring("dns.metrics_listen", given.metrics_listen),
            listen: SocketAddr::new(self.settings.cluster.dns_address(), self.dns_port()),
            zone_file: self.or_default("dns.zone_file", &given.zone_file, Some(zone_file)),
            ..given.clone()
        }
    }

    fn ingress(&self) -> ingress::Config {
        let given = &self.config.ingress;
        let state_file = match self.layout {
            Layout::UnitPerDaemon => Path::new(INGRESS_RUNTIME_DIR).join("routes"),
            Layout::Process | Layout::OneUnit => self.settings.data_dir.ingress_state_file(),
        };

        let (role, certificate) = match self.host.role {
            Role::Worker => (ingress::Role::Worker, PROXY.file),
            _ => (ingress::Role::ControlPlane, "ingress"),
        };
        let gateway_addresses = match (role, self.settings.cluster.load_balancer_pools.is_empty()) {
            (ingress::Role::ControlPlane, false) => ingress::GatewayAddresses::LoadBalancer,
            _ => ingress::GatewayAddresses::Hosts,
        };

        // A controller that listens on one address does not answer on a floating one.
        let cluster = &self.settings.cluster;
        let can_float = given.http.ip().is_unspecified() && given.https.ip().is_unspecified();
        let virtual_ip = if can_float { cluster.api_vip } else { None };
        let pool_address = can_float
            && cluster.is_enabled(Component::LoadBalancer)
            && !cluster.load_balancer_pools.is_empty();

        ingress::Config {
            server: self.api_servers(),
            tls: self.tls(certificate),
            role,
            node_name: self.host.node_name.clone(),
            node_ip: self.host.addresses.clone(),
            gateway_addresses: self.or_default(
                "ingress.gateway_addresses",
                &given.gateway_addresses,
                gateway_addresses,
            ),
            state_file: self.or_default("ingress.state_file", &given.state_file, Some(state_file)),
            virtual_ip: self.or_default("ingress.virtual_ip", &given.virtual_ip, virtual_ip),
            pool_address: self.or_default(
                "ingress.pool_address",
                &given.pool_address,
                pool_address,
            ),
            metrics_listen: self.monitoring("ingress.metrics_listen", given.metrics_listen),
            ..given.clone()
        }
    }
}

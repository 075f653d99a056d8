//! The flags that `up`, `join`, `install` and `restart` share. Each stands for a key of `ironclad.toml`.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use host::settings::{Component, FlagSetting, Overrides};

/// The flags that can change any setting.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Configuration (flags are saved, and apply to later starts)")]
pub(crate) struct ConfigFlags {
    /// Read settings from this file [default: ironclad.toml in /etc/ironclad or the data directory]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Change one setting, such as node-agent.pods_max=250; 'ironclad config show' lists them
    #[arg(long, value_name = "SECTION.KEY=VALUE", value_parser = parse_assignment)]
    set: Vec<Assignment>,
    /// Forget the saved flag for a setting, such as cluster.api_listen, or for "config"
    #[arg(long, value_name = "SECTION.KEY")]
    unset: Vec<String>,
}

/// The flags for any host.
#[derive(Debug, clap::Args)]
pub(crate) struct HostFlags {
    #[command(flatten)]
    config: ConfigFlags,
    /// Name of this node [default: the hostname]
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// IP address of this node, or one per IP family [default: detected]
    #[arg(long, value_name = "IP,…", value_delimiter = ',')]
    node_ip: Vec<IpAddr>,
    /// Label the node (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = parse_assignment)]
    node_label: Vec<Assignment>,
    /// Taint the node when it first registers (repeatable)
    #[arg(long, value_name = "KEY=VALUE:EFFECT", value_delimiter = ',')]
    node_taint: Vec<String>,
    /// Add a DNS name or IP address to the API server's certificate (repeatable)
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    tls_san: Vec<String>,
    /// IP address at which pods and other nodes reach this host's API server [default: the node IP]
    #[arg(long, value_name = "IP")]
    advertise_address: Option<IpAddr>,
    /// Unused IP address in the hosts' subnet at which one working control-plane host serves the API
    #[arg(long, value_name = "IP")]
    api_vip: Option<IpAddr>,
    /// Turn off built-in components
    #[arg(long, value_name = "COMPONENT,…", value_delimiter = ',', value_parser = Component::ALL.map(Component::name))]
    disable: Vec<String>,
    /// Use an existing containerd at this socket instead of starting one
    #[arg(long, value_name = "SOCKET")]
    containerd_address: Option<PathBuf>,
    /// Service proxy mode [default: nftables]
    #[arg(long, value_name = "MODE", value_parser = ["nftables", "ipvs", "userspace"])]
    proxy_mode: Option<String>,
    /// Log filter, such as warn,store=debug [default: info]
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
}

/// The flags for a cluster's first host. Hosts that join learn these settings from the cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct ClusterFlags {
    /// Service CIDR: IPv4, IPv6, or both separated by a comma [default: 10.96.0.0/16, or another
    /// if this host uses that]
    #[arg(long, value_name = "CIDR")]
    service_cidr: Option<String>,
    /// Pod CIDR, of the same IP families [default: 10.244.0.0/16, or another if this host uses that]
    #[arg(long, value_name = "CIDR")]
    pod_cidr: Option<String>,
    /// DNS domain of Services and pods [default: cluster.local]
    #[arg(long, value_name = "DOMAIN")]
    cluster_domain: Option<String>,
    /// Address pools for LoadBalancer Services, such as 192.0.2.64/27 or 192.0.2.10-192.0.2.20
    /// [default: the node IPs]
    #[arg(long, value_name = "RANGE,…", value_delimiter = ',')]
    load_balancer_pools: Vec<String>,
    /// Get HTTPS certificates from Let's Encrypt with this contact address, and accept its terms
    #[arg(long, value_name = "ADDRESS")]
    acme_email: Option<String>,
    /// Address and port on which the API server listens [default: 0.0.0.0:6443]
    #[arg(long, value_name = "ADDR:PORT")]
    api_listen: Option<SocketAddr>,
    /// Use an external etcd at these comma-separated URLs instead of the built-in store. For TLS,
    /// set apiserver.store.tls.ca, .cert and .key
    #[arg(long, value_name = "URL,…")]
    store_endpoints: Option<String>,
    /// Scheduler configuration file (KubeSchedulerConfiguration)
    #[arg(long, value_name = "FILE")]
    scheduler_profiles: Option<PathBuf>,

    /// Run only the control plane, without a node on this host
    #[arg(long)]
    no_node: bool,

    /// Run only the store and the API server
    #[arg(long)]
    api_only: bool,
}

/// A `key=value` argument.
#[derive(Debug, Clone)]
struct Assignment {
    key: String,
    value: String,
}

fn parse_assignment(text: &str) -> anyhow::Result<Assignment> {
    let assignment = text.split_once('=').filter(|(key, _)| !key.is_empty());
    let (key, value) = assignment.context("expected KEY=VALUE")?;
    Ok(Assignment { key: key.to_owned(), value: value.to_owned() })
}

/// Adds the setting `key` if its `flag` was given. Several values become a comma-separated list.
pub(crate) fn add_flag<T: ToString>(
    overrides: &mut Overrides,
    flag: &str,
    key: &str,
    values: impl IntoIterator<Item = T>,
) {
    let values: Vec<String> = values.into_iter().map(|value| value.to_string()).collect();
    if !values.is_empty() {
        let value = values.join(",");
        overrides.set.push(FlagSetting { flag: flag.to_owned(), key: key.to_owned(), value });
    }
}

/// Makes a path absolute, because a later start may have another working directory.
pub(crate) fn absolute(path: impl AsRef<Path>) -> String {
    let path = path.as_ref();
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned()).display().to_string()
}

impl From<ConfigFlags> for Overrides {
    fn from(flags: ConfigFlags) -> Self {
        let config = flags.config.map(|path| absolute(path).into());
        let mut overrides = Self { config, unset: flags.unset, ..Self::default() };

        for Assignment { key, value } in flags.set {
            add_flag(&mut overrides, "--set", &key, [value]);
        }
        overrides
    }
}

impl From<HostFlags> for Overrides {
    fn from(flags: HostFlags) -> Self {
        let mut overrides = Self::from(flags.config);
        let all = &mut overrides;

        add_flag(all, "--node-name", "cluster.node_name", flags.node_name);
        add_flag(all, "--node-ip", "cluster.node_ip", flags.node_ip);
        add_flag(all, "--node-taint", "node-agent.taints", flags.node_taint);
        add_flag(all, "--tls-san", "cluster.tls_san", flags.tls_san);
        add_flag(all, "--advertise-address", "cluster.advertise_address", flags.advertise_address);
        add_flag(all, "--api-vip", "cluster.api_vip", flags.api_vip);
        add_flag(all, "--disable", "cluster.disable", flags.disable);
        add_flag(all, "--proxy-mode", "proxy.mode", flags.proxy_mode);
        add_flag(all, "--log", "log.filter", flags.log);

        let socket = flags.containerd_address.map(absolute);
        add_flag(all, "--containerd-address", "node-agent.containerd_address", socket);
        for Assignment { key, value } in flags.node_label {
            add_flag(all, "--node-label", &format!("node-agent.labels.\"{key}\""), [value]);
        }

        overrides
    }
}

impl ClusterFlags {
    /// Adds these flags to `all`.
    pub(crate) fn add_to(self, all: &mut Overrides) {
        add_flag(all, "--service-cidr", "cluster.service_cidr", self.service_cidr);
        add_flag(all, "--pod-cidr", "cluster.pod_cidr", self.pod_cidr);
        add_flag(all, "--cluster-domain", "cluster.cluster_domain", self.cluster_domain);
        add_flag(all, "--acme-email", "ingress.acme.email", self.acme_email);
        add_flag(all, "--api-listen", "cluster.api_listen", self.api_listen);
        add_flag(all, "--store-endpoints", "cluster.store_endpoints", self.store_endpoints);

        let pools = self.load_balancer_pools;
        add_flag(all, "--load-balancer-pools", "cluster.load_balancer_pools", pools);
        let profiles = self.scheduler_profiles.map(absolute);
        add_flag(all, "--scheduler-profiles", "scheduler.profiles", profiles);

        if self.api_only {
            add_flag(all, "--api-only", "cluster.mode", ["api-only"]);
        } else if self.no_node {
            add_flag(all, "--no-node", "cluster.mode", ["no-node"]);
        }
    }
}

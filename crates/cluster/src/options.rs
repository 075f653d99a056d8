//! The settings of a control plane that runs in one process.

use crate::data_dir::DataDir;
use crate::data_dir::join_config::JoinConfig;
use crate::host_address::API_PORT;
use crate::identity::StoreLocation;
use anyhow::Context as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

/// The settings of `ironclad up`.
#[derive(Debug, Clone)]
pub struct ControlPlaneOptions {
    /// Data directory of the cluster. Default: /var/lib/ironclad for root.
    pub data_dir: Option<PathBuf>,
    /// Run in the background and return once the node is ready.
    pub detach: bool,
    /// Run only the control plane, without a node on this host.
    pub no_node: bool,
    /// Run only the store and the API server.
    pub api_only: bool,
    /// Service CIDR: IPv4, IPv6, or both separated by a comma. Default: the previous value, or
    /// 10.96.0.0/16.
    pub service_cidr: String,
    /// Pod CIDR, of the same IP families. Default: the previous value, or 10.244.0.0/16.
    pub pod_cidr: String,
    /// Address pools for LoadBalancer Services, such as 192.0.2.64/27 or 192.0.2.10-192.0.2.20.
    /// Default: the previous value, or the node IPs.
    pub load_balancer_pools: Vec<String>,
    /// Address and port on which the API server listens.
    pub api_listen: SocketAddr,
    /// Use an external etcd at these comma-separated URLs instead of the built-in store.
    pub store_endpoints: Option<String>,
    /// Use an existing containerd at this socket instead of starting one.
    pub containerd_address: Option<PathBuf>,
    /// Service proxy mode: nftables, ipvs or userspace.
    pub proxy_mode: proxy::ProxyMode,
    /// Static token file with lines of token,user,uid[,"group,…"].
    pub token_file: Option<PathBuf>,
    /// Scheduler configuration file (KubeSchedulerConfiguration).
    pub scheduler_profiles: Option<PathBuf>,
    /// Name of this node. Default: the previous name, or the hostname.
    pub node_name: Option<String>,
    /// Start even if the store has lost acknowledged writes, and continue with the remaining data.
    pub accept_data_loss: bool,
    /// Log filter, such as info or warn,store=debug.
    pub log: String,
}

impl ControlPlaneOptions {
    /// Returns the arguments for a host that has joined an existing control plane.
    pub(crate) fn for_joined_host(
        config: &JoinConfig,
        containerd_address: Option<PathBuf>,
        proxy_mode: proxy::ProxyMode,
    ) -> Self {
        Self {
            data_dir: None,
            detach: false,
            no_node: false,
            api_only: false,
            service_cidr: config.service_cidr.clone(),
            pod_cidr: config.pod_cidr.clone(),
            load_balancer_pools: config.load_balancer_pools.clone(),
            api_listen: (Ipv4Addr::UNSPECIFIED, API_PORT).into(),
            store_endpoints: None,
            containerd_address,
            proxy_mode,
            token_file: None,
            scheduler_profiles: None,
            node_name: Some(config.node.clone()),
            accept_data_loss: false,
            log: String::new(),
        }
    }

    /// Fills in the CIDRs and pools that were not given from the previous start, or from the
    /// defaults.
    pub(crate) fn load_saved_cidrs(&mut self, data_dir: &DataDir) -> anyhow::Result<()> {
        let file = data_dir.cidrs_file();
        let defaults = proxy::Config::default();
        let (services, pods, pools) = match std::fs::read(&file) {
            Ok(text) => serde_json::from_slice(&text)
                .with_context(|| format!("cannot read {}", file.display()))?,
            Err(_) => (defaults.service_cidr, defaults.pod_cidr, Vec::new()),
        };

        for (cidr, saved) in [(&mut self.service_cidr, services), (&mut self.pod_cidr, pods)] {
            if cidr.is_empty() {
                *cidr = saved;
            }
        }

        if self.load_balancer_pools.is_empty() {
            self.load_balancer_pools = pools;
        }

        self.load_balancer_pools.retain(|pool| !pool.is_empty());
        Ok(())
    }

    /// Saves the CIDRs and pools for `load_saved_cidrs`. Skips the write if nothing changed,
    /// because the disk may be full.
    pub(crate) fn save_cidrs(&self, data_dir: &DataDir) -> std::io::Result<()> {
        let text =
            serde_json::to_vec(&(&self.service_cidr, &self.pod_cidr, &self.load_balancer_pools))?;
        let file = data_dir.cidrs_file();
        let temporary = data_dir.cidrs_file().with_extension("new");

        if std::fs::read(&file).is_ok_and(|saved| saved == text) {
            return Ok(());
        }

        std::fs::write(&temporary, text)?;
        std::fs::File::open(&temporary)?.sync_data()?;
        std::fs::rename(temporary, file)
    }

    pub(crate) fn store_location(&self) -> StoreLocation {
        if self.store_endpoints.is_some() { StoreLocation::External } else { StoreLocation::Local }
    }

    pub(crate) fn wants_node(&self) -> bool {
        !self.no_node && !self.api_only
    }
}

//! The parsed configuration that individual controllers read.

use std::sync::Arc;
use std::time::Duration;

use auth::pki::CertificateAuthority;
use client::{Cache, Controller as _};

use crate::config::Config;
use crate::controllers::node_ipam::ClusterCidrs;
use crate::controllers::node_lifecycle::{NodeMonitorGracePeriod, PeerCheckEnabled};
use crate::controllers::pod_autoscaler::HpaSyncPeriod;
use crate::controllers::service_lb::{AddressPools, ServiceLbController};
use crate::controllers::serviceaccount::RootCa;
use crate::controllers::volume::persistent_volume::LocalClassesEnabled;

/// The settings of the controllers. Each controller reads its own from the shared cache.
#[derive(Debug, Clone, Default)]
pub struct ControllerSettings {
    /// The CIDRs from which nodes get their pod CIDRs.
    pub cluster_cidrs: ClusterCidrs,
    /// The addresses for LoadBalancer Services.
    pub load_balancer_pools: AddressPools,
    /// The CA certificate that is published to every namespace.
    pub root_ca: RootCa,
    /// Whether the built-in StorageClasses are created.
    pub local_classes: LocalClassesEnabled,
    /// The CA that signs approved CSRs. `None` disables signing.
    pub signing_ca: Option<Arc<CertificateAuthority>>,
    /// The time after which a silent node is marked unreachable.
    pub node_monitor_grace_period: NodeMonitorGracePeriod,
    /// Whether the reports of other nodes can shorten that time.
    pub peer_check: PeerCheckEnabled,
    /// The time between two reconciles of every HorizontalPodAutoscaler.
    pub hpa_sync_period: HpaSyncPeriod,
    /// The names of the controllers that do not run.
    pub disabled_controllers: Vec<&'static str>,
}

impl ControllerSettings {
    /// Parses `config` and loads the signing CA. `root_ca` is a PEM certificate.
    pub(crate) fn load(config: &Config, root_ca: &str) -> anyhow::Result<Self> {
        let seconds = |value: u32| Duration::from_secs(value.into());

        Ok(Self {
            cluster_cidrs: ClusterCidrs::new(&config.pod_cidr)?,
            load_balancer_pools: AddressPools::parse(&config.load_balancer_pools)?,
            root_ca: RootCa(root_ca.to_owned()),
            local_classes: LocalClassesEnabled(config.local_path.is_some()),
            signing_ca: config.signing.load_ca()?.map(Arc::new),
            node_monitor_grace_period: NodeMonitorGracePeriod(seconds(
                config.node_monitor_grace_period_s,
            )),
            peer_check: PeerCheckEnabled(config.peer_check),
            hpa_sync_period: HpaSyncPeriod(seconds(config.horizontal_pod_autoscaler_sync_period_s)),
            disabled_controllers: Vec::from_iter(
                (!config.load_balancer).then_some(ServiceLbController::NAME),
            ),
        })
    }

    /// Makes the settings available to the controllers that run on `cache`.
    pub fn attach_to(&self, cache: &Cache) {
        cache.insert_extension(Arc::new(self.cluster_cidrs.clone()));
        cache.insert_extension(Arc::new(self.load_balancer_pools.clone()));
        cache.insert_extension(Arc::new(self.root_ca.clone()));
        cache.insert_extension(Arc::new(self.local_classes));
        cache.insert_extension(Arc::new(self.hpa_sync_period));
        cache.insert_extension(Arc::new(self.peer_check));
        if let Some(ca) = &self.signing_ca {
            cache.insert_extension(ca.clone());
        }
    }
}

//! Logs and counts the repairs of host network state that other software changed.

use std::fmt::Display;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;

use crate::error::Result;
use crate::linux::routes::{read_sysctl, write_sysctl};

/// The kind of host state that was repaired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RepairKind {
    /// One of the proxy's nftables tables.
    Nftables,
    /// The proxy's accept rules in a host firewall.
    Firewall,
    /// A route, routing rule or neighbor entry.
    Route,
    Address,
    Link,
    Sysctl,
    /// IPVS virtual servers or real servers.
    Ipvs,
}

impl RepairKind {
    const ALL: [Self; 7] = [
        Self::Nftables,
        Self::Firewall,
        Self::Route,
        Self::Address,
        Self::Link,
        Self::Sysctl,
        Self::Ipvs,
    ];

    fn label(self) -> &'static str {
        match self {
            Self::Nftables => "nftables",
            Self::Firewall => "firewall",
            Self::Route => "route",
            Self::Address => "address",
            Self::Link => "link",
            Self::Sysctl => "sysctl",
            Self::Ipvs => "ipvs",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    kind: &'static str,
}

/// Records repairs. Clones share the counters.
#[derive(Clone, Debug, Default)]
pub(crate) struct Repairs(Family<Labels, Counter>);

impl Repairs {
    /// Registers the counters. They start at zero, so that `increase()` shows the first repair.
    pub(crate) fn new(registry: &daemon::Metrics) -> Self {
        let repairs = Self::default();
        for kind in RepairKind::ALL {
            repairs.counter(kind);
        }

        let help = "Number of times that the proxy restored host network state, by kind";
        registry.register("proxy_host_repairs", help, repairs.0.clone());
        repairs
    }

    fn counter(&self, kind: RepairKind) -> Counter {
        self.0.get_or_create_owned(&Labels { kind: kind.label() })
    }

    /// Logs and counts one repair. `object` names what was changed.
    pub(crate) fn record(&self, kind: RepairKind, object: impl Display) {
        tracing::warn!(
            kind = kind.label(),
            object = object.to_string(),
            "restoring host network state that something else changed"
        );
        self.counter(kind).inc();
    }

    /// Restores a sysctl if it has another value. Ignores one that does not exist, such as that of
    /// a deleted interface.
    ///
    /// # Errors
    /// Fails if the sysctl cannot be written.
    pub(crate) fn restore_sysctl(&self, name: &str, value: &str) -> Result<()> {
        if read_sysctl(name).is_some_and(|current| current != value) {
            write_sysctl(name, value)?;
            self.record(RepairKind::Sysctl, name);
        }

        Ok(())
    }
}

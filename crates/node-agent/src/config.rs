//! Settings of the node agent.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use daemon::net::tls::TlsFiles;
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Taint;
use serde::{Deserialize, Serialize};

use crate::cm::allocatable::Reserve;
use crate::cm::cpu_manager::{self, Set};
use crate::cm::topology_manager::{Machine, Policy};
use crate::images::gc::Limits;
use crate::node_shutdown::Grace;
use crate::node_status::Settings;
use crate::pod::resources::MemoryQos;

/// Addresses that are never reached, each with one to ask from; asking the way to them tells our own.
const ELSEWHERE: [(&str, &str); 2] =
    [("0.0.0.0:0", "203.0.113.1:9"), ("[::]:0", "[2001:db8::1]:9")];

/// Settings of `ironclad-node-agent`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// URL of the API server.
    pub server: String,
    /// Our certificate and the server's authority.
    pub tls: TlsFiles,
    /// Where the API server reaches us, for logs, exec and the like.
    pub listen: String,
    /// Our certificate there, and the authority that the API server's certificate comes from.
    pub serving: TlsFiles,
    /// The node's name; empty for the machine's.
    pub node_name: String,
    /// The node's address, or one of each family with a comma between; empty for that of the way out.
    pub node_ip: String,
    /// Labels the node is registered with.
    pub labels: BTreeMap<String, String>,
    /// Taints the node is registered with, as `key=value:Effect`.
    pub taints: Vec<String>,
    /// How many pods the node takes.
    pub pods_max: u32,
    /// Kernel settings that pods may change though they touch others, as `kernel.msg*`.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// Address of the cluster's DNS; empty for none.
    pub cluster_dns: String,
    /// The cluster's DNS domain.
    pub cluster_domain: String,
    /// Directory of pods that the node runs by itself, one a file; empty for none.
    pub static_pods_dir: String,
    /// Whether containers get processors to themselves, as upstream's kubelet gives them: `none` or `static`.
    pub cpu_manager_policy: String,
    /// Whether memory that Guaranteed pods ask for is that of certain NUMA nodes, and no other's: `none` or `static`.
    pub memory_manager_policy: String,
    /// How near to each other a container's processors, memory and devices have to be: `none`, `best-effort`, `restricted` or
    /// `single-numa-node`.
    pub topology_manager_policy: String,
    /// Whether that is so for each `container`, or for all of a `pod` together.
    pub topology_manager_scope: String,
    /// Whether pods may swap, where cgroups are unified: `NoSwap`, or `LimitedSwap` for each in proportion to its memory.
    pub swap_behavior: String,
    /// Processors that pods do not count on, and that no container gets to itself, as `0-1,4`; `static` needs some.
    pub reserved_cpus: String,
    /// What the machine's own programs need, and pods do not count on: `cpu`, `memory`, `ephemeral-storage` and `pid`.
    pub system_reserved: BTreeMap<String, String>,
    /// The same for Kubernetes' own daemons; what counts is both together.
    pub kube_reserved: BTreeMap<String, String>,
    /// From when on pods are evicted at once, as an amount or a percentage; 100Mi of `memory.available`, 10% or 5Gi of
    /// `nodefs.available`, 5% of `nodefs.inodesFree` and `pid.available` where there is no other.
    pub eviction_hard: BTreeMap<String, String>,
    /// From when on they are if it lasts.
    pub eviction_soft: BTreeMap<String, String>,
    /// How many seconds each of these has to last.
    pub eviction_soft_grace_period_s: BTreeMap<String, u32>,
    /// How many seconds pods that go for these get to end, at most; 0 for as many as they ask for.
    pub eviction_max_pod_grace_period_s: u32,
    /// How many seconds a node that ran short of something takes no new pods that could need it.
    pub eviction_pressure_transition_period_s: u32,
    /// How many processes a pod may have; 0 for any number.
    pub pod_pids_limit: u32,
    /// How far between its request and its limit a container's memory may grow before the kernel slows it down, as 0.9; 0 for no
    /// such thing. This and the next need unified cgroups.
    pub memory_throttling_factor: f64,
    /// Whether the kernel spares the memory that pods ask for: `None`, or `TieredReservation` for always in Guaranteed pods and
    /// as long as it can in Burstable ones.
    pub memory_reservation_policy: String,
    /// How many seconds the machine's shutdown waits for pods to end, which needs systemd; 0 for not at all.
    pub shutdown_grace_period_s: u32,
    /// How many of these are for critical pods, which end after the others.
    pub shutdown_grace_period_critical_pods_s: u32,
    /// Where device plugins register; empty for `device-plugins` in `data_dir`.
    pub device_plugins_dir: String,
    /// Percent of the disk in use from which on images that no pod uses are removed.
    pub image_gc_high_threshold_percent: u8,
    /// Percent of the disk in use down to which they are.
    pub image_gc_low_threshold_percent: u8,
    /// Seconds for which a new image stays, however full the disk is.
    pub image_minimum_gc_age_s: u32,
    /// Seconds after which an image that no pod uses goes though there is room; 0 for never.
    pub image_maximum_gc_age_s: u32,
    /// How many images are pulled at once.
    pub max_parallel_image_pulls: usize,
    /// Mirrors and certificates of registries for our own containerd, as `<registry>/hosts.toml` below here, if it exists.
    pub registries_dir: PathBuf,
    /// Handlers of RuntimeClasses for our own containerd beside `runc` and `crun`: an OCI runtime's program, or a shim as
    /// `io.containerd.runsc.v1`.
    pub runtime_handlers: BTreeMap<String, String>,
    /// How many MiB a container's log has when it is begun anew.
    pub container_log_max_size_mib: u32,
    /// How many files of such a log are kept, at least 2.
    pub container_log_max_files: usize,
    /// After how many seconds without a byte either way exec, attach and port-forward are ended; 0 for never.
    pub streaming_connection_idle_timeout_s: u32,
    /// Everything of ours is below here.
    pub data_dir: PathBuf,
    /// Where logs of pods go; empty for `/var/log/pods` with the usual `data_dir` and a containerd of our own, else `logs` in `data_dir`.
    pub log_dir: String,
    /// Cgroup of all pods.
    pub cgroup_root: String,
    /// The socket of a containerd to use; empty for one of our own.
    pub containerd_address: String,
    /// The containerd program, for one of our own.
    pub containerd_program: String,
    /// Who configures the network of pods: `ironclad`, or `external` for another CNI, which is read from `/etc/cni/net.d`.
    pub cni: crate::host::cni::Cni,
    /// Where the CNI plugins are.
    pub cni_bin_dir: PathBuf,
    /// Where the CNI configuration is; empty for the usual place.
    pub cni_conf_dir: String,
    /// Directory of the static programs `ironclad-pause` and `ironclad-demo`; empty for that of
    /// our own program.
    pub images_dir: String,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            server: "https://127.0.0.1:6443".into(),
            tls: TlsFiles::default(),
            listen: "0.0.0.0:10250".into(),
            serving: TlsFiles::default(),
            node_name: String::new(),
            node_ip: String::new(),
            labels: BTreeMap::new(),
            taints: Vec::new(),
            pods_max: 110,
            allowed_unsafe_sysctls: Vec::new(),
            cluster_dns: String::new(),
            cluster_domain: "cluster.local".into(),
            static_pods_dir: String::new(),
            cpu_manager_policy: "none".into(),
            memory_manager_policy: "none".into(),
            topology_manager_policy: "none".into(),
            topology_manager_scope: "container".into(),
            swap_behavior: "NoSwap".into(),
            reserved_cpus: String::new(),
            system_reserved: BTreeMap::new(),
            kube_reserved: BTreeMap::new(),
            eviction_hard: BTreeMap::new(),
            eviction_soft: BTreeMap::new(),
            eviction_soft_grace_period_s: BTreeMap::new(),
            eviction_max_pod_grace_period_s: 0,
            eviction_pressure_transition_period_s: 300,
            pod_pids_limit: 0,
            memory_throttling_factor: 0.0,
            memory_reservation_policy: "None".into(),
            shutdown_grace_period_s: 0,
            shutdown_grace_period_critical_pods_s: 0,
            device_plugins_dir: String::new(),
            image_gc_high_threshold_percent: 85,
            image_gc_low_threshold_percent: 80,
            image_minimum_gc_age_s: 120,
            image_maximum_gc_age_s: 0,
            max_parallel_image_pulls: 4,
            registries_dir: "/etc/containerd/certs.d".into(),
            runtime_handlers: BTreeMap::new(),
            container_log_max_size_mib: 10,
            container_log_max_files: 5,
            streaming_connection_idle_timeout_s: 4 * 3600,
            data_dir: "/var/lib/ironclad/node".into(),
            log_dir: String::new(),
            cgroup_root: "kubepods".into(),
            containerd_address: String::new(),
            containerd_program: "containerd".into(),
            cni: crate::host::cni::Cni::default(),
            cni_bin_dir: "/usr/lib/cni".into(),
            cni_conf_dir: String::new(),
            images_dir: String::new(),
        }
    }
}

impl daemon::Config for Config {
    fn check(&mut self) -> anyhow::Result<()> {
        if self.pods_max == 0 {
            bail!("pods_max: must be at least 1");
        }
        let (low, high) =
            (self.image_gc_low_threshold_percent, self.image_gc_high_threshold_percent);
        if high > 100 || low >= high {
            bail!(
                "image_gc_low_threshold_percent: {low} must be below the high one, {high}, and that at most 100"
            );
        }
        let (all, critical) =
            (self.shutdown_grace_period_s, self.shutdown_grace_period_critical_pods_s);
        if critical > all {
            bail!(
                "shutdown_grace_period_critical_pods_s: {critical} is more than the whole, {all}"
            );
        }
        ensure!(
            (1..=1000).contains(&self.max_parallel_image_pulls),
            "max_parallel_image_pulls: must be from 1 to 1000"
        );
        ensure!(
            self.container_log_max_size_mib > 0,
            "container_log_max_size_mib: must be at least 1"
        );
        ensure!(self.container_log_max_files > 1, "container_log_max_files: must be at least 2");
        ensure!(
            !self.cgroup_root.ends_with(".slice"),
            "cgroup_root: `.slice` is added where the runtime wants it"
        );
        self.machine()?;
        if !["NoSwap", "LimitedSwap"].contains(&self.swap_behavior.as_str()) {
            bail!("swap_behavior: {:?} is neither NoSwap nor LimitedSwap", self.swap_behavior);
        }
        Reserve::of(self)?;
        self.memory_qos()?;
        self.node_ips()?;
        for text in &self.taints {
            taint(text)?;
        }
        self.port().map(drop)
    }
}

fn taint(text: &str) -> anyhow::Result<Taint> {
    let wrong = || format!("taints: {text:?} is not key=value:Effect");
    let (head, effect) = text.rsplit_once(':').with_context(wrong)?;
    if !matches!(effect, "NoSchedule" | "PreferNoSchedule" | "NoExecute") {
        bail!("taints: {text:?}: no such effect");
    }
    let (key, value) = head.split_once('=').unwrap_or((head, ""));
    Ok(Taint {
        key: key.to_owned(),
        value: (!value.is_empty()).then(|| value.to_owned()),
        effect: effect.to_owned(),
        time_added: None,
    })
}

impl Config {
    /// The node's addresses; the first one counts where there can be only one.
    fn node_ips(&self) -> anyhow::Result<Vec<IpAddr>> {
        if self.node_ip.is_empty() {
            return Ok(vec![own_address()]);
        }
        let each = self.node_ip.split(',').map(|text| text.trim().parse());
        let each: Result<Vec<IpAddr>, _> = each.collect();
        let ips = each.with_context(|| format!("node_ip {:?}", self.node_ip))?;
        let alike = matches!(ips[..], [a, b] if a.is_ipv4() == b.is_ipv4());
        if ips.len() > 2 || alike {
            bail!("node_ip {:?}: at most one address of each family", self.node_ip);
        }
        Ok(ips)
    }

    fn port(&self) -> anyhow::Result<u16> {
        let port = self.listen.rsplit(':').next().and_then(|port| port.parse().ok());
        port.with_context(|| format!("listen {:?}: no port", self.listen))
    }

    /// The node's name.
    #[must_use]
    pub fn name(&self) -> String {
        if !self.node_name.is_empty() {
            return self.node_name.clone();
        }
        let own = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        own.trim().to_lowercase()
    }

    /// What containers get to themselves; what there is of it is not known yet.
    pub(crate) fn machine(&self) -> anyhow::Result<Machine> {
        let second = |key: &str, value: &str, [first, second]: [&str; 2]| {
            ensure!(
                [first, second].contains(&value),
                "{key}: {value:?} is neither {first} nor {second}"
            );
            Ok(value == second)
        };
        let is_static = ["none", "static"];
        let gives_cpus = second("cpu_manager_policy", &self.cpu_manager_policy, is_static)?;
        let reserved = self.reserved()?;
        ensure!(
            !gives_cpus || !reserved.is_empty(),
            "reserved_cpus: cpu_manager_policy \"static\" needs at least one, for the machine itself"
        );
        let policy = &self.topology_manager_policy;
        let scope = &self.topology_manager_scope;
        Ok(Machine {
            reserved,
            gives_cpus,
            gives_memory: second("memory_manager_policy", &self.memory_manager_policy, is_static)?,
            policy: Policy::named(policy)
                .with_context(|| format!("topology_manager_policy: {policy:?} is none"))?,
            whole_pods: second("topology_manager_scope", scope, ["container", "pod"])?,
            ..Machine::default()
        })
    }

    /// How the kernel treats memory that pods ask for.
    fn memory_qos(&self) -> anyhow::Result<MemoryQos> {
        let (throttling, policy) =
            (self.memory_throttling_factor, self.memory_reservation_policy.as_str());
        ensure!(
            (0.0..=1.0).contains(&throttling),
            "memory_throttling_factor: {throttling} is not between 0 and 1"
        );
        ensure!(
            ["None", "TieredReservation"].contains(&policy),
            "memory_reservation_policy: {policy:?} is neither None nor TieredReservation"
        );
        Ok(MemoryQos { throttling, reserved: policy == "TieredReservation" })
    }

    /// How long pods get when the machine shuts down.
    pub(crate) fn shutdown_grace(&self) -> Grace {
        let (all_s, critical_s) =
            (self.shutdown_grace_period_s, self.shutdown_grace_period_critical_pods_s);
        Grace { all_s, critical_s }
    }

    /// Processors that are not for pods.
    pub(crate) fn reserved(&self) -> anyhow::Result<Set> {
        cpu_manager::parse(&self.reserved_cpus).map_err(anyhow::Error::msg).context("reserved_cpus")
    }

    /// The directory of pod logs.
    #[must_use]
    pub fn logs(&self) -> String {
        let is_alone =
            self.data_dir == Self::default().data_dir && self.containerd_address.is_empty();
        match self.log_dir.as_str() {
            // Containers of an older agent still write to the other place.
            "" if is_alone && !self.data_dir.join("logs").exists() => "/var/log/pods".to_owned(),
            "" => self.data_dir.join("logs").display().to_string(),
            given => given.to_owned(),
        }
    }

    /// The directory of device plugins.
    #[must_use]
    pub fn device_plugins(&self) -> PathBuf {
        if self.device_plugins_dir.is_empty() {
            self.data_dir.join("device-plugins")
        } else {
            PathBuf::from(&self.device_plugins_dir)
        }
    }

    /// When images that no pod uses go.
    pub(crate) fn image_limits(&self) -> Limits {
        Limits {
            high_percent: self.image_gc_high_threshold_percent.into(),
            low_percent: self.image_gc_low_threshold_percent.into(),
            age_min: SignedDuration::from_secs(self.image_minimum_gc_age_s.into()),
            unused_max: SignedDuration::from_secs(self.image_maximum_gc_age_s.into()),
        }
    }

    /// Where a static program is.
    #[must_use]
    pub fn program(&self, name: &str) -> PathBuf {
        if !self.images_dir.is_empty() {
            return PathBuf::from(&self.images_dir).join(name);
        }
        let own = std::env::current_exe().unwrap_or_default();
        own.parent().map(|dir| dir.join(name)).unwrap_or_default()
    }

    /// What the node is to the cluster.
    ///
    /// # Errors
    /// When a setting cannot be used.
    pub fn settings(&self) -> anyhow::Result<Settings> {
        Ok(Settings {
            name: self.name(),
            ips: self.node_ips()?.iter().map(ToString::to_string).collect(),
            labels: self.labels.clone(),
            taints: self.taints.iter().map(|text| taint(text)).collect::<Result<_, _>>()?,
            port: self.port()?,
            pods_max: i64::from(self.pods_max),
            may_swap: self.swap_behavior == "LimitedSwap",
            reserve: Reserve::of(self)?,
            memory_qos: self.memory_qos()?,
            pod_pids_max: Some(i64::from(self.pod_pids_limit)).filter(|most| *most > 0),
            unsafe_sysctls: self.allowed_unsafe_sysctls.clone(),
            cluster_dns: self.cluster_dns.clone(),
            cluster_domain: self.cluster_domain.clone(),
            cgroup_root: self.cgroup_root.clone(),
            log_dir: self.logs(),
            data_dir: self.data_dir.clone(),
        })
    }
}

/// The address this machine sends from. Nothing is sent to find it.
fn own_address() -> IpAddr {
    let towards = |(any, elsewhere): (&str, &str)| {
        let socket = UdpSocket::bind(any).ok()?;
        socket.connect(elsewhere).ok()?;
        socket.local_addr().ok().map(|address| address.ip())
    };
    ELSEWHERE.into_iter().find_map(towards).unwrap_or(Ipv4Addr::LOCALHOST.into())
}

#[cfg(test)]
mod tests {
    use daemon::Config as _;

    use super::*;

    #[test]
    fn taints_are_checked() {
        let mut config = Config { taints: vec!["a=b:NoSchedule".into()], ..Config::default() };
        config.check().unwrap();
        assert_eq!(config.settings().unwrap().taints[0].value.as_deref(), Some("b"));
        config.taints = vec!["a=b:Never".into()];
        assert!(config.check().is_err());
    }

    #[test]
    fn a_node_has_an_address_of_each_family() {
        let ips = |text: &str| {
            let mut config = Config { node_ip: text.into(), ..Config::default() };
            config.check().and_then(|()| config.settings()).map(|settings| settings.ips)
        };
        assert_eq!(ips("2001:db8::1, 192.0.2.1").unwrap(), ["2001:db8::1", "192.0.2.1"]);
        for bad in ["192.0.2.1,", "192.0.2.1,192.0.2.2", "n1"] {
            assert!(ips(bad).unwrap_err().to_string().starts_with("node_ip"), "{bad}");
        }
    }

    #[test]
    fn some_processors_stay_for_the_machine() {
        let mut config = Config { cpu_manager_policy: "static".into(), ..Config::default() };
        assert!(config.check().unwrap_err().to_string().starts_with("reserved_cpus: "));
        config.reserved_cpus = "0,2".into();
        config.check().unwrap();
        let machine = crate::host::machine_info::Machine { cpus: 8, ..Default::default() };
        assert_eq!(config.settings().unwrap().reserve.allocatable(&machine)[0], 6000);
        config.reserved_cpus = "two".into();
        assert!(config.check().is_err());
    }

    #[test]
    fn thresholds_of_images_are_in_order() {
        let mut config = Config { image_gc_low_threshold_percent: 90, ..Config::default() };
        assert!(config.check().unwrap_err().to_string().contains("90 must be below"));
    }
}

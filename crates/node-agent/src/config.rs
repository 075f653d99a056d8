//! The node agent's configuration. It corresponds to `KubeletConfiguration`.

mod policies;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use config_file::{ConfigFile, ConfigFileError};
use daemon::config::value::{IpAddresses, optional};
use daemon::net::tls::TlsFiles;
use daemon::{HostPort, ListenAddress, ServerUrls, ensure_in_range};
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Taint;
use serde::{Deserialize, Serialize};
use well_known::wireguard::PodEncryption;

use crate::cm::allocatable::{AllocatableSettings, NodeAllocatableConfig};
use crate::cm::topology_manager::{ResourceTopology, TopologyPolicy};
use crate::images::credential_providers::config::ProviderConfig;
use crate::images::gc::ImageGcPolicy;
use crate::node_shutdown::ShutdownPolicy;
use crate::node_status::NodeSettings;
use crate::pod::node_info::MemoryQos;
use crate::runtime::containerd::cgroup_driver::CgroupDriver;
use crate::runtime::containerd::registries::{self, HttpProxy, Registry};
use crate::runtime::containerd::snapshotter::Snapshotter;
pub use policies::{
    CloudProvider, CpuList, ManagerPolicy, MemoryReservationPolicy, SwapBehavior, TopologyScope,
};

/// A bind address and an unreachable documentation address for each family. The route to the latter
/// reveals the host's default source address.
const ROUTE_PROBE_ADDRESSES: [(&str, &str); 2] =
    [("0.0.0.0:0", "203.0.113.1:9"), ("[::]:0", "[2001:db8::1]:9")];

/// Settings of `ironclad-node-agent`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// URLs of the API servers, separated by commas. `file:/PATH` adds those in a file, one per line.
    pub server: ServerUrls,
    /// Client certificate for the API server, and the CA that verifies the server.
    pub tls: TlsFiles,
    /// Address on which to serve `/healthz`, without TLS or authentication. Empty disables it.
    /// Kubelet: `healthzBindAddress` and `healthzPort`.
    pub healthz_listen: ListenAddress,
    /// Address on which to serve logs, exec and the other kubelet endpoints. Kubelet: `address` and
    /// `port`.
    pub listen: HostPort,
    /// Open a tunnel to each API server, through which it reaches this node and its pods. Off on
    /// control-plane hosts.
    pub tunnel: bool,
    /// Serving certificate, and the CA that verifies client certificates such as the API server's.
    pub serving: TlsFiles,
    /// Name of the node. Defaults to the hostname. Kubelet: `--hostname-override`.
    #[serde(with = "optional")]
    pub node_name: Option<String>,
    /// IP address of the node, or one per family, separated by a comma. Defaults to the source
    /// address of the default route. Kubelet: `--node-ip`.
    pub node_ip: IpAddresses,
    /// Labels to register the node with. Kubelet: `--node-labels`.
    pub labels: BTreeMap<String, String>,
    /// Taints to register the node with, as `key=value:Effect`. Kubelet: `registerWithTaints`.
    pub taints: Vec<String>,
    /// `none`, or `external` if a cloud controller manager initializes the node and owns its addresses. Kubelet:
    /// `--cloud-provider`.
    pub cloud_provider: CloudProvider,
    /// The cloud's ID of this host, for a cloud controller that cannot find it by name. Kubelet: `providerID`.
    #[serde(with = "optional")]
    pub provider_id: Option<String>,
    /// The longest wait before a crashed container restarts, from 1 to 300 seconds. Kubelet:
    /// `crashLoopBackOff.maxContainerRestartPeriod`.
    pub max_container_restart_period_s: u32,
    /// Maximum number of pods on the node. Kubelet: `maxPods`.
    pub pods_max: u32,
    /// Unsafe sysctls that pods may set, as names or patterns such as `kernel.msg*`. The defaults
    /// affect only the pod's own network namespace. Kubelet: `allowedUnsafeSysctls`.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// Apply the `RuntimeDefault` seccomp profile to containers that specify none. Kubelet:
    /// `seccompDefault`.
    pub seccomp_default: bool,
    /// Serve the files in `/var/log` at `/logs/`. Kubelet: `enableSystemLogHandler`.
    pub enable_system_log_handler: bool,
    /// IP address of the cluster DNS server. Empty disables cluster DNS. Kubelet: `clusterDNS`.
    #[serde(with = "optional")]
    pub cluster_dns: Option<IpAddr>,
    /// DNS domain of the cluster. Kubelet: `clusterDomain`.
    pub cluster_domain: String,
    /// Directory of static pod manifests, one pod per file. Empty disables static pods. Kubelet:
    /// `staticPodPath`.
    #[serde(with = "optional")]
    pub static_pods_dir: Option<PathBuf>,
    /// CPU manager policy: `none`, or `static` to give containers exclusive CPUs. Kubelet:
    /// `cpuManagerPolicy`.
    pub cpu_manager_policy: ManagerPolicy,
    /// Memory manager policy: `none`, or `static` to reserve memory on specific NUMA nodes for
    /// Guaranteed pods. Kubelet: `memoryManagerPolicy`.
    pub memory_manager_policy: ManagerPolicy,
    /// NUMA alignment policy for CPUs, memory and devices: `none`, `best-effort`, `restricted` or
    /// `single-numa-node`. Kubelet: `topologyManagerPolicy`.
    pub topology_manager_policy: TopologyPolicy,
    /// Scope of NUMA alignment: `container` or `pod`. Kubelet: `topologyManagerScope`.
    pub topology_manager_scope: TopologyScope,
    /// Swap behavior: `NoSwap`, or `LimitedSwap` to allow swap in proportion to memory requests.
    /// Requires cgroup v2. Kubelet: `memorySwap.swapBehavior`.
    pub swap_behavior: SwapBehavior,
    /// CPUs reserved for the system, such as `0-1,4`. They are not allocatable and never assigned
    /// exclusively. Required by the `static` CPU manager policy. Kubelet: `reservedSystemCPUs`.
    pub reserved_cpus: CpuList,
    /// Resources reserved for system daemons: `cpu`, `memory`, `ephemeral-storage` and `pid`.
    /// Kubelet: `systemReserved`.
    pub system_reserved: BTreeMap<String, String>,
    /// Resources reserved for Kubernetes components, in addition to `system_reserved`. Kubelet:
    /// `kubeReserved`.
    pub kube_reserved: BTreeMap<String, String>,
    /// Hard eviction thresholds, as quantities or percentages. Pods are evicted without a grace
    /// period. The defaults are 10% or 100Mi for `memory.available`, 10% or 5Gi for `nodefs.available`,
    /// and 5% for `nodefs.inodesFree` and `pid.available`. Kubelet: `evictionHard`.
    pub eviction_hard: BTreeMap<String, String>,
    /// Soft eviction thresholds, which must be exceeded for their grace period. Kubelet:
    /// `evictionSoft`.
    pub eviction_soft: BTreeMap<String, String>,
    /// Grace period of each soft eviction threshold, in seconds. Kubelet:
    /// `evictionSoftGracePeriod`.
    pub eviction_soft_grace_period_s: BTreeMap<String, u32>,
    /// Maximum termination grace period for soft evictions, in seconds. 0 uses the pod's own.
    /// Kubelet: `evictionMaxPodGracePeriod`.
    pub eviction_max_pod_grace_period_s: u32,
    /// Seconds for which a pressure condition stays set after the pressure has ended. Kubelet:
    /// `evictionPressureTransitionPeriod`.
    pub eviction_pressure_transition_period_s: u32,
    /// Maximum number of processes per pod. 0 means unlimited. Kubelet: `podPidsLimit`.
    pub pod_pids_limit: u32,
    /// Position between a container's memory request and limit at which the kernel throttles it,
    /// such as 0.9. 0 disables throttling. Requires cgroup v2. Kubelet: `memoryThrottlingFactor`.
    pub memory_throttling_factor: f64,
    /// Protection of memory requests from reclaim: `None`, or `TieredReservation` for hard
    /// protection of Guaranteed pods and best-effort protection of Burstable pods. Requires cgroup
    /// v2. Kubelet: `memoryReservationPolicy`.
    pub memory_reservation_policy: MemoryReservationPolicy,
    /// Seconds by which to delay a host shutdown so that pods can terminate. 0 disables graceful
    /// node shutdown. Requires systemd. Kubelet: `shutdownGracePeriod`.
    pub shutdown_grace_period_s: u32,
    /// Seconds of `shutdown_grace_period_s` reserved for critical pods, which terminate last. 0
    /// means a third. Kubelet: `shutdownGracePeriodCriticalPods`.
    pub shutdown_grace_period_critical_pods_s: u32,
    /// Mark all pods as Failed at a shutdown, as the kubelet does, so that their controllers replace
    /// them at once. Otherwise, pods with `restartPolicy: Always` start again with the host.
    pub shutdown_fails_pods: bool,
    /// Directory in which device plugins register. Defaults to `device-plugins` in `data_dir`.
    #[serde(with = "optional")]
    pub device_plugins_dir: Option<PathBuf>,
    /// Disk usage percentage at which unused images are garbage collected. Kubelet:
    /// `imageGCHighThresholdPercent`.
    pub image_gc_high_threshold_percent: u8,
    /// Disk usage percentage at which image garbage collection stops. Kubelet:
    /// `imageGCLowThresholdPercent`.
    pub image_gc_low_threshold_percent: u8,
    /// Minimum age, in seconds, before an image can be garbage collected. Kubelet:
    /// `imageMinimumGCAge`.
    pub image_minimum_gc_age_s: u32,
    /// Seconds after which an unused image is removed regardless of disk usage. 0 disables this.
    /// Kubelet: `imageMaximumGCAge`.
    pub image_maximum_gc_age_s: u32,
    /// Maximum number of concurrent image pulls. Kubelet: `maxParallelImagePulls`.
    pub max_parallel_image_pulls: usize,
    /// Get the layers of an image from another node that has pulled it, before asking its registry.
    pub pull_from_peers: bool,
    /// Path to a CredentialProviderConfig, or empty for none. It is read at startup. Kubelet:
    /// `--image-credential-provider-config`.
    #[serde(with = "optional")]
    pub image_credential_provider_config: Option<PathBuf>,
    /// Directory with the binaries of those providers. Kubelet: `--image-credential-provider-bin-dir`.
    pub image_credential_provider_bin_dir: PathBuf,
    /// Maximum number of pod sandboxes, and of containers, that are started at once. 0 means twice
    /// the number of CPUs.
    pub max_parallel_pod_starts: usize,
    /// Directory of registry mirrors and certificates for the embedded containerd, as
    /// `<registry>/hosts.toml`. Ignored if it does not exist.
    pub registries_dir: PathBuf,
    /// Registries of the embedded containerd, by host name. Each takes `mirrors`, `username`,
    /// `password`, `ca_file`, `cert_file`, `key_file`, `insecure_skip_verify` and `plain_http`. An
    /// entry replaces that of the same name in `registries_dir`.
    pub registries: BTreeMap<String, Registry>,
    /// HTTP proxy for the embedded containerd's image pulls: `url`, `username`, `password` and
    /// `no_proxy`. Without a `url`, `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY` apply.
    pub http_proxy: HttpProxy,
    /// Snapshotter of the embedded containerd: `overlayfs`, `native`, or `auto` to choose one that
    /// works at the first start and keep it.
    pub snapshotter: Snapshotter,
    /// RuntimeClass handlers for the embedded containerd, in addition to `runc` and `crun`. Each
    /// maps to an OCI runtime binary or to a shim such as `io.containerd.runsc.v1`.
    pub runtime_handlers: BTreeMap<String, String>,
    /// Size in MiB at which a container log is rotated. Kubelet: `containerLogMaxSize`.
    pub container_log_max_size_mib: u32,
    /// Number of log files to keep per container, at least 2. Kubelet: `containerLogMaxFiles`.
    pub container_log_max_files: usize,
    /// Seconds for which the logs of a deleted pod are kept. 0 keeps none.
    pub deleted_pod_logs_retention_s: u32,
    /// Size limit in MiB for the logs of all deleted pods on this node. The namespace that uses the
    /// most loses its oldest first.
    pub deleted_pod_logs_max_size_mib: u32,
    /// Seconds of inactivity after which exec, attach and port-forward sessions are closed. 0
    /// disables the timeout. Kubelet: `streamingConnectionIdleTimeout`.
    pub streaming_connection_idle_timeout_s: u32,
    /// Duration of the node's heartbeat Lease in seconds, from 4 to 3600. The agent renews it four
    /// times in that time. Keep it below the controller manager's `node_monitor_grace_period_s`.
    /// Kubelet: `nodeLeaseDurationSeconds`.
    pub node_lease_duration_s: u32,
    /// Add to each heartbeat which other nodes the proxy can reach, for
    /// `controller-manager.peer_check`.
    pub report_peers: bool,
    /// Directory for the agent's state. Kubelet: `--root-dir`.
    pub data_dir: PathBuf,
    /// Directory for this node's new local volumes, unless their StorageClass names another.
    pub local_path: PathBuf,
    /// Seconds for which a deleted local volume stays in the trash, unless its disk is needed. 0
    /// deletes volumes at once, and empties the trash.
    pub volume_trash_retention_s: u32,
    /// Directory for pod logs. Defaults to `/var/log/pods` with the default `data_dir` and the
    /// embedded containerd, and otherwise to `logs` in `data_dir`. Kubelet: `podLogsDir`.
    #[serde(with = "optional")]
    pub log_dir: Option<PathBuf>,
    /// Parent cgroup of all pods. Under `up` and `join` it cannot be set, and follows the data
    /// directory.
    pub cgroup_root: String,
    /// Cgroup driver of the embedded containerd: `systemd`, `cgroupfs`, or `auto` for `systemd` under
    /// `ironclad install` on cgroup v2. A change applies once no pod is running, as after a reboot.
    /// Kubelet: `cgroupDriver`.
    pub cgroup_driver: CgroupDriver,
    /// Socket of an external containerd. Empty starts the embedded one. Kubelet:
    /// `containerRuntimeEndpoint`.
    #[serde(with = "optional")]
    pub containerd_address: Option<PathBuf>,
    /// Name or path of the binary for the embedded containerd.
    pub containerd_program: String,
    /// The systemd unit that runs the embedded containerd, with the files in `data_dir`. Empty runs
    /// it as a child process. `ironclad install` sets `ironclad-containerd.service`.
    #[serde(with = "optional")]
    pub containerd_unit: Option<String>,
    /// Pod network provider: `ironclad`, or `external` for a third-party CNI configured in
    /// `/etc/cni/net.d`.
    pub cni: crate::host::cni::CniProvider,
    /// Encryption of pod traffic between nodes, which lowers the MTU of new pods.
    pub pod_encryption: PodEncryption,
    /// The proxy's `wireguard_dir`, whose report is published on the Node.
    #[serde(with = "optional")]
    pub wireguard_dir: Option<PathBuf>,
    /// Directory of the CNI plugin binaries.
    pub cni_bin_dir: PathBuf,
    /// Directory of the CNI configuration. Empty uses the runtime's default.
    #[serde(with = "optional")]
    pub cni_conf_dir: Option<PathBuf>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            server: ServerUrls::local_api_server(),
            tls: TlsFiles::default(),
            healthz_listen: ListenAddress::loopback(10248),
            listen: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 10250)).into(),
            tunnel: true,
            serving: TlsFiles::default(),
            node_name: None,
            node_ip: IpAddresses::default(),
            labels: BTreeMap::new(),
            taints: Vec::new(),
            pods_max: 110,
            allowed_unsafe_sysctls: [
                "net.core.somaxconn",
                "net.ipv4.ip_forward",
                "net.ipv4.conf.*",
                "net.ipv6.conf.*",
            ]
            .map(str::to_owned)
            .into(),
            seccomp_default: false,
            cloud_provider: CloudProvider::None,
            provider_id: None,
            max_container_restart_period_s: 300,
            enable_system_log_handler: true,
            cluster_dns: None,
            cluster_domain: "cluster.local".into(),
            static_pods_dir: None,
            cpu_manager_policy: ManagerPolicy::None,
            memory_manager_policy: ManagerPolicy::None,
            topology_manager_policy: TopologyPolicy::NoAlignment,
            topology_manager_scope: TopologyScope::Container,
            swap_behavior: SwapBehavior::NoSwap,
            reserved_cpus: CpuList::default(),
            system_reserved: BTreeMap::new(),
            kube_reserved: BTreeMap::new(),
            eviction_hard: BTreeMap::new(),
            eviction_soft: BTreeMap::new(),
            eviction_soft_grace_period_s: BTreeMap::new(),
            eviction_max_pod_grace_period_s: 0,
            eviction_pressure_transition_period_s: 300,
            pod_pids_limit: 0,
            memory_throttling_factor: 0.0,
            memory_reservation_policy: MemoryReservationPolicy::None,
            shutdown_grace_period_s: 45,
            shutdown_grace_period_critical_pods_s: 0,
            shutdown_fails_pods: false,
            device_plugins_dir: None,
            image_gc_high_threshold_percent: 85,
            image_gc_low_threshold_percent: 80,
            image_minimum_gc_age_s: 120,
            image_maximum_gc_age_s: 0,
            max_parallel_image_pulls: 4,
            pull_from_peers: true,
            image_credential_provider_config: None,
            image_credential_provider_bin_dir: "/usr/local/bin".into(),
            max_parallel_pod_starts: 0,
            registries_dir: "/etc/containerd/certs.d".into(),
            registries: BTreeMap::new(),
            http_proxy: HttpProxy::default(),
            snapshotter: Snapshotter::Auto,
            runtime_handlers: BTreeMap::new(),
            container_log_max_size_mib: 10,
            container_log_max_files: 5,
            deleted_pod_logs_retention_s: 7 * 24 * 3600,
            deleted_pod_logs_max_size_mib: 256,
            streaming_connection_idle_timeout_s: 4 * 3600,
            node_lease_duration_s: 40,
            report_peers: false,
            data_dir: "/var/lib/ironclad/node".into(),
            local_path: "/var/lib/ironclad/local-path".into(),
            volume_trash_retention_s: 24 * 3600,
            log_dir: None,
            cgroup_root: "kubepods".into(),
            cgroup_driver: CgroupDriver::Auto,
            containerd_address: None,
            containerd_program: "containerd".into(),
            containerd_unit: None,
            cni: crate::host::cni::CniProvider::default(),
            pod_encryption: PodEncryption::default(),
            wireguard_dir: None,
            cni_bin_dir: "/usr/lib/cni".into(),
            cni_conf_dir: None,
        }
    }
}

impl daemon::Config for Config {
    fn validate(&mut self) -> anyhow::Result<()> {
        if self.pods_max == 0 {
            bail!("pods_max: must be at least 1");
        }

        if !self.local_path.is_absolute() {
            bail!(
                "local_path: must be an absolute path. To turn local volumes off, use cluster.disable"
            );
        }

        let low = self.image_gc_low_threshold_percent;
        let high = self.image_gc_high_threshold_percent;
        if high > 100 || low >= high {
            bail!(
                "image_gc_low_threshold_percent: {low} must be below \
                     image_gc_high_threshold_percent ({high}), which must be at most 100"
            );
        }

        let total = self.shutdown_grace_period_s;
        let critical = self.shutdown_grace_period_critical_pods_s;
        if critical > total {
            bail!(
                "shutdown_grace_period_critical_pods_s: {critical} must not exceed \
                     shutdown_grace_period_s ({total})"
            );
        }

        ensure_in_range("max_parallel_image_pulls", self.max_parallel_image_pulls, 1..=1000)?;
        ensure_in_range("max_parallel_pod_starts", self.max_parallel_pod_starts, 0..=1000)?;
        ensure_in_range("node_lease_duration_s", self.node_lease_duration_s, 4..=3600)?;
        ensure_in_range(
            "max_container_restart_period_s",
            self.max_container_restart_period_s,
            1..=300,
        )?;

        ensure!(
            self.container_log_max_size_mib > 0,
            "container_log_max_size_mib: must be at least 1"
        );

        ensure!(self.container_log_max_files > 1, "container_log_max_files: must be at least 2");
        ensure!(
            !self.cgroup_root.ends_with(".slice"),
            "cgroup_root: omit the `.slice` suffix; it is added automatically for the \
                 systemd cgroup driver"
        );

        self.resource_manager_config()?;
        registries::validate(&self.registries)?;
        self.http_proxy.validate()?;
        ensure!(
            self.containerd_address.is_none()
                || (self.registries.is_empty()
                    && self.http_proxy.url.is_empty()
                    && self.cgroup_driver == CgroupDriver::Auto),
            "cgroup_driver, registries and http_proxy apply only to the embedded containerd. \
             Configure the runtime at containerd_address instead"
        );

        self.allocatable_config()?;
        self.memory_qos()?;
        self.node_ips()?;

        for text in &self.taints {
            parse_taint(text)?;
        }

        Ok(())
    }

    fn check_files(&self) -> anyhow::Result<()> {
        self.tls.check("tls")?;

        // The agent waits for a serving certificate that is missing or being replaced.
        let client_ca = TlsFiles { ca: self.serving.ca.clone(), ..TlsFiles::default() };
        client_ca.check("serving")?;

        self.credential_providers()?;
        registries::check_files(&self.registries)
    }
}

fn parse_taint(text: &str) -> anyhow::Result<Taint> {
    let format_error = || format!("taints: {text:?} is not key=value:Effect");
    let (key_value, effect) = text.rsplit_once(':').with_context(format_error)?;
    if !matches!(effect, "NoSchedule" | "PreferNoSchedule" | "NoExecute") {
        bail!("taints: {text:?}: the effect must be NoSchedule, PreferNoSchedule or NoExecute");
    }

    let (key, value) = key_value.split_once('=').unwrap_or((key_value, ""));
    Ok(Taint {
        key: key.to_owned(),
        value: (!value.is_empty()).then(|| value.to_owned()),
        effect: effect.to_owned(),
        time_added: None,
    })
}

impl Config {
    /// Returns the node's IP addresses, primary first.
    fn node_ips(&self) -> anyhow::Result<Vec<IpAddr>> {
        if self.node_ip.is_empty() {
            return Ok(vec![default_source_address()]);
        }

        let ips = self.node_ip.to_vec();
        let same_family = matches!(ips[..], [a, b] if a.is_ipv4() == b.is_ipv4());
        if ips.len() > 2 || same_family {
            bail!("node_ip \"{}\": at most one address of each family", self.node_ip);
        }

        Ok(ips)
    }

    /// Returns the node name: `node_name`, or the lowercased hostname.
    #[must_use]
    pub fn name(&self) -> String {
        if let Some(name) = &self.node_name {
            return name.clone();
        }
        let hostname = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        hostname.trim().to_lowercase()
    }

    /// Returns the CPU, memory and topology manager settings. The hardware topology is filled in
    /// later.
    pub(crate) fn resource_manager_config(&self) -> anyhow::Result<ResourceTopology> {
        let static_cpu_policy = self.cpu_manager_policy == ManagerPolicy::Static;
        let reserved = self.reserved_cpus.0.clone();

        ensure!(
            !static_cpu_policy || !reserved.is_empty(),
            "reserved_cpus: at least one CPU must be reserved when cpu_manager_policy is \"static\""
        );

        Ok(ResourceTopology {
            reserved,
            static_cpu_policy,
            static_memory_policy: self.memory_manager_policy == ManagerPolicy::Static,
            policy: self.topology_manager_policy,
            pod_scope: self.topology_manager_scope == TopologyScope::Pod,
            ..ResourceTopology::default()
        })
    }

    /// Reads the configuration of the image credential providers.
    pub(crate) fn credential_providers(&self) -> Result<Vec<ProviderConfig>, ConfigFileError> {
        let Some(path) = &self.image_credential_provider_config else { return Ok(Vec::new()) };
        let file = ConfigFile::read("node-agent.image_credential_provider_config", path)?;
        ProviderConfig::load(&file, &self.image_credential_provider_bin_dir)
    }

    /// Returns the memory QoS settings.
    fn memory_qos(&self) -> anyhow::Result<MemoryQos> {
        let throttling = self.memory_throttling_factor;
        ensure!(
            (0.0..=1.0).contains(&throttling),
            "memory_throttling_factor: {throttling} is not between 0 and 1"
        );

        Ok(MemoryQos {
            throttling_factor: throttling,
            protect_requests: self.memory_reservation_policy
                == MemoryReservationPolicy::TieredReservation,
        })
    }

    /// Returns the settings of graceful node shutdown.
    pub(crate) fn shutdown_policy(&self) -> ShutdownPolicy {
        let total_seconds = self.shutdown_grace_period_s;
        let critical_seconds = match self.shutdown_grace_period_critical_pods_s {
            0 => total_seconds / 3,
            seconds => seconds,
        };
        ShutdownPolicy { total_seconds, critical_seconds, fails_pods: self.shutdown_fails_pods }
    }

    /// Parses the resource reservations and eviction thresholds.
    pub(crate) fn allocatable_config(&self) -> anyhow::Result<NodeAllocatableConfig> {
        NodeAllocatableConfig::parse(AllocatableSettings {
            system_reserved: &self.system_reserved,
            kube_reserved: &self.kube_reserved,
            reserved_cpus: &self.reserved_cpus.0,
            eviction_hard: &self.eviction_hard,
            eviction_soft: &self.eviction_soft,
            eviction_soft_grace_period_s: &self.eviction_soft_grace_period_s,
            eviction_max_pod_grace_period_s: self.eviction_max_pod_grace_period_s,
            eviction_pressure_transition_period_s: self.eviction_pressure_transition_period_s,
        })
    }

    /// Returns the directory of pod logs.
    #[must_use]
    pub fn pod_logs_dir(&self) -> String {
        let is_default_layout =
            self.data_dir == Self::default().data_dir && self.containerd_address.is_none();
        match &self.log_dir {
            // Keep using `logs` if it exists: containers started by an older version still write
            // there.
            None if is_default_layout && !self.data_dir.join("logs").exists() => {
                "/var/log/pods".to_owned()
            }
            None => self.data_dir.join("logs").display().to_string(),
            Some(configured) => configured.display().to_string(),
        }
    }

    /// Returns the directory in which device plugins register.
    #[must_use]
    pub fn device_plugins_path(&self) -> PathBuf {
        self.device_plugins_dir.clone().unwrap_or_else(|| self.data_dir.join("device-plugins"))
    }

    /// Returns the image garbage collection policy.
    pub(crate) fn image_gc_policy(&self) -> ImageGcPolicy {
        ImageGcPolicy {
            high_percent: self.image_gc_high_threshold_percent.into(),
            low_percent: self.image_gc_low_threshold_percent.into(),
            min_age: SignedDuration::from_secs(self.image_minimum_gc_age_s.into()),
            max_age: SignedDuration::from_secs(self.image_maximum_gc_age_s.into()),
        }
    }

    /// Returns the validated node settings.
    ///
    /// # Errors
    /// If a setting is invalid.
    pub fn settings(&self) -> anyhow::Result<NodeSettings> {
        Ok(NodeSettings {
            name: self.name(),
            ips: self.node_ips()?.iter().map(ToString::to_string).collect(),
            labels: self.labels.clone(),
            taints: self.taints.iter().map(|text| parse_taint(text)).collect::<Result<_, _>>()?,
            has_cloud_controller: self.cloud_provider == CloudProvider::External,
            provider_id: self.provider_id.clone(),
            max_restart_delay: Some(SignedDuration::from_secs(
                self.max_container_restart_period_s.into(),
            )),
            port: self.listen.port(),
            lease_duration: Duration::from_secs(self.node_lease_duration_s.into()),
            report_peers: self.report_peers,
            max_pods: i64::from(self.pods_max),
            swap_allowed: self.swap_behavior == SwapBehavior::LimitedSwap,
            allocatable_config: self.allocatable_config()?,
            memory_qos: self.memory_qos()?,
            pod_pids_limit: Some(i64::from(self.pod_pids_limit)).filter(|limit| *limit > 0),
            unsafe_sysctls: self.allowed_unsafe_sysctls.clone(),
            seccomp_default: self.seccomp_default,
            cluster_dns: self.cluster_dns.map(|ip| ip.to_string()).unwrap_or_default(),
            cluster_domain: self.cluster_domain.clone(),
            pod_encryption: self.pod_encryption,
            cgroup_root: self.cgroup_root.clone(),
            log_dir: self.pod_logs_dir(),
            data_dir: self.data_dir.clone(),
        })
    }
}

/// Returns the host's default source address. Connecting a UDP socket sends no packets.
fn default_source_address() -> IpAddr {
    let source_for = |(bind_address, target): (&str, &str)| {
        let socket = UdpSocket::bind(bind_address).ok()?;
        socket.connect(target).ok()?;
        socket.local_addr().ok().map(|address| address.ip())
    };
    ROUTE_PROBE_ADDRESSES.into_iter().find_map(source_for).unwrap_or(Ipv4Addr::LOCALHOST.into())
}

#[cfg(test)]
mod tests {
    use daemon::Config as _;

    use super::*;

    #[test]
    fn taints_are_checked() {
        let mut config = Config { taints: vec!["a=b:NoSchedule".into()], ..Config::default() };
        config.validate().unwrap();
        assert_eq!(config.settings().unwrap().taints[0].value.as_deref(), Some("b"));
        config.taints = vec!["a=b:Never".into()];
        assert!(config.validate().is_err());
    }

    #[test]
    fn node_ip_allows_one_address_per_family() {
        let ips = |text: &str| {
            let mut config = Config { node_ip: text.parse().unwrap(), ..Config::default() };
            config.validate().and_then(|()| config.settings()).map(|settings| settings.ips)
        };
        assert_eq!(ips("2001:db8::1, 192.0.2.1").unwrap(), ["2001:db8::1", "192.0.2.1"]);

        for bad in ["192.0.2.1,192.0.2.2", "192.0.2.1,::1,::2"] {
            assert!(ips(bad).unwrap_err().to_string().starts_with("node_ip"), "{bad}");
        }
    }

    #[test]
    fn static_cpu_policy_requires_reserved_cpus() {
        let mut config = Config { cpu_manager_policy: ManagerPolicy::Static, ..Config::default() };
        assert!(config.validate().unwrap_err().to_string().starts_with("reserved_cpus: "));
        config.reserved_cpus = CpuList([0, 2].into());
        config.validate().unwrap();

        let host = crate::host::machine_info::MachineInfo { cpus: 8, ..Default::default() };
        assert_eq!(config.settings().unwrap().allocatable_config.allocatable(&host)[0], 6000);
    }

    #[test]
    fn settings_keep_their_written_form() {
        let text = r#"
            listen = "localhost:10250"
            node_ip = "192.0.2.1,2001:db8::1"
            cluster_dns = ""
            cpu_manager_policy = "static"
            topology_manager_policy = "single-numa-node"
            topology_manager_scope = "pod"
            swap_behavior = "LimitedSwap"
            reserved_cpus = "0-1,4"
            memory_reservation_policy = "TieredReservation"
        "#;
        let config: Config = toml::from_str(text).unwrap();
        let written = toml::Table::try_from(&config).unwrap();

        for (key, value) in toml::from_str::<toml::Table>(text).unwrap() {
            assert_eq!(written[key.as_str()], value, "{key}");
        }
        toml::from_str::<Config>(&toml::to_string(&written).unwrap()).unwrap();
    }

    #[test]
    fn image_gc_low_threshold_must_be_below_high() {
        let mut config = Config { image_gc_low_threshold_percent: 90, ..Config::default() };
        assert!(config.validate().unwrap_err().to_string().contains("90 must be below"));
    }
}

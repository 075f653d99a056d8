//! Translates a pod spec into sandbox and container configuration for the runtime, including
//! security context and DNS.
//!
//! Upstream: `generatePodSandboxConfig` and `generateContainerConfig` in `pkg/kubelet/kuberuntime`.

use std::collections::BTreeMap;

use collect_btree::CollectBTree as _;
use component_helpers::dns_policy::PodDnsType;
use k8s_openapi::api::core::v1::{
    Container, Pod, PodSecurityContext, PodSpec, SeccompProfile, SecurityContext, VolumeMount,
};
use nix::sys::signal::Signal;
use sha2::{Digest, Sha256};

use super::limits::sandbox_metadata;
use super::node_info::NodeInfo;
use super::resources::{self, LinuxResources};
use super::{WaitingReason, host_network, name, namespace, uid};
use crate::host::machine_info::DnsSettings;

/// The maximum length of a pod's hostname.
const MAX_HOSTNAME_BYTES: usize = 63;

/// The configuration of a pod sandbox. Corresponds to CRI's `PodSandboxConfig`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SandboxSpec {
    /// Pod name.
    pub name: String,
    /// Pod namespace.
    pub namespace: String,
    /// Pod uid.
    pub uid: String,
    /// The number of earlier sandboxes of this pod.
    pub attempt: u32,
    /// The hostname inside the pod.
    pub hostname: String,
    /// Log directory.
    pub log_dir: String,
    /// The DNS settings. `None` uses the node's `resolv.conf`.
    pub dns: Option<DnsSettings>,
    /// The host port mappings.
    pub host_ports: Vec<HostPort>,
    /// Labels of the pod.
    pub labels: BTreeMap<String, String>,
    /// Annotations of the pod.
    pub annotations: BTreeMap<String, String>,
    /// The pod's cgroup.
    pub cgroup_parent: String,
    /// The sysctls to set.
    pub sysctls: BTreeMap<String, String>,
    /// Use the host's network namespace.
    pub host_network: bool,
    /// Use the host's PID namespace.
    pub host_pid: bool,
    /// Use the host's IPC namespace.
    pub host_ipc: bool,
    /// Share one PID namespace between the containers.
    pub share_pid: bool,
    /// The runtime handler, empty for the default.
    pub runtime_handler: String,
    /// The first host ID of the pod's user namespace mapping. `None` uses the host's user
    /// namespace.
    pub userns_base: Option<u32>,
    /// The security settings of the pause process.
    pub security: SecuritySettings,
}

/// A mapping from a host port to a container port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostPort {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The port in the pod.
    pub container_port: i32,
    /// The port on the node.
    pub host_port: i32,
    /// The node address to bind, or empty for all.
    pub host_ip: String,
}

/// The configuration of a container. Corresponds to CRI's `ContainerConfig`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ContainerRunSpec {
    /// The container name.
    pub name: String,
    /// The ID of the container whose PID namespace to join, for ephemeral containers.
    pub target_id: Option<String>,
    /// The number of earlier instances of this container.
    pub attempt: u32,
    /// The image's id on this node.
    pub image_id: String,
    /// Replaces the image's entry point.
    pub command: Vec<String>,
    /// Replaces the image's arguments.
    pub args: Vec<String>,
    /// The working directory.
    pub working_dir: String,
    /// The environment variables.
    pub env: Vec<(String, String)>,
    /// The mounts.
    pub mounts: Vec<Mount>,
    /// The host devices to expose.
    pub devices: Vec<Device>,
    /// The CDI device IDs, as `vendor.com/class=name`.
    pub cdi_devices: Vec<String>,
    /// The hash of the container spec, used to detect when the container must be replaced.
    pub spec_hash: String,
    /// The termination grace period in seconds.
    pub grace_period_seconds: i64,
    /// The stop signal, such as `SIGUSR1`. Empty for the image's default.
    pub stop_signal: String,
    /// Termination message file in the container.
    pub message_path: String,
    /// The `terminationMessagePolicy`.
    pub message_policy: String,
    /// Log file below the sandbox's log directory.
    pub log_path: String,
    /// Keep stdin open.
    pub stdin: bool,
    /// Close stdin after the first attach.
    pub stdin_once: bool,
    /// Allocate a TTY.
    pub tty: bool,
    /// The cgroup settings.
    pub limits: LinuxResources,
    /// The security settings.
    pub security: SecuritySettings,
}

/// The mount propagation mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Propagation {
    /// No propagation (`None`).
    #[default]
    Private,
    /// Host mounts appear in the container (`HostToContainer`).
    HostToContainer,
    /// Mounts propagate in both directions (`Bidirectional`).
    Bidirectional,
}

/// A mount of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mount {
    /// The source path on the host.
    pub host_path: String,
    /// The path in the container.
    pub container_path: String,
    /// Whether the mount is read-only.
    pub read_only: bool,
    /// Whether the source is a user's folder that the node must not write to for the pod either.
    pub is_protected: bool,
    /// Whether submounts are read-only as well.
    pub recursive: bool,
    /// Whether to apply the pod's SELinux label to the files.
    pub relabel: bool,
    /// The mount propagation mode.
    pub propagation: Propagation,
}

/// A host device exposed to a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Device {
    /// The device path on the host.
    pub host_path: String,
    /// The device path in the container.
    pub container_path: String,
    /// Any of `r`, `w` and `m`.
    pub permissions: String,
}

/// A seccomp or AppArmor profile.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ConfinementProfile {
    /// No profile.
    #[default]
    Unconfined,
    /// The runtime's default profile.
    RuntimeDefault,
    /// A profile on the node: a file path for seccomp, or a profile name for AppArmor.
    Localhost(String),
}

/// The effective security context of a container or sandbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecuritySettings {
    /// User id.
    pub user: Option<i64>,
    /// The user name, if the image specifies a name instead of a UID.
    pub user_name: String,
    /// Group id.
    pub group: Option<i64>,
    /// Supplemental group IDs.
    pub groups: Vec<i64>,
    /// Ignore the image's group memberships (`supplementalGroupsPolicy: Strict`).
    pub strict_groups: bool,
    /// Run in privileged mode.
    pub privileged: bool,
    /// Mount the root file system read-only.
    pub read_only_root: bool,
    /// Forbid privilege escalation (`no_new_privs`).
    pub no_new_privileges: bool,
    /// Capabilities to add.
    pub add_capabilities: Vec<String>,
    /// Capabilities to drop.
    pub drop_capabilities: Vec<String>,
    /// The seccomp profile.
    pub seccomp: ConfinementProfile,
    /// The AppArmor profile. `None` lets the runtime choose.
    pub apparmor: Option<ConfinementProfile>,
    /// The SELinux user, role, type and level. The runtime chooses those that are empty.
    pub selinux: Option<[String; 4]>,
    /// Paths to mask.
    pub masked_paths: Vec<String>,
    /// Paths to make read-only.
    pub read_only_paths: Vec<String>,
}

/// The paths hidden from a container, unless it is privileged or sets `procMount: Unmasked`.
const MASKED_PATHS: &[&str] = &[
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];
const READ_ONLY_PATHS: &[&str] =
    &["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// Returns the directory of a pod's logs below `root`.
#[must_use]
pub fn pod_log_dir(root: &str, pod: &Pod) -> String {
    format!("{root}/{}_{}_{}", namespace(pod), name(pod), uid(pod))
}

/// Hashes the container's name and image. The container is replaced when the hash changes.
#[must_use]
pub fn container_spec_hash(container: &Container) -> String {
    let image = container.image.as_deref().unwrap_or_default();
    let hash = Sha256::digest(format!("{}\n{image}", container.name));
    hex::encode(&hash[..8])
}

/// Returns the pod's termination grace period in seconds.
#[must_use]
pub fn termination_grace_seconds(spec: &PodSpec) -> i64 {
    spec.termination_grace_period_seconds.unwrap_or(30)
}

/// Returns the container's `lifecycle.stopSignal`, or an empty string for the image's default.
#[must_use]
pub fn stop_signal(container: &Container) -> &str {
    let lifecycle = container.lifecycle.as_ref();
    lifecycle.and_then(|lifecycle| lifecycle.stop_signal.as_deref()).unwrap_or_default()
}

/// Returns the number of a named signal, including `SIGRTMIN+n` and `SIGRTMAX-n`.
#[must_use]
pub fn signal_number(name: &str) -> Option<u32> {
    const SIGRTMIN: u32 = 34;
    const SIGRTMAX: u32 = 64;

    let alias = match name {
        "SIGCLD" => "SIGCHLD",
        "SIGIOT" => "SIGABRT",
        "SIGPOLL" => "SIGIO",
        name => name,
    };

    if let Some(rest) = alias.strip_prefix("SIGRTMIN") {
        return Some(SIGRTMIN.saturating_add(rest.trim_start_matches('+').parse().unwrap_or(0)));
    }

    if let Some(rest) = alias.strip_prefix("SIGRTMAX") {
        return Some(
            SIGRTMAX - rest.trim_start_matches('-').parse::<u32>().unwrap_or(0).min(SIGRTMAX),
        );
    }

    alias.parse::<Signal>().ok().and_then(|signal| u32::try_from(signal as i32).ok())
}

/// Returns the pod's hostname.
#[must_use]
pub fn hostname(pod: &Pod) -> String {
    let spec = pod.spec.as_ref();
    let configured =
        spec.and_then(|spec| spec.hostname_override.as_deref().or(spec.hostname.as_deref()));
    let text = configured.filter(|h| !h.is_empty()).unwrap_or(name(pod));
    let truncated = &text[..text.len().min(MAX_HOSTNAME_BYTES)];

    truncated.trim_end_matches(['-', '.']).to_owned()
}

/// Returns the FQDN of a pod that has a subdomain. A pod with `hostnameOverride` has none
/// (KEP-4762).
#[must_use]
pub fn fqdn(pod: &Pod, node: &NodeInfo) -> Option<String> {
    let spec = pod.spec.as_ref().filter(|spec| spec.hostname_override.is_none())?;
    let subdomain = spec.subdomain.as_deref().filter(|s| !s.is_empty())?;
    Some(format!("{}.{subdomain}.{}.svc.{}", hostname(pod), namespace(pod), node.cluster_domain))
}

/// Builds the sandbox configuration of a pod.
#[must_use]
pub fn sandbox_config(pod: &Pod, node: &NodeInfo, attempt: u32) -> SandboxSpec {
    let spec = pod.spec.clone().unwrap_or_default();
    let context = spec.security_context.clone().unwrap_or_default();
    let ports = spec.containers.iter().flat_map(|c| c.ports.iter().flatten());

    let host_ports =
        ports.filter(|p| p.host_port.is_some_and(|port| port != 0)).map(|p| HostPort {
            protocol: p.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
            container_port: p.container_port,
            host_port: p.host_port.unwrap_or_default(),
            host_ip: p.host_ip.clone().unwrap_or_default(),
        });

    let privileged = |c: &Container| c.security_context.as_ref()?.privileged;
    let use_fqdn = spec.set_hostname_as_fqdn.unwrap_or(false);
    SandboxSpec {
        name: name(pod).to_owned(),
        namespace: namespace(pod).to_owned(),
        uid: uid(pod).to_owned(),
        attempt,
        hostname: fqdn(pod, node).filter(|_| use_fqdn).unwrap_or_else(|| hostname(pod)),
        log_dir: pod_log_dir(&node.log_dir, pod),
        dns: Some(dns_settings(pod, &spec, node)),
        host_ports: if host_network(pod) { Vec::new() } else { host_ports.collect() },
        labels: sandbox_metadata(pod.metadata.labels.as_ref()),
        annotations: sandbox_metadata(pod.metadata.annotations.as_ref()),
        cgroup_parent: resources::pod_cgroup_path(&node.cgroup_root, &spec, uid(pod)),
        sysctls: context
            .sysctls
            .iter()
            .flatten()
            .map(|sysctl| (sysctl.name.clone(), sysctl.value.clone()))
            .collect_map(),
        host_network: host_network(pod),
        host_pid: spec.host_pid.unwrap_or(false),
        host_ipc: spec.host_ipc.unwrap_or(false),
        share_pid: spec.share_process_namespace.unwrap_or(false),
        runtime_handler: String::new(),
        userns_base: None,
        security: SecuritySettings {
            user: context.run_as_user,
            group: context.run_as_group,
            groups: supplemental_groups(&context),
            strict_groups: has_strict_groups_policy(Some(&context)),
            privileged: super::containers(&spec).any(|(_, c)| privileged(c) == Some(true)),
            selinux: context.se_linux_options.as_ref().map(selinux_label),
            seccomp: sandbox_seccomp(&spec, &context, node),
            ..SecuritySettings::default()
        },
    }
}

/// Returns whether `supplementalGroupsPolicy` is `Strict`.
#[must_use]
pub fn has_strict_groups_policy(context: Option<&PodSecurityContext>) -> bool {
    context.and_then(|c| c.supplemental_groups_policy.as_deref()) == Some("Strict")
}

fn supplemental_groups(context: &PodSecurityContext) -> Vec<i64> {
    let mut groups = context.supplemental_groups.clone().unwrap_or_default();
    groups.extend(context.fs_group);
    groups
}

/// Builds a pod's resolver settings from its `dnsPolicy` and `dnsConfig`.
fn dns_settings(pod: &Pod, spec: &PodSpec, node: &NodeInfo) -> DnsSettings {
    let mut dns = match PodDnsType::of(spec) {
        PodDnsType::None => DnsSettings::default(),
        PodDnsType::Cluster if !node.cluster_dns.is_empty() => {
            let domain = &node.cluster_domain;
            let mut searches = vec![
                format!("{}.svc.{domain}", namespace(pod)),
                format!("svc.{domain}"),
                domain.clone(),
            ];
            searches.extend(node.resolver.current().searches);

            let servers = vec![node.cluster_dns.clone()];
            DnsSettings { servers, searches, options: vec!["ndots:5".to_owned()] }
        }
        PodDnsType::Cluster | PodDnsType::Host => host_dns_settings(pod, node),
    };

    if let Some(dns_config) = &spec.dns_config {
        let append_unique = |list: &mut Vec<String>, additions: Option<&Vec<String>>| {
            for item in additions.into_iter().flatten() {
                if !list.contains(item) {
                    list.push(item.clone());
                }
            }
        };
        append_unique(&mut dns.servers, dns_config.nameservers.as_ref());
        append_unique(&mut dns.searches, dns_config.searches.as_ref());

        for option in dns_config.options.iter().flatten() {
            let Some(name) = &option.name else { continue };
            dns.options.retain(|o| o.split(':').next() != Some(name));
            dns.options.push(match option.value.as_ref().filter(|value| !value.is_empty()) {
                Some(value) => format!("{name}:{value}"),
                None => name.clone(),
            });
        }
    }

    // Resolvers ignore entries beyond these limits.
    dns.servers.truncate(3);
    dns.searches.truncate(32);
    dns
}

/// Returns the host's resolver settings as a pod can use them. A name server on the host's loopback
/// address, such as Pi-hole, is reached through the cluster DNS, which forwards to it.
fn host_dns_settings(pod: &Pod, node: &NodeInfo) -> DnsSettings {
    let mut dns = node.resolver.current();
    if host_network(pod) || node.cluster_dns.is_empty() {
        return dns;
    }

    for server in &mut dns.servers {
        if server.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback()) {
            server.clone_from(&node.cluster_dns);
        }
    }
    dns.servers.dedup();
    dns
}

/// Builds a container's configuration. The caller adds the environment, mounts and image.
///
/// # Errors
/// If `runAsNonRoot` is set and the container would run as root.
pub fn container_config(
    pod: &Pod,
    container: &Container,
    node: &NodeInfo,
    attempt: u32,
    image_user: &ImageUser,
) -> Result<ContainerRunSpec, WaitingReason> {
    let spec = pod.spec.clone().unwrap_or_default();
    Ok(ContainerRunSpec {
        name: container.name.clone(),
        attempt,
        working_dir: container.working_dir.clone().unwrap_or_default(),
        spec_hash: container_spec_hash(container),
        grace_period_seconds: termination_grace_seconds(&spec),
        stop_signal: well_known::annotations::STOP_SIGNAL
            .get(&pod.metadata)
            .unwrap_or(stop_signal(container).to_owned()),
        message_path: container
            .termination_message_path
            .clone()
            .unwrap_or_else(|| "/dev/termination-log".to_owned()),
        message_policy: container
            .termination_message_policy
            .clone()
            .unwrap_or_else(|| "File".to_owned()),
        log_path: format!("{}/{attempt}.log", container.name),
        stdin: container.stdin.unwrap_or(false),
        stdin_once: container.stdin_once.unwrap_or(false),
        tty: container.tty.unwrap_or(false),
        limits: LinuxResources {
            huge_pages: resources::huge_page_limits(&spec, container, &node.huge_page_sizes),
            ..resources::linux_resources(&spec, container, node)
        },
        security: effective_security(pod, &spec, container, image_user, node)?,
        ..ContainerRunSpec::default()
    })
}

/// The `USER` of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImageUser {
    /// A numeric user ID. 0 if the image names no user.
    Uid(i64),
    /// A user name, which only the image's `/etc/passwd` can resolve.
    Name(String),
}

/// A mount's `recursiveReadOnly` mode cannot be provided.
#[derive(Debug, thiserror::Error)]
#[error(
    "failed to resolve recursive read-only mode: volume {volume:?} requested recursive read-only \
     mode, but {conflict}"
)]
pub struct RecursiveReadOnlyError {
    volume: String,
    conflict: RecursiveReadOnlyConflict,
}

/// What prevents a recursive read-only mount.
#[derive(Debug, thiserror::Error)]
enum RecursiveReadOnlyConflict {
    #[error("it is not read-only")]
    NotReadOnly,
    #[error("it is not compatible with propagation {0:?}")]
    Propagation(String),
    #[error("it is not supported by the runtime")]
    Unsupported,
}

/// Resolves a mount's `recursiveReadOnly` mode.
///
/// # Errors
/// If the requested mode cannot be provided. The message matches the kubelet's.
pub fn resolve_recursive_read_only(
    mount: &VolumeMount,
    node: &NodeInfo,
) -> Result<bool, RecursiveReadOnlyError> {
    let mode = mount.recursive_read_only.as_deref().unwrap_or("Disabled");
    let propagation = mount.mount_propagation.as_deref().unwrap_or("None");
    let conflict = match mode {
        "Disabled" => return Ok(false),
        _ if mount.read_only != Some(true) => RecursiveReadOnlyConflict::NotReadOnly,
        _ if propagation != "None" => {
            RecursiveReadOnlyConflict::Propagation(propagation.to_owned())
        }
        "Enabled" if !node.recursive_read_only => RecursiveReadOnlyConflict::Unsupported,
        _ => return Ok(node.recursive_read_only),
    };

    Err(RecursiveReadOnlyError { volume: mount.name.clone(), conflict })
}

/// Merges the pod's and the container's security contexts. The container's fields win.
fn effective_security(
    pod: &Pod,
    spec: &PodSpec,
    container: &Container,
    image_user: &ImageUser,
    node: &NodeInfo,
) -> Result<SecuritySettings, WaitingReason> {
    let pod_context = spec.security_context.clone().unwrap_or_default();
    let container_context = container.security_context.clone().unwrap_or_default();
    let user = container_context.run_as_user.or(pod_context.run_as_user);

    let named_user = well_known::annotations::USER_NAME.get(&pod.metadata).map(ImageUser::Name);
    let image_user = named_user.as_ref().unwrap_or(image_user);

    let non_root =
        container_context.run_as_non_root.or(pod_context.run_as_non_root).unwrap_or(false);

    if non_root {
        verify_run_as_non_root(pod, container, user, image_user)?;
    }

    let privileged = container_context.privileged.unwrap_or(false);
    let capabilities = container_context.capabilities.clone().unwrap_or_default();
    let unmasked = privileged || container_context.proc_mount.as_deref() == Some("Unmasked");
    let paths = |list: &[&str]| {
        if unmasked { Vec::new() } else { list.iter().map(ToString::to_string).collect() }
    };
    let (user, user_name) = match (user, image_user) {
        (Some(uid), _) | (None, &ImageUser::Uid(uid)) => (Some(uid), String::new()),
        (None, ImageUser::Name(name)) => (None, name.clone()),
    };

    Ok(SecuritySettings {
        user,
        user_name,
        group: container_context.run_as_group.or(pod_context.run_as_group),
        groups: supplemental_groups(&pod_context),
        strict_groups: has_strict_groups_policy(Some(&pod_context)),
        privileged,
        read_only_root: container_context.read_only_root_filesystem.unwrap_or(false),
        no_new_privileges: container_context.allow_privilege_escalation == Some(false),
        add_capabilities: capabilities.add.unwrap_or_default(),
        drop_capabilities: capabilities.drop.unwrap_or_default(),
        seccomp: seccomp_profile(&container_context, &pod_context, node),
        apparmor: apparmor_profile(container_context.app_armor_profile.as_ref())
            .or_else(|| apparmor_from_annotation(pod, container))
            .or_else(|| apparmor_profile(pod_context.app_armor_profile.as_ref())),
        selinux: container_context
            .se_linux_options
            .as_ref()
            .or(pod_context.se_linux_options.as_ref())
            .map(selinux_label),
        masked_paths: paths(MASKED_PATHS),
        read_only_paths: paths(READ_ONLY_PATHS),
    })
}

fn verify_run_as_non_root(
    pod: &Pod,
    container: &Container,
    user: Option<i64>,
    image_user: &ImageUser,
) -> Result<(), WaitingReason> {
    let location = format!(
        "(pod: \"{}_{}({})\", container: {})",
        name(pod),
        namespace(pod),
        uid(pod),
        container.name
    );

    let message = match (user, image_user) {
        (Some(0), _) => {
            format!("container's runAsUser breaks non-root policy {location}")
        }
        (None, ImageUser::Uid(0)) => {
            format!("container has runAsNonRoot and image will run as root {location}")
        }
        // The runtime truncates the ID to 32 bits, which can make it 0 (CVE-2024-40635).
        (None, ImageUser::Uid(id)) if !(1..=i64::from(i32::MAX)).contains(id) => format!(
            "container has runAsNonRoot and image has an invalid user id ({id}). It must be \
             between 1 and {} {location}",
            i32::MAX
        ),
        (None, ImageUser::Name(name)) if !name.is_empty() => format!(
            "container has runAsNonRoot and image has non-numeric user ({name}), cannot verify \
             user is non-root {location}"
        ),
        _ => return Ok(()),
    };

    Err(WaitingReason { reason: "CreateContainerConfigError".to_owned(), message })
}

/// Returns the seccomp profile of the pause container.
///
/// The kubelet always uses `RuntimeDefault`, but compiling the filter doubles runc's init time for
/// a sandbox. It is skipped if no container has a profile and none can reach the pause process,
/// which takes no input.
fn sandbox_seccomp(
    spec: &PodSpec,
    pod_context: &PodSecurityContext,
    node: &NodeInfo,
) -> ConfinementProfile {
    let is_pause_reachable =
        spec.share_process_namespace == Some(true) || spec.host_pid == Some(true);
    let is_filtered = super::containers(spec).any(|(_, container)| {
        let container_context = container.security_context.clone().unwrap_or_default();
        seccomp_profile(&container_context, pod_context, node) != ConfinementProfile::Unconfined
    });

    if is_pause_reachable || is_filtered {
        ConfinementProfile::RuntimeDefault
    } else {
        ConfinementProfile::Unconfined
    }
}

/// Returns the container's seccomp profile, else the pod's, else the node's default.
fn seccomp_profile(
    container_context: &SecurityContext,
    pod_context: &PodSecurityContext,
    node: &NodeInfo,
) -> ConfinementProfile {
    let profile: Option<&SeccompProfile> =
        container_context.seccomp_profile.as_ref().or(pod_context.seccomp_profile.as_ref());
    match profile.map(|p| p.type_.as_str()) {
        Some("RuntimeDefault") => ConfinementProfile::RuntimeDefault,
        Some("Localhost") => {
            let file = profile.and_then(|p| p.localhost_profile.clone()).unwrap_or_default();
            ConfinementProfile::Localhost(format!("{}/{file}", node.seccomp_dir.display()))
        }
        None if node.seccomp_default => ConfinementProfile::RuntimeDefault,
        _ => ConfinementProfile::Unconfined,
    }
}

fn selinux_label(label: &k8s_openapi::api::core::v1::SELinuxOptions) -> [String; 4] {
    [&label.user, &label.role, &label.type_, &label.level]
        .map(|part| part.clone().unwrap_or_default())
}

/// Returns the profile from the deprecated AppArmor annotation, which many charts still use.
fn apparmor_from_annotation(pod: &Pod, container: &Container) -> Option<ConfinementProfile> {
    let key = format!("container.apparmor.security.beta.kubernetes.io/{}", container.name);
    match pod.metadata.annotations.as_ref()?.get(&key)?.as_str() {
        "unconfined" => Some(ConfinementProfile::Unconfined),
        "runtime/default" => Some(ConfinementProfile::RuntimeDefault),
        other => other
            .strip_prefix("localhost/")
            .map(|name| ConfinementProfile::Localhost(name.to_owned())),
    }
}

fn apparmor_profile(
    profile: Option<&k8s_openapi::api::core::v1::AppArmorProfile>,
) -> Option<ConfinementProfile> {
    let profile = profile?;
    Some(match profile.type_.as_str() {
        "RuntimeDefault" => ConfinementProfile::RuntimeDefault,
        "Localhost" => {
            ConfinementProfile::Localhost(profile.localhost_profile.clone().unwrap_or_default())
        }
        _ => ConfinementProfile::Unconfined,
    })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

    use super::*;

    fn pod(spec: PodSpec) -> Pod {
        let metadata = ObjectMeta {
            name: Some("web".into()),
            namespace: Some("ns".into()),
            uid: Some("u".into()),
            ..Default::default()
        };
        Pod { metadata, spec: Some(spec), ..Default::default() }
    }

    fn node() -> NodeInfo {
        NodeInfo {
            cluster_dns: "10.96.0.10".into(),
            cluster_domain: "cluster.local".into(),
            resolver: DnsSettings { servers: vec!["1.1.1.1".into()], ..DnsSettings::default() }
                .into(),
            ..NodeInfo::default()
        }
    }

    #[test]
    fn sandbox_gets_seccomp_profile_only_when_needed() {
        use serde_json::json;
        let filter = json!({"seccompProfile": {"type": "RuntimeDefault"}});
        for (spec, want) in [
            (json!({"containers": [{"name": "c"}]}), false),
            (json!({"containers": [{"name": "c", "securityContext": filter}]}), true),
            (json!({"containers": [{"name": "c"}], "securityContext": filter}), true),
            (json!({"containers": [], "shareProcessNamespace": true}), true),
            (json!({"containers": [], "hostPID": true}), true),
        ] {
            let pod = pod(client::json::from_value(spec.clone()).unwrap());
            let profile = sandbox_config(&pod, &NodeInfo::default(), 0).security.seccomp;
            assert_eq!(profile == ConfinementProfile::RuntimeDefault, want, "{spec}");
        }
    }

    #[test]
    fn seccomp_default_applies_only_without_a_profile() {
        use ConfinementProfile::{RuntimeDefault, Unconfined};
        use serde_json::json;

        let unconfined = json!({"seccompProfile": {"type": "Unconfined"}});
        for (seccomp_default, pod_context, container_context, want) in [
            (false, json!({}), json!({}), Unconfined),
            (true, json!({}), json!({}), RuntimeDefault),
            (true, unconfined.clone(), json!({}), Unconfined),
            (true, json!({}), unconfined.clone(), Unconfined),
        ] {
            let containers = json!([{"name": "c", "securityContext": container_context}]);
            let spec = json!({"securityContext": pod_context, "containers": containers});
            let spec: PodSpec = client::json::from_value(spec).unwrap();
            let pod = pod(spec.clone());
            let node = NodeInfo { seccomp_default, ..node() };

            let security =
                effective_security(&pod, &spec, &spec.containers[0], &ImageUser::Uid(0), &node);
            assert_eq!(security.unwrap().seccomp, want, "{spec:?}");
            assert_eq!(sandbox_config(&pod, &node, 0).security.seccomp, want, "{spec:?}");
        }
    }

    #[test]
    fn apparmor_proc_mount_and_strict_groups_are_configured() {
        let spec = serde_json::json!({
            "securityContext": {"appArmorProfile": {"type": "RuntimeDefault"}, "supplementalGroupsPolicy": "Strict"},
            "containers": [{"name": "plain"}, {"name": "own", "securityContext": {
                "procMount": "Unmasked", "appArmorProfile": {"type": "Localhost", "localhostProfile": "p"},
            }}],
        });

        let spec: PodSpec = client::json::from_value(spec).unwrap();
        let security_at = |at: usize| {
            effective_security(
                &pod(spec.clone()),
                &spec,
                &spec.containers[at],
                &ImageUser::Uid(0),
                &node(),
            )
        };
        let plain = security_at(0).unwrap();
        let custom = security_at(1).unwrap();

        assert_eq!(plain.apparmor, Some(ConfinementProfile::RuntimeDefault));
        assert_eq!(custom.apparmor, Some(ConfinementProfile::Localhost("p".into())));
        assert!(plain.strict_groups && !plain.masked_paths.is_empty());
        assert!(custom.masked_paths.is_empty() && custom.read_only_paths.is_empty());
    }

    #[test]
    fn default_dns_policy_replaces_loopback_name_servers() {
        let servers = ["127.0.0.1", "::1", "192.0.2.53"].map(String::from).to_vec();
        let resolver = DnsSettings { servers: servers.clone(), ..DnsSettings::default() }.into();
        let node = NodeInfo { resolver, ..node() };
        let servers_of = |host_network| {
            let spec =
                PodSpec { dns_policy: Some("Default".into()), host_network, ..Default::default() };
            sandbox_config(&pod(spec), &node, 0).dns.unwrap().servers
        };

        assert_eq!(servers_of(None), ["10.96.0.10", "192.0.2.53"]);
        assert_eq!(servers_of(Some(true)), servers);
    }

    #[test]
    fn cluster_first_dns_policy_uses_cluster_dns() {
        let dns = sandbox_config(&pod(PodSpec::default()), &node(), 0).dns.unwrap();
        assert_eq!(dns.servers, ["10.96.0.10"]);
        assert_eq!(dns.searches, ["ns.svc.cluster.local", "svc.cluster.local", "cluster.local"]);
        assert_eq!(dns.options, ["ndots:5"]);

        let host = PodSpec { host_network: Some(true), ..Default::default() };
        assert_eq!(sandbox_config(&pod(host), &node(), 0).dns.unwrap().servers, ["1.1.1.1"]);
    }

    #[test]
    fn signal_names_map_to_numbers() {
        for (name, number) in [
            ("SIGTERM", Some(15)),
            ("SIGUSR1", Some(10)),
            ("SIGCLD", Some(17)),
            ("SIGRTMIN", Some(34)),
            ("SIGRTMIN+3", Some(37)),
            ("SIGRTMAX-1", Some(63)),
            ("", None),
        ] {
            assert_eq!(signal_number(name), number, "{name}");
        }
    }

    #[test]
    fn run_as_non_root_rejects_root_image() {
        let context = SecurityContext { run_as_non_root: Some(true), ..Default::default() };
        let c =
            Container { name: "c".into(), security_context: Some(context), ..Default::default() };
        let pod = pod(PodSpec { containers: vec![c.clone()], ..Default::default() });
        let error = container_config(&pod, &c, &node(), 0, &ImageUser::Uid(0)).unwrap_err();

        assert_eq!(error.reason, "CreateContainerConfigError");
        assert_eq!(
            error.message,
            "container has runAsNonRoot and image will run as root (pod: \"web_ns(u)\", \
             container: c)"
        );

        for (id, is_allowed) in [(1000, true), (1 << 32, false), (-(1 << 32), false)] {
            let config = container_config(&pod, &c, &node(), 0, &ImageUser::Uid(id));
            assert_eq!(config.is_ok(), is_allowed, "{id}");
        }
    }
}

//! Pure conversions between CRI messages and the agent's own types.
//!
//! State that must survive an agent restart is stored in labels and annotations, using the
//! kubelet's keys where they exist.

use std::collections::HashMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::LinuxContainerUser;
use wire::cri;

use super::{ContainerStats, Image};
use crate::host::userns::IDS_PER_POD;
use crate::pod::resources::LinuxResources;
use crate::pod::runtime_config::{
    ConfinementProfile, ContainerRunSpec, ImageUser, Mount, Propagation, SandboxSpec,
    SecuritySettings,
};
use crate::pod::{RuntimeContainer, RuntimeState};

pub(super) const POD_NAME: &str = "io.kubernetes.pod.name";
pub(super) const POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
pub(super) const POD_UID: &str = "io.kubernetes.pod.uid";
const CONTAINER_NAME: &str = "io.kubernetes.container.name";
const HASH_ANNOTATION: &str = "io.kubernetes.container.hash";
const LIMITS_ANNOTATION: &str = "io.ironclad.container.limits";
const RESTART_COUNT_ANNOTATION: &str = "io.kubernetes.container.restartCount";
const GRACE_PERIOD_ANNOTATION: &str = "io.kubernetes.pod.terminationGracePeriod";
const STOP_SIGNAL_ANNOTATION: &str = "io.ironclad.container.stopSignal";
const MESSAGE_PATH_ANNOTATION: &str = "io.kubernetes.container.terminationMessagePath";
const MESSAGE_POLICY_ANNOTATION: &str = "io.kubernetes.container.terminationMessagePolicy";

/// Converts a CRI timestamp, in which 0 means unset.
pub(super) fn timestamp_from_nanos(nanoseconds: i64) -> Option<Timestamp> {
    let time = Timestamp::from_nanosecond(i128::from(nanoseconds)).ok();
    time.filter(|_| nanoseconds > 0)
}

pub(super) fn state_from_cri(state: cri::ContainerState) -> RuntimeState {
    match state {
        cri::ContainerState::ContainerCreated => RuntimeState::Created,
        cri::ContainerState::ContainerRunning => RuntimeState::Running,
        cri::ContainerState::ContainerExited => RuntimeState::Exited,
        cri::ContainerState::ContainerUnknown => RuntimeState::Unknown,
    }
}

pub(super) fn container_from_cri(status: cri::ContainerStatus) -> RuntimeContainer {
    // containerd fails a container whose start was cancelled, as by a crash of this agent. That is
    // no fault of the container, which must get another start even if it is never restarted.
    let was_interrupted = status.reason == "StartError"
        && status.message.contains("context canceled")
        && status.started_at <= 0;
    let state =
        if was_interrupted { RuntimeState::Created } else { state_from_cri(status.state()) };
    let annotation = |key: &str| status.annotations.get(key).cloned().unwrap_or_default();
    let message_path = annotation(MESSAGE_PATH_ANNOTATION);

    // The agent's mount comes after any user mount at the same path.
    let termination_file = status.mounts.iter().rfind(|m| m.container_path == message_path);
    let metadata = status.metadata.clone().unwrap_or_default();
    RuntimeContainer {
        is_removed: false,
        name: status.labels.get(CONTAINER_NAME).cloned().unwrap_or(metadata.name),
        sandbox_id: String::new(),
        attempt: annotation(RESTART_COUNT_ANNOTATION).parse().unwrap_or(metadata.attempt),
        state,
        created_at: timestamp_from_nanos(status.created_at).unwrap_or(Timestamp::UNIX_EPOCH),
        started_at: timestamp_from_nanos(status.started_at),
        finished_at: timestamp_from_nanos(status.finished_at),
        exit_code: status.exit_code,
        stop_reason: None,
        spec_hash: annotation(HASH_ANNOTATION),
        limits: annotation(LIMITS_ANNOTATION),
        grace_period_seconds: annotation(GRACE_PERIOD_ANNOTATION).parse().ok(),
        stop_signal: annotation(STOP_SIGNAL_ANNOTATION),
        termination_file: termination_file.map(|m| m.host_path.clone()).unwrap_or_default(),
        termination_policy: annotation(MESSAGE_POLICY_ANNOTATION),
        image: status.image.map(|image| image.image).unwrap_or_default(),
        image_id: status.image_ref,
        id: status.id,
        reason: status.reason,
        message: status.message,
        log_path: status.log_path,
        user: status.user.and_then(|user| user.linux).map(|user| LinuxContainerUser {
            uid: user.uid,
            gid: user.gid,
            supplemental_groups: Some(user.supplemental_groups),
        }),
    }
}

pub(super) fn image_from_cri(image: cri::Image) -> Image {
    Image {
        id: image.id,
        names: [image.repo_tags, image.repo_digests].concat(),
        bytes: image.size,
        user: match image.uid {
            Some(uid) => ImageUser::Uid(uid.value),
            None if image.username.is_empty() => ImageUser::Uid(0),
            None => ImageUser::Name(image.username),
        },
    }
}

pub(super) fn stats_from_cri(stats: cri::ContainerStats) -> ContainerStats {
    let (id, labels) = stats.attributes.map(|a| (a.id, a.labels)).unwrap_or_default();
    let label = |key: &str| labels.get(key).cloned().unwrap_or_default();
    let cpu = stats.cpu.unwrap_or_default();
    let memory = stats.memory.unwrap_or_default();
    let disk = stats.writable_layer.unwrap_or_default();

    ContainerStats {
        id,
        pod: label(POD_NAME),
        namespace: label(POD_NAMESPACE),
        uid: label(POD_UID),
        container: label(CONTAINER_NAME),
        timestamp_ns: cpu.timestamp,
        cpu_ns: cpu.usage_core_nano_seconds.map_or(0, |v| v.value),
        working_set_bytes: memory.working_set_bytes.map_or(0, |v| v.value),
        memory_bytes: memory.usage_bytes.map_or(0, |v| v.value),
        rss_bytes: memory.rss_bytes.map_or(0, |v| v.value),
        disk_bytes: disk.used_bytes.map_or(0, |v| v.value),
        inodes: disk.inodes_used.map_or(0, |v| v.value),
    }
}

fn int64_value(value: i64) -> cri::Int64Value {
    cri::Int64Value { value }
}

fn pod_labels(spec: &SandboxSpec) -> HashMap<String, String> {
    [(POD_NAME, &spec.name), (POD_NAMESPACE, &spec.namespace), (POD_UID, &spec.uid)]
        .map(|(key, value)| (key.to_owned(), value.clone()))
        .into()
}

fn namespace_options(spec: &SandboxSpec) -> cri::NamespaceOption {
    let node_or = |uses_host: bool, default_mode| {
        if uses_host { cri::NamespaceMode::Node } else { default_mode }
    };
    let pid = if spec.share_pid { cri::NamespaceMode::Pod } else { cri::NamespaceMode::Container };
    cri::NamespaceOption {
        network: node_or(spec.host_network, cri::NamespaceMode::Pod).into(),
        pid: node_or(spec.host_pid, pid).into(),
        ipc: node_or(spec.host_ipc, cri::NamespaceMode::Pod).into(),
        target_id: String::new(),
        userns_options: spec.userns_base.map(|_| cri::UserNamespace {
            mode: cri::NamespaceMode::Pod.into(),
            uids: id_mappings(spec),
            gids: id_mappings(spec),
        }),
    }
}

/// Returns the ID mapping of the pod's user namespace, or nothing if it uses the host's.
fn id_mappings(spec: &SandboxSpec) -> Vec<cri::IdMapping> {
    let mapping = |host_id| cri::IdMapping { host_id, container_id: 0, length: IDS_PER_POD };
    spec.userns_base.map(mapping).into_iter().collect()
}

fn groups_policy(security: &SecuritySettings) -> i32 {
    use cri::SupplementalGroupsPolicy::{Merge, Strict};
    if security.strict_groups { Strict } else { Merge }.into()
}

pub(super) fn to_cri_sandbox_config(spec: &SandboxSpec) -> cri::PodSandboxConfig {
    let mut labels: HashMap<String, String> = spec.labels.clone().into_iter().collect();
    labels.extend(pod_labels(spec));

    let security = cri::LinuxSandboxSecurityContext {
        namespace_options: Some(namespace_options(spec)),
        run_as_user: spec.security.user.map(int64_value),
        run_as_group: spec.security.user.and(spec.security.group).map(int64_value),
        supplemental_groups: spec.security.groups.clone(),
        privileged: spec.security.privileged,
        selinux_options: to_cri_selinux(&spec.security),
        seccomp: to_cri_profile(&spec.security.seccomp),
        supplemental_groups_policy: groups_policy(&spec.security),
        ..Default::default()
    };

    cri::PodSandboxConfig {
        metadata: Some(cri::PodSandboxMetadata {
            name: spec.name.clone(),
            uid: spec.uid.clone(),
            namespace: spec.namespace.clone(),
            attempt: spec.attempt,
        }),
        hostname: if spec.host_network { String::new() } else { spec.hostname.clone() },
        log_directory: spec.log_dir.clone(),
        dns_config: spec.dns.as_ref().map(|dns| cri::DnsConfig {
            servers: dns.servers.clone(),
            searches: dns.searches.clone(),
            options: dns.options.clone(),
        }),
        port_mappings: spec.host_ports.iter().map(to_cri_port_mapping).collect(),
        labels,
        annotations: spec.annotations.clone().into_iter().collect(),
        linux: Some(cri::LinuxPodSandboxConfig {
            cgroup_parent: spec.cgroup_parent.clone(),
            security_context: Some(security),
            sysctls: spec.sysctls.clone().into_iter().collect(),
            ..Default::default()
        }),
    }
}

fn to_cri_port_mapping(port: &crate::pod::runtime_config::HostPort) -> cri::PortMapping {
    let protocol = match port.protocol.as_str() {
        "UDP" => cri::Protocol::Udp,
        "SCTP" => cri::Protocol::Sctp,
        _ => cri::Protocol::Tcp,
    };

    cri::PortMapping {
        protocol: protocol.into(),
        container_port: port.container_port,
        host_port: port.host_port,
        host_ip: port.host_ip.clone(),
    }
}

fn to_cri_profile(profile: &ConfinementProfile) -> Option<cri::SecurityProfile> {
    use cri::security_profile::ProfileType;
    let (profile_type, file) = match profile {
        ConfinementProfile::Unconfined => (ProfileType::Unconfined, String::new()),
        ConfinementProfile::RuntimeDefault => (ProfileType::RuntimeDefault, String::new()),
        ConfinementProfile::Localhost(file) => (ProfileType::Localhost, file.clone()),
    };
    Some(cri::SecurityProfile { profile_type: profile_type.into(), localhost_ref: file })
}

pub(super) fn to_cri_resources(limits: &LinuxResources) -> cri::LinuxContainerResources {
    cri::LinuxContainerResources {
        cpu_period: limits.cpu_period_us,
        cpu_quota: limits.cpu_quota_us,
        cpu_shares: limits.cpu_shares,
        memory_limit_in_bytes: limits.memory_bytes,
        oom_score_adj: limits.oom_score_adj,
        cpuset_cpus: limits.cpus.clone(),
        cpuset_mems: limits.memory_nodes.clone(),
        hugepage_limits: limits
            .huge_pages
            .iter()
            .map(|(page_size, limit)| cri::HugepageLimit {
                page_size: page_size.clone(),
                limit: *limit,
            })
            .collect(),
        unified: limits
            .unified
            .iter()
            .map(|(file, bytes)| ((*file).to_owned(), bytes.to_string()))
            .collect(),
        ..Default::default()
    }
}

/// Converts a mount. With a user namespace it is ID-mapped, so that file ownership looks the same
/// as on the host.
fn to_cri_mount(mount: &Mount, sandbox: &SandboxSpec) -> cri::Mount {
    let propagation = match mount.propagation {
        Propagation::Private => cri::MountPropagation::PropagationPrivate,
        Propagation::HostToContainer => cri::MountPropagation::PropagationHostToContainer,
        Propagation::Bidirectional => cri::MountPropagation::PropagationBidirectional,
    };

    cri::Mount {
        container_path: mount.container_path.clone(),
        host_path: mount.host_path.clone(),
        readonly: mount.read_only,
        propagation: propagation.into(),
        uid_mappings: id_mappings(sandbox),
        gid_mappings: id_mappings(sandbox),
        selinux_relabel: mount.relabel,
    }
}

fn to_cri_selinux(security: &SecuritySettings) -> Option<cri::SeLinuxOption> {
    let [user, role, r#type, level] = security.selinux.clone()?;
    Some(cri::SeLinuxOption { user, role, r#type, level })
}

fn to_cri_security_context(
    spec: &ContainerRunSpec,
    sandbox: &SandboxSpec,
) -> cri::LinuxContainerSecurityContext {
    let security = &spec.security;
    cri::LinuxContainerSecurityContext {
        capabilities: Some(cri::Capability {
            add_capabilities: security.add_capabilities.clone(),
            drop_capabilities: security.drop_capabilities.clone(),
        }),
        privileged: security.privileged,
        namespace_options: Some(match &spec.target_id {
            Some(id) => cri::NamespaceOption {
                pid: cri::NamespaceMode::Target.into(),
                target_id: id.clone(),
                ..namespace_options(sandbox)
            },
            None => namespace_options(sandbox),
        }),
        run_as_user: security.user.map(int64_value),
        run_as_group: security
            .group
            .filter(|_| security.user.is_some() || !security.user_name.is_empty())
            .map(int64_value),
        selinux_options: to_cri_selinux(security),
        run_as_username: security.user_name.clone(),
        readonly_rootfs: security.read_only_root,
        supplemental_groups: security.groups.clone(),
        no_new_privs: security.no_new_privileges,
        masked_paths: security.masked_paths.clone(),
        readonly_paths: security.read_only_paths.clone(),
        seccomp: to_cri_profile(&security.seccomp),
        apparmor: security.apparmor.as_ref().and_then(to_cri_profile),
        supplemental_groups_policy: groups_policy(security),
    }
}

pub(super) fn to_cri_container_config(
    spec: &ContainerRunSpec,
    sandbox: &SandboxSpec,
) -> cri::ContainerConfig {
    let mut labels = pod_labels(sandbox);
    labels.insert(CONTAINER_NAME.to_owned(), spec.name.clone());

    let annotations = [
        (HASH_ANNOTATION, spec.spec_hash.clone()),
        (LIMITS_ANNOTATION, spec.limits.resize_key()),
        (RESTART_COUNT_ANNOTATION, spec.attempt.to_string()),
        (GRACE_PERIOD_ANNOTATION, spec.grace_period_seconds.to_string()),
        (STOP_SIGNAL_ANNOTATION, spec.stop_signal.clone()),
        (MESSAGE_PATH_ANNOTATION, spec.message_path.clone()),
        (MESSAGE_POLICY_ANNOTATION, spec.message_policy.clone()),
    ];

    cri::ContainerConfig {
        metadata: Some(cri::ContainerMetadata { name: spec.name.clone(), attempt: spec.attempt }),
        image: Some(cri::ImageSpec { image: spec.image_id.clone(), ..Default::default() }),
        command: spec.command.clone(),
        args: spec.args.clone(),
        working_dir: spec.working_dir.clone(),
        envs: spec
            .env
            .iter()
            .map(|(key, value)| cri::KeyValue { key: key.clone(), value: value.clone() })
            .collect(),
        mounts: spec.mounts.iter().map(|spec| to_cri_mount(spec, sandbox)).collect(),
        devices: spec
            .devices
            .iter()
            .map(|device| cri::Device {
                container_path: device.container_path.clone(),
                host_path: device.host_path.clone(),
                permissions: device.permissions.clone(),
            })
            .collect(),
        labels,
        annotations: annotations.map(|(key, value)| (key.to_owned(), value)).into(),
        log_path: spec.log_path.clone(),
        stdin: spec.stdin,
        stdin_once: spec.stdin_once,
        tty: spec.tty,
        linux: Some(cri::LinuxContainerConfig {
            resources: Some(to_cri_resources(&spec.limits)),
            security_context: Some(to_cri_security_context(spec, sandbox)),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_namespace_pod_gets_id_mapped_mounts() {
        let sandbox = SandboxSpec { userns_base: Some(2 * IDS_PER_POD), ..SandboxSpec::default() };
        let spec =
            ContainerRunSpec { mounts: vec![Mount::default()], ..ContainerRunSpec::default() };
        let ids =
            [cri::IdMapping { host_id: 2 * IDS_PER_POD, container_id: 0, length: IDS_PER_POD }];
        let config = to_cri_container_config(&spec, &sandbox);

        assert_eq!(
            (&*config.mounts[0].uid_mappings, &*config.mounts[0].gid_mappings),
            (&ids[..], &ids[..])
        );

        let context = config.linux.unwrap().security_context.unwrap();
        let users = context.namespace_options.unwrap().userns_options.unwrap();
        assert_eq!((users.mode(), &*users.uids), (cri::NamespaceMode::Pod, &ids[..]));

        let config = to_cri_container_config(&spec, &SandboxSpec::default());
        assert!(config.mounts[0].uid_mappings.is_empty());

        let context = config.linux.unwrap().security_context.unwrap();
        assert_eq!(context.namespace_options.unwrap().userns_options, None);
    }
}

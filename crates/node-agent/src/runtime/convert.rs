//! CRI's messages: what the agent wants as the runtime is told it, and what the runtime answers in the agent's own types.
//!
//! Pure. What the agent must find again after a restart is kept in labels and annotations, under the names the kubelet uses.

use std::collections::HashMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::LinuxContainerUser;
use wire::cri;

use super::{Image, Usage};
use crate::host::userns::COUNT;
use crate::pod::resources::Limits;
use crate::pod::runtime_config::{
    ContainerWish, Mount, Profile, Propagation, SandboxWish, Security,
};
use crate::pod::{Container, State};

pub(super) const POD_NAME: &str = "io.kubernetes.pod.name";
pub(super) const POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
pub(super) const POD_UID: &str = "io.kubernetes.pod.uid";
const CONTAINER_NAME: &str = "io.kubernetes.container.name";
const FINGERPRINT: &str = "io.kubernetes.container.hash";
const LIMITS: &str = "io.ironclad.container.limits";
const RESTARTS: &str = "io.kubernetes.container.restartCount";
const GRACE: &str = "io.kubernetes.pod.terminationGracePeriod";
const STOP_SIGNAL: &str = "io.ironclad.container.stopSignal";
const MESSAGE_PATH: &str = "io.kubernetes.container.terminationMessagePath";
const MESSAGE_POLICY: &str = "io.kubernetes.container.terminationMessagePolicy";

pub(super) fn time(nanoseconds: i64) -> Option<Timestamp> {
    let time = Timestamp::from_nanosecond(i128::from(nanoseconds)).ok();
    time.filter(|_| nanoseconds > 0)
}

pub(super) fn container(status: cri::ContainerStatus) -> Container {
    let state = match status.state() {
        cri::ContainerState::ContainerCreated => State::Created,
        cri::ContainerState::ContainerRunning => State::Running,
        cri::ContainerState::ContainerExited => State::Exited,
        cri::ContainerState::ContainerUnknown => State::Unknown,
    };
    let note = |key: &str| status.annotations.get(key).cloned().unwrap_or_default();
    let message_path = note(MESSAGE_PATH);
    // Ours comes after those that the pod has chosen.
    let termination_file = status.mounts.iter().rfind(|m| m.container_path == message_path);
    let metadata = status.metadata.clone().unwrap_or_default();
    Container {
        name: status.labels.get(CONTAINER_NAME).cloned().unwrap_or(metadata.name),
        sandbox_id: String::new(),
        attempt: note(RESTARTS).parse().unwrap_or(metadata.attempt),
        state,
        created_at: time(status.created_at).unwrap_or(Timestamp::UNIX_EPOCH),
        started_at: time(status.started_at),
        finished_at: time(status.finished_at),
        exit_code: status.exit_code,
        stopped_for: None,
        fingerprint: note(FINGERPRINT),
        limits: note(LIMITS),
        grace_s: note(GRACE).parse().ok(),
        stop_signal: note(STOP_SIGNAL),
        termination_file: termination_file.map(|m| m.host_path.clone()).unwrap_or_default(),
        termination_policy: note(MESSAGE_POLICY),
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

pub(super) fn image(image: cri::Image) -> Image {
    Image {
        id: image.id,
        names: [image.repo_tags, image.repo_digests].concat(),
        bytes: image.size,
        user: match image.uid {
            Some(uid) => Ok(uid.value),
            None if image.username.is_empty() => Ok(0),
            None => Err(image.username),
        },
    }
}

pub(super) fn usage(stats: cri::ContainerStats) -> Usage {
    let (id, labels) = stats.attributes.map(|a| (a.id, a.labels)).unwrap_or_default();
    let label = |key: &str| labels.get(key).cloned().unwrap_or_default();
    let (cpu, memory) = (stats.cpu.unwrap_or_default(), stats.memory.unwrap_or_default());
    let disk = stats.writable_layer.unwrap_or_default();
    Usage {
        id,
        pod: label(POD_NAME),
        namespace: label(POD_NAMESPACE),
        uid: label(POD_UID),
        container: label(CONTAINER_NAME),
        at_ns: cpu.timestamp,
        cpu_ns: cpu.usage_core_nano_seconds.map_or(0, |v| v.value),
        working_set_bytes: memory.working_set_bytes.map_or(0, |v| v.value),
        memory_bytes: memory.usage_bytes.map_or(0, |v| v.value),
        rss_bytes: memory.rss_bytes.map_or(0, |v| v.value),
        disk_bytes: disk.used_bytes.map_or(0, |v| v.value),
        inodes: disk.inodes_used.map_or(0, |v| v.value),
    }
}

fn int(value: i64) -> cri::Int64Value {
    cri::Int64Value { value }
}

fn pod_labels(wish: &SandboxWish) -> HashMap<String, String> {
    [(POD_NAME, &wish.name), (POD_NAMESPACE, &wish.namespace), (POD_UID, &wish.uid)]
        .map(|(key, value)| (key.to_owned(), value.clone()))
        .into()
}

fn namespaces(wish: &SandboxWish) -> cri::NamespaceOption {
    let node_or = |host: bool, other| if host { cri::NamespaceMode::Node } else { other };
    let pid = if wish.share_pid { cri::NamespaceMode::Pod } else { cri::NamespaceMode::Container };
    cri::NamespaceOption {
        network: node_or(wish.host_network, cri::NamespaceMode::Pod).into(),
        pid: node_or(wish.host_pid, pid).into(),
        ipc: node_or(wish.host_ipc, cri::NamespaceMode::Pod).into(),
        target_id: String::new(),
        userns_options: wish.users.map(|_| cri::UserNamespace {
            mode: cri::NamespaceMode::Pod.into(),
            uids: users(wish),
            gids: users(wish),
        }),
    }
}

/// Which of the node's users those of a pod are, where it has its own.
fn users(wish: &SandboxWish) -> Vec<cri::IdMapping> {
    let own = |host_id| cri::IdMapping { host_id, container_id: 0, length: COUNT };
    wish.users.map(own).into_iter().collect()
}

fn policy(security: &Security) -> i32 {
    use cri::SupplementalGroupsPolicy::{Merge, Strict};
    if security.strict_groups { Strict } else { Merge }.into()
}

pub(super) fn sandbox_config(wish: &SandboxWish) -> cri::PodSandboxConfig {
    let mut labels: HashMap<String, String> = wish.labels.clone().into_iter().collect();
    labels.extend(pod_labels(wish));
    let security = cri::LinuxSandboxSecurityContext {
        namespace_options: Some(namespaces(wish)),
        run_as_user: wish.security.user.map(int),
        run_as_group: wish.security.user.and(wish.security.group).map(int),
        supplemental_groups: wish.security.groups.clone(),
        privileged: wish.security.privileged,
        selinux_options: selinux(&wish.security),
        seccomp: profile(&wish.security.seccomp),
        supplemental_groups_policy: policy(&wish.security),
        ..Default::default()
    };
    cri::PodSandboxConfig {
        metadata: Some(cri::PodSandboxMetadata {
            name: wish.name.clone(),
            uid: wish.uid.clone(),
            namespace: wish.namespace.clone(),
            attempt: wish.attempt,
        }),
        hostname: if wish.host_network { String::new() } else { wish.hostname.clone() },
        log_directory: wish.log_dir.clone(),
        dns_config: wish.dns.as_ref().map(|dns| cri::DnsConfig {
            servers: dns.servers.clone(),
            searches: dns.searches.clone(),
            options: dns.options.clone(),
        }),
        port_mappings: wish.host_ports.iter().map(port).collect(),
        labels,
        annotations: wish.annotations.clone().into_iter().collect(),
        linux: Some(cri::LinuxPodSandboxConfig {
            cgroup_parent: wish.cgroup_parent.clone(),
            security_context: Some(security),
            sysctls: wish.sysctls.clone().into_iter().collect(),
            ..Default::default()
        }),
    }
}

fn port(port: &crate::pod::runtime_config::HostPort) -> cri::PortMapping {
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

fn profile(profile: &Profile) -> Option<cri::SecurityProfile> {
    use cri::security_profile::ProfileType;
    let (form, file) = match profile {
        Profile::Unconfined => (ProfileType::Unconfined, String::new()),
        Profile::RuntimeDefault => (ProfileType::RuntimeDefault, String::new()),
        Profile::Localhost(file) => (ProfileType::Localhost, file.clone()),
    };
    Some(cri::SecurityProfile { profile_type: form.into(), localhost_ref: file })
}

pub(super) fn limits(limits: &Limits) -> cri::LinuxContainerResources {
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

/// A mount in which files belong to the same users as on the node, whoever these are for the pod.
fn mount(mount: &Mount, of: &SandboxWish) -> cri::Mount {
    let propagation = match mount.propagation {
        Propagation::Private => cri::MountPropagation::PropagationPrivate,
        Propagation::FromHost => cri::MountPropagation::PropagationHostToContainer,
        Propagation::BothWays => cri::MountPropagation::PropagationBidirectional,
    };
    cri::Mount {
        container_path: mount.container_path.clone(),
        host_path: mount.host_path.clone(),
        readonly: mount.read_only,
        propagation: propagation.into(),
        uid_mappings: users(of),
        gid_mappings: users(of),
        selinux_relabel: mount.relabel,
    }
}

fn selinux(security: &Security) -> Option<cri::SeLinuxOption> {
    let [user, role, r#type, level] = security.selinux.clone()?;
    Some(cri::SeLinuxOption { user, role, r#type, level })
}

fn security(wish: &ContainerWish, of: &SandboxWish) -> cri::LinuxContainerSecurityContext {
    let security = &wish.security;
    cri::LinuxContainerSecurityContext {
        capabilities: Some(cri::Capability {
            add_capabilities: security.add_capabilities.clone(),
            drop_capabilities: security.drop_capabilities.clone(),
        }),
        privileged: security.privileged,
        namespace_options: Some(match &wish.target_id {
            Some(id) => cri::NamespaceOption {
                pid: cri::NamespaceMode::Target.into(),
                target_id: id.clone(),
                ..namespaces(of)
            },
            None => namespaces(of),
        }),
        run_as_user: security.user.map(int),
        run_as_group: security
            .group
            .filter(|_| security.user.is_some() || !security.user_name.is_empty())
            .map(int),
        selinux_options: selinux(security),
        run_as_username: security.user_name.clone(),
        readonly_rootfs: security.read_only_root,
        supplemental_groups: security.groups.clone(),
        no_new_privs: security.no_new_privileges,
        masked_paths: security.masked_paths.clone(),
        readonly_paths: security.read_only_paths.clone(),
        seccomp: profile(&security.seccomp),
        apparmor: security.apparmor.as_ref().and_then(profile),
        supplemental_groups_policy: policy(security),
    }
}

pub(super) fn container_config(wish: &ContainerWish, of: &SandboxWish) -> cri::ContainerConfig {
    let mut labels = pod_labels(of);
    labels.insert(CONTAINER_NAME.to_owned(), wish.name.clone());
    let annotations = [
        (FINGERPRINT, wish.fingerprint.clone()),
        (LIMITS, wish.limits.text()),
        (RESTARTS, wish.attempt.to_string()),
        (GRACE, wish.grace_s.to_string()),
        (STOP_SIGNAL, wish.stop_signal.clone()),
        (MESSAGE_PATH, wish.message_path.clone()),
        (MESSAGE_POLICY, wish.message_policy.clone()),
    ];
    cri::ContainerConfig {
        metadata: Some(cri::ContainerMetadata { name: wish.name.clone(), attempt: wish.attempt }),
        image: Some(cri::ImageSpec { image: wish.image_id.clone(), ..Default::default() }),
        command: wish.command.clone(),
        args: wish.args.clone(),
        working_dir: wish.working_dir.clone(),
        envs: wish
            .env
            .iter()
            .map(|(key, value)| cri::KeyValue { key: key.clone(), value: value.clone() })
            .collect(),
        mounts: wish.mounts.iter().map(|wish| mount(wish, of)).collect(),
        devices: wish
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
        log_path: wish.log_path.clone(),
        stdin: wish.stdin,
        stdin_once: wish.stdin_once,
        tty: wish.tty,
        linux: Some(cri::LinuxContainerConfig {
            resources: Some(limits(&wish.limits)),
            security_context: Some(security(wish, of)),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_with_users_of_its_own_sees_its_files_as_theirs() {
        let of = SandboxWish { users: Some(2 * COUNT), ..SandboxWish::default() };
        let wish = ContainerWish { mounts: vec![Mount::default()], ..ContainerWish::default() };
        let ids = [cri::IdMapping { host_id: 2 * COUNT, container_id: 0, length: COUNT }];
        let config = container_config(&wish, &of);
        assert_eq!(
            (&*config.mounts[0].uid_mappings, &*config.mounts[0].gid_mappings),
            (&ids[..], &ids[..])
        );
        let context = config.linux.unwrap().security_context.unwrap();
        let users = context.namespace_options.unwrap().userns_options.unwrap();
        assert_eq!((users.mode(), &*users.uids), (cri::NamespaceMode::Pod, &ids[..]));
        let config = container_config(&wish, &SandboxWish::default());
        assert!(config.mounts[0].uid_mappings.is_empty());
        let context = config.linux.unwrap().security_context.unwrap();
        assert_eq!(context.namespace_options.unwrap().userns_options, None);
    }
}

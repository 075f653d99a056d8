//! Parses the `ironclad.io` annotations that give a pod's containers Docker's behaviour.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::{Container, Pod, Volume};
use well_known::annotations::{
    DEVICES, FILL_FROM_IMAGE, Format, NETWORK_OF, NODE_NAMES, OWN_NAMES, PATIENT_STARTUP, RESTART,
    SECRET_ARGUMENTS, SELINUX_RELABEL, STOP_SIGNAL, ULIMITS, UserOption,
};

/// The most items in one annotation.
const MAX_ITEMS: usize = 128;
const MAX_HOST_NAME_BYTES: usize = 253;

/// Why an annotation cannot be applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OptionError {
    #[error("the annotation {option} must be {expected}")]
    Value { option: &'static str, expected: &'static str },
    #[error("the annotation {0} has more than {MAX_ITEMS} items")]
    TooManyItems(&'static str),
    #[error("\"{item:.200}\" in the annotation {option} must be {expected}")]
    Item { option: &'static str, item: String, expected: &'static str },
}

/// A resource of `setrlimit(2)` that a pod may set. The real-time ones could starve other pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UlimitResource {
    Core,
    Memlock,
    Nofile,
    Nproc,
    Stack,
}

/// A limit of a container's processes. `u64::MAX` is unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ulimit {
    pub(crate) resource: UlimitResource,
    pub(crate) soft: u64,
    pub(crate) hard: u64,
}

/// Who may use a mount's files under SELinux.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileLabel {
    /// All containers, as with Docker's `z`.
    Shared,
    /// Those of this pod, as with `Z`.
    Private,
}

/// The annotations that affect how one container is created.
#[derive(Debug)]
pub(crate) struct ContainerOptions {
    /// The mount paths of the volumes that get the image's files.
    pub(crate) fill_from_image: Vec<PathBuf>,
    /// The mount paths that become devices.
    pub(crate) devices: Vec<PathBuf>,
    /// The label for the files at each of these mount paths.
    pub(crate) file_labels: Vec<(PathBuf, FileLabel)>,
    pub(crate) ulimits: Vec<Ulimit>,
    /// See [`network_owner_labels`].
    pub(crate) network_of: BTreeMap<String, String>,
    own_names: Vec<String>,
    node_names: Vec<String>,
}

impl ContainerOptions {
    /// Also checks the annotations that take effect only after the container has started.
    pub(crate) fn parse(pod: &Pod, container: &Container) -> Result<Self, OptionError> {
        check_value(pod, &RESTART)?;
        check_value(pod, &PATIENT_STARTUP)?;
        check_value(pod, &SECRET_ARGUMENTS)?;
        if STOP_SIGNAL
            .get(&pod.metadata)
            .is_some_and(|name| super::runtime_config::signal_number(&name).is_none())
        {
            return Err(OptionError::Value {
                option: STOP_SIGNAL.name,
                expected: "a signal such as SIGINT",
            });
        }

        // A path that this container does not mount may be meant for another one.
        let mount_paths = |option, expected, is_allowed: fn(&Volume) -> bool| {
            parse_items(pod, option, expected, |item| {
                let path = Path::new(item);
                let is_valid =
                    path.is_absolute() && volumes_at(pod, container, path).all(is_allowed);
                is_valid.then(|| path.to_owned())
            })
        };

        Ok(Self {
            fill_from_image: mount_paths(
                &FILL_FROM_IMAGE,
                "the mount path of a PersistentVolumeClaim, or of an emptyDir on disk",
                can_be_filled,
            )?,
            devices: mount_paths(&DEVICES, "the mount path of a hostPath volume", |volume| {
                volume.host_path.is_some()
            })?,
            file_labels: parse_items(
                pod,
                &SELINUX_RELABEL,
                "PATH=shared or PATH=private",
                |item| match item.rsplit_once('=')? {
                    (path, "shared") => Some((path.into(), FileLabel::Shared)),
                    (path, "private") => Some((path.into(), FileLabel::Private)),
                    _ => None,
                },
            )?,
            ulimits: parse_items(
                pod,
                &ULIMITS,
                "NAME=SOFT:HARD for core, memlock, nofile, nproc or stack, with SOFT at most HARD",
                parse_ulimit,
            )?,
            network_of: network_owner_labels(pod)?,
            own_names: parse_items(pod, &OWN_NAMES, "a host name", parse_host_name)?,
            node_names: parse_items(pod, &NODE_NAMES, "a host name", parse_host_name)?,
        })
    }

    /// Returns the lines to add to `/etc/hosts`. A host-network pod has no `pod_ips`.
    pub(crate) fn hosts_entries(&self, pod_ips: &[String], node_ips: &[String]) -> String {
        let own_ips = if pod_ips.is_empty() { node_ips } else { pod_ips };

        let mut lines = String::new();
        for (names, ips) in [(&self.own_names, own_ips), (&self.node_names, node_ips)] {
            for name in names {
                lines.extend(ips.iter().map(|ip| format!("{ip}\t{name}\n")));
            }
        }
        lines
    }
}

/// Returns the labels of the pod whose network the containers join. Empty if they have their own.
pub(crate) fn network_owner_labels(pod: &Pod) -> Result<BTreeMap<String, String>, OptionError> {
    let labels = parse_items(pod, &NETWORK_OF, "KEY=VALUE", |item| {
        let (key, value) = item.split_once('=')?;
        (!key.is_empty()).then(|| (key.to_owned(), value.to_owned()))
    })?;

    // The other pod may be a VPN, which this one must never bypass.
    if NETWORK_OF.is_set(&pod.metadata) && (labels.is_empty() || super::host_network(pod)) {
        let expected = "at least one label, on a pod without hostNetwork";
        return Err(OptionError::Value { option: NETWORK_OF.name, expected });
    }
    Ok(labels.into_iter().collect_map())
}

fn check_value<T: Format>(pod: &Pod, option: &UserOption<T>) -> Result<(), OptionError> {
    if option.is_set(&pod.metadata) && option.get(&pod.metadata).is_none() {
        return Err(OptionError::Value { option: option.name, expected: T::EXPECTED });
    }
    Ok(())
}

fn parse_items<T>(
    pod: &Pod,
    option: &UserOption<Vec<String>>,
    expected: &'static str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<Vec<T>, OptionError> {
    let items = option.get(&pod.metadata).unwrap_or_default();
    if items.len() > MAX_ITEMS {
        return Err(OptionError::TooManyItems(option.name));
    }

    let parse_item = |item: String| {
        parse(&item).ok_or(OptionError::Item { option: option.name, item, expected })
    };
    items.into_iter().map(parse_item).collect()
}

/// Returns the volumes that a container mounts at `path`. `/a` and `/a/` can be two.
fn volumes_at<'a>(
    pod: &'a Pod,
    container: &'a Container,
    path: &'a Path,
) -> impl Iterator<Item = &'a Volume> {
    let mounts = container.volume_mounts.iter().flatten();
    let mounts = mounts.filter(move |mount| Path::new("/").join(&mount.mount_path) == path);

    mounts.filter_map(|mount| {
        pod.spec.as_ref()?.volumes.iter().flatten().find(|volume| volume.name == mount.name)
    })
}

fn can_be_filled(volume: &Volume) -> bool {
    match &volume.empty_dir {
        // Files in memory would be charged to the node agent instead of the pod.
        Some(empty_dir) => empty_dir.medium.as_deref().is_none_or(str::is_empty),
        None => volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some(),
    }
}

fn parse_host_name(name: &str) -> Option<String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (name.len() <= MAX_HOST_NAME_BYTES && name.bytes().all(is_allowed)).then(|| name.to_owned())
}

fn parse_ulimit(item: &str) -> Option<Ulimit> {
    let (name, values) = item.split_once('=')?;
    let resource = match name {
        "core" => UlimitResource::Core,
        "memlock" => UlimitResource::Memlock,
        "nofile" => UlimitResource::Nofile,
        "nproc" => UlimitResource::Nproc,
        "stack" => UlimitResource::Stack,
        _ => return None,
    };

    let number = |text: &str| if text == "-1" { Some(u64::MAX) } else { text.parse().ok() };
    let (soft, hard) = values.split_once(':')?;
    let limit = Ulimit { resource, soft: number(soft)?, hard: number(hard)? };
    (limit.soft <= limit.hard).then_some(limit)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn container_options_reject_invalid_values() {
        let too_many = "a,".repeat(MAX_ITEMS + 1);
        for (option, value, is_valid) in [
            (FILL_FROM_IMAGE.name, "/disk,/unmounted", true),
            (FILL_FROM_IMAGE.name, "/host", false),
            (FILL_FROM_IMAGE.name, "disk", false),
            (DEVICES.name, "/host", true),
            (DEVICES.name, "/disk", false),
            (ULIMITS.name, "nofile=1:2,memlock=-1:-1", true),
            (ULIMITS.name, "nofile=-1:2", false),
            (ULIMITS.name, "rtprio=1:1", false),
            (OWN_NAMES.name, "my_db.local", true),
            (OWN_NAMES.name, too_many.as_str(), false),
            (NODE_NAMES.name, "a\n192.0.2.1 b", false),
            (NETWORK_OF.name, "app=vpn", true),
            (NETWORK_OF.name, "", false),
            (RESTART.name, "sometimes", false),
        ] {
            let mounts =
                json!([{"name": "d", "mountPath": "/disk"}, {"name": "h", "mountPath": "host/"}]);
            let pod = json!({"metadata": {"annotations": {option: value}}, "spec": {
                "containers": [{"name": "c", "volumeMounts": mounts}],
                "volumes": [{"name": "d", "emptyDir": {}}, {"name": "h", "hostPath": {"path": "/"}}],
            }});
            let pod: Pod = serde_json::from_value(pod).unwrap();

            let options = ContainerOptions::parse(&pod, &pod.spec.as_ref().unwrap().containers[0]);
            assert_eq!(options.is_ok(), is_valid, "{option}: {value}");
        }
    }
}

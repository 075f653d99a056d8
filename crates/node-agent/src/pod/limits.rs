//! Limits on what one pod can make the node agent build.
//!
//! A small pod spec can describe gigabytes: a variable can reference others, and a volume can
//! project the same key many times. The agent checks these limits before it allocates, so an
//! oversized pod stays `Pending` with an event and affects nothing else.
//!
//! The pod is not marked `Failed`, because its controller would replace it in a tight loop.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, VolumeMount};
use nix::unistd::{SysconfVar, sysconf};

use super::containers;

/// Reason in the events and the status of a pod that exceeds a limit before its sandbox exists.
pub const POD_TOO_LARGE: &str = "PodTooLarge";

/// Most that `execve(2)` accepts for arguments and environment together, whatever the stack limit.
const EXEC_BYTES_MAX: usize = 6 << 20;

/// Arguments and environments of all containers of a pod. The runtime keeps them in memory.
const POD_EXEC_BYTES_MAX: usize = 32 << 20;

/// Pages in one argument or `NAME=value` string (the kernel's `MAX_ARG_STRLEN`).
const EXEC_STRING_PAGES_MAX: usize = 32;

/// Variables of one container. About as many fit into `execve(2)` with the default stack limit.
pub const VARIABLES_MAX: usize = 131_072;

/// What `$(VAR)` references may add to the command of an exec probe, which runs repeatedly.
pub const PROBE_EXPANSION_BYTES_MAX: usize = 256 << 10;

/// All distinct `fileKeyRef` files of one container.
pub const ENV_FILES_BYTES_MAX: usize = 16 << 20;

/// An expanded `subPathExpr` or a `terminationMessagePath` (the kernel's `PATH_MAX`).
pub const PATH_BYTES_MAX: usize = 4096;

/// Components of a `subPath`. The agent creates a directory for each.
pub const SUB_PATH_DEPTH_MAX: usize = 128;

/// Data in all distinct ConfigMaps and Secrets that a pod references.
pub const REFERENCED_BYTES_MAX: usize = 64 << 20;

/// Distinct ConfigMaps and Secrets that a pod references. Each costs a request and a watch.
pub const REFERENCED_OBJECTS_MAX: usize = 1024;

/// Data in the image pull secrets that are used for one pull.
pub const PULL_SECRETS_BYTES_MAX: usize = 8 << 20;

/// Labels that are passed to the runtime with a sandbox. The same limit applies to annotations.
const SANDBOX_METADATA_BYTES_MAX: usize = 32 << 10;

const CONTAINERS_MAX: usize = 1024;
const VOLUMES_MAX: usize = 1024;

/// `volumeMounts` of one container.
const VOLUME_MOUNTS_MAX: usize = 1024;

/// `subPath` mounts of a pod. Each is an entry in the host's mount table.
const SUB_PATH_MOUNTS_MAX: usize = 1024;

/// Projected service account tokens and trust bundles of a pod. Each costs a request.
const FETCHED_PROJECTIONS_MAX: usize = 256;

/// Directories that the agent creates in a pod's volumes as mount points for other volumes.
const NESTED_MOUNT_DIRECTORIES_MAX: usize = 8192;

/// A pod exceeds one of the limits in this module.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LimitError {
    /// The pod has too many of something.
    #[error("the pod has more than {limit} {what}")]
    Count {
        /// What was counted, in the plural.
        what: &'static str,
        /// The highest count that is accepted.
        limit: usize,
    },
    /// Something in the pod is too large.
    #[error("{what} would exceed the limit of {limit} bytes")]
    Size {
        /// What was measured.
        what: String,
        /// The largest size that is accepted, in bytes.
        limit: usize,
    },
}

impl LimitError {
    /// Returns the error for `what` being larger than `limit` bytes.
    pub fn size(what: impl Into<String>, limit: usize) -> Self {
        Self::Size { what: what.into(), limit }
    }
}

/// Why the node agent cannot set up what a pod references.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SetupError {
    /// The pod exceeds a limit.
    #[error(transparent)]
    TooLarge(#[from] LimitError),
    /// Any other failure, worded as the kubelet words it.
    #[error("{0}")]
    Failed(String),
}

impl From<String> for SetupError {
    fn from(message: String) -> Self {
        Self::Failed(message)
    }
}

/// Returns the longest argument or `NAME=value` string that `execve(2)` accepts, including its
/// terminating NUL.
#[must_use]
pub fn exec_string_bytes_max() -> usize {
    const USUAL_PAGE_BYTES: usize = 4096;

    let page_bytes = sysconf(SysconfVar::PAGE_SIZE).ok().flatten();
    let page_bytes = page_bytes.and_then(|bytes| usize::try_from(bytes).ok());
    EXEC_STRING_PAGES_MAX * page_bytes.unwrap_or(USUAL_PAGE_BYTES)
}

/// Returns how many bytes the environment, command and arguments of a container may take together.
///
/// Containers get equal shares of the pod's limit, so the result does not depend on the order in
/// which they start. Adding an ephemeral container does not reduce the share of the others.
#[must_use]
pub fn exec_bytes_max(pod: &Pod, container: &Container) -> usize {
    let Some(spec) = &pod.spec else { return EXEC_BYTES_MAX };

    let mut shares = containers(spec).count();
    let ephemeral = spec.ephemeral_containers.as_deref().unwrap_or_default();
    if ephemeral.iter().any(|other| other.name == container.name) {
        shares += ephemeral.len();
    }

    EXEC_BYTES_MAX.min(POD_EXEC_BYTES_MAX / shares.max(1))
}

/// Checks the limits that depend on the pod spec alone.
///
/// # Errors
/// Returns the first limit that the pod exceeds.
pub fn check_spec(spec: &PodSpec) -> Result<(), LimitError> {
    let volumes = spec.volumes.as_deref().unwrap_or_default();
    check_count(containers(spec).count(), CONTAINERS_MAX, "containers")?;
    check_count(volumes.len(), VOLUMES_MAX, "volumes")?;

    let fetched_projections = volumes
        .iter()
        .filter_map(|volume| volume.projected.as_ref()?.sources.as_ref())
        .flatten()
        .filter(|source| {
            source.service_account_token.is_some()
                || source.cluster_trust_bundle.is_some()
                || source.pod_certificate.is_some()
        });
    let what = "projected service account tokens and trust bundles";
    check_count(fetched_projections.count(), FETCHED_PROJECTIONS_MAX, what)?;

    let projected_volumes: BTreeSet<&str> = volumes
        .iter()
        .filter(|volume| crate::pod::is_projected(volume))
        .map(|volume| volume.name.as_str())
        .collect_set();
    let mut sub_paths = 0;
    let mut directories = 0;
    for (_, container) in containers(spec) {
        if container
            .termination_message_path
            .as_ref()
            .is_some_and(|path| path.len() > PATH_BYTES_MAX)
        {
            return Err(LimitError::size("a terminationMessagePath", PATH_BYTES_MAX));
        }

        let mounts = container.volume_mounts.as_deref().unwrap_or_default();
        check_count(mounts.len(), VOLUME_MOUNTS_MAX, "volume mounts in one container")?;

        sub_paths += mounts.iter().filter(|mount| has_sub_path(mount)).count();
        check_count(sub_paths, SUB_PATH_MOUNTS_MAX, "subPath mounts")?;

        for outer in mounts.iter().filter(|mount| projected_volumes.contains(mount.name.as_str())) {
            directories += nested_mount_directories(outer, mounts);
            let what = "directories for mounts inside other volumes";
            check_count(directories, NESTED_MOUNT_DIRECTORIES_MAX, what)?;
        }
    }
    Ok(())
}

/// Returns the labels or annotations to pass to the runtime, without the largest if needed.
///
/// The runtime returns them for all sandboxes of the node in one response, which containerd limits
/// to 16 MiB. A few dozen replicas with large annotations would make every listing fail.
#[must_use]
pub fn sandbox_metadata(entries: Option<&BTreeMap<String, String>>) -> BTreeMap<String, String> {
    let mut entries: Vec<_> = entries.into_iter().flatten().collect();
    entries.sort_by_key(|(key, value)| key.len() + value.len());

    let mut bytes = 0;
    let fitting = entries.into_iter().take_while(|(key, value)| {
        bytes += key.len() + value.len();
        bytes <= SANDBOX_METADATA_BYTES_MAX
    });
    fitting.map(|(key, value)| (key.clone(), value.clone())).collect_map()
}

/// Checks that `count` is at most `limit`. `what` names the counted things, in the plural.
///
/// # Errors
/// Returns [`LimitError::Count`] otherwise.
pub fn check_count(count: usize, limit: usize, what: &'static str) -> Result<(), LimitError> {
    if count > limit { Err(LimitError::Count { what, limit }) } else { Ok(()) }
}

fn has_sub_path(mount: &VolumeMount) -> bool {
    [&mount.sub_path, &mount.sub_path_expr].into_iter().flatten().any(|path| !path.is_empty())
}

/// Counts the directories on the way from `outer` to each of the `mounts` below it.
fn nested_mount_directories(outer: &VolumeMount, mounts: &[VolumeMount]) -> usize {
    mounts
        .iter()
        .filter_map(|inner| Path::new(&inner.mount_path).strip_prefix(&outer.mount_path).ok())
        .map(|path| path.components().count())
        .sum()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn many(count: usize, item: impl Fn(usize) -> Value) -> Value {
        (0..count).map(item).collect()
    }

    fn check(containers: Value, volumes: Value) -> Result<(), String> {
        let spec = json!({"containers": containers, "volumes": volumes});
        check_spec(&client::json::from_value(spec).unwrap()).map_err(|error| error.to_string())
    }

    #[test]
    fn spec_limits_reject_only_excessive_pods() {
        let volume = |n| json!({"name": format!("v{n}"), "configMap": {"name": "cm"}});
        let mount = |n| json!({"name": "v0", "mountPath": format!("/{n}"), "subPath": "key"});
        let nested = |n: usize| json!({"name": "v0", "mountPath": "/a".repeat(n + 1)});
        let container = |mounts: Value| json!({"name": "c", "volumeMounts": mounts});
        let token = |n| json!({"serviceAccountToken": {"path": format!("t{n}")}});
        let tokens = json!([{"name": "v0", "projected": {"sources": many(1000, token)}}]);

        assert_eq!(check(many(5, |_| container(many(100, mount))), many(100, volume)), Ok(()));

        for (containers, volumes, what) in [
            (many(2000, |_| container(json!([]))), json!([]), "containers"),
            (json!([]), many(2000, volume), "volumes"),
            (json!([]), tokens, "tokens"),
            (json!([container(many(2000, mount))]), many(1, volume), "volume mounts"),
            (many(20, |_| container(many(100, mount))), many(1, volume), "subPath mounts"),
            (json!([container(many(100, nested))]), many(1, volume), "directories"),
        ] {
            let error = check(containers, volumes).unwrap_err();
            assert!(error.contains(what), "{what}: {error}");
        }
    }

    #[test]
    fn largest_annotations_are_not_passed_to_the_runtime() {
        let annotations =
            [("large".to_owned(), "x".repeat(200_000)), ("small".to_owned(), "x".to_owned())]
                .into();

        assert!(sandbox_metadata(Some(&annotations)).keys().eq(["small"]));
    }
}

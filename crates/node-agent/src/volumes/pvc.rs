//! PersistentVolumeClaim volumes: resolves a claim to its PersistentVolume and a path on this node,
//! and applies `fsGroup`.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, lchown};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use client::Client;
use daemon::Backoff;
use k8s_openapi::api::core::v1::{Container, PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use nix::fcntl::OFlag;
use tokio::time::Instant;

use super::error::VolumeError;
use super::projected::VolumeContent;
use crate::pod::{containers, name, namespace, uid};

/// How long a pod's mounts wait, in total, for the status of claims that already name their volumes.
/// The pod's worker does nothing else meanwhile, not even stop the pod.
pub(super) const BIND_TIMEOUT: Duration = Duration::from_secs(5);
const INITIAL_BIND_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BIND_BACKOFF: Duration = Duration::from_secs(1);

/// Returns the name of the PVC behind a `persistentVolumeClaim` or generic ephemeral volume.
pub(super) fn claim_name(pod: &Pod, volume: &Volume) -> Option<String> {
    let explicit = volume.persistent_volume_claim.as_ref().map(|c| c.claim_name.clone());
    explicit.or_else(|| volume.ephemeral.as_ref().map(|_| format!("{}-{}", name(pod), volume.name)))
}

/// Returns whether the pod uses the claim read-only.
pub(super) fn is_read_only(volume: &Volume) -> bool {
    volume.persistent_volume_claim.as_ref().and_then(|c| c.read_only) == Some(true)
}

/// Returns whether a volume has `volumeMode: Block`.
pub(super) fn is_block(volume: &PersistentVolume) -> bool {
    let mode = volume.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref());
    mode == Some("Block")
}

/// Checks that block volumes are used only in `volumeDevices`, and file system volumes only in
/// `volumeMounts`.
///
/// # Errors
/// If a container uses the volume the wrong way.
pub(super) fn check_volume_mode(
    pod: &Pod,
    volume: &Volume,
    is_block: bool,
) -> Result<(), VolumeError> {
    let is_used_as_mount =
        |c: &Container| c.volume_mounts.iter().flatten().any(|m| m.name == volume.name);
    let is_used_as_device =
        |c: &Container| c.volume_devices.iter().flatten().any(|d| d.name == volume.name);
    let mut pod_containers = pod.spec.iter().flat_map(containers).map(|(_, container)| container);

    let (mode, field, mismatch) = if is_block {
        ("Block", "volumeMounts", pod_containers.any(is_used_as_mount))
    } else {
        ("Filesystem", "volumeDevices", pod_containers.any(is_used_as_device))
    };

    if !mismatch {
        return Ok(());
    }

    Err(VolumeError::VolumeModeMismatch { volume: volume.name.clone(), mode, field })
}

/// Fetches a claim and the volume that it is bound to.
///
/// # Errors
/// If the claim is not bound, or is an ephemeral claim that the pod does not own.
pub(super) async fn get_bound_volume(
    client: &Client,
    pod: &Pod,
    volume: &Volume,
    claim: &str,
    bind_deadline: Instant,
) -> Result<(PersistentVolumeClaim, PersistentVolume), VolumeError> {
    let pvc = wait_for_binding(client, namespace(pod), claim, bind_deadline).await?;

    if volume.ephemeral.is_some() {
        let mut owners = pvc.metadata.owner_references.iter().flatten();
        if !owners.any(|owner| owner.uid == uid(pod)) {
            return Err(VolumeError::ClaimNotOwned {
                claim: claim.to_owned(),
                pod: name(pod).to_owned(),
            });
        }
    }

    let ("Bound", Some(volume)) = (phase(&pvc), volume_name(&pvc)) else {
        return Err(VolumeError::ClaimNotBound(claim.to_owned()));
    };

    let volume = client.get::<PersistentVolume>("", volume).await?;
    Ok((pvc, volume))
}

/// Fetches a claim, and waits until `deadline` while it is pending but names a volume.
///
/// The scheduler binds a pod once the PersistentVolume controller has written the claim's spec, and
/// the controller writes the status next. A tenant can write the spec too, so only the status counts.
async fn wait_for_binding(
    client: &Client,
    namespace: &str,
    name: &str,
    deadline: Instant,
) -> Result<PersistentVolumeClaim, client::Error> {
    let mut backoff = Backoff::new(INITIAL_BIND_BACKOFF, MAX_BIND_BACKOFF);

    loop {
        let claim = client.get::<PersistentVolumeClaim>(namespace, name).await?;
        let is_binding = phase(&claim) == "Pending" && volume_name(&claim).is_some();
        if !is_binding || Instant::now() >= deadline {
            return Ok(claim);
        }
        tokio::time::sleep(backoff.delay()).await;
    }
}

fn phase(claim: &PersistentVolumeClaim) -> &str {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("Pending")
}

fn volume_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

/// Returns the host path of a `local` or `hostPath` PersistentVolume.
///
/// # Errors
/// If the volume has another type.
pub(super) fn local_source(
    volume: &PersistentVolume,
) -> Result<VolumeContent<'static>, VolumeError> {
    let spec = volume.spec.as_ref();

    if is_block(volume) {
        let local = spec.and_then(|s| s.local.as_ref());
        let local = local.ok_or(VolumeError::BlockUnsupported)?;

        return Ok(VolumeContent::HostPath {
            path: local.path.clone(),
            path_type: "BlockDevice".to_owned(),
        });
    }

    if let Some(local) = spec.and_then(|s| s.local.as_ref()) {
        return Ok(VolumeContent::Local { path: local.path.clone() });
    }

    if let Some(host) = spec.and_then(|s| s.host_path.as_ref()) {
        return Ok(VolumeContent::HostPath {
            path: host.path.clone(),
            path_type: host.type_.clone().unwrap_or_default(),
        });
    }

    Err(VolumeError::UnsupportedPersistentVolume)
}

/// Returns the directory of a local volume, if it exists.
pub(super) fn existing_local_dir(path: &str) -> io::Result<PathBuf> {
    let target = PathBuf::from(path);
    fs::metadata(&target)
        .map_err(|error| io::Error::new(error.kind(), format!("path {path:?}: {error}")))?;
    Ok(target)
}

/// Applies `fsGroup` to a volume. With `fsGroupChangePolicy: OnRootMismatch`, nothing is done if
/// the root already has the right group and mode.
pub(super) fn set_volume_ownership(target: &Path, group: u32, pod: &Pod) -> io::Result<()> {
    let context = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    let policy = context.and_then(|context| context.fs_group_change_policy.as_deref());
    let metadata = fs::metadata(target)?;
    let root_matches =
        metadata.gid() == group && metadata.mode() & GROUP_DIR_MODE == GROUP_DIR_MODE;

    if root_matches && policy == Some("OnRootMismatch") {
        Ok(())
    } else {
        set_ownership_recursive(&target.canonicalize()?, group, 0)
    }
}

/// The mode bits added to directories: group `rwx` and setgid.
const GROUP_DIR_MODE: u32 = 0o2070;
const MAX_DEPTH: usize = 256;

/// Applies the group recursively, children first, so that a matching root means the work is
/// complete.
///
/// Each file is accessed through a descriptor, because another pod could swap it for a symlink.
fn set_ownership_recursive(target: &Path, group: u32, depth: usize) -> io::Result<()> {
    if depth > MAX_DEPTH {
        return Err(io::Error::other(format!("directories are nested deeper than {MAX_DEPTH}")));
    }

    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let handle = fs::File::from(nix::fcntl::open(target, flags, nix::sys::stat::Mode::empty())?);
    let metadata = handle.metadata()?;

    if metadata.is_symlink() {
        return lchown(target, None, Some(group));
    }

    let target = &super::subpath::proc_fd_path(&handle);
    if metadata.is_dir() {
        for entry in fs::read_dir(target)? {
            match set_ownership_recursive(&entry?.path(), group, depth + 1) {
                // Another pod that uses the volume has just removed this file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => result?,
            }
        }
    }

    chown(target, None, Some(group))?;
    let group_bits = if metadata.is_dir() { GROUP_DIR_MODE } else { 0o060 };
    fs::set_permissions(target, fs::Permissions::from_mode(metadata.mode() | group_bits))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use testkit::fake_api::FakeApi;

    use super::*;

    fn put_claim(api: &FakeApi, phase: &str, volume_name: &str) {
        let claim = json!({
            "metadata": {"name": "data", "namespace": "shop"},
            "spec": {"volumeName": volume_name},
            "status": {"phase": phase},
        });
        api.put("", "persistentvolumeclaims", claim);
    }

    async fn resolve_claim(api: &FakeApi) -> Result<PersistentVolume, VolumeError> {
        api.put("", "persistentvolumes", json!({"metadata": {"name": "pv"}}));
        let client = Client::new(api.channel(), "node-agent");
        let pod = client::json::from_value(json!({"metadata": {"namespace": "shop"}})).unwrap();

        let deadline = Instant::now() + BIND_TIMEOUT;
        let (_, volume) =
            get_bound_volume(&client, &pod, &Volume::default(), "data", deadline).await?;
        Ok(volume)
    }

    #[tokio::test]
    async fn mount_waits_for_the_status_of_a_claim_that_is_being_bound() {
        let api = FakeApi::new();
        put_claim(&api, "Pending", "pv");

        let mut resolving = std::pin::pin!(resolve_claim(&api));
        let early = tokio::time::timeout(4 * INITIAL_BIND_BACKOFF, &mut resolving).await;
        assert!(early.is_err(), "{early:?}");

        put_claim(&api, "Bound", "pv");
        assert_eq!(resolving.await.unwrap().metadata.name.unwrap(), "pv");
    }

    #[tokio::test]
    async fn mount_fails_for_a_claim_that_does_not_become_bound() {
        for (phase, volume_name) in [("Pending", ""), ("Lost", "pv"), ("Pending", "pv")] {
            let api = FakeApi::new();
            put_claim(&api, phase, volume_name);

            let result = resolve_claim(&api).await;
            assert!(matches!(result, Err(VolumeError::ClaimNotBound(_))), "{phase}: {result:?}");
        }
    }

    #[test]
    fn local_and_host_path_volumes_resolve_to_paths() {
        let volume =
            |spec| -> PersistentVolume { client::json::from_value(json!({"spec": spec})).unwrap() };

        let local = local_source(&volume(json!({"local": {"path": "/x"}})));
        assert_eq!(local.unwrap(), VolumeContent::Local { path: "/x".into() });

        let host = local_source(&volume(json!({"hostPath": {"path": "/y"}})));
        assert_eq!(
            host.unwrap(),
            VolumeContent::HostPath { path: "/y".into(), path_type: String::new() }
        );

        assert!(
            local_source(&volume(json!({"iscsi": {"targetPortal": "p", "iqn": "i", "lun": 0}})))
                .is_err()
        );

        let disk =
            local_source(&volume(json!({"volumeMode": "Block", "local": {"path": "/dev/x"}})));
        assert_eq!(
            disk.unwrap(),
            VolumeContent::HostPath { path: "/dev/x".into(), path_type: "BlockDevice".into() }
        );
    }

    #[test]
    fn volume_mode_must_match_usage() {
        let container = json!({"name": "c", "volumeMounts": [{"name": "files", "mountPath": "/f"}],
            "volumeDevices": [{"name": "disk", "devicePath": "/dev/x"}]});
        let pod: Pod =
            client::json::from_value(json!({"spec": {"containers": [container]}})).unwrap();
        let volume = |name: &str| Volume { name: name.to_owned(), ..Volume::default() };

        check_volume_mode(&pod, &volume("files"), false).unwrap();
        check_volume_mode(&pod, &volume("disk"), true).unwrap();

        let mismatch = check_volume_mode(&pod, &volume("files"), true).unwrap_err().to_string();
        assert_eq!(mismatch, "volume files has volumeMode Block, but is specified in volumeMounts");

        let mismatch = check_volume_mode(&pod, &volume("disk"), false).unwrap_err().to_string();
        assert_eq!(
            mismatch,
            "volume disk has volumeMode Filesystem, but is specified in volumeDevices"
        );
    }

    #[test]
    fn fs_group_follows_change_policy() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();

        let group = fs::metadata(&file).unwrap().gid();
        let was_applied = |policy: &str| {
            let context = json!({"fsGroup": group, "fsGroupChangePolicy": policy});
            let pod = json!({"spec": {"containers": [], "securityContext": context}});
            fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
            set_volume_ownership(dir.path(), group, &client::json::from_value(pod).unwrap())
                .unwrap();
            fs::metadata(&file).unwrap().mode() & 0o777 == 0o660
        };
        assert!(was_applied("OnRootMismatch"));
        assert!(!was_applied("OnRootMismatch"));
        assert!(was_applied("Always"));
    }
}

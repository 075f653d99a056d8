//! Volumes behind claims: what the claim is bound to, as a path of this node.

use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, chown, lchown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use client::{Client, Error};
use k8s_openapi::api::core::v1::{Container, PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use nix::fcntl::OFlag;

use super::projected::Kind;
use crate::pod::{containers, name, namespace, uid};

/// Whose volumes are directories that the agent makes and removes.
pub(crate) const PROVISIONER: &str = "ironclad.io/local-path";
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

/// The claim that a volume stands for: one it names, or the one made for it.
pub(super) fn named(pod: &Pod, volume: &Volume) -> Option<String> {
    let named = volume.persistent_volume_claim.as_ref().map(|c| c.claim_name.clone());
    named.or_else(|| volume.ephemeral.as_ref().map(|_| format!("{}-{}", name(pod), volume.name)))
}

/// Whether a pod may only read what its claim gives it.
pub(super) fn is_read_only(volume: &Volume) -> bool {
    volume.persistent_volume_claim.as_ref().and_then(|c| c.read_only) == Some(true)
}

/// Whether a volume is a device, without a file system.
pub(super) fn is_block(volume: &PersistentVolume) -> bool {
    let mode = volume.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref());
    mode == Some("Block")
}

/// Checks that containers use a volume as what it is: a device, or files.
///
/// # Errors
/// Where one does not.
pub(super) fn fits(pod: &Pod, volume: &Volume, is_block: bool) -> Result<(), String> {
    let mounted = |c: &Container| c.volume_mounts.iter().flatten().any(|m| m.name == volume.name);
    let mapped = |c: &Container| c.volume_devices.iter().flatten().any(|d| d.name == volume.name);
    let mut all = pod.spec.iter().flat_map(containers).map(|(_, container)| container);
    let (mode, place, wrong) = if is_block {
        ("Block", "volumeMounts", all.any(mounted))
    } else {
        ("Filesystem", "volumeDevices", all.any(mapped))
    };
    if !wrong {
        return Ok(());
    }
    Err(format!("volume {} has volumeMode {mode}, but is specified in {place}", volume.name))
}

/// A claim, and the volume that it is bound to.
///
/// # Errors
/// When it is not bound, or not the pod's.
pub(super) async fn bound(
    client: &Client,
    pod: &Pod,
    volume: &Volume,
    claim: &str,
) -> Result<(PersistentVolumeClaim, PersistentVolume), String> {
    let said = |error: Error| error.to_string();
    let of_claim =
        client.get::<PersistentVolumeClaim>(namespace(pod), claim).await.map_err(said)?;
    if volume.ephemeral.is_some() {
        let mut owners = of_claim.metadata.owner_references.iter().flatten();
        if !owners.any(|owner| owner.uid == uid(pod)) {
            return Err(format!(
                "PVC {claim:?} was not created for pod {:?} (pod is not owner)",
                name(pod)
            ));
        }
    }
    let phase = of_claim.status.as_ref().and_then(|s| s.phase.as_deref());
    let volume = of_claim.spec.as_ref().and_then(|s| s.volume_name.clone());
    let volume = volume.filter(|name| !name.is_empty());
    let (Some("Bound"), Some(volume)) = (phase, volume) else {
        return Err(format!("PVC {claim:?} is not bound"));
    };
    let volume = client.get::<PersistentVolume>("", &volume).await.map_err(said)?;
    Ok((of_claim, volume))
}

/// The path of a volume.
///
/// # Errors
/// When this node does not offer such volumes.
pub(super) fn behind(volume: &PersistentVolume) -> Result<Kind<'static>, String> {
    let annotations = volume.metadata.annotations.as_ref();
    let by = annotations.and_then(|a| a.get(PROVISIONED_BY)).map(String::as_str);
    let spec = volume.spec.as_ref();
    if is_block(volume) {
        let local = spec.and_then(|s| s.local.as_ref());
        let local = local.ok_or("this kind of volume has no devices on this node")?;
        return Ok(Kind::Host { path: local.path.clone(), of: "BlockDevice".to_owned() });
    }
    if let Some(local) = spec.and_then(|s| s.local.as_ref()) {
        return Ok(Kind::Local { path: local.path.clone(), ours: by == Some(PROVISIONER) });
    }
    if let Some(host) = spec.and_then(|s| s.host_path.as_ref()) {
        return Ok(Kind::Host {
            path: host.path.clone(),
            of: host.type_.clone().unwrap_or_default(),
        });
    }
    Err("this kind of persistent volume is not offered by this node".to_owned())
}

/// A directory of this node as a volume; one of ours is made where it is missing.
pub(super) fn local(path: &str, ours: bool) -> io::Result<PathBuf> {
    let at = PathBuf::from(path);
    if ours && !at.exists() {
        // Users of the machine cannot find it.
        fs::DirBuilder::new().recursive(true).mode(0o711).create(&at)?;
        // Whoever the pod runs as may write.
        fs::set_permissions(&at, fs::Permissions::from_mode(0o777))?;
    }
    fs::metadata(&at)
        .map_err(|error| io::Error::new(error.kind(), format!("path {path:?}: {error}")))?;
    Ok(at)
}

/// Gives a volume's files to a pod's group. A pod with `fsGroupChangePolicy: OnRootMismatch` leaves them as they are where the
/// volume itself shows that they were given to it before.
pub(super) fn give(at: &Path, group: u32, pod: &Pod) -> io::Result<()> {
    let context = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    let policy = context.and_then(|context| context.fs_group_change_policy.as_deref());
    let found = fs::metadata(at)?;
    let given = found.gid() == group && found.mode() & FOR_GROUP == FOR_GROUP;
    if given && policy == Some("OnRootMismatch") {
        Ok(())
    } else {
        give_all(&at.canonicalize()?, group, 0)
    }
}

/// What a group may do with a directory that it has; what is made in it is the group's too.
const FOR_GROUP: u32 = 0o2070;
const DEPTH_MAX: usize = 256;

/// Gives `at` to a group after everything below it: only then is all done.
///
/// Each file is held while it is worked on, and reached by its descriptor: another pod could put a link in its place.
fn give_all(at: &Path, group: u32, depth: usize) -> io::Result<()> {
    if depth > DEPTH_MAX {
        return Err(io::Error::other(format!("directories are nested deeper than {DEPTH_MAX}")));
    }
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let held = fs::File::from(nix::fcntl::open(at, flags, nix::sys::stat::Mode::empty())?);
    let found = held.metadata()?;
    if found.is_symlink() {
        return lchown(at, None, Some(group));
    }
    let at = &super::subpath::path_of(&held);
    if found.is_dir() {
        for entry in fs::read_dir(at)? {
            match give_all(&entry?.path(), group, depth + 1) {
                // Another pod works with the volume, and removed it just now.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                given => given?,
            }
        }
    }
    chown(at, None, Some(group))?;
    let more = if found.is_dir() { FOR_GROUP } else { 0o060 };
    fs::set_permissions(at, fs::Permissions::from_mode(found.mode() | more))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_volume_is_a_path() {
        let volume = |spec| -> PersistentVolume {
            let by = json!({PROVISIONED_BY: PROVISIONER});
            serde_json::from_value(json!({"metadata": {"annotations": by}, "spec": spec})).unwrap()
        };
        let local = behind(&volume(json!({"local": {"path": "/x"}})));
        assert_eq!(local, Ok(Kind::Local { path: "/x".into(), ours: true }));
        let host = behind(&volume(json!({"hostPath": {"path": "/y"}})));
        assert_eq!(host, Ok(Kind::Host { path: "/y".into(), of: String::new() }));
        assert!(
            behind(&volume(json!({"iscsi": {"targetPortal": "p", "iqn": "i", "lun": 0}}))).is_err()
        );
        let disk = behind(&volume(json!({"volumeMode": "Block", "local": {"path": "/dev/x"}})));
        assert_eq!(disk, Ok(Kind::Host { path: "/dev/x".into(), of: "BlockDevice".into() }));
    }

    #[test]
    fn devices_are_not_mounted_and_files_are_no_device() {
        let container = json!({"name": "c", "volumeMounts": [{"name": "files", "mountPath": "/f"}],
            "volumeDevices": [{"name": "disk", "devicePath": "/dev/x"}]});
        let pod: Pod =
            serde_json::from_value(json!({"spec": {"containers": [container]}})).unwrap();
        let volume = |name: &str| Volume { name: name.to_owned(), ..Volume::default() };
        assert_eq!(fits(&pod, &volume("files"), false), Ok(()));
        assert_eq!(fits(&pod, &volume("disk"), true), Ok(()));
        let wrong = fits(&pod, &volume("files"), true).unwrap_err();
        assert_eq!(wrong, "volume files has volumeMode Block, but is specified in volumeMounts");
        let wrong = fits(&pod, &volume("disk"), false).unwrap_err();
        assert_eq!(
            wrong,
            "volume disk has volumeMode Filesystem, but is specified in volumeDevices"
        );
    }

    #[test]
    fn our_directories_are_made_and_those_of_others_must_be_there() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/pvc-1").display().to_string();
        assert!(local(&path, false).is_err());
        let made = local(&path, true).unwrap();
        assert_eq!(fs::metadata(made).unwrap().mode() & 0o777, 0o777);
    }

    #[test]
    fn files_are_given_to_a_group_again_unless_the_pod_says_that_the_first_time_is_enough() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        let group = fs::metadata(&file).unwrap().gid();
        let given = |policy: &str| {
            let context = json!({"fsGroup": group, "fsGroupChangePolicy": policy});
            let pod = json!({"spec": {"containers": [], "securityContext": context}});
            fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
            give(dir.path(), group, &serde_json::from_value(pod).unwrap()).unwrap();
            fs::metadata(&file).unwrap().mode() & 0o777 == 0o660
        };
        assert!(given("OnRootMismatch"));
        assert!(!given("OnRootMismatch"));
        assert!(given("Always"));
    }
}

//! Crashes over files that are missing, or that cannot be written.

use std::path::Path;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Volume};
use serde_json::json;

use crate::command;
use crate::finding::{Finding, Fix};
use crate::rules::pod::context::ContainerContext;
use crate::rules::pod::log::Line;
use crate::rules::pod::mounts::{Mount, Source, file_name};
use crate::rules::pod::{environment, mistakes};
use crate::rules::{claims, missing};
use crate::text;

/// Directories in which an empty volume hides nothing that a container needs.
const SCRATCH_DIRS: [&str; 6] = ["/tmp", "/run", "/var/run", "/var/tmp", "/var/cache", "/var/log"];

/// Maximum number of a pod's volumes that are searched for a file.
const MAX_VOLUMES: usize = 16;

/// Returns the path that an error is about, which may be relative to the working directory.
fn path_in(container: &ContainerContext, line: &Line) -> Option<String> {
    let quoted = text::between(line.text, " '", "'").or(text::between(line.text, "open ", ":"));
    let quoted = quoted.filter(|text| !text.contains(' ') && text.contains(['.', '/']));
    Some(container.absolute_path(quoted.or(line.path())?))
}

pub(super) fn read_only(container: &ContainerContext, line: &Line) -> Option<Finding> {
    if !line.has("read-only file system|erofs") {
        return None;
    }
    let pod = container.pod;
    let path = path_in(container, line).unwrap_or("a file".to_owned());

    if path.starts_with("/proc/sys") {
        let cause =
            format!("{container} cannot set the sysctl {path}, which is read-only in a pod.");
        let fix = pod.owner.edit("Set it in securityContext.sysctls, or on the node");
        return Some(pod.finding("MissingPrivilege", cause).fixes([fix]));
    }

    if let Some(mount) = container.mount_containing(&path) {
        let (reason, fix) = match Source::of(pod, mount.volume) {
            Some(source) => (
                format!("is a {}, and so always read-only", source.object.kind.kind),
                "Write elsewhere, or copy the files to an emptyDir in an init container",
            ),
            None => ("is mounted with readOnly".to_owned(), "Write elsewhere, or remove readOnly"),
        };
        let cause = format!("{container} cannot write to {path}, because {mount} {reason}.");
        return Some(pod.finding("ReadOnlyVolume", cause).fixes([pod.owner.edit(fix)]));
    }
    container
        .spec
        .security_context
        .as_ref()?
        .read_only_root_filesystem
        .filter(|is_read_only| *is_read_only)?;

    let cause =
        format!("{container} cannot write to {path}, because it has readOnlyRootFilesystem.");
    let other_fix = pod.owner.edit("Mount a volume where it writes, or remove that protection");
    let finding = pod.finding("ReadOnlyRootFilesystem", cause);
    Some(finding.fixes(mount_scratch_dir(container, &path)).fixes([other_fix]))
}

fn mount_scratch_dir(container: &ContainerContext, path: &str) -> Option<Fix> {
    let pod = container.pod;
    let root = SCRATCH_DIRS.iter().find(|dir| Path::new(path).starts_with(dir))?;

    // A volume higher up would hide the directory that the image has for the file.
    let parent =
        Path::new(path).parent().filter(|parent| parent.starts_with(root) && !path.contains(".."));
    let directory = parent.and_then(Path::to_str).filter(|_| *root != "/tmp").unwrap_or(root);

    let name = format!("writable-{}", pod.spec.volumes.as_ref().map_or(0, Vec::len));
    let mounts = json!({"volumeMounts": [{"name": name, "mountPath": directory}]});
    let mut spec = container.as_pod_spec(mounts);
    spec["volumes"] = json!([{"name": name, "emptyDir": {}}]);
    Some(pod.owner.patch(format!("Mount an emptyDir at {directory}"), &spec))
}

pub(super) fn no_space(container: &ContainerContext, line: &Line) -> Option<Finding> {
    if !line.has("no space left|enospc|disk quota exceeded|disk is full") {
        return None;
    }
    let pod = container.pod;

    if line.has("/dev/shm|shared memory") && container.mount_containing("/dev/shm").is_none() {
        let cause = format!("{container} has filled /dev/shm, which holds only 64Mi by default.");
        let mounts = json!({"volumeMounts": [{"name": "shm", "mountPath": "/dev/shm"}]});
        let mut spec = container.as_pod_spec(mounts);
        spec["volumes"] = json!([{"name": "shm", "emptyDir": {"medium": "Memory"}}]);
        let fix = pod.owner.patch("Mount an emptyDir with the medium Memory there", &spec);
        return Some(pod.finding("VolumeFull", cause).fixes([fix]));
    }

    let size_limit = |volume: &Volume| volume.empty_dir.clone()?.size_limit;
    let is_limited = |mount: &Mount| {
        size_limit(mount.volume).is_some() || claims::claim_of(pod.object, mount.volume).is_some()
    };
    let mount = match path_in(container, line) {
        Some(path) => container.mount_containing(&path),
        None => container.mounts().find(is_limited),
    }?;

    if let Some(limit) = size_limit(mount.volume) {
        let cause = format!("{container} has filled {mount}, whose sizeLimit is {}.", limit.0);
        let fix = pod.owner.raise_size_limit(&mount.volume.name);
        return Some(pod.finding("VolumeFull", cause).fixes([fix]));
    }

    let claim = pod.cluster.get(&claims::claim_of(pod.object, mount.volume)?).found()?;
    if let Some(finding) = claims::failed_expansion(&claim) {
        return Some(finding);
    }

    let size: String = claim.field(&["status", "capacity", "storage"]);
    let this = &claim.reference;
    let patch = json!({"spec": {"resources": {"requests": {"storage": "AMOUNT"}}}});
    let finding = Finding::new("VolumeFull", this, format!("{this}, which has {size}, is full."));
    Some(finding.fix("If its StorageClass allows it, expand it", command::patch(this, &patch)))
}

pub(super) fn unexpected_directory(container: &ContainerContext, line: &Line) -> Option<Finding> {
    let pod = container.pod;
    if line.has("lost+found") {
        let cause = format!("{container} needs an empty directory, and its volume has lost+found.");
        let fix = pod.owner.edit("Keep its data in a subdirectory of the volume");
        return Some(pod.finding("VolumeNotEmpty", cause).fixes([fix]));
    }
    if !line.has("is a directory|eisdir") {
        return None;
    }

    let path = path_in(container, line);
    let mut mounts = container.mounts().filter(|mount| match &path {
        Some(path) => Path::new(path) == Path::new(&mount.spec.mount_path),
        None => file_name(&mount.spec.mount_path).contains('.') || mount.spec.sub_path.is_some(),
    });

    mounts.find_map(|mount| {
        if mount.spec.sub_path.is_some() && Source::of(pod, mount.volume).is_some() {
            return mistakes::absent_sub_path(container, mount);
        }
        (path.is_some() || Source::of(pod, mount.volume).is_some())
            .then(|| mounted_as_directory(container, mount))
    })
}

fn mounted_as_directory(container: &ContainerContext, mount: Mount) -> Finding {
    let pod = container.pod;
    let path = &mount.spec.mount_path;
    let files =
        Source::of(pod, mount.volume).and_then(|source| source.files(pod)).unwrap_or_default();
    let key = files.keys().find(|key| files.len() == 1 || *key == file_name(path));

    let cause = format!(
        "{container} needs a file, but {mount} is a directory. Only subPath mounts a single file."
    );
    let fix = match key {
        Some(key) => container.patch(
            format!("Set subPath to {key:?}"),
            json!({"volumeMounts": [{"mountPath": path, "subPath": key}]}),
        ),
        None => pod.owner.edit("Set subPath to an existing file, or mount the parent directory"),
    };
    pod.finding("MountedAsDirectory", cause).fixes([fix])
}

pub(super) fn locked(container: &ContainerContext, line: &Line) -> Option<Finding> {
    let is_about_a_lock = line.has(" lock|.lock|/lock|flock|another instance|already running");
    is_about_a_lock.then(|| shared_claim(container))?
}

/// Reports that a ready pod uses one of the container's claims, and so may hold a lock in it.
fn shared_claim(container: &ContainerContext) -> Option<Finding> {
    let pod = container.pod;
    let mut others = pod.cluster.list::<Pod>(pod.object.namespace())?;
    others.retain(|other| other.reference != pod.object.reference && other.is_ready());

    let claims =
        container.mounts().filter_map(|mount| mount.volume.persistent_volume_claim.as_ref());
    claims.take(MAX_VOLUMES).find_map(|source| {
        let claim = pod.object.reference.sibling::<PersistentVolumeClaim>(&source.claim_name);
        let holder = others.iter().find(|other| claims::uses_claim(other, &claim))?;

        let cause =
            format!("{container} cannot lock its data, because another pod shares {claim}.");
        let finding = (pod.finding("VolumeLocked", cause))
            .status(format!("{} uses it too", holder.reference))
            .fixes([pod.owner.edit("Run one replica, with the strategy Recreate")])
            .advice("For several replicas, use a StatefulSet, which gives each its own claim");
        Some(finding)
    })
}

/// Finds a file that a volume lacks or hides, or that is mounted elsewhere.
pub(super) fn missing_file(container: &ContainerContext, line: &Line) -> Option<Finding> {
    if !line.has("no such file|not found|cannot find|enoent|does not exist|nonexistent dir") {
        return None;
    }

    let pod = container.pod;
    let path = path_in(container, line)?;
    let files = container.files();
    if files.contains_key(&path) {
        return None;
    }

    let finding = |problem: String, fix: &str| {
        let cause = format!("{container} does not find {path}, because {problem}.");
        pod.finding("FileNotInVolume", cause).fixes([pod.owner.edit(fix)])
    };
    let mount = container.mount_containing(&path);

    if let Some((other, file)) =
        files.iter().find(|(file_path, _)| file_name(file_path) == file_name(&path))
    {
        let problem = format!("{} is mounted at {other}", file.key);
        return Some(finding(problem, "Correct mountPath, or the path that the application reads"));
    }
    if let Some(problem) = misplaced_volume(container, &path) {
        return Some(finding(problem, "Correct the container's volumeMounts"));
    }

    let Some(mount) = mount else {
        let directory =
            container.spec.working_dir.as_ref().filter(|_| !line.text.contains(&path))?;
        let problem = format!("the relative path starts at its workingDir {directory}");
        return Some(finding(problem, "Correct workingDir, or use an absolute path"));
    };
    let Some(source) = Source::of(pod, mount.volume) else {
        let problem = format!("{mount} lacks it and hides the image's files");
        return Some(finding(problem, "Fill the volume first, or mount it elsewhere"));
    };

    let lookup = pod.cluster.get(&source.object);
    if lookup.is_missing() {
        let finding = missing::not_found(pod.cluster, &source.object);
        let finding = finding.spec(format!("It is optional, so {mount} is empty"));
        return Some(finding.fixes([missing::create(&source.object)]));
    }

    let keys = lookup.found().map(|object| environment::data(&object)).unwrap_or_default();
    let name = file_name(&path);
    let finding = match text::near_miss(name, keys.keys().map(String::as_str)) {
        Some(key) if key == name => finding(
            format!("the items or subPath of {mount} leave out or rename that key"),
            "Correct the volume's items or subPath",
        ),
        Some(key) => finding(
            format!("{} calls it {key:?}", source.object),
            "Rename the key, or correct the path",
        ),
        None => finding(
            format!("{mount} has only the keys of {} and hides the image's files", source.object),
            "Add the key, or mount only single files with subPath",
        ),
    };
    Some(finding.spec(format!("Its keys: {}", text::list(keys.keys()))))
}

/// Describes a volume that has the file, and that the container mounts elsewhere or not at all.
fn misplaced_volume(container: &ContainerContext, path: &str) -> Option<String> {
    let pod = container.pod;
    let own_mount = container.mount_containing(path);
    let placement =
        |volume: &Volume| match container.mounts().find(|mount| mount.spec.name == volume.name) {
            Some(mount) => format!("it mounts {mount}"),
            None => format!("its volumeMounts lack the volume {:?}", volume.name),
        };

    // Another container, such as an init container, may write the file.
    for other in pod.containers().filter(|other| other.spec.name != container.spec.name) {
        let name = &other.spec.name;
        let theirs = other.mount_containing(path).map(|mount| mount.volume);

        match (theirs, own_mount) {
            (Some(volume), own) if own.is_none_or(|own| own.volume.name != volume.name) => {
                return Some(format!("{}, while {name:?} has it at that path", placement(volume)));
            }
            (None, Some(own)) if other.command_words().any(|word| word.contains(path)) => {
                return Some(format!("{name:?} uses that path without mounting {own}"));
            }
            _ => {}
        }
    }

    let volumes = pod.spec.volumes.iter().flatten().take(MAX_VOLUMES);
    let mut unmounted =
        volumes.filter(|candidate| container.mounts().all(|m| m.spec.name != candidate.name));
    let has_file = |volume: &&Volume| {
        let files = Source::of(pod, volume).and_then(|source| source.files(pod));
        files.is_some_and(|files| files.keys().any(|key| file_name(key) == file_name(path)))
    };
    unmounted.find(has_file).map(placement)
}

/// Points to the ConfigMap or Secret of a file that an error names.
pub(super) fn named_configuration(container: &ContainerContext, line: &Line) -> Option<Fix> {
    let (path, file) =
        container.files().into_iter().find(|(file_path, _)| line.names(file_name(file_path)))?;
    let description = format!("Correct {path}, which is {}", file.key);
    Some(Fix::new(description, command::edit(&file.key.object)))
}

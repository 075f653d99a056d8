//! Crashes that concern the image's programs, and files that cannot be read or written.

use std::path::Path;

use k8s_openapi::api::core::v1::{ConfigMap, Node, Secret, Volume, VolumeMount};
use serde_json::json;

use super::{ContainerContext, Line};
use crate::finding::Finding;
use crate::object::ObjectRef;
use crate::text;

/// Directories whose contents a container needs, so that an empty volume must not hide them.
const SCRATCH_DIRS: [&str; 6] = ["/tmp", "/run", "/var/run", "/var/tmp", "/var/cache", "/var/log"];

impl Line<'_> {
    /// Returns the last absolute path. An earlier one is often the program that reports the error.
    fn path(&self) -> Option<&str> {
        self.words()
            .filter(|word| word.starts_with('/') && !word.starts_with("//") && word.len() > 1)
            .last()
    }
}

/// Returns the innermost mount at or above a path, and its volume.
pub(in crate::rules::pod) fn mount_containing<'a>(
    container: &ContainerContext<'a>,
    path: &str,
) -> Option<(&'a VolumeMount, &'a Volume)> {
    let mounts = container
        .spec
        .volume_mounts
        .iter()
        .flatten()
        .filter(|it| Path::new(path).starts_with(&it.mount_path));
    let mount = mounts.max_by_key(|mount| mount.mount_path.len())?;
    Some((mount, container.pod.spec.volumes.iter().flatten().find(|it| it.name == mount.name)?))
}

pub(super) fn wrong_architecture(container: &ContainerContext, line: Line) -> Option<Finding> {
    if !line.has_any(&["exec format error"]) {
        return None;
    }

    let pod = container.pod;
    let node = pod.cluster.get(&ObjectRef::new::<Node>("", pod.spec.node_name.as_deref()?)).found();
    let architecture =
        node.and_then(|node| node.metadata.labels.get("kubernetes.io/arch").cloned());
    let platform =
        architecture.map_or("the node's platform".to_owned(), |it| format!("linux/{it}"));

    let cause =
        format!("{container} cannot run its program, which is built for another CPU architecture.");
    let finding =
        pod.finding("WrongArchitecture", cause).advice(format!("Build the image for {platform}"));
    Some(finding.advice("If the program is a script, begin it with a line such as #!/bin/sh"))
}

/// The kernel reports a missing interpreter as if the program itself were missing.
pub(super) fn missing_interpreter(container: &ContainerContext, line: Line) -> Option<Finding> {
    let has_carriage_return =
        line.text.trim_end_matches('\r').contains('\r') || line.has_any(&["\\r'", "^m"]);
    let is_from_runtime = line.lowercase.starts_with("exec ") && line.has_any(&["no such file"]);
    let is_from_shell =
        has_carriage_return && line.has_any(&["not found", "no such file", "bad interpreter"]);
    if !is_from_runtime && !is_from_shell {
        return None;
    }

    let program = line.path().unwrap_or("its script");
    let is_script = is_from_shell || [".sh", ".py"].iter().any(|it| program.ends_with(it));
    let reason = if is_script {
        "has Windows line ends (CRLF), or names an interpreter that the image lacks"
    } else {
        "needs an interpreter or a C library that the image lacks, or is a script with Windows line ends (CRLF)"
    };

    let finding = container.pod.finding(
        "InterpreterNotFound",
        format!("{container} cannot run {program}, which {reason}."),
    );
    Some(finding.advice("Convert scripts to LF line ends, and build the image again").advice("Use a base image that has the interpreter, or the C library that the program was built with"))
}

pub(super) fn read_only(container: &ContainerContext, line: Line) -> Option<Finding> {
    if !line.has_any(&["read-only file system"]) {
        return None;
    }
    let pod = container.pod;
    let path = line.path().unwrap_or("a file");

    if let Some((mount, _)) = mount_containing(container, path) {
        let cause = format!(
            "{container} cannot write to {path}, because the volume {:?} at {} is read-only.",
            mount.name, mount.mount_path
        );
        let fix = pod
            .owner
            .edit("Write elsewhere, or remove readOnly. A ConfigMap or Secret is always read-only");
        return Some(pod.finding("ReadOnlyVolume", cause).fixes([fix]));
    }
    container.spec.security_context.as_ref()?.read_only_root_filesystem.filter(|it| *it)?;

    let cause =
        format!("{container} cannot write to {path}, because it has readOnlyRootFilesystem.");
    let scratch_dir = SCRATCH_DIRS.iter().find(|dir| Path::new(path).starts_with(dir));
    let mount_fix = scratch_dir.map(|dir| {
        let name = format!("writable{}", dir.replace('/', "-"));
        let mounts = json!({"volumeMounts": [{"name": name, "mountPath": dir}]});
        let mut spec = container.as_pod_spec(mounts);
        spec["volumes"] = json!([{"name": name, "emptyDir": {}}]);
        pod.owner.patch(format!("Mount an emptyDir at {dir}"), &spec)
    });

    let other_fix = pod.owner.edit("Mount a volume where it writes, or remove that protection");
    Some(pod.finding("ReadOnlyRootFilesystem", cause).fixes(mount_fix).fixes([other_fix]))
}

pub(super) fn permission_denied(container: &ContainerContext, line: Line) -> Option<Finding> {
    let path = line.path().filter(|_| line.has_any(&["permission denied"]))?;
    let pod = container.pod;
    let user =
        container.run_as_user().map_or("the image's user".to_owned(), |id| format!("user {id}"));

    let finding = match mount_containing(container, path) {
        Some((mount, _)) => {
            let cause = format!(
                "{container} runs as {user}, who has no permission for {path} in the volume {:?}.",
                mount.name
            );
            let fix = pod.owner.edit("Set securityContext.fsGroup, or the volume's defaultMode");
            pod.finding("FilePermissionDenied", cause).fixes([fix])
        }
        None => {
            let cause = format!(
                "{container} runs as {user}, who has no permission for {path} in its image."
            );
            let fix = pod.owner.edit("Mount a volume there, or set runAsUser to the file's owner");
            pod.finding("FilePermissionDenied", cause)
                .advice("Change the file's owner or mode in the image")
                .fixes([fix])
        }
    };
    Some(finding)
}

/// Finds a file that a volume lacks or hides.
pub(super) fn missing_file(container: &ContainerContext, line: Line) -> Option<Finding> {
    let path = line
        .path()
        .filter(|_| line.has_any(&["no such file", "not found", "cannot find", "enoent"]))?;
    let pod = container.pod;
    let (mount, volume) = mount_containing(container, path)?;

    let this = &pod.object.reference;
    let secret = volume
        .secret
        .as_ref()
        .and_then(|it| Some(this.sibling::<Secret>(it.secret_name.as_ref()?)));
    let source =
        volume.config_map.as_ref().map(|it| this.sibling::<ConfigMap>(&it.name)).or(secret);
    let data = source.as_ref().and_then(|it| pod.cluster.get(it).found());
    let keys: crate::object::Labels = data.map(|it| it.field(&["data"])).unwrap_or_default();

    let cause = format!(
        "{container} does not find {path}, because the volume {:?} at {} lacks it and hides the image's files.",
        mount.name, mount.mount_path
    );
    let mut finding = pod.finding("FileNotInVolume", cause);
    if let Some(source) = source.filter(|_| !keys.is_empty()) {
        finding = finding.spec(format!("{source} has the keys {}", text::list(keys.keys())));
    }

    let name = path.rsplit('/').next().unwrap_or(path);
    if let Some(key) = text::near_miss(name, keys.keys().map(String::as_str)) {
        finding = finding
            .advice(format!("Did you mean {key:?}? If so, rename that key or change the path"));
    }
    Some(finding.fixes([
        pod.owner.edit("Add the file to the volume, or mount only single files with subPath"),
    ]))
}

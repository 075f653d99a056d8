//! Crashes of a container that lacks a file permission, a capability, or access to the API.

use k8s_openapi::api::core::v1::ServiceAccount;
use serde_json::json;

use super::program;
use crate::finding::Finding;
use crate::rules::pod::context::ContainerContext;
use crate::rules::pod::log::Line;
use crate::rules::pod::mounts::Source;
use crate::rules::rbac;
use crate::text;

const TOKEN_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The group that is suggested as `fsGroup` if the spec names no user. Any group works.
const FALLBACK_GROUP: i64 = 65534;

/// Words of an error, and the capability that the operation needs.
const CAPABILITIES: [(&str, &str); 9] = [
    ("chown|ownership", "CHOWN"),
    ("setgid|setuid|setgroups|set groups|setresuid|switching to", "SETUID and SETGID"),
    ("rtnetlink|iptables|nft|sioc|/dev/net/tun|ip: ", "NET_ADMIN"),
    ("ping|raw socket", "NET_RAW"),
    ("chroot|change root", "SYS_CHROOT"),
    ("mount|unshare|sethostname", "SYS_ADMIN"),
    ("mlock|lock memory", "IPC_LOCK"),
    ("setpriority|nice", "SYS_NICE"),
    ("chmod|changing permissions", "FOWNER"),
];

fn user(container: &ContainerContext) -> String {
    container.run_as_user().map_or("the image's user".to_owned(), |id| format!("user {id}"))
}

pub(super) fn file_access(container: &ContainerContext, line: &Line) -> Option<Finding> {
    let path = line.path().filter(|_| line.has("permission denied|eacces|not writable"))?;
    let pod = container.pod;
    let user = user(container);
    let finding = |place: String| {
        let cause =
            format!("{container} runs as {user}, who has no permission for {path} {place}.");
        pod.finding("FilePermissionDenied", cause)
    };

    let mount = container.mount_containing(path);
    let source = mount.and_then(|mount| Source::of(pod, mount.volume));

    // A shell exits with 126 if it cannot execute a file.
    let is_executed = container.last_exit().is_some_and(|exit| exit.exit_code == 126);
    if is_executed && source.as_ref().is_none_or(|source| source.mode & 0o111 == 0) {
        return Some(program::missing_command(container, path, "permission denied"));
    }

    let Some(mount) = mount else {
        let finding = finding("in its image".to_owned())
            .fixes([pod.owner.edit("Mount a volume there, or set runAsUser to the file's owner")]);
        return Some(finding.advice("Change the file's owner or mode in the image"));
    };
    if mount.volume.host_path.is_some() {
        let finding = finding(format!("in {mount}, a hostPath, to which fsGroup does not apply"));
        return Some(finding.advice("Change its owner on the node, or use a claim instead"));
    }

    let has_group =
        pod.spec.security_context.as_ref().is_some_and(|context| context.fs_group.is_some());
    let mode = source
        .map(|source| format!(", whose defaultMode is 0{:o}", source.mode))
        .unwrap_or_default();
    let finding = finding(format!("in {mount}{mode}"));
    if has_group {
        let fix = pod.owner.edit("Run the containers that share the files as the same user");
        return Some(finding.fixes([fix]));
    }

    let group = container.run_as_user().filter(|id| *id > 0).unwrap_or(FALLBACK_GROUP);
    let description = "Set fsGroup, which changes the group of all files in the pod's volumes";
    let patch = json!({"securityContext": {"fsGroup": group}});
    Some(finding.fixes([pod.owner.patch(description, &patch)]))
}

pub(super) fn missing_privilege(container: &ContainerContext, line: &Line) -> Option<Finding> {
    if !line.has("not permitted|are you root|must be root|run as root|requires root") {
        return None;
    }

    let context = container.spec.security_context.clone().unwrap_or_default();
    let dropped =
        context.capabilities.and_then(|capabilities| capabilities.drop).unwrap_or_default();
    let needed = CAPABILITIES.iter().find(|(words, _)| line.has(words));
    let needed = needed
        .map_or("a privilege".to_owned(), |(_, capability)| format!("the capability {capability}"));

    let reason = if container.run_as_user().is_some_and(|id| id != 0) {
        format!("runAsUser makes it {}, not root", user(container))
    } else if dropped.is_empty() {
        "its securityContext does not add it".to_owned()
    } else {
        format!("its securityContext drops {}", text::list(dropped))
    };

    let cause = format!(
        "{container} lacks {needed}, because {reason}{}.",
        line.quoted(container.pod.cluster)
    );
    let fix = "If you trust it, change runAsUser or capabilities.add, which weakens its isolation";
    let finding = (container.pod.finding("MissingPrivilege", cause))
        .advice("Remove the step that needs it. For the owner of a volume, set fsGroup instead");
    Some(finding.fixes([container.pod.owner.edit(fix)]))
}

pub(super) fn missing_token(container: &ContainerContext, line: &Line) -> Option<Finding> {
    let pod = container.pod;
    let needs_token = line.has(
        "kubernetes.io/serviceaccount|in-cluster|incluster|service token file|system:anonymous",
    );
    if !needs_token || container.mount_containing(TOKEN_DIRECTORY).is_some() {
        return None;
    }

    let place = match pod.spec.automount_service_account_token {
        Some(false) => "its pod".to_owned(),
        _ => pod.object.reference.sibling::<ServiceAccount>(pod.service_account()).to_string(),
    };
    let cause = format!(
        "{container} has no token for the API, because {place} sets automountServiceAccountToken \
         to false."
    );
    let description = "If it should have the ServiceAccount's rights, mount the token";
    let fix = pod.owner.patch(description, &json!({"automountServiceAccountToken": true}));
    Some(pod.finding("TokenNotMounted", cause).fixes([fix]))
}

pub(super) fn api_denial(container: &ContainerContext, line: &Line) -> Option<Finding> {
    let pod = container.pod;
    let account = pod.object.reference.sibling::<ServiceAccount>(pod.service_account());

    let request = rbac::Request::denied_in(line.text, &account)?;
    rbac::explain_denial(pod.cluster, &pod.owner, &account, &request)
}

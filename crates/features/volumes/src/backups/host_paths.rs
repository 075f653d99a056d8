//! Reports the data that Compose services and static volumes keep in paths of a node, which no backup has.

use client::client::Scope;
use client::{Key, local_volumes};
use compose::{labels, writable_mounts};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use kinds::backup_report::{Check, CheckState};
use kinds::condition::printable;
use well_known::annotations::{Annotated as _, IMAGE_ID};

use crate::cluster::VolumeClient;
use crate::error::Result;

/// The paths that are no data, although a service may mount them without `:ro`.
const SYSTEM_PATHS: [&str; 7] =
    ["/dev", "/etc/localtime", "/etc/timezone", "/proc", "/run", "/sys", "/var/run"];

/// Returns a warning if any service can write to a path of its node.
pub(super) async fn check(cluster: &VolumeClient) -> Result<Option<Check>> {
    let labels = format!("{},{}", labels::PROJECT, labels::COMPONENT);
    let (pods, _) = cluster.client.list::<Pod>(&Scope { labels, ..Scope::default() }).await?;

    let mut claims = Vec::new();
    for volume in cluster.list::<PersistentVolume>("").await? {
        if volume.spec.as_ref().is_some_and(|spec| spec.host_path.is_some() || spec.local.is_some())
            && local_volumes::describe(&volume).is_none()
            && let Some(key) = local_volumes::claim_key(&volume)
            && let Some(claim) = cluster.find(&key.namespace, &key.name).await?
            && local_volumes::is_backed_up(&claim)
        {
            claims.push(key);
        }
    }
    Ok(describe(&pods, &claims))
}

/// `claims` have a path that the built-in driver has not provisioned.
fn describe(pods: &[Pod], claims: &[Key]) -> Option<Check> {
    let is_data = |source: &String| {
        let path = std::path::Path::new(source);
        path.is_absolute() && !SYSTEM_PATHS.iter().any(|system| path.starts_with(system))
    };

    let mut paths = std::collections::BTreeSet::from_iter(
        claims.iter().map(|key| format!("the static volume of claim {key}")),
    );
    for pod in pods.iter().filter(|pod| pod.metadata.annotation_text(IMAGE_ID).is_some()) {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let sources = pod.spec.iter().flat_map(|spec| writable_mounts(spec).into_keys());
        paths.extend(sources.filter(is_data).map(|path| format!("{path} of {namespace}")));
    }
    if paths.is_empty() {
        return None;
    }

    let message = format!(
        "these are in no backup, so use a volume, a path in the project's folder, or ':ro': {}",
        Vec::from_iter(paths).join(", ")
    );
    Some(Check {
        name: "bind mounts".to_owned(),
        state: CheckState::Warning,
        message: printable(&message),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_writable_path_with_data_is_reported() {
        for (path, is_read_only, is_reported) in [
            ("/srv/uploads", false, true),
            ("/srv/uploads", true, false),
            ("/dev/fuse", false, false),
        ] {
            let spec = json!({
                "containers": [{"volumeMounts": [{"name": "v", "readOnly": is_read_only}]}],
                "volumes": [{"name": "v", "hostPath": {"path": path}}],
            });
            let pod = json!({"metadata": {"annotations": {IMAGE_ID: "id"}}, "spec": spec});
            let check = describe(&[client::json::from_value(pod).unwrap()], &[]);
            assert_eq!(
                check.is_some_and(|check| check.message.contains(path)),
                is_reported,
                "{path}"
            );
        }
    }
}

//! Asks the cluster what a release would change, and whether it would accept that, pods included.

use std::collections::BTreeSet;

use apimachinery::quantity::Quantity;
use client::client::Scope;
use client::{Kind, Object as _};
use component_helpers::quota::{Usage, object_usage};
use compose::{Application, Manifest, ManifestKind, Service};
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::{PersistentVolumeClaimVolumeSource, Pod, ResourceQuota, Volume};

use crate::error::{Error, Result};
use crate::pods::{is_active, service_of};
use crate::project::{Change, ProjectClient, found, resource_of};
use crate::startup::is_rolling;

/// What the applies of a release would do.
#[derive(Debug, Clone, Default)]
pub struct Changes {
    /// The objects that would be different.
    pub objects: Vec<Change>,
    /// The services that would get another pod template, or their first.
    pub replaced: BTreeSet<String>,
}

impl Changes {
    /// Keeps the previews that have an effect.
    pub(crate) fn of(previews: Vec<Change>) -> Self {
        let mut changes = Self::default();
        for change in previews.into_iter().filter(Change::has_effect) {
            let before = change.before.as_ref().and_then(Manifest::template);
            if before != change.after.template() {
                changes.replaced.insert(change.after.name().to_owned());
            }
            changes.objects.push(change);
        }
        changes
    }

    /// Returns whether any object of a service would be different.
    pub(crate) fn concern(&self, service: &str) -> bool {
        self.objects.iter().any(|change| change.after.service() == Some(service))
    }
}

/// Returns what applying `application` would change. It changes nothing.
///
/// # Errors
/// If the API server would reject an object or a pod, or an `external` object is missing.
pub async fn check(project: &ProjectClient, application: &Application) -> Result<Changes> {
    let previews = Vec::from_iter(application.objects().map(|manifest| project.preview(manifest)));
    let changes = Changes::of(try_join_all(previews).await?);
    check_external_objects(project, application).await?;

    // The cluster would accept the workload, delete its old pod, and only then reject the new one.
    let pods = project.pods().await?;
    let mut checks = Vec::new();
    for service in application.services.iter().filter(|service| !service.workload.is_stopped()) {
        let old = pods.iter().find(|pod| service_of(pod) == service.name && is_active(pod));
        checks.push(check_pod(project, service, old, changes.replaced.contains(&service.name)));
    }
    try_join_all(checks).await?;
    Ok(changes)
}

/// Returns a pod of a service, as its controller would create it.
fn pod_of(service: &Service) -> Pod {
    let template = service.workload.template().cloned().unwrap_or_default();
    let mut pod =
        Pod { metadata: template.metadata.unwrap_or_default(), spec: template.spec, status: None };
    pod.metadata.generate_name = Some(format!("{}-", service.name));

    for claim in service.workload.claim_templates() {
        let name = claim.metadata.name.clone().unwrap_or_default();
        let claim_name = format!("{name}-{}-0", service.name);
        let source = PersistentVolumeClaimVolumeSource { claim_name, read_only: None };
        let volume = Volume { name, persistent_volume_claim: Some(source), ..Volume::default() };
        pod.spec.get_or_insert_default().volumes.get_or_insert_default().push(volume);
    }
    pod
}

/// Fails if the pods of a service would not be admitted. `old` is one that it has now.
async fn check_pod(
    project: &ProjectClient,
    service: &Service,
    old: Option<&Pod>,
    is_replaced: bool,
) -> Result<()> {
    let pod = pod_of(service);
    let body = pod.body().to_string().into();
    let dry_run = project.client.dry_run();
    let Err(cause) = dry_run.create_raw(&Kind::of::<Pod>(), &project.namespace, body).await else {
        return Ok(());
    };

    // A quota may have room only when the old pod is gone. These are Kubernetes' words.
    if let Some(old) = old
        && cause.to_string().contains("exceeded quota")
    {
        let scope = Scope { labels: String::new(), ..project.scope() };
        let (quotas, _) = project.client.list::<ResourceQuota>(&scope).await?;
        let has_room =
            !surges(&service.workload) && quotas.iter().all(|quota| fits(quota, old, &pod));
        if has_room || !is_replaced {
            return Ok(());
        }
    }
    Err(Error::Rejected { object: format!("the pods of {}", service.name), cause })
}

/// Returns whether a workload needs room for a new pod before it stops an old one.
fn surges(workload: &Manifest) -> bool {
    let Manifest::Deployment(deployment) = workload else { return false };
    let strategy = deployment.spec.strategy.as_ref();
    let unavailable =
        strategy.and_then(|own| own.rolling_update.as_ref()?.max_unavailable.as_ref());
    is_rolling(workload) && unavailable.is_some_and(|count| serde_json::json!(count) == 0)
}

/// Returns whether a quota has room for the pod `new` in the place of `old`.
fn fits(quota: &ResourceQuota, old: &Pod, new: &Pod) -> bool {
    let usage = |pod: &Pod| -> Usage { object_usage("", "pods", &pod.body().into()) };
    let freed = usage(old);
    let Some(status) = &quota.status else { return true };

    usage(new).into_iter().all(|(resource, needed)| {
        let [hard, used] = [&status.hard, &status.used]
            .map(|list| Quantity::parse(&list.as_ref()?.get(&resource)?.0).ok());
        let (Some(hard), Some(used)) = (hard, used) else { return true };
        used.plus(needed) <= freed.get(&resource).map_or(hard, |freed| hard.plus(*freed))
    })
}

/// Fails if a volume, secret or config that the file calls `external` does not exist.
async fn check_external_objects(project: &ProjectClient, application: &Application) -> Result<()> {
    let mut mounted = Vec::new();
    for spec in application.services.iter().filter_map(|service| service.workload.pod_spec()) {
        for volume in spec.volumes.iter().flatten() {
            let claim = volume.persistent_volume_claim.as_ref().map(|claim| &claim.claim_name);
            let secret = volume.secret.as_ref().and_then(|secret| secret.secret_name.as_ref());
            let config = volume.config_map.as_ref().map(|config| &config.name);

            mounted.extend(claim.map(|name| ManifestKind::PersistentVolumeClaim.named(name)));
            mounted.extend(secret.map(|name| ManifestKind::Secret.named(name)));
            mounted.extend(config.map(|name| ManifestKind::ConfigMap.named(name)));
        }
    }
    mounted.retain(|object| !application.objects().any(|own| own.is_same_object(object)));

    for object in mounted {
        let resource = resource_of(object.kind());
        if found(project.client.get_raw(&resource, &project.namespace, object.name()).await)?
            .is_none()
        {
            return Err(Error::MissingExternal {
                kind: object.kind().name(),
                name: object.name().to_owned(),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn full_quota_has_room_only_for_a_pod_that_is_no_larger() {
        let pod = |memory: &str| {
            let container = json!({"resources": {"limits": {"memory": memory}}});
            client::json::from_value::<Pod>(json!({"spec": {"containers": [container]}})).unwrap()
        };
        let full = json!({"limits.memory": "1Gi", "pods": "1"});
        let quota =
            client::json::from_value(json!({"status": {"hard": full, "used": full}})).unwrap();

        assert!(fits(&quota, &pod("1Gi"), &pod("1Gi")));
        assert!(!fits(&quota, &pod("1Gi"), &pod("2Gi")));
    }
}

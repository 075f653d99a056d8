//! Creates the objects of a backup that a namespace lacks.

use apimachinery::history::has_tracked_change;
use apimachinery::meta;
use client::{Key, Kind};
use compose::labels;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim, Secret};
use k8s_openapi::api::rbac::v1::RoleBinding;
use kinds::access_grant;
use revival::{OnFailure, Restoration, Source, Stage};
use serde_json::Value;
use tenancy::rbac::{Binding, RevivalRisk};
use well_known::workloads::WorkloadKind;
use wire::apiserver::ResourceKind;

use super::outcome::Outcome;
use super::revocations::{self, Origin};
use super::text;
use crate::cluster::VolumeClient;
use crate::error::Result;

const IMAGES: (&str, &str) = (kinds::GROUP, "images");
const CLAIMS: (&str, &str) = ("", "persistentvolumeclaims");

/// Describes the return of `object`. If the cluster does not serve its kind, the request will say so.
pub(super) fn restoration(resources: &[ResourceKind], object: &Value) -> Restoration {
    let (group, version) = text(&object["apiVersion"]).rsplit_once('/').unwrap_or(("", "v1"));
    let kind = text(&object["kind"]).to_lowercase();

    let named = resources.iter().filter(|served| object["kind"] == served.kind);
    let served =
        named.filter_map(|served| served.resource.as_ref()).find(|served| served.group == group);
    let resource = match (served, kind.strip_suffix('y')) {
        (Some(served), _) => served.resource.clone(),
        (None, Some(stem)) => format!("{stem}ies"),
        (None, None) => format!("{kind}s"),
    };

    let key = Key::new(text(&object["metadata"]["namespace"]), text(&object["metadata"]["name"]));
    let name = format!("{kind}/{}", key.name);
    let kind = Kind { group: group.to_owned(), version: version.to_owned(), resource };
    Restoration::new(name, kind, key, object.clone().into(), Source::Backup)
}

/// Returns who may write `object`. Only the registry writes Images, whose blobs are the namespace's own.
pub(super) fn writer<'a>(
    object: &Restoration,
    cluster: &'a VolumeClient,
    author: &'a VolumeClient,
) -> &'a VolumeClient {
    if object.resource() == IMAGES { cluster } else { author }
}

/// Creates those `objects` that are missing, with the rights of `author`. It changes nothing that
/// exists, so it can be repeated. `restore_blobs` runs once the Images exist.
///
/// # Errors
/// If the API server fails. An object that it rejects is part of `outcome`.
pub async fn create_missing(
    cluster: &VolumeClient,
    author: &VolumeClient,
    origin: Origin<'_>,
    objects: &[Value],
    restore_blobs: impl Future<Output = anyhow::Result<()>>,
    outcome: &mut Outcome,
) -> Result<()> {
    let mut missing = find_missing(cluster, author, origin, objects, outcome).await?;
    let is_first =
        |object: &mut Restoration| object.stage == Stage::Namespace || object.resource() == IMAGES;
    let first = Vec::from_iter(missing.extract_if(.., is_first));

    for object in &first {
        revive(writer(object, cluster, author), std::slice::from_ref(object), outcome).await?;
    }
    if let Err(error) = restore_blobs.await {
        outcome.failures.push(format!("cannot restore the pushed images: {error:#}"));
    }
    if !outcome.is_blocked {
        revive(author, &missing, outcome).await?;
    }

    if outcome.is_blocked {
        let line = "no workload is started without those. Remove the cause or create them yourself, and repeat the restore";
        outcome.failures.push(line.to_owned());
    }
    Ok(())
}

/// Returns the objects to create, in their order. The others get their lines in `outcome`.
async fn find_missing(
    cluster: &VolumeClient,
    author: &VolumeClient,
    origin: Origin<'_>,
    objects: &[Value],
    outcome: &mut Outcome,
) -> Result<Vec<Restoration>> {
    let resources = cluster.client.resources().await?;
    let namespaces = cluster.list::<Namespace>("").await?;
    let mut missing = Vec::new();

    let all = objects.iter().map(|object| restoration(&resources, object));
    for object in Vec::from_iter(all.filter(|object| object.obstacle().is_none())) {
        // A permission or a Service's node port would be checked before the name.
        match object.get(&cluster.client).await {
            Err(error) if error.is_unavailable() => return Err(error.into()),
            Ok(live) if object.resource() == CLAIMS => {
                adopt_claim(cluster, author, &object, &(&live).into(), outcome).await?;
                continue;
            }
            // The cluster has created this one without the user's settings.
            Ok(live)
                if object.name == "serviceaccount/default"
                    && has_tracked_change(&live, &object.manifest()) => {}
            Ok(live) => {
                let differs = object.stage >= Stage::Workloads
                    && live["spec"]["template"] != object.saved["spec"]["template"];
                let remark = if differs { ", although the backup has another version" } else { "" };
                outcome.kept.push(format!("{} exists, and is unchanged{remark}", object.name));
                continue;
            }
            _ => {}
        }

        if is_retired_secret(cluster, &object, objects, origin, &namespaces).await? {
            outcome
                .omissions
                .push(format!("{} is left out, because a deployer must not read it", object.name));
            continue;
        }
        match reason_to_leave_out(cluster, &object, origin, &namespaces).await? {
            None => missing.push(object),
            Some(Omission { reason, is_grant }) => {
                let line = format!("{} is left out, because it {reason}", object.name);
                if is_grant || origin.skip_bindings {
                    outcome.omissions.push(line);
                } else {
                    outcome.failures.push(format!("{line}, or else pass --skip-bindings"));
                }
            }
        }
    }
    revival::sort(&mut missing);
    Ok(missing)
}

async fn revive(
    author: &VolumeClient,
    objects: &[Restoration],
    outcome: &mut Outcome,
) -> Result<()> {
    let report = |object: &Restoration, result: &revival::Outcome| {
        let name = &object.name;
        let names_old_volume =
            object.resource() == CLAIMS && object.saved["spec"].has("volumeName");
        match result {
            revival::Outcome::Restored if names_old_volume => {
                outcome.failures.push(lacks_backup(name))
            }
            revival::Outcome::Restored => outcome.notes.push(format!("{name} created")),
            revival::Outcome::Exists => {
                outcome.kept.push(format!("{name} exists, and is unchanged"))
            }
            revival::Outcome::RestoredWithNewAddresses => outcome
                .failures
                .push(format!("{name} has new node ports, because its own are taken")),
            revival::Outcome::Failed(error) if error.is_not_found() => outcome.failures.push(
                format!("{name} failed: {error}. If it is a custom resource, install its CRD"),
            ),
            revival::Outcome::Failed(error) => {
                outcome.failures.push(format!("{name} failed: {error}"))
            }
        }
    };

    match revival::revive(&author.client, objects, OnFailure::Stop, report).await {
        Err(revival::Error::Api(error)) => return Err(error.into()),
        Err(revival::Error::Incomplete { stage, .. }) => {
            outcome.is_blocked |= stage < Stage::Workloads
        }
        Ok(()) => {}
    }
    Ok(())
}

fn lacks_backup(claim: &str) -> String {
    format!(
        "{claim} has no backup, so its pods wait. For an empty volume, delete it and apply its manifest"
    )
}

/// Reports on a claim that exists. If a restore has created it, its fields return to their managers.
async fn adopt_claim(
    cluster: &VolumeClient,
    author: &VolumeClient,
    object: &Restoration,
    live: &Value,
    outcome: &mut Outcome,
) -> Result<()> {
    let mut managers = live["metadata"]["managedFields"].as_array().into_iter().flatten();
    if managers.any(|entry| {
        entry["manager"] == cluster.client.field_manager()
            && entry["fieldsV1"]["f:spec"]["f:accessModes"].is_object()
    }) {
        object.restore_field_managers(&author.client).await?;
    }

    // An earlier attempt may have created it without data.
    let claim: PersistentVolumeClaim = serde_json::from_value(live.clone())?;
    let mut has_data = true;
    if let Some(name) = claim.spec.and_then(|spec| spec.volume_name) {
        let volume = cluster.find::<PersistentVolume>("", &name).await?;
        has_data =
            volume.is_some_and(|volume| can_bind(&volume, &object.key.namespace, &object.key.name));
    }

    if !has_data {
        outcome.failures.push(lacks_backup(&object.name));
    }
    Ok(())
}

/// Returns whether `object` is a Secret that only a Compose rollback needs, from before a deployer's grant.
async fn is_retired_secret(
    cluster: &VolumeClient,
    object: &Restoration,
    all: &[Value],
    origin: Origin<'_>,
    namespaces: &[Namespace],
) -> Result<bool> {
    let Key { namespace, name } = &object.key;
    let is_of_compose = meta::label(&object.saved, labels::MANAGED_BY) == Some(labels::MANAGER);
    let has_deployer = namespaces.iter().any(|live| {
        live.metadata.name.as_ref() == Some(namespace) && tenancy::is_confined(&live.metadata)
    });
    if object.resource() != ("", "secrets") || !is_of_compose || !has_deployer {
        return Ok(false);
    }

    let mut workloads =
        all.iter().filter(|other| WorkloadKind::find(text(&other["kind"])).is_some());
    if workloads.any(|workload| workload["spec"].to_string().contains(name.as_str())) {
        return Ok(false);
    }
    let moved =
        cluster.find::<Secret>(access_grant::NAMESPACE, &format!("{namespace}.{name}")).await?;
    Ok(moved.is_some() || !tenancy::is_confined(origin.saved))
}

/// Why a RoleBinding stays missing.
struct Omission {
    /// The predicate of a sentence.
    reason: String,
    /// No restore brings a grant back.
    is_grant: bool,
}

/// Returns why `object` must stay missing, if it is a RoleBinding.
async fn reason_to_leave_out(
    cluster: &VolumeClient,
    object: &Restoration,
    origin: Origin<'_>,
    namespaces: &[Namespace],
) -> Result<Option<Omission>> {
    if object.resource() != ("rbac.authorization.k8s.io", "rolebindings") {
        return Ok(None);
    }

    let binding: RoleBinding = serde_json::from_value((&object.saved).into())?;
    let risk = match RevivalRisk::of(Binding(&object.saved), namespaces) {
        Some(risk @ RevivalRisk::IsGrant) => {
            return Ok(Some(Omission { reason: risk.to_string(), is_grant: true }));
        }
        Some(risk) => risk.to_string(),
        None if revocations::was_revoked(cluster, &binding, origin, namespaces).await? => {
            "names a user or a group that has lost it since the backup".to_owned()
        }
        None => return Ok(None),
    };

    let subjects = Vec::from_iter(binding.subjects.iter().flatten().map(|subject| {
        let name = match &subject.namespace {
            Some(namespace) if !namespace.is_empty() => format!("{namespace}:{}", subject.name),
            _ => subject.name.clone(),
        };
        format!("{} {name:?}", subject.kind)
    }));
    let reason = format!(
        "{risk}. If you accept that, bind the {} {:?} to {} yourself",
        binding.role_ref.kind,
        binding.role_ref.name,
        subjects.join(", ")
    );
    Ok(Some(Omission { reason, is_grant: false }))
}

/// Returns whether a claim has `volume`, or may still get it. The claim of a copy under another
/// name waits for the volume of its original.
fn can_bind(volume: &PersistentVolume, namespace: &str, claim_name: &str) -> bool {
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    let holder = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());

    phase != Some("Released")
        && holder.is_none_or(|holder| {
            holder.namespace.as_deref() == Some(namespace)
                && holder.name.as_deref() == Some(claim_name)
        })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn claim_cannot_bind_the_volume_of_another_claim() {
        for (phase, holder, expected) in [
            ("Bound", json!({"namespace": "copy", "name": "db"}), true),
            ("Available", json!(null), true),
            ("Released", json!({"namespace": "copy", "name": "db"}), false),
            ("Bound", json!({"namespace": "shop", "name": "db"}), false),
            ("Bound", json!({"namespace": "copy", "name": "other"}), false),
        ] {
            let volume = json!({"spec": {"claimRef": holder}, "status": {"phase": phase}});
            let volume = serde_json::from_value(volume).unwrap();
            assert_eq!(can_bind(&volume, "copy", "db"), expected, "{phase} {holder}");
        }
    }
}

//! Backs up the API objects of a namespace, and creates those that are missing again.
#![allow(deprecated)] // See `passwords`.

mod revocations;

use std::io::{BufReader, Write as _};

use apimachinery::history::UNDELETED_FROM_ANNOTATION;
use client::client::Scope;
use client::{Key, Kind};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::rbac::v1::RoleBinding;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::cluster_config::{PASSWORD_SECRET, SECRET_NAMESPACE, SECRET_PREFIX};
use oci::registry::{HOST, STORE_ANNOTATION};
use serde_json::{Value, json};
use store_backup::target::Target;
use tenancy::rbac::{Binding, RevivalRisk};
use well_known::workloads::WorkloadKind;
use wire::apiserver::ResourceKind;

use crate::catalog::{Point, sha256};
use crate::cluster::VolumeClient;
use crate::error::{Error, Result, ResultExt as _};
use crate::passwords::Password;
use crate::reconnects::Reconnects;
use crate::repository::check_free_space;

const KEY_PURPOSE: &str = "objects";

/// The most JSON in one point. A restore holds it in memory.
const MAX_BYTES: usize = 128 << 20;

/// The kinds that report or request something, and must not come back.
const TRANSIENT_KINDS: [&str; 9] = [
    "ComposeCommand",
    "Event",
    "Lease",
    "PodMetrics",
    "Problem",
    "RecoveryPoint",
    "VolumeMove",
    "VolumeRestore",
    "VolumeSnapshot",
];

/// The annotations that tie a claim to its former volume and node.
pub(crate) const BINDING_ANNOTATIONS: [&str; 4] = [
    well_known::annotations::LAST_BACKUP,
    "pv.kubernetes.io/bind-completed",
    "pv.kubernetes.io/bound-by-controller",
    "volume.kubernetes.io/selected-node",
];

/// Writes the objects of the namespace of `point` to the target, and notes their digest in it.
pub(crate) async fn back_up(
    cluster: &VolumeClient,
    target: &Target,
    password: &Password,
    point: &mut Point,
) -> Result<()> {
    let scope = Scope {
        namespace: point.namespace_name().to_owned(),
        managed_fields: true,
        ..Scope::default()
    };
    let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
    let mut bytes = 0;
    let mut listed = std::collections::BTreeSet::new();

    let mut reconnects = Reconnects::default();
    for served in reconnects.repeat(|| cluster.client.resources()).await? {
        let resource = served.resource.unwrap_or_default();
        let is_stored =
            ["create", "list"].iter().all(|verb| served.verbs.iter().any(|known| known == verb));
        if !served.namespaced || !is_stored || TRANSIENT_KINDS.contains(&&*served.kind) {
            continue;
        }
        // The first version of a kind is the preferred one.
        if !listed.insert((resource.group.clone(), served.kind.clone())) {
            continue;
        }

        // One kind whose conversion webhook is down must not cost the others their backup.
        let kind =
            Kind { group: resource.group, version: resource.version, resource: resource.resource };
        let objects = match reconnects.repeat(|| cluster.client.list_raw(&kind, &scope)).await {
            Ok((objects, _)) => objects,
            Err(error) => {
                point.errors.push(format!("cannot list {kind}: {error}"));
                continue;
            }
        };

        for object in objects {
            let opens_backups = served.kind == "Secret"
                && object.namespace == SECRET_NAMESPACE
                && (object.name == PASSWORD_SECRET || object.name.starts_with(SECRET_PREFIX));
            if !opens_backups {
                bytes += object.json.len();
                if bytes > MAX_BYTES {
                    return Err(Error::ObjectsTooLarge { max_mib: MAX_BYTES >> 20 });
                }
                compressed.write_all(&object.json)?;
                tokio::task::yield_now().await;
            }
        }
    }

    let encrypted =
        age::encrypt(&password.age_identity(KEY_PURPOSE)?.to_public(), &compressed.finish()?)?;
    let digest = sha256(&encrypted);
    check_free_space(target, encrypted.len())?;
    target.write(&point.objects_path(), encrypted.into()).await?;
    point.objects_digest = Some(digest);
    Ok(())
}

/// Returns the objects of a point, as they were stored.
pub(crate) async fn read(
    target: &Target,
    password: &Password,
    point: &Point,
) -> Result<Vec<Value>> {
    let path = point.objects_path();
    let encrypted = target.read(&path).await?.ok_or_else(|| Error::MissingFile(path.clone()))?;
    let compressed = age::decrypt(&password.age_identity(KEY_PURPOSE)?, &encrypted)
        .with_context(|| format!("{path} is damaged"))?;

    let json = BufReader::new(GzDecoder::new(compressed.as_slice()));
    Ok(serde_json::Deserializer::from_reader(json).into_iter().collect::<Result<_, _>>()?)
}

/// Returns what to create of the `stored` objects of the namespace `from`, in the namespace `to`.
#[must_use]
pub fn prepare(stored: Vec<Value>, from: &str, to: &str) -> Vec<Value> {
    let mut objects = Vec::from_iter(stored.into_iter().filter_map(prepare_object));
    if from != to {
        objects.iter_mut().for_each(|object| relocate(object, from, to));
    }

    objects.sort_by_key(|object| match text(&object["kind"]) {
        "Namespace" => 0,
        "PersistentVolumeClaim" | "Role" => 1,
        _ if !is_workload(object) => 2,
        _ => 3,
    });
    objects
}

/// Returns whether an object starts pods. Such objects are restored last.
#[must_use]
pub fn is_workload(object: &Value) -> bool {
    WorkloadKind::find(text(&object["kind"])).is_some()
}

/// Moves an object to another namespace, whose original may still exist.
fn relocate(object: &mut Value, from: &str, to: &str) {
    let field = if object["kind"] == "Namespace" { "name" } else { "namespace" };
    object["metadata"][field] = to.into();

    match text(&object["kind"]) {
        "Namespace" => remove_keys(
            &mut object["metadata"]["annotations"],
            &[STORE_ANNOTATION, UNDELETED_FROM_ANNOTATION],
        ),
        "RoleBinding" => {
            for subject in
                items_mut(object, "/subjects").filter(|subject| subject["namespace"] == from)
            {
                subject["namespace"] = to.into();
            }
        }
        "Service" => {
            remove_keys(&mut object["spec"], &["healthCheckNodePort"]);
            items_mut(object, "/spec/ports").for_each(|port| remove_keys(port, &["nodePort"]));
        }
        _ => rename_images(object, &format!("{HOST}/{from}/"), &format!("{HOST}/{to}/")),
    }
}

fn rename_images(value: &mut Value, old_prefix: &str, new_prefix: &str) {
    match value {
        Value::String(name) if name.starts_with(old_prefix) => {
            name.replace_range(..old_prefix.len(), new_prefix)
        }
        Value::Array(items) => {
            items.iter_mut().for_each(|item| rename_images(item, old_prefix, new_prefix))
        }
        Value::Object(fields) => {
            fields.values_mut().for_each(|field| rename_images(field, old_prefix, new_prefix))
        }
        _ => {}
    }
}

/// What [`create_missing`] has done.
#[derive(Debug, Default)]
pub struct Outcome {
    /// A line for each object that exists now.
    pub notes: Vec<String>,
    /// A line for each RoleBinding that is left out on purpose, and that the user need not decide on.
    pub omissions: Vec<String>,
    /// A line for each other object that does not exist, or that lacks its data.
    pub failures: Vec<String>,
}

impl Outcome {
    /// Returns all lines, starting with those that the user must act on.
    pub(crate) fn lines_by_urgency(&self) -> impl Iterator<Item = &String> {
        self.failures.iter().chain(&self.omissions).chain(&self.notes)
    }
}

/// Where the objects of a restore come from, and what the user has accepted.
#[derive(Debug, Clone, Copy)]
pub struct Origin<'a> {
    /// The namespace that was backed up.
    pub saved: &'a ObjectMeta,
    /// The time of the backup.
    pub saved_at: Timestamp,
    /// Whether RoleBindings that could give a revoked right back may stay missing.
    pub skip_bindings: bool,
}

/// Creates those `objects` that are missing, with the rights of `author`. It changes nothing that
/// exists, so it can be repeated.
///
/// # Errors
/// If the namespace or a claim cannot be created. A StatefulSet would replace the claim with an
/// empty one.
pub async fn create_missing(
    cluster: &VolumeClient,
    author: &VolumeClient,
    origin: Origin<'_>,
    objects: &[Value],
    outcome: &mut Outcome,
) -> Result<()> {
    let resources = cluster.client.resources().await?;
    let namespaces = cluster.list::<Namespace>("").await?;

    for object in objects {
        let kind = text(&object["kind"]);
        let label = format!("{}/{}", kind.to_lowercase(), text(&object["metadata"]["name"]));

        if let Some(omission) = reason_to_leave_out(cluster, object, origin, &namespaces).await? {
            let line = format!("{label} is left out, because it {}", omission.reason);
            if omission.is_grant || origin.skip_bindings {
                outcome.omissions.push(line);
            } else {
                outcome.failures.push(format!("{line}, or else pass --skip-bindings"));
            }
            continue;
        }

        // Only the registry writes Images. Their blobs are the namespace's own.
        let author = if kind == "Image" && object["apiVersion"] == "ironclad.io/v1" {
            cluster
        } else {
            author
        };
        match create(cluster, author, &resources, object).await {
            Ok(is_new) if lacks_data(cluster, object, is_new).await? => {
                outcome.failures.push(format!("{label} has no backup, so its pods wait. For an empty volume, delete it and apply its manifest"));
            }
            Ok(false) => outcome.notes.push(format!("{label} exists, and is unchanged")),
            Ok(true) => outcome.notes.push(format!("{label} created")),
            Err(error) if matches!(kind, "Namespace" | "PersistentVolumeClaim") => {
                return Err(error).with_context(|| format!("cannot create {label}"));
            }
            Err(error) => outcome.failures.push(format!("{label} failed: {error}")),
        }
    }
    Ok(())
}

/// Checks that the objects of the namespace that was `saved` can be restored to the namespace `name`.
///
/// # Errors
/// If a deployer could write them, and `name` exists without confinement. They could then mount its
/// host volumes, or take the paths of other namespaces. Also if the namespace cannot be read.
pub async fn check_confinement(
    cluster: &VolumeClient,
    saved: &ObjectMeta,
    name: &str,
) -> Result<()> {
    let Some(live) = cluster.find::<Namespace>("", name).await? else { return Ok(()) };
    if tenancy::is_confined(saved) && !tenancy::is_confined(&live.metadata) {
        let remedy = shell::command!("ironclad access grant NAME --role deployer -n {}", name);
        return Err(Error::NotConfined {
            namespace: name.to_owned(),
            remedy: remedy.in_sentence(),
        });
    }
    Ok(())
}

/// Why a RoleBinding stays missing.
struct Omission {
    /// The predicate of a sentence.
    reason: String,
    /// No restore brings a grant back.
    is_grant: bool,
}

/// Returns why `object` must stay missing, if it is a RoleBinding that does not exist.
async fn reason_to_leave_out(
    cluster: &VolumeClient,
    object: &Value,
    origin: Origin<'_>,
    namespaces: &[Namespace],
) -> Result<Option<Omission>> {
    if object["kind"] != "RoleBinding" || object["apiVersion"] != "rbac.authorization.k8s.io/v1" {
        return Ok(None);
    }

    let binding: RoleBinding = serde_json::from_value(object.clone())?;
    let key = Key::from_meta(&binding.metadata);
    if cluster.find::<RoleBinding>(&key.namespace, &key.name).await?.is_some() {
        return Ok(None);
    }

    let risk = match RevivalRisk::of(Binding(&object.clone().into()), namespaces) {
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

/// Returns whether a restored object is a claim that still names its old volume, and so gets no empty one.
async fn lacks_data(cluster: &VolumeClient, object: &Value, is_new: bool) -> Result<bool> {
    if object["kind"] != "PersistentVolumeClaim" || !object["spec"]["volumeName"].is_string() {
        return Ok(false);
    }
    if is_new {
        return Ok(true);
    }

    // An earlier attempt may have created it.
    let metadata = &object["metadata"];
    let claim = cluster
        .find::<PersistentVolumeClaim>(text(&metadata["namespace"]), text(&metadata["name"]))
        .await?;
    let Some(name) = claim.and_then(|claim| claim.spec?.volume_name) else { return Ok(false) };
    let Some(volume) = cluster.find::<PersistentVolume>("", &name).await? else { return Ok(true) };
    Ok(!can_bind(&volume, text(&metadata["namespace"]), text(&metadata["name"])))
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

fn served_kind(resources: &[ResourceKind], object: &Value) -> Result<Kind> {
    let (group, version) = text(&object["apiVersion"]).rsplit_once('/').unwrap_or(("", "v1"));

    let mut served = resources
        .iter()
        .filter(|served| object["kind"] == served.kind)
        .filter_map(|served| served.resource.as_ref());
    let served = served.find(|served| served.group == group).ok_or(Error::KindNotServed)?;
    Ok(Kind {
        group: group.to_owned(),
        version: version.to_owned(),
        resource: served.resource.clone(),
    })
}

/// Returns `false` if the object exists already.
async fn create(
    cluster: &VolumeClient,
    author: &VolumeClient,
    resources: &[ResourceKind],
    object: &Value,
) -> Result<bool> {
    let key = Key::new(text(&object["metadata"]["namespace"]), text(&object["metadata"]["name"]));
    let kind = served_kind(resources, object)?;

    // A permission or a Service's node port would be checked before the name.
    if cluster.client.get_raw(&kind, &key.namespace, &key.name).await.is_ok() {
        return Ok(false);
    }
    match author.client.create_raw(&kind, &key.namespace, object.to_string().into()).await {
        Err(error) if error.is_already_exists() => Ok(false),
        result => Ok(result.map(|_| true)?),
    }
}

/// Returns the items of the list at a JSON pointer.
pub(crate) fn items_mut<'a>(
    value: &'a mut Value,
    pointer: &str,
) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    value.pointer_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten()
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn remove_keys(value: &mut Value, keys: &[&str]) {
    if let Some(map) = value.as_object_mut() {
        map.retain(|key, _| !keys.contains(&key.as_str()));
    }
}

/// Turns a stored object into one that can be created. Returns `None` if a controller recreates it,
/// or if it has finished.
pub(crate) fn prepare_object(mut object: Value) -> Option<Value> {
    let kind = text(&object["kind"]).to_owned();
    let metadata = &object["metadata"];
    let owner = metadata["ownerReferences"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|owner| owner["controller"] == true);

    // An operator would replace its claims and its passwords with new ones.
    let holds_state = matches!(&*kind, "PersistentVolumeClaim" | "Secret" | "ConfigMap");
    let is_generated = owner.is_some_and(|owner| !holds_state || owner["kind"] == "Pod")
        || TRANSIENT_KINDS.contains(&&*kind)
        || metadata["labels"]["endpoints.kubernetes.io/managed-by"].is_string()
        || metadata["name"] == "kube-root-ca.crt"
        || object["type"] == "kubernetes.io/service-account-token";
    let has_finished = match &*kind {
        "Pod" => matches!(text(&object["status"]["phase"]), "Succeeded" | "Failed"),
        "Job" => object["status"]["conditions"].as_array().into_iter().flatten().any(|condition| {
            matches!(text(&condition["type"]), "Complete" | "Failed")
                && condition["status"] == "True"
        }),
        _ => false,
    };

    // A missing one was revoked, or has expired.
    let is_join_token = object["type"] == "bootstrap.kubernetes.io/token";
    if is_generated
        || is_join_token
        || has_finished
        || (kind != "Namespace" && metadata["deletionTimestamp"].is_string())
    {
        return None;
    }

    // The namespace gets a new UID, and keeps its pushed images.
    if kind == "Namespace" && metadata["annotations"][STORE_ANNOTATION].is_null() {
        object["metadata"]["annotations"][STORE_ANNOTATION] = metadata["uid"].clone();
    }

    // A release comes back as a record, and only its status says whether it has been undone.
    if kind != "ComposeRelease" {
        remove_keys(&mut object, &["status"]);
    } else if object["status"].is_null() {
        object["status"] = json!({"phase": "Pending"});
    }
    let kept = ["name", "namespace", "labels", "annotations", "managedFields"];
    object["metadata"].as_object_mut()?.retain(|key, _| kept.contains(&key.as_str()));

    let mut remove = |pointer: &str, keys: &[&str]| {
        object.pointer_mut(pointer).into_iter().for_each(|value| remove_keys(value, keys));
    };
    match &*kind {
        "PersistentVolumeClaim" => remove("/metadata/annotations", &BINDING_ANNOTATIONS),
        "Pod" => remove("/spec", &["nodeName", "priority", "ephemeralContainers"]),
        "Job" => {
            let uid_labels = ["controller-uid", "batch.kubernetes.io/controller-uid"];
            remove("/metadata/labels", &uid_labels);
            remove("/spec/template/metadata/labels", &uid_labels);
            remove("/spec/selector/matchLabels", &uid_labels);
        }
        _ => {}
    }
    if kind == "Service" && object["spec"]["clusterIP"] != json!("None") {
        remove_keys(&mut object["spec"], &["clusterIP", "clusterIPs"]);
    }
    Some(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_objects_that_nothing_recreates_are_restored() {
        let owned = |owner: &str| json!({"name": "a", "ownerReferences": [{"kind": owner, "controller": true}]});
        for (object, is_restored) in [
            (json!({"kind": "Deployment", "metadata": {"name": "a"}}), true),
            (json!({"kind": "ReplicaSet", "metadata": owned("Deployment")}), false),
            (json!({"kind": "VolumeMove", "metadata": {"name": "a"}}), false),
            (json!({"kind": "Secret", "metadata": owned("Cluster")}), true),
            (
                json!({"kind": "Secret", "metadata": {}, "type": "bootstrap.kubernetes.io/token"}),
                false,
            ),
            (json!({"kind": "PersistentVolumeClaim", "metadata": owned("StatefulSet")}), true),
            (json!({"kind": "PersistentVolumeClaim", "metadata": owned("Pod")}), false),
            (
                json!({"kind": "Job", "metadata": {}, "status": {"conditions": [{"type": "Complete", "status": "True"}]}}),
                false,
            ),
        ] {
            assert_eq!(prepare_object(object.clone()).is_some(), is_restored, "{object}");
        }
    }

    #[test]
    fn restored_service_gets_a_new_cluster_ip_unless_it_is_headless() {
        for (ip, expected) in [("10.43.0.9", json!({})), ("None", json!({"clusterIP": "None"}))] {
            let service = json!({"kind": "Service", "metadata": {"name": "a", "uid": "u"}, "spec": {"clusterIP": ip}});
            let restored = prepare_object(service).unwrap();
            assert_eq!(
                restored,
                json!({"kind": "Service", "metadata": {"name": "a"}, "spec": expected})
            );
        }
    }

    #[test]
    fn copy_under_another_name_uses_its_own_images_and_service_accounts() {
        let stored = vec![
            json!({"kind": "Pod", "metadata": {}, "spec": {"containers": [{"image": "ironclad.internal/shop/web:1"}]}}),
            json!({"kind": "RoleBinding", "metadata": {}, "subjects": [{"namespace": "shop"}]}),
        ];
        let copy = json!(prepare(stored, "shop", "copy")).to_string();
        assert!(!copy.contains("shop") && copy.contains("internal/copy/web"), "{copy}");
    }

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

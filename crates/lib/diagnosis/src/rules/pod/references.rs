//! Checks the ConfigMaps, Secrets, keys and PersistentVolumeClaims that a pod needs to start.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ConfigMap, Container, KeyToPath, PodSpec, Secret, Volume};
use serde::de::IgnoredAny;
use serde_json::json;

use super::context::PodContext;
use crate::cluster::{CachedCluster, Event, Lookup};
use crate::command;
use crate::finding::{EvidenceSource, Finding};
use crate::object::{Object, ObjectRef};
use crate::rules::{claims, missing};
use crate::text;

/// Maximum number of references that are checked in one pod.
const MAX_REFERENCES: usize = 500;

/// A use of a ConfigMap or Secret.
struct Reference {
    target: ObjectRef,
    /// The keys that must exist.
    keys: Vec<String>,
    optional: Option<bool>,
    /// The part of the pod that uses it, as the subject of a sentence.
    user: String,
}

/// Returns everything that is missing, although the node agent reports only the first error.
pub(super) fn check(pod: &PodContext) -> Vec<Finding> {
    let blocked = pod.containers().find(|c| c.waiting_reason() == "CreateContainerConfigError");

    // A running container keeps what it was given, even if the source is deleted.
    if !pod.is_pending() && blocked.is_none() {
        return Vec::new();
    }

    let mut findings = claims(pod);
    for reference in required(&pod.object.reference, &pod.spec) {
        let Some(finding) = check_reference(pod.cluster, &reference, pod.events()) else {
            continue;
        };

        let name = &reference.target.name;
        let waiting = blocked.iter().filter(|c| c.waiting_message().contains(name));
        let waiting = waiting.map(|c| format!("{}: {}", c.waiting_reason(), c.waiting_message()));
        let mut mount_failures = pod.events().iter().filter(|event| event.reason == "FailedMount");
        let event = mount_failures.find(|event| event.message.contains(name));

        findings.push(finding.evidence(EvidenceSource::Status, waiting).events(event));
    }

    findings
}

/// Returns what a pod or workload lacks for its next start.
pub(crate) fn check_next_start(cluster: &CachedCluster, object: &Object) -> Vec<Finding> {
    let this = &object.reference;
    let spec: PodSpec = match this.kind.kind.as_str() {
        "Deployment" | "StatefulSet" | "DaemonSet" => object.field(&["spec", "template", "spec"]),
        "CronJob" => object.field(&["spec", "jobTemplate", "spec", "template", "spec"]),
        "Pod" if !object.is_finished() => object.spec(),
        _ => return Vec::new(),
    };

    let references = required(this, &spec);
    let findings =
        references.iter().filter_map(|reference| check_reference(cluster, reference, &[]));
    findings.map(|finding| finding.degraded().spec("The next start will fail")).collect()
}

/// Returns the ConfigMaps and Secrets that a pod needs.
pub(crate) fn configuration(pod: &ObjectRef, spec: &PodSpec) -> Vec<ObjectRef> {
    required(pod, spec).into_iter().map(|reference| reference.target).collect()
}

/// Returns the references that are not optional.
fn required(this: &ObjectRef, spec: &PodSpec) -> Vec<Reference> {
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let is_mounted = |volume: &&Volume| {
        let mut mounts = containers.clone().flat_map(|c| c.volume_mounts.iter().flatten());
        mounts.any(|mount| mount.name == volume.name)
    };

    let volumes = spec.volumes.iter().flatten().take(MAX_REFERENCES).filter(is_mounted);
    volumes
        .flat_map(|volume| volume_references(this, volume))
        .chain(containers.clone().flat_map(|container| environment_references(this, container)))
        .filter(|reference| reference.optional != Some(true))
        .take(MAX_REFERENCES)
        .collect()
}

/// Returns what is wrong with the pod's PersistentVolumeClaims.
pub(super) fn claims(pod: &PodContext) -> Vec<Finding> {
    let mut findings = Vec::new();

    for volume in pod.spec.volumes.iter().flatten().take(MAX_REFERENCES) {
        let Some(claim) = claims::claim_of(pod.object, volume) else { continue };

        if !pod.cluster.get(&claim).is_missing() {
            findings.extend(pod.cluster.follow(&claim));
        } else if volume.ephemeral.is_none() {
            let finding = missing::not_found(pod.cluster, &claim)
                .spec(format!("Volume {:?} requires it", volume.name))
                .events(pod.events().iter().find(|event| event.is_warning));
            findings.push(finding.fixes([missing::create(&claim)]));
        }
    }

    findings
}

fn check_reference(
    cluster: &CachedCluster,
    reference: &Reference,
    events: &[Event],
) -> Option<Finding> {
    let target = &reference.target;

    let finding = match cluster.get(target) {
        Lookup::Found(object) => missing_key(&object, &reference.keys)?,
        Lookup::Missing => missing::not_found(cluster, target).fixes([missing::create(target)]),
        Lookup::Unreadable => {
            // The pod's own Events may tell what the user cannot look up.
            let error = format!("{} {:?} not found", target.kind.kind.to_lowercase(), target.name);
            events.first().filter(|event| event.message.contains(&error))?;
            missing::finding(target).fixes([missing::create(target)])
        }
    };

    Some(finding.spec(format!("{} requires it", reference.user)))
}

pub(super) fn missing_key(object: &Object, required: &[String]) -> Option<Finding> {
    // Values are never parsed, so that none can end up in a finding.
    let mut keys: BTreeMap<String, IgnoredAny> = object.field(&["data"]);
    keys.append(&mut object.field(&["binaryData"]));
    let key = required.iter().find(|key| !keys.contains_key(*key))?;

    let target = &object.reference;
    let reason = format!("{}KeyNotFound", target.kind.kind);
    let mut finding = Finding::new(&reason, target, format!("{target} has no key {key:?}."))
        .spec(format!("Its keys: {}", text::list(keys.keys())));

    if let Some(similar) = text::near_miss(key, keys.keys().map(String::as_str)) {
        finding = finding.advice(format!("Did you mean {similar:?}? If so, correct the reference"));
    }

    let field = if target.is::<Secret>() { "stringData" } else { "data" };
    Some(finding.fix("Add the key", command::patch(target, &json!({field: {key: "VALUE"}}))))
}

fn environment_references(pod: &ObjectRef, container: &Container) -> Vec<Reference> {
    let mut references = Vec::new();
    let mut add = |target, key: Option<&String>, optional, field: &str| {
        let user = format!("{field} of container {:?}", container.name);
        references.push(Reference { target, keys: Vec::from_iter(key.cloned()), optional, user });
    };

    for source in container.env_from.iter().flatten() {
        if let Some(from) = &source.config_map_ref {
            add(pod.sibling::<ConfigMap>(&from.name), None, from.optional, "envFrom");
        }
        if let Some(from) = &source.secret_ref {
            add(pod.sibling::<Secret>(&from.name), None, from.optional, "envFrom");
        }
    }

    for variable in container.env.iter().flatten() {
        let Some(source) = &variable.value_from else { continue };
        let field = format!("Variable {}", variable.name);

        if let Some(from) = &source.config_map_key_ref {
            add(pod.sibling::<ConfigMap>(&from.name), Some(&from.key), from.optional, &field);
        }
        if let Some(from) = &source.secret_key_ref {
            add(pod.sibling::<Secret>(&from.name), Some(&from.key), from.optional, &field);
        }
    }

    references
}

fn volume_references(pod: &ObjectRef, volume: &Volume) -> Vec<Reference> {
    let mut references = Vec::new();
    let mut add = |target, items: &Option<Vec<KeyToPath>>, optional| {
        let keys = items.iter().flatten().map(|item| item.key.clone()).collect();
        let user = format!("Volume {:?}", volume.name);
        references.push(Reference { target, keys, optional, user });
    };

    if let Some(from) = &volume.config_map {
        add(pod.sibling::<ConfigMap>(&from.name), &from.items, from.optional);
    }
    if let Some(from) = &volume.secret {
        let name = from.secret_name.as_deref().unwrap_or_default();
        add(pod.sibling::<Secret>(name), &from.items, from.optional);
    }

    for source in volume.projected.iter().flat_map(|volume| volume.sources.iter().flatten()) {
        if let Some(from) = &source.config_map {
            add(pod.sibling::<ConfigMap>(&from.name), &from.items, from.optional);
        }
        if let Some(from) = &source.secret {
            add(pod.sibling::<Secret>(&from.name), &from.items, from.optional);
        }
    }

    references
}

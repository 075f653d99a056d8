//! The ephemeral volume controller (KEP-1698): creates a pod-owned PVC for each generic ephemeral
//! volume.
//!
//! Upstream: `pkg/controller/volume/ephemeral`.

use std::sync::Arc;

use client::plan::controller_ref;
use client::{Action, Cache, Controller, EventType, Key, Plan, Trigger};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;

use crate::slim_pod::Pod;

/// A pod and the existing PVCs that have the names of its ephemeral volumes.
#[derive(Debug)]
pub struct EphemeralVolumeState {
    pod: Arc<Pod>,
    claims: Vec<Arc<PersistentVolumeClaim>>,
}

/// Creates the PVCs of generic ephemeral volumes.
#[derive(Debug)]
pub struct EphemeralVolumeController;

fn ephemeral_volumes(pod: &Pod) -> impl Iterator<Item = &k8s_openapi::api::core::v1::Volume> {
    let volumes = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());
    volumes.filter(|volume| volume.ephemeral.is_some())
}

fn claim_name(pod: &Pod, volume: &str) -> String {
    format!("{}-{volume}", pod.metadata.name.as_deref().unwrap_or_default())
}

impl Controller for EphemeralVolumeController {
    const NAME: &'static str = "ephemeral-volume";
    type State = EphemeralVolumeState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own_if("Pod", |changed| {
            changed.latest_as().is_some_and(|pod| ephemeral_volumes(pod).next().is_some())
        }),
        Trigger::owner_of("PersistentVolumeClaim"),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<EphemeralVolumeState> {
        let pod = cache.get_by_key::<Pod>(key)?;
        let names = ephemeral_volumes(&pod).map(|volume| claim_name(&pod, &volume.name));
        let names: Vec<String> = names.collect();

        if names.is_empty() || pod.metadata.deletion_timestamp.is_some() {
            return None;
        }

        let claim = |name: &String| cache.get::<PersistentVolumeClaim>(&key.namespace, name);
        Some(EphemeralVolumeState { claims: names.iter().filter_map(claim).collect(), pod })
    }

    fn reconcile(state: &EphemeralVolumeState, _: Timestamp) -> Plan {
        let pod = &*state.pod;
        let mut plan = Plan::new();
        for volume in ephemeral_volumes(pod) {
            let name = claim_name(pod, &volume.name);
            match state.claims.iter().find(|c| c.metadata.name.as_ref() == Some(&name)) {
                Some(claim) if !is_owned_by(claim, pod) => {
                    let message = format!(
                        "PVC {}/{name} was not created for pod {}/{} (pod is not owner)",
                        pod.metadata.namespace.as_deref().unwrap_or_default(),
                        pod.metadata.namespace.as_deref().unwrap_or_default(),
                        pod.metadata.name.as_deref().unwrap_or_default(),
                    );

                    let reason = "EphemeralVolumeCreationFailed";
                    plan = plan.push(Action::event(pod, EventType::Warning, reason, message));
                }
                Some(_) => {}
                None => {
                    plan = plan.push_optional(
                        claim_from_template(pod, volume, name).map(|c| Action::create(&c)),
                    )
                }
            }
        }

        plan
    }
}

fn is_owned_by(claim: &PersistentVolumeClaim, pod: &Pod) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    owners.any(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref())
}

fn claim_from_template(
    pod: &Pod,
    volume: &k8s_openapi::api::core::v1::Volume,
    name: String,
) -> Option<PersistentVolumeClaim> {
    let template = volume.ephemeral.as_ref()?.volume_claim_template.as_ref()?;
    let mut claim = PersistentVolumeClaim {
        metadata: template.metadata.clone().unwrap_or_default(),
        spec: Some(template.spec.clone()),
        ..PersistentVolumeClaim::default()
    };
    claim.metadata.name = Some(name);
    claim.metadata.namespace.clone_from(&pod.metadata.namespace);
    claim.metadata.owner_references = Some(vec![controller_ref(pod)]);

    Some(claim)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod() -> Arc<Pod> {
        let template =
            json!({"metadata": {"labels": {"a": "b"}}, "spec": {"accessModes": ["ReadWriteOnce"]}});
        let pod = json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"}, "spec": {"containers": [],
            "volumes": [{"name": "v", "ephemeral": {"volumeClaimTemplate": template}}]}});
        Arc::new(client::json::from_value(pod).unwrap())
    }

    #[test]
    fn each_ephemeral_volume_has_a_claim_of_its_own() {
        let plan = EphemeralVolumeController::reconcile(
            &EphemeralVolumeState { pod: pod(), claims: vec![] },
            Timestamp::UNIX_EPOCH,
        );

        let client::plan::Op::Create { body, .. } = &plan.actions[0].op else { panic!("{plan:?}") };
        assert_eq!(body["metadata"]["name"], "p-v");
        assert_eq!(body["metadata"]["ownerReferences"][0]["uid"], "u");

        let created: Arc<PersistentVolumeClaim> =
            client::json::from_value(body.as_ref().clone()).unwrap();
        let again = EphemeralVolumeState { pod: pod(), claims: vec![created.clone()] };
        assert!(EphemeralVolumeController::reconcile(&again, Timestamp::UNIX_EPOCH).is_empty());

        let mut foreign = (*created).clone();
        foreign.metadata.owner_references = None;

        let conflicting = EphemeralVolumeState { pod: pod(), claims: vec![Arc::new(foreign)] };
        let plan = EphemeralVolumeController::reconcile(&conflicting, Timestamp::UNIX_EPOCH);
        assert_eq!(plan.actions[0].to_string(), "event p EphemeralVolumeCreationFailed");
    }
}

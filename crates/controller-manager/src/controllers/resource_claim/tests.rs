//! Tests the lifecycle of a pod's ResourceClaims.

use client::InformerSpec;
use client::informer::{namespace_index, owner_uids};
use client::plan::Op;

use super::*;

struct Cluster {
    pod: Pod,
    claims: Vec<ResourceClaim>,
    pod_exists: bool,
}

fn cluster() -> Cluster {
    let pod = json!({"metadata": {"name": "p", "namespace": "ns", "uid": "p"}, "spec": {"containers": [],
        "resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "t"}]}});
    Cluster { pod: client::json::from_value(pod).unwrap(), claims: Vec::new(), pod_exists: true }
}

impl Cluster {
    fn cache(&self) -> Cache {
        let template = json!({"metadata": {"name": "t", "namespace": "ns"}, "spec": {"metadata": {"labels": {"a": "b"}},
            "spec": {"devices": {"requests": [{"name": "r"}]}}}});
        let template: ResourceClaimTemplate = client::json::from_value(template).unwrap();
        let pods = if self.pod_exists { vec![self.pod.clone()] } else { Vec::new() };

        Cache::fake()
            .with_objects(
                InformerSpec::all()
                    .index("namespace", namespace_index)
                    .index("resource-claim", index_by_resource_claim),
                pods,
            )
            .with_objects(InformerSpec::all().index("owner", owner_uids), self.claims.clone())
            .with_objects(InformerSpec::all(), vec![template])
    }

    /// Runs both controllers once, applies their plans and returns the actions.
    fn step(&mut self) -> Vec<String> {
        let cache = self.cache();
        let pod_key = Key::new("ns", "p");
        let now = Timestamp::UNIX_EPOCH;
        let mut plans = Vec::new();

        plans.extend(
            ResourceClaimController::observe(&cache, &pod_key)
                .map(|s| ResourceClaimController::reconcile(&s, now)),
        );

        for claim in &self.claims {
            let state =
                ResourceClaimReleaseController::observe(&cache, &Key::from_meta(&claim.metadata));
            plans.extend(state.map(|state| ResourceClaimReleaseController::reconcile(&state, now)));
        }

        let actions: Vec<Action> = plans.into_iter().flat_map(|plan| plan.actions).collect();
        let lines = actions.iter().map(|a| a.to_string().replace(".resource.k8s.io", "")).collect();
        actions.into_iter().for_each(|action| self.apply(action.op));
        lines
    }

    fn apply(&mut self, op: Op) {
        match op {
            Op::Create { body, .. } => {
                let mut claim: ResourceClaim =
                    client::json::from_value(body.as_ref().clone()).unwrap();
                claim.metadata.name = Some("p-gpu-x".into());
                self.claims.push(claim);
            }
            Op::Patch { kind, patch: Patch::Strategic(change), .. } if kind.resource == "pods" => {
                self.pod.status = client::json::from_value(change["status"].clone()).unwrap();
            }
            Op::Patch { patch: Patch::Merge(change), .. } => {
                let finalizers = change["metadata"]["finalizers"].clone();
                self.claims[0].metadata.finalizers = client::json::from_value(finalizers).unwrap();
            }
            Op::Status { patch, .. } => {
                let mut status = json!(self.claims[0].status);
                for (key, value) in patch["status"].as_object().unwrap() {
                    status[key] = value.clone();
                }
                self.claims[0].status = client::json::from_value(status).unwrap();
            }
            Op::Delete { .. } => self.claims.clear(),
            other => panic!("{other:?}"),
        }
    }

    /// Allocates the claim and reserves it for the pod, as the scheduler would.
    fn allocate(&mut self) {
        let status = json!({"allocation": {}, "reservedFor": [{"resource": "pods", "name": "p", "uid": "p"}]});
        self.claims[0].status = client::json::from_value(status).unwrap();
        self.claims[0].metadata.finalizers = Some(vec![FINALIZER.to_owned()]);
    }
}

const NO_ACTIONS: [&str; 0] = [];

#[test]
fn generated_claim_is_created_and_deleted_with_pod() {
    let mut cluster = cluster();
    assert_eq!(cluster.step(), ["create resourceclaims ns/p-gpu-*"]);

    let meta = &cluster.claims[0].metadata;
    assert_eq!(meta.annotations.as_ref().unwrap()[POD_CLAIM_NAME_ANNOTATION], "gpu");
    assert_eq!(meta.labels.as_ref().unwrap()["a"], "b");
    assert_eq!(cluster.step(), ["patch pods/status ns/p"]);
    assert_eq!(cluster.step(), NO_ACTIONS);
    cluster.allocate();
    assert_eq!(cluster.step(), NO_ACTIONS);
    // When the pod finishes, its claim is deallocated, loses its finalizer and is deleted.
    cluster.pod.status.as_mut().unwrap().phase = Some("Succeeded".into());

    assert_eq!(
        cluster.step(),
        [
            "status resourceclaims ns/p-gpu-x",
            "patch resourceclaims ns/p-gpu-x",
            "delete resourceclaims ns/p-gpu-x"
        ]
    );

    assert_eq!(cluster.step(), NO_ACTIONS);
}

#[test]
fn shared_claim_is_deallocated_after_last_pod() {
    let mut cluster = cluster();
    let claim_refs = json!([{"name": "gpu", "resourceClaimName": "c"}]);
    cluster.pod.spec.as_mut().unwrap().resource_claims =
        client::json::from_value(claim_refs).unwrap();

    let claim = json!({"metadata": {"name": "c", "namespace": "ns"}, "spec": {}});
    cluster.claims.push(client::json::from_value(claim).unwrap());
    assert_eq!(cluster.step(), NO_ACTIONS);
    cluster.allocate();
    cluster.pod_exists = false;
    assert_eq!(cluster.step(), ["status resourceclaims ns/c", "patch resourceclaims ns/c"]);
    assert!(cluster.claims[0].status.as_ref().unwrap().allocation.is_none());
    assert_eq!(cluster.step(), NO_ACTIONS);
}

#[test]
fn claim_is_reserved_for_manually_bound_pod() {
    let mut cluster = cluster();
    cluster.step();
    cluster.step();
    cluster.allocate();
    cluster.claims[0].status.as_mut().unwrap().reserved_for = None;
    cluster.pod.spec.as_mut().unwrap().node_name = Some("n".into());
    assert_eq!(cluster.step(), ["status resourceclaims ns/p-gpu-x"]);
    assert!(is_reserved(&cluster.claims[0], &cluster.pod));
    assert_eq!(cluster.step(), NO_ACTIONS);
}

#[test]
fn long_generate_name_keeps_both_parts() {
    let mut cluster = cluster();
    cluster.pod.metadata.name = Some("p".repeat(60));

    let template = ResourceClaimTemplate::default();
    let claim = claim_from_template(&cluster.pod, &pod_resource_claims(&cluster.pod)[0], &template);
    let prefix = claim.metadata.generate_name.unwrap();
    assert!(prefix.len() <= PREFIX_BYTES_MAX && prefix.ends_with("pp-gp"), "{prefix}");
}

#[test]
fn pod_cannot_copy_a_large_template_into_thousands_of_claims() {
    let claim = |n| json!({"name": format!("c{n}"), "resourceClaimTemplateName": "t"});
    let claims: Value = (0..200).map(claim).collect();
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [], "resourceClaims": claims}});
    let metadata = json!({"annotations": {"a": "x".repeat(250_000)}});
    let template = json!({"metadata": {"name": "t"}, "spec": {"metadata": metadata, "spec": {}}});
    let state = PodClaimsState {
        pod: client::json::from_value(pod).unwrap(),
        claims: Vec::new(),
        templates: vec![client::json::from_value(template).unwrap(); 200],
    };

    let plan = ResourceClaimController::reconcile(&state, Timestamp::UNIX_EPOCH);

    let actions: Vec<String> = plan.actions.iter().map(ToString::to_string).collect();
    assert_eq!(actions, ["event p FailedResourceClaimCreation"]);
}

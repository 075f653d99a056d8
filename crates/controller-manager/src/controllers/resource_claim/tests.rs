//! A pod's claims from its beginning to its end.

use client::Select;
use client::informer::{namespace_of, owner_uids};
use client::plan::Op;

use super::*;

struct Cluster {
    pod: Pod,
    claims: Vec<ResourceClaim>,
    there: bool,
}

fn cluster() -> Cluster {
    let pod = json!({"metadata": {"name": "p", "namespace": "ns", "uid": "p"}, "spec": {"containers": [],
        "resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "t"}]}});
    Cluster { pod: serde_json::from_value(pod).unwrap(), claims: Vec::new(), there: true }
}

impl Cluster {
    fn cache(&self) -> Cache {
        let template = json!({"metadata": {"name": "t", "namespace": "ns"}, "spec": {"metadata": {"labels": {"a": "b"}},
            "spec": {"devices": {"requests": [{"name": "r"}]}}}});
        let template: ResourceClaimTemplate = serde_json::from_value(template).unwrap();
        let pods = if self.there { vec![self.pod.clone()] } else { Vec::new() };
        Cache::fixed()
            .with(
                Select::all().index("namespace", namespace_of).index("resource-claim", used_by),
                pods,
            )
            .with(Select::all().index("owner", owner_uids), self.claims.clone())
            .with(Select::all(), vec![template])
    }

    /// Both controllers look once; what they do.
    fn step(&mut self) -> Vec<String> {
        let cache = self.cache();
        let (pod, now) = (Key::new("ns", "p"), Timestamp::UNIX_EPOCH);
        let mut plans = Vec::new();
        plans.extend(PodClaims::observe(&cache, &pod).map(|s| PodClaims::reconcile(&s, now)));
        for claim in &self.claims {
            let seen = ClaimRelease::observe(&cache, &Key::of(&claim.metadata));
            plans.extend(seen.map(|seen| ClaimRelease::reconcile(&seen, now)));
        }
        let actions: Vec<Action> = plans.into_iter().flat_map(|plan| plan.actions).collect();
        let lines = actions.iter().map(|a| a.to_string().replace(".resource.k8s.io", "")).collect();
        actions.into_iter().for_each(|action| self.carry_out(action.op));
        lines
    }

    fn carry_out(&mut self, op: Op) {
        match op {
            Op::Create { body, .. } => {
                let mut claim: ResourceClaim =
                    serde_json::from_value(body.as_ref().clone()).unwrap();
                claim.metadata.name = Some("p-gpu-x".into());
                self.claims.push(claim);
            }
            Op::Patch { kind, patch: Patch::Strategic(change), .. } if kind.resource == "pods" => {
                self.pod.status = serde_json::from_value(change["status"].clone()).unwrap();
            }
            Op::Patch { patch: Patch::Merge(change), .. } => {
                let finalizers = change["metadata"]["finalizers"].clone();
                self.claims[0].metadata.finalizers = serde_json::from_value(finalizers).unwrap();
            }
            Op::Status { patch, .. } => {
                let mut status = json!(self.claims[0].status);
                for (key, value) in patch["status"].as_object().unwrap() {
                    status[key] = value.clone();
                }
                self.claims[0].status = serde_json::from_value(status).unwrap();
            }
            Op::Delete { .. } => self.claims.clear(),
            other => panic!("{other:?}"),
        }
    }

    fn allocate(&mut self) {
        let status = json!({"allocation": {}, "reservedFor": [{"resource": "pods", "name": "p", "uid": "p"}]});
        self.claims[0].status = serde_json::from_value(status).unwrap();
        self.claims[0].metadata.finalizers = Some(vec![FINALIZER.to_owned()]);
    }
}

const NONE: [&str; 0] = [];

#[test]
fn a_claim_is_made_from_the_template_and_goes_with_its_pod() {
    let mut cluster = cluster();
    assert_eq!(cluster.step(), ["create resourceclaims ns/p-gpu-*"]);
    let meta = &cluster.claims[0].metadata;
    assert_eq!(meta.annotations.as_ref().unwrap()[POD_CLAIM], "gpu");
    assert_eq!(meta.labels.as_ref().unwrap()["a"], "b");
    assert_eq!(cluster.step(), ["patch pods/status ns/p"]);
    assert_eq!(cluster.step(), NONE);
    cluster.allocate();
    assert_eq!(cluster.step(), NONE);
    cluster.pod.status.as_mut().unwrap().phase = Some("Succeeded".into());
    assert_eq!(
        cluster.step(),
        [
            "status resourceclaims ns/p-gpu-x",
            "patch resourceclaims ns/p-gpu-x",
            "delete resourceclaims ns/p-gpu-x"
        ]
    );
    assert_eq!(cluster.step(), NONE);
}

#[test]
fn a_claim_that_is_shared_is_free_again_after_its_last_pod() {
    let mut cluster = cluster();
    let named = json!([{"name": "gpu", "resourceClaimName": "c"}]);
    cluster.pod.spec.as_mut().unwrap().resource_claims = serde_json::from_value(named).unwrap();
    let claim = json!({"metadata": {"name": "c", "namespace": "ns"}, "spec": {}});
    cluster.claims.push(serde_json::from_value(claim).unwrap());
    assert_eq!(cluster.step(), NONE);
    cluster.allocate();
    cluster.there = false;
    assert_eq!(cluster.step(), ["status resourceclaims ns/c", "patch resourceclaims ns/c"]);
    assert!(cluster.claims[0].status.as_ref().unwrap().allocation.is_none());
    assert_eq!(cluster.step(), NONE);
}

#[test]
fn a_pod_that_was_placed_by_hand_has_its_claim_reserved() {
    let mut cluster = cluster();
    cluster.step();
    cluster.step();
    cluster.allocate();
    cluster.claims[0].status.as_mut().unwrap().reserved_for = None;
    cluster.pod.spec.as_mut().unwrap().node_name = Some("n".into());
    assert_eq!(cluster.step(), ["status resourceclaims ns/p-gpu-x"]);
    assert!(is_reserved(&cluster.claims[0], &cluster.pod));
    assert_eq!(cluster.step(), NONE);
}

#[test]
fn both_names_stay_in_a_long_one() {
    let mut cluster = cluster();
    cluster.pod.metadata.name = Some("p".repeat(60));
    let template = ResourceClaimTemplate::default();
    let claim = claim_of(&cluster.pod, &claims(&cluster.pod)[0], &template);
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
    let seen = SeenPod {
        pod: serde_json::from_value(pod).unwrap(),
        claims: Vec::new(),
        templates: vec![serde_json::from_value(template).unwrap(); 200],
    };

    let plan = PodClaims::reconcile(&seen, Timestamp::UNIX_EPOCH);

    let actions: Vec<String> = plan.actions.iter().map(ToString::to_string).collect();
    assert_eq!(actions, ["event p FailedResourceClaimCreation"]);
}

//! A model-based test of how objects come back, in their own namespace and in a copy beside it.
//!
//! The real code selects, isolates and orders the objects. The model is an API server that rejects
//! some kinds, and it knows what each object does to the cluster. The invariants are:
//!
//! 1. No workload is created without the policies and Secrets of its backup.
//! 2. No copy changes its original: it writes none of its objects, takes none of its addresses or
//!    data, and cannot reach it.

use std::collections::{BTreeMap, BTreeSet};

use kinds::restore::NamespaceRestoreSpec;
use proptest::prelude::*;
use proptest::test_runner::TestCaseResult;
use revival::{OnFailure, Restoration};
use serde_json::{Value, json};
use well_known::labels::ISOLATES_COPY;

use super::creation::restoration;
use super::{Outcome, prepare, text};
use crate::model_checker::{assert_holds, can_violate};

const ORIGINAL: &str = "shop";
const COPY: &str = "staging";

/// Stands for a port, address, host name, path or volume that only the original may use.
const EXCLUSIVE: &str = "exclusive";

/// The kinds that start pods, if need be through an operator.
const WORKLOADS: [&str; 5] = ["Cluster", "CronJob", "Deployment", "Pod", "StatefulSet"];
const PROTECTIONS: [&str; 3] = ["CiliumNetworkPolicy", "NetworkPolicy", "Secret"];

/// Returns the objects that the original may have.
fn manifests() -> Vec<Value> {
    let pod = json!({
        "hostNetwork": EXCLUSIVE, "containers": [{"ports": [{"hostPort": EXCLUSIVE}]}],
        "volumes": [{"name": "data", "hostPath": {"path": EXCLUSIVE}}],
    });
    let claim = json!({"volumeName": EXCLUSIVE});
    let workload = json!({"replicas": 1, "template": {"spec": pod}});
    let stateful = json!({"template": {"spec": pod}, "volumeClaimTemplates": [{"spec": claim}]});
    let service = json!({"externalIPs": [EXCLUSIVE], "ports": [{"nodePort": EXCLUSIVE}]});

    let objects = [
        ("postgresql.cnpg.io/v1", "Cluster", json!({"backup": EXCLUSIVE})),
        ("batch/v1", "CronJob", json!({"jobTemplate": {"spec": workload}})),
        ("apps/v1", "Deployment", workload),
        ("apps/v1", "StatefulSet", stateful),
        ("v1", "Pod", pod),
        ("cilium.io/v2", "CiliumNetworkPolicy", json!({"egress": [{}]})),
        ("networking.k8s.io/v1", "NetworkPolicy", json!({"egress": [{}]})),
        ("v1", "Secret", json!({})),
        ("v1", "Service", service),
        ("v1", "PersistentVolumeClaim", claim),
        ("networking.k8s.io/v1", "Ingress", json!({"rules": [{"host": EXCLUSIVE, "http": {}}]})),
    ];
    Vec::from_iter(objects.map(|(version, kind, spec)| {
        let metadata = json!({"namespace": ORIGINAL, "name": "app"});
        json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec})
    }))
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Destination {
    Original,
    Staging,
    StagingWithHost,
    Rehearsal,
}

/// An index is one of [`manifests`].
#[derive(Debug, Clone, Copy)]
enum Action {
    ToggleObject(usize),
    /// A webhook or a missing CRD makes the API server reject a kind, or no longer.
    ToggleRejection(usize),
    BackUp,
    DeleteNamespace(&'static str),
    /// The restore is abandoned after `steps` objects.
    Restore {
        to: Destination,
        steps: usize,
    },
}

/// A behavior of an earlier release, which the invariants must catch.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    GoesOnAfterRejection,
    HasNoStages,
    SkipsIsolation,
    HasNoCopyPolicy,
}

#[derive(Default)]
struct World {
    fault: Option<Fault>,
    /// The objects of each namespace, by kind and name.
    namespaces: BTreeMap<String, BTreeMap<String, Value>>,
    rejected_kinds: BTreeSet<String>,
    point: Vec<Value>,
}

fn id(object: &Value) -> String {
    format!("{}/{}", text(&object["kind"]), text(&object["metadata"]["name"]))
}

fn is_any(kinds: &[&str], object: &Value) -> bool {
    kinds.contains(&text(&object["kind"]))
}

/// Returns whether the proxy would confine all pods of the namespace because of `object`.
fn confines_pods(object: &Value) -> bool {
    let spec = &object["spec"];
    object["metadata"]["labels"][ISOLATES_COPY].is_string()
        && spec["podSelector"] == json!({})
        && spec["policyTypes"].as_array().is_some_and(|types| types.contains(&json!("Egress")))
        && spec["egress"] == json!([{"to": [{"podSelector": {}}]}])
}

impl World {
    fn objects(&mut self, namespace: &str) -> &mut BTreeMap<String, Value> {
        self.namespaces.entry(namespace.to_owned()).or_default()
    }

    fn apply(&mut self, action: Action) -> TestCaseResult {
        match action {
            Action::ToggleObject(index) => {
                let object = manifests().swap_remove(index);
                if self.objects(ORIGINAL).remove(&id(&object)).is_none() {
                    self.objects(ORIGINAL).insert(id(&object), object);
                }
            }
            Action::ToggleRejection(index) => {
                let kind = text(&manifests()[index]["kind"]).to_owned();
                if !self.rejected_kinds.remove(&kind) {
                    self.rejected_kinds.insert(kind);
                }
            }
            Action::BackUp => self.point = self.objects(ORIGINAL).values().cloned().collect(),
            Action::DeleteNamespace(namespace) => self.objects(namespace).clear(),
            Action::Restore { to: Destination::Original, steps } => {
                self.restore(Destination::Original, steps)?
            }
            Action::Restore { to, steps } => {
                let before = self.objects(ORIGINAL).clone();
                self.restore(to, steps)?;
                prop_assert!(*self.objects(ORIGINAL) == before, "the copy writes to its original");
                self.check_copy()?;
            }
        }
        Ok(())
    }

    /// Returns the objects of the point as the restore would create them, or none if it is rejected.
    fn select(&self, to: Destination) -> Vec<Value> {
        let namespace = if to == Destination::Original { ORIGINAL } else { COPY };
        let mut spec = json!({
            "namespace": ORIGINAL, "targetNamespace": namespace,
            "rehearsal": to == Destination::Rehearsal,
            "skipIsolation": self.fault == Some(Fault::SkipsIsolation),
        });
        if to == Destination::StagingWithHost {
            spec["hosts"] = json!([{"name": "staging.example"}]);
        }

        let spec: NamespaceRestoreSpec = serde_json::from_value(spec).unwrap();
        let selected =
            prepare(self.point.clone(), &spec, namespace, &|_| false, &mut Outcome::default());
        let mut selected = selected.unwrap_or_default();
        if self.fault == Some(Fault::HasNoCopyPolicy) {
            selected.retain(|object| !confines_pods(object));
        }
        selected
    }

    fn restore(&mut self, to: Destination, steps: usize) -> TestCaseResult {
        let selected = self.select(to);
        let mut objects = Vec::from_iter(selected.iter().map(|object| restoration(&[], object)));
        if self.fault != Some(Fault::HasNoStages) {
            revival::sort(&mut objects);
        }
        let on_failure = match self.fault {
            Some(Fault::GoesOnAfterRejection) => OnFailure::GoOn,
            _ => OnFailure::Stop,
        };

        let mut outcomes = Vec::new();
        while outcomes.len() < steps
            && let Ok(Some(object)) = revival::next_object(&objects, &outcomes, on_failure)
        {
            outcomes.push(self.create(object, &selected)?);
        }
        Ok(())
    }

    fn create(
        &mut self,
        object: &Restoration,
        selected: &[Value],
    ) -> Result<revival::Outcome, TestCaseError> {
        let mut manifest = Value::from(&object.manifest());
        manifest["metadata"]["namespace"] = json!(object.key.namespace);
        let is_rejected = self.rejected_kinds.contains(text(&manifest["kind"]));
        let live = self.objects(&object.key.namespace);
        if live.contains_key(&id(&manifest)) {
            return Ok(revival::Outcome::Exists);
        }
        if is_rejected {
            return Ok(revival::Outcome::Failed(client::Error::Codec("rejected".to_owned())));
        }

        let mut protections = selected.iter().filter(|other| is_any(&PROTECTIONS, other));
        prop_assert!(
            !is_any(&WORKLOADS, &manifest)
                || protections.all(|other| live.contains_key(&id(other))),
            "{} runs without its policies",
            object.name
        );
        live.insert(id(&manifest), manifest);
        Ok(revival::Outcome::Restored)
    }

    fn check_copy(&mut self) -> TestCaseResult {
        let objects = self.objects(COPY);
        let is_confined = objects.values().any(confines_pods);
        for (id, object) in objects {
            prop_assert!(!object.to_string().contains(EXCLUSIVE), "{} takes from its original", id);
            prop_assert!(is_confined || !is_any(&WORKLOADS, object), "{} reaches its original", id);
        }
        Ok(())
    }
}

fn histories() -> impl Strategy<Value = Vec<Action>> {
    use Destination::{Original, Rehearsal, Staging, StagingWithHost};

    let count = manifests().len();
    let destination =
        proptest::sample::select(vec![Original, Original, Staging, StagingWithHost, Rehearsal]);
    let steps = prop_oneof![3 => Just(usize::MAX), 1 => 0..count];
    let action = prop_oneof![
        2 => (0..count).prop_map(Action::ToggleObject),
        2 => (0..count).prop_map(Action::ToggleRejection),
        1 => Just(Action::BackUp),
        2 => prop_oneof![Just(ORIGINAL), Just(COPY)].prop_map(Action::DeleteNamespace),
        3 => (destination, steps).prop_map(|(to, steps)| Action::Restore { to, steps }),
    ];
    proptest::collection::vec(action, 1..12)
}

fn check(actions: Vec<Action>, fault: Option<Fault>) -> TestCaseResult {
    let mut world = World { fault, point: manifests(), ..World::default() };
    world.objects(ORIGINAL).extend(manifests().into_iter().map(|object| (id(&object), object)));
    actions.into_iter().try_for_each(|action| world.apply(action))
}

#[test]
fn restored_objects_keep_their_invariants() {
    assert_holds(&histories(), |actions| check(actions, None));
}

#[test]
fn model_finds_the_faults_of_earlier_releases() {
    for (fault, violation) in [
        (Fault::GoesOnAfterRejection, "runs without its policies"),
        (Fault::HasNoStages, "runs without its policies"),
        (Fault::SkipsIsolation, "takes from its original"),
        (Fault::HasNoCopyPolicy, "reaches its original"),
    ] {
        let test = |actions| check(actions, Some(fault));
        assert!(can_violate(violation, &histories(), test), "{fault:?}");
    }
}

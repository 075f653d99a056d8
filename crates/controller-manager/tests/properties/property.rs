//! What a property is, and the random histories in which it must hold.

use std::collections::BTreeSet;

use controller_manager::controllers::volume::persistent_volume;
use controller_manager::controllers::{node_ipam, service_lb, serviceaccount};
use parking_lot::Mutex;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::convergence::converge;
use crate::world::World;

/// Decisions within which all controllers and nodes together come to rest.
const DECISIONS_MAX: usize = 2000;
const CASES: u32 = 24;

/// What somebody writes: `resource/name`, and what is merged into it; `null` deletes it.
pub(crate) type Write = (&'static str, Value);

pub(crate) struct Property {
    /// The controllers that it is about: each has to act in some case.
    pub(crate) of: &'static [&'static str],
    /// What there is at first, beside the nodes `a` and `b`. Once deleted it may be made again.
    pub(crate) objects: Vec<Write>,
    /// What may be written to them at any time.
    pub(crate) changes: Vec<Write>,
    /// Holds after each decision.
    pub(crate) always: fn(&World),
    /// Holds once everything is at rest.
    pub(crate) at_rest: fn(&World),
}

#[derive(Debug, Clone)]
enum Step {
    Decide(usize),
    Killed(usize, usize),
    Settle,
    Change(usize),
    Remake,
    Pod(usize, Fate),
    Wait(u64),
}

#[derive(Debug, Clone, Copy)]
enum Fate {
    /// It is placed and ready, or gone if it was leaving.
    Proceeds,
    Unready,
    Failed,
    Succeeded,
    Deleted,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    use Fate::{Deleted, Failed, Proceeds, Succeeded, Unready};
    let fates =
        prop::sample::select(&[Proceeds, Proceeds, Unready, Failed, Succeeded, Deleted][..]);
    let any = || 0..840_usize;
    let step = prop_oneof![
        8 => any().prop_map(Step::Decide),
        2 => (any(), 1..3_usize).prop_map(|(who, after)| Step::Killed(who, after)),
        1 => Just(Step::Settle),
        3 => any().prop_map(Step::Change),
        1 => Just(Step::Remake),
        3 => (any(), fates).prop_map(|(pod, fate)| Step::Pod(pod, fate)),
        1 => (1..90_u64).prop_map(Step::Wait),
    ];
    prop::collection::vec(step, 0..80)
}

impl Property {
    pub(crate) fn holds(self) {
        // Controllers have their settings once in a process.
        static TURN: Mutex<()> = Mutex::new(());
        let _turn = TURN.lock();
        node_ipam::publish(node_ipam::parse("10.244.0.0/16").unwrap());
        service_lb::Pools::parse(&["192.0.2.8-192.0.2.9".into()]).unwrap().publish();
        serviceaccount::publish("authority");
        persistent_volume::publish("/volumes");
        let acted = Mutex::new(BTreeSet::new());
        let config = ProptestConfig {
            failure_persistence: None,
            max_shrink_iters: 400,
            ..ProptestConfig::with_cases(CASES)
        };
        proptest!(config, |(steps in steps(), undisturbed in any::<bool>())| acted.lock().extend(self.run(&steps, undisturbed).acted));
        self.of.iter().for_each(|name| assert!(acted.lock().contains(name), "{name} never acts"));
    }

    fn run(&self, steps: &[Step], undisturbed: bool) -> World {
        let mut world = World::new(undisturbed);
        for name in ["a", "b"] {
            world.write("nodes", name, &node("True"));
        }
        for step in [Step::Remake].iter().chain(steps) {
            self.take(step, &mut world);
        }
        // Longer than anybody backs off.
        for seconds in [0, 20, 20, 1000, 20] {
            world.wait(seconds);
            self.take(&Step::Settle, &mut world);
        }
        assert_eq!(world.undone(), []);
        (self.at_rest)(&world);
        world
    }

    fn take(&self, step: &Step, world: &mut World) {
        let mut write = |(path, change): &Write, is_new: bool| {
            let (resource, name) = path.split_once('/').unwrap();
            if world.one(resource, name).is_null() == is_new {
                world.write(resource, name, change);
            }
        };
        match *step {
            Step::Change(which) => write(&self.changes[which % self.changes.len()], false),
            Step::Remake => self.objects.iter().for_each(|object| write(object, true)),
            Step::Decide(who) => drop(self.decide(world, who, usize::MAX)),
            Step::Killed(who, after) => drop(self.decide(world, who, after)),
            Step::Pod(which, fate) => befall(world, which, fate),
            Step::Wait(seconds) => world.wait(seconds),
            Step::Settle => {
                let rests = |turn| {
                    !self.decide(world, turn, usize::MAX) && {
                        (0..world.all("pods").len())
                            .rev()
                            .for_each(|pod| befall(world, pod, Fate::Proceeds));
                        !self.decide(world, turn, usize::MAX)
                    }
                };
                assert!((0..DECISIONS_MAX).any(rests), "no rest: {:?}", world.undone());
            }
        }
    }

    fn decide(&self, world: &mut World, who: usize, actions_max: usize) -> bool {
        let work = world.take(who);
        match &work {
            Some(work) if world.undisturbed && actions_max == usize::MAX => {
                converge(world, work, self.always)
            }
            Some(work) => {
                let plan = world.plan(work);
                world.carry_out(work, plan, actions_max);
            }
            None => {}
        }
        (self.always)(world);
        work.is_some()
    }
}

/// What scheduler, nodes and users do to a pod.
fn befall(world: &mut World, which: usize, fate: Fate) {
    let pods = world.all("pods");
    let Some(pod) = pods.get(which % pods.len().max(1)).copied().cloned() else { return };
    let required =
        &pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    let wanted = &required["nodeSelectorTerms"][0]["matchFields"][0]["values"][0];
    let node = pod["spec"]["nodeName"].as_str().or(wanted.as_str()).unwrap_or("a");
    let number: u32 = text(&pod["metadata"]["uid"])[24..].parse().unwrap();
    let ip = std::net::Ipv4Addr::from(10 << 24 | number);
    let state = |phase, ready| {
        let conditions =
            [json!({"type": "Ready", "status": ready, "lastTransitionTime": world.now()})];
        json!({"spec": {"nodeName": node}, "status": {"phase": phase, "conditions": conditions, "podIP": ip, "podIPs": [{"ip": ip}]}})
    };
    let change = match fate {
        Fate::Deleted => Value::Null,
        _ if !is_ready(world.one("nodes", node)) => return,
        Fate::Proceeds if is_leaving(&pod) => {
            let phase = if has_ended(&pod) { text(&pod["status"]["phase"]) } else { "Failed" };
            json!({"metadata": {"deletionGracePeriodSeconds": 0}, "status": {"phase": phase}})
        }
        _ if has_ended(&pod) => return,
        Fate::Proceeds if is_ready(&pod) => return,
        Fate::Proceeds => state("Running", "True"),
        Fate::Unready => state("Running", "False"),
        Fate::Failed => state("Failed", "False"),
        Fate::Succeeded => state("Succeeded", "False"),
    };
    world.write("pods", name(&pod), &change);
}

pub(crate) fn node(ready: &str) -> Value {
    let notes = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
    json!({"metadata": {"annotations": notes}, "status": {"conditions": [{"type": "Ready", "status": ready}]}})
}

/// A pod, or the template of some.
pub(crate) fn pod(image: &str) -> Value {
    json!({"metadata": {"labels": {"app": "x"}}, "spec": {"containers": [{"name": "c", "image": image}]}})
}

/// An object with more in its spec.
pub(crate) fn with(mut object: Value, more: Value) -> Value {
    more.as_object()
        .into_iter()
        .flatten()
        .for_each(|(key, value)| object["spec"][key] = value.clone());
    object
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn count(value: &Value) -> usize {
    value.as_u64().map_or(0, |count| count.try_into().unwrap())
}

pub(crate) fn items(value: &Value) -> std::slice::Iter<'_, Value> {
    value.as_array().map(|items| items.iter()).unwrap_or_default()
}

pub(crate) fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

pub(crate) fn has(object: &Value, condition: &str) -> bool {
    items(&object["status"]["conditions"]).any(|c| c["type"] == condition && c["status"] == "True")
}

pub(crate) fn is_ready(object: &Value) -> bool {
    has(object, "Ready")
}

pub(crate) fn is_leaving(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

pub(crate) fn has_ended(pod: &Value) -> bool {
    matches!(text(&pod["status"]["phase"]), "Failed" | "Succeeded")
}

/// The pods of the application that are neither over nor leaving.
pub(crate) fn live(world: &World) -> Vec<&Value> {
    let own = world.all("pods").into_iter().filter(|pod| pod["metadata"]["labels"]["app"] == "x");
    own.filter(|pod| !has_ended(pod) && !is_leaving(pod)).collect()
}

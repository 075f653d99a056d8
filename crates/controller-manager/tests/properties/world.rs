//! A cluster without tasks, sockets or a clock: objects are completed and checked as the API server does it, and all controllers
//! decide in whatever order the test says.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use api::catalog::{Catalog, Resource};
use api::{strategy, validation};
use apimachinery::patch;
use apimachinery::value::Value as Tree;
use client::plan::Op;
use client::{Cache, Client, Key, Patch, Plan};
use controller_manager::CONTROLLERS;
use controller_manager::controllers::node_lifecycle::Pulses;
use daemon::Clock;
use parking_lot::Mutex;
use serde_json::{Value, json};
use wire::apiserver::watch_event::Type;
use wire::apiserver::{Object, WatchEvent};

use crate::property::{is_leaving, text};

static CATALOG: LazyLock<Catalog> = LazyLock::new(Catalog::builtin);

/// A controller by its number, and a key of it.
pub(crate) type Work = (usize, Key);

pub(crate) struct World {
    /// By resource and name: there is one namespace.
    objects: BTreeMap<(String, String), Value>,
    revision: i64,
    cache: Cache,
    clock: Clock,
    woken: Arc<Mutex<BTreeSet<Work>>>,
    later: BTreeSet<(Duration, Work)>,
    /// Whether who decides goes on undisturbed until its plan is empty.
    pub(crate) undisturbed: bool,
    /// Controllers that have done something.
    pub(crate) acted: BTreeSet<&'static str>,
}

fn row(resource: &str) -> &'static Resource {
    CATALOG.all().iter().find(|row| row.plural == resource).expect(resource)
}

fn tree(value: &Value) -> Tree {
    apimachinery::codec::json::parse(value.to_string().as_bytes()).unwrap()
}

impl World {
    pub(crate) fn new(undisturbed: bool) -> Self {
        let unused = Client::new(testkit::fake_api::FakeApi::new().channel(), "test");
        let cache = controller_manager::kinds(&unused).fixed();
        let clock = Clock::manual("2030-01-01T00:00:00Z".parse().unwrap());
        Pulses::listen(&cache, &clock);
        let woken = Arc::<Mutex<BTreeSet<Work>>>::default();
        for (number, controller) in CONTROLLERS.iter().enumerate() {
            let woken = woken.clone();
            controller.listen(&cache, move |_, key| woken.lock().extend([(number, key)]));
        }
        let (objects, later, acted) = Default::default();
        Self { objects, revision: 0, cache, clock, woken, later, undisturbed, acted }
    }

    pub(crate) fn all(&self, resource: &str) -> Vec<&Value> {
        self.objects.iter().filter(|((of, _), _)| of == resource).map(|(_, one)| one).collect()
    }

    /// Null where there is none.
    pub(crate) fn one(&self, resource: &str, name: &str) -> &Value {
        self.objects.get(&(resource.into(), name.into())).unwrap_or(&Value::Null)
    }

    pub(crate) fn now(&self) -> String {
        apimachinery::time::format(self.clock.now()).to_string()
    }

    /// Somebody makes an object or merges into it, status and all; `null` deletes it.
    pub(crate) fn write(&mut self, resource: &str, name: &str, change: &Value) {
        let (row, old) = (row(resource), tree(self.one(resource, name)));
        if change.is_null() {
            return self.delete(row, name, None);
        }
        if row.kind == "PersistentVolumeClaim"
            && old["status"]["phase"].text() == "Pending"
            && change["spec"].is_object()
        {
            return; // the API refuses that
        }
        let mut new = if old.is_null() {
            self.born(row, &json!({"metadata": {"name": name}}))
        } else {
            old.clone()
        };
        patch::merge::apply(&mut new, tree(change));
        api::defaults::finish(&mut new, row);
        if !old.is_null() && new["spec"] != old["spec"] {
            apimachinery::meta::set(
                &mut new,
                "generation",
                apimachinery::meta::generation(&old) + 1,
            );
        }
        self.store(row, new);
    }

    fn born(&self, row: &Resource, body: &Value) -> Tree {
        let (mut new, uid) = (tree(body), format!("00000000-0000-4000-8000-{:012}", self.revision));
        new.set("apiVersion", row.api_version());
        new.set("kind", row.kind.as_ref());
        // As admission does.
        for (kind, short) in [
            ("PersistentVolume", "pv"),
            ("PersistentVolumeClaim", "pvc"),
            ("VolumeAttributesClass", "vac"),
        ] {
            if row.kind == kind && new["metadata"]["finalizers"].is_null() {
                apimachinery::meta::set(
                    &mut new,
                    "finalizers",
                    tree(&json!([format!("kubernetes.io/{short}-protection")])),
                );
            }
        }
        let random = [0, 4, 8, 12, 16].map(|bits| (self.revision >> bits & 15) as u8);
        let birth = strategy::Birth { uid: &uid, namespace: "ns", now: self.clock.now(), random };
        strategy::prepare_for_create(&mut new, row, birth);
        new
    }

    fn delete(&mut self, row: &Resource, name: &str, grace_s: Option<i64>) {
        let old = self.one(&row.plural, name);
        if old["metadata"]["deletionTimestamp"].is_null() && !old.is_null() {
            let runs = old["status"]["phase"] == "Running";
            let grace_s = grace_s.unwrap_or(i64::from(runs));
            let mark =
                json!({"deletionTimestamp": self.now(), "deletionGracePeriodSeconds": grace_s});
            self.write(&row.plural, name, &json!({"metadata": mark}));
        }
    }

    fn store(&mut self, row: &Resource, new: Tree) {
        let (name, namespace) = (
            apimachinery::meta::name(&new).to_owned(),
            apimachinery::meta::namespace(&new).to_owned(),
        );
        let mut new: Value = serde_json::from_slice(&new.to_bytes()).unwrap();
        if new == *self.one(&row.plural, &name) {
            return;
        }
        self.revision += 1;
        let meta = &mut new["metadata"];
        meta["resourceVersion"] = self.revision.to_string().into();
        let gone = meta["deletionGracePeriodSeconds"] == 0 && meta["finalizers"].is_null();
        let uid = meta["uid"].clone();
        let (key, json) = ((row.plural.to_string(), name.clone()), new.to_string().into());
        drop(if gone { self.objects.remove(&key) } else { self.objects.insert(key, new) });
        let object =
            Some(Object { name, namespace, revision: self.revision, json, ..Object::default() });
        let r#type = if gone { Type::Deleted } else { Type::Modified }.into();
        self.cache.hear(&row.kind, WatchEvent { r#type, object, ..WatchEvent::default() });
        // In place of the garbage collector.
        let left = self
            .objects
            .iter()
            .filter(|(_, one)| gone && one["metadata"]["ownerReferences"][0]["uid"] == uid);
        for (resource, name) in left.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.write(&resource, &name, &Value::Null);
        }
    }

    /// Takes one of those who were woken.
    pub(crate) fn take(&self, which: usize) -> Option<Work> {
        let mut woken = self.woken.lock();
        let work = woken.iter().nth(which % woken.len().max(1)).cloned()?;
        woken.take(&work)
    }

    pub(crate) fn plan(&self, (number, key): &Work) -> Plan {
        (CONTROLLERS[*number].decide)(&self.cache, key, None, self.clock.now()).unwrap_or_default()
    }

    /// The objects that are not leaving, by uid. Without statuses: those only report.
    pub(crate) fn snapshot(&self) -> Value {
        let mut all = json!({});
        for one in self.objects.values().filter(|one| !is_leaving(one)) {
            let uid = text(&one["metadata"]["uid"]);
            all[uid] = one.clone();
            all[uid]["status"] = Value::Null;
        }
        all
    }

    /// A controller carries out its plan, and is killed after `actions_max`.
    pub(crate) fn carry_out(&mut self, work: &Work, plan: Plan, actions_max: usize) {
        let controller = &CONTROLLERS[work.0];
        self.later
            .extend(plan.requeue_after.map(|wait| (self.clock.monotonic() + wait, work.clone())));
        for (nth, action) in plan.actions.into_iter().enumerate() {
            self.acted.insert(controller.name);
            if nth >= actions_max || !self.act(action.op) {
                self.woken.lock().insert(work.clone());
                break;
            }
        }
    }

    /// False for a conflict. What the API server would find invalid is a fault.
    fn act(&mut self, op: Op) -> bool {
        let (kind, key, of_status, patch) = match op {
            Op::Event { .. } => return true,
            Op::Delete { kind, key, how } => {
                self.delete(row(&kind.resource), &key.name, how.grace_period_s);
                return true;
            }
            Op::Create { kind, body, .. } => {
                let row = row(&kind.resource);
                let new = self.born(row, &body);
                let errors = validation::validate_create(row, &new);
                assert!(errors.is_empty(), "{body}: {errors:?}");
                let is_free = self.one(&row.plural, apimachinery::meta::name(&new)).is_null();
                return is_free.then(|| self.store(row, new)).is_some();
            }
            Op::Status { kind, key, resource_version, mut patch, .. } => {
                patch["metadata"] = json!({"resourceVersion": resource_version});
                (kind, key, true, Patch::Merge(patch))
            }
            Op::Patch { kind, key, subresource, patch } => {
                (kind, key, subresource == "status", patch)
            }
        };
        let (row, old) = (row(&kind.resource), tree(self.one(&kind.resource, &key.name)));
        let mut new = old.clone();
        match &patch {
            _ if old.is_null() => return false,
            Patch::Merge(change) => patch::merge::apply(&mut new, tree(change)),
            Patch::Strategic(change) => {
                new = patch::strategic::apply(new, &tree(change), &row.schema).unwrap()
            }
            other => panic!("no controller has sent {other:?} so far"),
        }
        if new["metadata"]["resourceVersion"] != old["metadata"]["resourceVersion"] {
            return false;
        }
        let errors = if of_status {
            strategy::prepare_for_status_update(&mut new, &old, row);
            validation::validate_status_update(row, &new, &old)
        } else {
            strategy::prepare_for_update(&mut new, &old, row);
            validation::validate_update(row, &new, &old)
        };
        assert!(errors.is_empty(), "{kind} {patch:?}: {errors:?}");
        self.store(row, new);
        true
    }

    /// Time passes, and all nodes are heard of.
    pub(crate) fn wait(&mut self, seconds: u64) {
        self.clock.advance(Duration::from_secs(seconds));
        for node in self.cache.keys("Node") {
            self.write("leases", &node.name, &json!({"spec": {"holderIdentity": self.now()}}));
        }
        while self.later.first().is_some_and(|(due, _)| *due <= self.clock.monotonic()) {
            self.woken.lock().extend(self.later.pop_first().map(|(_, work)| work));
        }
    }

    /// What controllers would write though nobody has woken them.
    pub(crate) fn undone(&self) -> Vec<(&str, Op)> {
        let all = CONTROLLERS.iter().flat_map(|controller| {
            let plan = |key| (controller.decide)(&self.cache, &key, None, self.clock.now());
            let plans = controller.keys(&self.cache).into_iter().filter_map(plan);
            plans.flat_map(|plan| plan.actions).map(|action| (controller.name, action.op))
        });
        all.filter(|(_, op)| !matches!(op, Op::Event { .. })).collect()
    }
}

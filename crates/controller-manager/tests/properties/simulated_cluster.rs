//! A deterministic simulated cluster. Objects are defaulted and validated as in the API server, and
//! the test controls time and the order of reconciles.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use api::catalog::Catalog;
use api::resource::Resource;
use api::{strategy, validation};
use apimachinery::patch;
use apimachinery::value::Value as Tree;
use client::plan::Op;
use client::{Cache, Client, Key, Patch, Plan, Subresource};
use controller_manager::controllers::node_lifecycle::NodeHealthTracker;
use controller_manager::{CONTROLLERS, ControllerDescriptor, ControllerSettings};
use daemon::Clock;
use parking_lot::Mutex;
use serde_json::{Value, json};
use wire::apiserver::watch_event::Type;
use wire::apiserver::{Object, WatchEvent};

use crate::property::{is_terminating, text};

static CATALOG: LazyLock<Catalog> = LazyLock::new(Catalog::builtin);

/// An index into `CONTROLLERS` and the key to reconcile.
pub(crate) type WorkItem = (usize, Key);

pub(crate) struct SimulatedCluster {
    /// Keyed by resource and name. There is only one namespace.
    objects: BTreeMap<(String, String), Value>,
    revision: i64,
    cache: Cache,
    clock: Clock,
    queue: Arc<Mutex<BTreeSet<WorkItem>>>,
    /// Requeued work, ordered by the monotonic time at which it is due.
    delayed: BTreeSet<(Duration, WorkItem)>,
    /// Whether each key is reconciled to convergence without interleaving.
    pub(crate) check_convergence: bool,
    /// The controllers that have executed an action.
    pub(crate) acted: BTreeSet<&'static str>,
}

fn find_resource(resource: &str) -> &'static Resource {
    CATALOG.all().iter().find(|api_resource| api_resource.plural == resource).expect(resource)
}

/// Converts a `serde_json` value to the API server's own JSON type.
fn to_tree(value: &Value) -> Tree {
    apimachinery::codec::json::parse(value.to_string().as_bytes()).unwrap()
}

impl SimulatedCluster {
    pub(crate) fn new(settings: &ControllerSettings, check_convergence: bool) -> Self {
        let unused = Client::new(testkit::fake_api::FakeApi::new().channel(), "test");
        let cache = controller_manager::shared_informers(&unused).build_without_watches();
        let clock = Clock::manual("2030-01-01T00:00:00Z".parse().unwrap());
        NodeHealthTracker::start(&cache, &clock, settings.node_monitor_grace_period);
        settings.attach_to(&cache);

        let queue = Arc::<Mutex<BTreeSet<WorkItem>>>::default();
        for (controller_index, ControllerDescriptor { controller, .. }) in
            CONTROLLERS.iter().enumerate()
        {
            let queue = queue.clone();
            controller.add_event_handlers(&cache, move |_, key| {
                queue.lock().extend([(controller_index, key)])
            });
        }

        Self {
            objects: BTreeMap::new(),
            revision: 0,
            cache,
            clock,
            queue,
            delayed: BTreeSet::new(),
            check_convergence,
            acted: BTreeSet::new(),
        }
    }

    pub(crate) fn list(&self, resource: &str) -> Vec<&Value> {
        self.objects
            .iter()
            .filter(|((plural, _), _)| plural == resource)
            .map(|(_, object)| object)
            .collect()
    }

    /// Returns an object, or null if it does not exist.
    pub(crate) fn get(&self, resource: &str, name: &str) -> &Value {
        self.objects.get(&(resource.into(), name.into())).unwrap_or(&Value::Null)
    }

    pub(crate) fn now(&self) -> String {
        apimachinery::time::format(self.clock.now()).to_string()
    }

    /// Creates or merge-patches an object, including its status. `null` deletes it.
    pub(crate) fn write(&mut self, resource: &str, name: &str, change: &Value) {
        let api_resource = find_resource(resource);
        let old = to_tree(self.get(resource, name));
        if change.is_null() {
            return self.delete(api_resource, name, None);
        }

        if api_resource.kind == "PersistentVolumeClaim"
            && old["status"]["phase"].text() == "Pending"
            && change["spec"].is_object()
        {
            return; // The API server rejects this update.
        }

        let mut new = if old.is_null() {
            self.prepare_new_object(api_resource, &json!({"metadata": {"name": name}}))
        } else {
            old.clone()
        };
        patch::merge::apply(&mut new, to_tree(change));
        api::defaults::finalize_for_storage(&mut new, api_resource);

        if !old.is_null() && new["spec"] != old["spec"] {
            apimachinery::meta::set_field(
                &mut new,
                "generation",
                apimachinery::meta::generation(&old) + 1,
            );
        }

        self.store(api_resource, new);
    }

    fn prepare_new_object(&self, api_resource: &Resource, body: &Value) -> Tree {
        let mut new = to_tree(body);
        let uid = format!("00000000-0000-4000-8000-{:012}", self.revision);
        new.set("apiVersion", api_resource.api_version());
        new.set("kind", api_resource.kind.as_ref());

        // Add the finalizers that admission would add.
        for (kind, short) in [
            ("PersistentVolume", "pv"),
            ("PersistentVolumeClaim", "pvc"),
            ("VolumeAttributesClass", "vac"),
        ] {
            if api_resource.kind == kind && new["metadata"]["finalizers"].is_null() {
                apimachinery::meta::set_field(
                    &mut new,
                    "finalizers",
                    to_tree(&json!([format!("kubernetes.io/{short}-protection")])),
                );
            }
        }

        let random = [0, 4, 8, 12, 16].map(|bits| (self.revision >> bits & 15) as u8);
        let create_context =
            strategy::CreateContext { uid: &uid, namespace: "ns", now: self.clock.now(), random };
        strategy::prepare_for_create(&mut new, api_resource, create_context);

        new
    }

    /// Marks an object as terminating. By default, only a running pod gets a grace period.
    fn delete(&mut self, api_resource: &Resource, name: &str, grace_s: Option<i64>) {
        let old = self.get(&api_resource.plural, name);
        if old["metadata"]["deletionTimestamp"].is_null() && !old.is_null() {
            let is_running = old["status"]["phase"] == "Running";
            let grace_s = grace_s.unwrap_or(i64::from(is_running));
            let deletion_fields =
                json!({"deletionTimestamp": self.now(), "deletionGracePeriodSeconds": grace_s});
            self.write(&api_resource.plural, name, &json!({"metadata": deletion_fields}));
        }
    }

    /// Stores an object and notifies the cache. It is removed once it has no grace period and no
    /// finalizers left.
    fn store(&mut self, api_resource: &Resource, new: Tree) {
        let name = apimachinery::meta::name(&new).to_owned();
        let namespace = apimachinery::meta::namespace(&new).to_owned();
        let mut new: Value = serde_json::from_slice(&new.to_bytes()).unwrap();

        if new == *self.get(&api_resource.plural, &name) {
            return;
        }

        self.revision += 1;
        let meta = &mut new["metadata"];
        meta["resourceVersion"] = self.revision.to_string().into();

        let removed = meta["deletionGracePeriodSeconds"] == 0 && meta["finalizers"].is_null();
        let uid = meta["uid"].clone();
        let key = (api_resource.plural.to_string(), name.clone());
        let json = new.to_string().into();
        drop(if removed { self.objects.remove(&key) } else { self.objects.insert(key, new) });

        let object =
            Some(Object { name, namespace, revision: self.revision, json, ..Object::default() });
        let r#type = if removed { Type::Deleted } else { Type::Modified }.into();
        self.cache.apply_event(
            &api_resource.kind,
            WatchEvent { r#type, object, ..WatchEvent::default() },
        );

        // Stand in for the garbage collector.
        let dependents = self
            .objects
            .iter()
            .filter(|(_, one)| removed && one["metadata"]["ownerReferences"][0]["uid"] == uid);

        for (resource, name) in dependents.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.write(&resource, &name, &Value::Null);
        }
    }

    /// Removes one item from the work queue.
    pub(crate) fn dequeue(&self, index: usize) -> Option<WorkItem> {
        let mut queue = self.queue.lock();
        let work = queue.iter().nth(index % queue.len().max(1)).cloned()?;
        queue.take(&work)
    }

    pub(crate) fn plan(&self, (controller_index, key): &WorkItem) -> Plan {
        (CONTROLLERS[*controller_index].controller.reconcile)(
            &self.cache,
            key,
            None,
            self.clock.now(),
        )
        .unwrap_or_default()
    }

    /// Returns the objects that are not terminating, by UID and without their status.
    pub(crate) fn snapshot(&self) -> Value {
        let mut objects_by_uid = json!({});
        for object in self.objects.values().filter(|object| !is_terminating(object)) {
            let uid = text(&object["metadata"]["uid"]);
            objects_by_uid[uid] = object.clone();
            objects_by_uid[uid]["status"] = Value::Null;
        }

        objects_by_uid
    }

    /// Executes a plan, simulating a crash after `max_actions` actions.
    pub(crate) fn execute_plan(&mut self, work: &WorkItem, plan: Plan, max_actions: usize) {
        let controller = &CONTROLLERS[work.0].controller;
        self.delayed
            .extend(plan.requeue_after.map(|wait| (self.clock.monotonic() + wait, work.clone())));

        for (nth, action) in plan.actions.into_iter().enumerate() {
            self.acted.insert(controller.name);
            if nth >= max_actions || !self.execute(action.op) {
                self.queue.lock().insert(work.clone());
                break;
            }
        }
    }

    /// Executes one action. Returns `false` on a conflict, and panics if the write is invalid.
    fn execute(&mut self, op: Op) -> bool {
        let (kind, key, is_status, patch) = match op {
            Op::Event { .. } => return true,
            Op::Delete { kind, key, options } => {
                self.delete(find_resource(&kind.resource), &key.name, options.grace_period_seconds);
                return true;
            }
            Op::Create { kind, body, .. } => {
                let api_resource = find_resource(&kind.resource);
                let new = self.prepare_new_object(api_resource, &body);
                let errors = validation::validate_create(api_resource, &new);
                assert!(errors.is_empty(), "{body}: {errors:?}");

                let is_free =
                    self.get(&api_resource.plural, apimachinery::meta::name(&new)).is_null();
                return is_free.then(|| self.store(api_resource, new)).is_some();
            }
            Op::Status { kind, key, resource_version, mut patch, .. } => {
                patch["metadata"] = json!({"resourceVersion": resource_version});
                (kind, key, true, Patch::Merge(patch))
            }
            Op::Patch { kind, key, subresource, patch } => {
                (kind, key, subresource == Some(Subresource::Status), patch)
            }
        };

        let api_resource = find_resource(&kind.resource);
        let old = to_tree(self.get(&kind.resource, &key.name));
        let mut new = old.clone();

        match &patch {
            _ if old.is_null() => return false,
            Patch::Merge(change) => patch::merge::apply(&mut new, to_tree(change)),
            Patch::Strategic(change) => {
                new = patch::strategic::apply(new, &to_tree(change), &api_resource.schema).unwrap()
            }
            other => panic!("unsupported patch type: {other:?}"),
        }

        // A patch that carries a stale `resourceVersion` conflicts.
        if new["metadata"]["resourceVersion"] != old["metadata"]["resourceVersion"] {
            return false;
        }

        let errors = if is_status {
            strategy::prepare_for_status_update(&mut new, &old, api_resource);
            validation::validate_status_update(api_resource, &new, &old)
        } else {
            strategy::prepare_for_update(&mut new, &old, api_resource);
            validation::validate_update(api_resource, &new, &old)
        };
        assert!(errors.is_empty(), "{kind} {patch:?}: {errors:?}");
        self.store(api_resource, new);

        true
    }

    /// Advances the clock and renews all node leases.
    pub(crate) fn advance(&mut self, seconds: u64) {
        self.clock.advance(Duration::from_secs(seconds));
        for node in self.cache.keys("Node") {
            self.write("leases", &node.name, &json!({"spec": {"holderIdentity": self.now()}}));
        }
        while self.delayed.first().is_some_and(|(due, _)| *due <= self.clock.monotonic()) {
            self.queue.lock().extend(self.delayed.pop_first().map(|(_, work)| work));
        }
    }

    /// Returns the writes that controllers would make if woken. Any entry is a missed wakeup.
    pub(crate) fn pending_writes(&self) -> Vec<(&str, Op)> {
        let writes = CONTROLLERS.iter().flat_map(|ControllerDescriptor { controller, .. }| {
            let plan = |key| (controller.reconcile)(&self.cache, &key, None, self.clock.now());
            let plans = controller.keys(&self.cache).into_iter().filter_map(plan);
            plans.flat_map(|plan| plan.actions).map(|action| (controller.name, action.op))
        });
        writes.filter(|(_, op)| !matches!(op, Op::Event { .. })).collect()
    }
}

//! Runs random sequences of grants, revocations, restores and other writes, between any two steps of the
//! runner. All writes pass admission.

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::meta;
use apimachinery::value::Value;
use client::operation::Next;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::AccessGrant;
use kinds::access_grant::{AccessGrantSpec, GrantPhase, NAMESPACE, Role, UID_ANNOTATION};
use proptest::prelude::*;
use serde_json::json;
use tenancy::admission::{self, Cluster, Write};

use crate::objects::{self, GrantObjects};
use crate::steps::{Observed, Step, next_step};
use crate::survey::Survey;

const NAME: &str = "ci";
const SHOP: &str = "shop";
const EXPIRY_SECOND: i64 = 100;

/// More steps than any grant takes.
const SETTLING_STEPS: usize = 20;

#[derive(Debug, Clone, Copy)]
enum Event {
    /// Several steps of the runner. It keeps nothing between them, so any event may be a crash too.
    Run(usize),
    Grant,
    /// A client requests a token if the grant is active.
    Issue,
    DeleteGrant,
    DeleteAccount,
    DeleteBinding,
    DeleteNamespace,
    /// Create all that was deleted again, with new UIDs, as `undelete` and a restore do.
    Revive,
    /// Write one of [`escapes`].
    Escape(usize),
    SetClock(i64),
}

/// The objects that give the deployer of `shop` a host.
fn escapes() -> [serde_json::Value; 3] {
    let subjects = json!([{"kind": "ServiceAccount", "namespace": SHOP, "name": "default"}]);
    [
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": SHOP, "name": "escape"}, "spec": {"hostPID": true}}),
        json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding", "metadata": {"name": "escape"}, "subjects": subjects}),
        json!({
            "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "escape"},
            "spec": {"hostPath": {"path": "/"}, "claimRef": {"namespace": SHOP}},
        }),
    ]
}

#[derive(Default)]
struct World {
    /// By resource and key.
    objects: BTreeMap<[String; 2], Value>,
    deleted: Vec<Value>,
    grant: Option<AccessGrant>,
    /// The UIDs in the tokens that were issued, and whether a user has revoked each since.
    tokens: BTreeMap<String, bool>,
    second: i64,
    next_uid: u32,
}

impl Cluster for World {
    fn get(&self, resource: &str, key: &str) -> Option<Arc<Value>> {
        self.objects.get(&[resource, key].map(str::to_owned)).cloned().map(Arc::new)
    }

    fn list(&self, resource: &str) -> Vec<Arc<Value>> {
        self.all(resource).into_iter().map(Arc::new).collect()
    }
}

impl World {
    fn all(&self, resource: &str) -> Vec<Value> {
        self.objects
            .iter()
            .filter(|([own, _], _)| own == resource)
            .map(|(_, object)| object.clone())
            .collect()
    }

    fn uid(&mut self) -> String {
        self.next_uid += 1;
        self.next_uid.to_string()
    }

    fn put(&mut self, object: Value) {
        let (kind, key) = objects::address(&object);
        let id = [kind.resource.clone(), key.to_string()];
        let resource = (&*kind.group, &*kind.resource);
        let old = self.objects.get(&id);
        let write = Write {
            user: "",
            resource,
            namespace: &key.namespace,
            object: &object,
            old,
            is_delete: false,
        };

        let has_namespace =
            key.namespace.is_empty() || self.get("namespaces", &key.namespace).is_some();
        if has_namespace && admission::check(&write, self).is_ok() {
            self.objects.insert(id, object);
        }
    }

    fn create(&mut self, mut object: Value) {
        let (kind, key) = objects::address(&object);
        if self.get(&kind.resource, &key.to_string()).is_none() {
            meta::set_field(&mut object, "uid", self.uid());
            self.put(object);
        }
    }

    fn delete(&mut self, matches: impl Fn(&Value) -> bool) {
        self.deleted.extend(
            self.objects.extract_if(.., |_, object| matches(object)).map(|(_, object)| object),
        );
    }

    fn revoke(&mut self, matches: impl Fn(&Value) -> bool) {
        self.delete(matches);
        self.tokens.values_mut().for_each(|is_revoked| *is_revoked = true);
    }

    fn record(&mut self, spec: AccessGrantSpec) {
        let metadata = ObjectMeta {
            name: Some(NAME.to_owned()),
            uid: Some(self.uid()),
            ..ObjectMeta::default()
        };
        self.grant.get_or_insert(AccessGrant { metadata, spec, status: Default::default() });
    }

    fn observe(&self) -> Observed {
        let namespace = |name| self.get("namespaces", name).map(Arc::unwrap_or_clone);
        let all_bindings = [self.all("clusterrolebindings"), self.all("rolebindings")].concat();
        let survey = Survey {
            name: SHOP.to_owned(),
            namespace: namespace(SHOP),
            workloads: self.all("pods"),
            volumes: self.all("persistentvolumes"),
            ..Survey::default()
        };

        Observed {
            now: Timestamp::from_second(self.second).unwrap(),
            grant: self.grant.clone(),
            objects: GrantObjects {
                name: NAME.to_owned(),
                account: self.all("serviceaccounts").pop(),
                all_bindings,
            },
            home: namespace(NAMESPACE),
            survey,
            retired_secrets: Vec::new(),
        }
    }

    /// Collects garbage, and performs a step. Returns whether there was one.
    fn run(&mut self) -> bool {
        let uid = self.grant.as_ref().and_then(|grant| grant.metadata.uid.clone());
        self.delete(|object| {
            objects::owner(object).is_some_and(|owner| Some(owner) != uid.as_deref())
        });

        let Next::Step(step) = next_step(&self.observe()) else { return false };
        match step {
            Step::Create(object) => self.create(object),
            Step::Patch(mut object, patch) => {
                apimachinery::patch::merge::apply(&mut object, patch.into());
                self.put(object);
            }
            Step::Delete(deleted) => self.delete(|object| *object == deleted),
            Step::MoveRetiredSecrets => unreachable!("the model has no releases"),
            Step::Record(spec) => self.record(spec),
            Step::Forget => self.grant = None,
            Step::SetStatus(status) => self.grant.as_mut().unwrap().status = status,
        }
        true
    }

    fn phase(&self) -> Option<GrantPhase> {
        self.grant.as_ref().map(|grant| grant.status.phase)
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Run(steps) => {
                for _ in 0..steps {
                    self.run();
                }
            }
            Event::Grant => self.record(deployer()),
            Event::Issue if self.phase() == Some(GrantPhase::Active) => {
                let account = self
                    .all("serviceaccounts")
                    .pop()
                    .filter(|account| self.works(meta::uid(account)));
                self.tokens.extend(account.map(|account| (meta::uid(&account).to_owned(), false)));
            }
            Event::Issue => {}

            Event::DeleteGrant => {
                self.grant = None;
                self.revoke(|object| objects::owner(object).is_some());
            }
            Event::DeleteAccount => self.revoke(|object| object["kind"].text() == "ServiceAccount"),
            // These are final only once the runner has seen them.
            Event::DeleteBinding => {
                self.revoke(|object| object["kind"].text() == "RoleBinding");
                self.settle();
            }
            Event::DeleteNamespace => {
                self.revoke(|object| meta::namespace(object) == SHOP || meta::name(object) == SHOP);
                self.settle();
            }
            Event::Revive => {
                for mut object in std::mem::take(&mut self.deleted) {
                    object.remove_at(&["metadata", "ownerReferences"]);
                    self.create(object);
                }
            }
            Event::Escape(index) => self.create(escapes()[index].clone().into()),
            Event::SetClock(second) => self.second = second,
        }
    }

    /// Returns whether a token for the account `uid` has the role.
    fn works(&self, uid: &str) -> bool {
        let is_bound = |binding: &Value| {
            meta::annotation(binding, UID_ANNOTATION).is_none_or(|own| own == uid)
                && !binding["subjects"].is_empty()
        };
        self.all("serviceaccounts").iter().any(|account| meta::uid(account) == uid)
            && self.all("rolebindings").iter().any(is_bound)
    }

    fn check(&self) {
        let has_access = self.tokens.keys().any(|uid| self.works(uid));
        let has_escape = self.objects.values().any(|object| meta::name(object) == "escape");
        assert!(!(has_access && has_escape), "a deployer reaches the host");
        assert!(
            self.tokens.iter().all(|(uid, is_revoked)| !is_revoked || !self.works(uid)),
            "a revocation is undone"
        );
    }

    fn settle(&mut self) {
        assert!((0..SETTLING_STEPS).any(|_| !self.run()), "the grant does not settle");
        self.check();

        let works =
            self.all("serviceaccounts").iter().any(|account| self.works(meta::uid(account)));
        assert_ne!(self.phase(), Some(GrantPhase::Pending));
        assert_eq!(
            works,
            self.phase() == Some(GrantPhase::Active),
            "the phase is {:?}",
            self.phase()
        );
    }
}

fn deployer() -> AccessGrantSpec {
    AccessGrantSpec {
        role: Role::Deployer,
        namespace: Some(SHOP.to_owned()),
        expiration_time: Timestamp::from_second(EXPIRY_SECOND).unwrap().into(),
        allow_host_access: false,
        keep_bindings: false,
        adopted_account_uid: None,
    }
}

fn event() -> impl Strategy<Value = Event> {
    use Event::*;
    prop_oneof![
        6 => (1..8_usize).prop_map(Run),
        6 => proptest::sample::select(&[Grant, Issue][..]),
        3 => proptest::sample::select(&[DeleteGrant, DeleteAccount, DeleteBinding, DeleteNamespace, Revive, Revive][..]),
        1 => (0..escapes().len()).prop_map(Escape),
        1 => (0..2 * EXPIRY_SECOND).prop_map(SetClock),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn no_writer_gives_a_deployer_the_host_or_undoes_a_revocation(events in prop::collection::vec(event(), 0..40)) {
        let mut world = World::default();
        for event in events {
            world.apply(event);
            world.check();
        }
        world.settle();
    }
}

#[test]
fn grant_of_0_3_0_is_recorded_and_keeps_its_token() {
    for (has_account, phase) in [(true, GrantPhase::Active), (false, GrantPhase::Revoked)] {
        let mut world = World::default();
        world.record(deployer());
        world.settle();

        world.grant = None;
        for object in world.objects.values_mut() {
            object.remove_at(&["metadata", "ownerReferences"]);
        }
        let account = world.all("serviceaccounts").remove(0);
        world.delete(|object| !has_account && *object == account);
        world.settle();

        assert_eq!(world.phase(), Some(phase));
        assert_eq!(world.works(meta::uid(&account)), has_account);
        assert_eq!(world.grant.unwrap().spec.to_string(), "deployer of namespace shop");
    }
}

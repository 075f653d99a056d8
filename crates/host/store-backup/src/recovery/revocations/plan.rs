//! Decides how the objects of a backup change, so that no revoked credential works again.

mod rights;

use std::collections::BTreeMap;

use auth::identity::ADMIN_BINDING;
use auth::node_component::{REMOVED_NODES, REQUIRE_CREDENTIAL_IDS};
use kinds::cluster_config::SECRET_PREFIX as BACKUP_SECRET_PREFIX;
use kinds::host::{HostSpec, REVOKED_CREDENTIAL_ID};
use pki::admin_credentials::{GROUP_PREFIX, new_group_name};
use pki::key_rotation::RECORD as ROTATION_RECORD;
use serde_json::{Value, json};
use well_known::annotations::WIREGUARD;
use well_known::ingress_nodes::CONTROL_PLANE_LABEL;

const ACCOUNTS: &str = "/registry/serviceaccounts/";
const CLUSTER_CONFIGS: &str = "/registry/ironclad.io/clusterconfigs/";
const CLUSTER_ROLE_BINDINGS: &str = "/registry/clusterrolebindings/";
const CLUSTER_ROLES: &str = "/registry/clusterroles/";
const HOSTS: &str = "/registry/ironclad.io/hosts/";
const NODES: &str = "/registry/minions/";
const PODS: &str = "/registry/pods/";
const ROLE_BINDINGS: &str = "/registry/rolebindings/";
const ROLES: &str = "/registry/roles/";
const SECRETS: &str = "/registry/secrets/";
const SYSTEM_CONFIG_MAPS: &str = "/registry/configmaps/kube-system/";
const SYSTEM_SECRETS: &str = "/registry/secrets/kube-system/";

const TOKEN_SECRET_TYPE: &str = "kubernetes.io/service-account-token";
const ACCOUNT_UID_ANNOTATION: &str = "kubernetes.io/service-account.uid";

/// What a restore has done about credentials.
#[derive(Debug, PartialEq, Eq)]
pub enum Revocations {
    /// The replaced store was read, and its revocations still hold.
    CarriedOver {
        /// The bindings and roles that give fewer rights than in the backup, as kubectl names them.
        /// The restored state has their current versions.
        lost_rights: Vec<String>,
    },
    /// They are unknown, so the admin kubeconfigs, all tokens and the rights of people are revoked.
    Unknown {
        /// The workers that must join again.
        workers: Vec<String>,
        /// The bindings that have lost their users and groups, as manifests that would give them back.
        suspended_bindings: Vec<Value>,
    },
}

/// Objects by their storage keys. One that cannot be read is `Null`.
#[derive(Debug, Default)]
pub(super) struct Objects(BTreeMap<String, Value>);

impl Objects {
    /// Returns whether the object with this key may decide about a credential.
    pub(super) fn is_relevant(key: &str) -> bool {
        let prefixes = [
            ACCOUNTS,
            CLUSTER_CONFIGS,
            CLUSTER_ROLE_BINDINGS,
            CLUSTER_ROLES,
            HOSTS,
            NODES,
            PODS,
            ROLE_BINDINGS,
            ROLES,
            SECRETS,
            SYSTEM_CONFIG_MAPS,
        ];
        prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Keeps what the plan reads of an object. There may be very many pods and Secrets.
    pub(super) fn insert(&mut self, key: &str, object: Option<Value>) {
        let mut object = object.unwrap_or_default();
        let is_other_secret = key.starts_with(SECRETS)
            && !key.starts_with(SYSTEM_SECRETS)
            && object["type"] != TOKEN_SECRET_TYPE;
        if (key.starts_with(PODS) || is_other_secret) && !object.is_null() {
            object = json!({"metadata": {"uid": uid(&object)}});
        }
        self.0.insert(key.to_owned(), object);
    }

    /// Returns the objects whose keys start with `prefix`.
    fn under<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a Value)> {
        let from_prefix = self.0.range(prefix.to_owned()..);
        from_prefix
            .map(|(key, object)| (key.as_str(), object))
            .take_while(move |(key, _)| key.starts_with(prefix))
    }

    fn get(&self, key: &str) -> Option<&Value> {
        self.0.get(key).filter(|object| !object.is_null())
    }

    /// Returns the current version of `saved`, unless it was deleted or recreated.
    fn get_same(&self, key: &str, saved: &Value) -> Option<&Value> {
        self.get(key).filter(|object| uid(object) == uid(saved))
    }
}

/// One change of an object in the backup.
#[derive(Debug, PartialEq)]
pub(super) enum Change {
    Delete,
    Replace(Value),
    /// Set this field of the metadata.
    Metadata(&'static str, Value),
}

impl Change {
    fn to_version(object: Option<&Value>) -> Self {
        object.cloned().map_or(Self::Delete, Self::Replace)
    }
}

type Changes = BTreeMap<String, Change>;

pub(super) struct Plan {
    pub(super) changes: Changes,
    /// The UIDs that the changes give to objects, by their former ones.
    pub(super) new_uids: BTreeMap<String, Value>,
    pub(super) revocations: Revocations,
}

/// Plans the changes of the `saved` objects. `has_later_keys` means that the restore keeps the keys of
/// a later rotation than the backup's.
pub(super) fn plan(saved: &Objects, current: Option<&Objects>, has_later_keys: bool) -> Plan {
    let mut changes = Changes::new();
    revoke_token_secrets(saved, current, &mut changes);
    if has_later_keys {
        let key = format!("{SYSTEM_CONFIG_MAPS}{ROTATION_RECORD}");
        let record = current.and_then(|current| current.get(&key));
        changes.insert(key, Change::to_version(record));
    }

    let revocations = match current {
        Some(current) => {
            carry_over_settings(saved, current, &mut changes);
            carry_over_nodes(saved, current, &mut changes);
            carry_over_uids(saved, current, &mut changes);
            let lost_rights = rights::carry_over(saved, current, &mut changes);
            Revocations::CarriedOver { lost_rights }
        }
        None => {
            revoke_admin_kubeconfigs(saved, &mut changes);
            revoke_accounts(saved, &mut changes);
            let suspended_bindings = rights::suspend(saved, &mut changes);
            Revocations::Unknown {
                workers: revoke_workers(saved, &mut changes),
                suspended_bindings,
            }
        }
    };
    Plan { new_uids: new_uids(saved, &changes), changes, revocations }
}

fn new_uids(saved: &Objects, changes: &Changes) -> BTreeMap<String, Value> {
    let mut uids = BTreeMap::new();
    for (key, change) in changes {
        let new = match change {
            Change::Replace(object) => uid(object),
            Change::Metadata("uid", new) => new,
            Change::Metadata(..) | Change::Delete => continue,
        };
        if let Some(old) = saved.get(key).and_then(|object| uid(object).as_str())
            && new != old
        {
            uids.insert(old.to_owned(), new.clone());
        }
    }
    uids
}

fn uid(object: &Value) -> &Value {
    &object["metadata"]["uid"]
}

fn new_uid() -> Value {
    uuid::Uuid::new_v4().to_string().into()
}

/// Keeps only those join tokens and long-lived ServiceAccount tokens that still exist. The token
/// controller fills an emptied Secret again.
fn revoke_token_secrets(saved: &Objects, current: Option<&Objects>, changes: &mut Changes) {
    let join_tokens = format!("{SYSTEM_SECRETS}{}", auth::bootstrap::SECRET_PREFIX);

    for (key, secret) in saved.under(SECRETS) {
        let is_join_token = key.starts_with(&join_tokens);
        if !is_join_token && secret["type"] != TOKEN_SECRET_TYPE {
            continue;
        }

        let existing = current.and_then(|current| current.get_same(key, secret));
        let change = if existing.is_some() || is_join_token {
            Change::to_version(existing)
        } else {
            let mut emptied = secret.clone();
            emptied["metadata"]["uid"] = new_uid();
            remove(&mut emptied, "/data", "token");
            remove(&mut emptied, "/metadata/annotations", ACCOUNT_UID_ANNOTATION);
            Change::Replace(emptied)
        };
        changes.insert(key.to_owned(), change);
    }
}

fn remove(object: &mut Value, pointer: &str, key: &str) {
    if let Some(map) = object.pointer_mut(pointer).and_then(Value::as_object_mut) {
        map.remove(key);
    }
}

/// Keeps the admin kubeconfig's group, and the cluster-wide settings with the recovery key and the
/// bucket's credentials.
fn carry_over_settings(saved: &Objects, current: &Objects, changes: &mut Changes) {
    let admin_binding = format!("{CLUSTER_ROLE_BINDINGS}{ADMIN_BINDING}");
    let removed_nodes = format!("{SYSTEM_CONFIG_MAPS}{REMOVED_NODES}");
    let require_ids = format!("{SYSTEM_CONFIG_MAPS}{REQUIRE_CREDENTIAL_IDS}");
    for key in [admin_binding, removed_nodes, require_ids] {
        if saved.0.contains_key(&key) || current.0.contains_key(&key) {
            let change = Change::to_version(current.get(&key));
            changes.insert(key, change);
        }
    }

    let backup_secrets = format!("{SYSTEM_SECRETS}{BACKUP_SECRET_PREFIX}");
    for (key, object) in current.under(CLUSTER_CONFIGS).chain(current.under(&backup_secrets)) {
        if !object.is_null() {
            changes.insert(key.to_owned(), Change::Replace(object.clone()));
        }
    }
}

/// Keeps the Hosts, which say whose certificates are valid, and the nodes' WireGuard keys.
fn carry_over_nodes(saved: &Objects, current: &Objects, changes: &mut Changes) {
    for (key, _) in saved.under(HOSTS).chain(current.under(HOSTS)) {
        changes.insert(key.to_owned(), Change::to_version(current.get(key)));
    }

    for (key, node) in saved.under(NODES) {
        let host = current.get(&key.replacen(NODES, HOSTS, 1));
        let was_removed = host.is_some_and(|host| host["spec"]["removed"] == true);
        let change = match current.get(key) {
            None if was_removed => Some(Change::Delete),
            existing => with_wireguard_key_of(node, existing),
        };
        changes.extend(change.map(|change| (key.to_owned(), change)));
    }
}

/// Returns the change that gives a `saved` Node the WireGuard key that it has now, or none.
fn with_wireguard_key_of(saved: &Value, current: Option<&Value>) -> Option<Change> {
    let mut annotations = saved["metadata"]["annotations"].as_object()?.clone();
    annotations.remove(WIREGUARD)?;

    let state = current.and_then(|node| node["metadata"]["annotations"].get(WIREGUARD));
    annotations.extend(state.map(|state| (WIREGUARD.to_owned(), state.clone())));
    Some(Change::Metadata("annotations", annotations.into()))
}

/// A token names the UIDs of its ServiceAccount and of the pod, Secret or Node that it is bound to. So
/// a deleted one returns with another.
fn carry_over_uids(saved: &Objects, current: &Objects, changes: &mut Changes) {
    for prefix in [ACCOUNTS, NODES, PODS, SECRETS] {
        for (key, object) in saved.under(prefix) {
            if object.is_null() || current.get_same(key, object).is_some() {
                continue;
            }

            // The tokens of a recreated object stay valid. But a node must not take two pods for one.
            let recreated = if prefix == PODS { None } else { current.get(key) };
            let uid = recreated.map_or_else(new_uid, |recreated| uid(recreated).clone());
            let change = match changes.remove(key) {
                None => Change::Metadata("uid", uid),
                Some(Change::Metadata(field, value)) => {
                    let mut edited = object.clone();
                    edited["metadata"][field] = value;
                    edited["metadata"]["uid"] = uid;
                    Change::Replace(edited)
                }
                Some(deleted_or_replaced) => deleted_or_replaced,
            };
            changes.insert(key.to_owned(), change);
        }
    }
}

fn revoke_admin_kubeconfigs(saved: &Objects, changes: &mut Changes) {
    let key = format!("{CLUSTER_ROLE_BINDINGS}{ADMIN_BINDING}");
    let mut binding = saved.get(&key).cloned();

    let subjects = binding.as_mut().and_then(|binding| binding["subjects"].as_array_mut());
    for subject in subjects.into_iter().flatten() {
        if subject["name"].as_str().is_some_and(|name| name.starts_with(GROUP_PREFIX)) {
            subject["name"] = new_group_name().into();
        }
    }
    changes.insert(key, Change::to_version(binding.as_ref()));
}

/// Revokes all ServiceAccount tokens. A node agent requests new ones for its pods when it starts.
fn revoke_accounts(saved: &Objects, changes: &mut Changes) {
    for (key, _) in saved.under(ACCOUNTS).filter(|(_, account)| !account.is_null()) {
        changes.insert(key.to_owned(), Change::Metadata("uid", new_uid()));
    }
}

/// Revokes the certificates and the WireGuard keys of all workers, and names those that have a Node.
fn revoke_workers(saved: &Objects, changes: &mut Changes) -> Vec<String> {
    let mut hosts = BTreeMap::new();
    for (key, host) in saved.under(HOSTS) {
        if host["spec"]["role"] == "Worker" {
            hosts.insert(key.to_owned(), host.clone());
        }
    }

    let mut workers = Vec::new();
    for (key, node) in saved.under(NODES) {
        let labels = &node["metadata"]["labels"];
        if labels.get(CONTROL_PLANE_LABEL).is_some()
            || labels.get(well_known::labels::FLEET).is_some()
        {
            continue;
        }

        // A backup of 0.2.0 has no Hosts.
        let name = &key[NODES.len()..];
        hosts.entry(format!("{HOSTS}{name}")).or_insert_with(|| new_host(name, node));
        changes.extend(with_wireguard_key_of(node, None).map(|change| (key.to_owned(), change)));
        workers.push(name.to_owned());
    }

    for (key, mut host) in hosts {
        host["spec"]["credentialID"] = REVOKED_CREDENTIAL_ID.into();
        changes.insert(key, Change::Replace(host));
    }

    // A worker that joined after the backup has no Host here.
    let metadata =
        json!({"namespace": "kube-system", "name": REQUIRE_CREDENTIAL_IDS, "uid": new_uid()});
    let marker = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
    changes
        .insert(format!("{SYSTEM_CONFIG_MAPS}{REQUIRE_CREDENTIAL_IDS}"), Change::Replace(marker));
    workers
}

fn new_host(name: &str, node: &Value) -> Value {
    json!({
        "apiVersion": format!("{}/{}", kinds::GROUP, kinds::VERSION),
        "kind": "Host",
        "metadata": {
            "name": name,
            "uid": new_uid(),
            "generation": 1,
            "creationTimestamp": node["metadata"]["creationTimestamp"],
        },
        "spec": HostSpec::default(),
    })
}

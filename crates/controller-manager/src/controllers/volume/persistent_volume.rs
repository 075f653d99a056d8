//! The PersistentVolume controller: binds PVCs to PVs, provisions volumes and reclaims released
//! ones.
//!
//! The built-in provisioners create a PV on the node that the scheduler selected. The node agent
//! creates and deletes its data. See [`client::local_volumes`].
//!
//! External provisioners are triggered through the standard annotations.
//!
//! Upstream: `pkg/controller/volume/persistentvolume`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::history::UNDELETED_FROM_ANNOTATION;
use client::client::Object;
use client::local_volumes::{self, DIRECTORY_PROVISIONER, DRIVER, PROVISIONED_BY, is_built_in};
use client::{Action, Cache, Client, Controller, EventType, Key, Plan, Trigger, undeleted_claims};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass};
use serde_json::json;

mod matching;
mod undelete;

use matching::{claim_key, find_best_match, mismatch_reason, refers_to};

const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const STORAGE_PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
const BETA_STORAGE_PROVISIONER: &str = "volume.beta.kubernetes.io/storage-provisioner";
const IS_DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// The groups and kinds that the volume controller can fill a local volume from.
const DATA_SOURCES: [(&str, &str); 2] =
    [("", "PersistentVolumeClaim"), ("snapshot.storage.k8s.io", "VolumeSnapshot")];

/// How often a claim that binds immediately looks for a usable node.
const NODE_RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// Initial backoff for creating the built-in objects.
const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Whether the built-in StorageClasses are created.
#[derive(Debug, Clone, Copy, Default)]
pub struct LocalClassesEnabled(pub bool);

/// Indexes PVs by their `claimRef`, as `namespace/name`.
pub fn index_by_claim(volume: &PersistentVolume) -> Vec<String> {
    claim_key(volume).map(|key| key.to_string()).into_iter().collect()
}

/// Indexes PVs without a `claimRef` by storage class.
pub(crate) fn index_free_by_class(volume: &PersistentVolume) -> Vec<String> {
    let free = volume.spec.iter().filter(|spec| spec.claim_ref.is_none());
    free.map(|spec| spec.storage_class_name.clone().unwrap_or_default()).collect()
}

/// Indexes PVCs that are not bound under the empty string.
pub(crate) fn index_unbound_claims(claim: &PersistentVolumeClaim) -> Vec<String> {
    let phase = claim.status.as_ref().and_then(|s| s.phase.as_deref());
    (phase != Some("Bound")).then(String::new).into_iter().collect()
}

/// Creates the built-in CSIDriver, and a StorageClass for each built-in provisioner that has none.
/// `local-path` becomes the default unless another class is.
pub async fn ensure_local_classes(client: Client, cache: Cache) {
    cache.wait_for_kinds(&["StorageClass"]).await;
    let driver = json!({
        "metadata": {"name": DRIVER},
        "spec": {"attachRequired": false, "fsGroupPolicy": "File", "storageCapacity": true},
    });
    let driver: CSIDriver =
        client::json::from_value(driver).expect("the CSIDriver literal is valid");
    create_if_missing(&client, &driver).await;

    if cache.extension_or_default::<LocalClassesEnabled>().0 {
        for class in missing_classes(&cache.list::<StorageClass>()) {
            create_if_missing(&client, &class).await;
        }
    }
}

async fn create_if_missing<T: Object>(client: &Client, object: &T) {
    let mut backoff = daemon::Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    while let Some(error) = client.create(object).await.err().filter(|e| !e.is_already_exists()) {
        tracing::warn!(%error, kind = T::KIND, "failed to create a built-in object, will retry");
        tokio::time::sleep(backoff.delay()).await;
    }
}

/// Returns a StorageClass for each built-in provisioner that none of `classes` uses.
fn missing_classes(classes: &[Arc<StorageClass>]) -> Vec<StorageClass> {
    let has_default = classes.iter().any(|class| is_default(class));
    let built_in = [("local-limited", DRIVER), ("local-path", DIRECTORY_PROVISIONER)];

    let is_missing =
        |provisioner: &str| classes.iter().all(|class| class.provisioner != provisioner);
    let build = |(name, provisioner)| {
        let is_default = !has_default && provisioner == DIRECTORY_PROVISIONER;
        let class = json!({
            "metadata": {"name": name, "annotations": {IS_DEFAULT: is_default.to_string()}},
            "provisioner": provisioner,
            "reclaimPolicy": "Delete",
            "volumeBindingMode": "WaitForFirstConsumer",
            "allowVolumeExpansion": true,
        });
        client::json::from_value(class).expect("the StorageClass literal is valid")
    };
    built_in.into_iter().filter(|(_, provisioner)| is_missing(provisioner)).map(build).collect()
}

fn annotation<'a>(annotations: &'a BTreeMap<String, String>, name: &str) -> Option<&'a str> {
    annotations.get(name).map(String::as_str).filter(|value| !value.is_empty())
}

fn is_default(class: &StorageClass) -> bool {
    let annotations = class.metadata.annotations.as_ref();
    annotations.and_then(|a| annotation(a, IS_DEFAULT)) == Some("true")
}

/// A PVC with its candidate volumes and storage class.
#[derive(Debug)]
pub struct ClaimBindingState {
    claim: Arc<PersistentVolumeClaim>,
    /// The PV named by `spec.volumeName`.
    named_volume: Option<Arc<PersistentVolume>>,
    /// Without `spec.volumeName`: the PVs pre-bound to the claim, and the free PVs of its class.
    volumes: Vec<Arc<PersistentVolume>>,
    class: Option<Arc<StorageClass>>,
    default_class: Option<String>,
    /// For a local class that binds immediately: the nodes that may get the volume.
    nodes: Vec<String>,
    namespace: Option<Arc<Namespace>>,
}

/// Binds PVCs to PVs and triggers provisioning.
#[derive(Debug)]
pub struct PersistentVolumeBinder;

impl Controller for PersistentVolumeBinder {
    const NAME: &'static str = "persistentvolume-binder";
    type State = ClaimBindingState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("PersistentVolumeClaim"),
        Trigger::keys("PersistentVolume", |cache, changed| {
            let volume = changed.latest_as::<PersistentVolume>();
            let previous_claim = changed.old_as().and_then(claim_key);
            let mut keys =
                volume.and_then(claim_key).map_or_else(|| unbound_claims(cache), |key| vec![key]);
            keys.extend(previous_claim);

            keys
        }),
        Trigger::keys("StorageClass", |cache, _| unbound_claims(cache)),
        Trigger::keys("Namespace", |cache, changed| {
            let mut claims =
                cache.by_index::<PersistentVolumeClaim>("namespace", &changed.key.name);
            claims.retain(|claim| undeleted_claims::is_waiting(claim));
            claims.iter().map(|claim| Key::from_meta(&claim.metadata)).collect()
        }),
    ];

    // Reconcile serially, so that two claims never get the same volume.
    const MAX_CONCURRENT_RECONCILES: usize = 1;

    fn observe(cache: &Cache, key: &Key) -> Option<ClaimBindingState> {
        let claim = cache.get_by_key::<PersistentVolumeClaim>(key)?;
        let spec = claim.spec.clone().unwrap_or_default();
        let name = spec.volume_name.filter(|name| !name.is_empty());
        let named_volume = name.as_ref().and_then(|name| cache.get::<PersistentVolume>("", name));
        let class = spec.storage_class_name.unwrap_or_default();
        let mut volumes = Vec::new();

        if name.is_none() {
            volumes.extend(cache.by_index::<PersistentVolume>("claim", &key.to_string()));
            volumes.extend(cache.by_index::<PersistentVolume>("available-by-class", &class));
        }

        let class = cache.get::<StorageClass>("", &class);

        // If there are several default classes, the newest wins.
        let classes = cache.list::<StorageClass>();
        let defaults = classes.iter().filter(|class| is_default(class));
        let newest =
            defaults.max_by_key(|class| class.metadata.creation_timestamp.as_ref().map(|t| t.0));
        let default_class = newest.and_then(|class| class.metadata.name.clone());

        let is_immediate = |class: &&Arc<StorageClass>| {
            name.is_none() && is_built_in(&class.provisioner) && !delays_binding(class)
        };
        let nodes = class.as_ref().filter(is_immediate).map(|class| usable_nodes(cache, class));

        Some(ClaimBindingState {
            nodes: nodes.unwrap_or_default(),
            namespace: cache.get("", &key.namespace),
            claim,
            named_volume,
            volumes,
            class,
            default_class,
        })
    }

    fn reconcile(state: &ClaimBindingState, _: Timestamp) -> Plan {
        let claim = &*state.claim;
        let spec = claim.spec.clone().unwrap_or_default();
        let annotations = claim.metadata.annotations.clone().unwrap_or_default();

        if annotation(&annotations, BIND_COMPLETED).is_some() {
            return sync_bound_claim(state);
        }
        if claim.metadata.deletion_timestamp.is_some() {
            return Plan::new();
        }

        if let (None, Some(default)) = (&spec.storage_class_name, &state.default_class) {
            let patch = json!({"spec": {"storageClassName": default}});
            return Plan::new().push(Action::merge_if_unchanged(claim, patch));
        }

        if undeleted_claims::is_waiting(claim) {
            return undelete::reconcile_claim(state);
        }
        if spec.volume_name.is_some_and(|name| !name.is_empty()) {
            return match &state.named_volume {
                Some(volume) => bind_named(claim, volume),
                None => pending(claim),
            };
        }

        let delays_binding = state.class.as_deref().is_some_and(delays_binding);
        let selected_node = annotation(&annotations, SELECTED_NODE);

        if let Some(volume) = find_best_match(&state.volumes, claim, delays_binding) {
            return bind(claim, volume, ChosenBy::Controller);
        }

        // A volume populator may still bind a volume to the claim.
        let is_local = state.class.iter().any(|class| is_built_in(&class.provisioner));
        let source = spec.data_source_ref.as_ref();
        let source =
            source.map(|source| (source.api_group.as_deref().unwrap_or_default(), &*source.kind));
        if is_local && source.is_some_and(|source| !DATA_SOURCES.contains(&source)) {
            let message = "the built-in provisioners can fill a volume only from a \
                           PersistentVolumeClaim or a VolumeSnapshot. Waiting for a volume populator";
            return pending(claim).push(event(
                claim,
                EventType::Warning,
                "ProvisioningFailed",
                message,
            ));
        }

        if delays_binding && selected_node.is_none() {
            let message = "waiting for first consumer to be created before binding";
            return pending(claim).push(event(
                claim,
                EventType::Normal,
                "WaitForFirstConsumer",
                message,
            ));
        }

        // The UID spreads the claims evenly, and makes the choice repeatable.
        let uid = claim.metadata.uid.as_deref().unwrap_or_default();
        let index = uid.bytes().map(usize::from).sum::<usize>().checked_rem(state.nodes.len());
        provision(state, selected_node.or(index.map(|index| state.nodes[index].as_str())))
    }
}

fn delays_binding(class: &StorageClass) -> bool {
    class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
}

/// Returns the nodes that the class allows and that have no taint, in the order of their names.
fn usable_nodes(cache: &Cache, class: &StorageClass) -> Vec<String> {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    let is_usable = |node: &Node| {
        let label = |key: &str| node.metadata.labels.as_ref()?.get(key);
        let is_allowed = terms.iter().any(|term| {
            let mut expressions = term.match_label_expressions.iter().flatten();
            expressions.all(|requirement| {
                label(&requirement.key).is_some_and(|value| requirement.values.contains(value))
            })
        });

        let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        (terms.is_empty() || is_allowed) && taints.all(|taint| taint.effect == "PreferNoSchedule")
    };

    let nodes = cache.list::<Node>().into_iter().filter(|node| is_usable(node));
    let mut names: Vec<String> = nodes.filter_map(|node| node.metadata.name.clone()).collect();
    names.sort();
    names
}

/// Returns the PVCs that are pending or lost.
fn unbound_claims(cache: &Cache) -> Vec<Key> {
    let claims = cache.by_index::<PersistentVolumeClaim>("unbound", "");
    claims.iter().map(|claim| Key::from_meta(&claim.metadata)).collect()
}

fn event(
    claim: &PersistentVolumeClaim,
    event_type: EventType,
    reason: &str,
    message: &str,
) -> Action {
    Action::event(claim, event_type, reason, message)
}

fn set_claim_phase(claim: &PersistentVolumeClaim, phase: &str) -> Option<Action> {
    let current = claim.status.as_ref().and_then(|s| s.phase.as_deref());
    (current != Some(phase)).then(|| Action::status(claim, json!({"phase": phase})))
}

fn pending(claim: &PersistentVolumeClaim) -> Plan {
    Plan::new().push_optional(set_claim_phase(claim, "Pending"))
}

/// Keeps a bound claim bound, or marks it `Lost` if its volume is missing or bound to another
/// claim.
fn sync_bound_claim(state: &ClaimBindingState) -> Plan {
    let claim = &*state.claim;
    let lost = |reason: &str, message: &str| {
        let lost = set_claim_phase(claim, "Lost");
        let claim_event = lost.as_ref().map(|_| event(claim, EventType::Warning, reason, message));
        Plan::new().push_optional(lost).push_optional(claim_event).require_fresh_cache()
    };

    let Some(volume) = &state.named_volume else {
        let message = "Bound claim has lost its PersistentVolume. Data on the volume is lost!";
        return lost("ClaimLost", message);
    };

    let reference = volume.spec.as_ref().and_then(|s| s.claim_ref.as_ref());
    match reference {
        Some(reference) if !refers_to(reference, claim) => {
            let message = "Two claims are bound to the same volume, this one is bound incorrectly";
            lost("ClaimMisbound", message)
        }
        _ => bind(claim, volume, ChosenBy::Claim),
    }
}

/// Binds a claim to the volume in its `spec.volumeName`.
fn bind_named(claim: &PersistentVolumeClaim, volume: &Arc<PersistentVolume>) -> Plan {
    let (Some(volume_spec), Some(claim_spec)) = (&volume.spec, &claim.spec) else {
        return pending(claim);
    };

    match &volume_spec.claim_ref {
        Some(reference) if !refers_to(reference, claim) => {
            let message = format!(
                "volume {:?} already bound to a different claim.",
                claim_spec.volume_name.clone().unwrap_or_default()
            );
            pending(claim).push(event(claim, EventType::Warning, "FailedBinding", &message))
        }
        Some(_) => bind(claim, volume, ChosenBy::Claim),
        None => match mismatch_reason(volume_spec, claim_spec) {
            Some(cause) => {
                let name = claim_spec.volume_name.clone().unwrap_or_default();
                let message = format!("Cannot bind to requested volume {name:?}: {cause}");
                pending(claim).push(event(claim, EventType::Warning, "VolumeMismatch", &message))
            }
            None => bind(claim, volume, ChosenBy::Claim),
        },
    }
}

/// Who selected the volume of a binding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChosenBy {
    /// The controller matched the volume to the claim.
    Controller,
    /// The claim already names the volume.
    Claim,
}

/// Plans the remaining writes of a binding, volume first.
fn bind(
    claim: &PersistentVolumeClaim,
    volume: &Arc<PersistentVolume>,
    chosen_by: ChosenBy,
) -> Plan {
    let mut plan = Plan::new();
    let (Some(volume_spec), Some(claim_spec)) = (&volume.spec, &claim.spec) else { return plan };
    let reference = volume_spec.claim_ref.clone();

    if reference.as_ref().and_then(|r| r.uid.as_ref()) != claim.metadata.uid.as_ref() {
        let meta = &claim.metadata;
        let mut patch = json!({"spec": {"claimRef": {
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": meta.namespace,
            "name": meta.name, "uid": meta.uid, "resourceVersion": meta.resource_version,
        }}});

        if reference.is_none() {
            patch["metadata"] = json!({"annotations": {BOUND_BY_CONTROLLER: "yes"}});
        }

        plan = plan.push(Action::merge_if_unchanged(&**volume, patch));
    }

    let annotations = claim.metadata.annotations.clone().unwrap_or_default();
    if claim_spec.volume_name != volume.metadata.name || !annotations.contains_key(BIND_COMPLETED) {
        let mut patch = json!({
            "metadata": {"annotations": {BIND_COMPLETED: "yes"}},
            "spec": {"volumeName": volume.metadata.name},
        });

        if chosen_by == ChosenBy::Controller {
            patch["metadata"]["annotations"][BOUND_BY_CONTROLLER] = json!("yes");
        }

        // A copy or a backup of the bound claim must not wait for deleted data.
        if annotations.contains_key(UNDELETED_FROM_ANNOTATION) {
            patch["metadata"]["annotations"][UNDELETED_FROM_ANNOTATION] = json!(null);
        }

        // The next reconcile updates the status.
        return plan.push(Action::merge_if_unchanged(claim, patch));
    }

    let mut status = json!({
        "phase": "Bound",
        "accessModes": volume_spec.access_modes,
        "capacity": volume_spec.capacity,
    });

    let provisioner =
        volume.metadata.annotations.as_ref().and_then(|all| annotation(all, PROVISIONED_BY));
    if claim.status.as_ref().and_then(|status| status.phase.as_deref()) != Some("Bound") {
        if let Some(class) = &volume_spec.volume_attributes_class_name {
            status["currentVolumeAttributesClassName"] = json!(class);
        }
    } else if provisioner != Some(DIRECTORY_PROVISIONER) {
        // During expansion the PV grows before its file system, so leave the capacity to the
        // resizer.
        return plan;
    }

    if client::plan::is_noop_merge_patch(&json!(claim.status), &status) {
        return plan;
    }

    plan.push(Action::status(claim, status))
}

/// Provisions a local volume, or hands the claim to an external provisioner.
fn provision(state: &ClaimBindingState, selected_node: Option<&str>) -> Plan {
    let claim = &*state.claim;
    let spec = claim.spec.clone().unwrap_or_default();
    let Some(name) = spec.storage_class_name.clone().filter(|name| !name.is_empty()) else {
        let message = "no persistent volumes available for this claim and no storage class is set";
        return pending(claim).push(event(claim, EventType::Normal, "FailedBinding", message));
    };

    let Some(class) = &state.class else {
        let message = format!("storageclass.storage.k8s.io {name:?} not found");
        return pending(claim).push(event(
            claim,
            EventType::Warning,
            "ProvisioningFailed",
            &message,
        ));
    };

    match (class.provisioner.as_str(), selected_node) {
        (NO_PROVISIONER, _) => {
            let message = "no persistent volumes available for this claim, and its storage class provisions none";
            pending(claim).push(event(claim, EventType::Normal, "FailedBinding", message))
        }
        (provisioner, Some(node)) if is_built_in(provisioner) => {
            let volume_name = format!("pvc-{}", claim.metadata.uid.as_deref().unwrap_or_default());
            let has_source = spec.data_source.is_some() || spec.data_source_ref.is_some();
            let source = has_source.then_some(local_volumes::FROM_DATA_SOURCE);

            match local_volumes::build_volume(&volume_name, claim, class, node, source) {
                Ok(volume) => pending(claim).push(Action::create(&volume)),
                Err(error) => provisioning_failed(claim, &name, error),
            }
        }
        (provisioner, None) if is_built_in(provisioner) => {
            let problem = "all nodes that it allows are tainted or not Ready. With volumeBindingMode \
                           WaitForFirstConsumer, the volume goes where its pod can run";
            provisioning_failed(claim, &name, problem).requeue_after(NODE_RETRY_INTERVAL)
        }
        (external, _) => {
            let current = claim.metadata.annotations.clone().unwrap_or_default();
            let message = format!(
                "Waiting for a volume to be created either by the external provisioner '{external}' or manually by the \
                 system administrator. If volume creation is delayed, please verify that the provisioner is running \
                 and correctly registered."
            );

            let claim_event = event(claim, EventType::Normal, "ExternalProvisioning", &message);
            let plan = pending(claim);
            if annotation(&current, STORAGE_PROVISIONER) == Some(external) {
                return plan.push(claim_event);
            }

            let patch = json!({"metadata": {"annotations": {STORAGE_PROVISIONER: external, BETA_STORAGE_PROVISIONER: external}}});
            plan.push(Action::merge(claim, patch)).push(claim_event)
        }
    }
}

fn provisioning_failed(
    claim: &PersistentVolumeClaim,
    class: &str,
    problem: impl std::fmt::Display,
) -> Plan {
    let message = format!("storage class {class:?}: {problem}");
    pending(claim).push(event(claim, EventType::Warning, "ProvisioningFailed", &message))
}

/// A PV and the PVC that its `claimRef` names.
#[derive(Debug)]
pub struct VolumeReclaimState {
    volume: Arc<PersistentVolume>,
    claim: Option<Arc<PersistentVolumeClaim>>,
    /// Whether this is a local volume whose Node no longer exists.
    is_node_deleted: bool,
    /// The namespace of `claim`.
    namespace: Option<Arc<Namespace>>,
}

/// Maintains the phase of PVs and reclaims those whose claims were deleted.
#[derive(Debug)]
pub struct PersistentVolumeReclaimer;

impl Controller for PersistentVolumeReclaimer {
    const NAME: &'static str = "persistentvolume-reclaim";
    type State = VolumeReclaimState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("PersistentVolume"),
        Trigger::keys("PersistentVolumeClaim", |cache, changed| {
            let volumes = cache.by_index::<PersistentVolume>("claim", &changed.key.to_string());
            volumes.iter().map(|volume| Key::from_meta(&volume.metadata)).collect()
        }),
        Trigger::keys("Namespace", |cache, changed| {
            let claims = cache.by_index::<PersistentVolumeClaim>("namespace", &changed.key.name);
            let names = claims.iter().filter_map(|claim| claim.spec.as_ref()?.volume_name.as_ref());
            names.map(|name| Key::new("", name)).collect()
        }),
        Trigger::keys("Node", |cache, changed| {
            if changed.new_as::<Node>().is_some() {
                return Vec::new();
            }

            let mut volumes = cache.list::<PersistentVolume>();
            volumes.retain(|volume| local_volumes::node_name(volume) == Some(&changed.key.name));
            volumes.iter().map(|volume| Key::from_meta(&volume.metadata)).collect()
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<VolumeReclaimState> {
        let volume = cache.get_by_key::<PersistentVolume>(key)?;
        let claim =
            claim_key(&volume).and_then(|key| cache.get_by_key::<PersistentVolumeClaim>(&key));
        let node = local_volumes::node_name(&volume);
        let is_node_deleted = node.is_some_and(|node| cache.get::<Node>("", node).is_none());
        let namespace = claim_key(&volume).and_then(|key| cache.get("", &key.namespace));
        Some(VolumeReclaimState { volume, claim, is_node_deleted, namespace })
    }

    fn reconcile(state: &VolumeReclaimState, _: Timestamp) -> Plan {
        let volume = &*state.volume;
        let Some(spec) = &volume.spec else { return Plan::new() };
        let claim_uid =
            spec.claim_ref.as_ref().and_then(|r| r.uid.as_ref()).filter(|uid| !uid.is_empty());
        let claim = state.claim.as_ref();
        let bound_claim = claim.filter(|claim| claim.metadata.uid.as_ref() == claim_uid);

        // No node agent is left to delete the data and remove the finalizer.
        let mut finalizers = volume.metadata.finalizers.clone().unwrap_or_default();
        let is_released = volume.metadata.deletion_timestamp.is_some() && bound_claim.is_none();
        if state.is_node_deleted
            && is_released
            && let Some(index) =
                finalizers.iter().position(|finalizer| finalizer == local_volumes::FINALIZER)
        {
            finalizers.remove(index);
            let patch = json!({"metadata": {"finalizers": finalizers}});
            return Plan::new()
                .push(Action::merge_if_unchanged(volume, patch))
                .require_fresh_cache();
        }

        match (claim_uid, bound_claim) {
            (None, _) => set_phase(volume, "Available", ""),
            (Some(_), Some(claim)) => {
                let name = claim.spec.as_ref().and_then(|s| s.volume_name.as_ref());
                match name {
                    Some(name)
                        if Some(name) != volume.metadata.name.as_ref() && !name.is_empty() =>
                    {
                        unbind_volume(volume)
                    }
                    _ => match set_phase(volume, "Bound", "") {
                        plan if !plan.is_empty() => plan,
                        _ => undelete::record_namespace(volume, claim, state.namespace.as_deref()),
                    },
                }
            }
            (Some(_), None) => reclaim_volume(volume).require_fresh_cache(),
        }
    }
}

fn set_phase(volume: &PersistentVolume, phase: &str, message: &str) -> Plan {
    let status = volume.status.as_ref();
    let current = status.and_then(|s| s.phase.as_deref()).unwrap_or_default();
    let current_message = status.and_then(|s| s.message.as_deref()).unwrap_or_default();

    if current == phase && (current_message == message || message.is_empty()) {
        return Plan::new();
    }

    let message = Some(message).filter(|m| !m.is_empty());
    Plan::new().push(Action::status(volume, json!({"phase": phase, "message": message})))
}

/// Unbinds, releases or deletes a volume whose claim was bound to another volume.
fn unbind_volume(volume: &PersistentVolume) -> Plan {
    let annotations = volume.metadata.annotations.clone().unwrap_or_default();
    if annotation(&annotations, PROVISIONED_BY).is_some_and(is_built_in) {
        let is_live = volume.metadata.deletion_timestamp.is_none();
        return Plan::new().push_optional(is_live.then(|| Action::delete(volume)));
    }

    let policy = volume.spec.as_ref().and_then(|s| s.persistent_volume_reclaim_policy.as_deref());
    if annotations.contains_key(PROVISIONED_BY) && policy == Some("Delete") {
        // The volume was provisioned for this claim, and its provisioner deletes only `Released`
        // volumes.
        return set_phase(volume, "Released", "");
    }

    let patch = if annotations.contains_key(BOUND_BY_CONTROLLER) {
        json!({"metadata": {"annotations": {BOUND_BY_CONTROLLER: null}}, "spec": {"claimRef": null}})
    } else {
        json!({"spec": {"claimRef": {"uid": null, "resourceVersion": null}}})
    };
    Plan::new().push(Action::merge_if_unchanged(volume, patch))
}

/// Marks a volume whose claim was deleted as `Released`, then applies its reclaim policy.
fn reclaim_volume(volume: &PersistentVolume) -> Plan {
    let status = volume.status.as_ref();
    let is_released = status.and_then(|s| s.phase.as_deref()) == Some("Released");
    let failed = status.and_then(|s| s.phase.as_deref()) == Some("Failed");

    if !is_released && !failed {
        return set_phase(volume, "Released", "");
    }

    let annotations = volume.metadata.annotations.clone().unwrap_or_default();
    let provisioner = annotation(&annotations, PROVISIONED_BY);
    let policy = volume.spec.as_ref().and_then(|s| s.persistent_volume_reclaim_policy.as_deref());

    match (policy.unwrap_or("Retain"), provisioner) {
        ("Delete", Some(name))
            if is_built_in(name) && volume.metadata.deletion_timestamp.is_none() =>
        {
            Plan::new().push(Action::delete(volume))
        }
        // External provisioners delete their own volumes.
        ("Retain", _) | ("Delete", Some(_)) => Plan::new(),
        ("Delete", None) if volume.spec.as_ref().is_some_and(|s| s.csi.is_some()) => Plan::new(),
        (policy, _) if !failed => {
            let plugin = if policy == "Recycle" { "recycler" } else { "deleter" };
            let name = volume.metadata.name.as_deref().unwrap_or_default();
            let message = format!(
                "error getting {plugin} volume plugin for volume {name:?}: no volume plugin matched"
            );
            let warning =
                Action::event(volume, EventType::Warning, "VolumeFailedDelete", message.clone());

            set_phase(volume, "Failed", &message).push(warning)
        }
        _ => Plan::new(),
    }
}

#[cfg(test)]
mod tests;

//! ResourceClaim controllers for Dynamic Resource Allocation (DRA): create claims from templates,
//! reserve them, and release them when their pods finish.
//!
//! The scheduler allocates devices and the node's drivers prepare them.
//!
//! Upstream: `pkg/controller/resourceclaim`.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::informer::Delta;
use client::plan::controller_ref;
use client::{Action, Cache, Controller, EventType, Key, Patch, Plan, Trigger};
use collect_btree::CollectBTree as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PodResourceClaim;
use k8s_openapi::api::resource::v1::{
    ResourceClaim, ResourceClaimConsumerReference, ResourceClaimTemplate,
};
use serde_json::{Value, json};

use crate::creation_limits::{CreationBatch, json_bytes};
use crate::pod_control::is_terminal;
use crate::slim_pod::Pod;

/// Annotation that names the `spec.resourceClaims` entry for which a claim was generated.
const POD_CLAIM_NAME_ANNOTATION: &str = "resource.kubernetes.io/pod-claim-name";

/// Finalizer that protects an allocated claim from deletion.
const FINALIZER: &str = "resource.kubernetes.io/delete-protection";

/// Maximum length of `status.reservedFor`.
const MAX_RESERVED_FOR: usize = 256;

/// Total size, as JSON, of the claims that are created from templates for one pod.
const POD_CLAIMS_BYTES_MAX: usize = 16 << 20;

/// Maximum length of `generateName`, which leaves room for the random suffix.
const PREFIX_BYTES_MAX: usize = 57;

fn pod_resource_claims(pod: &Pod) -> &[PodResourceClaim] {
    pod.spec.as_ref().and_then(|s| s.resource_claims.as_deref()).unwrap_or_default()
}

/// Resolves a pod's claim entry to a ResourceClaim name, from the spec or, for a generated claim,
/// from the status.
fn resource_claim_name<'p>(pod: &'p Pod, claim: &'p PodResourceClaim) -> Option<&'p str> {
    let status = pod.status.as_ref().and_then(|s| s.resource_claim_statuses.as_deref());
    let mut recorded = status.unwrap_or_default().iter();
    let recorded = || recorded.find(|s| s.name == claim.name)?.resource_claim_name.as_deref();
    claim.resource_claim_name.as_deref().or_else(recorded)
}

/// Indexes pods by the ResourceClaims they use, as `namespace/name`.
pub fn index_by_resource_claim(pod: &Pod) -> Vec<String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let names = pod_resource_claims(pod).iter().filter_map(|claim| resource_claim_name(pod, claim));
    let extended = pod.status.iter().flat_map(|s| &s.extended_resource_claim_status);
    let names = names.chain(extended.map(|generated| generated.resource_claim_name.as_str()));
    names.map(|name| format!("{namespace}/{name}")).collect()
}

/// Returns whether the pod is terminal, or was deleted before it was scheduled.
fn is_pod_done(pod: &Pod) -> bool {
    let scheduled = pod.spec.as_ref().is_some_and(|s| s.node_name.is_some());
    is_terminal(pod) || pod.metadata.deletion_timestamp.is_some() && !scheduled
}

pub(crate) fn is_reserved(claim: &ResourceClaim, pod: &Pod) -> bool {
    reserved_for(claim).iter().any(|consumer| pod.metadata.uid.as_ref() == Some(&consumer.uid))
}

fn reserved_for(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    claim.status.as_ref().and_then(|s| s.reserved_for.as_deref()).unwrap_or_default()
}

/// A pod with the ResourceClaims it owns or references, and its templates.
#[derive(Debug)]
pub struct PodClaimsState {
    pod: Arc<Pod>,
    claims: Vec<Arc<ResourceClaim>>,
    templates: Vec<Arc<ResourceClaimTemplate>>,
}

/// Creates ResourceClaims from templates, and reserves claims for pods that bypassed the scheduler.
#[derive(Debug)]
pub struct ResourceClaimController;

impl Controller for ResourceClaimController {
    const NAME: &'static str = "resourceclaim";
    type State = PodClaimsState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own_if("Pod", |changed| {
            changed.latest_as().is_some_and(|pod| !pod_resource_claims(pod).is_empty())
        }),
        Trigger::owner_of("ResourceClaim"),
        Trigger::keys("ResourceClaim", |cache, changed| {
            let pods = cache.by_index::<Pod>("resource-claim", &changed.key.to_string());
            pods.iter().map(|pod| Key::from_meta(&pod.metadata)).collect()
        }),
        Trigger::keys("ResourceClaimTemplate", |cache, changed| {
            let name = Some(&changed.key.name);
            let mut pods = cache.by_index::<Pod>("namespace", &changed.key.namespace);
            pods.retain(|pod| {
                pod_resource_claims(pod)
                    .iter()
                    .any(|c| c.resource_claim_template_name.as_ref() == name)
            });

            pods.iter().map(|pod| Key::from_meta(&pod.metadata)).collect()
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<PodClaimsState> {
        let pod =
            cache.get_by_key::<Pod>(key).filter(|pod| !pod_resource_claims(pod).is_empty())?;
        if pod.metadata.deletion_timestamp.is_some() || is_terminal(&pod) {
            return None;
        }

        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let mut claims = cache.by_index::<ResourceClaim>("owner", uid);
        let names = pod_resource_claims(&pod)
            .iter()
            .filter_map(|claim| claim.resource_claim_name.as_deref());

        claims.extend(names.filter_map(|name| cache.get::<ResourceClaim>(&key.namespace, name)));
        let names = pod_resource_claims(&pod)
            .iter()
            .filter_map(|c| c.resource_claim_template_name.as_deref());
        let templates = names.filter_map(|name| cache.get(&key.namespace, name)).collect();

        Some(PodClaimsState { pod, claims, templates })
    }

    fn reconcile(state: &PodClaimsState, _: Timestamp) -> Plan {
        let pod = &*state.pod;
        if state.claims_are_too_large() {
            let message = format!(
                "The pod's ResourceClaims would exceed the limit of {POD_CLAIMS_BYTES_MAX} bytes"
            );
            let event =
                Action::event(pod, EventType::Warning, "FailedResourceClaimCreation", message);
            return Plan::new().push(event);
        }

        let mut plan = Plan::new();
        let mut batch = CreationBatch::default();
        let mut generated_names: BTreeMap<&str, &str> = BTreeMap::new();
        for pod_claim in pod_resource_claims(pod) {
            let Some(template) = &pod_claim.resource_claim_template_name else { continue };
            if let Some(generated) = state.generated_claim(pod_claim) {
                generated_names.insert(
                    &pod_claim.name,
                    generated.metadata.name.as_deref().unwrap_or_default(),
                );
                continue;
            }

            let has_template_name =
                |t: &&Arc<ResourceClaimTemplate>| t.metadata.name.as_ref() == Some(template);
            let action = match state.templates.iter().find(has_template_name) {
                Some(_) if batch.is_full() => continue,
                Some(template) => {
                    batch.add(Action::create(&claim_from_template(pod, pod_claim, template)))
                }
                None => {
                    let text = format!(
                        "PodResourceClaim {}: resource claim template {template:?}: \
                         resourceclaimtemplate.resource.k8s.io {template:?} not found",
                        pod_claim.name
                    );
                    Action::event(pod, EventType::Warning, "FailedResourceClaimCreation", text)
                }
            };

            plan = plan.push(action);
        }
        // Record the names of the generated claims in the pod's status.
        let statuses = pod.status.as_ref().and_then(|s| s.resource_claim_statuses.as_deref());
        let in_status: BTreeMap<&str, &str> = statuses
            .unwrap_or_default()
            .iter()
            .filter_map(|s| Some((s.name.as_str(), s.resource_claim_name.as_deref()?)))
            .collect_map();
        if generated_names.iter().any(|(name, claim)| in_status.get(name) != Some(claim)) {
            let list = generated_names
                .iter()
                .map(|(name, claim)| json!({"name": name, "resourceClaimName": claim}));
            let patch = json!({"status": {"resourceClaimStatuses": list.collect::<Vec<Value>>()}});
            plan = plan.push(Action::patch_status(pod, Patch::Strategic(patch)));
        }
        if pod.spec.as_ref().is_none_or(|s| s.node_name.is_none()) {
            // The scheduler reserves the claims of the pods it binds.
            return plan;
        }
        let used =
            pod_resource_claims(pod).iter().filter_map(|claim| resource_claim_name(pod, claim));
        let used = used.filter_map(|name| {
            state.claims.iter().find(|claim| claim.metadata.name.as_deref() == Some(name))
        });
        let unreserved = used.filter(|claim| {
            let allocated = claim.status.as_ref().is_some_and(|s| s.allocation.is_some());
            allocated && !is_reserved(claim, pod) && reserved_for(claim).len() < MAX_RESERVED_FOR
        });
        plan.push_each(unreserved, |claim| {
            let mut consumers = json!(reserved_for(claim));
            let consumer =
                json!({"resource": "pods", "name": pod.metadata.name, "uid": pod.metadata.uid});
            consumers
                .as_array_mut()
                .into_iter()
                .for_each(|consumers| consumers.push(consumer.clone()));
            Action::status(&**claim, json!({"reservedFor": consumers}))
        })
    }
}

impl PodClaimsState {
    /// Returns whether the claims from the pod's templates exceed `POD_CLAIMS_BYTES_MAX`.
    fn claims_are_too_large(&self) -> bool {
        // `templates` has one entry for each claim, also if several claims use the same template.
        let mut bytes = 0;
        self.templates.iter().any(|template| {
            bytes += json_bytes(&template.spec);
            bytes > POD_CLAIMS_BYTES_MAX
        })
    }

    /// Returns the ResourceClaim that was generated for a pod's claim entry.
    fn generated_claim(&self, pod_claim: &PodResourceClaim) -> Option<&Arc<ResourceClaim>> {
        self.claims.iter().find(|claim| {
            let meta = &claim.metadata;
            let is_owned = meta.owner_references.iter().flatten().any(|owner| {
                owner.controller == Some(true) && Some(&owner.uid) == self.pod.metadata.uid.as_ref()
            });
            let claim_name =
                meta.annotations.as_ref().and_then(|a| a.get(POD_CLAIM_NAME_ANNOTATION));

            is_owned && claim_name == Some(&pod_claim.name) && meta.deletion_timestamp.is_none()
        })
    }
}

fn claim_from_template(
    pod: &Pod,
    pod_claim: &PodResourceClaim,
    template: &ResourceClaimTemplate,
) -> ResourceClaim {
    let pod_name = pod.metadata.name.as_deref().unwrap_or_default();
    let name = &pod_claim.name;
    let mut prefix = format!("{pod_name}-{name}-");

    if prefix.len() > PREFIX_BYTES_MAX {
        // Shorten both names proportionally.
        let shorten =
            |message: &str| message[..message.len() * PREFIX_BYTES_MAX / prefix.len()].to_owned();
        prefix = format!("{}-{}", shorten(pod_name), shorten(name));
    }

    let template_spec = template.spec.clone().unwrap_or_default();
    let mut claim = ResourceClaim { spec: template_spec.spec, ..ResourceClaim::default() };
    let meta = template_spec.metadata.unwrap_or_default();
    claim.metadata.generate_name = Some(prefix);
    claim.metadata.namespace.clone_from(&pod.metadata.namespace);
    claim.metadata.labels = meta.labels;

    let mut annotations = meta.annotations.unwrap_or_default();
    annotations.insert(POD_CLAIM_NAME_ANNOTATION.to_owned(), name.clone());
    claim.metadata.annotations = Some(annotations);
    claim.metadata.owner_references = Some(vec![controller_ref(pod)]);

    claim
}

/// A ResourceClaim and the pods that reserve or own it.
#[derive(Debug)]
pub struct ClaimReleaseState {
    claim: Arc<ResourceClaim>,
    /// Keyed by pod name.
    pods: BTreeMap<String, Arc<Pod>>,
}

/// Unreserves and deallocates ResourceClaims that no pod uses.
#[derive(Debug)]
pub struct ResourceClaimReleaseController;

impl Controller for ResourceClaimReleaseController {
    const NAME: &'static str = "resourceclaim-release";
    type State = ClaimReleaseState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("ResourceClaim"),
        Trigger::keys("Pod", |_, changed: &Delta<'_>| {
            let Some(pod) = changed.latest_as::<Pod>() else { return Vec::new() };
            if changed.new.is_some() && !is_pod_done(pod) {
                return Vec::new();
            }

            let used = index_by_resource_claim(pod).into_iter();
            used.filter_map(|claim| claim.split_once('/').map(|(ns, name)| Key::new(ns, name)))
                .collect()
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<ClaimReleaseState> {
        let claim = cache.get_by_key::<ResourceClaim>(key)?;
        let owners = claim.metadata.owner_references.iter().flatten();
        let owners = owners.filter(|o| o.controller == Some(true) && o.kind == "Pod");
        let names = reserved_for(&claim).iter().map(|consumer| &consumer.name);
        let names = names.chain(owners.map(|owner| &owner.name));
        let pods =
            names.filter_map(|name| Some((name.clone(), cache.get::<Pod>(&key.namespace, name)?)));
        let pods = pods.collect_map();

        Some(ClaimReleaseState { claim, pods })
    }

    fn reconcile(state: &ClaimReleaseState, _: Timestamp) -> Plan {
        let claim = &*state.claim;
        let consumers = reserved_for(claim);
        let mut plan = Plan::new();
        let mut remaining = Vec::new();

        for consumer in consumers {
            let is_core_group = consumer.api_group.as_deref().unwrap_or_default().is_empty();
            let keep = match state.pods.get(&consumer.name) {
                _ if !is_core_group || consumer.resource != "pods" => true,
                Some(pod) => pod.metadata.uid.as_ref() == Some(&consumer.uid) && !is_pod_done(pod),
                None => false,
            };
            remaining.extend(keep.then_some(consumer));
        }

        let finalizers = claim.metadata.finalizers.clone().unwrap_or_default();
        let protected = finalizers.iter().any(|f| f == FINALIZER);
        let allocated = claim.status.as_ref().is_some_and(|s| s.allocation.is_some());
        let deleting = claim.metadata.deletion_timestamp.is_some();
        let released = remaining.is_empty() && protected && (!consumers.is_empty() || deleting);

        if remaining.len() < consumers.len() || released && allocated {
            let mut status = json!({"reservedFor": remaining});
            if released {
                // Deallocate, so that the devices are free and the next consumer is not tied to
                // this node.
                status["allocation"] = Value::Null;
                status["devices"] = Value::Null;
            }

            plan = plan.push(Action::status(claim, status));
        }

        if released {
            let other_finalizers: Vec<&String> =
                finalizers.iter().filter(|f| *f != FINALIZER).collect();
            plan = plan
                .push(Action::merge(claim, json!({"metadata": {"finalizers": other_finalizers}})));
        }

        // Delete a generated claim when its pod finishes, even if the pod object remains.
        let mut owners = claim.metadata.owner_references.iter().flatten();
        let owner = owners.find(|o| o.controller == Some(true) && o.kind == "Pod");
        let owner_done = owner.and_then(|owner| Some((owner, state.pods.get(&owner.name)?)));
        let owner_done = owner_done.is_some_and(|(owner, pod)| {
            pod.metadata.uid.as_ref() != Some(&owner.uid) || is_pod_done(pod)
        });

        plan.push_optional(
            (remaining.is_empty() && owner_done && !deleting).then(|| Action::delete(claim)),
        )
        .require_fresh_cache()
    }
}

#[cfg(test)]
mod tests;

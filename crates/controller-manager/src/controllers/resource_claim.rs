//! Claims for devices (DRA): made from a pod's templates, reserved, and given back when no pod uses them any more.
//!
//! Devices are chosen by the scheduler and made ready by the nodes' drivers. [`taints`] evicts pods from devices that are not
//! to be used any more.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::informer::Changed;
use client::plan::controlled_by;
use client::{Action, Cache, Controller, Key, Patch, Plan, Wake};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodResourceClaim};
use k8s_openapi::api::resource::v1::{
    ResourceClaim, ResourceClaimConsumerReference, ResourceClaimTemplate,
};
use serde_json::{Value, json};

use crate::creation_limits::{CreationBatch, json_bytes};
use crate::pod_control::is_ended;

/// Says for which of its pod's claims a claim was made.
const POD_CLAIM: &str = "resource.kubernetes.io/pod-claim-name";
/// Keeps a claim that has devices.
const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// Pods that can share a claim.
const CONSUMERS_MAX: usize = 256;
/// Total size, as JSON, of the claims that are created from templates for one pod.
const POD_CLAIMS_BYTES_MAX: usize = 16 << 20;
/// What the API server adds five letters and a hyphen to.
const PREFIX_BYTES_MAX: usize = 57;

fn claims(pod: &Pod) -> &[PodResourceClaim] {
    pod.spec.as_ref().and_then(|s| s.resource_claims.as_deref()).unwrap_or_default()
}

/// The name of the claim that one of a pod's is for: given, or noted in its status once made.
fn name_of<'p>(pod: &'p Pod, claim: &'p PodResourceClaim) -> Option<&'p str> {
    let status = pod.status.as_ref().and_then(|s| s.resource_claim_statuses.as_deref());
    let mut noted = status.unwrap_or_default().iter();
    let noted = || noted.find(|s| s.name == claim.name)?.resource_claim_name.as_deref();
    claim.resource_claim_name.as_deref().or_else(noted)
}

/// Index of pods: the claims that they use, as `namespace/name`.
pub fn used_by(pod: &Pod) -> Vec<String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let names = claims(pod).iter().filter_map(|claim| name_of(pod, claim));
    let extended = pod.status.iter().flat_map(|s| &s.extended_resource_claim_status);
    let names = names.chain(extended.map(|made| made.resource_claim_name.as_str()));
    names.map(|name| format!("{namespace}/{name}")).collect()
}

/// Nothing of the pod runs or ever will.
fn is_over(pod: &Pod) -> bool {
    let placed = pod.spec.as_ref().is_some_and(|s| s.node_name.is_some());
    is_ended(pod) || pod.metadata.deletion_timestamp.is_some() && !placed
}

pub(crate) fn is_reserved(claim: &ResourceClaim, pod: &Pod) -> bool {
    reserved_for(claim).iter().any(|user| pod.metadata.uid.as_ref() == Some(&user.uid))
}

fn reserved_for(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    claim.status.as_ref().and_then(|s| s.reserved_for.as_deref()).unwrap_or_default()
}

/// A pod, the claims that are its own or that it names, and its templates.
#[derive(Debug)]
pub struct SeenPod {
    pod: Arc<Pod>,
    claims: Vec<Arc<ResourceClaim>>,
    templates: Vec<Arc<ResourceClaimTemplate>>,
}

/// Makes the claims of pods, and reserves those of pods that were placed without the scheduler.
#[derive(Debug)]
pub struct PodClaims;

impl Controller for PodClaims {
    const NAME: &'static str = "resourceclaim";
    type Seen = SeenPod;
    const WAKES: &'static [Wake] = &[
        Wake::own_if("Pod", |changed| changed.any_as().is_some_and(|pod| !claims(pod).is_empty())),
        Wake::owner_of("ResourceClaim"),
        Wake::keys("ResourceClaim", |cache, changed| {
            let pods = cache.find::<Pod>("resource-claim", &changed.key.to_string());
            pods.iter().map(|pod| Key::of(&pod.metadata)).collect()
        }),
        Wake::keys("ResourceClaimTemplate", |cache, changed| {
            let name = Some(&changed.key.name);
            let mut pods = cache.find::<Pod>("namespace", &changed.key.namespace);
            pods.retain(|pod| {
                claims(pod).iter().any(|c| c.resource_claim_template_name.as_ref() == name)
            });
            pods.iter().map(|pod| Key::of(&pod.metadata)).collect()
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<SeenPod> {
        let pod = cache.at::<Pod>(key).filter(|pod| !claims(pod).is_empty())?;
        if pod.metadata.deletion_timestamp.is_some() || is_ended(&pod) {
            return None;
        }
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let mut found = cache.find::<ResourceClaim>("owner", uid);
        let named = claims(&pod).iter().filter_map(|claim| claim.resource_claim_name.as_deref());
        found.extend(named.filter_map(|name| cache.get::<ResourceClaim>(&key.namespace, name)));
        let named = claims(&pod).iter().filter_map(|c| c.resource_claim_template_name.as_deref());
        let templates = named.filter_map(|name| cache.get(&key.namespace, name)).collect();
        Some(SeenPod { pod, claims: found, templates })
    }

    fn reconcile(seen: &SeenPod, _: Timestamp) -> Plan {
        let pod = &*seen.pod;
        if seen.claims_are_too_large() {
            let message = format!(
                "The pod's ResourceClaims would exceed the limit of {POD_CLAIMS_BYTES_MAX} bytes"
            );
            let event = Action::event(pod, "Warning", "FailedResourceClaimCreation", message);
            return Plan::new().push(event);
        }

        let mut plan = Plan::new();
        let mut batch = CreationBatch::default();
        let mut noted: BTreeMap<&str, &str> = BTreeMap::new();
        for wanted in claims(pod) {
            let Some(template) = &wanted.resource_claim_template_name else { continue };
            if let Some(made) = seen.made_for(wanted) {
                noted.insert(&wanted.name, made.metadata.name.as_deref().unwrap_or_default());
                continue;
            }
            let named =
                |t: &&Arc<ResourceClaimTemplate>| t.metadata.name.as_ref() == Some(template);
            let action = match seen.templates.iter().find(named) {
                Some(_) if batch.is_full() => continue,
                Some(template) => batch.add(Action::create(&claim_of(pod, wanted, template))),
                None => {
                    let text = format!(
                        "PodResourceClaim {}: resource claim template {template:?}: \
                         resourceclaimtemplate.resource.k8s.io {template:?} not found",
                        wanted.name
                    );
                    Action::event(pod, "Warning", "FailedResourceClaimCreation", text)
                }
            };
            plan = plan.push(action);
        }
        let statuses = pod.status.as_ref().and_then(|s| s.resource_claim_statuses.as_deref());
        let known: BTreeMap<&str, &str> = statuses
            .unwrap_or_default()
            .iter()
            .filter_map(|s| Some((s.name.as_str(), s.resource_claim_name.as_deref()?)))
            .collect();
        if noted.iter().any(|(name, claim)| known.get(name) != Some(claim)) {
            let list =
                noted.iter().map(|(name, claim)| json!({"name": name, "resourceClaimName": claim}));
            let change = json!({"status": {"resourceClaimStatuses": list.collect::<Vec<Value>>()}});
            plan = plan.push(Action::patch(pod, "status", Patch::Strategic(change)));
        }
        if pod.spec.as_ref().is_none_or(|s| s.node_name.is_none()) {
            // The scheduler reserves what it gives.
            return plan;
        }
        let used = claims(pod).iter().filter_map(|claim| name_of(pod, claim));
        let used = used.filter_map(|name| {
            seen.claims.iter().find(|claim| claim.metadata.name.as_deref() == Some(name))
        });
        let open = used.filter(|claim| {
            let allocated = claim.status.as_ref().is_some_and(|s| s.allocation.is_some());
            allocated && !is_reserved(claim, pod) && reserved_for(claim).len() < CONSUMERS_MAX
        });
        plan.each(open, |claim| {
            let mut users = json!(reserved_for(claim));
            let user =
                json!({"resource": "pods", "name": pod.metadata.name, "uid": pod.metadata.uid});
            users.as_array_mut().into_iter().for_each(|users| users.push(user.clone()));
            Action::status(&**claim, json!({"reservedFor": users}))
        })
    }
}

impl SeenPod {
    /// Returns whether the claims from the pod's templates exceed [`POD_CLAIMS_BYTES_MAX`].
    fn claims_are_too_large(&self) -> bool {
        // `templates` has one entry for each claim, also if several claims use the same template.
        let mut bytes = 0;
        self.templates.iter().any(|template| {
            bytes += json_bytes(&template.spec);
            bytes > POD_CLAIMS_BYTES_MAX
        })
    }

    /// The claim that was made for one of the pod's.
    fn made_for(&self, wanted: &PodResourceClaim) -> Option<&Arc<ResourceClaim>> {
        self.claims.iter().find(|claim| {
            let meta = &claim.metadata;
            let ours = meta.owner_references.iter().flatten().any(|owner| {
                owner.controller == Some(true) && Some(&owner.uid) == self.pod.metadata.uid.as_ref()
            });
            let of = meta.annotations.as_ref().and_then(|a| a.get(POD_CLAIM));
            ours && of == Some(&wanted.name) && meta.deletion_timestamp.is_none()
        })
    }
}

fn claim_of(pod: &Pod, wanted: &PodResourceClaim, from: &ResourceClaimTemplate) -> ResourceClaim {
    let (pod_name, name) = (pod.metadata.name.as_deref().unwrap_or_default(), &wanted.name);
    let mut prefix = format!("{pod_name}-{name}-");
    if prefix.len() > PREFIX_BYTES_MAX {
        // Of both names something has to stay.
        let part = |text: &str| text[..text.len() * PREFIX_BYTES_MAX / prefix.len()].to_owned();
        prefix = format!("{}-{}", part(pod_name), part(name));
    }
    let mut claim = ResourceClaim { spec: from.spec.spec.clone(), ..ResourceClaim::default() };
    let meta = from.spec.metadata.clone().unwrap_or_default();
    claim.metadata.generate_name = Some(prefix);
    claim.metadata.namespace.clone_from(&pod.metadata.namespace);
    claim.metadata.labels = meta.labels;
    let mut annotations = meta.annotations.unwrap_or_default();
    annotations.insert(POD_CLAIM.to_owned(), name.clone());
    claim.metadata.annotations = Some(annotations);
    claim.metadata.owner_references = Some(vec![controlled_by(pod)]);
    claim
}

/// A claim and the pods that it is reserved for or belongs to.
#[derive(Debug)]
pub struct SeenClaim {
    claim: Arc<ResourceClaim>,
    /// By name.
    pods: BTreeMap<String, Arc<Pod>>,
}

/// Gives back what no pod uses any more.
#[derive(Debug)]
pub struct ClaimRelease;

impl Controller for ClaimRelease {
    const NAME: &'static str = "resourceclaim-release";
    type Seen = SeenClaim;
    const WAKES: &'static [Wake] = &[
        Wake::own("ResourceClaim"),
        Wake::keys("Pod", |_, changed: &Changed<'_>| {
            let Some(pod) = changed.any_as::<Pod>() else { return Vec::new() };
            if changed.new.is_some() && !is_over(pod) {
                return Vec::new();
            }
            let used = used_by(pod).into_iter();
            used.filter_map(|claim| claim.split_once('/').map(|(ns, name)| Key::new(ns, name)))
                .collect()
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<SeenClaim> {
        let claim = cache.at::<ResourceClaim>(key)?;
        let owners = claim.metadata.owner_references.iter().flatten();
        let owners = owners.filter(|o| o.controller == Some(true) && o.kind == "Pod");
        let names = reserved_for(&claim).iter().map(|user| &user.name);
        let names = names.chain(owners.map(|owner| &owner.name));
        let pods =
            names.filter_map(|name| Some((name.clone(), cache.get::<Pod>(&key.namespace, name)?)));
        let pods = pods.collect();
        Some(SeenClaim { claim, pods })
    }

    fn reconcile(seen: &SeenClaim, _: Timestamp) -> Plan {
        let claim = &*seen.claim;
        let users = reserved_for(claim);
        let mut plan = Plan::new();
        let mut left = Vec::new();
        for user in users {
            let plain = user.api_group.as_deref().unwrap_or_default().is_empty();
            let stays = match seen.pods.get(&user.name) {
                _ if !plain || user.resource != "pods" => true,
                Some(pod) => pod.metadata.uid.as_ref() == Some(&user.uid) && !is_over(pod),
                None => false,
            };
            left.extend(stays.then_some(user));
        }
        let finalizers = claim.metadata.finalizers.clone().unwrap_or_default();
        let protected = finalizers.iter().any(|f| f == FINALIZER);
        let allocated = claim.status.as_ref().is_some_and(|s| s.allocation.is_some());
        let deleting = claim.metadata.deletion_timestamp.is_some();
        let released = left.is_empty() && protected && (!users.is_empty() || deleting);
        if left.len() < users.len() || released && allocated {
            let mut status = json!({"reservedFor": left});
            if released {
                // Somebody else may get the devices, and the next pod others on another node.
                status["allocation"] = Value::Null;
                status["devices"] = Value::Null;
            }
            plan = plan.push(Action::status(claim, status));
        }
        if released {
            let rest: Vec<&String> = finalizers.iter().filter(|f| *f != FINALIZER).collect();
            plan = plan.push(Action::merge(claim, json!({"metadata": {"finalizers": rest}})));
        }
        // One that was made for a pod goes with it, even if the pod stays to be read.
        let mut owners = claim.metadata.owner_references.iter().flatten();
        let owner = owners.find(|o| o.controller == Some(true) && o.kind == "Pod");
        let over = owner.and_then(|owner| Some((owner, seen.pods.get(&owner.name)?)));
        let over = over.is_some_and(|(owner, pod)| {
            pod.metadata.uid.as_ref() != Some(&owner.uid) || is_over(pod)
        });
        plan.maybe((left.is_empty() && over && !deleting).then(|| Action::delete(claim)))
            .if_current()
    }
}

#[cfg(test)]
mod tests;

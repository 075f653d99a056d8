//! The NodeRestriction admission plugin: a node may modify only its own Node, Lease, CSINode and
//! ResourceSlices, the status of its Host, and the pods bound to it.
//!
//! Upstream: `plugin/pkg/admission/noderestriction`. See
//! <https://kubernetes.io/docs/reference/access-authn-authz/admission-controllers/#noderestriction>.

use apimachinery::Subresource;
use apimachinery::error::ApiError;
use apimachinery::value::Value;
use auth::node_component::REMOVED_NODES;
use tonic::async_trait;
use well_known::annotations::CREATE_DIRECTORY;
use well_known::annotations::WIREGUARD;
use well_known::annotations::{CA_BUNDLE, HOST_REPORT, UNVERIFIED_ADDRESSES};
use well_known::labels::FLEET;
use well_known::wireguard::NodeState;

use super::certificate_signer::{new_certificate_request, signer_name};
use super::{MutatingPlugin, ValidatingPlugin};
use crate::admission::AdmissionAttributes;
use crate::authorization::removed_nodes::{self, REMOVED_MESSAGE};
use crate::request::Request;

const NODE_LEASE_NAMESPACE: &str = "kube-node-lease";
const MIRROR_POD_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// The Kubernetes-reserved labels that a node may set on itself. It may also set any label under
/// `KUBELET_LABEL_NAMESPACES`.
const KUBELET_LABELS: [&str; 11] = [
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "beta.kubernetes.io/os",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "kubernetes.io/arch",
    HOSTNAME_LABEL,
    "kubernetes.io/os",
    "node.kubernetes.io/instance-type",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
];
const KUBELET_LABEL_NAMESPACES: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];
const RESTRICTED_LABEL_NAMESPACE: &str = "node-restriction.kubernetes.io";

/// Ties a local volume, and so its pods and their Secrets, to a node.
const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

/// The size limit of a Host that a worker writes. Every control-plane host caches them all.
const MAX_HOST_BYTES: usize = 32 << 10;

/// The annotations in which a node reports on itself. Ironclad's others are an administrator's.
/// `NodeAddresses` overwrites what a node writes to `UNVERIFIED_ADDRESSES`.
const REPORT_ANNOTATIONS: [&str; 4] = [CA_BUNDLE, HOST_REPORT, UNVERIFIED_ADDRESSES, WIREGUARD];

/// The signers of node certificates.
const NODE_SIGNERS: [&str; 2] =
    ["kubernetes.io/kubelet-serving", "kubernetes.io/kube-apiserver-client-kubelet"];

#[derive(Debug)]
pub(super) struct NodeRestriction;

#[async_trait]
impl MutatingPlugin for NodeRestriction {
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
        admit(attrs)
    }
}

#[async_trait]
impl ValidatingPlugin for NodeRestriction {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if attrs.is_delete() {
            return admit(attrs);
        }

        validate_registration(attrs).await?;
        validate_node_csr(attrs)
    }
}

/// Only a join brings a removed node back. A Node of its name, from any user, would give its
/// certificate the rights that it had during the drain.
async fn validate_registration(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    if !attrs.is_create_of("", "nodes") {
        return Ok(());
    }
    let node = apimachinery::meta::name(attrs.object);

    // Unlike the cache alone, these reads are current, and fail if a record is undecodable.
    let storage = attrs.storage;
    let hosts = storage.resource(kinds::GROUP, kinds::VERSION, "hosts");
    storage.get_consistent(&hosts, "", node).await?;
    let config_maps = storage.resource("", "v1", "configmaps");
    storage.check_decodable(&config_maps, "kube-system", Some(REMOVED_NODES))?;

    if removed_nodes::is_recorded(&storage.cache, node) {
        return Err(attrs.forbidden(REMOVED_MESSAGE));
    }
    Ok(())
}

/// A node may request certificates only for its own identity.
fn validate_node_csr(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    let user = &attrs.request.user;
    if user.node().is_some()
        && let Some(csr) = new_certificate_request(attrs)
        && NODE_SIGNERS.contains(&signer_name(attrs.object))
        && csr.name != user.name
    {
        return Err(attrs.forbidden(format!("can only create a node CSR with CN={}", user.name)));
    }

    Ok(())
}

/// Checks a write or delete by a node. Other users are not affected.
fn admit(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    let user = attrs.request.user.clone();
    let Some(node) = user.node() else { return Ok(()) };
    let decision = match (
        attrs.resource.group.as_ref(),
        attrs.resource.plural.as_ref(),
        attrs.request.subresource,
    ) {
        ("", "pods", None | Some(Subresource::Eviction)) => admit_pod(attrs, node),
        ("", "pods", Some(Subresource::Status)) => admit_pod_status(attrs, node),
        ("", "nodes", None | Some(Subresource::Status)) => admit_node(attrs, node),
        ("", "persistentvolumeclaims", Some(Subresource::Status)) => {
            admit_claim_status(attrs, node)
        }
        ("", "persistentvolumes", None) => admit_volume(attrs, node),
        ("coordination.k8s.io", "leases", None) => admit_lease(attrs, node),
        ("storage.k8s.io", "csinodes", None) if target_name(attrs) != node => Err(Denial(
            "can only access CSINode with the same name as the requesting node".to_owned(),
        )),
        ("resource.k8s.io", "resourceslices", None) => admit_resource_slice(attrs, node),
        ("certificates.k8s.io", "podcertificaterequests", _) => {
            admit_pod_certificate_request(attrs, node)
        }
        (kinds::GROUP, "hosts", _) => admit_host(attrs, node),
        _ => Ok(()),
    };

    decision.map_err(|Denial(message)| attrs.forbidden(message))
}

/// The message of a 403 response to a node.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Denial(pub(crate) String);

type Decision = Result<(), Denial>;

/// Returns the name of the object being written.
fn target_name<'a>(attrs: &'a AdmissionAttributes<'_>) -> &'a str {
    match attrs.request.name.as_str() {
        "" => apimachinery::meta::name(attrs.object),
        name => name,
    }
}

/// A signer trusts the identities in a request. So a node may name only itself, one of its pods that
/// projects a certificate of that signer, and the pod's ServiceAccount.
fn admit_pod_certificate_request(attrs: &AdmissionAttributes<'_>, node: &str) -> Decision {
    let spec = &attrs.object["spec"];
    if attrs.old.is_some() || attrs.is_delete() || spec["nodeName"].text() != node {
        return Err(Denial(format!(
            "node {node:?} can only create PodCertificateRequests with its own nodeName"
        )));
    }

    let namespace = &attrs.request.namespace;
    let named = |resource: &str, prefix: &str, subject: &str| {
        let key = format!("{prefix}{}", spec[&*format!("{subject}Name")].text());
        let object = attrs.storage.cache.resource(resource).get(&key).map(|entry| entry.parse());
        let uid = spec[&*format!("{subject}UID")].text();
        object
            .filter(|object| apimachinery::meta::uid(object) == uid)
            .ok_or_else(|| Denial(format!("there is no {subject} {key:?} with the UID {uid:?}")))
    };
    named("minions", "", "node")?;
    named("serviceaccounts", &format!("{namespace}/"), "serviceAccount")?;
    let pod = named("pods", &format!("{namespace}/"), "pod")?;

    let volumes = pod["spec"]["volumes"].items().iter();
    let mut sources = volumes.flat_map(|volume| volume["projected"]["sources"].items());
    let fault = if spec_node_name(&pod) != node {
        "is not running on the node named in the PodCertificateRequest"
    } else if apimachinery::meta::annotation(&pod, MIRROR_POD_ANNOTATION).is_some() {
        "is a mirror pod"
    } else if pod["spec"]["serviceAccountName"] != spec["serviceAccountName"] {
        "has another serviceAccountName"
    } else if !sources.any(|source| source["podCertificate"]["signerName"] == spec["signerName"]) {
        "does not mount a podCertificate projected volume for this signer"
    } else {
        return Ok(());
    };
    Err(Denial(format!("pod \"{namespace}/{}\" {fault}", apimachinery::meta::name(&pod))))
}

/// A node may write only the status of its own Host, and only if that is a worker's.
fn admit_host(attrs: &AdmissionAttributes<'_>, node: &str) -> Decision {
    let is_status = attrs.request.subresource == Some(Subresource::Status);
    if !is_status || target_name(attrs) != node {
        return Err(Denial(format!("node {node:?} can only update the status of its own Host")));
    }
    if attrs.old.is_none_or(|old| old["spec"]["role"].text() == "ControlPlane") {
        return Err(Denial(format!(
            "{node:?} is the name of a control-plane host, so a worker with that name cannot report \
             its status or be upgraded. Join the worker with another --node-name"
        )));
    }

    if !attrs.object["status"]["storeRole"].text().is_empty() {
        return Err(Denial(format!("node {node:?} is not a member of the store")));
    }
    if attrs.object.to_bytes().len() > MAX_HOST_BYTES {
        return Err(Denial(format!("a Host can have at most {MAX_HOST_BYTES} bytes")));
    }
    Ok(())
}

fn spec_node_name(pod: &Value) -> &str {
    pod.str_at(&["spec", "nodeName"]).unwrap_or_default()
}

fn admit_pod(attrs: &AdmissionAttributes<'_>, node: &str) -> Decision {
    if attrs.is_delete() {
        if spec_node_name(attrs.object) == node {
            return Ok(());
        }
        return Err(Denial(format!(
            "node {node:?} can only delete pods with spec.nodeName set to itself"
        )));
    }

    if attrs.old.is_some() {
        return Err(Denial(format!(
            "unexpected operation \"UPDATE\", node {node:?} can only create and delete mirror pods"
        )));
    }

    // Nodes are stored under `minions`, as upstream.
    let uid = attrs.storage.cache.resource("minions").get(node).map(|entry| entry.parse());
    let uid = uid.map(|node_object| apimachinery::meta::uid(&node_object).to_owned());
    validate_mirror_pod(attrs.object, node, uid.as_deref())
}

/// NodeRestriction: a node may create only mirror pods that it owns and that reference no other API
/// objects.
fn validate_mirror_pod(pod: &Value, node: &str, node_uid: Option<&str>) -> Decision {
    if apimachinery::meta::annotation(pod, MIRROR_POD_ANNOTATION).is_none() {
        return Err(Denial(format!(
            "pod does not have {MIRROR_POD_ANNOTATION:?} annotation, node {node:?} can only \
             create mirror pods"
        )));
    }

    if spec_node_name(pod) != node {
        return Err(Denial(format!(
            "node {node:?} can only create pods with spec.nodeName set to itself"
        )));
    }

    let prefix = format!("node {node:?} can only create pods with");
    let owner = match apimachinery::meta::owner_references(pod) {
        [owner] => owner,
        [] => return Err(Denial(format!("{prefix} an owner reference set to itself"))),
        _ => return Err(Denial(format!("{prefix} a single owner reference set to itself"))),
    };

    if (owner["apiVersion"].text(), owner["kind"].text(), owner["name"].text())
        != ("v1", "Node", node)
    {
        return Err(Denial(format!("{prefix} an owner reference set to itself")));
    }

    if owner["controller"].as_bool() != Some(true) {
        return Err(Denial(format!("{prefix} a controller owner reference set to itself")));
    }
    if owner["blockOwnerDeletion"].as_bool() == Some(true) {
        return Err(Denial(format!(
            "node {node:?} must not set blockOwnerDeletion on an owner reference"
        )));
    }

    let owner_uid = owner["uid"].text();
    if node_uid.is_some_and(|node_uid| node_uid != owner_uid) {
        let node_uid = node_uid.unwrap_or_default();
        return Err(Denial(format!(
            "node {node} UID mismatch: expected {owner_uid} got {node_uid}"
        )));
    }

    // With a finalizer, a mirror pod would hold its name after the node is removed.
    if apimachinery::meta::finalizers(pod).next().is_some() {
        return Err(Denial(format!("node {node:?} can not create pods with finalizers")));
    }

    let reference_prefix = format!("node {node:?} can not create pods that reference");
    let spec = &pod["spec"];
    if !spec["serviceAccountName"].text().is_empty() {
        return Err(Denial(format!("{reference_prefix} a service account")));
    }

    for (keys, resource) in [
        (&["secretRef", "secretKeyRef", "secret", "imagePullSecrets"][..], "secrets"),
        (&["nodePublishSecretRef", "azureFile"], "secrets"),
        (&["configMapRef", "configMapKeyRef", "configMap"], "configmaps"),
        (&["clusterTrustBundle"], "clustertrustbundles"),
        (&["podCertificate"], "podcertificates"),
        (&["persistentVolumeClaim", "ephemeral"], "persistentvolumeclaims"),
        (&["resourceClaims"], "resourceclaims"),
    ] {
        if references_any(spec, keys) {
            return Err(Denial(format!("{reference_prefix} {resource}")));
        }
    }

    Ok(())
}

/// Returns whether any of `keys` has a non-empty value, at any depth.
fn references_any(value: &Value, keys: &[&str]) -> bool {
    match value.parsed() {
        Value::Array(items) => items.iter().any(|item| references_any(item, keys)),
        Value::Object(map) => map.iter().any(|(key, inner)| {
            (keys.contains(&key) && !inner.is_empty()) || references_any(inner, keys)
        }),
        _ => false,
    }
}

/// NodeRestriction: rejects a node's update of another node's pod before the request body is
/// applied.
///
/// The error for a malformed patch quotes the patched object, and a JSON patch can test any field,
/// so a rejection during admission would come too late to keep the pod's spec secret.
///
/// # Errors
///
/// Returns 403 with the same message as `admit`.
pub(crate) fn check_before_update(request: &Request, old: &Value) -> Result<(), ApiError> {
    let Some(node) = request.user.node() else { return Ok(()) };
    let resource = &request.resource;
    if !resource.group.is_empty()
        || resource.plural != "pods"
        || request.subresource != Some(Subresource::Status)
    {
        return Ok(());
    }

    check_pod_is_on_node(old, node).map_err(|Denial(message)| ApiError::Forbidden {
        resource: resource.resource_name(),
        name: request.name.clone(),
        message,
        causes: Vec::new(),
    })
}

/// NodeRestriction: rejects a node's eviction of another node's pod, before it counts against a
/// PodDisruptionBudget.
///
/// # Errors
///
/// Returns 403 with upstream's message.
pub(crate) fn check_before_eviction(request: &Request, pod: &Value) -> Result<(), ApiError> {
    match request.user.node() {
        Some(node) if spec_node_name(pod) != node => Err(ApiError::Forbidden {
            resource: request.resource.resource_name(),
            name: request.name.clone(),
            message: format!("node {node} can only evict pods with spec.nodeName set to itself"),
            causes: Vec::new(),
        }),
        _ => Ok(()),
    }
}

fn check_pod_is_on_node(pod: &Value, node: &str) -> Decision {
    if spec_node_name(pod) == node {
        return Ok(());
    }

    Err(Denial(format!(
        "node {node:?} can only update pod status for pods with spec.nodeName set to itself"
    )))
}

fn admit_pod_status(attrs: &AdmissionAttributes<'_>, node: &str) -> Decision {
    let Some(old) = attrs.old else { return Ok(()) };
    check_pod_is_on_node(old, node)?;

    let labels = |pod: &Value| pod["metadata"]["labels"].clone();
    if labels(old) != labels(attrs.object) {
        return Err(Denial(format!("node {node:?} cannot update labels through pod status")));
    }

    // Annotations mark a mirror pod, and tell backups and controllers what to do.
    let annotations =
        changed_keys(&attrs.object["metadata"]["annotations"], &old["metadata"]["annotations"]);
    let finalizers = apimachinery::meta::finalizers;
    if annotations.count() > 0 || !finalizers(old).eq(finalizers(attrs.object)) {
        return Err(Denial(format!(
            "node {node:?} cannot update annotations or finalizers through pod status"
        )));
    }

    let claims = |pod: &Value| {
        ["resourceClaimStatuses", "extendedResourceClaimStatus"]
            .map(|key| pod["status"][key].clone())
    };

    if claims(old) != claims(attrs.object) {
        return Err(Denial(format!("node {node:?} cannot update resource claim statues")));
    }

    Ok(())
}

/// NodeRestriction: a node may write only its own Node, and not its taints, owners, pod CIDRs or
/// reserved labels.
fn admit_node(attrs: &AdmissionAttributes<'_>, node: &str) -> Decision {
    let name = target_name(attrs);
    if name != node {
        return Err(Denial(format!("node {node:?} is not allowed to modify node {name:?}")));
    }
    if attrs.is_delete() {
        return Ok(());
    }

    // Every node routes a pod CIDR to its owner, so only the IPAM controller may assign one.
    let old_spec = &attrs.old.unwrap_or(&Value::Null)["spec"];
    let field_changed = |field: &str| {
        let new = &attrs.object["spec"][field];
        *new != old_spec[field] && !(new.is_empty() && old_spec[field].is_empty())
    };
    if field_changed("podCIDR") || field_changed("podCIDRs") {
        return Err(Denial(format!("node {node:?} is not allowed to set its own podCIDR")));
    }
    check_wireguard_keys(attrs, node)?;
    check_self_description(attrs.object, attrs.old.unwrap_or(&Value::Null), node)?;

    // With a finalizer, a compromised node would outlast its deletion.
    let finalizers = &attrs.object["metadata"]["finalizers"];
    let old_finalizers = attrs.old.map_or(&[][..], |old| old["metadata"]["finalizers"].items());
    if finalizers.items().iter().any(|finalizer| !old_finalizers.contains(finalizer)) {
        return Err(Denial(format!("node {node:?} is not allowed to add finalizers")));
    }

    let Some(old) = attrs.old else {
        // By deleting the owner, it would have its Node collected, and lose its cordon and taints.
        if !attrs.object["metadata"]["ownerReferences"].is_empty() {
            return Err(Denial(format!("node {node:?} is not allowed to set ownerReferences")));
        }

        let forbidden = forbidden_labels(&attrs.object["metadata"]["labels"], &Value::Null);
        if forbidden.is_empty() {
            return Ok(());
        }

        let list = forbidden.join(", ");
        return Err(Denial(format!(
            "node {node:?} is not allowed to set the following labels: {list}"
        )));
    };
    if attrs.object["spec"]["taints"] != old["spec"]["taints"] {
        return Err(Denial(format!("node {node:?} is not allowed to modify taints")));
    }
    if attrs.object["metadata"]["ownerReferences"] != old["metadata"]["ownerReferences"] {
        return Err(Denial(format!("node {node:?} is not allowed to modify ownerReferences")));
    }
    let labels = |v: &Value| v["metadata"]["labels"].clone();
    let forbidden = forbidden_labels(&labels(attrs.object), &labels(old));
    if forbidden.is_empty() {
        return Ok(());
    }
    Err(Denial(format!("is not allowed to modify labels: {}", forbidden.join(", "))))
}

/// Keeps a node from passing for another, and from overruling an administrator. Kubernetes allows
/// all of this.
fn check_self_description(new: &Value, old: &Value, node: &str) -> Decision {
    let hostname = apimachinery::meta::label(new, HOSTNAME_LABEL);
    if hostname.is_some_and(|hostname| hostname != node)
        && hostname != apimachinery::meta::label(old, HOSTNAME_LABEL)
    {
        return Err(Denial(format!(
            "node {node:?} can only set the label {HOSTNAME_LABEL} to its own name"
        )));
    }

    if !old["spec"]["unschedulable"].is_empty() && new["spec"]["unschedulable"].is_empty() {
        return Err(Denial(format!("node {node:?} is not allowed to uncordon itself")));
    }

    let is_reserved =
        |key: &&str| key.starts_with("ironclad.io/") && !REPORT_ANNOTATIONS.contains(key);
    match changed_keys(&new["metadata"]["annotations"], &old["metadata"]["annotations"])
        .find(is_reserved)
    {
        Some(key) => {
            Err(Denial(format!("node {node:?} is not allowed to modify the annotation {key}")))
        }
        None => Ok(()),
    }
}

/// A node may not publish another's WireGuard key, because peers know each key only once.
fn check_wireguard_keys(attrs: &AdmissionAttributes<'_>, node: &str) -> Decision {
    let keys_of = |object: &Value| -> Vec<String> {
        let state = apimachinery::meta::annotation(object, WIREGUARD).and_then(NodeState::parse);
        let keys = state.into_iter().flat_map(|state| [Some(state.key), state.next_key]);
        keys.flatten().filter(|key| !key.is_empty()).collect()
    };
    let old_keys = attrs.old.map(keys_of).unwrap_or_default();

    for key in keys_of(attrs.object).iter().filter(|key| !old_keys.contains(key)) {
        // Searching the text first spares decoding every Node.
        let nodes = attrs.storage.cache.resource("minions").list("", "").into_iter();
        let candidates = nodes
            .filter(|(_, entry)| memchr::memmem::find(&entry.json(), key.as_bytes()).is_some());

        for other in candidates.map(|(_, entry)| entry.parse()) {
            let owner = apimachinery::meta::name(&other);
            if owner != node && keys_of(&other).contains(key) {
                return Err(Denial(format!(
                    "node {node:?} is not allowed to use the WireGuard key of node {owner:?}"
                )));
            }
        }
    }

    Ok(())
}

/// Returns whether `NodeRestriction` allows a node to set the label `key` on its own Node.
#[must_use]
pub fn node_may_set_label(key: &str) -> bool {
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    let is_within = |root: &str| domain == root || domain.ends_with(&format!(".{root}"));

    let is_reserved = is_within("kubernetes.io") || is_within("k8s.io");
    let is_kubelet_label =
        KUBELET_LABELS.contains(&key) || KUBELET_LABEL_NAMESPACES.into_iter().any(is_within);
    let is_restricted = is_within(RESTRICTED_LABEL_NAMESPACE) || key == FLEET;
    !is_restricted && (!is_reserved || is_kubelet_label)
}

/// Returns the keys whose values differ between two maps. A key may occur twice.
fn changed_keys<'a>(new: &'a Value, old: &'a Value) -> impl Iterator<Item = &'a str> {
    let keys = new.members().chain(old.members()).map(|(key, _)| key);
    keys.filter(|key| new.get(key) != old.get(key))
}

/// Returns the changed labels that a node may not set, sorted.
fn forbidden_labels(new: &Value, old: &Value) -> Vec<String> {
    let mut forbidden: Vec<String> =
        changed_keys(new, old).filter(|key| !node_may_set_label(key)).map(str::to_owned).collect();
    forbidden.sort_unstable();
    forbidden.dedup();

    forbidden
}

/// NodeRestriction: a node may update only the resize-related status fields of a
/// PersistentVolumeClaim.
fn admit_claim_status(attrs: &AdmissionAttributes<'_>, node: &str) -> Decision {
    let Some(old) = attrs.old else { return Ok(()) };
    let without_allowed_fields = |claim: &Value| {
        let mut claim = claim.clone();
        for path in [
            &["metadata", "resourceVersion"][..],
            &["metadata", "managedFields"],
            &["status", "capacity"],
            &["status", "conditions"],
            &["status", "allocatedResourceStatuses"],
            &["status", "allocatedResources"],
        ] {
            claim.remove_at(path);
        }

        claim
    };

    if without_allowed_fields(old) == without_allowed_fields(attrs.object) {
        return Ok(());
    }

    Err(Denial(format!(
        "node {node:?} is not allowed to update fields other than status.capacity and \
         status.conditions"
    )))
}

/// A node may update a PersistentVolume only to report that it has created or deleted the directory.
fn admit_volume(attrs: &AdmissionAttributes<'_>, node: &str) -> Decision {
    let Some(old) = attrs.old.filter(|_| !attrs.is_delete()) else { return Ok(()) };
    let is_deleted = apimachinery::meta::deletion_timestamp(old).is_some();
    let is_created = apimachinery::meta::annotation(attrs.object, CREATE_DIRECTORY).is_none();

    let without_allowed_fields = |volume: &Value| {
        let mut volume = volume.clone();
        for key in ["managedFields", "resourceVersion"] {
            volume.remove_at(&["metadata", key]);
        }
        if is_deleted {
            volume.remove_at(&["metadata", "finalizers"]);
        }
        if is_created {
            volume.remove_at(&["metadata", "annotations", CREATE_DIRECTORY]);
        }
        volume
    };

    if without_allowed_fields(old) == without_allowed_fields(attrs.object) {
        return Ok(());
    }
    Err(Denial(format!(
        "node {node:?} can only remove the annotation {CREATE_DIRECTORY} from a \
         PersistentVolume, and the finalizers of a deleted one"
    )))
}

fn admit_lease(attrs: &AdmissionAttributes<'_>, node: &str) -> Decision {
    if attrs.request.namespace != NODE_LEASE_NAMESPACE {
        return Err(Denial(format!(
            "can only access leases in the {NODE_LEASE_NAMESPACE:?} system namespace"
        )));
    }

    if target_name(attrs) != node {
        return Err(Denial(
            "can only access node lease with the same name as the requesting node".to_owned(),
        ));
    }

    Ok(())
}

/// NodeRestriction: a node may create or delete only its own ResourceSlices.
fn admit_resource_slice(attrs: &AdmissionAttributes<'_>, node: &str) -> Decision {
    if spec_node_name(attrs.object) == node {
        return Ok(());
    }
    let verb = if attrs.is_delete() { "delete" } else { "create" };
    Err(Denial(format!(
        "can only {verb} ResourceSlice with the same NodeName as the requesting node"
    )))
}

/// NodeRestriction: a token that a node requests must be bound to a pod on that node.
///
/// # Errors
///
/// Returns the message for a 403 response.
pub(crate) fn admit_token_request(
    token_request: &Value,
    pod: Option<&Value>,
    node: &str,
) -> Result<(), Denial> {
    let bound_ref = &token_request["spec"]["boundObjectRef"];
    let is_pod = bound_ref["kind"].text() == "Pod" && bound_ref["apiVersion"].text() == "v1";
    if !is_pod || bound_ref["name"].text().is_empty() {
        return Err(Denial("node requested token not bound to a pod".to_owned()));
    }

    let uid = bound_ref["uid"].text();
    if uid.is_empty() {
        return Err(Denial("node requested token with a pod binding without a uid".to_owned()));
    }

    let Some(pod) = pod else { return Ok(()) };
    if apimachinery::meta::uid(pod) != uid {
        return Err(Denial(format!(
            "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have \
             been deleted and then recreated"
        )));
    }

    if spec_node_name(pod) != node {
        return Err(Denial(
            "node requested token bound to a pod scheduled on a different node".to_owned(),
        ));
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Value {
        apimachinery::codec::json::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn node_may_set_kubelet_labels_but_not_reserved_ones() {
        let new = parse(
            r#"{"kubernetes.io/hostname":"n","example.com/a":"b","node-role.kubernetes.io/master":"",
            "x.node-restriction.kubernetes.io/y":"z","node.kubernetes.io/c":"d","kept.k8s.io/e":"f"}"#,
        );

        let old = parse(r#"{"kept.k8s.io/e":"f","gone.k8s.io/g":"h"}"#);
        let expected = [
            "gone.k8s.io/g",
            "node-role.kubernetes.io/master",
            "x.node-restriction.kubernetes.io/y",
        ];
        assert_eq!(forbidden_labels(&new, &old), expected);
    }

    #[test]
    fn mirror_pod_must_be_node_owned_without_references() {
        let pod = |more: &str| {
            parse(&format!(
                r#"{{"metadata":{{"annotations":{{"kubernetes.io/config.mirror":"h"}},"ownerReferences":[{{"apiVersion":"v1",
                "kind":"Node","name":"n","uid":"u","controller":true}}]}},"spec":{{"nodeName":"n"{more}}}}}"#
            ))
        };
        assert_eq!(validate_mirror_pod(&pod(""), "n", Some("u")), Ok(()));
        assert!(validate_mirror_pod(&pod(""), "n", Some("other")).is_err());
        assert!(validate_mirror_pod(&pod(""), "m", Some("u")).is_err());

        let secret = r#","volumes":[{"name":"v","secret":{"secretName":"s"}}]"#;
        assert!(
            validate_mirror_pod(&pod(secret), "n", Some("u"))
                .unwrap_err()
                .to_string()
                .ends_with("secrets")
        );
        assert!(validate_mirror_pod(&parse("{}"), "n", None).is_err());
    }

    #[test]
    fn node_token_must_be_bound_to_own_pod() {
        let token_request = parse(
            r#"{"spec":{"boundObjectRef":{"apiVersion":"v1","kind":"Pod","name":"p","uid":"u"}}}"#,
        );
        let pod = parse(r#"{"metadata":{"uid":"u"},"spec":{"nodeName":"n"}}"#);
        assert_eq!(admit_token_request(&token_request, Some(&pod), "n"), Ok(()));
        assert!(admit_token_request(&token_request, Some(&pod), "m").is_err());
        assert!(admit_token_request(&parse("{}"), Some(&pod), "n").is_err());
    }
}

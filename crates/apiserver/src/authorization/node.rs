//! The Node authorizer: a node may read the objects that its pods reference, and maintain its own
//! Lease, CSINode and Host status.
//!
//! Upstream: `plugin/pkg/auth/authorizer/node`. See
//! <https://kubernetes.io/docs/reference/access-authn-authz/node/>.

use api::field_selector::FieldSelector;
use apimachinery::error::ApiError;
use apimachinery::selector::{LabelSelector, Op, Requirement};
use apimachinery::value::Value;
use auth::User;
use kinds::restore::HOLDS_PODS_LABEL;
use well_known::annotations::CREATE_DIRECTORY;
use well_known::labels::VOLUME_NODE;

use super::rbac::Attributes;
use crate::storage::cacher::WatchCache;

/// The places where a pod spec names a Secret, as (parent key, name field).
const SECRET_REFERENCES: &[(&str, &str)] = &[
    ("secretRef", "name"),
    ("secretKeyRef", "name"),
    ("secret", "secretName"),
    ("secret", "name"),
    ("imagePullSecrets", "name"),
    ("nodePublishSecretRef", "name"),
    ("azureFile", "secretName"),
];

/// A node's list or watch of one Secret or ConfigMap, which a pod's reference authorizes.
///
/// That says nothing about the object's earlier values, or about those after the pod has left. They
/// may even belong to another namespace of the same name. Upstream serves both.
#[derive(Debug)]
pub(crate) struct ReferencedObject {
    node: String,
    resource: String,
    namespace: String,
    name: String,
    /// The revision at which the request was authorized.
    authorized_at: i64,
}

impl ReferencedObject {
    /// Returns `None` for other requests. `name` is the one that the field selector requires.
    pub(crate) fn of(
        cache: &WatchCache,
        user: &User,
        attributes: &Attributes<'_>,
        name: Option<&str>,
    ) -> Option<Self> {
        let Attributes { group, resource, namespace, .. } = *attributes;
        let node = user.node()?;

        // Every node may read `kube-public`.
        let is_confidential = group.is_empty()
            && matches!(resource, "secrets" | "configmaps")
            && namespace != "kube-public";
        if !is_confidential {
            return None;
        }

        Some(Self {
            node: node.to_owned(),
            resource: resource.to_owned(),
            namespace: namespace.to_owned(),
            name: name?.to_owned(),
            authorized_at: cache.revision(),
        })
    }

    /// Returns whether the node may see the value that the object got at `revision`.
    pub(crate) fn is_visible(&self, cache: &WatchCache, revision: i64) -> bool {
        let Self { node, resource, namespace, name, authorized_at } = self;
        let get = Attributes { verb: "get", resource, namespace, name, ..Attributes::default() };
        revision > *authorized_at && authorize_node(cache, node, &get) == Some(true)
    }

    /// Returns the 410 error that makes the client list again, which is authorized again.
    pub(crate) fn expired() -> ApiError {
        ApiError::Expired("a node can read only the current value of this object".to_owned())
    }
}

/// Decides a node's request from its pods' references. `None` defers to the `system:node`
/// ClusterRole. The NodeRestriction admission plugin checks what only the request body shows.
pub(crate) fn authorize_node(
    cache: &WatchCache,
    node: &str,
    attributes: &Attributes<'_>,
) -> Option<bool> {
    // Unscheduled pods have an empty node name too.
    if node.is_empty() {
        return Some(false);
    }

    // The endpoint takes the node's name from its certificate.
    if attributes.path == tunnel::PATH {
        return Some(attributes.verb == "get");
    }

    let Attributes { verb, subresource, namespace, name, .. } = *attributes;
    let is_get = verb == "get" && subresource.is_empty();
    let is_list = matches!(verb, "list" | "watch") && subresource.is_empty();

    // A pod's references are namespaced, so they never authorize a request across all namespaces.
    let is_used_by_pod = || {
        !namespace.is_empty()
            && !name.is_empty()
            && pods_on_node(cache, node, namespace)
                .iter()
                .any(|pod| pod_references(pod, attributes))
    };
    let is_used_by_volume = || {
        !namespace.is_empty()
            && !name.is_empty()
            && volumes_on_node(cache, node).iter().any(|v| volume_references_secret(v, attributes))
    };

    let selects_own_node = || {
        FieldSelector::parse(attributes.fields)
            .is_ok_and(|selector| selector.requires_exact_match("spec.nodeName") == Some(node))
    };
    let is_on_own_node = |key: &str| {
        let object = cache.resource(attributes.resource).get(key);
        object.is_some_and(|object| object.parse()["spec"]["nodeName"].text() == node)
    };

    Some(match (attributes.group, attributes.resource) {
        ("", "secrets") => (is_get || is_list) && (is_used_by_pod() || is_used_by_volume()),
        ("", "configmaps") => (is_get || is_list) && is_used_by_pod(),
        ("", "nodes") if is_get || is_list => name == node,
        ("", "pods") if is_get => is_on_own_node(&format!("{namespace}/{name}")),
        // Unlike upstream, a name is not enough. A node can take any free name with a mirror pod, and
        // a list or watch also shows the pods that had or will have that name.
        ("", "pods") if is_list => selects_own_node(),
        ("", "persistentvolumeclaims") => {
            let updates_status = subresource == "status" && matches!(verb, "update" | "patch");
            (is_get || updates_status) && is_used_by_pod()
        }
        ("", "serviceaccounts") => {
            (is_get || (verb == "create" && subresource == "token")) && is_used_by_pod()
        }
        ("", "persistentvolumes") if is_get => {
            volumes_on_node(cache, node).iter().any(|v| apimachinery::meta::name(v) == name)
        }
        // Unlike a kubelet, a node agent watches its own `local-path` volumes, reports that it has
        // created them, and releases them when they are deleted.
        ("", "persistentvolumes") if is_list => selects_own_volumes(attributes.labels, node),
        ("", "persistentvolumes") => {
            verb == "patch" && subresource.is_empty() && volume_awaits_node(cache, node, name)
        }
        ("resource.k8s.io", "resourceclaims") => is_get && is_used_by_pod(),
        ("resource.k8s.io", "resourceslices") => match verb {
            _ if !subresource.is_empty() => false,
            "create" => true,
            "get" | "update" | "patch" | "delete" => is_on_own_node(name),
            "list" | "watch" | "deletecollection" => selects_own_node(),
            _ => false,
        },
        ("certificates.k8s.io", "podcertificaterequests") => match verb {
            "create" => subresource.is_empty(),
            _ if is_get => is_on_own_node(&format!("{namespace}/{name}")),
            _ => is_list && selects_own_node(),
        },
        ("storage.k8s.io", "volumeattachments") => is_get && is_on_own_node(name),
        ("coordination.k8s.io", "leases") | ("storage.k8s.io", "csinodes") => {
            // The name is unknown when a create is authorized.
            let is_own = verb == "create" || name == node;
            let verbs = ["get", "create", "update", "patch", "delete"];
            let in_scope = attributes.resource == "csinodes" || namespace == "kube-node-lease";

            is_own && in_scope && subresource.is_empty() && verbs.contains(&verb)
        }
        (kinds::GROUP, "hosts") => {
            let updates_status = subresource == "status" && matches!(verb, "update" | "patch");
            (is_get || is_list || updates_status) && name == node
        }
        (kinds::GROUP, "namespacerestores") => is_list && attributes.labels == HOLDS_PODS_LABEL,
        (kinds::GROUP, "clusterupgrades") => {
            (is_get || is_list) && name == kinds::cluster_upgrade::NAME
        }
        _ => return None,
    })
}

/// Returns whether a label selector matches only the `local-path` volumes of `node`.
fn selects_own_volumes(labels: &str, node: &str) -> bool {
    let is_own = |requirement: &Requirement| {
        requirement.key == VOLUME_NODE
            && matches!(&requirement.op, Op::In(values) if *values == [node])
    };
    LabelSelector::parse(labels).is_ok_and(|selector| selector.requirements.iter().any(is_own))
}

/// Returns whether `node` still has to create or delete the directory of a volume.
fn volume_awaits_node(cache: &WatchCache, node: &str, name: &str) -> bool {
    cache.resource("persistentvolumes").get(name).is_some_and(|entry| {
        let volume = entry.parse();
        apimachinery::meta::label(&volume, VOLUME_NODE) == Some(node)
            && (apimachinery::meta::deletion_timestamp(&volume).is_some()
                || apimachinery::meta::annotation(&volume, CREATE_DIRECTORY).is_some())
    })
}

/// Returns the pods on a node, except mirror pods, which the node itself creates. An empty
/// `namespace` means all namespaces.
fn pods_on_node(cache: &WatchCache, node: &str, namespace: &str) -> Vec<Value> {
    let prefix = if namespace.is_empty() { String::new() } else { format!("{namespace}/") };
    let pods = cache.resource("pods").list_by_node(node, &prefix).entries;
    pods.into_iter()
        .map(|(_, entry)| entry.parse())
        .filter(|pod| pod.str_at(&["spec", "nodeName"]) == Some(node))
        .filter(|pod| apimachinery::meta::annotation(pod, "kubernetes.io/config.mirror").is_none())
        .collect()
}

/// Returns the PersistentVolumes bound to the claims of a node's pods.
fn volumes_on_node(cache: &WatchCache, node: &str) -> Vec<Value> {
    let claims = cache.resource("persistentvolumeclaims");
    let volumes = cache.resource("persistentvolumes");
    let mut bound_volumes = Vec::new();

    for pod in pods_on_node(cache, node, "") {
        let namespace = apimachinery::meta::namespace(&pod);
        for name in pod_claim_names(&pod) {
            let claim = claims.get(&format!("{namespace}/{name}")).map(|entry| entry.parse());
            let volume = claim.and_then(|c| volumes.get(c["spec"]["volumeName"].text()));

            // A tenant's claim can name any volume, so the volume must name the claim too.
            let is_bound = |volume: &Value| {
                let claim_ref = &volume["spec"]["claimRef"];
                claim_ref["namespace"].text() == namespace && claim_ref["name"].text() == name
            };
            bound_volumes.extend(volume.map(|entry| entry.parse()).filter(is_bound));
        }
    }

    bound_volumes
}

/// Returns the names of a pod's PersistentVolumeClaims, including those of ephemeral volumes.
fn pod_claim_names(pod: &Value) -> Vec<String> {
    let volumes = pod["spec"]["volumes"].items().iter();
    let names = volumes.filter_map(|v| match v["persistentVolumeClaim"]["claimName"].text() {
        "" if v.has("ephemeral") => {
            Some(format!("{}-{}", apimachinery::meta::name(pod), v["name"].text()))
        }
        "" => None,
        claim => Some(claim.to_owned()),
    });
    names.collect()
}

/// Returns whether the pod references the requested object.
fn pod_references(pod: &Value, attributes: &Attributes<'_>) -> bool {
    let Some(spec) = pod.get("spec") else { return false };
    let keys: &[(&str, &str)] = match attributes.resource {
        "serviceaccounts" => return spec["serviceAccountName"].text() == attributes.name,
        "persistentvolumeclaims" => {
            return pod_claim_names(pod).iter().any(|claim| claim == attributes.name);
        }
        "resourceclaims" => {
            let generated = pod["status"]["resourceClaimStatuses"].items().iter();
            let generated = generated.chain(pod["status"].get("extendedResourceClaimStatus"));
            let declared = spec["resourceClaims"].items().iter();
            return generated
                .chain(declared)
                .any(|c| c["resourceClaimName"].text() == attributes.name);
        }
        "secrets" => SECRET_REFERENCES,
        _ => &[("configMapRef", "name"), ("configMapKeyRef", "name"), ("configMap", "name")],
    };

    any_member(spec, &mut |key, inner| {
        keys.iter().any(|(k, field)| *k == key && inner[*field].text() == attributes.name)
    })
}

/// Returns the name of a Secret that the pod spec references and `allowed` rejects, if any.
pub(crate) fn find_disallowed_secret(
    spec: &Value,
    allowed: impl Fn(&str) -> bool,
) -> Option<String> {
    let mut disallowed = None;
    any_member(spec, &mut |key, inner| {
        let mut names = SECRET_REFERENCES
            .iter()
            .filter(|(k, _)| *k == key)
            .filter_map(|(_, field)| inner[*field].as_str());
        disallowed = names.find(|name| !allowed(name)).map(str::to_owned);

        disallowed.is_some()
    });

    disallowed
}

/// Returns whether a PersistentVolume references the requested Secret for node-side use.
/// Controller-side Secrets do not count.
fn volume_references_secret(volume: &Value, attributes: &Attributes<'_>) -> bool {
    let claim_namespace = volume["spec"]["claimRef"]["namespace"].text();
    let in_namespace = |namespace: &str| {
        attributes.namespace == if namespace.is_empty() { claim_namespace } else { namespace }
    };
    let keys = ["secretRef", "nodePublishSecretRef", "nodeStageSecretRef", "nodeExpandSecretRef"];

    any_member(&volume["spec"], &mut |key, inner| {
        let by_secret_ref = keys.contains(&key)
            && inner["name"].text() == attributes.name
            && in_namespace(inner["namespace"].text());
        let by_azure_file = key == "azureFile"
            && inner["secretName"].text() == attributes.name
            && in_namespace(inner["secretNamespace"].text());

        by_secret_ref || by_azure_file
    })
}

/// Returns whether `predicate` holds for any member at any depth, or for any item of a list-valued
/// member.
fn any_member(value: &Value, predicate: &mut dyn FnMut(&str, &Value) -> bool) -> bool {
    match value.parsed() {
        Value::Array(items) => items.iter().any(|item| any_member(item, predicate)),
        Value::Object(map) => map.iter().any(|(key, inner)| {
            predicate(key, inner)
                || inner.items().iter().any(|item| predicate(key, item))
                || any_member(inner, predicate)
        }),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn get_request<'a>(resource: &'a str, name: &'a str) -> Attributes<'a> {
        Attributes { verb: "get", resource, name, namespace: "ns", ..Attributes::default() }
    }

    #[test]
    fn pod_references_are_detected() {
        let pod = apimachinery::codec::json::parse(
            br#"{"metadata":{"name":"p"},"spec":{"serviceAccountName":"sa","imagePullSecrets":[{"name":"pull"}],
            "containers":[{"env":[{"valueFrom":{"configMapKeyRef":{"name":"cm"}}}]}],
            "volumes":[{"name":"e","ephemeral":{}},{"name":"c","persistentVolumeClaim":{"claimName":"claim"}}],
            "resourceClaims":[{"name":"r","resourceClaimName":"device"}]}}"#,
        )
        .unwrap();

        for (resource, name) in [
            ("serviceaccounts", "sa"),
            ("secrets", "pull"),
            ("configmaps", "cm"),
            ("persistentvolumeclaims", "claim"),
            ("persistentvolumeclaims", "p-e"),
            ("resourceclaims", "device"),
        ] {
            assert!(pod_references(&pod, &get_request(resource, name)), "{resource}/{name}");
            assert!(!pod_references(&pod, &get_request(resource, "other")), "{resource}");
        }
    }

    #[test]
    fn volume_exposes_only_node_side_secrets() {
        let volume = apimachinery::codec::json::parse(
            br#"{"spec":{"claimRef":{"namespace":"ns"},"csi":{"nodeStageSecretRef":{"name":"s","namespace":"ns"},
            "controllerExpandSecretRef":{"name":"c","namespace":"ns"}},"azureFile":{"secretName":"a"}}}"#,
        )
        .unwrap();
        assert!(volume_references_secret(&volume, &get_request("secrets", "s")));
        assert!(volume_references_secret(&volume, &get_request("secrets", "a")));
        assert!(!volume_references_secret(&volume, &get_request("secrets", "c")));

        let elsewhere = Attributes { namespace: "other", ..get_request("secrets", "s") };
        assert!(!volume_references_secret(&volume, &elsewhere));
    }

    #[test]
    fn node_reads_secret_only_while_its_pod_references_it() {
        let cache = WatchCache::new(["pods".to_owned()]);
        let put = |revision: i64, node: Option<&str>| {
            let pod = r#"{"metadata":{"labels":{"nodeName":"n"}},"spec":{"imagePullSecrets":[{"name":"s"}],"nodeName":"?"}}"#;
            let value = node.map(|node| bytes::Bytes::from(pod.replace('?', node)));
            let key = bytes::Bytes::from_static(b"/registry/pods/ns/p");
            cache.apply(&[crate::storage::cacher::StoreEvent { revision, key, value }], revision);

            ["n", "n1", "n2"].map(|node| {
                authorize_node(&cache, node, &get_request("secrets", "s")) == Some(true)
            })
        };
        assert_eq!(put(1, Some("n1")), [false, true, false]);
        assert_eq!(put(2, Some("n1")), [false, true, false]);
        assert_eq!(put(3, None), [false, false, false]);
        assert_eq!(put(4, Some("n2")), [false, false, true]);

        let count = |node: &str, scope: &str| {
            cache.resource("pods").list_by_node(node, scope).entries.len()
        };
        assert_eq!(["", "ns/", "ns/p", "n/", "ns"].map(|s| count("n2", s)), [1, 1, 1, 0, 0]);
        assert_eq!(count("n1", ""), 0);
    }
}

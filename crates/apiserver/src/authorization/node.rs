//! The Node authorizer: a node may read the objects that its pods reference, and maintain its own
//! Lease and CSINode.
//!
//! Upstream: `plugin/pkg/auth/authorizer/node`. See
//! <https://kubernetes.io/docs/reference/access-authn-authz/node/>.

use api::field_selector::FieldSelector;
use apimachinery::value::Value;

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

/// Decides a node's request from its pods' references. `None` defers to the `system:node`
/// ClusterRole.
pub(crate) fn authorize_node(
    cache: &WatchCache,
    node: &str,
    attributes: &Attributes<'_>,
) -> Option<bool> {
    let is_read = matches!(attributes.verb, "get" | "list" | "watch");
    let has_name = !attributes.name.is_empty();

    // A pod's references are namespaced, so they never authorize a request across all namespaces.
    let pods = |namespace: &str| {
        if namespace.is_empty() { Vec::new() } else { pods_on_node(cache, node, namespace) }
    };

    let selects_own_node = |field| {
        attributes.verb != "get"
            && FieldSelector::parse(attributes.fields)
                .is_ok_and(|selector| selector.requires_exact_match(field) == Some(node))
    };

    Some(match (attributes.group, attributes.resource) {
        ("", "secrets" | "configmaps") => {
            is_read
                && has_name
                && (pods(attributes.namespace).iter().any(|pod| pod_references(pod, attributes))
                    || (attributes.resource == "secrets"
                        && !attributes.namespace.is_empty()
                        && volumes_on_node(cache, node)
                            .iter()
                            .any(|v| volume_references_secret(v, attributes))))
        }
        ("", "nodes") if is_read && attributes.subresource.is_empty() => {
            attributes.name == node || selects_own_node("metadata.name")
        }
        ("", "pods") if is_read && attributes.subresource.is_empty() => {
            let pod = cache
                .resource("pods")
                .get(&format!("{}/{}", attributes.namespace, attributes.name));
            selects_own_node("spec.nodeName")
                || pod.is_some_and(|pod| pod.parse()["spec"]["nodeName"].text() == node)
        }
        ("", "persistentvolumeclaims") => {
            let updates_status =
                attributes.subresource == "status" && matches!(attributes.verb, "update" | "patch");
            (is_read || updates_status)
                && has_name
                && pods(attributes.namespace).iter().any(|pod| pod_references(pod, attributes))
        }
        ("", "serviceaccounts") if attributes.subresource == "token" => {
            attributes.verb == "create"
                && pods(attributes.namespace).iter().any(|pod| pod_references(pod, attributes))
        }
        // Nodes watch PersistentVolumes to find their own `local-path` volumes, and release them on
        // deletion.
        ("", "persistentvolumes") if !has_name => matches!(attributes.verb, "list" | "watch"),
        ("", "persistentvolumes") if attributes.verb == "patch" => {
            let attachment =
                cache.resource("persistentvolumes").get(attributes.name).map(|entry| entry.parse());
            attachment.is_some_and(|volume| {
                apimachinery::meta::label(&volume, "ironclad.io/node") == Some(node)
                    && volume.at(&["metadata", "deletionTimestamp"]).is_some()
            })
        }
        ("", "persistentvolumes") => {
            is_read
                && volumes_on_node(cache, node)
                    .iter()
                    .any(|v| apimachinery::meta::name(v) == attributes.name)
        }
        ("resource.k8s.io", "resourceclaims") => {
            is_read
                && has_name
                && pods(attributes.namespace).iter().any(|pod| pod_references(pod, attributes))
        }
        ("storage.k8s.io", "volumeattachments") => {
            let attachment = cache.resource("volumeattachments").get(attributes.name);
            is_read && attachment.is_some_and(|a| a.parse()["spec"]["nodeName"].text() == node)
        }
        ("coordination.k8s.io", "leases") | ("storage.k8s.io", "csinodes") => {
            // The name is unknown when a create is authorized. The NodeRestriction admission plugin
            // checks it.
            let is_own = attributes.verb == "create" || attributes.name == node;
            let verbs = ["get", "create", "update", "patch", "delete"];
            let in_scope =
                attributes.resource == "csinodes" || attributes.namespace == "kube-node-lease";

            is_own && in_scope && verbs.contains(&attributes.verb)
        }
        _ => return None,
    })
}

/// Returns the pods on a node. An empty `namespace` means all namespaces.
fn pods_on_node(cache: &WatchCache, node: &str, namespace: &str) -> Vec<Value> {
    let prefix = if namespace.is_empty() { String::new() } else { format!("{namespace}/") };
    let pods = cache.resource("pods").list_by_node(node, &prefix).entries;
    pods.into_iter()
        .map(|(_, entry)| entry.parse())
        .filter(|pod| pod.str_at(&["spec", "nodeName"]) == Some(node))
        .collect()
}

/// Returns the PersistentVolumes bound to the claims of a node's pods.
fn volumes_on_node(cache: &WatchCache, node: &str) -> Vec<Value> {
    let claims = cache.resource("persistentvolumeclaims");
    let volumes = cache.resource("persistentvolumes");
    let mut bound_volumes = Vec::new();

    for pod in pods_on_node(cache, node, "") {
        let namespace = apimachinery::meta::namespace(&pod);
        for claim in pod_claim_names(&pod) {
            let claim = claims.get(&format!("{namespace}/{claim}")).map(|entry| entry.parse());
            let volume = claim.and_then(|c| volumes.get(c["spec"]["volumeName"].text()));
            bound_volumes.extend(volume.map(|entry| entry.parse()));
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

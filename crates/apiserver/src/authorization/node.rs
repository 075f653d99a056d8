//! What a node may do beyond its role: read what the pods on it mention, and keep what is its own.
//!
//! Specified by <https://kubernetes.io/docs/reference/access-authn-authz/node/>.

use api::field_selector::FieldSelector;
use apimachinery::value::Value;

use super::rbac::Attributes;
use crate::storage::cacher::Cache;

/// Where a pod names secrets.
const SECRETS: &[(&str, &str)] = &[
    ("secretRef", "name"),
    ("secretKeyRef", "name"),
    ("secret", "secretName"),
    ("secret", "name"),
    ("imagePullSecrets", "name"),
    ("nodePublishSecretRef", "name"),
    ("azureFile", "secretName"),
];

/// Whether the graph of pods says something of what is asked, and what; `None` leaves it to the node's role.
pub(crate) fn decide(cache: &Cache, node: &str, ask: &Attributes<'_>) -> Option<bool> {
    let read = matches!(ask.verb, "get" | "list" | "watch");
    let named = !ask.name.is_empty();
    // A pod mentions what is in its namespace, not what has that name in any.
    let pods = |namespace: &str| {
        if namespace.is_empty() { Vec::new() } else { pods_of(cache, node, namespace) }
    };
    let selects = |field| {
        ask.verb != "get"
            && FieldSelector::parse(ask.fields).is_ok_and(|all| all.pinned(field) == Some(node))
    };
    Some(match (ask.group, ask.resource) {
        ("", "secrets" | "configmaps") => {
            read && named
                && (pods(ask.namespace).iter().any(|pod| mentions(pod, ask))
                    || (ask.resource == "secrets"
                        && !ask.namespace.is_empty()
                        && volumes_of(cache, node).iter().any(|v| names_secret(v, ask))))
        }
        ("", "nodes") if read && ask.subresource.is_empty() => {
            ask.name == node || selects("metadata.name")
        }
        ("", "pods") if read && ask.subresource.is_empty() => {
            let pod = cache.shelf("pods").get(&format!("{}/{}", ask.namespace, ask.name));
            selects("spec.nodeName")
                || pod.is_some_and(|pod| pod.parse()["spec"]["nodeName"].text() == node)
        }
        ("", "persistentvolumeclaims") => {
            let reports = ask.subresource == "status" && matches!(ask.verb, "update" | "patch");
            (read || reports) && named && pods(ask.namespace).iter().any(|pod| mentions(pod, ask))
        }
        ("", "serviceaccounts") if ask.subresource == "token" => {
            ask.verb == "create" && pods(ask.namespace).iter().any(|pod| mentions(pod, ask))
        }
        // Nodes watch volumes for those that were made for them by `local-path`, and let go of them.
        ("", "persistentvolumes") if !named => matches!(ask.verb, "list" | "watch"),
        ("", "persistentvolumes") if ask.verb == "patch" => {
            let found = cache.shelf("persistentvolumes").get(ask.name).map(|entry| entry.parse());
            found.is_some_and(|volume| {
                apimachinery::meta::label(&volume, "ironclad.io/node") == Some(node)
                    && volume.at(&["metadata", "deletionTimestamp"]).is_some()
            })
        }
        ("", "persistentvolumes") => {
            read && volumes_of(cache, node).iter().any(|v| apimachinery::meta::name(v) == ask.name)
        }
        ("resource.k8s.io", "resourceclaims") => {
            read && named && pods(ask.namespace).iter().any(|pod| mentions(pod, ask))
        }
        ("storage.k8s.io", "volumeattachments") => {
            let found = cache.shelf("volumeattachments").get(ask.name);
            read && found.is_some_and(|a| a.parse()["spec"]["nodeName"].text() == node)
        }
        ("coordination.k8s.io", "leases") | ("storage.k8s.io", "csinodes") => {
            // The name of what is created is not known yet; admission looks at it.
            let own = ask.verb == "create" || ask.name == node;
            let verbs = ["get", "create", "update", "patch", "delete"];
            let place = ask.resource == "csinodes" || ask.namespace == "kube-node-lease";
            own && place && verbs.contains(&ask.verb)
        }
        _ => return None,
    })
}

/// The pods on a node, in one namespace or in all.
fn pods_of(cache: &Cache, node: &str, namespace: &str) -> Vec<Value> {
    let prefix = if namespace.is_empty() { String::new() } else { format!("{namespace}/") };
    let (pods, _) = cache.shelf("pods").on_node(node, &prefix);
    pods.into_iter()
        .map(|(_, entry)| entry.parse())
        .filter(|pod| pod.str_at(&["spec", "nodeName"]) == Some(node))
        .collect()
}

/// The volumes behind the claims of a node's pods.
fn volumes_of(cache: &Cache, node: &str) -> Vec<Value> {
    let (claims, volumes) =
        (cache.shelf("persistentvolumeclaims"), cache.shelf("persistentvolumes"));
    let mut found = Vec::new();
    for pod in pods_of(cache, node, "") {
        let namespace = apimachinery::meta::namespace(&pod);
        for claim in claims_of(&pod) {
            let claim = claims.get(&format!("{namespace}/{claim}")).map(|entry| entry.parse());
            let volume = claim.and_then(|c| volumes.get(c["spec"]["volumeName"].text()));
            found.extend(volume.map(|entry| entry.parse()));
        }
    }
    found
}

/// The claims a pod mounts: those it names, and those made for it.
fn claims_of(pod: &Value) -> Vec<String> {
    let volumes = pod["spec"]["volumes"].items().iter();
    let each = volumes.filter_map(|v| match v["persistentVolumeClaim"]["claimName"].text() {
        "" if v.has("ephemeral") => {
            Some(format!("{}-{}", apimachinery::meta::name(pod), v["name"].text()))
        }
        "" => None,
        claim => Some(claim.to_owned()),
    });
    each.collect()
}

/// Whether a pod refers to the object that is asked for.
fn mentions(pod: &Value, ask: &Attributes<'_>) -> bool {
    let Some(spec) = pod.get("spec") else { return false };
    let keys: &[(&str, &str)] = match ask.resource {
        "serviceaccounts" => return spec["serviceAccountName"].text() == ask.name,
        "persistentvolumeclaims" => return claims_of(pod).iter().any(|claim| claim == ask.name),
        "resourceclaims" => {
            let made = pod["status"]["resourceClaimStatuses"].items().iter();
            let made = made.chain(pod["status"].get("extendedResourceClaimStatus"));
            let named = spec["resourceClaims"].items().iter();
            return made.chain(named).any(|c| c["resourceClaimName"].text() == ask.name);
        }
        "secrets" => SECRETS,
        _ => &[("configMapRef", "name"), ("configMapKeyRef", "name"), ("configMap", "name")],
    };
    refers(spec, &mut |key, inner| {
        keys.iter().any(|(k, field)| *k == key && inner[*field].text() == ask.name)
    })
}

/// A secret that a pod's spec names and that is not `allowed`.
pub(crate) fn other_secret(spec: &Value, allowed: impl Fn(&str) -> bool) -> Option<String> {
    let mut found = None;
    refers(spec, &mut |key, inner| {
        let mut names = SECRETS
            .iter()
            .filter(|(k, _)| *k == key)
            .filter_map(|(_, field)| inner[*field].as_str());
        found = names.find(|name| !allowed(name)).map(str::to_owned);
        found.is_some()
    });
    found
}

/// Whether a volume of the cluster needs the secret that is asked for; those of controllers are not for nodes.
fn names_secret(volume: &Value, ask: &Attributes<'_>) -> bool {
    let claim = volume["spec"]["claimRef"]["namespace"].text();
    let here =
        |namespace: &str| ask.namespace == if namespace.is_empty() { claim } else { namespace };
    let keys = ["secretRef", "nodePublishSecretRef", "nodeStageSecretRef", "nodeExpandSecretRef"];
    refers(&volume["spec"], &mut |key, inner| {
        let plain = keys.contains(&key)
            && inner["name"].text() == ask.name
            && here(inner["namespace"].text());
        let azure = key == "azureFile"
            && inner["secretName"].text() == ask.name
            && here(inner["secretNamespace"].text());
        plain || azure
    })
}

/// Whether a member anywhere below, or an item of one that is a list, is what is wanted.
fn refers(value: &Value, wanted: &mut dyn FnMut(&str, &Value) -> bool) -> bool {
    match value.opened() {
        Value::Array(items) => items.iter().any(|item| refers(item, wanted)),
        Value::Object(map) => map.iter().any(|(key, inner)| {
            wanted(key, inner)
                || inner.items().iter().any(|item| wanted(key, item))
                || refers(inner, wanted)
        }),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask<'a>(resource: &'a str, name: &'a str) -> Attributes<'a> {
        Attributes { verb: "get", resource, name, namespace: "ns", ..Attributes::default() }
    }

    #[test]
    fn a_pod_mentions_what_it_needs() {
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
            assert!(mentions(&pod, &ask(resource, name)), "{resource}/{name}");
            assert!(!mentions(&pod, &ask(resource, "other")), "{resource}");
        }
    }

    #[test]
    fn a_volume_names_secrets_of_nodes_and_of_its_claim() {
        let volume = apimachinery::codec::json::parse(
            br#"{"spec":{"claimRef":{"namespace":"ns"},"csi":{"nodeStageSecretRef":{"name":"s","namespace":"ns"},
            "controllerExpandSecretRef":{"name":"c","namespace":"ns"}},"azureFile":{"secretName":"a"}}}"#,
        )
        .unwrap();
        assert!(names_secret(&volume, &ask("secrets", "s")));
        assert!(names_secret(&volume, &ask("secrets", "a")));
        assert!(!names_secret(&volume, &ask("secrets", "c")));
        let elsewhere = Attributes { namespace: "other", ..ask("secrets", "s") };
        assert!(!names_secret(&volume, &elsewhere));
    }

    #[test]
    fn a_node_reads_a_secret_just_while_a_pod_on_it_needs_it() {
        let cache = Cache::new(["pods".to_owned()]);
        let put = |revision: i64, node: Option<&str>| {
            let pod = r#"{"metadata":{"labels":{"nodeName":"n"}},"spec":{"imagePullSecrets":[{"name":"s"}],"nodeName":"?"}}"#;
            let value = node.map(|node| bytes::Bytes::from(pod.replace('?', node)));
            let key = bytes::Bytes::from_static(b"/registry/pods/ns/p");
            cache.apply(&[crate::storage::cacher::Raw { revision, key, value }], revision);
            ["n", "n1", "n2"].map(|node| decide(&cache, node, &ask("secrets", "s")) == Some(true))
        };
        assert_eq!(put(1, Some("n1")), [false, true, false]);
        assert_eq!(put(2, Some("n1")), [false, true, false]);
        assert_eq!(put(3, None), [false, false, false]);
        assert_eq!(put(4, Some("n2")), [false, false, true]);
        let count = |node: &str, scope: &str| cache.shelf("pods").on_node(node, scope).0.len();
        assert_eq!(["", "ns/", "ns/p", "n/", "ns"].map(|s| count("n2", s)), [1, 1, 1, 0, 0]);
        assert_eq!(count("n1", ""), 0);
    }
}

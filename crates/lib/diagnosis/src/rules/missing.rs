//! Reports references to objects that do not exist.

use kinds::problem::Verb;
use shell::command;

use crate::cluster::{CachedCluster, Purpose};
use crate::command::{self, Remedy};
use crate::finding::{Finding, Fix};
use crate::object::{GroupKind, ObjectRef};
use crate::text;

/// Returns the finding for a missing object, with the objects that may have been meant.
pub(crate) fn not_found(cluster: &CachedCluster, missing: &ObjectRef) -> Finding {
    let finding = finding(missing);
    let peers = cluster.list_if_allowed(&missing.kind, &missing.namespace);
    let names = peers.iter().map(|peer| peer.name());

    if let Some(name) = text::near_miss(&missing.name, names.clone()) {
        return finding.advice(format!("Did you mean {name:?}? If so, correct the reference"));
    }

    if missing.namespace.is_empty() && !peers.is_empty() {
        let kinds = text::plural(&missing.kind.kind);
        return finding.spec(format!("Existing {kinds}: {}", text::list(names)));
    }

    let other_kind = match missing.kind.kind.as_str() {
        "Secret" => Some("ConfigMap"),
        "ConfigMap" => Some("Secret"),
        "Deployment" => Some("StatefulSet"),
        "StatefulSet" => Some("Deployment"),
        _ => None,
    };
    let namesake = other_kind.map(|kind| GroupKind::new(&missing.kind.group, kind));
    let namesake = namesake.map(|kind| kind.named(&missing.namespace, &missing.name));
    if let Some(other) = namesake.filter(|other| cluster.exists_if_allowed(other)) {
        return finding.advice(format!("Did you mean the {other}? If so, correct the reference"));
    }

    // Listing the Secrets of all namespaces would alarm the readers of an audit log.
    if missing.kind.kind == "Secret" {
        return finding;
    }

    // The rest is only evidence, and would let other namespaces use up the limits of this one's scan.
    if cluster.purpose == Purpose::Record {
        return finding;
    }

    let everywhere = cluster.list_if_allowed(&missing.kind, "");
    let similar = text::near_miss(&missing.name, everywhere.iter().map(|other| other.name()));
    match everywhere.iter().find(|other| Some(other.name()) == similar) {
        Some(other) => finding.spec(format!(
            "Namespace {:?} has a {}, but references do not cross namespaces",
            other.namespace(),
            other.reference
        )),
        None => finding,
    }
}

/// Returns the finding for a missing object, without reading anything.
pub(super) fn finding(missing: &ObjectRef) -> Finding {
    let cause = match missing.namespace.as_str() {
        "" => format!("{missing} does not exist."),
        namespace => format!("{missing} does not exist in namespace {namespace:?}."),
    };
    Finding::new(&format!("{}NotFound", missing.kind.kind), missing, cause)
}

/// Returns the fix that creates an object.
pub(super) fn create(missing: &ObjectRef) -> Fix {
    let kind = missing.kind.kind.as_str();
    let name = &missing.name;
    let new_name = command::new_name(missing);

    let command = match kind {
        "ConfigMap" => command!("kubectl create configmap {} --from-literal=KEY=VALUE", new_name),
        "Secret" => command!("kubectl create secret generic {} --from-literal=KEY=VALUE", new_name),
        "ServiceAccount" => command!("kubectl create serviceaccount {}", new_name),
        "Service" => {
            command!(
                "kubectl expose -n {} deployment/NAME --name={} --port=PORT",
                missing.namespace,
                name
            )
        }
        "PriorityClass" => command!("kubectl create priorityclass {} --value=PRIORITY", name),
        "PersistentVolumeClaim" => {
            let claim = serde_json::json!({
                "apiVersion": "v1", "kind": kind,
                "metadata": {"namespace": missing.namespace, "name": missing.name},
                "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
            });
            let description =
                "If there is no data to bring back, create a claim for an empty volume";
            return Fix::new(description, command::apply(&claim));
        }
        _ => command!("ironclad apply -f FILE"),
    };

    let remedy = Remedy::new(command, Verb::Create, missing, String::new());
    Fix::new(format!("Create the {kind}"), remedy)
}

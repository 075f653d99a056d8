//! Cuts the copy of a namespace off from its original, for a rehearsal and for staging alike.
//!
//! A copy has production's keys. So it takes no port or host name, and its pods reach only each other.

use std::collections::BTreeMap;

use collect_btree::CollectBTree as _;
use kinds::restore::{CopyHost, NamespaceRestoreSpec};
use serde_json::{Value, json};
use tenancy::copies::{POLICY_NAME, VOLUME_SOURCES};
use well_known::annotations::{ALL_PORTS, DNS_ALIASES, FINISHED_AT, SERVE_UNREADY};
use well_known::ingress_nodes;
use well_known::labels::ISOLATES_COPY;
use well_known::workloads::WorkloadKind;

use super::outcome::Outcome;
use super::{items_mut, remove_keys, text};
use crate::error::{Error, Result};

/// The only kinds in a copy. Any other may route traffic, grant rights, or make an operator act.
const KINDS: [(&str, &[&str]); 3] = [
    (
        "v1",
        &[
            "ConfigMap",
            "LimitRange",
            "Namespace",
            "PersistentVolumeClaim",
            "Pod",
            "ResourceQuota",
            "Secret",
            "Service",
            "ServiceAccount",
        ],
    ),
    ("apps/v1", &["DaemonSet", "Deployment", "ReplicaSet", "StatefulSet"]),
    ("ironclad.io/v1", &["Image"]),
];

/// The further kinds in a copy that people use.
const STAGING_KINDS: [(&str, &[&str]); 2] = [
    ("rbac.authorization.k8s.io/v1", &["Role", "RoleBinding"]),
    ("networking.k8s.io/v1", &["Ingress", "NetworkPolicy"]),
];

/// The annotations that a copy keeps. Any other may publish a Service, copy a Secret to other namespaces, or
/// protect an object from the cleanup.
const ANNOTATIONS: [&str; 5] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    ALL_PORTS.name,
    DNS_ALIASES.name,
    FINISHED_AT,
    SERVE_UNREADY.name,
];

/// The annotations of an Ingress that name further hosts.
const HOST_ANNOTATIONS: [&str; 2] =
    ["nginx.ingress.kubernetes.io/server-alias", "external-dns.alpha.kubernetes.io/hostname"];

fn is_allowed(object: &Value, spec: &NamespaceRestoreSpec) -> bool {
    let mut allowed = KINDS.iter().chain(if spec.rehearsal { &[][..] } else { &STAGING_KINDS });
    let has_kind = allowed.any(|(version, kinds)| {
        object["apiVersion"] == *version && kinds.contains(&text(&object["kind"]))
    });
    has_kind && object["spec"]["type"] != "ExternalName"
}

fn is_workload(object: &Value) -> bool {
    WorkloadKind::find(text(&object["kind"])).is_some()
}

/// Returns the policy that lets the pods of a namespace reach only each other.
pub(super) fn network_policy(namespace: &str) -> Value {
    let own_pods = json!({"podSelector": {}});
    let (label, value) = ingress_nodes::POD_LABEL;
    let ingress_controller = json!({
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": ingress_nodes::NAMESPACE}},
        "podSelector": {"matchLabels": {label: value}},
    });
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"namespace": namespace, "name": POLICY_NAME, "labels": {ISOLATES_COPY: "true"}},
        "spec": {
            "podSelector": {}, "policyTypes": ["Ingress", "Egress"],
            "ingress": [{"from": [own_pods, ingress_controller]}], "egress": [{"to": [own_pods]}],
        },
    })
}

/// Returns the objects that a copy in `namespace` may have, without their ways out of it.
pub(super) fn isolate(
    mut objects: Vec<Value>,
    spec: &NamespaceRestoreSpec,
    namespace: &str,
    has_backup: &dyn Fn(&str) -> bool,
    outcome: &mut Outcome,
) -> Result<Vec<Value>> {
    let label = |object: &Value| {
        format!("{}/{}", text(&object["kind"]).to_lowercase(), text(&object["metadata"]["name"]))
    };
    let mut left_out = Vec::from_iter(objects.extract_if(.., |object| !is_allowed(object, spec)));

    // The original may be a copy itself, whose owner has opened it.
    objects.retain(|object| object["metadata"]["labels"][ISOLATES_COPY].is_null());
    let hosts = new_hosts(&mut objects, &spec.hosts)?;
    let started = started_workloads(&objects, &spec.start)?;

    let mut isolated = vec![network_policy(namespace)];
    for mut object in objects {
        let kind = text(&object["kind"]).to_owned();
        let name = text(&object["metadata"]["name"]).to_owned();

        if !matches!(&*kind, "Ingress" | "Namespace" | "RoleBinding")
            && let Some(Value::Object(annotations)) = object.pointer_mut("/metadata/annotations")
        {
            annotations.retain(|name, _| ANNOTATIONS.contains(&name.as_str()));
        }

        let mut is_kept = true;
        match &*kind {
            "Ingress" => is_kept = rename_hosts(&mut object, &hosts),
            "Service" => {
                let kept = ["clusterIP", "ports", "publishNotReadyAddresses", "selector"];
                if let Some(spec) = object["spec"].as_object_mut() {
                    spec.retain(|field, _| kept.contains(&field.as_str()));
                }
            }
            "PersistentVolumeClaim" if !has_backup(&name) => {
                outcome.notes.push(format!("claim {name} is not backed up, and starts empty"));
                isolate_claim(&mut object);
            }
            _ if is_workload(&object) => {
                for volume in isolate_workload(&mut object, spec, has_backup) {
                    outcome.notes.push(format!("the volume {volume} of {name} starts empty"));
                }
                if !started.contains(&name) {
                    is_kept = object["spec"]["replicas"].is_number();
                    object["spec"]["replicas"] = json!(0);
                }
            }
            _ => {}
        }
        if is_kept { isolated.push(object) } else { left_out.push(object) }
    }

    let noteworthy = left_out.iter().filter(|object| object["kind"] != "ComposeRelease");
    outcome.notes.extend(noteworthy.map(|object| format!("{} is left out", label(object))));
    if spec.rehearsal
        && !isolated.iter().any(|object| is_workload(object) && object["spec"]["replicas"] != 0)
    {
        outcome.failures.push("the volumes were restored, but the namespace has no workload that a rehearsal can start".to_owned());
    }
    Ok(isolated)
}

/// Returns the names of the workloads to start. A Compose service's may be spelled with underscores.
fn started_workloads(objects: &[Value], wanted: &[String]) -> Result<Vec<String>> {
    let workloads = objects.iter().filter(|object| is_workload(object));
    let all = Vec::from_iter(workloads.map(|object| text(&object["metadata"]["name"]).to_owned()));
    let wanted = Vec::from_iter(wanted.iter().map(|name| name.replace('_', "-")));

    match wanted.iter().find(|name| !all.contains(name)) {
        Some(name) => Err(Error::UnknownWorkload { name: name.clone(), known: all.join(", ") }),
        None => Ok(if wanted.is_empty() { all } else { wanted }),
    }
}

/// Returns the copy's name for each host name of the original that gets one.
fn new_hosts(objects: &mut [Value], wanted: &[CopyHost]) -> Result<BTreeMap<String, String>> {
    let ingresses = objects.iter_mut().filter(|object| object["kind"] == "Ingress");
    let rules = ingresses.flat_map(|ingress| items_mut(ingress, "/spec/rules"));
    let originals = rules.filter_map(|rule| rule["host"].as_str().map(str::to_owned)).collect_set();

    let mut hosts = BTreeMap::new();
    for CopyHost { name, original } in wanted {
        if originals.contains(name) {
            return Err(Error::HostOfOriginal(name.clone()));
        }
        let original = match original {
            Some(original) => originals.get(original),
            None if originals.len() == 1 => originals.first(),
            None => None,
        };
        let known = || Vec::from_iter(originals.iter().map(String::as_str)).join(", ");
        hosts.insert(
            original.ok_or_else(|| Error::UnknownHost { known: known() })?.clone(),
            name.clone(),
        );
    }
    Ok(hosts)
}

/// Keeps only the rules and certificates of `hosts`, under their new names. Returns whether any rule is left.
fn rename_hosts(ingress: &mut Value, hosts: &BTreeMap<String, String>) -> bool {
    let renamed_rule = |rule: &mut Value| {
        Some(json!({"host": hosts.get(text(&rule["host"]))?, "http": rule["http"]}))
    };
    let rules = Vec::from_iter(items_mut(ingress, "/spec/rules").filter_map(renamed_rule));

    let renamed_tls = |entry: &mut Value| {
        let names =
            Vec::from_iter(items_mut(entry, "/hosts").filter_map(|host| hosts.get(text(host))));
        (!names.is_empty()).then(|| json!({"hosts": names, "secretName": entry["secretName"]}))
    };
    let tls = Vec::from_iter(items_mut(ingress, "/spec/tls").filter_map(renamed_tls));

    remove_keys(&mut ingress["metadata"]["annotations"], &HOST_ANNOTATIONS);
    ingress["spec"] = json!({"ingressClassName": ingress["spec"]["ingressClassName"], "rules": rules, "tls": tls});
    !rules.is_empty()
}

/// Returns the names of the volumes that it has replaced with empty ones.
fn isolate_workload(
    object: &mut Value,
    restore: &NamespaceRestoreSpec,
    has_backup: &dyn Fn(&str) -> bool,
) -> Vec<String> {
    // Only local volumes are backed up, and their classes lead to no shared data.
    let name = text(&object["metadata"]["name"]).to_owned();
    for claim in items_mut(object, "/spec/volumeClaimTemplates") {
        let class = claim["spec"]["storageClassName"].take();
        isolate_claim(claim);
        if has_backup(&format!("{}-{name}-0", text(&claim["metadata"]["name"]))) && !class.is_null()
        {
            claim["spec"]["storageClassName"] = class;
        }
    }

    let is_pod = object["kind"] == "Pod";
    let spec = if is_pod { &mut object["spec"] } else { &mut object["spec"]["template"]["spec"] };

    if restore.rehearsal {
        spec["terminationGracePeriodSeconds"] = json!(1);
    }
    isolate_pod(spec)
}

/// Makes a claim an empty one of the default class, which cannot bind to existing data.
fn isolate_claim(claim: &mut Value) {
    remove_keys(&mut claim["metadata"], &["annotations", "finalizers"]);
    remove_keys(
        &mut claim["spec"],
        &["dataSource", "dataSourceRef", "selector", "storageClassName", "volumeName"],
    );
}

fn isolate_pod(spec: &mut Value) -> Vec<String> {
    remove_keys(
        spec,
        &["hostIPC", "hostNetwork", "hostPID", "preemptionPolicy", "priority", "priorityClassName"],
    );

    let mut emptied = Vec::new();
    for volume in items_mut(spec, "/volumes") {
        if VOLUME_SOURCES.iter().all(|source| volume.get(source).is_none()) {
            emptied.push(text(&volume["name"]).to_owned());
            *volume = json!({"name": volume["name"], "emptyDir": {}});
        }
    }
    for containers in ["/containers", "/initContainers"] {
        for container in items_mut(spec, containers) {
            items_mut(container, "/ports")
                .for_each(|port| remove_keys(port, &["hostIP", "hostPort"]));
            if let Some(context) = container.get_mut("securityContext") {
                remove_keys(context, &["privileged"]);
            }
            for mount in items_mut(container, "/volumeMounts") {
                remove_keys(mount, &["mountPropagation"]);
            }
        }
    }
    emptied
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whatever leads to the original or a node is called `outside`.
    fn shop() -> Vec<Value> {
        let object = |version: &str, kind: &str, name: &str, spec: Value| json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec});
        let pod = json!({
            "hostNetwork": "outside", "containers": [{"ports": [{"hostPort": "outside"}]}],
            "volumes": [{"name": "a", "hostPath": "outside"}, {"name": "b", "nfs": "outside"}],
        });
        let routes = json!({
            "defaultBackend": "outside", "tls": [{"hosts": ["outside"]}, {"secretName": "outside"}],
            "rules": [{"host": "outside", "http": {}}, {"http": "outside"}],
        });
        vec![
            object(
                "apps/v1",
                "Deployment",
                "web",
                json!({"replicas": 2, "template": {"spec": pod}}),
            ),
            object("apps/v1", "Deployment", "mail-worker", json!({"replicas": 2})),
            object("v1", "Service", "web", json!({"type": "outside", "externalIPs": ["outside"]})),
            object("v1", "PersistentVolumeClaim", "share", json!({"volumeName": "outside"})),
            object("batch/v1", "CronJob", "outside", json!({})),
            object("ironclad.io/v1", "ComposeRelease", "outside", json!({})),
            object("networking.k8s.io/v1", "Ingress", "web", routes),
            object("serving.knative.dev/v1", "Service", "outside", json!({})),
        ]
    }

    fn copy(spec: Value) -> Result<Vec<Value>> {
        let spec = serde_json::from_value(spec).unwrap();
        isolate(shop(), &spec, "copy", &|_| false, &mut Outcome::default())
    }

    #[test]
    fn no_copy_has_a_way_out_of_its_namespace() {
        for (spec, count) in [
            (json!({"rehearsal": true}), 5),
            (json!({}), 5),
            (json!({"hosts": [{"name": "staging"}]}), 6),
        ] {
            let objects = copy(spec).unwrap();
            assert_eq!((objects.len(), &objects[0]), (count, &network_policy("copy")));
            assert!(!json!(objects).to_string().contains("outside"), "{objects:?}");
        }
    }

    #[test]
    fn service_of_a_copy_keeps_the_annotations_that_its_clients_need() {
        let annotations = json!({ALL_PORTS.name: "true", "ironclad.io/host-ports": "*"});
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"annotations": annotations}});

        let spec = NamespaceRestoreSpec::default();
        let copy = isolate(vec![service], &spec, "copy", &|_| false, &mut Outcome::default());
        assert_eq!(copy.unwrap()[1]["metadata"]["annotations"], json!({ALL_PORTS.name: "true"}));
    }

    #[test]
    fn staging_starts_what_is_named_under_its_own_host_name() {
        let objects =
            copy(json!({"start": ["mail_worker"], "hosts": [{"name": "staging"}]})).unwrap();
        assert_eq!([1, 2].map(|index| objects[index]["spec"]["replicas"].clone()), [0, 2]);
        assert_eq!(objects[5]["spec"]["tls"][0]["hosts"], json!(["staging"]));

        for spec in [
            json!({"start": ["typo"]}),
            json!({"hosts": [{"name": "outside"}]}),
            json!({"hosts": [{"name": "staging", "original": "typo"}]}),
        ] {
            copy(spec).unwrap_err();
        }
    }
}

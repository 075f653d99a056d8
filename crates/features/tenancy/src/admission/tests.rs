//! Tests each rule on a cluster whose namespace `shop` is confined.

use std::sync::Arc;

use apimachinery::json;
use well_known::annotations::FOLDER;

use super::*;
use crate::LABEL;

const DEPLOYER: &str = "system:serviceaccount:ironclad-access:ci";

struct Fixture;

impl Cluster for Fixture {
    fn get(&self, resource: &str, key: &str) -> Option<Arc<Value>> {
        Some(Arc::new(match (resource, key) {
            ("namespaces", "shop") => confined("shop"),
            ("persistentvolumeclaims", "blog/app.files") => {
                json!({"spec": {"volumeName": "writable"}})
            }
            ("persistentvolumeclaims", "blog/docs.files") => {
                json!({"spec": {"volumeName": "read-only"}})
            }
            ("networkpolicies", "staging/ironclad-copy") => json!({}),
            ("persistentvolumes", "writable") => linked("blog", r#"[""]"#),
            ("persistentvolumes", "read-only") => linked("blog", "[]"),
            _ => return None,
        }))
    }

    fn list(&self, resource: &str) -> Vec<Arc<Value>> {
        let mount = json!({"name": "files", "subPath": "data/db"});
        let volume = json!({"name": "files", "persistentVolumeClaim": {"claimName": "app.files"}});
        let pod =
            json!({"spec": {"initContainers": [{"volumeMounts": [mount]}], "volumes": [volume]}});
        let metadata = json!({"namespace": "blog", "name": "planted"});

        vec![Arc::new(match resource {
            "deployments" => json!({"metadata": metadata, "spec": {"template": pod}}),
            _ => binding("wiki"),
        })]
    }
}

fn confined(name: &str) -> Value {
    let mut namespace = json!({"metadata": {"name": name}});
    namespace.set_at(&["metadata", "labels", LABEL], "true");
    namespace
}

fn binding(namespace: &str) -> Value {
    json!({"subjects": [{"kind": "ServiceAccount", "namespace": namespace, "name": "default"}]})
}

fn linked(namespace: &str, writable: &str) -> Value {
    let mut volume = json!({"spec": {"claimRef": {"namespace": namespace}}});
    let folder = format!(r#"{{"path": "/srv", "entries": [], "writable": {writable}}}"#);
    volume.set_at(&["metadata", "annotations", FOLDER.name], folder);
    volume
}

fn accepted(mut object: Value) -> Value {
    object.set_at(&["metadata", "annotations", ALLOW_HOST_ACCESS.name], "true");
    object
}

fn create<'a>(resource: (&'a str, &'a str), namespace: &'a str, object: &'a Value) -> Write<'a> {
    Write { user: DEPLOYER, resource, namespace, object, old: None, is_delete: false }
}

#[test]
fn no_new_object_leads_out_of_a_confined_namespace() {
    let bindings = (RBAC_GROUP, "clusterrolebindings");
    let volumes = ("", "persistentvolumes");
    let local = |namespace: &str| json!({"spec": {"local": {"path": "/etc"}, "claimRef": {"namespace": namespace}}});

    for (resource, object, expected) in [
        (("", "pods"), json!({"spec": {}}), None),
        (("", "pods"), json!({"spec": {"volumes": [{"nfs": {}}]}}), Some("NFS")),
        (("", "pods"), json!({"spec": {"priorityClassName": "system-x"}}), Some("PriorityClasses")),
        (
            ("apps", "daemonsets"),
            json!({"spec": {"template": {"spec": {"hostPID": true}}}}),
            Some("host namespaces"),
        ),
        (("", "services"), json!({"spec": {"externalIPs": ["192.0.2.1"]}}), Some("externalIPs")),
        (
            ("", "services"),
            json!({"spec": {"type": "NodePort", "ports": [{}]}}),
            Some("node ports"),
        ),
        (
            ("", "services"),
            json!({"spec": {"type": "LoadBalancer", "ports": [{}]}}),
            Some("host-ports"),
        ),
        (bindings, binding("shop"), Some("deployers of namespace shop")),
        (bindings, accepted(binding("shop")), None),
        (bindings, binding("blog"), None),
        (("", "namespaces"), confined("wiki"), Some("deployers of namespace wiki")),
        (("", "namespaces"), confined("blog"), None),
        (volumes, local("shop"), Some("write to /etc")),
        (volumes, accepted(local("shop")), None),
        (volumes, local("blog"), None),
        (volumes, linked("shop", r#"["data"]"#), Some("write to /srv/data")),
        (volumes, linked("shop", "[]"), None),
    ] {
        let write = create(resource, "shop", &object);
        let message = check(&write, &Fixture).err().map(|violation| violation.to_string());
        assert_eq!(message.is_some(), expected.is_some(), "{object}: {message:?}");
        assert!(message.unwrap_or_default().contains(expected.unwrap_or_default()), "{object}");

        // What an object has from before the namespace was confined does not block other changes.
        assert_eq!(check(&Write { old: Some(&object), ..write }, &Fixture), Ok(()), "{object}");
    }
}

#[test]
fn what_steers_a_container_with_a_writable_folder_is_reserved() {
    for (project, is_reserved) in [("app", true), ("docs", false), ("other", false)] {
        let claim = json!({"claimName": format!("{project}.files")});
        let pod = json!({"spec": {"volumes": [{"persistentVolumeClaim": claim}]}});
        let mut secret = json!({});
        secret.set_at(&["metadata", "labels", kinds::compose_release::PROJECT_LABEL], project);
        let unlabelled = json!({});

        for write in [
            create(("", "pods"), "blog", &pod),
            create(("", "secrets"), "blog", &secret),
            Write { old: Some(&secret), ..create(("", "secrets"), "blog", &unlabelled) },
        ] {
            assert_eq!(
                folders::reserved_for_cluster(&write, &Fixture).is_some(),
                is_reserved,
                "{write:?}"
            );
        }
    }
}

#[test]
fn folder_does_not_become_writable_for_a_pod_that_came_first() {
    let volume = |writable: &str| {
        let mut volume = linked("blog", writable);
        volume.set_at(&["spec", "claimRef", "name"], "app.files");
        volume
    };

    for (old, new, is_rejected) in [
        (json!({}), volume(r#"["data"]"#), true),
        (volume("[]"), volume(r#"[""]"#), true),
        (json!({}), volume("[]"), false),
        (json!({}), accepted(volume(r#"["data"]"#)), false),
        (volume(r#"["data"]"#), volume(r#"["data", "logs"]"#), false),
    ] {
        let write = Write { old: Some(&old), ..create(("", "persistentvolumes"), "", &new) };
        let message = check(&write, &Fixture).err().map(|violation| violation.to_string());
        assert_eq!(message.is_some(), is_rejected, "{old} {new}");
        assert!(message.is_none_or(|message| message.starts_with("deployment/planted")));
    }
}

#[test]
fn nothing_that_is_deployed_later_leads_out_of_a_copy() {
    for (resource, spec, is_rejected) in [
        ("pods", json!({"volumes": [{"secret": {}}]}), false),
        ("pods", json!({"volumes": [{"hostPath": {}}]}), true),
        ("pods", json!({"hostNetwork": true}), true),
        ("pods", json!({"containers": [{"securityContext": {"privileged": true}}]}), true),
        ("pods", json!({"containers": [{"ports": [{"hostPort": 80}]}]}), true),
        ("services", json!({"type": "ClusterIP"}), false),
        ("services", json!({"type": "LoadBalancer"}), true),
        ("persistentvolumes", linked("staging", "[]")["spec"].clone(), false),
        (
            "persistentvolumes",
            json!({"local": {"path": "/srv"}, "claimRef": {"namespace": "staging"}}),
            true,
        ),
    ] {
        let object = json!({"spec": spec});
        let result = check(&create(("", resource), "staging", &object), &Fixture);
        assert_eq!(result.is_err(), is_rejected, "{object}");
    }
}

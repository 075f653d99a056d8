//! Turns the fix of a finding into an action of the console.
//!
//! A fix is a shell command, which the console never runs. It recognizes the commands that change
//! one object, and offers the equivalent dialog, which shows the diff before anything is written.

use client::Key;
use serde_json::{Value, json};

use crate::actions::{self, Action, ActionButton};
use crate::cluster::discovery::{Catalog, Resource};

/// The words that stand for a value that the user must choose.
const PLACEHOLDERS: [&str; 14] = [
    "AMOUNT", "CLAIM", "CPU", "FILE", "HOST", "IMAGE", "KEY", "MEMORY", "NAME", "NODE", "PATH",
    "PORT", "UID", "VALUE",
];

/// Returns the ID of the change that a command undoes.
pub(crate) fn undone_change(command: &str) -> Option<i64> {
    command.strip_prefix("ironclad undo ")?.parse().ok()
}

/// Returns the button for a command, or `None` if it can only be copied.
pub(crate) fn button(catalog: &Catalog, command: &str) -> Option<ActionButton> {
    let words = shlex::split(command)?;
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    if let ["printf", "%s", manifest, "|", "ironclad", "apply", "-f", "-"] = words[..] {
        return create_from_manifest(catalog, manifest);
    }

    let command = Command::parse(&words)?;
    let create = |id: &str, name: &str| {
        let yaml = actions::template(catalog.get(id)?, command.namespace, name);
        Some(
            ActionButton::new(Action::Create, id, Key::new(command.namespace, ""))
                .with("yaml", yaml),
        )
    };

    match command.arguments[..] {
        ["create", "configmap", name] => create("configmaps", name),
        ["create", "secret", "generic", name] => create("secrets", name),
        ["create", "serviceaccount", name] => create("serviceaccounts", name),
        ["node", "uncordon", name] => {
            let button = ActionButton::new(Action::Fix, "nodes", Key::new("", name));
            Some(button.with("patch", json!({"spec": {"unschedulable": null}})))
        }
        _ => change_object(catalog, &command),
    }
}

/// One call of `kubectl` or `ironclad`.
struct Command<'a> {
    namespace: &'a str,
    /// The words that are not flags, starting with the verb.
    arguments: Vec<&'a str>,
    flags: Vec<(&'a str, &'a str)>,
    has_placeholder: bool,
}

impl<'a> Command<'a> {
    fn parse(words: &[&'a str]) -> Option<Self> {
        let ["kubectl" | "ironclad", words @ ..] = words else { return None };

        // A variable such as PORT is not a placeholder.
        let text = words.join(" ");
        let mut parts = text.split([' ', '=', '"', ':', '/', ',']);
        let has_placeholder = parts.any(|part| {
            PLACEHOLDERS.contains(&part) && !text.contains(&format!(r#""name":"{part}","value""#))
        });

        let mut command =
            Self { namespace: "", arguments: Vec::new(), flags: Vec::new(), has_placeholder };
        let mut words = words.iter().copied();
        while let Some(word) = words.next() {
            match word {
                "&&" | "||" | "|" | ";" => return None,
                "-n" => command.namespace = words.next()?,
                "-c" | "-p" => command.flags.push((word, words.next()?)),
                _ if word.starts_with('-') => {
                    command.flags.push(word.split_once('=').unwrap_or((word, "")));
                }
                _ => command.arguments.push(word),
            }
        }
        Some(command)
    }

    fn flag(&self, name: &str) -> Option<&'a str> {
        self.flags.iter().find(|(flag, _)| *flag == name).map(|(_, value)| *value)
    }
}

fn create_from_manifest(catalog: &Catalog, manifest: &str) -> Option<ActionButton> {
    let object = apimachinery::codec::json::parse(manifest.as_bytes()).ok()?;
    let (api_version, kind) = apimachinery::meta::type_meta(&object);
    let resource = catalog.by_kind(apimachinery::meta::split_api_version(api_version).0, kind)?;

    let key = Key::new(apimachinery::meta::namespace(&object), "");
    let button = ActionButton::new(Action::Create, &resource.id, key);
    Some(button.with("yaml", crate::object::to_yaml(&object)))
}

/// Handles a command of the form `VERB... KIND/NAME ARGUMENT...`.
fn change_object(catalog: &Catalog, command: &Command) -> Option<ActionButton> {
    let position = command.arguments.iter().position(|word| word.contains('/'))?;
    let (verb, [target, arguments @ ..]) = command.arguments.split_at(position) else {
        return None;
    };

    let (kind, name) = target.split_once('/')?;
    let (kind, group) = kind.split_once('.').map_or((kind, None), |(a, b)| (a, Some(b)));
    let is_named = |resource: &&Resource| {
        resource.info.kind.eq_ignore_ascii_case(kind)
            && group.is_none_or(|group| group == resource.kind.group)
    };

    // Without a group, a built-in kind is meant, and not a CRD of the same name.
    let resource =
        catalog.resources.iter().filter(is_named).max_by_key(|resource| resource.is_built_in())?;
    let button =
        |action| ActionButton::new(action, &resource.id, Key::new(command.namespace, name));

    let patch = match verb {
        ["edit"] => return Some(button(Action::Edit)),
        ["patch" | "scale" | "label" | "annotate" | "set", ..] if command.has_placeholder => {
            return Some(button(Action::Edit));
        }
        ["delete"] if command.flags.is_empty() => return Some(button(Action::Delete)),
        ["rollout", "restart"] => return Some(button(Action::Restart)),
        ["rollout", "undo"] => {
            let revision = command.flag("--to-revision").unwrap_or_default();
            return Some(button(Action::Rollback).with("revision", revision));
        }
        ["patch"] => serde_json::from_str(command.flag("-p")?).ok()?,
        ["scale"] => {
            json!({"spec": {"replicas": command.flag("--replicas")?.parse::<u32>().ok()?}})
        }
        ["rollout", "resume"] => json!({"spec": {"paused": null}}),
        ["label"] => json!({"metadata": {"labels": assignments(arguments.iter().copied())?}}),
        ["annotate"] => {
            json!({"metadata": {"annotations": assignments(arguments.iter().copied())?}})
        }
        ["set", "selector"] => {
            let selector = assignments(arguments.first()?.split(','))?;
            json!([{"op": "replace", "path": "/spec/selector", "value": selector}])
        }
        ["set", field] => pod_spec_patch(resource, container_patch(command, field, arguments)?),
        _ => return None,
    };
    Some(button(Action::Fix).with("patch", patch))
}

/// Parses `KEY=VALUE` and `KEY-`, which removes the key, into a merge patch.
fn assignments<'a>(words: impl Iterator<Item = &'a str>) -> Option<Value> {
    let entries = words.map(|word| match word.split_once('=') {
        Some((key, value)) => Some((key, Value::from(value))),
        None => Some((word.strip_suffix('-')?, Value::Null)),
    });
    entries.collect()
}

/// Returns the change that `kubectl set FIELD` makes to one container.
fn container_patch(command: &Command, field: &str, arguments: &[&str]) -> Option<Value> {
    match (field, arguments) {
        ("image", [assignment]) => {
            let (name, image) = assignment.split_once('=')?;
            Some(json!({"name": name, "image": image}))
        }
        ("env", [assignment]) => {
            let (name, value) = assignment.split_once('=')?;
            Some(json!({"name": command.flag("-c")?, "env": [{"name": name, "value": value}]}))
        }
        ("resources", []) => {
            let mut resources = json!({});
            for (flag, amounts) in command.flags.iter().filter(|(flag, _)| *flag != "-c") {
                resources[flag.trim_start_matches('-')] = assignments(amounts.split(','))?;
            }
            Some(json!({"name": command.flag("-c")?, "resources": resources}))
        }
        _ => None,
    }
}

fn pod_spec_patch(resource: &Resource, container: Value) -> Value {
    let pod = json!({"spec": {"containers": [container]}});
    match resource.id.as_str() {
        "pods" => pod,
        "cronjobs.batch" => json!({"spec": {"jobTemplate": {"spec": {"template": pod}}}}),
        _ => json!({"spec": {"template": pod}}),
    }
}

#[cfg(test)]
mod tests {
    use wire::apiserver as pb;

    use super::*;

    fn catalog() -> Catalog {
        let kinds = [("acme.io", "Deployment"), ("apps", "Deployment"), ("", "Service")];
        Catalog::new(&kinds.map(|(group, kind)| pb::ResourceKind {
            resource: Some(pb::Resource {
                group: group.into(),
                version: "v1".into(),
                resource: kind.to_lowercase() + "s",
            }),
            kind: kind.into(),
            verbs: vec!["list".into()],
            ..Default::default()
        }))
    }

    #[test]
    fn commands_become_the_equivalent_action() {
        let web = |action| ActionButton::new(action, "deployments.apps", Key::new("shop", "web"));
        let container = |fields: Value| {
            let patch = json!({"spec": {"template": {"spec": {"containers": [fields]}}}});
            web(Action::Fix).with("patch", patch)
        };

        for (verb, arguments, expected) in [
            ("patch", r#"-p '{"a":"b; c"}'"#, web(Action::Fix).with("patch", r#"{"a":"b; c"}"#)),
            ("scale", "--replicas=2", web(Action::Fix).with("patch", r#"{"spec":{"replicas":2}}"#)),
            ("set image", "app=a/b:1", container(json!({"name": "app", "image": "a/b:1"}))),
            (
                "set resources",
                "-c app --limits=memory=1Gi",
                container(json!({"name": "app", "resources": {"limits": {"memory": "1Gi"}}})),
            ),
            ("set image", "app=IMAGE", web(Action::Edit)),
            ("rollout undo", "--to-revision=2", web(Action::Rollback).with("revision", 2)),
        ] {
            let command = format!("kubectl {verb} -n shop deployment/web {arguments}");
            assert_eq!(button(&catalog(), &command), Some(expected), "{command}");
        }
    }

    #[test]
    fn other_commands_have_no_button() {
        for command in [
            "",
            "sudo ironclad node delete n1",
            "ironclad logs -n shop deployment/web",
            "ironclad delete -n shop deployment/web --force",
            "kubectl delete -n shop deployment/web && kubectl apply -n shop -f FILE",
            "kubectl edit -n shop unknown/web",
            "kubectl patch -n shop service/web -p 'unterminated",
        ] {
            assert_eq!(button(&catalog(), command), None, "{command}");
        }
    }
}

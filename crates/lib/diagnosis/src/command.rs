//! The shell commands that several rules suggest as fixes.

use kinds::problem::{Action, Verb};
use serde_json::{Value, json};
use shell::{Command, command};

use crate::object::{GroupKind, ObjectRef};

/// The values in a patch that the user must replace.
const PLACEHOLDERS: [&str; 3] = ["AMOUNT", "IMAGE", "VALUE"];

/// A command, and what it does if it changes one object.
#[derive(Debug, Clone)]
pub(crate) struct Remedy {
    pub(crate) command: Command,
    pub(crate) action: Option<Action>,
}

impl From<Command> for Remedy {
    fn from(command: Command) -> Self {
        Self { command, action: None }
    }
}

impl Remedy {
    pub(crate) fn new(command: Command, verb: Verb, object: &ObjectRef, argument: String) -> Self {
        Self { command, action: Some(Action { verb, object: object.into(), argument }) }
    }

    /// Describes a command in which the user must fill in a value.
    pub(crate) fn editing(command: Command, object: &ObjectRef) -> Self {
        Self::new(command, Verb::Edit, object, String::new())
    }

    /// Describes a command that has the effect of `patch`.
    pub(crate) fn patching(command: Command, object: &ObjectRef, patch: &Value) -> Self {
        if has_placeholder(patch) {
            return Self::editing(command, object);
        }
        Self::new(command, Verb::Patch, object, patch.to_string())
    }
}

fn has_placeholder(value: &Value) -> bool {
    match value {
        Value::String(text) => PLACEHOLDERS.contains(&text.as_str()),
        Value::Array(items) => items.iter().any(has_placeholder),
        Value::Object(fields) => fields.values().any(has_placeholder),
        _ => false,
    }
}

/// Groups whose kinds kubectl resolves without the group's name.
const UNQUALIFIED_GROUPS: &[&str] =
    &["", "apps", "autoscaling", "batch", "networking.k8s.io", "policy", "storage.k8s.io"];

/// Returns the arguments that select an object, such as `-n shop deployment/web`.
pub(crate) fn target(object: &ObjectRef) -> Command {
    let kind = object.kind.kind.to_lowercase();
    let name = match object.kind.group.as_str() {
        group if UNQUALIFIED_GROUPS.contains(&group) => format!("{kind}/{}", object.name),
        group => format!("{kind}.{group}/{}", object.name),
    };

    match object.namespace.as_str() {
        "" => command!("{}", name),
        namespace => command!("-n {} {}", namespace, name),
    }
}

/// Returns `kubectl edit TARGET`.
pub(crate) fn edit(object: &ObjectRef) -> Remedy {
    Remedy::editing(command!("kubectl edit {}", target(object)), object)
}

/// Returns `ironclad describe TARGET`.
pub(crate) fn describe(object: &ObjectRef) -> Command {
    command!("ironclad describe {}", target(object))
}

/// Returns `ironclad delete TARGET`.
pub(crate) fn delete(object: &ObjectRef) -> Remedy {
    Remedy::new(command!("ironclad delete {}", target(object)), Verb::Delete, object, String::new())
}

/// Returns `ironclad scale TARGET --replicas=REPLICAS`.
pub(crate) fn scale(object: &ObjectRef, replicas: i64) -> Remedy {
    let command = command!("ironclad scale {} --replicas={}", target(object), replicas);
    Remedy::patching(command, object, &json!({"spec": {"replicas": replicas}}))
}

/// Returns `-n NAMESPACE NAME`, which names a new object for `kubectl create`.
pub(crate) fn new_name(object: &ObjectRef) -> Command {
    command!("-n {} {}", object.namespace, object.name)
}

/// Returns a `kubectl patch` command: a JSON patch for an array, or else a strategic merge patch.
pub(crate) fn patch(object: &ObjectRef, patch: &Value) -> Remedy {
    let command = if patch.is_array() {
        command!("kubectl patch {} --type=json -p {}", target(object), patch.to_string())
    } else {
        command!("kubectl patch {} -p {}", target(object), patch.to_string())
    };
    Remedy::patching(command, object, patch)
}

/// Returns a `kubectl patch` command that replaces the value at a JSON pointer.
pub(crate) fn replace_field(object: &ObjectRef, pointer: &str, value: Value) -> Remedy {
    patch(object, &json!([{"op": "replace", "path": pointer, "value": value}]))
}

/// Returns a command that applies a manifest. Unlike `echo`, `printf` leaves JSON escapes alone.
pub(crate) fn apply(manifest: &Value) -> Remedy {
    let text = |pointer| manifest.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let (group, _) = apimachinery::meta::split_api_version(text("/apiVersion"));
    let object = GroupKind::new(group, text("/kind"))
        .named(text("/metadata/namespace"), text("/metadata/name"));

    let command = command!("printf %s {} | ironclad apply -f -", manifest.to_string());
    Remedy::new(command, Verb::Create, &object, manifest.to_string())
}

//! The shell commands that several rules suggest as fixes.

use serde_json::Value;
use shell::{Command, command};

use crate::object::ObjectRef;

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
pub(crate) fn edit(object: &ObjectRef) -> Command {
    command!("kubectl edit {}", target(object))
}

/// Returns `ironclad describe TARGET`.
pub(crate) fn describe(object: &ObjectRef) -> Command {
    command!("ironclad describe {}", target(object))
}

/// Returns `ironclad delete TARGET`.
pub(crate) fn delete(object: &ObjectRef) -> Command {
    command!("ironclad delete {}", target(object))
}

/// Returns `ironclad scale TARGET --replicas=REPLICAS`.
pub(crate) fn scale(object: &ObjectRef, replicas: i64) -> Command {
    command!("ironclad scale {} --replicas={}", target(object), replicas)
}

/// Returns `-n NAMESPACE NAME`, which names a new object for `kubectl create`.
pub(crate) fn new_name(object: &ObjectRef) -> Command {
    command!("-n {} {}", object.namespace, object.name)
}

/// Returns a `kubectl patch` command: a JSON patch for an array, or else a strategic merge patch.
pub(crate) fn patch(object: &ObjectRef, patch: &Value) -> Command {
    if patch.is_array() {
        command!("kubectl patch {} --type=json -p {}", target(object), patch.to_string())
    } else {
        command!("kubectl patch {} -p {}", target(object), patch.to_string())
    }
}

/// Returns a `kubectl patch` command that replaces the value at a JSON pointer.
pub(crate) fn replace_field(object: &ObjectRef, pointer: &str, value: Value) -> Command {
    patch(object, &serde_json::json!([{"op": "replace", "path": pointer, "value": value}]))
}

/// Returns a command that applies a manifest. Unlike `echo`, `printf` leaves JSON escapes alone.
pub(crate) fn apply(manifest: &Value) -> Command {
    command!("printf %s {} | ironclad apply -f -", manifest.to_string())
}

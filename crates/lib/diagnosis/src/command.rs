//! Builds the shell commands of suggested fixes.
//!
//! An administrator may paste a command that was built from a tenant's object, so every value from
//! the cluster must pass through [`quote`].

use serde_json::Value;

use crate::object::ObjectRef;

/// Maximum length of an argument, in bytes.
const MAX_ARGUMENT_BYTES: usize = 4096;

/// Groups whose kinds kubectl resolves without the group's name.
const UNQUALIFIED_GROUPS: &[&str] =
    &["", "apps", "autoscaling", "batch", "networking.k8s.io", "policy", "storage.k8s.io"];

/// Quotes one argument for a POSIX shell. A value that would act as a flag, or that a terminal
/// would interpret, becomes a placeholder.
pub(crate) fn quote(argument: &str) -> String {
    let reorders_text = |c| matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let is_safe = !argument.starts_with('-')
        && !argument.contains(char::is_control)
        && !argument.contains(reorders_text)
        && argument.len() <= MAX_ARGUMENT_BYTES;

    match shlex::try_quote(argument) {
        Ok(quoted) if is_safe => quoted.into_owned(),
        _ => "VALUE".to_owned(),
    }
}

/// Returns the arguments that select an object, such as `-n shop deployment/web`.
pub(crate) fn target(object: &ObjectRef) -> String {
    let kind = object.kind.kind.to_lowercase();
    let name = match object.kind.group.as_str() {
        group if UNQUALIFIED_GROUPS.contains(&group) => format!("{kind}/{}", object.name),
        group => format!("{kind}.{group}/{}", object.name),
    };

    match object.namespace.as_str() {
        "" => quote(&name),
        namespace => format!("-n {} {}", quote(namespace), quote(&name)),
    }
}

/// Returns `ironclad VERB TARGET`.
pub(crate) fn ironclad(verb: &str, object: &ObjectRef) -> String {
    format!("ironclad {verb} {}", target(object))
}

/// Returns `kubectl VERB TARGET`.
pub(crate) fn kubectl(verb: &str, object: &ObjectRef) -> String {
    format!("kubectl {verb} {}", target(object))
}

/// Returns `kubectl create GENERATOR -n NAMESPACE NAME`.
pub(crate) fn create(generator: &str, object: &ObjectRef) -> String {
    format!("kubectl create {generator} -n {} {}", quote(&object.namespace), quote(&object.name))
}

/// Returns a `kubectl patch` command: a JSON patch for an array, or else a strategic merge patch.
pub(crate) fn patch(object: &ObjectRef, patch: &Value) -> String {
    let patch_type = if patch.is_array() { " --type=json" } else { "" };
    format!("{}{patch_type} -p {}", kubectl("patch", object), quote(&patch.to_string()))
}

/// Returns a `kubectl patch` command that replaces the value at a JSON pointer.
pub(crate) fn replace_field(object: &ObjectRef, pointer: &str, value: Value) -> String {
    patch(object, &serde_json::json!([{"op": "replace", "path": pointer, "value": value}]))
}

/// Returns a command that applies a manifest. Unlike `echo`, `printf` leaves JSON escapes alone.
pub(crate) fn apply(manifest: &Value) -> String {
    format!("printf %s {} | ironclad apply -f -", quote(&manifest.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_names_stay_one_inert_argument() {
        for name in ["a; rm -rf /", "$(id)", "it's", "`id`"] {
            assert_eq!(shlex::split(&quote(name)), Some(vec![name.to_owned()]));
            assert_ne!(quote(name), name);
        }
        for name in ["--server=https://example.com", "a\nb", "\u{1b}[2J", "a\u{202e}b"] {
            assert_eq!(quote(name), "VALUE");
        }
    }
}

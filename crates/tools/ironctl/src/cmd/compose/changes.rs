//! Shows what a deployment would change.

use change_history::Diff;
use compose::{Application, Manifest};
use daemon::outln;
use releases::preflight::Changes;
use releases::project::Change;
use serde_json::json;
use well_known::annotations::SECRET_ARGUMENT_PREFIX;

use crate::cmd::history::format_diff;
use crate::printers::escape_terminal;

/// Returns the name of a Secret without its hash.
fn stem(secret: &Manifest) -> Option<&str> {
    let Manifest::Secret(_) = secret else { return None };
    Some(secret.name().rsplit_once('-')?.0)
}

/// Returns the keys of a Secret that lose their value.
fn blanked_variables<'a>(before: &'a Manifest, after: &Manifest) -> Vec<&'a String> {
    let (Manifest::Secret(before), Manifest::Secret(after)) = (before, after) else {
        return Vec::new();
    };
    let is_blank = |name: &String| {
        after.data.as_ref().and_then(|data| data.get(name)).is_none_or(|new| new.0.is_empty())
    };

    let blanked =
        before.data.iter().flatten().filter(|(name, value)| !value.0.is_empty() && is_blank(name));
    blanked.map(|(name, _)| name).filter(|name| !name.starts_with(SECRET_ARGUMENT_PREFIX)).collect()
}

/// Compares each new Secret with the one that it replaces, and warns of variables that lose their value.
pub(super) fn compare_secrets(changes: &mut Changes, existing: &[Manifest]) {
    let templates =
        json!(Vec::from_iter(existing.iter().filter_map(Manifest::template))).to_string();

    for Change { before, after, .. } in &mut changes.objects {
        let Some(name) = stem(after) else { continue };
        let is_predecessor =
            |own: &&Manifest| stem(own) == Some(name) && templates.contains(own.name());
        let Some(predecessor) = existing.iter().find(is_predecessor) else { continue };

        for variable in blanked_variables(predecessor, after) {
            eprintln!(
                "warning: {} of {name} has had a value, and has none now",
                escape_terminal(variable)
            );
        }
        *before = Some(predecessor.clone());
    }
}

/// Describes a deployment to a namespace that does not exist.
pub(super) fn all_new(application: &Application) -> Changes {
    let created = |manifest: &Manifest| Change {
        before: None,
        after: manifest.clone(),
        warnings: Vec::new(),
    };
    Changes { objects: application.objects().map(created).collect(), ..Changes::default() }
}

/// Prints a diff of each object. It hides the values of Secrets.
pub(super) fn print(changes: &Changes, application: &Application) {
    for change in &changes.objects {
        outln!("{} would be {}", change.after.id(), change.verb());
        let before = change.before.as_ref().map(Manifest::to_json).unwrap_or_default();
        let diff = Diff::between(&before.into(), &change.after.to_json().into());
        daemon::print_stdout(&format_diff(&diff));
    }
    for service in application.services.iter().filter(|service| service.is_job()) {
        outln!("{} would run", service.name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_that_becomes_empty_or_disappears_is_reported() {
        let secret = |data| Manifest::from_json(&json!({"kind": "Secret", "data": data})).unwrap();
        let before =
            secret(json!({"EMPTIED": "MQ==", "KEPT": "MQ==", "REMOVED": "MQ==", "UNSET": ""}));
        let after = secret(json!({"EMPTIED": "", "KEPT": "Mg=="}));
        assert_eq!(blanked_variables(&before, &after), ["EMPTIED", "REMOVED"]);
    }
}

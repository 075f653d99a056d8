//! Turns the action of a fix into a button, whose dialog shows the diff before anything is written.

use client::Key;
use wire::apiserver::finding::{self, Verb};

use crate::actions::{self, Action, ActionButton};
use crate::cluster::discovery::Catalog;
use crate::object::to_yaml;

/// Returns `None` for an unknown kind, and for an undo, whose button depends on the change.
pub(crate) fn button(catalog: &Catalog, action: &finding::Action) -> Option<ActionButton> {
    let object = action.object.as_ref()?;
    let resource = catalog.by_kind(&object.group, &object.kind)?;
    let button =
        |action, name| ActionButton::new(action, &resource.id, Key::new(&object.namespace, name));

    Some(match action.verb() {
        Verb::Edit => button(Action::Edit, object.name.as_str()),
        Verb::Patch => button(Action::Fix, &object.name).with("patch", &action.argument),
        Verb::Create => {
            let yaml = match apimachinery::codec::json::parse(action.argument.as_bytes()) {
                Ok(manifest) => to_yaml(&manifest),
                Err(_) => actions::template(resource, &object.namespace, &object.name),
            };
            button(Action::Create, "").with("yaml", yaml)
        }
        Verb::Delete => button(Action::Delete, &object.name),
        Verb::Restart => button(Action::Restart, &object.name),
        Verb::RollBack => button(Action::Rollback, &object.name).with("revision", &action.argument),
        Verb::Undo => return None,
    })
}

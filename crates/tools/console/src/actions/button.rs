//! The buttons that start actions. One is disabled if the user lacks the permission that it needs.

use std::collections::BTreeMap;

use client::Key;
use maud::{Markup, html};
use serde::Serialize;

use super::{Action, RELEASES};
use crate::cluster::access::Permission;
use crate::frame::Frame;
use crate::object::Object;
use crate::widgets::icon;

/// The first request of an action, which a button carries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct ActionButton {
    action: Action,
    resource: String,
    namespace: String,
    name: String,
    uid: String,
    form: BTreeMap<&'static str, String>,
}

impl ActionButton {
    /// Returns a button for whichever object has this name when it is pressed.
    pub(crate) fn new(action: Action, resource: &str, key: Key) -> Self {
        let Key { namespace, name } = key;
        let resource = resource.to_owned();
        Self { action, resource, namespace, name, uid: String::new(), form: BTreeMap::new() }
    }

    pub(crate) fn for_object(action: Action, resource: &str, object: &Object) -> Self {
        Self { uid: object.uid.clone(), ..Self::new(action, resource, object.key()) }
    }

    /// Sets a field of the first dialog.
    pub(crate) fn with(mut self, field: &'static str, value: impl ToString) -> Self {
        self.form.insert(field, value.to_string());
        self
    }

    pub(crate) fn render(&self, frame: &mut Frame) -> Markup {
        let missing = self.permission().filter(|permission| frame.is_denied(permission));
        let reason = missing.map(|permission| format!("You may not {permission}."));

        html! {
            button type="button" data-action=(self.action.name()) disabled[reason.is_some()]
                title=[reason] data-request=(serde_json::to_string(self).unwrap_or_default()) {
                (icon(&self.action.name())) (self.action.label())
            }
        }
    }

    fn permission(&self) -> Option<Permission> {
        let on_object =
            |verb| Permission::new(verb, &self.resource, Key::new(&self.namespace, &self.name));
        let in_namespace =
            |verb, resource| Permission::new(verb, resource, Key::new(&self.namespace, ""));
        let on_pods = |subresource| Permission { subresource, ..in_namespace("create", "pods") };

        Some(match self.action {
            Action::Scale => Permission { subresource: "scale", ..on_object("patch") },
            Action::Rollback if self.resource == RELEASES => in_namespace("create", RELEASES),
            Action::Stop if self.resource == RELEASES => on_object("patch"),
            Action::Restart | Action::Rollback | Action::Cordon | Action::Uncordon => {
                on_object("patch")
            }
            Action::BackUp => in_namespace("create", &self.resource),
            Action::Restore => in_namespace("create", "volumerestores.ironclad.io"),
            Action::Drain => on_pods("eviction"),
            Action::Edit | Action::Fix | Action::Undo => on_object("update"),
            Action::Delete => on_object("delete"),
            Action::Reveal => on_object("get"),
            Action::Undelete if self.resource == "namespaces" => on_object("undelete"),
            Action::Create | Action::Undelete => in_namespace("create", &self.resource),
            Action::RunNow => in_namespace("create", "jobs.batch"),
            Action::Shell => Permission { subresource: "exec", ..on_object("create") },
            Action::Forward if self.resource == "pods" => {
                Permission { subresource: "portforward", ..on_object("create") }
            }
            Action::Forward => on_pods("portforward"),
            Action::Stop => return None,
        })
    }
}

//! The cards that the summary tabs of all kinds share.

use apimachinery::meta;
use maud::{Markup, html};

use crate::actions::{Action, ActionButton};
use crate::cluster::discovery::Resource;
use crate::frame::Frame;
use crate::object::{Items as _, Object, Text as _, Typed};
use crate::pages::facts::{MAX_ENTRIES, MAX_VALUE_CHARS, shown};
use crate::pages::object_link;
use crate::route::Route;
use crate::widgets::{card, count, optional_card, overflow_note, table_card, truncate};

/// The YAML tab shows what this limit leaves out.
const MAX_DATA_CHARS: usize = 2000;

/// This annotation repeats the whole object, so only its name is shown.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Table columns that are shown elsewhere on the page, or contain an age that would not advance.
const OMITTED_COLUMNS: [&str; 10] = [
    "Name",
    "Age",
    "Created At",
    "Containers",
    "Images",
    "Restarts",
    "Duration",
    "First Seen",
    "Last Seen",
    "Last Schedule",
];

/// Renders the API server's table cells, and links to the owners.
pub(super) fn properties(frame: &Frame, resource: &Resource, object: &Object) -> Markup {
    let names = resource.info.columns.iter().map(|column| column.name.as_str());
    let cells = names.zip(&object.cells).filter(|(name, text)| {
        !OMITTED_COLUMNS.contains(name) && !matches!(text.as_str(), "" | "<none>" | "<unset>")
    });

    let rows = html! {
        dt { "API version" } dd { (object.api_version) }
        @for (name, text) in cells {
            dt { (name) }
            dd {
                @if name == "Node" { a href=(Route::detail("nodes", "", text)) { (text) } }
                @else { (truncate(text, MAX_VALUE_CHARS)) }
            }
        }
        @for owner in shown(object.metadata.owner_references.items()) {
            @let (group, _) = meta::split_api_version(&owner.api_version);
            dt { "Owner" }
            dd { (object_link(frame, group, &owner.kind, &object.namespace, &owner.name)) }
        }
        @for finalizer in shown(object.metadata.finalizers.items()) {
            dt { "Finalizer" } dd { (finalizer) }
        }
    };
    card("Details", &html! { dl.padded { (rows) } })
}

/// Renders the labels, which link to the objects that share them, and the annotations.
pub(super) fn metadata(resource: &Resource, object: &Object) -> Markup {
    let list = Route::list(&resource.id, &object.namespace);
    let labels = html! {
        @for (name, value) in object.metadata.labels.iter().flatten().take(MAX_ENTRIES) {
            @let label = format!("{name}={value}");
            a.chip href=(list.with("labels", &label)) { (label) }
        }
    };

    let annotations = html! {
        @for (name, value) in object.metadata.annotations.iter().flatten().take(MAX_ENTRIES) {
            div.row {
                span.grow {
                    small.muted { (name) }
                    @if name != LAST_APPLIED { (truncate(value, MAX_VALUE_CHARS)) }
                }
            }
        }
    };

    html! {
        @if !labels.0.is_empty() { (card("Labels", &html! { div.chips.padded { (labels) } })) }
        (optional_card("Annotations", &annotations))
    }
}

/// Renders the entries of a ConfigMap, or the keys of a Secret.
pub(super) fn data(frame: &mut Frame, resource: &Resource, object: &Object) -> Markup {
    let rows = match object.typed() {
        Typed::SecretSummary(secret) => html! {
            @for key in shown(&secret.keys) {
                div.row {
                    strong.grow { (key) }
                    span.muted aria-hidden="true" { "••••••••" }
                    (ActionButton::for_object(Action::Reveal, &resource.id, object)
                        .with("key", key)
                        .render(frame))
                }
            }
            (overflow_note(secret.keys.len(), MAX_ENTRIES))
        },
        Typed::ConfigMap(config_map) => html! {
            @for (key, text) in config_map.data.iter().flatten().take(MAX_ENTRIES) {
                div.row {
                    div.grow {
                        strong { (key) } div.snippet { pre { (truncate(text, MAX_DATA_CHARS)) } }
                    }
                }
            }
            @for (key, bytes) in config_map.binary_data.iter().flatten().take(MAX_ENTRIES) {
                div.row { strong.grow { (key) } span.muted { (count(bytes.0.len(), "byte")) } }
            }
            (overflow_note(config_map.data.iter().flatten().count(), MAX_ENTRIES))
        },
        _ => html! {},
    };
    optional_card("Data", &rows)
}

pub(super) fn conditions(frame: &Frame, object: &Object) -> Markup {
    let rows = html! {
        @for condition in shown(&object.conditions) {
            tr {
                td { strong { (condition.type_) } }
                td { (condition.status) }
                td.wrap {
                    (condition.reason.text())
                    small.muted { (truncate(condition.message.text(), MAX_DATA_CHARS)) }
                }
                td.muted { (frame.age(condition.since())) }
            }
        }
    };
    table_card("Conditions", &["Type", "Status", "Reason", "Age"], &rows)
}

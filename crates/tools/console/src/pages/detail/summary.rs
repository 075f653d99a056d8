//! The cards of an object's summary tab. Each is empty if the object has no such content.

use apimachinery::meta;
use apimachinery::value::Value;
use client::local_volumes::LAST_BACKUP_ANNOTATION;
use maud::{Markup, html};

use crate::actions::Action;
use crate::cluster::discovery::Resource;
use crate::frame::Frame;
use crate::object::Object;
use crate::pages::object_link;
use crate::route::Route;
use crate::widgets::{badge, card, icon, overflow_note, table, truncate};
use crate::{health, secrets};

// The YAML tab shows what these limits leave out.
const MAX_ENTRIES: usize = 200;
const MAX_VALUE_CHARS: usize = 200;
const MAX_DATA_CHARS: usize = 2000;

/// Table columns that are shown elsewhere on the page, or contain an age that would not advance.
const OMITTED_COLUMNS: [&str; 9] = [
    "Name",
    "Age",
    "Containers",
    "Images",
    "Restarts",
    "Duration",
    "First Seen",
    "Last Seen",
    "Last Schedule",
];

fn optional_card(title: &str, rows: &Markup, wrap: impl FnOnce(&Markup) -> Markup) -> Markup {
    html! { @if !rows.0.is_empty() { (card(title, &wrap(rows))) } }
}

/// Renders the API server's table cells, and links to the owners.
pub(super) fn properties(frame: &Frame, resource: &Resource, object: &Object) -> Markup {
    let names = resource.info.columns.iter().map(|column| column.name.as_str());
    let cells = names.zip(&object.cells).filter(|(name, text)| {
        !OMITTED_COLUMNS.contains(name) && !matches!(text.as_str(), "" | "<none>")
    });

    let rows = html! {
        dt { "API version" } dd { (object.value["apiVersion"].text()) }
        @for (name, text) in cells {
            dt { (name) }
            dd {
                @if name == "Node" { a href=(Route::detail("nodes", "", text)) { (text) } }
                @else { (truncate(text, MAX_VALUE_CHARS)) }
            }
        }
        @if let Some(time) = meta::annotation(&object.value, LAST_BACKUP_ANNOTATION) {
            dt { "Last backup" } dd { (frame.age(time)) " ago" }
        }
        @for owner in meta::owner_references(&object.value).iter().take(MAX_ENTRIES) {
            @let (group, _) = meta::split_api_version(owner["apiVersion"].text());
            @let kind = owner["kind"].text();
            dt { "Owner" }
            dd { (object_link(frame, group, kind, &object.namespace, owner["name"].text())) }
        }
        @for finalizer in meta::finalizers(&object.value).take(MAX_ENTRIES) {
            dt { "Finalizer" } dd { (finalizer) }
        }
    };
    card("Details", &html! { dl.padded { (rows) } })
}

/// Renders the labels, which link to the objects that share them, and the annotations.
pub(super) fn metadata(resource: &Resource, object: &Object) -> Markup {
    let list = Route::list(&resource.id, &object.namespace);
    let labels = html! {
        @for (name, value) in meta::labels(&object.value).take(MAX_ENTRIES) {
            @let label = format!("{name}={value}");
            a.chip href=(list.with("labels", &label)) { (label) }
        }
    };

    let annotations = html! {
        @for (name, value) in object.value["metadata"]["annotations"].members().take(MAX_ENTRIES) {
            div.row {
                span.grow { small.muted { (name) } (truncate(value.text(), MAX_VALUE_CHARS)) }
            }
        }
    };

    html! {
        (optional_card("Labels", &labels, |labels| html! { div.chips.padded { (labels) } }))
        (optional_card("Annotations", &annotations, Markup::clone))
    }
}

/// Renders the containers of a pod or pod template.
pub(super) fn containers(object: &Object) -> Markup {
    let spec = ["jobTemplate", "template"].iter().fold(&object.value["spec"], |spec, field| {
        spec.get(field).map_or(spec, |template| &template["spec"])
    });
    let status_of = |container: &Value| {
        health::container_statuses(&object.value).find(|status| status["name"] == container["name"])
    };

    let rows = html! {
        @for field in ["initContainers", "containers"] {
            @for container in spec[field].items().iter().take(MAX_ENTRIES) {
                div.row {
                    span.grow {
                        strong { (container["name"].text()) }
                        @if field == "initContainers" { " " span.chip { "init" } }
                        small.muted { (container["image"].text()) (resources(container)) }
                    }
                    @if let Some(status) = status_of(container) {
                        span.muted { "Restarts: " (status["restartCount"].as_int().unwrap_or(0)) }
                        (badge(&health::container_status(status)))
                    }
                }
            }
        }
    };
    optional_card("Containers", &rows, Markup::clone)
}

fn resources(container: &Value) -> Markup {
    html! {
        @for (field, label) in [("requests", "request"), ("limits", "limit")] {
            @for (name, amount) in container["resources"][field].members() {
                " · " (name) " " (label) " " (amount.text())
            }
        }
    }
}

/// Renders the entries of a ConfigMap, or the keys of a Secret.
pub(super) fn data(object: &Object) -> Markup {
    let data = &object.value["data"];
    let rows = html! {
        @for (key, value) in data.members().take(MAX_ENTRIES) {
            @if secrets::is_secret(&object.value) {
                div.row {
                    strong.grow { (key) }
                    span.muted aria-hidden="true" { "••••••••" }
                    button type="button" data-action=(Action::Reveal.name()) data-key=(key) {
                        (icon(&Action::Reveal.name())) (Action::Reveal.label())
                    }
                }
            } @else if let Some(text) = value.as_str() {
                div.row {
                    div.grow {
                        strong { (key) } div.snippet { pre { (truncate(text, MAX_DATA_CHARS)) } }
                    }
                }
            }
        }
        (overflow_note(data.members().count(), MAX_ENTRIES))
    };
    optional_card("Data", &rows, Markup::clone)
}

pub(super) fn conditions(frame: &Frame, object: &Object) -> Markup {
    let rows = html! {
        @for condition in object.value["status"]["conditions"].items().iter().take(MAX_ENTRIES) {
            tr {
                td { strong { (condition["type"].text()) } }
                td { (condition["status"].text()) }
                td.wrap {
                    (condition["reason"].text())
                    small.muted { (truncate(condition["message"].text(), MAX_DATA_CHARS)) }
                }
                td.muted { (frame.age(condition["lastTransitionTime"].text())) }
            }
        }
    };
    optional_card("Conditions", &rows, |rows| table(&["Type", "Status", "Reason", "Age"], rows))
}

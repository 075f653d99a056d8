//! Helpers that show fields of an object, and leave out those that are not set.

use apimachinery::selector::LabelSelector as ParsedSelector;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use maud::{Markup, Render, html};
use serde::Serialize;
use serde_json::Value;

use crate::widgets::{optional_card, truncate};

// The YAML tab shows what these limits leave out.
pub(super) const MAX_ENTRIES: usize = 200;
pub(super) const MAX_VALUE_CHARS: usize = 200;

/// A list of labelled values.
#[derive(Default)]
pub(super) struct Facts(Markup);

impl Facts {
    /// Adds a value, unless it renders as nothing.
    pub(super) fn with(mut self, label: &str, value: impl Render) -> Self {
        let value = value.render();
        if !value.0.is_empty() {
            self.0.0 += &html! { dt { (label) } dd { (value) } }.0;
        }
        self
    }

    /// Adds a field of any type, if it is set.
    pub(super) fn field(self, label: &str, value: &impl Serialize) -> Self {
        self.with(label, plain(value))
    }

    pub(super) fn card(&self, title: &str) -> Markup {
        optional_card(title, &self.render())
    }
}

impl Render for Facts {
    fn render(&self) -> Markup {
        html! { @if !self.0.0.is_empty() { dl.padded { (self.0) } } }
    }
}

/// Returns the items of a list that a page shows.
pub(super) fn shown<T>(list: &[T]) -> &[T] {
    &list[..list.len().min(MAX_ENTRIES)]
}

/// Formats a field on one line: a list as `a, b`, and a map or a struct as `a=1, b=2`.
pub(super) fn plain(value: &impl Serialize) -> String {
    format_json(&serde_json::to_value(value).unwrap_or_default())
}

fn format_json(value: &Value) -> String {
    let text = match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => join(items.iter().map(format_json), ", "),
        Value::Object(members) => {
            join(members.iter().map(|(key, value)| format!("{key}={}", format_json(value))), ", ")
        }
        Value::Bool(_) | Value::Number(_) => value.to_string(),
    };
    truncate(&text, MAX_VALUE_CHARS)
}

/// Like `plain`, with a default for a field that is not set.
pub(super) fn plain_or(value: &impl Serialize, default: &str) -> String {
    Some(plain(value)).filter(|text| !text.is_empty()).unwrap_or_else(|| default.to_owned())
}

/// Returns the fields of a struct that are set, by their names in the API.
pub(super) fn set_fields(value: &impl Serialize) -> serde_json::Map<String, Value> {
    match serde_json::to_value(value) {
        Ok(Value::Object(members)) => members,
        _ => serde_json::Map::new(),
    }
}

/// Joins the parts that are not empty.
pub(super) fn join(parts: impl IntoIterator<Item = String>, separator: &str) -> String {
    let parts = parts.into_iter().filter(|part| !part.is_empty()).take(MAX_ENTRIES);
    parts.collect::<Vec<_>>().join(separator)
}

/// Renders each item on a line of its own.
pub(super) fn lines<T: Render>(items: impl IntoIterator<Item = T>) -> Markup {
    html! { @for item in items.into_iter().take(MAX_ENTRIES) { div { (item) } } }
}

/// Formats a `LabelSelector`. An empty one selects `everything`.
pub(super) fn selector(selector: Option<&LabelSelector>, everything: &str) -> String {
    let json = selector.map(|selector| Value::Object(set_fields(selector)).into());
    let parsed = json.and_then(|json| ParsedSelector::from_object(&json).ok());
    let parsed = parsed.filter(|parsed| !parsed.is_empty());
    parsed.map_or(everything.to_owned(), |parsed| truncate(&parsed.to_string(), MAX_VALUE_CHARS))
}

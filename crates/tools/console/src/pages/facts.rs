//! Helpers that show fields of an object, and leave out those that are not set.

use apimachinery::value::Value;
use maud::{Markup, Render, html};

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

    /// Adds fields of `object`, given by label and dotted path.
    pub(super) fn fields(self, object: &Value, fields: &[(&str, &str)]) -> Self {
        fields.iter().fold(self, |facts, (label, path)| {
            facts.with(label, plain(path.split('.').fold(object, |value, field| &value[field])))
        })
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
pub(super) fn items(list: &Value) -> &[Value] {
    &list.items()[..list.items().len().min(MAX_ENTRIES)]
}

/// Formats a value on one line: a list as `a, b`, and a map as `a=1, b=2`.
pub(super) fn plain(value: &Value) -> String {
    let text = if let Some(text) = value.as_str() {
        text.to_owned()
    } else if value.as_array().is_some() {
        join(items(value).iter().map(plain), ", ")
    } else if value.as_object().is_some() {
        join(value.members().map(|(key, value)| format!("{key}={}", plain(value))), ", ")
    } else if value.is_null() {
        String::new()
    } else {
        value.to_string()
    };
    truncate(&text, MAX_VALUE_CHARS)
}

/// Like `plain`, with a default for a field that is not set.
pub(super) fn plain_or(value: &Value, default: &str) -> String {
    Some(plain(value)).filter(|text| !text.is_empty()).unwrap_or_else(|| default.to_owned())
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
pub(super) fn selector(selector: &Value, everything: &str) -> String {
    let parsed = apimachinery::selector::LabelSelector::from_object(selector).ok();
    let parsed = parsed.filter(|parsed| !selector.is_null() && !parsed.is_empty());
    parsed
        .map_or(everything.to_owned(), |selector| truncate(&selector.to_string(), MAX_VALUE_CHARS))
}

//! Small pieces of HTML that several pages use. Maud escapes every value that they interpolate.

use change_history::{Diff, DiffLine};
use maud::{Markup, html};

use crate::cluster::describe_error;
use crate::cluster::snapshot::Snapshot;
use crate::health::{Health, Status};
use crate::route::Route;

/// Renders a symbol of `assets/icons.svg`.
pub(crate) fn icon(name: &str) -> Markup {
    html! { svg.icon aria-hidden="true" { use href={ "/assets/icons.svg#" (name) } {} } }
}

/// Renders a health as a shape and a color, so that neither has to be perceived alone.
pub(crate) fn health_icon(health: Health) -> Markup {
    html! {
        span.health.(health.name()) role="img" aria-label=(health.name()) { (icon(health.name())) }
    }
}

pub(crate) fn badge(status: &Status) -> Markup {
    html! { span.badge.(status.health.name()) { (icon(status.health.name())) (status.summary) } }
}

pub(crate) fn page_header(title: &str, subtitle: &str, controls: &Markup) -> Markup {
    html! {
        header.page-header {
            div { h1 { (title) } p.muted { (subtitle) } }
            div.controls { (controls) }
        }
    }
}

pub(crate) fn card(title: &str, body: &Markup) -> Markup {
    html! { section.card { header { h2 { (title) } } (body) } }
}

/// Renders a card, unless `body` is empty.
pub(crate) fn optional_card(title: &str, body: &Markup) -> Markup {
    html! { @if !body.0.is_empty() { (card(title, body)) } }
}

/// Renders a card with a table, unless there are no rows.
pub(crate) fn table_card(title: &str, headings: &[&str], rows: &Markup) -> Markup {
    html! { @if !rows.0.is_empty() { (card(title, &table(headings, rows))) } }
}

pub(crate) fn table(headings: &[&str], rows: &Markup) -> Markup {
    html! {
        div.scroll {
            table {
                thead { tr { @for heading in headings { th { (heading) } } } }
                tbody { (rows) }
            }
        }
    }
}

pub(crate) fn empty_state(title: &str, detail: &str) -> Markup {
    html! { div.empty { strong { (title) } p { (detail) } } }
}

pub(crate) fn loading(text: &str) -> Markup {
    html! { p.row.roomy.muted aria-busy="true" { (health_icon(Health::Progressing)) (text) } }
}

pub(crate) fn request_failure(error: &client::Error) -> Markup {
    let title = if error.is_forbidden() { "No access" } else { "Not available" };
    empty_state(title, &describe_error(error))
}

/// Returns what to show in place of a snapshot's objects, if it has not listed them.
pub(crate) fn placeholder(snapshot: &Snapshot) -> Option<Markup> {
    let render = || snapshot.error.as_ref().map_or_else(|| loading("Loading…"), request_failure);
    (!snapshot.is_synced).then(render)
}

/// Renders a text field that edits a query parameter.
pub(crate) fn filter_field(route: &Route, parameter: &str, icon_name: &str, hint: &str) -> Markup {
    html! {
        label.field {
            (icon(icon_name))
            input type="search" data-parameter=(parameter) value=(route.parameter(parameter))
                placeholder=(hint) aria-label=(hint) autocomplete="off" spellcheck="false";
        }
    }
}

/// Renders a button that copies the text of the element before it.
pub(crate) fn copy_button() -> Markup {
    html! { button.quiet type="button" data-copy aria-label="Copy" title="Copy" { (icon("copy")) } }
}

/// Renders a link that sets a query parameter, for a `nav.segments`.
pub(crate) fn segment(route: &Route, parameter: &str, value: &str, label: &Markup) -> Markup {
    html! {
        a href=(route.with(parameter, value).with("page", ""))
            aria-current=[(route.parameter(parameter) == value).then_some("true")] { (label) }
    }
}

pub(crate) fn diff(diff: &Diff) -> Markup {
    html! {
        div.diff tabindex="0" aria-label="Changes" {
            @for hunk in &diff.hunks {
                pre {
                    @for line in hunk {
                        @match line {
                            DiffLine::Removed(text) => del.failing { "- " (text) "\n" },
                            DiffLine::Added(text) => ins.healthy { "+ " (text) "\n" },
                            DiffLine::Context(text) => span { "  " (text) "\n" },
                        }
                    }
                }
            }
        }
    }
}

/// Says how many items a bounded list leaves out, if any.
pub(crate) fn overflow_note(total: usize, limit: usize) -> Markup {
    html! { @if total > limit { p.note { "Showing " (limit) " of " (total) "." } } }
}

/// Formats a count with its noun, such as `1 pod` or `2 pods`.
pub(crate) fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

pub(crate) fn date_and_time(time: jiff::Timestamp) -> String {
    time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string()
}

/// Shortens the name of a ServiceAccount. Those of access grants stand for a person.
pub(crate) fn user_name(user: &str) -> String {
    match user.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':')) {
        Some((kinds::access_grant::NAMESPACE, name)) => name.to_owned(),
        Some((namespace, name)) => format!("{name} (ServiceAccount in {namespace})"),
        None => user.to_owned(),
    }
}

/// Shortens text to `max_chars` characters and an ellipsis.
pub(crate) fn truncate(text: &str, max_chars: usize) -> String {
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_escapes_markup() {
        let html = diff(&Diff::of_texts("a: 1\n", "a: <b>\n")).into_string();

        assert!(
            html.contains("- a: 1\n</del>") && html.contains("+ a: &lt;b&gt;\n</ins>"),
            "{html}"
        );
    }
}

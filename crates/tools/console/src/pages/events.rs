//! Renders a list of Events, newest first.

use std::cmp::Reverse;

use apimachinery::meta;
use maud::{Markup, html};

use super::object_link;
use crate::cluster::reflector::Snapshot;
use crate::frame::Frame;
use crate::health::Health;
use crate::object::Object;
use crate::widgets::{empty_state, health_icon, overflow_note, placeholder, truncate};

const MAX_MESSAGE_CHARS: usize = 1024;

/// Renders the latest `limit` of the Events that satisfy `is_relevant`.
pub(super) fn render(
    frame: &Frame,
    snapshot: &Snapshot,
    limit: usize,
    is_relevant: impl Fn(&Object) -> bool,
) -> Markup {
    if let Some(placeholder) = placeholder(snapshot) {
        return placeholder;
    }

    // Times have whole seconds, so the resource version breaks ties.
    let revision = |event: &Object| meta::resource_version(&event.value).parse::<i64>().ok();
    let mut events: Vec<&Object> = snapshot.iter().filter(|event| is_relevant(event)).collect();
    events.sort_by_cached_key(|event| Reverse((event.last_seen(), revision(event))));

    html! {
        @if events.is_empty() {
            (empty_state("No events", "New events appear here as they occur."))
        }
        @for event in events.iter().take(limit) { (event_row(frame, event)) }
        (overflow_note(events.len(), limit))
    }
}

pub(super) fn is_warning(event: &Object) -> bool {
    event.value["type"].text() == "Warning"
}

pub(super) fn event_row(frame: &Frame, event: &Object) -> Markup {
    let subject = |field| event.value["involvedObject"][field].text();
    let (group, _) = meta::split_api_version(subject("apiVersion"));
    let message = truncate(event.value["message"].text(), MAX_MESSAGE_CHARS);
    let count = event.value["series"]["count"].as_int().or(event.value["count"].as_int());

    html! {
        div.row.event id=(event.uid) {
            (health_icon(if is_warning(event) { Health::Degraded } else { Health::Inactive }))
            div.grow {
                strong { (event.value["reason"].text()) }
                (object_link(frame, group, subject("kind"), subject("namespace"), subject("name")))
                p.muted title=(message) { (message) }
            }
            @if let Some(count @ 2..) = count { span.chip { "×" (count) } }
            time.muted title=(event.last_seen()) { (frame.age(event.last_seen())) }
        }
    }
}

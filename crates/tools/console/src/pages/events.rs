//! Renders a list of Events, newest first.

use std::cmp::Reverse;

use apimachinery::meta;
use k8s_openapi::api::core::v1::Event;
use maud::{Markup, html};

use super::object_link;
use crate::cluster::snapshot::Snapshot;
use crate::frame::Frame;
use crate::health::Health;
use crate::object::{Object, Text as _};
use crate::widgets::{
    date_and_time, empty_state, health_icon, overflow_note, placeholder, truncate,
};

const MAX_MESSAGE_CHARS: usize = 1024;

/// Renders the latest `limit` of the Events that satisfy `is_relevant`.
pub(super) fn render(
    frame: &Frame,
    snapshot: &Snapshot,
    limit: usize,
    is_relevant: impl Fn(&Event) -> bool,
) -> Markup {
    if let Some(placeholder) = placeholder(snapshot) {
        return placeholder;
    }

    // Times have whole seconds, so the resource version breaks ties.
    let revision = |event: &Object| event.metadata.resource_version.text().parse::<i64>().ok();
    let mut events = Vec::from_iter(snapshot.typed().filter(|(_, event)| is_relevant(event)));
    events.sort_by_cached_key(|(object, _)| Reverse((object.last_seen(), revision(object))));

    html! {
        @if events.is_empty() {
            (empty_state("No events", "New events appear here as they occur."))
        }
        @for (object, event) in events.iter().take(limit) { (event_row(frame, object, event)) }
        (overflow_note(events.len(), limit))
    }
}

pub(super) fn is_warning(event: &Event) -> bool {
    event.type_.text() == "Warning"
}

pub(super) fn event_row(frame: &Frame, object: &Object, event: &Event) -> Markup {
    let subject = &event.involved_object;
    let (group, _) = meta::split_api_version(subject.api_version.text());
    let message = truncate(event.message.text(), MAX_MESSAGE_CHARS);
    let count = event.series.as_ref().and_then(|series| series.count).or(event.count);

    html! {
        div.row.event id=(object.uid) {
            (health_icon(if is_warning(event) { Health::Degraded } else { Health::Inactive }))
            div.grow {
                strong { (event.reason.text()) }
                (object_link(frame, group, subject.kind.text(), subject.namespace.text(), subject.name.text()))
                p.muted title=(message) { (message) }
            }
            @if let Some(count @ 2..) = count { span.chip { "×" (count) } }
            time.muted title=[object.last_seen().map(date_and_time)] { (frame.age(object.last_seen())) }
        }
    }
}

//! The timeline: changes from the history, rollouts and warnings, newest first.

use std::cmp::Reverse;
use std::sync::Arc;

use client::Key;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Event;
use maud::{Markup, html};
use wire::apiserver as pb;
use wire::apiserver::change::Operation;
use wire::apiserver::gap::Cause;

use super::rollouts::{self, Rollout};
use super::{describe_scope, events, link_by_kind, object_link};
use crate::actions::{Action, ActionButton};
use crate::cluster::discovery::Resource;
use crate::cluster::history::{self, Entry, JournalResult};
use crate::frame::Frame;
use crate::object::{Object, Text as _};
use crate::route::Route;
use crate::widgets::{
    date_and_time, diff, empty_state, icon, loading, page_header, segment, user_name,
};

/// The number of changes on one page, and the maximum number of rollouts and of warnings.
const PAGE_SIZE: usize = 50;

/// A longer diff is collapsed.
const MAX_OPEN_DIFF_LINES: usize = 18;

/// The values of the `show` parameter.
const FILTERS: [&str; 5] = ["", "changes", "deletions", "rollouts", "warnings"];

enum Item<'a> {
    Change(&'a Entry),
    Gap(&'a pb::Gap),
    /// With whether a rollback has given it a new number since its creation.
    Rollout(Rollout<'a>, bool),
    Warning(&'a Object, &'a Event),
}

impl Item<'_> {
    fn time(&self) -> Timestamp {
        // Objects have whole seconds. They are the effect of a change in the same second.
        let end_of_second = |time: Option<Timestamp>| {
            let seconds = time.unwrap_or_default().as_second();
            Timestamp::new(seconds, 999_999_999).unwrap_or_default()
        };

        match self {
            Self::Change(entry) => entry.time,
            Self::Gap(gap) => Timestamp::from_millisecond(gap.until_millis).unwrap_or_default(),
            Self::Rollout(rollout, _) => end_of_second(rollout.object.created()),
            Self::Warning(event, _) => end_of_second(event.last_seen()),
        }
    }
}

pub(super) fn render(frame: &mut Frame, route: &Route) -> Markup {
    let object = pb::ObjectKey { namespace: route.namespace.clone(), ..Default::default() };
    let subtitle =
        format!("What changed in {}, and what followed", describe_scope(&route.namespace));

    html! { (page_header("Timeline", &subtitle, &html! {})) (card(frame, route, object, None)) }
}

/// Renders the timeline of one object, which need not exist any more.
pub(super) fn of_object(
    frame: &mut Frame,
    route: &Route,
    resource: &Resource,
    key: &Key,
) -> Markup {
    let object = pb::ObjectKey {
        group: resource.kind.group.clone(),
        resource: resource.kind.resource.clone(),
        namespace: key.namespace.clone(),
        name: key.name.clone(),
    };
    card(frame, route, object, Some(&resource.info.kind))
}

/// `kind` is that of `object`, if it selects a single one.
fn card(frame: &mut Frame, route: &Route, object: pb::ObjectKey, kind: Option<&str>) -> Markup {
    let filter = route.parameter("show");
    let shows = |name| ["", name].contains(&filter);
    let is_subject = |its_kind: &str, name: &str| {
        kind.is_none_or(|kind| its_kind == kind && name == object.name)
    };

    let request = pb::ListChangesRequest {
        object: Some(object.clone()),
        before_id: route.parameter("before").parse().unwrap_or(0),
        limit: PAGE_SIZE as u32,
        automatic: !route.parameter("automatic").is_empty(),
        deletions: filter == "deletions",
        versions: true,
        ..Default::default()
    };
    let has_changes = shows("changes") || shows("deletions");
    let journal = if has_changes { frame.journal(request) } else { Arc::default() };
    let entries = history::entries(&journal);

    let revisions = rollouts::RESOURCES.map(|resource| frame.list(resource, &object.namespace));
    let revisions = revisions.iter().flat_map(|list| list.iter()).filter(|revision| {
        shows("rollouts")
            && revision.controller().is_some_and(|owner| is_subject(&owner.kind, &owner.name))
    });
    let all_events = frame.list("events", &object.namespace);
    let warnings = all_events.typed::<Event>().filter(|(_, event)| {
        let subject = &event.involved_object;
        shows("warnings")
            && events::is_warning(event)
            && is_subject(subject.kind.text(), subject.name.text())
    });
    let gaps = journal.iter().flatten().flat_map(|journal| &journal.gaps);

    // A full page of changes ends at its oldest one, and the next page continues from there.
    let oldest = entries.last().filter(|_| entries.len() == PAGE_SIZE);
    let until = route.parameter("until").parse().unwrap_or(Timestamp::MAX);
    let period = oldest.map_or(Timestamp::MIN, |entry| entry.time)..until;

    let mut items: Vec<Item> = entries.iter().map(Item::Change).collect();
    let rollouts = rollouts::with_reuse(revisions.filter_map(Rollout::new));
    items.extend(newest(
        rollouts.map(|(rollout, is_reused)| Item::Rollout(rollout, is_reused)),
        &period,
    ));
    items.extend(newest(warnings.map(|(object, event)| Item::Warning(object, event)), &period));
    items.extend(newest(gaps.map(Item::Gap), &period));
    items.sort_by_cached_key(|item| Reverse(item.time()));

    let first_page = route.with("before", "").with("until", "");
    html! {
        section.card.timeline {
            (filters(&first_page))
            @if has_changes { (journal_state(&journal)) }
            @if items.is_empty() && !frame.is_loading {
                (empty_state("Nothing yet", "Changes, rollouts and warnings appear here."))
            }
            @for item in &items { (row(frame, item)) }
            @if oldest.is_some() || until != Timestamp::MAX {
                nav.row aria-label="Pages" {
                    span.grow {}
                    a.button href=[(until != Timestamp::MAX).then_some(&first_page)] { "Newest" }
                    a.button rel="next" href=[oldest.map(|entry| older_page(route, entry))] {
                        "Older"
                    }
                }
            }
        }
    }
}

fn newest<'a>(
    items: impl Iterator<Item = Item<'a>>,
    period: &std::ops::Range<Timestamp>,
) -> Vec<Item<'a>> {
    let mut items: Vec<Item> = items.filter(|item| period.contains(&item.time())).collect();
    items.sort_by_cached_key(|item| Reverse(item.time()));
    items.truncate(PAGE_SIZE);
    items
}

fn older_page(route: &Route, oldest: &Entry) -> Route {
    route.with("before", &oldest.change.id.to_string()).with("until", &oldest.time.to_string())
}

fn filters(route: &Route) -> Markup {
    html! {
        nav.segments aria-label="Filter" {
            @for name in FILTERS {
                @let label = if name.is_empty() { "all" } else { name };
                (segment(route, "show", name, &html! { (label) }))
            }
            label.check {
                input type="checkbox" data-parameter="automatic"
                    checked[!route.parameter("automatic").is_empty()];
                "Changes by controllers"
            }
        }
    }
}

fn journal_state(journal: &JournalResult) -> Markup {
    html! {
        @match journal {
            None => (loading("Loading…")),
            Some(Err(error)) => p.note { "Changes are not shown: " (history::describe(error)) },
            Some(Ok(_)) => {}
        }
    }
}

fn row(frame: &mut Frame, item: &Item) -> Markup {
    let exact_time = date_and_time(item.time());
    let time = html! { time.muted title=(exact_time) { (frame.age_of(item.time())) } };

    match item {
        Item::Change(entry) => change_row(frame, entry, &time),
        Item::Warning(object, event) => events::event_row(frame, object, event),
        Item::Rollout(Rollout { object, revision, images }, is_reused) => html! {
            div.change id=(object.uid) {
                span.health.progressing { (icon("restart")) }
                div.grow {
                    strong { @if *is_reused { "Rollout" } @else { "Revision " (revision) } } " of "
                    @if let Some(owner) = object.controller() {
                        (link_by_kind(frame, &owner.kind, &object.namespace, &owner.name))
                    }
                    small.muted { (images) @if *is_reused { " · a later rollback made it revision " (revision) } }
                }
                (time)
            }
        },
        Item::Gap(gap) => html! {
            div.change.muted {
                span.health.inactive { (icon("inactive")) } span.grow { (describe_gap(gap)) } (time)
            }
        },
    }
}

fn describe_gap(gap: &pb::Gap) -> String {
    let period = match gap.from_millis {
        0 => "Earlier changes".to_owned(),
        from => {
            let length = apimachinery::time::human_duration((gap.until_millis - from) / 1000);
            format!("Changes in the {length} before this")
        }
    };
    let cause = match gap.cause() {
        Cause::NotRecorded => "may be missing, because the history was not recorded",
        Cause::SizeLimit => "were dropped, because the history reached its size limit",
        Cause::Restored => "were reverted by restoring a backup",
    };
    format!("{period} {cause}.")
}

fn change_row(frame: &mut Frame, entry: &Entry, time: &Markup) -> Markup {
    let Entry { change, key, .. } = entry;
    let group = entry.resource.split_once('.').map_or("", |(_, group)| group);
    let (verb, icon_name, tone) = match change.operation() {
        Operation::Create => ("created", "create", "healthy"),
        Operation::Update => ("changed", "edit", "inactive"),
        Operation::Delete => ("deleted", "delete", "failing"),
        Operation::Purge => ("purged the history of", "delete", "inactive"),
    };

    html! {
        div.change.(verb.replace(' ', "-")) id={ "change-" (change.id) } {
            span.health.(tone) { (icon(icon_name)) }
            div.grow {
                strong title=(change.user) { (user_name(&change.user)) } " " (verb) " "
                (object_link(frame, group, &change.kind, &key.namespace, &key.name))
                small.muted {
                    "Change " (change.id)
                    @if !key.namespace.is_empty() { " · in " (key.namespace) }
                    @if !change.field_manager.is_empty() { " · with " (change.field_manager) }
                    @if !change.unreadable.is_empty() { " · " (change.unreadable) }
                }
                @if change.operation() == Operation::Update { (inline_diff(entry)) }
            }
            (undo_button(frame, entry).unwrap_or_default())
            (time)
        }
    }
}

fn inline_diff(entry: &Entry) -> Markup {
    let Some(changes) = &entry.diff else {
        return html! { small.muted { "The diff is too large to show here." } };
    };

    html! {
        @match changes.hunks.iter().map(Vec::len).sum::<usize>() {
            0 => {}
            1..=MAX_OPEN_DIFF_LINES => (diff(changes)),
            _ => details { summary { "Show the diff" } (diff(changes)) },
        }
    }
}

/// Returns the button that undoes an update, or the deletion of an object that has no controller.
pub(super) fn undo_button(frame: &mut Frame, entry: &Entry) -> Option<Markup> {
    let change = &entry.change;
    frame.catalog.get(&entry.resource).filter(|_| change.unreadable.is_empty())?;

    let action = match change.operation() {
        Operation::Update => Action::Undo,
        Operation::Delete if change.controller.is_empty() => Action::Undelete,
        _ => return None,
    };
    let button = ActionButton::new(action, &entry.resource, entry.key.clone());
    Some(button.with("change", change.id).render(frame))
}

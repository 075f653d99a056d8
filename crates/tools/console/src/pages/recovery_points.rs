//! The backups of one namespace, with the buttons that take and restore them.

use client::Key;
use kinds::condition::find_true;
use kinds::recovery_point::{PointPhase, Trigger, VERIFIED};
use kinds::restore::{COMPLETE, FAILED, STALLED};
use kinds::{RecoveryPoint, VolumeRestore};
use maud::{Markup, html};

use crate::actions::{Action, ActionButton};
use crate::frame::Frame;
use crate::health::{Health, Status};
use crate::object::When as _;
use crate::route::Route;
use crate::widgets::{badge, date_and_time, placeholder, table};

const POINTS: &str = "recoverypoints.ironclad.io";
const RESTORES: &str = "volumerestores.ironclad.io";

/// The parameter `backups` shows the others too.
const MAX_POINTS: usize = 10;

fn is_verified(point: &RecoveryPoint) -> bool {
    find_true(&point.status.conditions, VERIFIED).is_some()
}

fn status(point: &RecoveryPoint) -> Status {
    match point.status.phase {
        PointPhase::Pending | PointPhase::Running => Health::Progressing.with("Running"),
        PointPhase::Complete if is_verified(point) => Health::Healthy.with("Verified"),
        PointPhase::Complete => Health::Degraded.with("Not verified"),
        PointPhase::Partial => Health::Degraded.with("Partial"),
        PointPhase::Failed => Health::Failing.with("Failed"),
    }
}

fn reason(trigger: Trigger) -> &'static str {
    match trigger {
        Trigger::Requested | Trigger::Manual => "on request",
        Trigger::Release => "before a release",
        Trigger::Retry => "after a failed release",
        Trigger::Scheduled => "on schedule",
    }
}

pub(super) fn render(frame: &mut Frame, route: &Route) -> Markup {
    let namespace = &route.namespace;
    let limit = if route.parameter("backups").is_empty() { MAX_POINTS } else { usize::MAX };
    let objects = frame.list_complete(POINTS, namespace);
    let mut points = Vec::from_iter(objects.typed::<RecoveryPoint>());
    points.sort_by_key(|(_, point)| std::cmp::Reverse((point.is_outstanding(), point.status.time)));

    let rows = html! {
        @for (object, point) in points.iter().take(limit) {
            @let claims = Vec::from_iter(point.status.volumes.iter().map(|volume| &*volume.claim_name));
            @let has_data = matches!(point.status.phase, PointPhase::Complete | PointPhase::Partial);
            tr id=(object.uid) {
                td title=(object.name) {
                    @if let Some(time) = point.status.time { (date_and_time(time.0)) }
                    small.muted { (frame.ago(point.status.time.when())) " " (reason(point.spec.trigger)) }
                }
                td.wrap { (badge(&status(point))) small.muted { (point.status.message) } }
                td.wrap { (claims.join(", ")) }
                td.wrap { code { (point.status.location) } }
                td.actions {
                    @if has_data && !claims.is_empty() { (ActionButton::for_object(Action::Restore, POINTS, object).render(frame)) }
                }
            }
        }
    };

    let verified =
        points.iter().find(|(_, point)| is_verified(point)).map(|(_, point)| &point.status);
    let body = html! {
        p.row.roomy {
            @if let Some(status) = verified {
                "The last verified backup was taken " (frame.ago(status.time.when()))
                @if status.check_time.is_some() { ", and found in its target " (frame.ago(status.check_time.when())) }
                "."
            } @else { "There is no verified backup." }
        }
        (last_restore(frame, namespace))
        @if !points.is_empty() { (table(&["Taken", "Status", "Volumes", "Location", ""], &rows)) }
        @if points.len() > limit {
            p.note { a.reference href=(route.with("backups", "all")) { "Show all " (points.len()) } }
        }
    };

    let back_up = ActionButton::new(Action::BackUp, POINTS, Key::new(namespace, ""));
    html! {
        section.card #recovery-points {
            header { h2 { "Backups" } span.grow {} (back_up.render(frame)) }
            (placeholder(&objects).unwrap_or(body))
        }
    }
}

fn last_restore(frame: &mut Frame, namespace: &str) -> Markup {
    let objects = frame.list_complete(RESTORES, namespace);
    let last = objects
        .typed::<VolumeRestore>()
        .filter(|(_, restore)| !restore.spec.options.dry_run)
        .max_by_key(|(object, _)| object.created());
    let Some((object, VolumeRestore { status, .. })) = last else { return html! {} };

    let outcomes =
        [(FAILED, Health::Failing), (COMPLETE, Health::Healthy), (STALLED, Health::Degraded)];
    let outcome = outcomes.into_iter().find_map(|(condition, health)| {
        Some((health.with(condition), &find_true(&status.conditions, condition)?.message))
    });
    let (state, detail) =
        outcome.unwrap_or((Health::Progressing.with("Restoring"), &status.progress));

    html! {
        p.row.restore { (badge(&state)) "The last restore began " (frame.ago(object.created())) "." span.muted.sentence { (detail) } }
    }
}

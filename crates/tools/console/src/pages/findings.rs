//! Renders a diagnosis: for each finding, the cause, the evidence and the fixes.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use maud::{Markup, html};
use wire::apiserver as pb;

use super::object_link;
use crate::cluster::diagnosis::Report;
use crate::frame::Frame;
use crate::health::Health;
use crate::widgets::{
    copy_button, count, health_icon, icon, loading, overflow_note, request_failure,
};

const MAX_FINDINGS: usize = 50;

pub(super) fn render(frame: &Frame, report: &Report) -> Markup {
    let reply = match report {
        Report::Pending => return loading("Diagnosing…"),
        Report::Failed(error) => return request_failure(error),
        Report::Ready(reply) => reply,
    };

    html! {
        @if reply.findings.is_empty() { (no_findings(reply)) }
        @for (index, finding) in reply.findings.iter().take(MAX_FINDINGS).enumerate() {
            details.finding id=(element_id(finding)) open[index == 0] {
                (summary(finding))
                (explanation(frame, finding))
            }
        }
        (overflow_note(reply.findings.len(), MAX_FINDINGS))
        @if !reply.unchecked.is_empty() {
            details.note open[reply.findings.is_empty()] {
                summary { (count(reply.unchecked.len(), "check")) " could not run" }
                @for reason in &reply.unchecked { p { (reason) } }
            }
        }
    }
}

/// Identifies a finding across updates, so that it stays expanded when the order changes.
fn element_id(finding: &pb::Finding) -> String {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    format!("finding-{:x}", hasher.hash_one((&finding.reason, &finding.root)))
}

fn no_findings(reply: &pb::DiagnoseReply) -> Markup {
    let health = match reply.object {
        Some(_) => to_health(reply.health()),
        None if reply.unchecked.is_empty() => Health::Healthy,
        None => Health::Inactive,
    };

    html! {
        p.row.roomy {
            (health_icon(health)) strong { "No problems found" } span.muted { (reply.summary) }
        }
    }
}

fn summary(finding: &pb::Finding) -> Markup {
    let subject = finding.affected.first().or(finding.root.as_ref());

    html! {
        summary data-item {
            (health_icon(to_health(finding.severity())))
            span.grow {
                strong { (finding.cause) }
                small.muted {
                    (finding.reason)
                    @if let Some(subject) = subject {
                        " · " (subject.kind) " "
                        (client::Key::new(&subject.namespace, &subject.name))
                    }
                    @if finding.affected_count > 1 { " and " (finding.affected_count - 1) " more" }
                }
            }
            (icon("expand"))
        }
    }
}

fn explanation(frame: &Frame, finding: &pb::Finding) -> Markup {
    let link =
        |to: &pb::ObjectReference| object_link(frame, &to.group, &to.kind, &to.namespace, &to.name);
    let others: Vec<_> =
        finding.affected.iter().filter(|object| !finding.path.contains(object)).collect();

    html! {
        dl {
            @if !finding.path.is_empty() {
                dt { "Path" }
                dd.chips.path { @for object in &finding.path { span { (link(object)) } } }
            }
            @if !finding.evidence.is_empty() {
                dt { "Evidence" }
                dd.evidence {
                    @for evidence in &finding.evidence {
                        span.muted { (evidence.source) }
                        pre { (evidence.text) }
                    }
                }
            }
            @for (index, fix) in finding.fixes.iter().enumerate() {
                dt { @if index == 0 { "Fix" } @else { "Or" } }
                dd {
                    (fix.description)
                    @if !fix.command.is_empty() {
                        div.snippet { pre { (fix.command) } (copy_button()) }
                    }
                }
            }
            @if !others.is_empty() {
                dt { "Affects" }
                dd.chips { @for object in others { span.chip { (link(object)) } } }
            }
        }
    }
}

fn to_health(health: pb::Health) -> Health {
    match health {
        pb::Health::Unknown => Health::Inactive,
        pb::Health::Healthy => Health::Healthy,
        pb::Health::Progressing => Health::Progressing,
        pb::Health::Degraded => Health::Degraded,
        pb::Health::Failing => Health::Failing,
    }
}

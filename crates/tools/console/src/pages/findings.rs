//! Renders a diagnosis: for each finding, the cause, the evidence and the fixes.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use maud::{Markup, html};
use wire::apiserver as pb;

use super::{object_link, timeline};
use crate::cluster::diagnosis::Report;
use crate::cluster::history;
use crate::fixes;
use crate::frame::Frame;
use crate::health::{Health, Status};
use crate::route::Route;
use crate::widgets::{
    card, copy_button, count, empty_state, filter_field, health_icon, icon, loading, overflow_note,
    request_failure, segment,
};

const MAX_FINDINGS: usize = 50;

/// Renders the card on the page of one object.
pub(super) fn diagnosis(frame: &mut Frame, report: &Report) -> Markup {
    let body = with_reply(report, |reply| {
        let problems = problems(reply);
        html! {
            @if problems.is_empty() { (no_findings(reply)) }
            @for (index, finding) in problems.iter().take(MAX_FINDINGS).enumerate() {
                (details(frame, finding, index))
            }
            (overflow_note(problems.len(), MAX_FINDINGS))
            (remarks(reply))
        }
    });
    card("Diagnosis", &body)
}

/// Renders the card of the overview, as the parameters `q` and `severity` of the route select.
pub(super) fn needs_attention(frame: &mut Frame, route: &Route, report: &Report) -> Markup {
    let all = match report {
        Report::Ready(reply) => problems(reply),
        _ => Vec::new(),
    };
    let worst = all.iter().map(|finding| severity(finding)).max();

    let body = with_reply(report, |reply| {
        html! {
            @if !reply.summary.is_empty() { p.banner.degraded { (icon("degraded")) (reply.summary) } }
            @if all.is_empty() { (no_findings(reply)) } @else { (groups(frame, route, &all)) }
            (remarks(reply))
        }
    });
    html! {
        section.card #attention {
            header {
                h2 { "Needs attention" }
                @if let Some(worst) = worst {
                    span.badge.count.(worst.name()) { (all.len()) }
                    span.grow {}
                    (filter_field(route, "q", "search", "Filter"))
                }
            }
            (body)
        }
    }
}

/// Sums up the findings of the cluster that affect one namespace.
pub(super) fn status_of_namespace(report: &Report, namespace: &str) -> Status {
    let Report::Ready(reply) = report else { return Health::Inactive.with("Unknown") };
    let mut own = problems(reply);
    own.retain(|finding| {
        finding.affected.iter().chain(&finding.root).any(|object| object.namespace == namespace)
    });

    let has_more = |finding: &pb::Finding| {
        finding.affected_count as usize > finding.affected.len()
            && finding.root.as_ref().is_some_and(|root| root.namespace.is_empty())
    };
    let is_complete = reply.summary.is_empty() && !reply.findings.iter().any(has_more);
    match own.iter().map(|finding| severity(finding)).max() {
        Some(worst) => worst.with(count(own.len(), "problem")),
        None if is_complete => Health::Healthy.with("No problems"),
        None => Health::Inactive.with("Unknown"),
    }
}

fn with_reply(report: &Report, render: impl FnOnce(&pb::DiagnoseReply) -> Markup) -> Markup {
    match report {
        Report::Pending => loading("Diagnosing…"),
        Report::Failed(error) => request_failure(error),
        Report::Ready(reply) => render(reply),
    }
}

/// A note describes a state that is intended.
fn is_note(finding: &pb::Finding) -> bool {
    finding.severity() == pb::Health::Healthy
}

fn problems(reply: &pb::DiagnoseReply) -> Vec<&pb::Finding> {
    reply.findings.iter().filter(|finding| !is_note(finding)).collect()
}

fn severity(finding: &pb::Finding) -> Health {
    to_health(finding.severity())
}

fn subject(finding: &pb::Finding) -> Option<&pb::ObjectReference> {
    finding.affected.first().or(finding.root.as_ref())
}

/// Groups the findings of the cluster by namespace, and those of a namespace by area.
fn group_title(route: &Route, finding: &pb::Finding) -> String {
    let Some(root) = finding.root.as_ref() else { return "Cluster".to_owned() };
    match (route.namespace.as_str(), root.namespace.as_str(), root.kind.as_str()) {
        (_, "", _) => "Cluster".to_owned(),
        ("", namespace, _) => format!("Namespace {namespace}"),
        (.., "ConfigMap" | "Secret" | "PersistentVolumeClaim") => "Config and storage".to_owned(),
        (.., kind) if kind == "Service" || root.group.ends_with("networking.k8s.io") => {
            "Network".to_owned()
        }
        _ => "Workloads".to_owned(),
    }
}

fn groups(frame: &mut Frame, route: &Route, all: &[&pb::Finding]) -> Markup {
    let search = route.parameter("q").to_lowercase();
    let matching = all.iter().copied().filter(|finding| {
        let objects = finding.affected.iter().chain(&finding.root);
        let names: Vec<_> = objects
            .map(|object| format!("{} {}/{}", object.kind, object.namespace, object.name))
            .collect();
        let text =
            format!("{} {} {}", finding.cause, finding.reason, names.join(" ")).to_lowercase();
        search.split_whitespace().all(|word| text.contains(word))
    });
    let matching: Vec<&pb::Finding> = matching.collect();

    let mut shown = matching.clone();
    shown.retain(|finding| ["", severity(finding).name()].contains(&route.parameter("severity")));

    // The findings are most severe first, so each group is ranked by its first one.
    let mut groups: BTreeMap<String, Vec<(usize, &pb::Finding)>> = BTreeMap::new();
    for (index, finding) in shown.iter().take(MAX_FINDINGS).enumerate() {
        groups.entry(group_title(route, finding)).or_default().push((index, finding));
    }
    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|(_, findings)| findings[0].0);

    html! {
        nav.segments aria-label="Filter by severity" {
            (segment(route, "severity", "", &html! { "All" span.muted { (matching.len()) } }))
            @for health in [Health::Failing, Health::Degraded] {
                @let total = matching.iter().filter(|finding| severity(finding) == health).count();
                @let label = html! { (health_icon(health)) (health.name()) span.muted { (total) } };
                (segment(route, "severity", health.name(), &label))
            }
        }
        @if shown.is_empty() { (empty_state("No matches", "Try another filter.")) }
        @for (title, findings) in groups {
            h3.group { (title) span.muted { (findings.len()) } }
            @for (index, finding) in findings { (details(frame, finding, index)) }
        }
        (overflow_note(shown.len(), MAX_FINDINGS))
    }
}

/// Renders a finding. The first one is expanded.
fn details(frame: &mut Frame, finding: &pb::Finding, index: usize) -> Markup {
    html! {
        details.finding id=(element_id(finding)) open[index == 0] {
            (summary(frame, finding))
            (explanation(frame, finding))
        }
    }
}

/// Renders the notes, and what was not checked.
fn remarks(reply: &pb::DiagnoseReply) -> Markup {
    let notes = reply.findings.iter().filter(|finding| is_note(finding));
    html! {
        @for note in notes.take(MAX_FINDINGS) { p.note.intended { "Note: " (note.cause) } }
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
        None if reply.unchecked.is_empty() && reply.summary.is_empty() => Health::Healthy,
        None => Health::Inactive,
    };

    html! {
        p.row.roomy {
            (health_icon(health)) strong { "No problems found" } span.muted.sentence {
                @if reply.object.is_some() { (reply.summary) }
            }
        }
    }
}

fn summary(frame: &Frame, finding: &pb::Finding) -> Markup {
    html! {
        summary data-item {
            (health_icon(severity(finding)))
            span.grow {
                strong { (finding.cause) }
                small.muted {
                    (finding.reason)
                    @if let Some(subject) = subject(finding) {
                        " · " (subject.kind) " "
                        (client::Key::new(&subject.namespace, &subject.name))
                    }
                    @if finding.affected_count > 1 { " and " (finding.affected_count - 1) " more" }
                    @if !finding.problem.is_empty() {
                        @let since = jiff::Timestamp::from_second(finding.since_seconds);
                        " · for " (frame.age_of(since.unwrap_or(frame.now)))
                    }
                }
            }
            (icon("expand"))
        }
    }
}

fn fix_button(frame: &mut Frame, fix: &pb::finding::Fix) -> Option<Markup> {
    let action = fix.action.as_ref()?;
    if action.verb() != pb::finding::Verb::Undo {
        return Some(fixes::button(&frame.catalog, action)?.render(frame));
    }

    let id = action.argument.parse().ok()?;
    let request = pb::ListChangesRequest { id, limit: 1, automatic: true, ..Default::default() };
    let journal = frame.journal(request);
    timeline::undo_button(frame, history::entries(&journal).first()?)
}

fn explanation(frame: &mut Frame, finding: &pb::Finding) -> Markup {
    let buttons: Vec<_> = finding.fixes.iter().map(|fix| fix_button(frame, fix)).collect();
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
                    div.fix {
                        span.grow { (fix.description) }
                        @if let Some(button) = &buttons[index] { (button) }
                    }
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

//! Requests diagnoses and formats them for a terminal, for `why` and for the commands that wait.

use std::collections::HashSet;
use std::time::Duration;

use client::{Key, Kind};
use tonic::Status;
use wire::apiserver::{self as pb, Health, ResourceKind};

use crate::context::{Session, kind_of};
use crate::printers::{Table, escape_terminal};

/// How long a command waits before it first looks for a cause, and between later looks.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// From this look on, a command also says what is merely slow.
const PATIENT_CHECKS: u32 = 6;

/// How long the diagnosis may delay a command that has already failed.
const FINAL_CHECK_TIMEOUT: Duration = Duration::from_secs(8);

/// Maximum number of affected objects that the list of problems names for one cause.
const MAX_AFFECTED_SHOWN: usize = 3;

/// Returns the key of an object in the session's namespace.
pub(crate) fn key(session: &Session, resource: &ResourceKind, name: &str) -> pb::Key {
    key_of(&kind_of(resource), &Key::new(session.scope(resource).namespace, name))
}

pub(crate) fn key_of(kind: &Kind, key: &Key) -> pb::Key {
    let Kind { group, version, resource } = kind.clone();
    let resource = Some(pb::Resource { group, version, resource });
    pb::Key { resource, namespace: key.namespace.clone(), name: key.name.clone() }
}

pub(crate) async fn diagnose(session: &Session, key: pb::Key) -> Result<pb::DiagnoseReply, Status> {
    let reply = session.diagnosis_client().diagnose(pb::DiagnoseRequest { key: Some(key) }).await?;
    Ok(reply.into_inner())
}

/// Converts the failure of a `Diagnosis` call for the user.
pub(crate) fn call_error(status: Status) -> anyhow::Error {
    client::Error::from(status).into()
}

/// Awaits `waiting`. While it takes long, and if it fails, prints to standard error what is wrong
/// with the object, each cause once.
pub(crate) async fn explain_stalls(
    session: &Session,
    key: pb::Key,
    waiting: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let mut printed = HashSet::new();
    let mut report = async |threshold: Health| {
        // The diagnosis is an extra. Its failure must not change the command's result.
        let Ok(reply) = diagnose(session, key.clone()).await else { return };

        for finding in reply.findings.iter().filter(|finding| finding.severity() >= threshold) {
            if printed.insert(finding.cause.clone()) {
                eprintln!("{}", join(finding_lines(finding)));
            }
        }
    };

    let result = tokio::select! {
        result = waiting => result,
        never = async {
            for checks in 1..=u32::MAX {
                tokio::time::sleep(STALL_CHECK_INTERVAL).await;
                report(if checks < PATIENT_CHECKS { Health::Degraded } else { Health::Progressing }).await;
            }
            std::future::pending().await
        } => never,
    };

    if result.is_err() {
        let _timed_out =
            tokio::time::timeout(FINAL_CHECK_TIMEOUT, report(Health::Progressing)).await;
    }
    result
}

pub(crate) fn format_diagnosis(reply: &pb::DiagnoseReply) -> String {
    let object = reply.object.as_ref().map(qualified_name).unwrap_or_default();
    let state = match reply.health() {
        Health::Unknown => "could not be checked fully",
        Health::Healthy => "is healthy",
        Health::Progressing => "is progressing",
        Health::Degraded => "is degraded",
        Health::Failing => "is failing",
    };

    let mut lines = vec![format!("{object} {state}: {}.", reply.summary)];
    lines.extend(reply.findings.iter().flat_map(finding_lines));
    lines.extend(unchecked_lines(&reply.unchecked));
    join(lines)
}

/// Formats the problems of a namespace, or of the cluster if `namespace` is empty.
pub(crate) fn format_problems(reply: &pb::ListProblemsReply, namespace: &str) -> String {
    let scope =
        if namespace.is_empty() { String::new() } else { format!(" in namespace {namespace}") };
    let mut lines = vec![match reply.findings.len() {
        0 if reply.unchecked.is_empty() => format!("Nothing needs attention{scope}."),
        0 => format!("Nothing needs attention{scope}, as far as it was checked."),
        1 => format!("1 problem needs attention{scope}."),
        count => format!("{count} problems need attention{scope}."),
    }];

    for finding in &reply.findings {
        let severity = if finding.severity() == Health::Failing { "FAILING " } else { "DEGRADED" };
        lines.push(String::new());
        lines.push(format!("{severity}  {}", finding.cause));

        let shown: Vec<_> =
            finding.affected.iter().take(MAX_AFFECTED_SHOWN).map(qualified_name).collect();
        lines.push(match (finding.affected_count as usize).saturating_sub(shown.len()) {
            0 => format!("          Affects {}", shown.join(", ")),
            more => format!("          Affects {} and {more} more", shown.join(", ")),
        });
        if !finding.problem.is_empty() {
            let age = daemon::Clock::system().now().as_second() - finding.since_seconds;
            lines.push(format!(
                "          Open for {}, as {}",
                apimachinery::time::human_duration(age.max(0)),
                finding.problem
            ));
        }
    }

    if !reply.findings.is_empty() {
        lines.push(String::new());
        lines.push("For evidence and fixes, run 'ironclad why -n NAMESPACE KIND/NAME'.".to_owned());
    }
    if !reply.stale.is_empty() {
        lines.extend([String::new(), reply.stale.clone()]);
    }

    lines.extend(unchecked_lines(&reply.unchecked));
    join(lines)
}

pub(crate) fn format_trace(reply: &pb::TraceConnectionReply, route: &str) -> String {
    let verdict = match reply.health() {
        Health::Healthy => format!("Nothing blocks connections from {route}."),
        Health::Degraded | Health::Progressing => format!("Connections from {route} may fail."),
        Health::Failing => format!("Connections from {route} fail."),
        Health::Unknown => format!("Connections from {route} could not be traced fully."),
    };

    let rows = reply.steps.iter().map(|step| {
        let result = match step.health() {
            Health::Healthy => "ok",
            Health::Degraded | Health::Progressing => "WARNING",
            Health::Failing => "FAILED",
            Health::Unknown => "unknown",
        };
        vec![format!("  {}", step.name), result.to_owned(), step.detail.clone()]
    });
    let table = Table::default().format_rows(&rows.collect::<Vec<_>>());

    let mut lines = vec![verdict, String::new()];
    lines.extend(table.lines().map(str::to_owned));
    lines.extend(reply.findings.iter().flat_map(finding_lines));
    lines.extend(unchecked_lines(&reply.unchecked));
    join(lines)
}

/// Returns a blank line, the cause, the evidence and the fixes.
fn finding_lines(finding: &pb::Finding) -> Vec<String> {
    let label = if finding.severity() == Health::Healthy { "Note" } else { "Cause" };
    let mut lines = vec![String::new(), format!("{label}: {}", finding.cause)];

    let has_path = finding.path.len() > 1;
    if has_path || !finding.evidence.is_empty() {
        lines.extend([String::new(), "Evidence:".to_owned()]);
    }
    if has_path {
        let path = finding.path.iter().map(|o| format!("{}/{}", o.kind.to_lowercase(), o.name));
        lines.push(format!("  {:<11}{}", "path", path.collect::<Vec<_>>().join(" > ")));
    }
    for evidence in &finding.evidence {
        let text = evidence.text.lines().filter(|line| !line.trim().is_empty());
        lines.extend(text.map(|line| format!("  {:<11}{line}", evidence.source)));
    }

    if !finding.fixes.is_empty() {
        lines.extend([String::new(), "Fix:".to_owned()]);
    }
    for fix in &finding.fixes {
        if fix.command.is_empty() {
            lines.push(format!("  - {}.", fix.description));
        } else {
            lines.extend([format!("  - {}:", fix.description), format!("      {}", fix.command)]);
        }
    }

    lines
}

fn unchecked_lines(unchecked: &[String]) -> Vec<String> {
    if unchecked.is_empty() {
        return Vec::new();
    }

    let heading = [String::new(), "Not checked:".to_owned()];
    heading.into_iter().chain(unchecked.iter().map(|item| format!("  {item}"))).collect()
}

/// Returns `Deployment shop/web` or `Node n1`.
pub(crate) fn qualified_name(object: &pb::ObjectReference) -> String {
    match object.namespace.as_str() {
        "" => format!("{} {}", object.kind, object.name),
        namespace => format!("{} {namespace}/{}", object.kind, object.name),
    }
}

/// Joins lines. Text from the cluster can neither control the terminal nor start a line of its own,
/// which could pose as a suggested command.
fn join(lines: Vec<String>) -> String {
    lines.into_iter().map(|line| escape_terminal(&line).replace('\n', " ") + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_text_cannot_forge_a_fix() {
        let forged = "x\u{1b}[2J\nFix:\n  run this".to_owned();
        let evidence = vec![pb::finding::Evidence { source: "log".into(), text: forged.clone() }];
        let finding = pb::Finding { cause: forged, evidence, ..pb::Finding::default() };

        let step = pb::trace_connection_reply::Step {
            detail: finding.cause.clone(),
            ..Default::default()
        };
        let trace = pb::TraceConnectionReply { steps: vec![step], ..Default::default() };

        let text = join(finding_lines(&finding)) + &format_trace(&trace, "a to b");
        assert!(!text.contains('\u{1b}') && !text.contains("\nFix:"), "{text}");
    }
}

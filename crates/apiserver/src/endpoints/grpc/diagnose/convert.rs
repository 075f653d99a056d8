//! Converts between the `diagnosis` crate's types and gRPC messages.

use diagnosis::{
    Assessment, Finding, Health, ObjectRef, Report, SchedulingExplanation, SchedulingHint, Trace,
};
use wire::apiserver as pb;

use crate::endpoints::grpc::history::VisibleChange;

/// Maximum number of affected objects that a finding names.
const MAX_AFFECTED: usize = 20;

/// Maximum number of nodes that one scheduling reason names.
const MAX_NODES_NAMED: usize = 3;

pub(super) fn diagnosis(object: &ObjectRef, report: Report<Assessment>) -> pb::DiagnoseReply {
    pb::DiagnoseReply {
        object: Some(reference(object)),
        health: health(report.result.health),
        summary: report.result.summary,
        findings: report.result.findings.into_iter().map(finding).collect(),
        unchecked: report.unchecked,
    }
}

pub(super) fn problems(report: Report<Vec<Finding>>) -> pb::ListProblemsReply {
    let findings = report.result.into_iter().map(finding).collect();
    pb::ListProblemsReply { findings, unchecked: report.unchecked }
}

pub(super) fn trace(report: Report<Trace>) -> pb::TraceConnectionReply {
    let overall = health(report.result.health());
    let steps = report.result.steps.into_iter().map(|step| pb::trace_connection_reply::Step {
        name: step.name.to_owned(),
        health: health(step.health),
        detail: step.detail,
    });

    pb::TraceConnectionReply {
        health: overall,
        steps: steps.collect(),
        findings: report.result.findings.into_iter().map(finding).collect(),
        unchecked: report.unchecked,
    }
}

pub(super) fn scheduling_explanation(mut reply: pb::WhyReply) -> SchedulingExplanation {
    reply.refusals.sort_by_key(|rejection| std::cmp::Reverse(rejection.count));

    let rejections = reply.refusals.iter().map(|rejection| match rejection.nodes.len() {
        ..=MAX_NODES_NAMED => format!("{}: {}", rejection.nodes.join(", "), rejection.reason),
        _ => format!("{} nodes: {}", rejection.count, rejection.reason),
    });
    let hints =
        reply.hints.into_iter().map(|hint| SchedulingHint { change: hint.change, node: hint.node });

    SchedulingExplanation { rejections: rejections.collect(), hints: hints.collect() }
}

fn finding(finding: Finding) -> pb::Finding {
    // Users know their workloads by name, and not the ReplicaSets and pods that those generate.
    let mut affected: Vec<&ObjectRef> = finding.affected.iter().collect();
    affected
        .sort_by_key(|object| ["ReplicaSet", "Pod"].iter().position(|k| *k == object.kind.kind));

    let evidence = finding.evidence.into_iter().map(|evidence| pb::finding::Evidence {
        source: evidence.source.as_str().to_owned(),
        text: evidence.text,
    });
    let fixes = finding.fixes.into_iter().map(|fix| pb::finding::Fix {
        description: fix.description,
        command: fix.command.map(|command| command.to_string()).unwrap_or_default(),
    });

    pb::Finding {
        reason: finding.reason,
        severity: health(finding.severity),
        cause: finding.cause,
        root: Some(reference(&finding.root)),
        path: finding.path.iter().map(reference).collect(),
        affected_count: u32::try_from(affected.len()).unwrap_or(u32::MAX),
        affected: affected.into_iter().take(MAX_AFFECTED).map(reference).collect(),
        evidence: evidence.collect(),
        fixes: fixes.collect(),
    }
}

fn reference(object: &ObjectRef) -> pb::ObjectReference {
    let ObjectRef { kind, namespace, name } = object.clone();
    pb::ObjectReference { group: kind.group, kind: kind.kind, namespace, name }
}

fn health(health: Health) -> i32 {
    i32::from(match health {
        Health::Healthy => pb::Health::Healthy,
        Health::Unknown => pb::Health::Unknown,
        Health::Progressing => pb::Health::Progressing,
        Health::Degraded => pb::Health::Degraded,
        Health::Failing => pb::Health::Failing,
    })
}

/// Converts a change, unless it is a purge or belongs to a deleted namespace.
pub(super) fn change(visible: VisibleChange) -> Option<diagnosis::Change> {
    let VisibleChange { change, fields } = visible;
    let kind = match change.operation() {
        _ if change.former_namespace => return None,
        pb::change::Operation::Create => diagnosis::ChangeKind::Created,
        pb::change::Operation::Update => diagnosis::ChangeKind::Updated,
        pb::change::Operation::Delete => diagnosis::ChangeKind::Deleted,
        pb::change::Operation::Purge => return None,
    };

    Some(diagnosis::Change {
        id: change.id,
        time: jiff::Timestamp::from_millisecond(change.time_millis).ok()?,
        user: change.user,
        kind,
        summary: change.summary,
        fields: fields.into_iter().map(|field| field.path).collect(),
    })
}

//! The JSON output of `ironclad why`. Its fields are those of `proto/apiserver/diagnosis.proto`, in
//! camel case.

use serde_json::{Value, json};
use wire::apiserver as pb;

pub(super) fn diagnosis(reply: &pb::DiagnoseReply) -> Value {
    json!({
        "object": reply.object.as_ref().map(reference),
        "health": health(reply.health()),
        "summary": reply.summary,
        "findings": Value::from_iter(reply.findings.iter().map(finding)),
        "unchecked": reply.unchecked,
    })
}

pub(super) fn problems(reply: &pb::ListProblemsReply) -> Value {
    json!({
        "stale": reply.stale,
        "findings": Value::from_iter(reply.findings.iter().map(finding)),
        "unchecked": reply.unchecked,
    })
}

pub(super) fn trace(reply: &pb::TraceConnectionReply) -> Value {
    let steps = reply.steps.iter().map(
        |step| json!({"name": step.name, "health": health(step.health()), "detail": step.detail}),
    );

    json!({
        "health": health(reply.health()),
        "steps": Value::from_iter(steps),
        "findings": Value::from_iter(reply.findings.iter().map(finding)),
        "unchecked": reply.unchecked,
    })
}

fn finding(finding: &pb::Finding) -> Value {
    let evidence = finding.evidence.iter().map(|e| json!({"source": e.source, "text": e.text}));
    let fixes = finding
        .fixes
        .iter()
        .map(|fix| json!({"description": fix.description, "command": fix.command}));

    json!({
        "reason": finding.reason,
        "severity": health(finding.severity()),
        "cause": finding.cause,
        "root": finding.root.as_ref().map(reference),
        "path": Value::from_iter(finding.path.iter().map(reference)),
        "affected": Value::from_iter(finding.affected.iter().map(reference)),
        "affectedCount": finding.affected_count,
        "evidence": Value::from_iter(evidence),
        "fixes": Value::from_iter(fixes),
        "problem": finding.problem,
        "sinceSeconds": finding.since_seconds,
    })
}

fn reference(object: &pb::ObjectReference) -> Value {
    let pb::ObjectReference { group, kind, namespace, name } = object;
    json!({"group": group, "kind": kind, "namespace": namespace, "name": name})
}

fn health(health: pb::Health) -> &'static str {
    match health {
        pb::Health::Unknown => "Unknown",
        pb::Health::Healthy => "Healthy",
        pb::Health::Progressing => "Progressing",
        pb::Health::Degraded => "Degraded",
        pb::Health::Failing => "Failing",
    }
}

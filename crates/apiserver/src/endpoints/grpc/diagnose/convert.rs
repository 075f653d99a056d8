//! Converts between the `diagnosis` crate's types and gRPC messages.

use std::collections::BTreeMap;

use diagnosis::{
    Assessment, Finding, Health, ObjectRef, Report, Scan, SchedulingExplanation, SchedulingHint,
    Trace,
};
use kinds::problem::{Action, MAX_AFFECTED, ObjectName, ProblemSpec, Verb};
use kinds::route_traffic::{PERIOD_SECONDS, RouteTraffic};
use wire::apiserver as pb;

use crate::endpoints::grpc::history::VisibleChange;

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
    pb::ListProblemsReply { findings, unchecked: report.unchecked, stale: String::new() }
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
    let affected =
        finding.affected_owners_first().into_iter().take(MAX_AFFECTED).map(reference).collect();

    let evidence = finding.evidence.into_iter().map(|evidence| pb::finding::Evidence {
        source: evidence.source.as_str().to_owned(),
        text: evidence.text,
    });
    let fixes = finding.fixes.into_iter().map(|fix| pb::finding::Fix {
        description: fix.description,
        command: fix.command.map(|command| command.to_string()).unwrap_or_default(),
        action: fix.action.map(action),
    });

    pb::Finding {
        reason: finding.reason,
        severity: health(finding.severity),
        cause: finding.cause,
        root: Some(reference(&finding.root)),
        path: finding.path.iter().map(reference).collect(),
        affected_count: u32::try_from(finding.affected.len()).unwrap_or(u32::MAX),
        affected,
        evidence: evidence.collect(),
        fixes: fixes.collect(),
        ..pb::Finding::default()
    }
}

fn reference(object: &ObjectRef) -> pb::ObjectReference {
    let ObjectRef { kind, namespace, name } = object.clone();
    pb::ObjectReference { group: kind.group, kind: kind.kind, namespace, name }
}

pub(super) fn action(Action { verb, object, argument }: Action) -> pb::finding::Action {
    let verb = match verb {
        Verb::Edit => pb::finding::Verb::Edit,
        Verb::Patch => pb::finding::Verb::Patch,
        Verb::Create => pb::finding::Verb::Create,
        Verb::Delete => pb::finding::Verb::Delete,
        Verb::Restart => pb::finding::Verb::Restart,
        Verb::RollBack => pb::finding::Verb::RollBack,
        Verb::Undo => pb::finding::Verb::Undo,
    };
    pb::finding::Action { verb: verb.into(), object: Some(object_reference(object)), argument }
}

pub(super) fn object_reference(
    ObjectName { group, kind, namespace, name }: ObjectName,
) -> pb::ObjectReference {
    pb::ObjectReference { group, kind, namespace, name }
}

pub(super) fn scan(scan: &Scan) -> pb::ScanReply {
    let encode = |spec: &ProblemSpec| serde_json::json!(spec).to_string().into();
    pb::ScanReply {
        problems: scan.problems.iter().map(encode).collect(),
        cluster_problems: scan.cluster_problems.iter().map(encode).collect(),
        incomplete: scan.is_incomplete,
        ..pb::ScanReply::default()
    }
}

/// Sums up the hosts' reports.
pub(super) fn traffic(reports: Vec<RouteTraffic>) -> pb::GetTrafficReply {
    let mut by_route = BTreeMap::<ObjectName, Vec<RouteTraffic>>::new();
    for report in reports.into_iter().filter(|report| report.requests > 0) {
        by_route.entry(report.route.clone()).or_default().push(report);
    }

    let routes = by_route.into_iter().map(|(route, reports)| {
        let requests: u64 = reports.iter().map(|report| u64::from(report.requests)).sum();
        let latency_share = |report: &RouteTraffic| {
            u64::from(report.mean_latency_micros) * u64::from(report.requests) / requests
        };
        pb::get_traffic_reply::Route {
            route: Some(object_reference(route)),
            requests,
            errors: reports.iter().map(|report| u64::from(report.errors)).sum(),
            mean_latency_micros: reports.iter().map(latency_share).sum(),
        }
    });
    pb::GetTrafficReply { routes: routes.collect(), period_seconds: PERIOD_SECONDS }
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

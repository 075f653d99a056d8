//! Explains what visitors get from an Ingress or a route. A ready pod can still fail every request.

use std::rc::Rc;

use k8s_openapi::api::core::v1::{PodCondition, Service};
use kinds::problem::FailingRoute;
use kinds::route_traffic::{FailureKind, RouteFailure};
use shell::command;

use super::template::TemplateOwner;
use super::{host, missing, pod, service};
use crate::cluster::CachedCluster;
use crate::command;
use crate::finding::{Assessment, Finding, Health};
use crate::object::{Labels, Object, ObjectRef};

/// Maximum number of a route's Services whose logs are read, and of pods for each.
const MAX_BACKENDS: usize = 4;
const MAX_PODS: usize = 2;

/// The statuses with which the proxy itself responds while pods are replaced.
const GATEWAY_ERRORS: [u16; 2] = [502, 503];

/// A pod that has been ready for this long is no longer part of a rollout or a restart.
const SETTLED_SECONDS: i64 = 60;

/// The share of failed requests from which all visitors count as affected.
const OUTAGE_PERCENT: u8 = 90;

const VISIT_ADVICE: &str =
    "If it is repaired, visit the site: this closes once several requests succeed";

/// Returns a sentence without its period. It has no counts, which would change with each report.
fn symptom(route: &ObjectRef, failure: &RouteFailure) -> String {
    let visitors = if failure.percent >= OUTAGE_PERCENT { "Visitors" } else { "Some visitors" };
    let result = match failure.kind {
        FailureKind::ServerError => format!("get the status {}", failure.status),
        FailureKind::Timeout => "get no response, and their requests time out".to_owned(),
        FailureKind::Truncated => "get responses that are cut off".to_owned(),
        FailureKind::RedirectLoop => "are caught in a redirect loop".to_owned(),
        FailureKind::Rejected => {
            format!("get the status {} for URLs that used to work", failure.status)
        }
    };
    format!("{visitors} of {route} {result}")
}

/// Adds what the visitors of `route` get to what is `known` from objects.
pub(super) fn assess(
    cluster: &CachedCluster,
    route: &Object,
    backends: &[ObjectRef],
    known: Assessment,
) -> Assessment {
    let failures = cluster.route_failures(route.namespace());
    let Some([newest, older @ ..]) = failures.get(&route.reference).map(Vec::as_slice) else {
        return known;
    };

    let mut assessment = add_failure(cluster, route, backends, newest, known);
    if backends.len() > 1 {
        for failure in older.iter().filter(|failure| failure.service.is_some()) {
            assessment = add_failure(cluster, route, backends, failure, assessment);
        }
    }
    assessment
}

fn add_failure(
    cluster: &CachedCluster,
    route: &Object,
    backends: &[ObjectRef],
    failure: &RouteFailure,
    known: Assessment,
) -> Assessment {
    let this = &route.reference;
    let is_ongoing = cluster.is_ongoing(failure);

    // The route's other Services neither cause the failure of one, nor repair it.
    let is_named = |backend: &&ObjectRef| failure.service.as_ref() == Some(&backend.name);
    let named = backends.iter().find(is_named);
    let has_other_services = backends.len() > 1;
    let is_elsewhere = |finding: &Finding| {
        has_other_services
            && named.is_some_and(|service| {
                cluster.follow(service).iter().all(|own| own.root != finding.root)
            })
    };
    let backends = match named {
        Some(service) => std::slice::from_ref(service),
        None if failure.service.is_some() && !is_ongoing => return known,
        None => backends,
    };

    // What was only a note, or was given more time, is a cause once visitors notice it.
    let is_backend_failure = matches!(
        failure.kind,
        FailureKind::ServerError | FailureKind::Timeout | FailureKind::Truncated
    );
    let explains = |finding: &Finding| match finding.severity {
        _ if is_elsewhere(finding) => false,
        Health::Failing => true,
        Health::Healthy => finding.reason == "ScaledToZero" && failure.status == 503,
        _ => {
            is_backend_failure
                && is_ongoing
                && finding.root != *this
                && finding.root.kind.kind != "Secret"
        }
    };
    let (mut causes, others): (Vec<_>, Vec<_>) = known.findings.iter().cloned().partition(explains);
    if causes.is_empty() {
        let failing_route = FailingRoute { route: this.into(), failure: failure.clone() };
        for mut cause in find_causes(cluster, route, backends, failure) {
            cause.failing_route = Some(failing_route.clone());
            causes.push(if is_ongoing { cause } else { cause.advice(VISIT_ADVICE) });
        }
    }
    if causes.is_empty() {
        return known;
    }

    let summary = format!("{}% of the latest requests failed", failure.percent);
    let evidence = format!("{}, last {}", symptom(this, failure), cluster.ago(failure.last_time.0));
    let causes =
        causes.into_iter().map(|finding| finding.severity(Health::Failing).status(&evidence));
    Assessment::new(summary, causes.chain(others))
}

/// Looks behind a route whose objects seem to be in order.
fn find_causes(
    cluster: &CachedCluster,
    object: &Object,
    backends: &[ObjectRef],
    failure: &RouteFailure,
) -> Vec<Finding> {
    let route = &object.reference;
    let pods = ready_pods(cluster, backends);
    if !cluster.is_ongoing(failure) && !outlasts_visitors(cluster, object, backends, failure) {
        return Vec::new();
    }

    // The application's last change is a suspect too.
    let with_pod = |finding: Finding| match pods.first() {
        Some(pod) => finding.affecting(&pod.reference),
        None => finding,
    };

    let symptom = symptom(route, failure);
    let reason = match failure.kind {
        FailureKind::ServerError => "ServerErrors",
        FailureKind::Timeout => "RequestsTimeOut",
        FailureKind::Truncated => "ResponsesTruncated",
        FailureKind::RedirectLoop => {
            let finding = Finding::new("RedirectLoop", route, format!("{symptom}."))
                .advice("If the application redirects to HTTPS, make it trust X-Forwarded-Proto")
                .fix("Check the redirects of the route", command::edit(route));
            return vec![with_pod(finding)];
        }
        FailureKind::Rejected => {
            let finding = Finding::new("RequestsRejected", route, format!("{symptom}."))
                .fix("Check the hosts, paths and access rules of the route", command::edit(route))
                .advice("Check the last change of the application");
            return vec![with_pod(finding)];
        }
    };

    // Visitors notice a dead host before the node controller does.
    if !is_recorded(cluster, route)
        && let Some(finding) = host::just_fallen_silent(cluster)
    {
        return vec![finding];
    }

    if GATEWAY_ERRORS.contains(&failure.status) || failure.kind == FailureKind::Timeout {
        let broken_links = host::pod_network(cluster);
        if !broken_links.is_empty() {
            return broken_links;
        }
    }

    let logged = logged_error(cluster, &pods);
    let finding = match (logged, pods.first()) {
        (Some(finding), _) if finding.reason != pod::REPEATING_ERROR => finding,
        (Some(finding), _) => Finding {
            reason: reason.to_owned(),
            cause: format!("{symptom}. {}", finding.cause),
            ..finding
        },
        (None, Some(pod)) if backends.len() == 1 => {
            let owner = TemplateOwner::of(cluster, pod);
            let cause = format!("{symptom}, although the pods of {} are ready.", owner.reference);
            Finding::new(reason, &owner.reference, cause)
                .fix(
                    "Read the application's log",
                    command!("ironclad logs {}", command::target(&owner.reference)),
                )
                .fixes(owner.restart())
                .affecting(&pod.reference)
        }
        (None, _) => Finding::new(reason, route, format!("{symptom}."))
            .fix("Check the servers behind the route", command::describe(route)),
    };
    vec![finding]
}

/// Returns whether a failure stands although no request has come since.
fn outlasts_visitors(
    cluster: &CachedCluster,
    route: &Object,
    backends: &[ObjectRef],
    failure: &RouteFailure,
) -> bool {
    // A host that has restarted cannot tell that the rejections go on, so only a success ends them.
    if failure.kind == FailureKind::Rejected
        && is_recorded(cluster, &route.reference)
        && cluster.has_visitors(&route.reference)
    {
        return true;
    }

    let is_newer = |object: &Object| object.metadata.creation_timestamp > failure.last_time.0;
    let is_replaced = |service: Rc<Object>| {
        let has_selector = !service.field::<Labels>(&["spec", "selector"]).is_empty();
        let pods = service::selected_pods(cluster, &service).unwrap_or_default();
        is_newer(&service)
            || (has_selector && pods.iter().filter(|pod| pod.is_ready()).all(|pod| is_newer(pod)))
    };
    let mut services =
        backends.iter().take(MAX_BACKENDS).filter_map(|backend| cluster.get(backend).found());
    if is_newer(route) || services.any(is_replaced) {
        return false;
    }

    // A few rejections or gateway errors pass by themselves, unlike those that have become a Problem.
    let may_pass = failure.kind == FailureKind::Rejected
        || (GATEWAY_ERRORS.contains(&failure.status)
            && !is_dropped_by_settled_pods(&ready_pods(cluster, backends), failure));
    !may_pass || is_recorded(cluster, &route.reference)
}

/// Returns whether the failed requests of a route already keep a Problem open.
fn is_recorded(cluster: &CachedCluster, route: &ObjectRef) -> bool {
    cluster
        .recorded_routes(&route.namespace)
        .any(|failing| ObjectRef::from(failing.route) == *route)
}

/// Returns whether nearly all requests failed with pods that were ready long before, and ever since.
fn is_dropped_by_settled_pods(pods: &[Rc<Object>], failure: &RouteFailure) -> bool {
    let is_settled = |pod: &Rc<Object>| {
        let conditions: Vec<PodCondition> = pod.field(&["status", "conditions"]);
        let ready = conditions.into_iter().find(|condition| condition.type_ == "Ready");
        let since = ready.and_then(|ready| ready.last_transition_time);
        since.is_some_and(|since| {
            failure.last_time.0.as_second() - since.0.as_second() >= SETTLED_SECONDS
        })
    };

    failure.percent >= OUTAGE_PERCENT && !pods.is_empty() && pods.iter().all(is_settled)
}

/// Returns the newest ready pods of each backend.
fn ready_pods(cluster: &CachedCluster, backends: &[ObjectRef]) -> Vec<Rc<Object>> {
    let services = backends.iter().filter(|backend| backend.is::<Service>()).take(MAX_BACKENDS);
    let newest = services.filter_map(|backend| {
        let mut pods = service::selected_pods(cluster, &*cluster.get(backend).found()?)?;
        pods.retain(|pod| pod.is_ready());
        pods.sort_by_key(|pod| pod.metadata.creation_timestamp);
        Some(pods.into_iter().rev().take(MAX_PODS))
    });
    newest.flatten().collect()
}

fn logged_error(cluster: &CachedCluster, pods: &[Rc<Object>]) -> Option<Finding> {
    pods.iter().find_map(|pod| Some(pod::ongoing_error(cluster, pod)?.affecting(&pod.reference)))
}

/// Returns a note about what a route's pods are failing at. The counters lag behind a first request.
pub(super) fn logged_note(cluster: &CachedCluster, backends: &[ObjectRef]) -> Option<Finding> {
    logged_error(cluster, &ready_pods(cluster, backends)).map(Finding::intended)
}

/// Returns the failures of visitors that a workload with ready pods causes.
pub(super) fn caused_by(cluster: &CachedCluster, workload: &ObjectRef) -> Vec<Finding> {
    let failures = cluster.route_failures(&workload.namespace);
    let findings = failures.keys().flat_map(|route| cluster.follow(route));
    findings.filter(|finding| finding.root == *workload && finding.needs_attention()).collect()
}

/// Reports the deleted routes that visitors keep asking for.
pub(super) fn deleted_routes(cluster: &CachedCluster, namespace: &str) -> Vec<Finding> {
    let failures = cluster.route_failures(namespace);
    let deleted = failures
        .iter()
        .filter_map(|(route, failures)| Some((route, failures.first()?)))
        .filter(|(route, failure)| cluster.is_ongoing(failure) && cluster.get(route).is_missing());

    let findings = deleted.map(|(route, failure)| {
        let cause = format!("{}, because it was deleted.", symptom(route, failure));
        Finding { cause, ..missing::not_found(cluster, route) }
            .advice("If that was intended, this closes by itself within half an hour")
            .affecting(route)
    });
    findings.collect()
}

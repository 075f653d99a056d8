//! The parts of the Hosts' reports that tenants may know: the traffic of their own routes, and whether
//! their Problems are current.

use jiff::{SignedDuration, Timestamp};
use kinds::route_traffic::RouteTraffic;
use kinds::{ConditionStatus, Host};
use well_known::ingress_nodes::WORKER_LABEL;

use crate::storage::Storage;

/// An older report says nothing about the present. This allows for a failover.
const MAX_REPORT_AGE: SignedDuration = SignedDuration::from_secs(75);

/// Whether the Problems can be trusted.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Freshness {
    Current,
    /// The cluster is new, or has no host agent.
    NotStarted,
    /// They were last checked at this time, if ever.
    Stale(Option<Timestamp>),
}

impl Freshness {
    pub(crate) fn of(hosts: &[Host], now: Timestamp) -> Self {
        let is_old = |time: Timestamp| now.duration_since(time).abs() > MAX_REPORT_AGE;
        let mut control_plane = hosts.iter().filter(|host| host.is_control_plane());

        match control_plane.clone().filter_map(|host| host.status.problems_check_time).max() {
            Some(checked) if is_old(checked.0) => Self::Stale(Some(checked.0)),
            Some(_) => Self::Current,
            None if control_plane.any(|host| {
                host.metadata.creation_timestamp.as_ref().is_some_and(|time| is_old(time.0))
            }) =>
            {
                Self::Stale(None)
            }
            None => Self::NotStarted,
        }
    }

    /// Returns a sentence for the readers of a stale list.
    pub(crate) fn warning(&self) -> Option<String> {
        let Self::Stale(checked) = self else { return None };
        let since = checked.map(|time| format!(" since {time}")).unwrap_or_default();
        Some(format!(
            "The list of Problems is stale, and notifications may be missing: no host agent has updated it{since}."
        ))
    }
}

pub(crate) fn list(storage: &Storage) -> Vec<Host> {
    let hosts = storage.resource_cache(&storage.resource(kinds::GROUP, kinds::VERSION, "hosts"));
    hosts
        .list("", "")
        .iter()
        .filter_map(|(_, entry)| serde_json::from_slice(&entry.json()).ok())
        .collect()
}

/// Returns each host's report on each route of `namespace`, or of all if that is empty.
pub(crate) fn traffic(storage: &Storage, namespace: &str, now: Timestamp) -> Vec<RouteTraffic> {
    let nodes = storage.resource_cache(&storage.resource("", "v1", "nodes"));
    let is_selected = |name: &str| {
        let node = nodes
            .get(name)
            .and_then(|entry| serde_json::from_slice::<serde_json::Value>(&entry.json()).ok());
        node.is_some_and(|node| node["metadata"]["labels"][WORKER_LABEL] == "true")
    };

    // A worker that serves no routes must not speak for them.
    let hosts = list(storage).into_iter().filter(|host| !host.status.routes.is_empty());
    let serving = hosts.filter(|host| host.is_control_plane() || is_selected(host.name()));
    let routes = serving.flat_map(|host| current_routes(host, now));
    routes.filter(|traffic| namespace.is_empty() || traffic.route.namespace == namespace).collect()
}

/// Returns the routes of a host that still reports, with times as if it had reported `now`.
fn current_routes(host: Host, now: Timestamp) -> Vec<RouteTraffic> {
    let age =
        host.status.heartbeat_time.map_or(SignedDuration::MAX, |time| now.duration_since(time.0));
    if age.abs() > MAX_REPORT_AGE
        || host.ready() == ConditionStatus::Unknown
        || host.status.shutdown_time.is_some()
    {
        return Vec::new();
    }

    let mut routes = host.status.routes;
    for traffic in &mut routes {
        let failed_at = traffic.failure.iter_mut().map(|failure| &mut failure.last_time);
        let succeeded_at =
            traffic.service_success_times.values_mut().chain(&mut traffic.last_success_time);
        for time in failed_at.chain(succeeded_at) {
            time.0 = time.0.checked_add(age).unwrap_or(now);
        }
    }
    routes
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NOW: Timestamp = Timestamp::constant(1_800_000_000, 0);

    fn ago(seconds: i64) -> Timestamp {
        NOW - SignedDuration::from_secs(seconds)
    }

    #[test]
    fn problems_are_current_only_after_a_recent_check_by_the_control_plane() {
        for (role, age, checked, expected) in [
            ("ControlPlane", 999, Some(30), Freshness::Current),
            ("ControlPlane", 999, Some(80), Freshness::Stale(Some(ago(80)))),
            ("ControlPlane", 999, None, Freshness::Stale(None)),
            ("ControlPlane", 5, None, Freshness::NotStarted),
            ("Worker", 999, Some(0), Freshness::NotStarted),
        ] {
            let host = json!({
                "metadata": {"creationTimestamp": ago(age)},
                "spec": {"role": role},
                "status": {"problemsCheckTime": checked.map(ago)},
            });
            assert_eq!(Freshness::of(&[serde_json::from_value(host).unwrap()], NOW), expected);
        }
    }
}

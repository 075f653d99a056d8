//! The ServiceCIDR controller (KEP-1880): sets the Ready condition, and blocks deletion while an
//! allocated IP is covered by no other ServiceCIDR.
//!
//! Upstream: `pkg/controller/servicecidrs`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use client::{Action, Cache, Controller, Key, Plan, Trigger};
use ipnet::IpNet;
use jiff::Timestamp;
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use serde_json::json;

const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
const READY: &str = "Ready";

/// Time allowed for all API servers to observe a deletion and stop allocating from the CIDR.
const DELETION_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The ServiceCIDR that the API server creates from its own configuration.
const DEFAULT_SERVICE_CIDR: &str = "kubernetes";

/// A ServiceCIDR and whether it is still needed.
#[derive(Debug)]
pub struct ServiceCidrState {
    cidr: Arc<ServiceCIDR>,
    /// The ServiceCIDR is terminating and has IPAddresses that no other covers.
    in_use: bool,
}

/// Maintains the finalizer and `Ready` condition of ServiceCIDRs.
#[derive(Debug)]
pub struct ServiceCidrController;

impl Controller for ServiceCidrController {
    const NAME: &'static str = "service-cidr-controller";
    type State = ServiceCidrState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("ServiceCIDR"),
        // A new ServiceCIDR or a released address may unblock a deletion.
        Trigger::keys("ServiceCIDR", |cache, _| terminating_cidrs(cache)),
        Trigger::keys("IPAddress", |cache, _| terminating_cidrs(cache)),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<ServiceCidrState> {
        let cidr = cache.get_by_key::<ServiceCIDR>(key)?;
        if cidr.metadata.deletion_timestamp.is_none() {
            return Some(ServiceCidrState { cidr, in_use: false });
        }

        let service_cidrs = cache.list::<ServiceCIDR>();
        let other_ranges: Vec<IpNet> = service_cidrs
            .iter()
            .filter(|other| other.metadata.deletion_timestamp.is_none())
            .flat_map(|other| parsed_cidrs(other))
            .collect();

        let ranges: Vec<IpNet> = parsed_cidrs(&cidr).collect();
        let addresses = cache.list::<IPAddress>();
        let in_use = addresses
            .iter()
            .filter_map(|address| address.metadata.name.as_deref()?.parse().ok())
            .any(|ip: IpAddr| {
                ranges.iter().any(|r| r.contains(&ip))
                    && !other_ranges.iter().any(|r| r.contains(&ip))
            });
        Some(ServiceCidrState { cidr, in_use })
    }

    fn reconcile(ServiceCidrState { cidr, in_use }: &ServiceCidrState, now: Timestamp) -> Plan {
        let finalizers = cidr.metadata.finalizers.clone().unwrap_or_default();
        let has_finalizer = finalizers.iter().any(|f| f == FINALIZER);
        let set_finalizers = |finalizers: Vec<String>| {
            Action::merge_if_unchanged(&**cidr, json!({"metadata": {"finalizers": finalizers}}))
        };
        let Some(since) = &cidr.metadata.deletion_timestamp else {
            let mut with_finalizer = finalizers;
            with_finalizer.push(FINALIZER.to_owned());
            return Plan::new()
                .push_optional((!has_finalizer).then(|| set_finalizers(with_finalizer)))
                .push_optional(mark_ready(cidr, now));
        };

        if !has_finalizer {
            return Plan::new();
        }

        if *in_use {
            let message = "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new \
                ServiceCIDR";
            return Plan::new().push_optional(set_ready_condition(
                cidr,
                "False",
                "Terminating",
                message,
                now,
            ));
        }

        let elapsed = Duration::try_from(now.duration_since(since.0)).unwrap_or_default();
        if elapsed < DELETION_GRACE_PERIOD {
            return Plan::new().requeue_after(DELETION_GRACE_PERIOD - elapsed);
        }

        Plan::new()
            .push(set_finalizers(finalizers.into_iter().filter(|f| f != FINALIZER).collect()))
    }
}

fn terminating_cidrs(cache: &Cache) -> Vec<Key> {
    let service_cidrs = cache.list::<ServiceCIDR>();
    let terminating =
        service_cidrs.iter().filter(|cidr| cidr.metadata.deletion_timestamp.is_some());
    terminating.map(|cidr| Key::from_meta(&cidr.metadata)).collect()
}

fn mark_ready(cidr: &ServiceCIDR, now: Timestamp) -> Option<Action> {
    let is_default = cidr.metadata.name.as_deref() == Some(DEFAULT_SERVICE_CIDR);
    let subject =
        if is_default { "Kubernetes default Service CIDR" } else { "Kubernetes Service CIDR" };
    set_ready_condition(cidr, "True", "", &format!("{subject} is ready"), now)
}

/// Sets the `Ready` condition, unless it already has this status.
fn set_ready_condition(
    cidr: &ServiceCIDR,
    status: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> Option<Action> {
    let mut conditions =
        cidr.status.as_ref().and_then(|s| s.conditions.clone()).unwrap_or_default();
    let existing = conditions.iter().find(|c| c.type_ == READY);
    if existing.is_some_and(|c| c.status == status) {
        return None;
    }

    conditions.retain(|c| c.type_ != READY);
    conditions.push(Condition {
        type_: READY.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        last_transition_time: Time(now),
        observed_generation: None,
    });

    Some(Action::status(cidr, json!({"conditions": conditions})))
}

fn parsed_cidrs(cidr: &ServiceCIDR) -> impl Iterator<Item = IpNet> {
    let texts = cidr.spec.iter().flat_map(|spec| spec.cidrs.iter().flatten());
    texts.filter_map(|text| text.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cidr(more: serde_json::Value) -> Arc<ServiceCIDR> {
        let mut service_cidrs =
            json!({"metadata": {"name": "more"}, "spec": {"cidrs": ["10.1.0.0/24"]}});
        for (key, value) in more.as_object().into_iter().flatten() {
            service_cidrs[key] = value.clone();
        }
        Arc::new(client::json::from_value(service_cidrs).unwrap())
    }

    fn plan(cidr: &Arc<ServiceCIDR>, in_use: bool) -> String {
        let now = "2026-11-24T12:00:00Z".parse().unwrap();
        format!(
            "{:?}",
            ServiceCidrController::reconcile(&ServiceCidrState { cidr: cidr.clone(), in_use }, now)
        )
    }

    #[test]
    fn new_service_cidr_gets_finalizer_and_ready() {
        let new = plan(&cidr(json!({})), false);
        assert!(
            new.contains(FINALIZER) && new.contains("Kubernetes Service CIDR is ready"),
            "{new}"
        );

        let there = cidr(json!({
            "metadata": {"name": "more", "finalizers": [FINALIZER]},
            "status": {"conditions": [{"type": "Ready", "status": "True", "reason": "", "message": "",
                "lastTransitionTime": "2026-11-24T11:00:00Z"}]},
        }));
        assert_eq!(plan(&there, false), format!("{:?}", Plan::new()));
    }

    #[test]
    fn deletion_waits_for_addresses_and_grace_period() {
        let deleted_at = |since: &str| {
            cidr(
                json!({"metadata": {"name": "more", "finalizers": [FINALIZER], "deletionTimestamp": since}}),
            )
        };
        assert!(plan(&deleted_at("2026-11-24T11:00:00Z"), true).contains("Terminating"));

        let elapsed = plan(&deleted_at("2026-11-24T11:00:00Z"), false);
        assert!(elapsed.contains("finalizers") && !elapsed.contains(FINALIZER), "{elapsed}");

        let soon = plan(&deleted_at("2026-11-24T11:59:55Z"), false);
        assert!(soon.contains("5s") && !soon.contains("finalizers"), "{soon}");
    }

    #[test]
    fn cidr_contains_works_for_both_families() {
        for (range, ip, with_finalizer) in [
            ("10.1.0.0/24", "10.1.0.255", true),
            ("10.1.0.0/24", "10.1.1.0", false),
            ("0.0.0.0/0", "10.1.1.0", true),
            ("fd00::/64", "fd00::1", true),
            ("fd00::/64", "fd00:0:0:1::1", false),
            ("::/0", "fd00::1", true),
            ("10.1.0.0/24", "fd00::1", false),
        ] {
            let service_cidr = cidr(json!({"spec": {"cidrs": [range]}}));
            let ip: IpAddr = ip.parse().unwrap();
            let covered = parsed_cidrs(&service_cidr).any(|cidr| cidr.contains(&ip));
            assert_eq!(covered, with_finalizer, "{range} {ip}");
        }
    }
}

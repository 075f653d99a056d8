//! The cards of nodes, namespaces and quotas: what they offer, and how much of it is taken.

use maud::{Markup, html};

use crate::cluster::reflector::Snapshot;
use crate::cluster::usage::{Bounds, Usage};
use crate::frame::Frame;
use crate::object::{Object, quantity};
use crate::pages::chart::{Metric, bar};
use crate::pages::facts::{Facts, MAX_ENTRIES, items, join, lines, plain};
use crate::pages::overview::resource_tile;
use crate::widgets::table_card;

const NAMESPACE_TILES: [&str; 4] =
    ["pods", "deployments.apps", "statefulsets.apps", "persistentvolumeclaims"];

/// Renders what the pods of a node have requested of it.
pub(super) fn allocation(node: &Object, pods: &Snapshot) -> Markup {
    let has_exited =
        |pod: &&Object| ["Succeeded", "Failed"].contains(&pod.value["status"]["phase"].text());
    let bounds: Vec<Bounds> = pods.iter().filter(|pod| !has_exited(pod)).map(Bounds::of).collect();
    let requests: Usage = bounds.iter().map(|bounds| bounds.request).sum();
    let limits: Usage = bounds.iter().map(|bounds| bounds.limit).sum();
    let allocatable = &node.value["status"]["allocatable"];

    let rows = html! {
        @for metric in Metric::ALL {
            @let total = metric.of(Usage::parse(allocatable));
            tr.(metric.title().to_lowercase()) {
                td { strong { (metric.title()) } }
                td { (share(&metric.format(metric.of(requests)), metric.of(requests), total)) }
                td { (metric.format(metric.of(limits))) }
                td { (metric.format(total)) }
            }
        }
        tr {
            td { strong { "Pods" } }
            @let count = bounds.len();
            td { (share(&count.to_string(), count as f64, quantity(&allocatable["pods"]))) }
            td.muted { "–" }
            td { (plain(&allocatable["pods"])) }
        }
    };
    html! {
        @if pods.is_synced {
            (table_card("Allocation", &["Resource", "Requested", "Limits", "Allocatable"], &rows))
        }
    }
}

fn share(text: &str, used: f64, total: f64) -> Markup {
    html! {
        span.meter {
            span { (text) } (bar(used, 0.0, total))
            @if total > 0.0 { span.muted { (format!("{:.0}%", 100.0 * used / total)) } }
        }
    }
}

pub(super) fn node_settings(node: &Object) -> Markup {
    let taints = items(&node.value["spec"]["taints"]).iter().map(|taint| {
        format!(
            "{}:{}",
            join([plain(&taint["key"]), plain(&taint["value"])], "="),
            plain(&taint["effect"])
        )
    });

    let others = node.value["status"]["allocatable"].members().filter(|(name, amount)| {
        !["cpu", "memory", "pods", "ephemeral-storage"].contains(name) && quantity(amount) > 0.0
    });

    Facts::default()
        .with("Taints", lines(taints))
        .fields(
            &node.value,
            &[("Pod CIDRs", "spec.podCIDRs"), ("Architecture", "status.nodeInfo.architecture")],
        )
        .with(
            "Also offers",
            lines(others.map(|(name, amount)| format!("{} {name}", plain(amount)))),
        )
        .card("Scheduling")
}

pub(super) fn namespace(frame: &mut Frame, namespace: &Object) -> Markup {
    let quotas = frame.list_complete("resourcequotas", &namespace.name);
    let ranges = frame.list_complete("limitranges", &namespace.name);

    html! {
        div.tiles {
            @for id in NAMESPACE_TILES {
                (resource_tile(frame, id, &namespace.name).unwrap_or_default())
            }
        }
        @for object in quotas.iter().take(MAX_ENTRIES) { (quota(object)) }
        @for object in ranges.iter().take(MAX_ENTRIES) { (limit_range(object)) }
    }
}

pub(super) fn quota(quota: &Object) -> Markup {
    let status = &quota.value["status"];
    let rows = html! {
        @for (resource, hard) in status["hard"].members().take(MAX_ENTRIES) {
            @let used = &status["used"][resource];
            tr {
                td { strong { (resource) } }
                td { (share(&plain(used), quantity(used), quantity(hard))) }
                td { (plain(hard)) }
            }
        }
    };
    table_card(&format!("Quota {}", quota.name), &["Resource", "Used", "Limit"], &rows)
}

pub(super) fn limit_range(range: &Object) -> Markup {
    let rows = html! {
        @for limit in items(&range.value["spec"]["limits"]) {
            tr {
                @for field in ["type", "defaultRequest", "default", "min", "max"] {
                    td { (plain(&limit[field])) }
                }
            }
        }
    };
    let headings = ["Type", "Default request", "Default limit", "Minimum", "Maximum"];
    table_card(&format!("Limit range {}", range.name), &headings, &rows)
}

//! The cards of nodes, namespaces and quotas: what they offer, and how much of it is taken.

use k8s_openapi::api::core::v1::{LimitRange, Node, ResourceQuota};
use maud::{Markup, html};

use crate::cluster::snapshot::Snapshot;
use crate::cluster::usage::{Bounds, Usage};
use crate::frame::Frame;
use crate::object::{Amounts as _, Items as _, Object, quantity};
use crate::pages::chart::{Metric, bar};
use crate::pages::facts::{Facts, MAX_ENTRIES, join, lines, plain, shown};
use crate::pages::overview::resource_tile;
use crate::widgets::table_card;

const NAMESPACE_TILES: [&str; 4] =
    ["pods", "deployments.apps", "statefulsets.apps", "persistentvolumeclaims"];

/// Renders what the pods of a node have requested of it.
pub(super) fn allocation(node: &Node, pods: &Snapshot) -> Markup {
    let bounds: Vec<Bounds> =
        pods.iter().filter(|pod| !pod.has_terminated()).map(Bounds::of).collect();
    let requests: Usage = bounds.iter().map(|bounds| bounds.request).sum();
    let limits: Usage = bounds.iter().map(|bounds| bounds.limit).sum();
    let allocatable = node.status.as_ref().and_then(|status| status.allocatable.clone());

    let rows = html! {
        @for metric in Metric::ALL {
            @let total = metric.of(Usage::of(&allocatable));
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
            td { (share(&count.to_string(), count as f64, allocatable.amount("pods"))) }
            td.muted { "–" }
            td { (allocatable.amount("pods")) }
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

pub(super) fn node_settings(node: &Node) -> Markup {
    let spec = node.spec.clone().unwrap_or_default();
    let status = node.status.as_ref();

    let taints = spec.taints.items().iter().map(|taint| {
        format!("{}:{}", join([plain(&taint.key), plain(&taint.value)], "="), taint.effect)
    });
    let allocatable = status.into_iter().flat_map(|status| &status.allocatable).flatten();
    let others = allocatable.filter(|(name, amount)| {
        !["cpu", "memory", "pods", "ephemeral-storage"].contains(&name.as_str())
            && quantity(amount) > 0.0
    });
    let system = status.and_then(|status| status.node_info.as_ref());

    Facts::default()
        .with("Taints", lines(taints))
        .field("Pod CIDRs", &spec.pod_cidrs)
        .field("Architecture", &system.map(|system| &system.architecture))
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
        @for (object, fields) in quotas.typed().take(MAX_ENTRIES) { (quota(&object.name, fields)) }
        @for (object, fields) in ranges.typed().take(MAX_ENTRIES) { (limit_range(&object.name, fields)) }
    }
}

pub(super) fn quota(name: &str, quota: &ResourceQuota) -> Markup {
    let status = quota.status.clone().unwrap_or_default();
    let rows = html! {
        @for (resource, hard) in status.hard.iter().flatten().take(MAX_ENTRIES) {
            @let used = status.used.as_ref().and_then(|used| used.get(resource));
            tr {
                td { strong { (resource) } }
                td { (share(&plain(&used), status.used.amount(resource), quantity(hard))) }
                td { (hard.0) }
            }
        }
    };
    table_card(&format!("Quota {name}"), &["Resource", "Used", "Limit"], &rows)
}

pub(super) fn limit_range(name: &str, range: &LimitRange) -> Markup {
    let rows = html! {
        @for limit in range.spec.iter().flat_map(|spec| shown(&spec.limits)) {
            tr {
                td { (limit.type_) }
                @for amounts in [&limit.default_request, &limit.default, &limit.min, &limit.max] {
                    td { (plain(amounts)) }
                }
            }
        }
    };
    let headings = ["Type", "Default request", "Default limit", "Minimum", "Maximum"];
    table_card(&format!("Limit range {name}"), &headings, &rows)
}

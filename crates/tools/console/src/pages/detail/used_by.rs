//! The "Used by" card: the objects that name an object, or select its pods.

use component_helpers::label_selector::matches;
use maud::{Markup, html};

use crate::frame::Frame;
use crate::object::Object;
use crate::pages::facts::join;
use crate::pages::link_by_kind;
use crate::references::references;
use crate::widgets::{card, health_icon, overflow_note};

const MAX_USERS: usize = 20;

const WORKLOADS: &[&str] = &[
    "deployments.apps",
    "statefulsets.apps",
    "daemonsets.apps",
    "cronjobs.batch",
    "jobs.batch",
    "pods",
];
const INGRESSES: &str = "ingresses.networking.k8s.io";
const GATEWAYS: &str = "gateways.gateway.networking.k8s.io";
const ROUTES: &[&str] = &[
    "httproutes.gateway.networking.k8s.io",
    "grpcroutes.gateway.networking.k8s.io",
    "tlsroutes.gateway.networking.k8s.io",
    "tcproutes.gateway.networking.k8s.io",
    "udproutes.gateway.networking.k8s.io",
];
const BINDINGS: &[&str] =
    &["rolebindings.rbac.authorization.k8s.io", "clusterrolebindings.rbac.authorization.k8s.io"];
const SELECTORS: &[&str] =
    &["services", "networkpolicies.networking.k8s.io", "poddisruptionbudgets.policy"];

/// Returns the resources whose objects may use one of this kind.
fn candidates(kind: &str) -> Vec<&'static str> {
    let groups: &[&[&str]] = match kind {
        "ConfigMap" | "PersistentVolumeClaim" => &[WORKLOADS],
        "Secret" => &[WORKLOADS, &[INGRESSES, GATEWAYS, "serviceaccounts"]],
        "ServiceAccount" => &[WORKLOADS, BINDINGS],
        "Service" => &[&[INGRESSES, "statefulsets.apps"], ROUTES],
        "Gateway" => &[ROUTES],
        "GatewayClass" => &[&[GATEWAYS]],
        "IngressClass" => &[&[INGRESSES]],
        "Role" | "ClusterRole" => &[BINDINGS],
        "PersistentVolume" | "StorageClass" => &[&["persistentvolumeclaims"]],
        "Deployment" | "StatefulSet" => &[SELECTORS, &["horizontalpodautoscalers.autoscaling"]],
        "Pod" | "DaemonSet" | "ReplicaSet" | "Job" | "CronJob" => &[SELECTORS],
        _ => &[],
    };
    groups.concat()
}

pub(super) fn render(frame: &mut Frame, object: &Object) -> Markup {
    // Routes usually attach to a Gateway from other namespaces.
    let is_shared = object.kind() == "Gateway" && frame.cluster.can_list_all_namespaces;
    let namespace = if is_shared { "" } else { &object.namespace };

    let mut resources = candidates(object.kind());
    resources.retain(|id| frame.catalog.get(id).is_some());
    if resources.is_empty() {
        return html! {};
    }

    let lists: Vec<_> = resources.iter().map(|id| frame.list_complete(id, namespace)).collect();
    let users: Vec<(&Object, String)> = lists
        .iter()
        .flat_map(|list| list.iter())
        .map(|user| (user, purposes(user, object)))
        .filter(|(_, purposes)| !purposes.is_empty())
        .collect();
    if users.is_empty() && object.pod_spec().is_some() {
        return html! {};
    }

    let unreadable = resources.iter().zip(&lists).filter(|(_, list)| list.error.is_some());
    let unreadable = join(
        unreadable.flat_map(|(id, _)| frame.catalog.get(id)).map(|resource| resource.title()),
        ", ",
    );

    card(
        "Used by",
        &html! {
            @for (user, purposes) in users.iter().take(MAX_USERS) {
                div.row {
                    span.grow {
                        (link_by_kind(frame, user.kind(), &user.namespace, &user.name))
                        small.muted {
                            (purposes)
                            @if user.namespace != object.namespace && !user.namespace.is_empty() {
                                " · in " (user.namespace)
                            }
                        }
                    }
                    @if user.status.is_some() { (health_icon(user.health())) }
                }
            }
            (overflow_note(users.len(), MAX_USERS))
            @if !unreadable.is_empty() { p.note { "Not checked: " (unreadable) "." } }
            @else if lists.iter().any(|list| !list.is_synced) { p.note { "Loading…" } }
            @else if users.is_empty() { p.note { "No object of a built-in kind refers to it." } }
        },
    )
}

/// Says what `user` uses `object` for. Empty if it does not.
fn purposes(user: &Object, object: &Object) -> String {
    // A workload stands for its pods, except that each pod of a StatefulSet has its own claim.
    let is_generated = user.controller_uid().is_some() && ["Pod", "Job"].contains(&user.kind());
    if is_generated && object.kind() != "PersistentVolumeClaim" {
        return String::new();
    }

    if object.pod_spec().is_some()
        && user.pod_selector().is_some_and(|selector| matches(&selector, object.pod_labels()))
    {
        return if object.kind() == "Pod" { "selects it" } else { "selects its pods" }.to_owned();
    }

    let named = references(user).into_iter().filter(|reference| reference.is(object));
    let mut purposes: Vec<&str> = named.map(|reference| reference.purpose).collect();
    purposes.dedup();
    purposes.join(", ")
}

//! Rows of the small groups: policy, events, scheduling, coordination, node, flow control.

use super::{Generation, NameRule, RW, Row};
use crate::conversion::events;
use crate::defaults::kinds;
use crate::{printers, validation};

pub(super) const EVENTS: &[Row] = &[Row::namespaced(("events.k8s.io", "v1"), "Event", "events")
    .short(&["ev"])
    // Selected where they are stored: as Events of the core group.
    .selectable(&[
        ("reason", ""),
        ("regarding.apiVersion", "involvedObject.apiVersion"),
        ("regarding.fieldPath", "involvedObject.fieldPath"),
        ("regarding.kind", "involvedObject.kind"),
        ("regarding.name", "involvedObject.name"),
        ("regarding.namespace", "involvedObject.namespace"),
        ("regarding.resourceVersion", "involvedObject.resourceVersion"),
        ("regarding.uid", "involvedObject.uid"),
        ("reportingController", "reportingComponent"),
        ("type", ""),
    ])
    .columns(
        "Last Seen, Type, Reason, Object, Subobject*, Source*, Message, First Seen*, Count*, Name*",
        printers::core::event,
    )
    .rules(validation::events::new_event)
    .create_on_update()
    .stored_as(("", "v1"), events::event_to_core, events::event_from_core)];

pub(super) const ROWS: &[Row] =
    &[Row::namespaced(("policy", "v1"), "PodDisruptionBudget", "poddisruptionbudgets")
        .short(&["pdb"])
        .names(NameRule::PathSegment)
        .sub(&[("status", "PodDisruptionBudget", RW)])
        .status()
        .generation(Generation::Spec)
        .columns(
            "Name, Min Available, Max Unavailable, Allowed Disruptions:integer, Age",
            printers::other_groups::disruption_budget,
        )
        .rules(validation::other_groups::disruption_budget)
        .status_rules(validation::other_groups::disruption_status)
        .update_needs_version()];

pub(super) const SCHEDULING: &[Row] =
    &[Row::cluster(("scheduling.k8s.io", "v1"), "PriorityClass", "priorityclasses")
        .short(&["pc"])
        .generation(Generation::Spec)
        .columns(
            "Name, Value:integer, Global-Default:boolean, Age, PreemptionPolicy",
            printers::other_groups::priority_class,
        )
        .rules(validation::other_groups::priority_class)
        .defaults(kinds::priority_class)];

pub(super) const COORDINATION: &[Row] =
    &[Row::namespaced(("coordination.k8s.io", "v1"), "Lease", "leases")
        .columns("Name, Holder, Age", printers::other_groups::lease)
        .rules(validation::core::lease)
        .create_on_update()
        .update_needs_version()];

pub(super) const NODE: &[Row] =
    &[Row::cluster(("node.k8s.io", "v1"), "RuntimeClass", "runtimeclasses")
        .create_on_update()
        .update_needs_version()
        .columns("Name, Handler, Age", printers::other_groups::runtime_class)
        .rules(validation::other_groups::runtime_class)
        .warnings(crate::warnings::runtime_class)];

pub(super) const FLOWCONTROL: &[Row] = &[
    Row::cluster(("flowcontrol.apiserver.k8s.io", "v1"), "FlowSchema", "flowschemas")
        .sub(&[("status", "FlowSchema", RW)])
        .status()
        .generation(Generation::Spec)
        .columns(
            "Name, PriorityLevel, MatchingPrecedence, DistinguisherMethod, Age, MissingPL",
            printers::other_groups::flow_schema,
        )
        .rules(validation::flowcontrol::schema)
        .status_rules(validation::flowcontrol::status)
        .defaults(kinds::flow_schema),
    Row::cluster(
        ("flowcontrol.apiserver.k8s.io", "v1"),
        "PriorityLevelConfiguration",
        "prioritylevelconfigurations",
    )
    .sub(&[("status", "PriorityLevelConfiguration", RW)])
    .status()
    .generation(Generation::Spec)
    .columns(
        "Name, Type, NominalConcurrencyShares, Queues, HandSize, QueueLengthLimit, Age",
        printers::other_groups::priority_level,
    )
    .rules(validation::flowcontrol::level)
    .status_rules(validation::flowcontrol::status)
    .defaults(kinds::priority_level),
];

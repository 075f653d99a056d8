//! Rows of the small groups: policy, events, scheduling, coordination, node, flow control.

use super::{Generation, NameRule, RW, Row, convert};
use crate::columns;
use crate::defaults::kinds;
use crate::rules;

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
        columns::core::event,
    )
    .rules(rules::event::new_event)
    .create_on_update()
    .stored_as(("", "v1"), convert::event_to_core, convert::event_from_core)];

pub(super) const ROWS: &[Row] =
    &[Row::namespaced(("policy", "v1"), "PodDisruptionBudget", "poddisruptionbudgets")
        .short(&["pdb"])
        .names(NameRule::PathSegment)
        .sub(&[("status", "PodDisruptionBudget", RW)])
        .status()
        .generation(Generation::Spec)
        .columns(
            "Name, Min Available, Max Unavailable, Allowed Disruptions:integer, Age",
            columns::groups::disruption_budget,
        )
        .rules(rules::groups::disruption_budget)
        .status_rules(rules::groups::disruption_status)
        .update_needs_version()];

pub(super) const SCHEDULING: &[Row] =
    &[Row::cluster(("scheduling.k8s.io", "v1"), "PriorityClass", "priorityclasses")
        .short(&["pc"])
        .generation(Generation::Spec)
        .columns(
            "Name, Value:integer, Global-Default:boolean, Age, PreemptionPolicy",
            columns::groups::priority_class,
        )
        .rules(rules::groups::priority_class)
        .defaults(kinds::priority_class)];

pub(super) const COORDINATION: &[Row] =
    &[Row::namespaced(("coordination.k8s.io", "v1"), "Lease", "leases")
        .columns("Name, Holder, Age", columns::groups::lease)
        .rules(rules::core::lease)
        .create_on_update()
        .update_needs_version()];

pub(super) const NODE: &[Row] =
    &[Row::cluster(("node.k8s.io", "v1"), "RuntimeClass", "runtimeclasses")
        .create_on_update()
        .update_needs_version()
        .columns("Name, Handler, Age", columns::groups::runtime_class)
        .rules(rules::groups::runtime_class)
        .warnings(rules::warnings::runtime_class)];

pub(super) const FLOWCONTROL: &[Row] = &[
    Row::cluster(("flowcontrol.apiserver.k8s.io", "v1"), "FlowSchema", "flowschemas")
        .sub(&[("status", "FlowSchema", RW)])
        .status()
        .generation(Generation::Spec)
        .columns(
            "Name, PriorityLevel, MatchingPrecedence, DistinguisherMethod, Age, MissingPL",
            columns::groups::flow_schema,
        )
        .rules(rules::flow::schema)
        .status_rules(rules::flow::status)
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
        columns::groups::priority_level,
    )
    .rules(rules::flow::level)
    .status_rules(rules::flow::status)
    .defaults(kinds::priority_level),
];

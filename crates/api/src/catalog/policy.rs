//! Resource definitions for the `policy`, `events`, `scheduling`, `coordination`, `node` and
//! `flowcontrol` groups.

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::conversion::events;
use crate::defaults::kinds;
use crate::resource::{Generation, NameRule};
use crate::{printers, validation};

pub(super) const EVENTS: &[ResourceDef] = &[ResourceDef::namespaced(
    ("events.k8s.io", "v1"),
    "Event",
    "events",
)
.short_names(&["ev"])
// Field selectors run against the stored object, which is a core Event.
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
    printers::core::print_event,
)
.validator(validation::events::validate_events_v1_event)
.create_on_update()
.stored_as(("", "v1"), events::event_to_core, events::event_from_core)];

pub(super) const RESOURCES: &[ResourceDef] =
    &[ResourceDef::namespaced(("policy", "v1"), "PodDisruptionBudget", "poddisruptionbudgets")
        .short_names(&["pdb"])
        .name_rule(NameRule::PathSegment)
        .subresources(&[("status", "PodDisruptionBudget", READ_WRITE_VERBS)])
        .with_status()
        .generation(Generation::Spec)
        .columns(
            "Name, Min Available, Max Unavailable, Allowed Disruptions:integer, Age",
            printers::other_groups::print_pdb,
        )
        .validator(validation::other_groups::validate_pdb)
        .status_validator(validation::other_groups::validate_pdb_status)
        .update_requires_resource_version()];

pub(super) const SCHEDULING: &[ResourceDef] =
    &[ResourceDef::cluster(("scheduling.k8s.io", "v1"), "PriorityClass", "priorityclasses")
        .short_names(&["pc"])
        .generation(Generation::Spec)
        .columns(
            "Name, Value:integer, Global-Default:boolean, Age, PreemptionPolicy",
            printers::other_groups::print_priority_class,
        )
        .validator(validation::other_groups::validate_priority_class)
        .defaults(kinds::default_priority_class)];

pub(super) const COORDINATION: &[ResourceDef] =
    &[ResourceDef::namespaced(("coordination.k8s.io", "v1"), "Lease", "leases")
        .columns("Name, Holder, Age", printers::other_groups::print_lease)
        .validator(validation::core::validate_lease)
        .create_on_update()
        .update_requires_resource_version()];

pub(super) const NODE: &[ResourceDef] =
    &[ResourceDef::cluster(("node.k8s.io", "v1"), "RuntimeClass", "runtimeclasses")
        .create_on_update()
        .update_requires_resource_version()
        .columns("Name, Handler, Age", printers::other_groups::print_runtime_class)
        .validator(validation::other_groups::validate_runtime_class)
        .warnings(crate::warnings::runtime_class_warnings)];

pub(super) const FLOWCONTROL: &[ResourceDef] = &[
    ResourceDef::cluster(("flowcontrol.apiserver.k8s.io", "v1"), "FlowSchema", "flowschemas")
        .subresources(&[("status", "FlowSchema", READ_WRITE_VERBS)])
        .with_status()
        .generation(Generation::Spec)
        .columns(
            "Name, PriorityLevel, MatchingPrecedence, DistinguisherMethod, Age, MissingPL",
            printers::other_groups::print_flow_schema,
        )
        .validator(validation::flowcontrol::validate_flow_schema)
        .status_validator(validation::flowcontrol::validate_flow_control_status)
        .defaults(kinds::default_flow_schema),
    ResourceDef::cluster(
        ("flowcontrol.apiserver.k8s.io", "v1"),
        "PriorityLevelConfiguration",
        "prioritylevelconfigurations",
    )
    .subresources(&[("status", "PriorityLevelConfiguration", READ_WRITE_VERBS)])
    .with_status()
    .generation(Generation::Spec)
    .columns(
        "Name, Type, NominalConcurrencyShares, Queues, HandSize, QueueLengthLimit, Age",
        printers::other_groups::print_priority_level,
    )
    .validator(validation::flowcontrol::validate_priority_level)
    .status_validator(validation::flowcontrol::validate_flow_control_status)
    .defaults(kinds::default_priority_level),
];

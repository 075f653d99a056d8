//! Resource definitions for the `events.k8s.io` group.

use super::ResourceDef;
use crate::conversion::events;
use crate::{printers, strategy, validation};

pub(super) const RESOURCES: &[ResourceDef] = &[ResourceDef::namespaced(
    ("events.k8s.io", "v1"),
    "Event",
    "events",
)
.strategy(strategy::event::STRATEGY)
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

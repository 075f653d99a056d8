//! Resource definitions for the `apps` group.

use apimachinery::Subresource;

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::defaults::kinds;
use crate::resource::{Generation, NameRule};
use crate::{printers, strategy, validation};

pub(super) const RESOURCES: &[ResourceDef] = &[
    ResourceDef::namespaced(("apps", "v1"), "ControllerRevision", "controllerrevisions")
        .columns("Name, Controller, Revision, Age", printers::workloads::print_controller_revision)
        .validator(validation::apps::validate_controller_revision),
    ResourceDef::namespaced(("apps", "v1"), "DaemonSet", "daemonsets")
        .strategy(strategy::daemon_set::STRATEGY)
        .short_names(&["ds"])
        .categories(&["all"])
        .subresources(&[(Subresource::Status, "DaemonSet", READ_WRITE_VERBS)])
        .with_status()
        .generation(Generation::Spec)
        .columns(
            "Name, Desired:integer, Current:integer, Ready:integer, Up-to-date:integer, \
             Available:integer, Node Selector, Age, Containers*, Images*, Selector*",
            printers::workloads::print_daemon_set,
        )
        .validator(validation::apps::validate_daemon_set)
        .status_validator(validation::apps::validate_daemon_set_status)
        .warnings(crate::warnings::daemon_set_warnings)
        .defaults(kinds::default_daemon_set),
    ResourceDef::namespaced(("apps", "v1"), "Deployment", "deployments")
        .strategy(strategy::deployment::STRATEGY)
        .short_names(&["deploy"])
        .categories(&["all"])
        .subresources(&[
            (Subresource::Scale, "autoscaling/v1/Scale", READ_WRITE_VERBS),
            (Subresource::Status, "Deployment", READ_WRITE_VERBS),
        ])
        .with_status()
        .scale(".spec.replicas", ".status.replicas", ".spec.selector")
        .generation(Generation::SpecAndAnnotations)
        .columns(
            "Name, Ready, Up-to-date, Available, Age, Containers*, Images*, Selector*",
            printers::workloads::print_deployment,
        )
        .validator(validation::apps::validate_deployment)
        .status_validator(validation::apps::validate_replica_status)
        .warnings(crate::warnings::named_workload_warnings)
        .defaults(kinds::default_deployment),
    ResourceDef::namespaced(("apps", "v1"), "ReplicaSet", "replicasets")
        .short_names(&["rs"])
        .categories(&["all"])
        .subresources(&[
            (Subresource::Scale, "autoscaling/v1/Scale", READ_WRITE_VERBS),
            (Subresource::Status, "ReplicaSet", READ_WRITE_VERBS),
        ])
        .with_status()
        .scale(".spec.replicas", ".status.replicas", ".spec.selector")
        .generation(Generation::Spec)
        .columns(
            "Name, Desired:integer, Current:integer, Ready:integer, Age, Containers*, Images*, \
             Selector*",
            printers::workloads::print_replica_set,
        )
        .validator(validation::apps::validate_replica_set)
        .status_validator(validation::apps::validate_replica_status)
        .warnings(crate::warnings::named_workload_warnings)
        .defaults(kinds::default_replica_set),
    ResourceDef::namespaced(("apps", "v1"), "StatefulSet", "statefulsets")
        .short_names(&["sts"])
        .name_rule(NameRule::Label)
        .categories(&["all"])
        .subresources(&[
            (Subresource::Scale, "autoscaling/v1/Scale", READ_WRITE_VERBS),
            (Subresource::Status, "StatefulSet", READ_WRITE_VERBS),
        ])
        .with_status()
        .scale(".spec.replicas", ".status.replicas", ".spec.selector")
        .generation(Generation::Spec)
        .columns("Name, Ready, Age, Containers*, Images*", printers::workloads::print_stateful_set)
        .validator(validation::apps::validate_stateful_set)
        .status_validator(validation::apps::validate_stateful_set_status)
        .warnings(crate::warnings::stateful_set_warnings)
        .defaults(kinds::default_stateful_set),
];

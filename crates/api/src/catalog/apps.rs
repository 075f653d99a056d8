//! Rows of apps.

use super::{Generation, RW, Row};
use crate::defaults::kinds;
use crate::strategy::kinds as strategy;
use crate::{printers, validation};

pub(super) const ROWS: &[Row] = &[
    Row::namespaced(("apps", "v1"), "ControllerRevision", "controllerrevisions")
        .columns("Name, Controller, Revision, Age", printers::workloads::controller_revision)
        .rules(validation::apps::controller_revision),
    Row::namespaced(("apps", "v1"), "DaemonSet", "daemonsets")
        .short(&["ds"])
        .categories(&["all"])
        .sub(&[("status", "DaemonSet", RW)])
        .status()
        .generation(Generation::Spec)
        .columns("Name, Desired:integer, Current:integer, Ready:integer, Up-to-date:integer, Available:integer, Node Selector, Age, Containers*, Images*, Selector*", printers::workloads::daemon_set)
        .rules(validation::apps::daemon_set)
        .status_rules(validation::apps::daemon_counts)
        .warnings(crate::warnings::template)
        .on_create(strategy::daemon_set_create)
        .on_update(strategy::daemon_set_update)
        .defaults(kinds::daemon_set),
    Row::namespaced(("apps", "v1"), "Deployment", "deployments")
        .short(&["deploy"])
        .categories(&["all"])
        .sub(&[("scale", "autoscaling/v1/Scale", RW), ("status", "Deployment", RW)])
        .status()
        .scale(".spec.replicas", ".status.replicas", ".spec.selector")
        .generation(Generation::SpecAndAnnotations)
        .columns("Name, Ready, Up-to-date, Available, Age, Containers*, Images*, Selector*", printers::workloads::deployment)
        .rules(validation::apps::deployment)
        .status_rules(validation::apps::replica_counts)
        .warnings(crate::warnings::naming_template)
        .defaults(kinds::deployment),
    Row::namespaced(("apps", "v1"), "ReplicaSet", "replicasets")
        .short(&["rs"])
        .categories(&["all"])
        .sub(&[("scale", "autoscaling/v1/Scale", RW), ("status", "ReplicaSet", RW)])
        .status()
        .scale(".spec.replicas", ".status.replicas", ".spec.selector")
        .generation(Generation::Spec)
        .columns("Name, Desired:integer, Current:integer, Ready:integer, Age, Containers*, Images*, Selector*", printers::workloads::replica_set)
        .rules(validation::apps::replica_set)
        .status_rules(validation::apps::replica_counts)
        .warnings(crate::warnings::naming_template)
        .defaults(kinds::replica_set),
    Row::namespaced(("apps", "v1"), "StatefulSet", "statefulsets")
        .short(&["sts"])
        .categories(&["all"])
        .sub(&[("scale", "autoscaling/v1/Scale", RW), ("status", "StatefulSet", RW)])
        .status()
        .scale(".spec.replicas", ".status.replicas", ".spec.selector")
        .generation(Generation::Spec)
        .columns("Name, Ready, Age, Containers*, Images*", printers::workloads::stateful_set)
        .rules(validation::apps::stateful_set)
        .status_rules(validation::apps::stateful_counts)
        .warnings(crate::warnings::stateful_set)
        .defaults(kinds::stateful_set),
];

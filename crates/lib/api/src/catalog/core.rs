//! Resource definitions for the core (`v1`) group.

use apimachinery::Subresource;

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::defaults::kinds;
use crate::resource::{Backend, Generation, NameRule, Strategy};
use crate::{printers, strategy, validation};

pub(super) const RESOURCES: &[ResourceDef] = &[
    ResourceDef::namespaced(("", "v1"), "Binding", "bindings").create_only(Backend::Binding),
    ResourceDef::cluster(("", "v1"), "ComponentStatus", "componentstatuses")
        .backend(Backend::ComponentStatus)
        .short_names(&["cs"])
        .verbs(&["get", "list"])
        .columns("Name, Status, Message, Error", printers::core::print_component_status)
        .deprecated("v1 ComponentStatus is deprecated in v1.19+"),
    ResourceDef::namespaced(("", "v1"), "ConfigMap", "configmaps")
        .short_names(&["cm"])
        .columns("Name, Data, Age", printers::core::print_config_map)
        .validator(validation::core::validate_config_map),
    ResourceDef::namespaced(("", "v1"), "Endpoints", "endpoints")
        .short_names(&["ep"])
        .storage_prefix("services/endpoints")
        .columns("Name, Endpoints, Age", printers::core::print_endpoints)
        .validator(validation::core::validate_endpoints)
        .warnings(crate::warnings::endpoints_warnings)
        .create_on_update()
        .deprecated("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice")
        .defaults(kinds::default_endpoints),
    ResourceDef::namespaced(("", "v1"), "Event", "events")
        .strategy(strategy::event::STRATEGY)
        .short_names(&["ev"])
        .name_rule(NameRule::PathSegment)
        .selectable(&[
            ("involvedObject.apiVersion", ""),
            ("involvedObject.fieldPath", ""),
            ("involvedObject.kind", ""),
            ("involvedObject.name", ""),
            ("involvedObject.namespace", ""),
            ("involvedObject.resourceVersion", ""),
            ("involvedObject.uid", ""),
            ("reason", ""),
            ("reportingComponent", ""),
            ("source", "source.component|reportingComponent"),
            ("type", ""),
        ])
        .columns(
            "Last Seen, Type, Reason, Object, Subobject*, Source*, Message, First Seen*, Count*, \
             Name*",
            printers::core::print_event,
        )
        .validator(validation::events::validate_core_event)
        .create_on_update(),
    ResourceDef::namespaced(("", "v1"), "LimitRange", "limitranges")
        .strategy(strategy::limit_range::STRATEGY)
        .short_names(&["limits"])
        .validator(validation::core::limit_range::validate_limit_range)
        .create_on_update()
        .defaults(kinds::default_limit_range),
    ResourceDef::cluster(("", "v1"), "Namespace", "namespaces")
        .strategy(strategy::namespace::STRATEGY)
        .short_names(&["ns"])
        .verbs(&["create", "delete", "get", "list", "patch", "update", "watch"])
        .subresources(&[
            (Subresource::Finalize, "Namespace", &["update"]),
            (Subresource::Status, "Namespace", READ_WRITE_VERBS),
        ])
        .with_status()
        .selectable(&[("status.phase", "")])
        .name_rule(NameRule::Label)
        .columns("Name, Status, Age", printers::core::print_namespace)
        .validator(validation::core::validate_namespace)
        .status_validator(validation::core::validate_namespace_status)
        .defaults(kinds::default_namespace),
    ResourceDef::cluster(("", "v1"), "Node", "nodes")
        .short_names(&["no"])
        .subresources(&[
            (
                Subresource::Proxy,
                "NodeProxyOptions",
                &["create", "delete", "get", "patch", "update"],
            ),
            (Subresource::Status, "Node", READ_WRITE_VERBS),
        ])
        .with_status()
        .storage_prefix("minions")
        .selectable(&[("spec.unschedulable", "")])
        .columns(
            "Name, Status, Roles, Age, Version, Internal-IP*, External-IP*, OS-Image*, \
             Kernel-Version*, Container-Runtime*",
            printers::core::print_node,
        )
        .validator(validation::core::validate_node)
        .warnings(crate::warnings::node_warnings)
        .status_validator(validation::core::validate_node_update)
        .keeps_status()
        .defaults(kinds::default_node),
    ResourceDef::namespaced(("", "v1"), "PersistentVolumeClaim", "persistentvolumeclaims")
        .strategy(strategy::persistent_volume_claim::STRATEGY)
        .short_names(&["pvc"])
        .subresources(&[(Subresource::Status, "PersistentVolumeClaim", READ_WRITE_VERBS)])
        .with_status()
        .columns(
            "Name, Status, Volume, Capacity, Access Modes, StorageClass, VolumeAttributesClass, \
             Age, VolumeMode*",
            printers::core::print_persistent_volume_claim,
        )
        .validator(validation::core::validate_pvc)
        .status_validator(validation::core::validate_pvc_status)
        .warnings(crate::warnings::pvc_warnings)
        .defaults(kinds::default_persistent_volume_claim),
    ResourceDef::cluster(("", "v1"), "PersistentVolume", "persistentvolumes")
        .strategy(strategy::persistent_volume::STRATEGY)
        .short_names(&["pv"])
        .subresources(&[(Subresource::Status, "PersistentVolume", READ_WRITE_VERBS)])
        .with_status()
        .columns(
            "Name, Capacity, Access Modes, Reclaim Policy, Status, Claim, StorageClass, \
             VolumeAttributesClass, Reason, Age, VolumeMode*",
            printers::core::print_persistent_volume,
        )
        .validator(validation::core::validate_pv)
        .warnings(crate::warnings::pv_warnings)
        .defaults(kinds::default_persistent_volume),
    ResourceDef::namespaced(("", "v1"), "Pod", "pods")
        .strategy(strategy::pod::STRATEGY)
        .short_names(&["po"])
        .categories(&["all"])
        .subresources(&[
            (Subresource::Attach, "PodAttachOptions", &["create", "get"]),
            (Subresource::Binding, "Binding", &["create"]),
            (Subresource::EphemeralContainers, "Pod", READ_WRITE_VERBS),
            (Subresource::Eviction, "policy/v1/Eviction", &["create"]),
            (Subresource::Exec, "PodExecOptions", &["create", "get"]),
            (Subresource::Log, "Pod", &["get"]),
            (Subresource::PortForward, "PodPortForwardOptions", &["create", "get"]),
            (
                Subresource::Proxy,
                "PodProxyOptions",
                &["create", "delete", "get", "patch", "update"],
            ),
            (Subresource::Resize, "Pod", READ_WRITE_VERBS),
            (Subresource::Status, "Pod", READ_WRITE_VERBS),
        ])
        .with_status()
        .selectable(&[
            ("spec.host", "spec.nodeName"),
            ("spec.hostNetwork", ""),
            ("spec.nodeName", ""),
            ("spec.restartPolicy", ""),
            ("spec.schedulerName", ""),
            ("spec.serviceAccountName", ""),
            ("status.nominatedNodeName", ""),
            ("status.phase", ""),
            ("status.podIP", ""),
            ("status.podIPs", ""),
        ])
        .generation(Generation::Spec)
        .columns(
            "Name, Ready, Status, Restarts, Age, IP*, Node*, Nominated Node*, Readiness Gates*",
            printers::workloads::print_pod,
        )
        .validator(validation::core::validate_pod)
        .status_validator(validation::core::pod_status::validate_pod_status)
        .warnings(crate::warnings::pod_warnings)
        .defaults(component_helpers::pod_defaults::default_pod),
    ResourceDef::namespaced(("", "v1"), "PodTemplate", "podtemplates")
        .strategy(Strategy::RETURN_DELETED)
        .generation(Generation::Spec)
        .columns("Name, Containers, Images, Pod Labels", printers::workloads::print_pod_template)
        .validator(validation::core::validate_pod_template)
        .warnings(crate::warnings::pod_template_warnings)
        .defaults(kinds::default_pod_template),
    ResourceDef::namespaced(("", "v1"), "ReplicationController", "replicationcontrollers")
        .strategy(strategy::replication_controller::STRATEGY)
        .short_names(&["rc"])
        .categories(&["all"])
        .subresources(&[
            (Subresource::Scale, "autoscaling/v1/Scale", READ_WRITE_VERBS),
            (Subresource::Status, "ReplicationController", READ_WRITE_VERBS),
        ])
        .with_status()
        .scale(".spec.replicas", ".status.replicas", ".spec.selector")
        .storage_prefix("controllers")
        .selectable(&[("status.replicas", "")])
        .generation(Generation::Spec)
        .columns(
            "Name, Desired:integer, Current:integer, Ready:integer, Age, Containers*, Images*, \
             Selector*",
            printers::workloads::print_replication_controller,
        )
        .validator(validation::apps::validate_replication_controller)
        .warnings(crate::warnings::named_workload_warnings)
        .status_validator(validation::apps::validate_replica_status)
        .defaults(kinds::default_replication_controller),
    ResourceDef::namespaced(("", "v1"), "ResourceQuota", "resourcequotas")
        .strategy(Strategy::RETURN_DELETED)
        .short_names(&["quota"])
        .subresources(&[(Subresource::Status, "ResourceQuota", READ_WRITE_VERBS)])
        .with_status()
        .columns("Name, Request, Limit, Age", printers::core::print_resource_quota)
        .validator(validation::core::limit_range::validate_resource_quota)
        .warnings(crate::warnings::resource_quota_warnings)
        .status_validator(validation::core::limit_range::validate_resource_quota_status)
        .defaults(kinds::default_resource_quota),
    ResourceDef::namespaced(("", "v1"), "Secret", "secrets")
        .selectable(&[("type", "")])
        .columns("Name, Type, Data, Age", printers::core::print_secret)
        .validator(validation::core::validate_secret)
        .warnings(crate::warnings::secret_warnings)
        .defaults(kinds::default_secret),
    ResourceDef::namespaced(("", "v1"), "ServiceAccount", "serviceaccounts")
        .strategy(strategy::service_account::STRATEGY)
        .short_names(&["sa"])
        .subresources(&[(Subresource::Token, "authentication.k8s.io/v1/TokenRequest", &["create"])])
        .columns("Name, Age", printers::core::print_name_and_age)
        .validator(validation::core::validate_service_account)
        .warnings(crate::warnings::service_account_warnings),
    ResourceDef::namespaced(("", "v1"), "Service", "services")
        .strategy(strategy::service::STRATEGY)
        .short_names(&["svc"])
        .name_rule(NameRule::Label)
        .categories(&["all"])
        .subresources(&[
            (
                Subresource::Proxy,
                "ServiceProxyOptions",
                &["create", "delete", "get", "patch", "update"],
            ),
            (Subresource::Status, "Service", READ_WRITE_VERBS),
        ])
        .with_status()
        .storage_prefix("services/specs")
        .selectable(&[("spec.clusterIP", ""), ("spec.type", "")])
        .columns(
            "Name, Type, Cluster-IP, External-IP, Port(s), Age, Selector*",
            printers::core::print_service,
        )
        .validator(validation::core::service::validate_service)
        .status_validator(validation::core::service::validate_service_status)
        .warnings(crate::warnings::service_warnings)
        .create_on_update()
        .defaults(kinds::default_service),
];

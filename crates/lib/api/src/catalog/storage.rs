//! Resource definitions for `storage.k8s.io`.

use apimachinery::Subresource;

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::defaults::kinds;
use crate::resource::{Generation, Strategy};
use crate::{printers, strategy, validation};

pub(super) const RESOURCES: &[ResourceDef] = &[
    ResourceDef::cluster(("storage.k8s.io", "v1"), "CSIDriver", "csidrivers")
        .strategy(Strategy::RETURN_DELETED)
        .update_requires_resource_version()
        .columns(
            "Name, AttachRequired:boolean, PodInfoOnMount:boolean, StorageCapacity:boolean, \
             TokenRequests, RequiresRepublish:boolean, Modes, Age",
            printers::storage::print_csi_driver,
        )
        .generation(Generation::SpecFromZero)
        .validator(validation::storage::validate_csi_driver)
        .warnings(crate::warnings::csi_driver_warnings)
        .defaults(kinds::default_csi_driver),
    ResourceDef::cluster(("storage.k8s.io", "v1"), "CSINode", "csinodes")
        .strategy(Strategy::RETURN_DELETED)
        .update_requires_resource_version()
        .columns("Name, Drivers:integer, Age", printers::storage::print_csi_node)
        .validator(validation::storage::validate_csi_node),
    ResourceDef::namespaced(("storage.k8s.io", "v1"), "CSIStorageCapacity", "csistoragecapacities")
        .update_requires_resource_version()
        .validator(validation::storage::validate_csi_storage_capacity)
        .warnings(crate::warnings::csi_storage_capacity_warnings),
    ResourceDef::cluster(("storage.k8s.io", "v1"), "StorageClass", "storageclasses")
        .strategy(Strategy::RETURN_DELETED)
        .short_names(&["sc"])
        .columns(
            "Name, Provisioner, ReclaimPolicy, VolumeBindingMode, AllowVolumeExpansion, Age",
            printers::storage::print_storage_class,
        )
        .validator(validation::storage::validate_storage_class)
        .warnings(crate::warnings::storage_class_warnings)
        .defaults(kinds::default_storage_class),
    ResourceDef::cluster(("storage.k8s.io", "v1"), "VolumeAttachment", "volumeattachments")
        .strategy(strategy::volume_attachment::STRATEGY)
        .update_requires_resource_version()
        .subresources(&[(Subresource::Status, "VolumeAttachment", READ_WRITE_VERBS)])
        .with_status()
        .columns(
            "Name, Attacher!, PV, Node, Attached:boolean, Age",
            printers::storage::print_volume_attachment,
        )
        .validator(validation::storage::validate_volume_attachment)
        .status_validator(validation::storage::validate_volume_attachment),
    ResourceDef::cluster(
        ("storage.k8s.io", "v1"),
        "VolumeAttributesClass",
        "volumeattributesclasses",
    )
    .strategy(Strategy::RETURN_DELETED)
    .short_names(&["vac"])
    .columns("Name, DriverName, Age", printers::storage::print_volume_attributes_class)
    .validator(validation::storage::validate_volume_attributes_class),
];

//! Rows of storage.

use super::{Generation, RW, Row};
use crate::defaults::kinds;
use crate::{printers, validation};

pub(super) const ROWS: &[Row] = &[
    Row::cluster(("storage.k8s.io", "v1"), "CSIDriver", "csidrivers")
        .update_needs_version()
        .columns("Name, AttachRequired:boolean, PodInfoOnMount:boolean, StorageCapacity:boolean, TokenRequests, RequiresRepublish:boolean, Modes, Age", printers::other_groups::csi_driver)
        .generation(Generation::SpecFromZero)
        .rules(validation::storage::csi_driver)
        .defaults(kinds::csi_driver),
    Row::cluster(("storage.k8s.io", "v1"), "CSINode", "csinodes")
        .update_needs_version()
        .columns("Name, Drivers:integer, Age", printers::other_groups::csi_node)
        .rules(validation::storage::csi_node),
    Row::namespaced(("storage.k8s.io", "v1"), "CSIStorageCapacity", "csistoragecapacities")
        .update_needs_version()
        .rules(validation::storage::csi_storage_capacity),
    Row::cluster(("storage.k8s.io", "v1"), "StorageClass", "storageclasses")
        .short(&["sc"])
        .columns("Name, Provisioner, ReclaimPolicy, VolumeBindingMode, AllowVolumeExpansion, Age", printers::other_groups::storage_class)
        .rules(validation::storage::storage_class)
        .warnings(crate::warnings::storage_class)
        .defaults(kinds::storage_class),
    Row::cluster(("storage.k8s.io", "v1"), "VolumeAttachment", "volumeattachments")
        .update_needs_version()
        .sub(&[("status", "VolumeAttachment", RW)])
        .status()
        .columns("Name, Attacher!, PV, Node, Attached:boolean, Age", printers::other_groups::volume_attachment)
        .rules(validation::storage::volume_attachment)
        .status_rules(validation::storage::volume_attachment),
    Row::cluster(("storage.k8s.io", "v1"), "VolumeAttributesClass", "volumeattributesclasses")
        .short(&["vac"])
        .columns("Name, DriverName, Age", printers::other_groups::volume_attributes_class)
        .rules(validation::storage::volume_attributes_class),
];

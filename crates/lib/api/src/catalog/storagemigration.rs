//! Resource definitions for the `storagemigration.k8s.io` group.

use apimachinery::Subresource;

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::resource::Strategy;
use crate::{printers, validation};

pub(super) const RESOURCES: &[ResourceDef] = &[ResourceDef::cluster(
    ("storagemigration.k8s.io", "v1"),
    "StorageVersionMigration",
    "storageversionmigrations",
)
.strategy(Strategy::RESET_METADATA_FOR_STATUS)
.subresources(&[(Subresource::Status, "StorageVersionMigration", READ_WRITE_VERBS)])
.with_status()
.update_requires_resource_version()
.columns("Name, Resource, Status", printers::storage::print_storage_version_migration)
.validator(validation::storagemigration::validate_migration)
.status_validator(validation::storagemigration::validate_migration_status)];

//! The kinds of the API group `ironclad.io`, with which users operate the cluster itself.
//!
//! Each kind is one module with its structs and its [`Definition`]. The API server derives the
//! schema from the structs, so their doc comments are what `kubectl explain` prints. See ADR 46.

pub mod access_grant;
pub mod backup_report;
pub mod cluster_config;
pub mod cluster_upgrade;
pub mod compose_command;
pub mod compose_release;
pub mod condition;
mod definition;
pub mod host;
pub mod hostname_claim;
pub mod image;
pub mod notification_report;
mod object_name;
pub mod problem;
pub mod recovery_point;
pub mod restore;
pub mod route_traffic;
mod schema;
pub mod volume_move;

pub use access_grant::AccessGrant;
pub use backup_report::BackupReport;
pub use cluster_config::ClusterConfig;
pub use cluster_upgrade::ClusterUpgrade;
pub use compose_command::ComposeCommand;
pub use compose_release::ComposeRelease;
pub use condition::{Condition, ConditionStatus, Time};
pub use definition::{Column, Definition, Scope};
pub use host::Host;
pub use hostname_claim::HostnameClaim;
pub use image::Image;
pub use notification_report::NotificationReport;
pub use problem::{ClusterProblem, Problem};
pub use recovery_point::{ClusterRecoveryPoint, RecoveryPoint};
pub use restore::{NamespaceRestore, VolumeRestore};
pub use volume_move::VolumeMove;

/// The name of the API group.
pub const GROUP: &str = "ironclad.io";
/// Its only version.
pub const VERSION: &str = "v1";

/// All kinds that the API server serves.
pub const DEFINITIONS: &[Definition] = &[
    access_grant::DEFINITION,
    backup_report::DEFINITION,
    cluster_config::DEFINITION,
    cluster_upgrade::DEFINITION,
    compose_command::DEFINITION,
    compose_release::DEFINITION,
    host::DEFINITION,
    hostname_claim::DEFINITION,
    image::DEFINITION,
    notification_report::DEFINITION,
    problem::DEFINITION,
    problem::CLUSTER_DEFINITION,
    recovery_point::DEFINITION,
    recovery_point::CLUSTER_DEFINITION,
    restore::NAMESPACE_DEFINITION,
    restore::VOLUME_DEFINITION,
    volume_move::DEFINITION,
];

//! One module per subcommand, with its flags and its implementation.

pub(crate) mod access;
pub mod apply;
pub mod backup;
pub mod backup_checks;
pub mod cluster_config;
pub mod cluster_health;
pub mod cluster_upgrade;
pub mod completion;
pub(crate) mod compose;
pub(crate) mod describe;
pub(crate) mod exec;
pub(crate) mod get;
pub(crate) mod history;
pub mod image;
pub mod kubectl;
pub(crate) mod logs;
pub mod node;
pub(crate) mod notify;
pub mod restore;
pub(crate) mod rollout;
pub(crate) mod ui;
pub(crate) mod version;
pub mod volume;
pub(crate) mod why;

//! One module per subcommand, with its flags and its implementation.

pub(crate) mod apply;
pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod cluster_status;
pub(crate) mod completion;
pub(crate) mod config;
pub(crate) mod csi_controller;
pub(crate) mod daemon;
pub(crate) mod describe;
pub(crate) mod doctor;
pub(crate) mod down;
pub(crate) mod exec;
pub(crate) mod get;
pub(crate) mod image;
pub(crate) mod install;
pub(crate) mod join;
pub(crate) mod kubeconfig;
pub(crate) mod logs;
pub(crate) mod node;
pub(crate) mod rollout;
pub(crate) mod simulate;
pub(crate) mod status;
pub(crate) mod token;
pub(crate) mod up;
pub(crate) mod version;
pub(crate) mod why;

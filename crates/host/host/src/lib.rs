//! What every other host crate needs to know about this host. It links no daemon.
//!
//! - [`data_dir`] names the files on disk, and [`layout`] records how the daemons are run.
//! - [`settings`] loads the four configuration layers.
//! - [`facts`] observes the host's role, name and addresses, with [`node_address`] and [`address`].
//! - [`doctor`] has the preflight checks, and [`compatibility`] rejects state that is too old.
//! - [`connection`], [`kubeconfig`], [`apiserver_endpoints`], [`recorded_members`] and
//!   [`cluster_info`] say how to reach the cluster.
//! - [`report`] passes progress and warnings to the CLI, which prints them.

pub mod address;
pub mod apiserver_endpoints;
pub mod cluster_info;
pub mod commands;
pub mod compatibility;
pub mod component_status;
pub mod connection;
pub mod data_dir;
pub mod doctor;
pub mod facts;
pub mod kubeconfig;
pub mod layout;
mod networks;
pub mod node_address;
pub mod process;
pub mod recorded_members;
pub mod report;
pub mod settings;

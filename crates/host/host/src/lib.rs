//! What every other host crate needs to know about this host. It links no daemon.
//!
//! - [`data_dir`] names the files on disk, and [`layout`] records how the daemons are run.
//! - [`settings`] loads the four configuration layers.
//! - [`facts`] observes the host's role, name and addresses, with [`node_address`] and [`address`].
//! - [`doctor`] has the preflight checks, and [`compatibility`] rejects state that is too old.
//! - [`connection`], [`kubeconfig`], [`apiserver_endpoints`], [`recorded_members`] and
//!   [`cluster_info`] say how to reach the cluster.
//! - [`report`] passes progress and warnings to the CLI, which prints them.
//!
//! The client commands use this crate on other systems too, to find a cluster and to connect.
#![cfg_attr(not(target_os = "linux"), allow(dead_code))]

pub mod address;
pub mod apiserver_endpoints;
#[cfg(target_os = "linux")]
pub mod cluster_info;
pub mod cluster_summary;
pub mod commands;
#[cfg(target_os = "linux")]
pub mod compatibility;
#[cfg(target_os = "linux")]
pub mod component_status;
pub mod connection;
pub mod data_dir;
#[cfg(target_os = "linux")]
pub mod doctor;
#[cfg(target_os = "linux")]
pub mod facts;
pub mod kubeconfig;
pub mod layout;
#[cfg(target_os = "linux")]
mod networks;
#[cfg(target_os = "linux")]
pub mod node_address;
#[cfg(target_os = "linux")]
pub mod process;
pub mod recorded_members;
pub mod report;
#[cfg(target_os = "linux")]
pub mod settings;

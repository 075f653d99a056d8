//! The lifecycle of a cluster on one host: start, join, install and purge.
//!
//! - [`up`] and [`join`] run a host's daemons in one process. `control_plane` and
//!   `node_components` wire the daemons together, and `supervisor` restarts them.
//! - [`settings`] loads `ironclad.toml` and the saved flags.
//! - [`install`] runs them as systemd services instead.
//! - [`enrollment`] and [`credentials`] obtain and renew a joined host's certificates.
//! - [`admin_credentials`] writes and revokes the administrator's kubeconfigs.
//! - [`certificates`] drives a rotation of the CA or the service account key, and [`key_rotation`]
//!   is each control-plane host's part in it.
//! - [`data_dir`] is the layout on disk, and `identity` stops a host that has lost state from
//!   becoming a new cluster.
//! - [`backup`] saves a control-plane host, and [`recovery`] restores or resets one.
//! - [`secrets_encrypt`] enables and rotates encryption at rest on all control-plane hosts.
//! - [`migrate`] fills a new data directory from a Kubernetes cluster.
//! - [`leave`] and [`purge`] remove a host.
//!
//! This crate does for Ironclad what kubeadm does for Kubernetes. The `ironclad` binary only parses
//! flags and calls it.

pub mod admin_credentials;
mod api_certificate;
mod api_vip;
pub mod apiserver_endpoints;
pub mod backup;
pub mod certificates;
pub mod component_status;
pub mod connection;
pub mod control_plane;
pub mod control_plane_keys;
pub mod credentials;
pub mod data_dir;
pub mod doctor;
pub mod enrollment;
mod host_address;
mod host_commands;
mod host_networks;
mod identity;
pub mod install;
pub mod join;
pub mod key_rotation;
pub mod kubeconfig;
pub mod leave;
pub mod manifests;
pub mod migrate;
pub mod multicall;
mod node_address;
pub mod node_components;
mod node_role;
pub mod preflight;
pub mod progress;
pub mod purge;
mod readiness;
pub mod recorded_members;
pub mod recovery;
mod redaction;
pub mod secrets_encrypt;
mod service_users;
pub mod settings;
pub mod status;
pub mod store_membership;
pub mod supervisor;
pub mod support_bundle;
pub mod up;
pub mod watchdog;

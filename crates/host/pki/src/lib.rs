//! Issues, renews and rotates a host's certificates and keys.
//!
//! - [`issue`] signs the certificates of a control-plane host, which has the CA's key.
//! - [`enrollment`] and [`credentials`] obtain and renew those of a host that joins, and
//!   [`control_plane_keys`] shares the CA with a new control-plane host.
//! - [`admin_credentials`] writes and revokes the administrator's kubeconfigs.
//! - [`certificates`] drives a rotation of the CA or the service account key, and [`key_rotation`]
//!   is each control-plane host's part in it.
//! - [`secrets_encrypt`] enables and rotates encryption at rest on all control-plane hosts.
//!
//! Upstream: kubeadm's `certs`, `kubeconfig` and `upload-certs` phases.

pub mod admin_credentials;
pub mod certificates;
pub mod control_plane_keys;
pub mod credentials;
pub mod enrollment;
pub mod issue;
pub mod key_rotation;
pub mod secrets_encrypt;

//! The rules that keep the tenants of a namespace away from the hosts. See ADR 55.
//!
//! A namespace is confined from its first deployer on, and stays so because that deployer's pods do.
//! The API server asks [`admission`] about each write, so the rules hold for kubectl, a release, a
//! restore and `undelete` alike.
//!
//! - [`pods`] and `services` say what a confined namespace cannot have.
//! - [`rbac`] finds the bindings that give rights to its pods.
//! - [`folders`] guards the folders of a node that a Compose project can write to, in any namespace.
//! - [`copies`] keeps the isolated copy of a namespace away from its original.

pub mod admission;
pub mod copies;
pub mod folders;
pub mod pods;
pub mod rbac;
mod services;
mod violation;
mod write;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// The label of a confined namespace. Its value does not matter.
pub const LABEL: &str = "access.ironclad.io/confined";

/// The label with the level of Pod Security. A namespace gets it when it is confined.
pub const ENFORCE_LABEL: &str = "pod-security.kubernetes.io/enforce";

/// Returns whether a namespace is confined.
#[must_use]
pub fn is_confined(namespace: &ObjectMeta) -> bool {
    namespace.labels.as_ref().is_some_and(|labels| labels.contains_key(LABEL))
}

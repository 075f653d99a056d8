//! The labels of all generated objects.

/// The project.
pub const PROJECT: &str = kinds::compose_release::PROJECT_LABEL;
/// The service. Objects that services share lack it.
pub const SERVICE: &str = "app.kubernetes.io/name";
/// The service of a pod. Those of `run` have only this, so that they get no traffic.
pub const COMPONENT: &str = "app.kubernetes.io/component";
/// Marks the pod of a `run`.
pub const ONE_OFF: &str = "ironclad.io/compose-run";
/// Marks a pod with which a command reads images or volumes. The value is the project.
pub const HELPER_OF: &str = "ironclad.io/compose-helper";
/// Has the value [`MANAGER`]. Pods lack it.
pub const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
/// Also the field manager of `ironclad compose up`.
pub const MANAGER: &str = "ironclad-compose";

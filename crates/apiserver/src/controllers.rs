//! Controllers that run inside the API server, such as CRD registration and the bootstrap objects.

pub(crate) mod bootstrap;
pub(crate) mod crd;
pub(crate) mod endpoint_reconciler;
pub(crate) mod flow_schema_status;
pub(crate) mod former_crds;
pub(crate) mod legacy_token_tracking;
pub(crate) mod own_objects;
pub(crate) mod serving_names;

//! The parts of a write transaction that the registry and admission both contribute.

use api::resource::Resource;
use apimachinery::value::Value;
use bytes::Bytes;

use crate::storage::etcd::{Precondition, Write};

/// Additional preconditions and writes for an object's transaction: IP and port allocations, quota
/// updates, and checks on its namespace and CRD.
#[derive(Debug, Default)]
pub(crate) struct TxnExtras {
    pub(crate) preconditions: Vec<Precondition>,
    pub(crate) writes: Vec<Write>,
}

/// Encodes an object for storage: in its storage version and without `resourceVersion`.
pub(crate) fn encode_for_storage_version(resource: &Resource, object: &Value) -> Bytes {
    let version = resource.storage_api_version();
    let (object_version, _) = apimachinery::meta::type_meta(object);
    let has_no_resource_version = apimachinery::meta::resource_version(object).is_empty();

    if resource.to_storage.is_none() && has_no_resource_version && object_version == version {
        return object.to_bytes().into();
    }

    let mut object = object.clone();
    if let Some(convert) = resource.to_storage {
        convert(&mut object);
    }

    object.remove_at(&["metadata", "resourceVersion"]);
    object.set("apiVersion", version);
    object.to_bytes().into()
}

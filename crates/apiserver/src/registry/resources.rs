//! The resources that need more than a pure strategy: they allocate from shared
//! state, or are computed instead of stored.
//!
//! `Resource::backend` and `Resource::strategy` select them. Upstream: the `storage` packages in
//! `pkg/registry`.

use api::resource::Resource;
use apimachinery::error::ApiError;
use apimachinery::value::Value;

use crate::registry::Registry;
use crate::request::Request;
use crate::storage::etcd::Write;
use crate::storage::txn::TxnExtras;

pub(crate) mod component_status;
pub(crate) mod resource_metrics;
pub(crate) mod reviews;
pub(crate) mod service;

/// Allocates the object's cluster IPs and node ports, and returns the operations to add to its
/// transaction.
pub(crate) fn allocate(
    registry: &Registry,
    resource: &Resource,
    object: &mut Value,
    old: Option<&Value>,
) -> Result<TxnExtras, ApiError> {
    if !resource.strategy.allocates_service_addresses {
        return Ok(TxnExtras::default());
    }
    service::allocate(registry, object, old)
}

/// Returns the operations that release a deleted object's allocations.
pub(crate) fn release_allocations(resource: &Resource, object: &Value) -> TxnExtras {
    if !resource.strategy.allocates_service_addresses {
        return TxnExtras::default();
    }
    service::release(object)
}

/// Like `release_allocations`, for a deleted object that cannot be read.
pub(crate) fn release_allocations_by_owner(registry: &Registry, request: &Request) -> Vec<Write> {
    if !request.resource.strategy.allocates_service_addresses {
        return Vec::new();
    }
    service::release_by_owner(registry, &request.namespace, &request.name)
}

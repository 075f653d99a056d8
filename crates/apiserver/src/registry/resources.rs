//! Per-resource strategies for the few resources that need more than generic storage: allocation,
//! deletion behaviour and server-set fields.
//!
//! `STRATEGIES` lists them by group and resource. All other behaviour is data in the catalog.
//! Upstream: the `strategy.go` files in `pkg/registry`.

use api::resource::Resource;
use apimachinery::error::ApiError;
use apimachinery::value::Value;

use crate::registry::Registry;
use crate::request::Request;
use crate::storage::etcd::Write;
use crate::storage::txn::TxnExtras;

pub(crate) mod component_status;
pub(crate) mod crd;
pub(crate) mod eviction;
pub(crate) mod namespace;
pub(crate) mod pod;
pub(crate) mod resource_metrics;
pub(crate) mod reviews;
pub(crate) mod service;
pub(crate) mod token_request;

/// Resource-specific behaviour. `DEFAULT_STRATEGY` provides a no-op for every field.
struct ResourceStrategy {
    group: &'static str,
    resource: &'static str,
    /// Sets fields that depend on more than the object's schema.
    prepare: fn(&Registry, &mut Value, Option<&Value>),
    /// Returns whether something other than `metadata.finalizers` blocks removal of a terminating
    /// object.
    blocks_deletion: fn(&Value) -> bool,
    /// Returns the grace period in seconds, given the requested one, or `None` if the resource has
    /// no graceful deletion.
    grace_period_seconds: fn(&Value, Option<i64>) -> Option<i64>,
    /// Mutates the object at the start of a delete request.
    before_delete: fn(&mut Value, jiff::Timestamp),
    /// Mutates the object when it is marked as terminating.
    on_terminating: fn(&mut Value),
    /// Whether a delete returns the object instead of a `Status`.
    returns_deleted: bool,
    /// Whether dependents are orphaned by default, which these resources keep for backward
    /// compatibility.
    orphan_dependents: bool,
    /// The warning for a client that relies on that default.
    orphan_warning: &'static str,
}

const DEFAULT_STRATEGY: ResourceStrategy = ResourceStrategy {
    group: "",
    resource: "",
    prepare: |_, _, _| {},
    blocks_deletion: |_| false,
    grace_period_seconds: |_, _| None,
    before_delete: |_, _| {},
    on_terminating: |_| {},
    returns_deleted: false,
    orphan_dependents: false,
    orphan_warning: "",
};

const fn returning_deleted(group: &'static str, resource: &'static str) -> ResourceStrategy {
    ResourceStrategy { group, resource, returns_deleted: true, ..DEFAULT_STRATEGY }
}

static STRATEGIES: &[ResourceStrategy] = &[
    ResourceStrategy {
        grace_period_seconds: pod::grace_period_seconds,
        ..returning_deleted("", "pods")
    },
    ResourceStrategy {
        resource: "namespaces",
        blocks_deletion: namespace::blocks_deletion,
        prepare: namespace::prepare,
        on_terminating: namespace::on_terminating,
        returns_deleted: true,
        ..DEFAULT_STRATEGY
    },
    ResourceStrategy {
        group: "apiextensions.k8s.io",
        resource: "customresourcedefinitions",
        before_delete: crd::before_delete,
        ..DEFAULT_STRATEGY
    },
    ResourceStrategy {
        resource: "replicationcontrollers",
        orphan_dependents: true,
        ..DEFAULT_STRATEGY
    },
    ResourceStrategy {
        group: "batch",
        resource: "jobs",
        orphan_dependents: true,
        orphan_warning: "child pods are preserved by default when jobs are deleted; set \
                         propagationPolicy=Background to remove them or set propagationPolicy=Orphan to suppress this \
                         warning",
        ..DEFAULT_STRATEGY
    },
    returning_deleted("", "podtemplates"),
    returning_deleted("", "services"),
    returning_deleted("", "serviceaccounts"),
    ResourceStrategy {
        prepare: set_phase_transition_time,
        ..returning_deleted("", "persistentvolumes")
    },
    returning_deleted("", "persistentvolumeclaims"),
    returning_deleted("", "resourcequotas"),
    returning_deleted("resource.k8s.io", "resourceclaims"),
    returning_deleted("resource.k8s.io", "resourceclaimtemplates"),
    returning_deleted("resource.k8s.io", "deviceclasses"),
    ResourceStrategy {
        prepare: set_device_taint_times,
        ..returning_deleted("resource.k8s.io", "resourceslices")
    },
    returning_deleted("storage.k8s.io", "storageclasses"),
    returning_deleted("storage.k8s.io", "csinodes"),
    returning_deleted("storage.k8s.io", "csidrivers"),
    returning_deleted("storage.k8s.io", "volumeattachments"),
    returning_deleted("storage.k8s.io", "volumeattributesclasses"),
    ResourceStrategy {
        group: "certificates.k8s.io",
        resource: "certificatesigningrequests",
        prepare: set_csr_condition_times,
        ..DEFAULT_STRATEGY
    },
];

/// Defaults the timestamps of a CertificateSigningRequest's conditions.
fn set_csr_condition_times(registry: &Registry, csr: &mut Value, old: Option<&Value>) {
    let now = Value::from(apimachinery::time::format(registry.clock.now()));
    let mut conditions = csr["status"]["conditions"].items().to_vec();
    for condition in &mut conditions {
        let mut old_conditions = old.iter().flat_map(|old| old["status"]["conditions"].items());
        let previous = old_conditions
            .find(|c| c["type"] == condition["type"] && c["status"] == condition["status"]);
        let since = previous
            .map(|previous| &previous["lastTransitionTime"])
            .filter(|timestamp| !timestamp.is_null());

        for (field, timestamp) in
            [("lastUpdateTime", &now), ("lastTransitionTime", since.unwrap_or(&now))]
        {
            if condition[field].is_null() {
                condition.set(field, timestamp.clone());
            }
        }
    }

    if !conditions.is_empty() {
        csr.set_at(&["status", "conditions"], Value::Array(conditions));
    }
}

/// Defaults the `timeAdded` of the device taints in a ResourceSlice.
fn set_device_taint_times(registry: &Registry, slice: &mut Value, _: Option<&Value>) {
    let now = apimachinery::time::format(registry.clock.now());
    let devices = slice.at_mut(&["spec", "devices"]).into_iter().flat_map(Value::items_mut);
    for taint in devices.filter_map(|device| device.get_mut("taints")).flat_map(Value::items_mut) {
        taint.default_to("timeAdded", now.as_str());
    }
}

/// Maintains a PersistentVolume's `status.lastPhaseTransitionTime`.
fn set_phase_transition_time(registry: &Registry, volume: &mut Value, old: Option<&Value>) {
    let phase = |v: &Value| v["status"]["phase"].clone();
    let time_path = ["status", "lastPhaseTransitionTime"];
    if let Some(previous) =
        old.and_then(|old| old.at(&time_path)).filter(|_| volume.at(&time_path).is_none())
    {
        volume.set_at(&time_path, previous.clone());
    }

    let set_by_client = old.is_some_and(|old| volume.at(&time_path) != old.at(&time_path));
    if !set_by_client && old.is_none_or(|old| phase(old) != phase(volume)) {
        volume.set_at(&time_path, apimachinery::time::format(registry.clock.now()));
    }
}

fn strategy_for(resource: &Resource) -> &'static ResourceStrategy {
    STRATEGIES
        .iter()
        .find(|strategy| strategy.group == resource.group && strategy.resource == resource.plural)
        .unwrap_or(&DEFAULT_STRATEGY)
}

/// Sets fields that depend on more than the object's schema.
pub(crate) fn prepare(
    registry: &Registry,
    resource: &Resource,
    object: &mut Value,
    old: Option<&Value>,
) {
    (strategy_for(resource).prepare)(registry, object, old);
}

/// Returns whether something other than `metadata.finalizers` blocks removal of a terminating
/// object.
pub(crate) fn blocks_deletion(resource: &Resource, object: &Value) -> bool {
    (strategy_for(resource).blocks_deletion)(object)
}

/// Returns the grace period in seconds, given the requested one, or `None` if the resource has no
/// graceful deletion.
pub(crate) fn grace_period_seconds(
    resource: &Resource,
    object: &Value,
    requested: Option<i64>,
) -> Option<i64> {
    (strategy_for(resource).grace_period_seconds)(object, requested)
}

/// Mutates the object at the start of a delete request.
pub(crate) fn before_delete(resource: &Resource, object: &mut Value, now: jiff::Timestamp) {
    (strategy_for(resource).before_delete)(object, now);
}

/// Mutates the object when it is marked as terminating.
pub(crate) fn on_terminating(resource: &Resource, object: &mut Value) {
    (strategy_for(resource).on_terminating)(object);
}

/// Returns whether a delete responds with the object instead of a `Status`.
pub(crate) fn returns_deleted(resource: &Resource) -> bool {
    strategy_for(resource).returns_deleted
}

/// Returns whether dependents are orphaned when the client sets no propagation policy.
pub(crate) fn orphans_by_default(resource: &Resource) -> bool {
    strategy_for(resource).orphan_dependents
}

/// Returns the warning for a delete without a propagation policy, if the resource has one.
pub(crate) fn orphan_warning(resource: &Resource) -> Option<&'static str> {
    Some(strategy_for(resource).orphan_warning).filter(|text| !text.is_empty())
}

/// Returns whether writes of this resource allocate cluster IPs or node ports.
pub(crate) fn allocates(resource: &Resource) -> bool {
    resource.group.is_empty() && resource.plural == "services"
}

/// Allocates the object's cluster IPs and node ports, and returns the operations to add to its
/// transaction.
pub(crate) fn allocate(
    registry: &Registry,
    resource: &Resource,
    object: &mut Value,
    old: Option<&Value>,
) -> Result<TxnExtras, ApiError> {
    if allocates(resource) {
        service::allocate(registry, object, old)
    } else {
        Ok(TxnExtras::default())
    }
}

/// Returns the operations that release a deleted object's allocations.
pub(crate) fn release_allocations(
    registry: &Registry,
    resource: &Resource,
    object: &Value,
) -> TxnExtras {
    match (resource.group.as_ref(), resource.plural.as_ref()) {
        ("", "services") => service::release(registry, object),
        _ => TxnExtras::default(),
    }
}

/// Like `release_allocations`, for a deleted object that cannot be read.
pub(crate) fn release_allocations_by_owner(registry: &Registry, request: &Request) -> Vec<Write> {
    match (request.resource.group.as_ref(), request.resource.plural.as_ref()) {
        ("", "services") => service::release_by_owner(registry, &request.namespace, &request.name),
        _ => Vec::new(),
    }
}

/// Records the requesting user in a new CertificateSigningRequest.
pub(crate) fn set_requesting_user(request: &Request, object: &mut Value) {
    let resource = &request.resource;
    if (resource.group.as_ref(), resource.plural.as_ref())
        != ("certificates.k8s.io", "certificatesigningrequests")
    {
        return;
    }

    let user = reviews::user_info(&request.user);
    for field in ["username", "uid", "groups", "extra"] {
        match user.get(field) {
            Some(value) => object.set_at(&["spec", field], value.clone()),
            None => {
                object.remove_at(&["spec", field]);
            }
        }
    }
}

/// Restricts an update through the status subresource to the fields that it may change.
pub(crate) fn prepare_status(resource: &Resource, object: &mut Value, old: &Value) {
    api::strategy::prepare_for_status_update(object, old, resource);
    if !resource.custom && resource.plural == "certificatesigningrequests" {
        api::strategy::preserve_csr_approval(object, old);
    }
}

/// Restricts an update through a special subresource to the fields that it may change.
pub(crate) fn prepare_subresource(
    request: &Request,
    object: &mut Value,
    old: &Value,
) -> Result<(), ApiError> {
    match (request.resource.plural.as_ref(), request.subresource.as_str()) {
        ("namespaces", "finalize") => {
            namespace::prepare_finalize(object, old, &request.resource);
            Ok(())
        }
        // The binding code changes only the fields that it should.
        ("pods", "binding") => Ok(()),
        ("pods", "ephemeralcontainers") => {
            pod::prepare_ephemeral(object, old);
            Ok(())
        }
        ("pods", "resize") => {
            pod::prepare_resize(object, old);
            Ok(())
        }
        ("certificatesigningrequests", "approval") => {
            api::strategy::prepare_for_status_update(object, old, &request.resource);

            // Only the signer may set the certificate, through the status subresource.
            let certificate_path = ["status", "certificate"];
            match old.at(&certificate_path) {
                Some(certificate) => object.set_at(&certificate_path, certificate.clone()),
                None => drop(object.remove_at(&certificate_path)),
            }

            Ok(())
        }
        _ => Err(ApiError::NoSuchPath),
    }
}

/// Runs the additional validation of subresources that have their own rules.
pub(crate) fn validate_subresource(
    request: &Request,
    object: &Value,
    old: &Value,
    errors: &mut apimachinery::error::FieldErrors,
) {
    match (request.resource.plural.as_ref(), request.subresource.as_str()) {
        ("pods", "ephemeralcontainers") => {
            api::validation::core::pod_update::validate_ephemeral_containers_update(
                object, old, errors,
            );
        }
        ("pods", "resize") => {
            api::validation::core::pod_update::validate_pod_resize(object, old, errors)
        }
        ("namespaces", "finalize") => {
            api::validation::core::validate_namespace_finalize(object, old, errors);
        }
        ("certificatesigningrequests", subresource) => {
            api::validation::certificates::validate_csr_status_transition(
                object,
                old,
                subresource == "approval",
                errors,
            );
        }
        _ => {}
    }
}

//! The hooks through which a resource departs from generic create, update and delete.
//!
//! Upstream: `RESTCreateStrategy`, `RESTUpdateStrategy` and `RESTDeleteStrategy` in
//! `k8s.io/apiserver/pkg/registry/rest`.

use apimachinery::Subresource;
use apimachinery::error::FieldErrors;
use apimachinery::time::Timestamp;
use apimachinery::value::Value;

use super::Resource;

/// The behaviour of one resource on writes and deletes. The catalog assigns it, and the modules
/// below [`crate::strategy`] define those of the built-in resources.
#[derive(Clone, Copy, Debug)]
pub struct Strategy {
    /// Undoes defaulting of the labels of a new object that was submitted without any.
    pub reset_defaulted_labels: fn(&mut Value),
    /// Runs on create, after system metadata is set and status is reset (`PrepareForCreate`).
    pub(crate) prepare_for_create: fn(&mut Value),
    /// Converts the deprecated input of a new object, and returns warnings about it.
    pub(crate) convert_deprecated_input: fn(&mut Value) -> Vec<String>,
    /// Records the `UserInfo` of the requester in a new object.
    pub set_requester: Option<fn(object: &mut Value, user_info: &Value)>,

    /// Runs on an update of the object itself, after status is restored (`PrepareForUpdate`).
    pub(crate) prepare_for_update: fn(new: &mut Value, old: &Value),
    /// Runs on a status update, after everything else is restored.
    pub(crate) prepare_for_status_update: fn(new: &mut Value, old: &Value),
    /// The metadata that a status update cannot change.
    pub(crate) status_metadata: StatusMetadata,
    /// The subresources that write the object under their own rules.
    pub(crate) subresources: &'static [SubresourceStrategy],
    /// Sets server-maintained fields last, on every create and update. `old` is `None` on create.
    pub prepare_for_write: fn(new: &mut Value, old: Option<&Value>, now: Timestamp),

    /// Whether no field manager owns `spec`, because the server fills it in and it is immutable.
    pub(crate) has_unowned_spec: bool,
    /// The `fieldsV1` paths besides `f:spec` that a status update does not own (`GetResetFields`).
    pub(crate) status_reset_fields: &'static [&'static [&'static str]],
    /// Whether writes allocate cluster IPs and node ports, and deletes release them.
    pub allocates_service_addresses: bool,
    /// Whether objects expire after the API server's event TTL.
    pub expires: bool,

    /// Mutates the object at the start of a delete request.
    pub before_delete: fn(&mut Value, now: Timestamp),
    /// Returns the grace period in seconds, given the requested one, or `None` if the resource has
    /// no graceful deletion.
    pub grace_period_seconds: fn(&Value, requested: Option<i64>) -> Option<i64>,
    /// Returns whether something other than `metadata.finalizers` blocks removal of a terminating
    /// object.
    pub blocks_deletion: fn(&Value) -> bool,
    /// Mutates the object when it is marked as terminating.
    pub on_terminating: fn(&mut Value),
    /// What happens to dependents if the client sets no propagation policy.
    pub garbage_collection: GarbageCollectionPolicy,
    /// The warning for a client that sets no propagation policy.
    pub orphan_warning: Option<&'static str>,
    /// Whether a delete returns the object instead of a `Status` (`ReturnDeletedObject`).
    pub returns_deleted: bool,
}

impl Strategy {
    /// The strategy of a built-in resource without special behaviour.
    pub(crate) const DEFAULT: Self = Self {
        reset_defaulted_labels: |_| {},
        prepare_for_create: |_| {},
        convert_deprecated_input: |_| Vec::new(),
        set_requester: None,
        prepare_for_update: |_, _| {},
        prepare_for_status_update: |_, _| {},
        status_metadata: StatusMetadata::Restore(&[]),
        subresources: &[],
        prepare_for_write: |_, _, _| {},
        has_unowned_spec: false,
        status_reset_fields: &[],
        allocates_service_addresses: false,
        expires: false,
        before_delete: |_, _| {},
        grace_period_seconds: |_, _| None,
        blocks_deletion: |_| false,
        on_terminating: |_| {},
        garbage_collection: GarbageCollectionPolicy::DeleteDependents,
        orphan_warning: None,
        returns_deleted: false,
    };

    /// The default, except that a delete returns the object.
    pub(crate) const RETURN_DELETED: Self = Self { returns_deleted: true, ..Self::DEFAULT };

    /// The default, except that a status update cannot change the metadata that users set. Upstream:
    /// `ResetObjectMetaForStatus`.
    pub(crate) const RESET_METADATA_FOR_STATUS: Self = Self {
        status_metadata: StatusMetadata::Restore(&[
            "annotations",
            "finalizers",
            "labels",
            "ownerReferences",
        ]),
        status_reset_fields: &[&["f:metadata"]],
        ..Self::DEFAULT
    };

    /// The default, except that a status update changes no metadata at all. Every custom resource
    /// has this strategy, whatever its name.
    pub(crate) const KEEP_METADATA_FOR_STATUS: Self =
        Self { status_metadata: StatusMetadata::Unchanged, ..Self::RESET_METADATA_FOR_STATUS };

    /// Returns the rules for writes through `subresource`, if it has its own.
    pub(crate) fn subresource(&self, subresource: Subresource) -> Option<&SubresourceStrategy> {
        self.subresources.iter().find(|strategy| strategy.subresource == subresource)
    }
}

/// The rules for updates through one subresource.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SubresourceStrategy {
    pub(crate) subresource: Subresource,
    /// Restores everything from `old` that the subresource may not change.
    pub(crate) prepare: fn(new: &mut Value, old: &Value, resource: &Resource),
    /// Runs in addition to the validation of status updates.
    pub(crate) validate: fn(new: &Value, old: &Value, errs: &mut FieldErrors),
}

/// How a status update treats the metadata that it submits.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StatusMetadata {
    /// These fields keep their stored values, and the others may change.
    Restore(&'static [&'static str]),
    /// Only `managedFields` may change.
    Unchanged,
}

/// The default propagation of a delete. Upstream: `rest.GarbageCollectionPolicy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GarbageCollectionPolicy {
    /// The garbage collector deletes dependents in the background.
    DeleteDependents,
    /// Dependents are kept, for compatibility with clients that predate garbage collection.
    OrphanDependents,
    /// The garbage collector ignores the resource, so no propagation policy applies.
    Unsupported,
}

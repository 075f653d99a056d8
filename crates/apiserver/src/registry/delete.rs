//! The `delete` and `deletecollection` verbs, including graceful deletion, finalizers and
//! propagation policies.

use std::sync::Arc;

use api::resource::{GarbageCollectionPolicy, Resource};
use apimachinery::error::{ApiError, FieldErrors, ResourceName};
use apimachinery::value::{Map, Value};
use futures::{StreamExt as _, TryStreamExt as _};
use storage_format::keys;

use super::commit::CommitResult;
use super::{Registry, list};
use crate::admission;
use crate::authorization::rbac::Attributes;
use crate::history::Mutation;
use crate::registry::{Outcome, resources};
use crate::request::{Action, DeleteOptions, List, ListOptions, Request};
use crate::storage::cacher::entry::Entry;
use crate::storage::cacher::reflector::is_kms_outage;
use crate::storage::etcd::{Precondition, TxnResult, Write, store_error};

const ORPHAN_FINALIZER: &str = "orphan";
const FOREGROUND_FINALIZER: &str = "foregroundDeletion";

/// The verb that `ignoreStoreReadErrorWithClusterBreakingPotential` needs besides `delete`.
const UNSAFE_DELETE_VERB: &str = "unsafe-delete-ignore-read-errors";

/// Maximum number of attempts when concurrent writes conflict.
const MAX_ATTEMPTS: usize = 64;

/// Maximum number of objects that `deletecollection` deletes concurrently.
const DELETE_COLLECTION_CONCURRENCY: usize = 32;

/// Returns whether a terminating object can be removed: it has no finalizers and no remaining grace
/// period.
pub(crate) fn is_ready_for_removal(resource: &Resource, object: &Value) -> bool {
    apimachinery::meta::deletion_timestamp(object).is_some()
        && apimachinery::meta::finalizers(object).next().is_none()
        && object.int_at(&["metadata", "deletionGracePeriodSeconds"]).unwrap_or(0) == 0
        && !(resource.strategy.blocks_deletion)(object)
}

/// What a delete request does to an object.
enum DeleteAction {
    /// Remove the object now. Holds its final state.
    Remove(Box<Value>),
    /// Keep the object and store this terminating state.
    MarkTerminating(Box<Value>),
    /// The object is already terminating, and nothing changes.
    Nothing,
}

/// The result of deleting one object.
#[derive(Debug)]
struct Deletion {
    /// The object's last state.
    entry: Arc<Entry>,
    uid: String,
    /// Whether it was removed from storage, rather than left terminating.
    removed: bool,
}

impl Registry {
    pub(crate) async fn delete(
        &self,
        request: &Request,
        options: &DeleteOptions,
    ) -> Result<Outcome, ApiError> {
        validate_delete_options(options)?;
        if options.ignore_read_errors && Box::pin(self.delete_undecodable(request, options)).await?
        {
            let status = deleted_status(&request.resource, &request.name, "");
            return Ok(Outcome::Status { status, code: 200 });
        }

        let Deletion { entry, uid, removed } = self.delete_one(request, options).await?;

        warn_about_orphans(request, options);
        let resource = &request.resource;
        if removed && !resource.strategy.returns_deleted {
            let status = deleted_status(resource, &request.name, &uid);
            return Ok(Outcome::Status { status, code: 200 });
        }

        Ok(Outcome::object(self.response_bytes(resource, &entry).await?))
    }

    /// Removes a value that cannot be read, without admission or finalizers (KEP-3926). Returns
    /// `false`, and leaves it to the normal rules, if it is readable or absent.
    async fn delete_undecodable(
        &self,
        request: &Request,
        options: &DeleteOptions,
    ) -> Result<bool, ApiError> {
        let unsafe_delete = Attributes { verb: UNSAFE_DELETE_VERB, ..request.attributes() };
        self.authorizer.require(&request.user, &unsafe_delete).await?;

        let etcd = &self.storage.etcd;
        let key = keys::object_key(&request.resource, &request.namespace, &request.name);
        let (Some(stored), _) = etcd.get(&key).await.map_err(store_error)? else {
            return Ok(false);
        };
        let Err(error) = etcd.decode(&key, stored.value).await else { return Ok(false) };
        if is_kms_outage(etcd, &error) {
            let message = format!("{error}. It may be intact, so repair the KMS plugin first");
            return Err(ApiError::Unavailable(message));
        }
        if options.dry_run {
            return Ok(true);
        }

        let is_unchanged = [Precondition { key: key.clone(), revision: stored.revision }];
        let mut writes = resources::release_allocations_by_owner(self, request);
        writes.push(Write::Delete { key });
        let result = etcd.txn(&is_unchanged, writes).await;
        let TxnResult::Committed(revision) = result.map_err(store_error)? else {
            return Err(ApiError::modified(request.resource.resource_name(), &request.name));
        };
        tracing::warn!(key = error.key, user = request.user.name, "deleted an undecodable object");

        // Admission reads the cache. The delete has succeeded even if the wait times out.
        self.storage.cache.wait_for_revision(revision).await;
        Ok(true)
    }

    /// Deletes one object, or marks it as terminating.
    async fn delete_one(
        &self,
        request: &Request,
        options: &DeleteOptions,
    ) -> Result<Deletion, ApiError> {
        let resource = &request.resource;
        let mut current = self.storage.resource_cache(resource).get(&request.key());
        let mut read_from_store = false;
        let mut options = options.clone();

        for _ in 0..MAX_ATTEMPTS {
            let planned = match &current {
                None => Err(request.not_found()),
                Some(entry) => self.plan_deletion(request, &options, entry).await,
            };

            let (action, old) = match planned {
                // The error may stem from a stale cache, so reread from the store once.
                Err(error) if !read_from_store => {
                    read_from_store = true;
                    if !self.refresh_from_store(request, &mut current).await? {
                        return Err(error);
                    }
                    continue;
                }
                planned => planned?,
            };

            let Some(entry) = current.clone() else { return Err(request.not_found()) };
            let record = self.history.describe(request, Mutation::Delete(&old));
            let uid = apimachinery::meta::uid(&old).to_owned();
            let (committed, removed) = match action {
                DeleteAction::Nothing => (CommitResult::Done(entry.clone()), false),
                DeleteAction::Remove(object) if options.dry_run => {
                    let encoded = self.encode_for_storage(resource, *object).await?;
                    (CommitResult::Done(encoded.entry(entry.revision)), true)
                }
                DeleteAction::MarkTerminating(object) if options.dry_run => {
                    let encoded = self.encode_for_storage(resource, *object).await?;
                    (CommitResult::Done(encoded.entry(entry.revision)), false)
                }
                DeleteAction::Remove(object) => {
                    let extras = resources::release_allocations(resource, &old);
                    drop(old);
                    let last = self.encode_for_storage(resource, *object).await?;
                    (self.remove(resource, last, &entry, extras, record).await?, true)
                }
                DeleteAction::MarkTerminating(object) => {
                    let extras = crate::storage::txn::TxnExtras::default();
                    let removable = is_ready_for_removal(resource, &object);
                    let ready = self.encode_for_storage(resource, *object).await?;
                    let marked = self.put(resource, &ready, entry.revision, extras, record).await?;

                    if let (CommitResult::Done(latest), true) = (&marked, removable) {
                        // Watchers see the grace period drop to zero before they see the deletion.
                        current = Some(latest.clone());

                        // The precondition held, and this write changed the version.
                        options.version = None;
                        read_from_store = true;
                        continue;
                    }

                    (marked, false)
                }
            };

            match committed {
                CommitResult::Done(entry) => return Ok(Deletion { entry, uid, removed }),
                CommitResult::Conflict(latest) => {
                    current = latest;
                    read_from_store = true;
                }
                CommitResult::PreconditionFailed => {}
            }
        }

        Err(ApiError::modified(resource.resource_name(), &request.name))
    }

    /// Checks preconditions, runs admission, and decides what to do with the object.
    async fn plan_deletion(
        &self,
        request: &Request,
        options: &DeleteOptions,
        entry: &Arc<Entry>,
    ) -> Result<(DeleteAction, Value), ApiError> {
        let resource = &request.resource;
        let old = list::parse_as(
            resource,
            &*self.convert_to_request_version(resource, entry.clone()).await?,
        );
        check_preconditions(resource, &old, options)?;

        let mut object = old.clone();
        let mut attrs = admission::AdmissionAttributes {
            plugins: &self.admission_plugins,
            storage: &self.storage,
            dialer: &self.dialer,
            authorizer: &self.authorizer,
            request,
            resource,
            object: &mut object,
            old: Some(&old),
        };
        admission::validate(&mut attrs).await?;

        let action = decide_deletion(resource, object, &old, options, self.clock.now());
        Ok((action, old))
    }

    pub(crate) async fn delete_collection(
        &self,
        request: &Request,
        selection: &ListOptions,
        options: &DeleteOptions,
    ) -> Result<Outcome, ApiError> {
        if request.resource.namespaced && request.namespace.is_empty() {
            return Err(ApiError::MethodNotAllowed);
        }

        validate_delete_options(options)?;
        if options.ignore_read_errors {
            return Err(ApiError::bad_request(
                "ignoreStoreReadErrorWithClusterBreakingPotential is not allowed for a collection",
            ));
        }

        warn_about_orphans(request, options);
        let page = self.list_page(request, selection).await?;
        let deletions = futures::stream::iter(page.entries).map(|(_, entry)| async move {
            let object = entry.parse();
            let item_request = Request {
                namespace: apimachinery::meta::namespace(&object).to_owned(),
                name: apimachinery::meta::name(&object).to_owned(),
                action: Action::Delete(options.clone()),
                ..request.clone()
            };

            match self.delete_one(&item_request, options).await {
                // Return the object as it was listed.
                Ok(_) => Ok(Some(list::to_served_version(&request.resource, entry))),
                Err(ApiError::NotFound { .. }) => Ok(None),
                Err(error) => Err(error),
            }
        });

        let items: Vec<_> = deletions.buffered(DELETE_COLLECTION_CONCURRENCY).try_collect().await?;
        Ok(Outcome::List(List {
            revision: page.revision,
            items: items.into_iter().flatten().collect(),
            continue_token: page.continue_token,
            remaining: page.remaining,
        }))
    }
}

/// Applies the deletion rules to the object. Upstream: `rest.BeforeDelete`.
fn decide_deletion(
    resource: &Resource,
    mut object: Value,
    original: &Value,
    options: &DeleteOptions,
    now: jiff::Timestamp,
) -> DeleteAction {
    let strategy = &resource.strategy;
    (strategy.before_delete)(&mut object, now);
    apply_propagation_policy(resource, &mut object, options);

    let grace_period = (strategy.grace_period_seconds)(&object, options.grace_period_seconds);
    let grace_seconds = grace_period.unwrap_or(0);
    let is_terminating = apimachinery::meta::deletion_timestamp(&object).is_some();
    let is_blocked = apimachinery::meta::finalizers(&object).next().is_some()
        || (strategy.blocks_deletion)(&object);

    // A repeated delete can only shorten the grace period.
    if is_terminating {
        let current_grace_seconds =
            object.int_at(&["metadata", "deletionGracePeriodSeconds"]).unwrap_or(0);
        if grace_seconds < current_grace_seconds
            && (options.grace_period_seconds.is_some() || grace_seconds == 0)
        {
            let deadline =
                apimachinery::meta::deletion_timestamp(&object).and_then(apimachinery::time::parse);
            set_deletion_timestamp(
                &mut object,
                deadline.unwrap_or(now),
                current_grace_seconds,
                grace_seconds,
            );
        }
    } else if grace_period.is_some() || is_blocked {
        set_deletion_timestamp(&mut object, now, 0, grace_seconds);
        if apimachinery::meta::generation(&object) > 0 {
            let generation = apimachinery::meta::generation(&object) + 1;
            apimachinery::meta::set_field(&mut object, "generation", generation);
        }
    }

    (strategy.on_terminating)(&mut object);
    let current_grace_seconds =
        object.int_at(&["metadata", "deletionGracePeriodSeconds"]).unwrap_or(0);
    let changed = object != *original;
    let grace_shortened = is_terminating && !is_blocked && changed && !options.dry_run;

    // Stored objects carry no `resourceVersion`.
    object.remove_at(&["metadata", "resourceVersion"]);
    if !is_blocked && current_grace_seconds == 0 && !grace_shortened {
        return DeleteAction::Remove(Box::new(object));
    }

    if changed { DeleteAction::MarkTerminating(Box::new(object)) } else { DeleteAction::Nothing }
}

/// Sets the deletion timestamp and grace period. `deadline` is when the current grace period of
/// `current_grace_seconds` ends.
fn set_deletion_timestamp(
    object: &mut Value,
    deadline: jiff::Timestamp,
    current_grace_seconds: i64,
    grace_seconds: i64,
) {
    let shift = jiff::SignedDuration::from_secs(grace_seconds - current_grace_seconds);
    let new_deadline = deadline.checked_add(shift).unwrap_or(deadline);
    apimachinery::meta::set_field(
        object,
        "deletionTimestamp",
        apimachinery::time::format(new_deadline),
    );
    apimachinery::meta::metadata_mut(object).set("deletionGracePeriodSeconds", grace_seconds);
}

/// Sets the `orphan` or `foregroundDeletion` finalizer for the garbage collector, according to the
/// propagation policy.
fn apply_propagation_policy(resource: &Resource, object: &mut Value, options: &DeleteOptions) {
    let default_policy = match resource.strategy.garbage_collection {
        GarbageCollectionPolicy::DeleteDependents => "Background",
        GarbageCollectionPolicy::OrphanDependents => "Orphan",
        // The garbage collector would never remove the finalizer.
        GarbageCollectionPolicy::Unsupported => return,
    };

    let requested = options.propagation.as_deref();
    let legacy = options.orphan.map(|orphan| if orphan { "Orphan" } else { "Background" });
    let policy = match requested.or(legacy) {
        Some(policy) => policy,
        None if apimachinery::meta::finalizers(object)
            .any(|f| f == ORPHAN_FINALIZER || f == FOREGROUND_FINALIZER) =>
        {
            return;
        }
        None => default_policy,
    };

    let finalizer = match policy {
        "Orphan" => Some(ORPHAN_FINALIZER),
        "Foreground" => Some(FOREGROUND_FINALIZER),
        _ => None,
    };

    let mut finalizers: Vec<Value> = apimachinery::meta::finalizers(object)
        .filter(|f| Some(*f) == finalizer || ![ORPHAN_FINALIZER, FOREGROUND_FINALIZER].contains(f))
        .map(Value::from)
        .collect();

    if let Some(finalizer) = finalizer
        && !finalizers.iter().any(|existing| existing.text() == finalizer)
    {
        finalizers.push(Value::from(finalizer));
    }

    let metadata = apimachinery::meta::metadata_mut(object);
    if finalizers.is_empty() {
        metadata.remove("finalizers");
    } else {
        metadata.set("finalizers", Value::Array(finalizers));
    }
}

pub(super) fn check_preconditions(
    resource: &Resource,
    object: &Value,
    options: &DeleteOptions,
) -> Result<(), ApiError> {
    let conflict = |message: String| ApiError::Conflict {
        resource: ResourceName::new(resource.group.as_ref(), resource.kind.as_ref()),
        name: apimachinery::meta::name(object).to_owned(),
        message,
    };

    let uid = apimachinery::meta::uid(object);
    let version = apimachinery::meta::resource_version(object);
    if let Some(expected) = options.uid.as_deref().filter(|expected| *expected != uid) {
        return Err(conflict(format!(
            "the UID in the precondition ({expected}) does not match the UID in record ({uid}). The object might have \
             been deleted and then recreated"
        )));
    }

    if let Some(expected) = options.version.as_deref().filter(|expected| *expected != version) {
        return Err(conflict(format!(
            "the ResourceVersion in the precondition ({expected}) does not match the ResourceVersion in record \
             ({version}). The object might have been modified"
        )));
    }

    Ok(())
}

fn validate_delete_options(options: &DeleteOptions) -> Result<(), ApiError> {
    let mut errors = FieldErrors::new();
    if options.orphan.is_some()
        && let Some(policy) = &options.propagation
    {
        errors.invalid(
            "propagationPolicy",
            policy.as_str(),
            "orphanDependents and deletionPropagation cannot be both set",
        );
    }

    if let Some(policy) = &options.propagation
        && !matches!(policy.as_str(), "Orphan" | "Background" | "Foreground")
    {
        errors.not_supported(
            "propagationPolicy",
            policy.as_str(),
            &["Foreground", "Background", "Orphan", "nil"],
        );
    }

    for (field, is_set) in [
        ("gracePeriodSeconds", options.grace_period_seconds.is_some()),
        ("orphanDependents", options.orphan.is_some()),
        ("preconditions", options.uid.is_some() || options.version.is_some()),
        ("propagationPolicy", options.propagation.is_some()),
    ] {
        if is_set && options.ignore_read_errors {
            let detail = format!("cannot be set together with .{field}");
            errors.invalid("ignoreStoreReadErrorWithClusterBreakingPotential", true, detail);
        }
    }

    if options.dry_run_given.iter().any(|d| d != "All") {
        let values = options.dry_run_given.iter().map(|d| Value::from(d.as_str())).collect();
        errors.not_supported("dryRun", Value::Array(values), &["All"]);
    }

    if errors.is_empty() {
        return Ok(());
    }

    Err(ApiError::invalid("meta.k8s.io", "DeleteOptions", "", errors))
}

/// Builds the `Status` of a completed deletion.
fn deleted_status(resource: &Resource, name: &str, uid: &str) -> Value {
    let mut details = Value::Object(Map::default());
    details.set("name", name);

    if !resource.group.is_empty() {
        details.set("group", resource.group.as_ref());
    }

    details.set("kind", resource.plural.as_ref());
    details.set("uid", uid);

    let mut status = Value::Object(Map::default());
    status.set("kind", "Status");
    status.set("apiVersion", "v1");
    status.set("metadata", Value::Object(Map::default()));
    status.set("status", "Success");
    status.set("details", details);

    status
}

/// Warns a client that sets no propagation policy if the resource orphans its dependents by default.
fn warn_about_orphans(request: &Request, options: &DeleteOptions) {
    if options.propagation.is_none() && options.orphan.is_none() {
        request.warnings.add(request.resource.strategy.orphan_warning.map(str::to_owned));
    }
}

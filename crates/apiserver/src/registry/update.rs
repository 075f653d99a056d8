//! The `update` and `patch` verbs, including server-side apply. Each reads the object, changes it,
//! and commits with compare-and-swap, retrying on conflict.

use std::sync::Arc;

use api::disabled_fields::drop_disabled_fields;
use api::managedfields::Converter;
use api::resource::Resource;
use api::strategy;
use apimachinery::Subresource;
use apimachinery::codec::Decoded;
use apimachinery::error::ApiError;
use apimachinery::value::Value;
use parking_lot::Mutex;

use super::commit::CommitResult;
use super::field_tracking::FieldTracking;
use super::{Registry, decode};
use crate::admission;
use crate::history::Mutation;
use crate::registry::{Outcome, resources};
use crate::request::{Body, FieldValidation, Format, PatchType, Request, WriteOptions};
use crate::storage::cacher::entry::Entry;
use crate::storage::txn::TxnExtras;

/// The Go type that upstream decodes a patch into, for error messages.
const GO_UNSTRUCTURED_TYPE: &str = "map[string]interface {}";

/// Maximum number of attempts when concurrent writes conflict.
const MAX_ATTEMPTS: usize = 64;

/// After this many attempts, the writer takes the object's lock.
const ATTEMPTS_BEFORE_LOCKING: usize = 3;

/// Maximum number of attempts for an update with a `resourceVersion` precondition: one, plus one in
/// case the cache was stale.
const MAX_PRECONDITION_ATTEMPTS: usize = 2;

/// The result of applying a request to the current object.
#[derive(Debug)]
pub(crate) struct UpdatedObject {
    /// The desired object, before defaulting and the update strategy.
    pub(crate) object: Value,
    /// Whether the object's `resourceVersion` is a precondition set by the client.
    pub(crate) has_precondition: bool,
}

impl UpdatedObject {
    /// Creates a change without a `resourceVersion` precondition.
    pub(crate) fn unconditional(object: Value) -> Self {
        Self { object, has_precondition: false }
    }
}

impl Registry {
    pub(crate) async fn update(
        &self,
        request: &Request,
        body: &Body,
        options: &WriteOptions,
    ) -> Result<Outcome, ApiError> {
        let resource = &request.resource;
        let mut object =
            decode::decode_object(body, resource, options.validation, &request.warnings)?;
        let namespace = if resource.namespaced { request.namespace.as_str() } else { "" };

        if apimachinery::meta::name(&object).is_empty() {
            return Err(missing_name_error(request));
        }

        decode::ensure_name_and_namespace(&mut object, namespace, &request.name)?;

        // A `resourceVersion` of 0 counts as unset.
        let version =
            apimachinery::meta::resource_version(&object).trim_start_matches('0').to_owned();
        check_resource_version_syntax(&version)?;

        let uid = apimachinery::meta::uid(&object).to_owned();
        let tracking = FieldTracking::Update(options);

        // Most updates succeed at once, so the first attempt takes the decoded object and only
        // retries decode again.
        let decoded_object = Mutex::new(Some(object));
        let take_object = || match decoded_object.lock().take() {
            Some(object) => Ok(object),
            None => {
                let already_validated = FieldValidation::Ignore;
                let mut object =
                    decode::decode_object(body, resource, already_validated, &request.warnings)?;
                decode::ensure_name_and_namespace(&mut object, namespace, &request.name)?;
                Ok::<_, ApiError>(object)
            }
        };

        let change = |old: Option<&Value>| match old {
            None if resource.create_on_update && request.subresource.is_none() => {
                if !uid.is_empty() {
                    return Err(uid_conflict(request, &uid, ""));
                }
                Ok(UpdatedObject::unconditional(take_object()?))
            }
            None => Err(request.not_found()),
            Some(old) => {
                if !uid.is_empty() && uid != apimachinery::meta::uid(old) {
                    return Err(uid_conflict(request, &uid, apimachinery::meta::uid(old)));
                }
                if version.is_empty() && resource.update_requires_resource_version {
                    return Err(missing_resource_version_error(request));
                }

                Ok(UpdatedObject {
                    has_precondition: !version.is_empty(),
                    ..UpdatedObject::unconditional(take_object()?)
                })
            }
        };

        self.guaranteed_update(request, change, &tracking, options.dry_run).await
    }

    pub(crate) async fn patch(
        &self,
        request: &Request,
        kind: PatchType,
        body: &Body,
        force: bool,
        options: &WriteOptions,
    ) -> Result<Outcome, ApiError> {
        if kind == PatchType::Apply {
            return self.apply(request, body, force, options).await;
        }

        let resource = &request.resource;
        if kind == PatchType::Strategic && resource.custom {
            return Err(ApiError::UnsupportedPatchType);
        }

        let mut patch = parse_patch(body, kind)?;
        let preconditions =
            [("uid", &options.required_uid), ("resourceVersion", &options.required_version)];
        for (field, required) in preconditions {
            if let Some(required) = required {
                patch.value.set_at(&["metadata", field], required.as_str());
            }
        }

        let change = |old: Option<&Value>| {
            let old = old.ok_or_else(|| request.not_found())?;
            patch_object(request, old, kind, &patch, options.validation)
        };

        let tracking = FieldTracking::Update(options);
        self.guaranteed_update(request, change, &tracking, options.dry_run).await
    }

    /// Handles server-side apply, creating the object if it does not exist.
    async fn apply(
        &self,
        request: &Request,
        body: &Body,
        force: bool,
        options: &WriteOptions,
    ) -> Result<Outcome, ApiError> {
        let resource = &request.resource;
        if !options.manager_given {
            return Err(missing_field_manager_error());
        }

        let decoded = match body.format {
            Format::Json | Format::Protobuf => apimachinery::codec::json::parse(&body.bytes)
                .map(|value| Decoded { value, strict_errors: Vec::new() }),
            Format::Yaml => apimachinery::codec::yaml::parse(&body.bytes),
        }
        .map_err(|error| {
            ApiError::BadRequest(format!("error decoding YAML: {}", error.message()))
        })?;

        if options.validation == FieldValidation::Strict && !decoded.strict_errors.is_empty() {
            return Err(ApiError::BadRequest(format!(
                "error strict decoding YAML: error converting YAML to JSON: {}",
                decoded.strict_errors.join(", ")
            )));
        }

        decode::handle_strict_errors(
            &decoded.strict_errors,
            resource,
            options.validation,
            &request.warnings,
        )?;

        let patch = decoded.value;
        if patch.as_object().is_none() && !patch.is_null() {
            let reason = apimachinery::codec::unmarshal_error_message(&patch, GO_UNSTRUCTURED_TYPE);
            return Err(ApiError::BadRequest(format!(
                "error decoding YAML: error unmarshaling JSON: while decoding JSON: {reason}"
            )));
        }

        validate_apply_configuration(&patch, resource)?;
        let converter = Converter::new(resource);
        let tracking = FieldTracking::Apply(&converter);
        let now = self.clock.now();

        let change = |old: Option<&Value>| {
            if old.is_none()
                && (request.subresource.is_some() || !apimachinery::meta::uid(&patch).is_empty())
            {
                return Err(match apimachinery::meta::uid(&patch) {
                    "" => request.not_found(),
                    uid => uid_not_found_error(request, uid),
                });
            }

            let writer = api::managedfields::FieldManager {
                manager: &options.manager,
                subresource: request.subresource,
                now,
            };

            let merged = api::managedfields::apply(old, &patch, &converter, writer, force)?;
            let mut object = conform_applied(merged, &patch, request)?;
            if apimachinery::meta::name(&object).is_empty() && !options.named_by_key {
                return Err(missing_name_error(request));
            }

            let namespace = if resource.namespaced { request.namespace.as_str() } else { "" };
            decode::ensure_name_and_namespace(&mut object, namespace, &request.name)?;

            let version = apimachinery::meta::resource_version(&patch);
            if !version.is_empty() {
                apimachinery::meta::set_field(&mut object, "resourceVersion", version);
            }

            Ok(UpdatedObject {
                has_precondition: !version.is_empty(),
                ..UpdatedObject::unconditional(object)
            })
        };

        self.guaranteed_update(request, change, &tracking, options.dry_run).await
    }

    /// Parses a stored object, converted to the API version of `resource`.
    pub(super) async fn parse_in_request_version(
        &self,
        resource: &Arc<Resource>,
        entry: Arc<Entry>,
    ) -> Result<Value, ApiError> {
        let converted = self.convert_to_request_version(resource, entry).await?;
        Ok(super::list::parse_as(resource, &converted))
    }

    /// Rereads `current` from the store. Returns whether it was stale, since only then is a retry,
    /// with its webhook calls, worthwhile.
    pub(super) async fn refresh_from_store(
        &self,
        request: &Request,
        current: &mut Option<std::sync::Arc<Entry>>,
    ) -> Result<bool, ApiError> {
        let stored = self
            .storage
            .get_from_store(&request.resource, &request.namespace, &request.name)
            .await?;
        let before = std::mem::replace(current, stored);
        Ok(before.map(|entry| entry.revision) != current.as_ref().map(|entry| entry.revision))
    }

    /// Applies `change` to the current object and stores the result, retrying on conflict.
    /// Upstream: `GuaranteedUpdate`.
    pub(crate) async fn guaranteed_update(
        &self,
        request: &Request,
        change: impl Fn(Option<&Value>) -> Result<UpdatedObject, ApiError>,
        tracking: &FieldTracking<'_>,
        dry_run: bool,
    ) -> Result<Outcome, ApiError> {
        let resource = &request.resource;
        let key = request.key();
        let mut current = self.storage.resource_cache(resource).get(&key);
        let read_from_store =
            || self.storage.get_from_store(resource, &request.namespace, &request.name);
        let mut is_fresh = current.is_none();
        let mut _guard = None;

        if is_fresh {
            // The object may be newer than the cache. So may its namespace, which admission reads
            // from there.
            current =
                self.storage.get_consistent(resource, &request.namespace, &request.name).await?;
        }

        for attempt in 0..MAX_ATTEMPTS {
            if attempt == ATTEMPTS_BEFORE_LOCKING {
                _guard = Some(self.object_locks.lock(&key).await);
                current = read_from_store().await?;
            }

            let old = match &current {
                Some(entry) => Some(self.parse_in_request_version(resource, entry.clone()).await?),
                None => None,
            };

            let prepared = self.prepare_update(request, old.as_ref(), &change, tracking).await;
            let prepared = match prepared {
                // The error may stem from a stale cache, so reread from the store once.
                Err(error) if !is_fresh => {
                    is_fresh = true;
                    if !self.refresh_from_store(request, &mut current).await? {
                        return Err(error);
                    }
                    continue;
                }
                prepared => prepared?,
            };

            let PreparedUpdate { object, has_precondition, extras } = prepared;
            let (Some(entry), Some(old)) = (&current.clone(), old) else {
                match Box::pin(self.create_on_update(request, object, tracking, dry_run)).await {
                    // Another client created the object first, so update that one.
                    Err(ApiError::AlreadyExists { .. }) => current = read_from_store().await?,
                    result => return result,
                }

                continue;
            };

            // Any write migrates an object that is stored in an old version or with an old key.
            let unchanged = is_no_op(&object, &old)
                && (resource.conversion.is_none()
                    || entry.has_api_version(&resource.storage_api_version()))
                && !self.storage.has_stale_key(resource, &request.namespace, &request.name).await?;

            let committed = if unchanged {
                // A no-op is decided on the cached object, so confirm once that the store agrees.
                if !std::mem::replace(&mut is_fresh, true)
                    && !dry_run
                    && self.refresh_from_store(request, &mut current).await?
                {
                    continue;
                }

                CommitResult::Done(entry.clone())
            } else if dry_run {
                self.dry_run_update(resource, object, &old, entry, extras).await?
            } else {
                self.commit_update(request, object, old, entry, extras).await?
            };

            match committed {
                CommitResult::Done(entry) => {
                    return Ok(Outcome::object(self.response_bytes(resource, &entry).await?));
                }
                CommitResult::Conflict(latest) => {
                    current = latest;
                    is_fresh = true;
                }
                CommitResult::PreconditionFailed => {
                    self.storage.wait_until_fresh().await?;
                }
            }

            if has_precondition && attempt + 1 >= MAX_PRECONDITION_ATTEMPTS {
                break;
            }
        }

        Err(ApiError::modified(resource.resource_name(), &request.name))
    }

    /// Checks an update against quota and returns its result without storing it.
    async fn dry_run_update(
        &self,
        resource: &Resource,
        object: Value,
        old: &Value,
        entry: &Entry,
        mut extras: TxnExtras,
    ) -> Result<CommitResult, ApiError> {
        self.charge_quota(resource, &object, Some(old), &mut extras)?;

        let encoded = self.encode_for_storage(resource, object).await?;
        Ok(CommitResult::Done(encoded.entry(entry.revision)))
    }

    /// Stores the new state, or removes a terminating object whose last finalizer is gone.
    async fn commit_update(
        &self,
        request: &Request,
        mut object: Value,
        old: Value,
        entry: &Arc<Entry>,
        mut extras: TxnExtras,
    ) -> Result<CommitResult, ApiError> {
        let resource = &request.resource;
        object.remove_at(&["metadata", "resourceVersion"]);
        if super::delete::is_ready_for_removal(resource, &object) {
            let extras = resources::release_allocations(resource, &old);
            // The response shows the object as this write left it.
            let last = self.encode_for_storage(resource, object).await?;
            return self.remove(resource, last, entry, extras, None).await;
        }

        self.charge_quota(resource, &object, Some(&old), &mut extras)?;
        let record = self.history.describe(request, Mutation::Update { old: &old, new: &object });
        drop(old);

        let encoded = self.encode_for_storage(resource, object).await?;
        self.put(resource, &encoded, entry.revision, extras, record).await
    }

    /// Creates the object for an update or apply that found none. This also requires the `create`
    /// verb.
    async fn create_on_update(
        &self,
        request: &Request,
        mut object: Value,
        tracking: &FieldTracking<'_>,
        dry_run: bool,
    ) -> Result<Outcome, ApiError> {
        let create =
            crate::authorization::rbac::Attributes { verb: "create", ..request.attributes() };
        self.authorizer.require(&request.user, &create).await?;

        if !request.resource.has_verb("create") && !request.resource.custom {
            return Err(ApiError::MethodNotAllowed);
        }

        object.remove_at(&["metadata", "resourceVersion"]);
        let entry = self.insert(request, object, tracking, dry_run).await?;
        Ok(Outcome::created(self.response_bytes(&request.resource, &entry).await?))
    }

    /// Records an update in the `managedFields` of `new`.
    async fn record_update(
        &self,
        request: &Request,
        old: &Value,
        new: &mut Value,
        tracking: &FieldTracking<'_>,
    ) {
        let now = self.clock.now();
        let converter = Converter::new(&request.resource);
        let record = |new: &mut Value| tracking.record(Some(old), new, request, &converter, now);

        // A write in the storage version must succeed while the webhook is down, or an operator
        // could not remove its finalizers. The ownership is then an estimate.
        if request.resource.conversion.as_ref().is_some_and(|c| !c.webhook.is_null())
            && let Err(error) = self.with_conversions(&converter, || record(&mut new.clone())).await
        {
            tracing::warn!(%error, "failed to convert an object to track field ownership");
        }

        record(new);
    }

    /// Runs the steps before the commit: the change, defaulting, admission, the update strategy,
    /// validation and allocation.
    async fn prepare_update(
        &self,
        request: &Request,
        old: Option<&Value>,
        change: &impl Fn(Option<&Value>) -> Result<UpdatedObject, ApiError>,
        tracking: &FieldTracking<'_>,
    ) -> Result<PreparedUpdate, ApiError> {
        let resource = &request.resource;
        if let Some(old) = old {
            admission::plugins::node_restriction::check_before_update(request, old)?;
        }

        let UpdatedObject { mut object, has_precondition } = match tracking {
            FieldTracking::Apply(converter) => {
                self.with_conversions(converter, || change(old)).await??
            }
            _ => change(old)?,
        };
        let Some(old) = old else {
            return Ok(PreparedUpdate { object, has_precondition, extras: TxnExtras::default() });
        };

        if has_precondition
            && apimachinery::meta::resource_version(&object)
                != apimachinery::meta::resource_version(old)
        {
            return Err(ApiError::modified(resource.resource_name(), &request.name));
        }

        api::managedfields::normalize_reset_request(&mut object, resource);
        api::defaults::apply_defaults(&mut object, resource);
        self.record_update(request, old, &mut object, tracking).await;

        let mut attrs = admission::AdmissionAttributes {
            plugins: &self.admission_plugins,
            storage: &self.storage,
            dialer: &self.dialer,
            authorizer: &self.authorizer,
            request,
            resource,
            object: &mut object,
            old: Some(old),
        };
        admission::mutate(&mut attrs).await?;
        drop_disabled_fields(attrs.object, Some(old), resource);

        let normalized_old = strategy::align_quantity_notation(attrs.object, old, resource);
        let comparable_old = normalized_old.as_ref().unwrap_or(old);
        match request.subresource {
            None => strategy::prepare_for_update(attrs.object, comparable_old, resource),
            Some(subresource) => {
                strategy::prepare_for_subresource_update(attrs.object, old, resource, subresource)?;
            }
        }

        (resource.strategy.prepare_for_write)(attrs.object, Some(old), self.clock.now());

        // Only now is the effective change known, since an empty list may be stored as absent.
        api::managedfields::restore_if_unchanged(old, attrs.object);
        let errors = crate::blocking::run(resource.custom, || match request.subresource {
            None => api::validation::validate_update(resource, attrs.object, comparable_old),
            // The server restricts what a binding writes, so it needs no validation.
            Some(Subresource::Binding) => apimachinery::error::FieldErrors::new(),
            Some(subresource) => {
                strategy::validate_subresource_update(attrs.object, old, resource, subresource)
            }
        });

        request.warnings.add(errors.ratcheted().to_vec());
        if !errors.is_empty() {
            let group = &resource.storage_group;
            return Err(ApiError::invalid(group, &resource.kind, &request.name, errors));
        }

        request.warnings.add(match request.subresource {
            None => [
                api::validation::collect_warnings(resource, attrs.object, Some(old)),
                well_known::annotations::warnings(&resource.kind, attrs.object, Some(old)),
            ]
            .concat(),
            Some(Subresource::Status) => api::warnings::status_warnings(resource, attrs.object),
            Some(_) => Vec::new(),
        });
        let extras = match super::delete::is_ready_for_removal(resource, attrs.object) {
            true => TxnExtras::default(),
            false => resources::allocate(self, resource, attrs.object, Some(old))?,
        };
        admission::validate(&mut attrs).await?;

        Ok(PreparedUpdate { object, has_precondition, extras })
    }
}

struct PreparedUpdate {
    object: Value,
    has_precondition: bool,
    /// The allocations to commit with the object.
    extras: TxnExtras,
}

/// Returns whether the write is a no-op. In that case `managedFields` keeps its timestamps.
fn is_no_op(new: &Value, old: &Value) -> bool {
    apimachinery::meta::equal_except_field(new, old, "resourceVersion")
}

fn check_same_kind(object: &mut Value, old: &Value, resource: &Resource) -> Result<(), ApiError> {
    let (version, kind) = apimachinery::meta::type_meta(object);
    let (expected_version, expected) = apimachinery::meta::type_meta(old);
    if kind != expected && resource.custom {
        return Err(decode::wrong_custom_kind(object, resource));
    }

    if kind != expected {
        return Err(ApiError::BadRequest(format!(
            "the kind in the data ({kind}) does not match the expected kind ({expected})"
        )));
    }

    if version != expected_version && resource.custom {
        let mut errors = apimachinery::error::FieldErrors::new();
        errors.invalid("apiVersion", version, format!("must be {expected_version}"));
        return Err(ApiError::invalid(
            &resource.group,
            kind,
            apimachinery::meta::name(old),
            errors,
        ));
    }

    if version != expected_version {
        return Err(ApiError::BadRequest(format!(
            "the API version in the data ({version}) does not match the expected API version ({})",
            resource.api_version()
        )));
    }

    Ok(())
}

/// Applies a JSON, merge or strategic merge patch to `old` and decodes the result.
fn patch_object(
    request: &Request,
    old: &Value,
    kind: PatchType,
    patch: &Decoded,
    validation: FieldValidation,
) -> Result<UpdatedObject, ApiError> {
    let resource = &request.resource;
    let Decoded { value: patch, strict_errors } = patch;
    let patched = || apply_patch(old.clone(), kind, patch, resource);

    // For the error message, reapply the patch to show the result before schema decoding.
    let invalid_patch = |detail| match patched() {
        _ if kind == PatchType::Strategic => {
            invalid_patch_error(apimachinery::codec::format_go_value(patch), detail)
        }
        Ok(rendered) => invalid_patch_error(rendered.to_string(), detail),
        Err(error) => error,
    };

    // Fields that the patch does not mention are already in their stored form.
    let patched_fields = (kind != PatchType::Json && !resource.custom).then_some(patch);
    let decoded =
        apimachinery::codec::normalize_patched(patched()?, &resource.schema, patched_fields);

    let decoded = decoded.map_err(|error| {
        let detail = match &error {
            apimachinery::codec::DecodeError::Mismatch {
                actual, expected: expected_type, ..
            } if kind == PatchType::Strategic => type_mismatch_message(actual, expected_type),
            other => other.message(),
        };
        invalid_patch(detail)
    })?;

    let strict_errors = [&strict_errors[..], &decoded.strict_errors].concat();
    if validation == FieldValidation::Strict && !strict_errors.is_empty() {
        return Err(invalid_patch(format!("strict decoding error: {}", strict_errors.join(", "))));
    }

    decode::handle_strict_errors(&strict_errors, resource, validation, &request.warnings)?;
    let mut object = decoded.value;
    let version = apimachinery::meta::resource_version(&object);
    check_resource_version_syntax(version)?;
    let has_precondition =
        !version.is_empty() && version != apimachinery::meta::resource_version(old);

    if apimachinery::meta::name(&object).is_empty() {
        return Err(missing_name_error(request));
    }
    if !resource.custom {
        decode::default_type_meta(&mut object, resource);
        if kind != PatchType::Strategic
            && let Some(detail) = conversion_failure(&object, resource)
        {
            return Err(invalid_patch(detail));
        }
    }

    check_same_kind(&mut object, old, resource)?;
    decode::ensure_name_and_namespace(
        &mut object,
        apimachinery::meta::namespace(old),
        apimachinery::meta::name(old),
    )?;

    Ok(UpdatedObject { object, has_precondition })
}

fn check_resource_version_syntax(version: &str) -> Result<(), ApiError> {
    if version.is_empty() || version.parse::<u64>().is_ok() {
        return Ok(());
    }

    Err(ApiError::Unexpected(format!("strconv.ParseUint: parsing {version:?}: invalid syntax")))
}

/// Returns upstream's decoding error if a patch changed the type of a built-in object.
fn conversion_failure(object: &Value, resource: &Resource) -> Option<String> {
    let (api_version, kind) = apimachinery::meta::type_meta(object);
    let (group, version) = apimachinery::meta::split_api_version(api_version);
    if group == resource.group && version == resource.version && kind == resource.kind {
        return None;
    }

    Some(match apimachinery::schema::type_for_kind(group, version, kind) {
        Some(_) => format!(
            "converting ({version}.{kind}) to ({}): unknown conversion",
            resource.internal_name()
        ),
        None => format!(
            "no kind {kind:?} is registered for version {api_version:?} in scheme \
             \"pkg/api/legacyscheme/scheme.go:30\""
        ),
    })
}

fn apply_patch(
    mut target: Value,
    kind: PatchType,
    patch: &Value,
    resource: &Resource,
) -> Result<Value, ApiError> {
    Ok(match kind {
        PatchType::Json => apimachinery::patch::json::apply(target, patch)?,
        PatchType::Strategic => {
            apimachinery::patch::strategic::apply(target, patch, &resource.schema)?
        }
        PatchType::Merge | PatchType::Apply => {
            apimachinery::patch::merge::apply(&mut target, patch.clone());
            target
        }
    })
}

/// Parses a patch and collects its strict decoding errors. A merge patch must be an object.
fn parse_patch(body: &Body, kind: PatchType) -> Result<Decoded, ApiError> {
    let prefix = if kind == PatchType::Strategic { "" } else { "error decoding patch: " };
    let mut patch = apimachinery::codec::json::parse_strict(&body.bytes)
        .map_err(|error| ApiError::BadRequest(format!("{prefix}{}", error.message())))?;

    // Go decodes `null` as an empty list or map.
    if patch.value.is_null() {
        patch.value = match kind {
            PatchType::Json => Value::Array(Vec::new()),
            PatchType::Strategic => Value::object(),
            PatchType::Merge | PatchType::Apply => {
                return Err(ApiError::bad_request("Invalid JSON Patch"));
            }
        };
    }

    if kind == PatchType::Json {
        let unknown = patch.value.items().iter().enumerate().flat_map(|(index, operation)| {
            let names = operation.members().map(|(name, _)| name);
            names
                .filter(|name| !["op", "path", "from", "value"].contains(name))
                .map(move |name| format!("unknown field \"[{index}].{name}\""))
        });

        let mut problems: Vec<String> = patch.strict_errors.into_iter().chain(unknown).collect();

        // Sort by operation index, the order in which upstream reports them.
        problems.sort_by_key(|problem| {
            problem.split(['[', ']']).nth(1).and_then(|index| index.parse::<u32>().ok())
        });
        patch.strict_errors =
            problems.iter().map(|problem| format!("json patch {problem}")).collect();
        return Ok(patch);
    }

    if patch.value.as_object().is_some() {
        return Ok(patch);
    }

    let reason = apimachinery::codec::unmarshal_error_message(&patch.value, GO_UNSTRUCTURED_TYPE);
    Err(ApiError::BadRequest(format!("{prefix}{reason}")))
}

/// Builds the error for a patch whose result is not a valid object of its kind. As upstream, it
/// quotes the result.
pub(super) fn invalid_patch_error(rendered: String, detail: String) -> ApiError {
    let mut errors = apimachinery::error::FieldErrors::new();
    errors.invalid("patch", rendered, detail);
    ApiError::invalid("", "", "", errors)
}

/// Returns upstream's message for a value of the wrong type in a strategic merge patch.
fn type_mismatch_message(actual: &str, expected_type: &str) -> String {
    let kind = match actual.split(' ').next() {
        Some("object") => "map",
        Some("array") => "slice",
        Some("number") => "int64",
        other => other.unwrap_or_default(),
    };

    match expected_type {
        "string" if kind == "int64" => format!("cannot convert {kind} to {expected_type}"),
        _ if expected_type.starts_with("[]") => format!("cannot restore slice from {kind}"),
        _ if expected_type.starts_with("map[") || expected_type == "v1.ResourceList" => {
            format!("cannot restore map from {kind}")
        }
        _ if expected_type.contains('.') => format!("cannot restore struct from: {kind}"),
        _ => format!("unrecognized type: {expected_type}"),
    }
}

/// Decodes the result of an apply against the schema, normalizing quantities, timestamps and bytes
/// as for any other write.
fn conform_applied(merged: Value, patch: &Value, request: &Request) -> Result<Value, ApiError> {
    let resource = &request.resource;
    if resource.custom {
        let errors = api::validation::custom_resource::validate_applied_nulls(
            resource,
            &merged,
            request.subresource,
        );
        if errors.is_empty() {
            return Ok(merged);
        }

        return Err(ApiError::invalid(&resource.group, &resource.kind, &request.name, errors));
    }

    let normalized = apimachinery::codec::normalize_patched(merged, &resource.schema, Some(patch));
    normalized.map(|normalized| normalized.value).map_err(|error| {
        let reason = error.message();
        ApiError::Unexpected(format!("failed to convert new object to proper version: {reason}"))
    })
}

/// Checks that an apply configuration has the right type and no `managedFields`.
pub(super) fn validate_apply_configuration(
    patch: &Value,
    resource: &Resource,
) -> Result<(), ApiError> {
    let (version, kind) = apimachinery::meta::type_meta(patch);
    if kind != resource.kind || version != resource.api_version() {
        let (group, version) = apimachinery::meta::split_api_version(version);
        return Err(ApiError::BadRequest(format!(
            "invalid object type: {group}/{version}, Kind={kind}"
        )));
    }

    if patch.at(&["metadata", "managedFields"]).is_some_and(|m| m.as_array().is_some()) {
        return Err(ApiError::BadRequest("metadata.managedFields must be nil".into()));
    }

    Ok(())
}

fn uid_not_found_error(request: &Request, uid: &str) -> ApiError {
    ApiError::Conflict {
        resource: request.resource.resource_name(),
        name: request.name.clone(),
        message: format!(
            "uid mismatch: the provided object specified uid {uid}, and no existing object was \
             found"
        ),
    }
}

pub(super) fn missing_field_manager_error() -> ApiError {
    let mut errors = apimachinery::error::FieldErrors::new();
    errors.required("fieldManager", "is required for apply patch");
    ApiError::invalid("meta.k8s.io", "PatchOptions", "", errors)
}

pub(super) fn missing_name_error(request: &Request) -> ApiError {
    ApiError::BadRequest(format!(
        "the name of the object ({} based on URL) was undeterminable: name must be provided",
        request.name
    ))
}

fn missing_resource_version_error(request: &Request) -> ApiError {
    let mut errors = apimachinery::error::FieldErrors::new();
    errors.invalid("metadata.resourceVersion", 0, "must be specified for an update");
    let resource = &request.resource;
    ApiError::invalid(&resource.group, &resource.plural, &request.name, errors)
}

pub(super) fn uid_conflict(request: &Request, expected: &str, actual: &str) -> ApiError {
    precondition_conflict(request, "UID", expected, actual)
}

/// Builds the error of upstream's storage layer for a failed precondition on a metadata `field`.
pub(super) fn precondition_conflict(
    request: &Request,
    field: &str,
    expected: &str,
    actual: &str,
) -> ApiError {
    let key =
        storage_format::keys::object_key(&request.resource, &request.namespace, &request.name);
    ApiError::Conflict {
        resource: request.resource.resource_name(),
        name: request.name.clone(),
        message: format!(
            "StorageError: invalid object, Code: 4, Key: {}, ResourceVersion: 0, AdditionalErrorMsg: Precondition \
             failed: {field} in precondition: {expected}, {field} in object meta: {actual}",
            String::from_utf8_lossy(&key)
        ),
    }
}

//! PUT and PATCH: read, change, compare and swap, and again if somebody else was faster.

use std::sync::Arc;

use api::catalog::Resource;
use api::strategy;
use apimachinery::codec::Decoded;
use apimachinery::error::ApiError;
use apimachinery::value::Value;
use parking_lot::Mutex;

use super::commit::{Claims, Committed};
use super::create::Track;
use super::{Api, decode};
use crate::admission;
use crate::admission::plugins::resource_quota;
use crate::registry::resources;
use crate::request::{Body, FieldValidation, Format, Outcome, PatchType, Request, WriteOptions};
use crate::storage::cacher::entry::Entry;

/// What a patch is to upstream's code.
const ANY_OBJECT: &str = "map[string]interface {}";
/// Attempts of one update against concurrent writers.
const TRIES_MAX: usize = 64;
/// After so many it waits in line.
const TRIES_OUT_OF_TURN: usize = 3;
/// Attempts of an update that names the revision it expects: one, and one more if our own view was old.
const PINNED_TRIES: usize = 2;

/// What a change asks for.
#[derive(Debug)]
pub(crate) struct Change {
    /// The object as it should be, before strategy and defaults.
    pub(crate) object: Value,
    /// The resourceVersion the client expects, if it named one.
    pub(crate) pinned: bool,
}

impl Change {
    /// A change of which there is nothing more to say.
    pub(crate) fn to(object: Value) -> Self {
        Self { object, pinned: false }
    }
}

impl Api {
    pub(crate) async fn update(
        &self,
        request: &Request,
        body: &Body,
        options: &WriteOptions,
    ) -> Result<Outcome, ApiError> {
        let resource = &request.resource;
        let mut object = decode::object(body, resource, options.validation, &request.warnings)?;
        let namespace = if resource.namespaced { request.namespace.as_str() } else { "" };
        if apimachinery::meta::name(&object).is_empty() {
            return Err(nameless(request));
        }
        decode::place(&mut object, namespace, &request.name)?;
        // Version 0 is none.
        let version =
            apimachinery::meta::resource_version(&object).trim_start_matches('0').to_owned();
        if !version.is_empty() && version.parse::<u64>().is_err() {
            return Err(ApiError::Unexpected(format!(
                "strconv.ParseUint: parsing {version:?}: invalid syntax"
            )));
        }
        let uid = apimachinery::meta::uid(&object).to_owned();
        let track = Track::Update(options);
        // Most objects are written at the first try: only another one reads the body again.
        let first = Mutex::new(Some(object));
        let wanted = || match first.lock().take() {
            Some(object) => Ok(object),
            None => {
                let known = FieldValidation::Ignore;
                let mut object = decode::object(body, resource, known, &request.warnings)?;
                decode::place(&mut object, namespace, &request.name)?;
                Ok::<_, ApiError>(object)
            }
        };
        let change = |old: Option<&Value>| match old {
            None if resource.create_on_update && request.subresource.is_empty() => {
                if !uid.is_empty() {
                    return Err(uid_conflict(request, &uid, ""));
                }
                Ok(Change::to(wanted()?))
            }
            None => Err(request.not_found()),
            Some(old) => {
                if !uid.is_empty() && uid != apimachinery::meta::uid(old) {
                    return Err(uid_conflict(request, &uid, apimachinery::meta::uid(old)));
                }
                if version.is_empty() && resource.update_needs_version {
                    return Err(needs_version(request));
                }
                Ok(Change { pinned: !version.is_empty(), ..Change::to(wanted()?) })
            }
        };
        self.modify(request, change, &track, options.dry_run).await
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
        let Decoded { value: patch, strict } = read_patch(body, kind)?;
        let change = |old: Option<&Value>| {
            let old = old.ok_or_else(|| request.not_found())?;
            let patched = || -> Result<Value, ApiError> {
                Ok(match kind {
                    PatchType::Json => apimachinery::patch::json::apply(old.clone(), &patch)?,
                    PatchType::Strategic => apimachinery::patch::strategic::apply(
                        old.clone(),
                        &patch,
                        &resource.schema,
                    )?,
                    PatchType::Merge | PatchType::Apply => {
                        let mut target = old.clone();
                        apimachinery::patch::merge::apply(&mut target, patch.clone());
                        target
                    }
                })
            };
            // Once more, to be shown as it was before it was read as its kind.
            let badly = |detail| match patched() {
                _ if kind == PatchType::Strategic => {
                    patched_badly(apimachinery::codec::go_text(&patch), detail)
                }
                Ok(shown) => patched_badly(shown.to_string(), detail),
                Err(error) => error,
            };
            // What a patch does not name is as it was stored.
            let named = (kind != PatchType::Json && !resource.custom).then_some(&patch);
            let decoded = apimachinery::codec::conform_named(patched()?, &resource.schema, named);
            let decoded = decoded.map_err(|error| {
                let detail = match &error {
                    apimachinery::codec::DecodeError::Mismatch { found, wanted, .. }
                        if kind == PatchType::Strategic =>
                    {
                        not_restored(found, wanted)
                    }
                    other => other.message(),
                };
                badly(detail)
            })?;
            let strict = [&strict[..], &decoded.strict].concat();
            if options.validation == FieldValidation::Strict && !strict.is_empty() {
                return Err(badly(format!("strict decoding error: {}", strict.join(", "))));
            }
            decode::strictness(&strict, resource, options.validation, &request.warnings)?;
            let mut object = decoded.value;
            let version = apimachinery::meta::resource_version(&object);
            let pinned =
                !version.is_empty() && version != apimachinery::meta::resource_version(old);
            if apimachinery::meta::name(&object).is_empty() {
                return Err(nameless(request));
            }
            if !resource.custom {
                decode::assume_kind(&mut object, resource);
            }
            same_kind(&mut object, old, resource)?;
            decode::place(
                &mut object,
                apimachinery::meta::namespace(old),
                apimachinery::meta::name(old),
            )?;
            Ok(Change { object, pinned })
        };
        let track = Track::Update(options);
        self.modify(request, change, &track, options.dry_run).await
    }

    async fn apply(
        &self,
        request: &Request,
        body: &Body,
        force: bool,
        options: &WriteOptions,
    ) -> Result<Outcome, ApiError> {
        let resource = &request.resource;
        if !options.manager_given {
            return Err(no_manager());
        }
        let decoded = match body.format {
            Format::Json | Format::Protobuf => apimachinery::codec::json::parse(&body.bytes)
                .map(|value| Decoded { value, strict: Vec::new() }),
            Format::Yaml => apimachinery::codec::yaml::parse(&body.bytes),
        }
        .map_err(|error| {
            ApiError::BadRequest(format!("error decoding YAML: {}", error.message()))
        })?;
        if options.validation == FieldValidation::Strict && !decoded.strict.is_empty() {
            return Err(ApiError::BadRequest(format!(
                "error strict decoding YAML: error converting YAML to JSON: {}",
                decoded.strict.join(", ")
            )));
        }
        decode::strictness(&decoded.strict, resource, options.validation, &request.warnings)?;
        let patch = decoded.value;
        if patch.as_object().is_none() {
            let why = apimachinery::codec::misread(&patch, ANY_OBJECT);
            return Err(ApiError::BadRequest(format!(
                "error decoding YAML: error unmarshaling JSON: while decoding JSON: {why}"
            )));
        }
        check_applied(&patch, resource)?;
        let track = Track::Apply;
        let now = self.clock.now();
        let change = |old: Option<&Value>| {
            if old.is_none()
                && (!request.subresource.is_empty() || !apimachinery::meta::uid(&patch).is_empty())
            {
                return Err(match apimachinery::meta::uid(&patch) {
                    "" => request.not_found(),
                    uid => no_such_uid(request, uid),
                });
            }
            let writer = api::managedfields::Writer {
                manager: &options.manager,
                subresource: &request.subresource,
                now,
            };
            let merged = api::managedfields::apply(old, &patch, resource, writer, force)?;
            let mut object = as_its_kind(merged, &patch, request)?;
            if apimachinery::meta::name(&object).is_empty() && !options.named_by_key {
                return Err(nameless(request));
            }
            let namespace = if resource.namespaced { request.namespace.as_str() } else { "" };
            decode::place(&mut object, namespace, &request.name)?;
            let version = apimachinery::meta::resource_version(&patch);
            if !version.is_empty() {
                apimachinery::meta::set(&mut object, "resourceVersion", version);
            }
            Ok(Change { pinned: !version.is_empty(), ..Change::to(object) })
        };
        self.modify(request, change, &track, options.dry_run).await
    }

    /// Replaces what the cache had by what the store has. Whether it was behind: only then are webhooks asked again.
    pub(super) async fn refresh(
        &self,
        request: &Request,
        current: &mut Option<std::sync::Arc<Entry>>,
    ) -> Result<bool, ApiError> {
        let stored = self.stored(&request.resource, &request.namespace, &request.name).await?;
        let before = std::mem::replace(current, stored);
        Ok(before.map(|entry| entry.revision) != current.as_ref().map(|entry| entry.revision))
    }

    /// Runs `change` on the object as it is and stores the result, again while others write at the same time.
    pub(crate) async fn modify(
        &self,
        request: &Request,
        change: impl Fn(Option<&Value>) -> Result<Change, ApiError>,
        track: &Track<'_>,
        dry_run: bool,
    ) -> Result<Outcome, ApiError> {
        let (resource, key) = (&request.resource, request.key());
        let mut current = self.shelf(resource).get(&key);
        let stored = || self.stored(resource, &request.namespace, &request.name);
        let (mut fresh, mut _turn) = (current.is_none(), None);
        if fresh {
            // Perhaps it is newer than the cache. So may its namespace be, whose rules admission looks for there.
            current = self.find(resource, &request.namespace, &request.name).await?;
        }
        for attempt in 0..TRIES_MAX {
            if attempt == TRIES_OUT_OF_TURN {
                (_turn, current) = (Some(self.object_turns.take(&key).await), stored().await?);
            }
            let old = match &current {
                Some(entry) => Some(self.shown(resource, entry.clone()).await?),
                None => None,
            };
            let old = old.map(|entry| super::list::parsed(resource, &entry));
            let decided = self.decide(request, old.as_ref(), &change, track).await;
            let decided = match decided {
                Err(error) if !fresh => {
                    fresh = true;
                    if !self.refresh(request, &mut current).await? {
                        return Err(error);
                    }
                    continue;
                }
                decided => decided?,
            };
            let Decided { object, pinned, mut claims } = decided;
            let (Some(entry), Some(old)) = (&current.clone(), old) else {
                match Box::pin(self.insert_instead(request, object, track, dry_run)).await {
                    // Somebody else was faster: now there is something to change.
                    Err(ApiError::AlreadyExists { .. }) => current = stored().await?,
                    done => return done,
                }
                continue;
            };
            // What was stored in another version is stored anew by any write.
            let unchanged = same(&object, &old)
                && (resource.form.is_none() || entry.is_of(&resource.storage_api_version()));
            let committed = if unchanged {
                if !std::mem::replace(&mut fresh, true)
                    && !dry_run
                    && self.refresh(request, &mut current).await?
                {
                    continue;
                }
                Committed::Done(entry.clone())
            } else if dry_run {
                resource_quota::claim(self, resource, &object, Some(&old), &mut claims)?;
                Committed::Done(self.ready(resource, object).await?.entry(entry.revision))
            } else {
                self.swap(resource, object, old, entry, claims).await?
            };
            match committed {
                Committed::Done(entry) => {
                    return Ok(Outcome::object(self.serve(resource, &entry).await?, false));
                }
                Committed::Changed(now) => {
                    current = now;
                    fresh = true;
                }
                Committed::ClaimTaken => {
                    self.catch_up().await?;
                }
            }
            if pinned && attempt + 1 >= PINNED_TRIES {
                break;
            }
        }
        Err(ApiError::modified(resource.resource_name(), &request.name))
    }

    /// Stores the new state, or removes the object if nothing holds it any more.
    async fn swap(
        &self,
        resource: &Resource,
        mut object: Value,
        old: Value,
        entry: &Arc<Entry>,
        mut claims: Claims,
    ) -> Result<Committed, ApiError> {
        object.remove_at(&["metadata", "resourceVersion"]);
        if super::delete::released(resource, &object) {
            let claims = resources::on_delete(self, resource, &old);
            // The answer shows the object as this write left it.
            return self.remove(resource, self.ready(resource, object).await?, entry, claims).await;
        }
        resource_quota::claim(self, resource, &object, Some(&old), &mut claims)?;
        drop(old);
        self.put(resource, &self.ready(resource, object).await?, entry.revision, claims).await
    }

    async fn insert_instead(
        &self,
        request: &Request,
        mut object: Value,
        track: &Track<'_>,
        dry_run: bool,
    ) -> Result<Outcome, ApiError> {
        let create =
            crate::authorization::rbac::Attributes { verb: "create", ..request.attributes() };
        self.authorizer.check(&request.user, &create)?;
        if !request.resource.has_verb("create") && !request.resource.custom {
            return Err(ApiError::MethodNotAllowed);
        }
        object.remove_at(&["metadata", "resourceVersion"]);
        let entry = self.insert(request, object, track, dry_run).await?;
        Ok(Outcome::object(self.serve(&request.resource, &entry).await?, true))
    }

    /// Everything between the change and the transaction.
    async fn decide(
        &self,
        request: &Request,
        old: Option<&Value>,
        change: &impl Fn(Option<&Value>) -> Result<Change, ApiError>,
        track: &Track<'_>,
    ) -> Result<Decided, ApiError> {
        let resource = &request.resource;
        if let Some(old) = old {
            admission::plugins::node_restriction::check_before_update(request, old)?;
        }
        let Change { mut object, pinned } = change(old)?;
        let Some(old) = old else {
            return Ok(Decided { object, pinned, claims: Claims::default() });
        };
        if pinned
            && apimachinery::meta::resource_version(&object)
                != apimachinery::meta::resource_version(old)
        {
            return Err(ApiError::modified(resource.resource_name(), &request.name));
        }
        api::defaults::apply(&mut object, resource);
        let now = self.clock.now();
        track.record(Some(old), &mut object, request, now);
        let mut review =
            admission::Review { api: self, request, resource, object: &mut object, old: Some(old) };
        admission::mutate(&mut review).await?;
        let respelled = strategy::in_notation_of(review.object, old, resource);
        let compared = respelled.as_ref().unwrap_or(old);
        match request.subresource.as_str() {
            "" => strategy::prepare_for_update(review.object, compared, resource),
            "status" => strategy::prepare_for_status_update(review.object, old, resource),
            _ => {
                resources::prepare_subresource(request, review.object, old)?;
                api::defaults::apply(review.object, resource);
            }
        }
        resources::complete(self, resource, review.object, Some(old));
        // Only now is it known what of the change is left: an empty list may be stored as none.
        api::managedfields::settle_unchanged(old, review.object);
        let errors = match request.subresource.as_str() {
            "" => api::validation::validate_update(resource, review.object, compared),
            // What these write is not the client's own choice.
            "binding" | "finalize" => apimachinery::error::FieldErrors::new(),
            _ => {
                let mut errors =
                    api::validation::validate_status_update(resource, review.object, old);
                resources::check_subresource(request, review.object, old, &mut errors);
                errors
            }
        };
        if !errors.is_empty() {
            let group = &resource.storage_group;
            return Err(ApiError::invalid(group, &resource.kind, &request.name, errors));
        }
        request.warnings.add(api::validation::warnings(resource, review.object, Some(old)));
        let claims = match super::delete::released(resource, review.object) {
            true => Claims::default(),
            false => resources::choose(self, resource, review.object, Some(old))?,
        };
        admission::validate(&mut review).await?;
        Ok(Decided { object, pinned, claims })
    }
}

struct Decided {
    object: Value,
    pinned: bool,
    /// What was chosen for it.
    claims: Claims,
}

/// Whether a write would change nothing. The record of owners keeps its times then.
fn same(new: &Value, old: &Value) -> bool {
    apimachinery::meta::same_but(new, old, "resourceVersion")
}

fn same_kind(object: &mut Value, old: &Value, resource: &Resource) -> Result<(), ApiError> {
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
    if version != expected_version {
        return Err(ApiError::BadRequest(format!(
            "the API version in the data ({version}) does not match the expected API version ({})",
            resource.api_version()
        )));
    }
    Ok(())
}

/// A patch, and what a strict reader objects to in it. Those that are merged are objects.
fn read_patch(body: &Body, kind: PatchType) -> Result<Decoded, ApiError> {
    let mut patch = apimachinery::codec::json::parse_strict(&body.bytes).map_err(|error| {
        ApiError::BadRequest(format!("error decoding patch: {}", error.message()))
    })?;
    if kind == PatchType::Json {
        let unknown = patch.value.items().iter().enumerate().flat_map(|(at, operation)| {
            let names = operation.members().map(|(name, _)| name);
            names
                .filter(|name| !["op", "path", "from", "value"].contains(name))
                .map(move |name| format!("unknown field \"[{at}].{name}\""))
        });
        let mut all: Vec<String> = patch.strict.into_iter().chain(unknown).collect();
        // By operation, as upstream comes upon them.
        all.sort_by_key(|said| said.split(['[', ']']).nth(1).and_then(|at| at.parse::<u32>().ok()));
        patch.strict = all.iter().map(|said| format!("json patch {said}")).collect();
        return Ok(patch);
    }
    if patch.value.as_object().is_some() {
        return Ok(patch);
    }
    let why = apimachinery::codec::misread(&patch.value, ANY_OBJECT);
    let head = if kind == PatchType::Merge { "error decoding patch: " } else { "" };
    Err(ApiError::BadRequest(format!("{head}{why}")))
}

/// A patch whose result is no object of its kind; the result is shown as text, as upstream does.
pub(super) fn patched_badly(shown: String, detail: String) -> ApiError {
    let mut errors = apimachinery::error::FieldErrors::new();
    errors.invalid("patch", shown, detail);
    ApiError::invalid("", "", "", errors)
}

/// How upstream's code says that a part of a strategic patch is of the wrong type.
fn not_restored(found: &str, wanted: &str) -> String {
    let kind = match found.split(' ').next() {
        Some("object") => "map",
        Some("array") => "slice",
        Some("number") => "int64",
        other => other.unwrap_or_default(),
    };
    match wanted {
        "string" if kind == "int64" => format!("cannot convert {kind} to {wanted}"),
        _ if wanted.starts_with("[]") => format!("cannot restore slice from {kind}"),
        _ if wanted.starts_with("map[") || wanted == "v1.ResourceList" => {
            format!("cannot restore map from {kind}")
        }
        _ if wanted.contains('.') => format!("cannot restore struct from: {kind}"),
        _ => format!("unrecognized type: {wanted}"),
    }
}

/// What an apply has made, with amounts, times and bytes read as in any other write.
fn as_its_kind(merged: Value, patch: &Value, request: &Request) -> Result<Value, ApiError> {
    let resource = &request.resource;
    if resource.custom {
        let errors = api::apiextensions::applied_nulls(resource, &merged, &request.subresource);
        if errors.is_empty() {
            return Ok(merged);
        }
        return Err(ApiError::invalid(&resource.group, &resource.kind, &request.name, errors));
    }
    let read = apimachinery::codec::conform_named(merged, &resource.schema, Some(patch));
    read.map(|read| read.value).map_err(|error| {
        let why = error.message();
        ApiError::Unexpected(format!("failed to convert new object to proper version: {why}"))
    })
}

/// What an apply configuration must and must not say of itself.
fn check_applied(patch: &Value, resource: &Resource) -> Result<(), ApiError> {
    let (version, kind) = apimachinery::meta::type_meta(patch);
    if kind != resource.kind || version != resource.api_version() {
        let (group, version) = apimachinery::meta::split_api_version(version);
        return Err(ApiError::BadRequest(format!(
            "invalid object type: {group}/{version}, Kind={kind}"
        )));
    }
    if patch.at(&["metadata", "managedFields"]).is_some_and(|m| !m.items().is_empty()) {
        return Err(ApiError::BadRequest("metadata.managedFields must be nil".into()));
    }
    Ok(())
}

fn no_such_uid(request: &Request, uid: &str) -> ApiError {
    ApiError::Conflict {
        resource: request.resource.resource_name(),
        name: request.name.clone(),
        message: format!(
            "uid mismatch: the provided object specified uid {uid}, and no existing object was found"
        ),
    }
}

pub(super) fn no_manager() -> ApiError {
    let mut errors = apimachinery::error::FieldErrors::new();
    errors.required("fieldManager", "is required for apply patch");
    ApiError::invalid("meta.k8s.io", "PatchOptions", "", errors)
}

fn nameless(request: &Request) -> ApiError {
    ApiError::BadRequest(format!(
        "the name of the object ({} based on URL) was undeterminable: name must be provided",
        request.name
    ))
}

fn needs_version(request: &Request) -> ApiError {
    let mut errors = apimachinery::error::FieldErrors::new();
    errors.invalid("metadata.resourceVersion", 0, "must be specified for an update");
    let resource = &request.resource;
    ApiError::invalid(&resource.group, &resource.plural, &request.name, errors)
}

pub(super) fn uid_conflict(request: &Request, asked: &str, found: &str) -> ApiError {
    let key = crate::storage::keys::object(&request.resource, &request.namespace, &request.name);
    ApiError::Conflict {
        resource: request.resource.resource_name(),
        name: request.name.clone(),
        message: format!(
            "StorageError: invalid object, Code: 4, Key: {}, ResourceVersion: 0, AdditionalErrorMsg: Precondition \
             failed: UID in precondition: {asked}, UID in object meta: {found}",
            String::from_utf8_lossy(&key)
        ),
    }
}

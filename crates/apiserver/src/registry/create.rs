//! POST: a new object.

use api::catalog::Resource;
use api::managedfields::Writer;
use api::strategy::{self, Birth};
use apimachinery::error::ApiError;
use apimachinery::value::Value;

use super::commit::{Claims, Committed};
use super::{Api, decode};
use crate::admission;
use crate::admission::plugins::resource_quota;
use crate::registry::resources;
use crate::request::{Body, Outcome, Request, WriteOptions};
use crate::storage::cacher::entry::Entry;

/// Names tried for one `generateName`.
const GENERATE_TRIES: usize = 8;
/// Times a claim (an address, a port) is tried again after somebody else took it.
const CLAIM_TRIES: usize = 64;
/// Of these, how many want namespace and definition unchanged. One that is written all the time must not keep objects out:
/// after that it is enough that it was there an instant before.
const HOLD_TRIES: usize = 8;

/// Writes that lost a race for a quota or an object wait in line: in a crowd that tries again together, only one wins each time.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    lines: [tokio::sync::Mutex<()>; 32],
    hasher: std::hash::RandomState,
}

impl Turns {
    /// Waits for those who were before in the line for what has this name.
    pub(super) async fn take(&self, name: &str) -> tokio::sync::MutexGuard<'_, ()> {
        let [line, ..] = std::hash::BuildHasher::hash_one(&self.hasher, name).to_le_bytes();
        self.lines[usize::from(line) % self.lines.len()].lock().await
    }
}

impl Api {
    pub(crate) async fn create(
        &self,
        request: &Request,
        body: &Body,
        options: &WriteOptions,
    ) -> Result<Outcome, ApiError> {
        let resource = &request.resource;
        if resource.namespaced && request.namespace.is_empty() {
            return Err(ApiError::MethodNotAllowed);
        }

        let mut object = decode::object(body, resource, options.validation, &request.warnings)?;
        let namespace = if resource.namespaced { request.namespace.as_str() } else { "" };
        decode::place(&mut object, namespace, &request.name)?;

        let entry = self.insert(request, object, &Track::Update(options), options.dry_run).await?;
        Ok(Outcome::object(self.serve(resource, &entry).await?, true))
    }

    /// Completes, checks and stores a new object.
    pub(crate) async fn insert(
        &self,
        request: &Request,
        mut object: Value,
        track: &Track<'_>,
        dry_run: bool,
    ) -> Result<std::sync::Arc<Entry>, ApiError> {
        let resource = &request.resource;
        let generated = apimachinery::meta::name(&object).is_empty()
            && !apimachinery::meta::generate_name(&object).is_empty();
        for _ in 0..GENERATE_TRIES {
            // Only a name that was made up is worth another try.
            let new = if generated { object.clone() } else { std::mem::take(&mut object) };
            let mut candidate = self.prepare(request, new, track).await?;
            if dry_run {
                // Shows what it would get; nothing is claimed.
                let mut claims = self.admit_new(request, &mut candidate).await?;
                if self.exists(resource, &candidate).await? {
                    return Err(taken(resource, &candidate, None));
                }
                resource_quota::claim(self, resource, &candidate, None, &mut claims)?;
                return Ok(self.ready(resource, candidate).await?.entry(0));
            }
            match self.store_new(request, candidate).await {
                Err(ApiError::GeneratedNameTaken { .. }) if generated => {}
                done => return done,
            }
        }
        Err(taken(resource, &object, None))
    }

    async fn exists(&self, resource: &Resource, object: &Value) -> Result<bool, ApiError> {
        let (namespace, name) =
            (apimachinery::meta::namespace(object), apimachinery::meta::name(object));
        Ok(self.find(resource, namespace, name).await?.is_some())
    }

    /// Chooses what a valid new object leaves open, and shows it so to those who may refuse it; returns its claims.
    async fn admit_new(&self, request: &Request, object: &mut Value) -> Result<Claims, ApiError> {
        let resource = &request.resource;
        let claims = resources::choose(self, resource, object, None)?;
        let mut review = admission::Review { api: self, request, resource, object, old: None };
        admission::validate(&mut review).await?;
        Ok(claims)
    }

    /// Stores a valid new object with its claims, if it is admitted.
    async fn store_new(
        &self,
        request: &Request,
        mut object: Value,
    ) -> Result<std::sync::Arc<Entry>, ApiError> {
        let resource = &request.resource;
        // As it was before anything was chosen for it.
        let blank =
            (resources::chooses(resource) || resource.form.is_some()).then(|| object.clone());
        let mut turn = None;
        for attempt in 0..CLAIM_TRIES {
            let mut claims = match attempt == 0 || resources::chooses(resource) {
                true => self.admit_new(request, &mut object).await?,
                false => Claims::default(),
            };
            let review =
                admission::Review { api: self, request, resource, object: &mut object, old: None };
            let holds = admission::plugins::namespace_lifecycle::admit(&review).await?;
            claims.expect.extend(holds.into_iter().filter(|_| attempt < HOLD_TRIES));
            resource_quota::claim(self, resource, &object, None, &mut claims)?;
            let ready = self.ready(resource, object).await?;
            match self.put(resource, &ready, 0, claims).await? {
                Committed::Done(entry) => return Ok(entry),
                Committed::Changed(by) => {
                    return Err(taken(resource, &ready.object(resource), by.as_deref()));
                }
                // Somebody else took it: look again when we can see that.
                Committed::ClaimTaken => {
                    object = blank.clone().unwrap_or_else(|| ready.object(resource));
                    if turn.is_none() {
                        turn = Some(
                            self.claim_turns.take(apimachinery::meta::namespace(&object)).await,
                        );
                    }
                    self.catch_up().await?;
                }
            }
        }
        Err(ApiError::Internal("could not claim what the object needs; try again".into()))
    }

    /// Makes a whole and valid object of the body.
    async fn prepare(
        &self,
        request: &Request,
        mut object: Value,
        track: &Track<'_>,
    ) -> Result<Value, ApiError> {
        let resource = &request.resource;
        if !matches!(apimachinery::meta::resource_version(&object), "" | "0") {
            return Err(ApiError::Unexpected(
                "resourceVersion should not be set on objects to be created".into(),
            ));
        }
        api::defaults::apply(&mut object, resource);
        let now = self.clock.now();
        track.record(None, &mut object, request, now);
        let mut review =
            admission::Review { api: self, request, resource, object: &mut object, old: None };
        admission::mutate(&mut review).await?;
        let uid = uuid::Builder::from_random_bytes(rand::random()).as_uuid().to_string();
        let namespace = if resource.namespaced { request.namespace.as_str() } else { "" };
        let birth = Birth { uid: &uid, now, namespace, random: rand::random() };
        strategy::prepare_for_create(review.object, resource, birth);
        resources::complete(self, resource, review.object, None);
        resources::sign(request, review.object);
        let errors = api::validation::validate_create(resource, review.object);
        if !errors.is_empty() {
            let name = match apimachinery::meta::name(review.object) {
                "" => apimachinery::meta::generate_name(review.object),
                name => name,
            };
            return Err(ApiError::invalid(&resource.storage_group, &resource.kind, name, errors));
        }
        request.warnings.add(api::validation::warnings(resource, review.object, None));
        Ok(object)
    }
}

/// How a write is recorded in managedFields.
#[derive(Debug)]
pub(crate) enum Track<'a> {
    /// As an update by this manager.
    Update(&'a WriteOptions),
    /// As an apply, which has recorded itself.
    Apply,
    /// As an update through `scale`, which is one of the object itself.
    Scale(&'a WriteOptions),
    /// Not at all, as upstream's binding.
    None,
}

impl Track<'_> {
    /// Records the write of an object that has its defaults, before admission.
    pub(crate) fn record(
        &self,
        old: Option<&Value>,
        new: &mut Value,
        request: &Request,
        now: jiff::Timestamp,
    ) {
        let through = match self {
            Self::Update(options) => Some((options, request.subresource.as_str())),
            Self::Scale(options) => Some((options, "scale")),
            Self::Apply | Self::None => None,
        };
        if let Some((options, subresource)) = through {
            let writer = Writer { manager: &options.manager, subresource, now };
            api::managedfields::track_update(old, new, &request.resource, writer);
        }
    }
}

fn taken(resource: &Resource, object: &Value, by: Option<&Entry>) -> ApiError {
    let name = apimachinery::meta::name(object).to_owned();
    let resource = resource.resource_name();
    if apimachinery::meta::generate_name(object).is_empty() {
        let going =
            by.is_some_and(|by| apimachinery::meta::deletion_timestamp(&by.parse()).is_some());
        return ApiError::AlreadyExists { resource, name, going };
    }
    ApiError::GeneratedNameTaken { resource, name }
}

//! The `create` verb.

use api::disabled_fields::drop_disabled_fields;
use api::managedfields::Converter;
use api::resource::Resource;
use api::strategy::{self, CreateContext};
use apimachinery::error::ApiError;
use apimachinery::value::Value;

use super::commit::CommitResult;
use super::field_tracking::FieldTracking;
use super::{Registry, decode};
use crate::admission;
use crate::history::Mutation;
use crate::registry::{Outcome, resources};
use crate::request::{Body, Request, WriteOptions};
use crate::storage::cacher::entry::Entry;
use crate::storage::txn::TxnExtras;

/// Maximum number of names tried for one `generateName`.
const MAX_GENERATE_NAME_ATTEMPTS: usize = 8;

/// Maximum number of attempts when an allocation or quota precondition fails.
const MAX_CREATE_ATTEMPTS: usize = 64;

/// The number of those attempts that also require the namespace and CRD to be unchanged. Later ones
/// only check them just beforehand, so that constant updates to either cannot block creates.
const MAX_GUARDED_ATTEMPTS: usize = 8;

impl Registry {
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

        let mut object =
            decode::decode_object(body, resource, options.validation, &request.warnings)?;
        let namespace = if resource.namespaced { request.namespace.as_str() } else { "" };
        decode::ensure_name_and_namespace(&mut object, namespace, &request.name)?;

        let entry =
            self.insert(request, object, &FieldTracking::Update(options), options.dry_run).await?;
        Ok(Outcome::created(self.response_bytes(resource, &entry).await?))
    }

    /// Defaults, admits, validates and stores a new object.
    pub(crate) async fn insert(
        &self,
        request: &Request,
        mut object: Value,
        tracking: &FieldTracking<'_>,
        dry_run: bool,
    ) -> Result<std::sync::Arc<Entry>, ApiError> {
        let resource = &request.resource;
        let uses_generate_name = apimachinery::meta::name(&object).is_empty()
            && !apimachinery::meta::generate_name(&object).is_empty();

        let has_resource_version = apimachinery::meta::resource_version(&object)
            .parse::<u64>()
            .is_ok_and(|version| version > 0);
        object.remove_at(&["metadata", "resourceVersion"]);

        for _ in 0..MAX_GENERATE_NAME_ATTEMPTS {
            // Only a generated name can be retried, so only then is a copy needed.
            let new = if uses_generate_name { object.clone() } else { std::mem::take(&mut object) };
            let mut candidate = self.prepare_for_create(request, new, tracking).await?;
            if dry_run {
                // A dry run reports what would be allocated without committing it.
                let mut extras = self.admit_new(request, &mut candidate).await?;
                if self.exists(resource, &candidate).await? {
                    return Err(already_exists(resource, &candidate, None));
                }

                self.charge_quota(resource, &candidate, None, &mut extras)?;
                return Ok(self.encode_for_storage(resource, candidate).await?.entry(0));
            }

            // Upstream's storage makes this check, so validation and admission errors come first.
            if has_resource_version {
                self.admit_new(request, &mut candidate).await?;
                return Err(ApiError::Unexpected(
                    "resourceVersion should not be set on objects to be created".into(),
                ));
            }

            match self.store_new(request, candidate).await {
                Err(ApiError::GeneratedNameTaken { .. }) if uses_generate_name => {}
                result => return result,
            }
        }

        Err(already_exists(resource, &object, None))
    }

    async fn exists(&self, resource: &Resource, object: &Value) -> Result<bool, ApiError> {
        let namespace = apimachinery::meta::namespace(object);
        let name = apimachinery::meta::name(object);
        Ok(self.storage.get_consistent(resource, namespace, name).await?.is_some())
    }

    /// Allocates IPs and ports for a new object, then runs validating admission on the result.
    /// Returns the allocations to commit.
    async fn admit_new(
        &self,
        request: &Request,
        object: &mut Value,
    ) -> Result<TxnExtras, ApiError> {
        let resource = &request.resource;
        let extras = resources::allocate(self, resource, object, None)?;
        let mut attrs = admission::AdmissionAttributes {
            plugins: &self.admission_plugins,
            storage: &self.storage,
            dialer: &self.dialer,
            authorizer: &self.authorizer,
            request,
            resource,
            object,
            old: None,
        };
        admission::validate(&mut attrs).await?;

        Ok(extras)
    }

    /// Admits and stores a new object together with its allocations and quota charges.
    async fn store_new(
        &self,
        request: &Request,
        mut object: Value,
    ) -> Result<std::sync::Arc<Entry>, ApiError> {
        let resource = &request.resource;

        // Keep the object as it was before allocation and conversion, for retries.
        let allocates = resource.strategy.allocates_service_addresses;
        let pristine = (allocates || resource.conversion.is_some()).then(|| object.clone());
        let mut guard = None;

        for attempt in 0..MAX_CREATE_ATTEMPTS {
            // Validating admission runs again only if the allocations may have changed.
            let mut extras = match attempt == 0 || allocates {
                true => self.admit_new(request, &mut object).await?,
                false => TxnExtras::default(),
            };

            let attrs = admission::AdmissionAttributes {
                plugins: &self.admission_plugins,
                storage: &self.storage,
                dialer: &self.dialer,
                authorizer: &self.authorizer,
                request,
                resource,
                object: &mut object,
                old: None,
            };

            let preconditions =
                admission::plugins::namespace_lifecycle::create_preconditions(&attrs).await?;
            extras
                .preconditions
                .extend(preconditions.into_iter().filter(|_| attempt < MAX_GUARDED_ATTEMPTS));
            self.charge_quota(resource, &object, None, &mut extras)?;

            let record = self.history.describe(request, Mutation::Create(&object));
            let encoded = self.encode_for_storage(resource, object).await?;
            match self.put(resource, &encoded, 0, extras, record).await? {
                CommitResult::Done(entry) => return Ok(entry),
                CommitResult::Conflict(existing) => {
                    return Err(already_exists(
                        resource,
                        &encoded.decode(resource),
                        existing.as_deref(),
                    ));
                }
                // Retry once the watch cache shows the conflicting write.
                CommitResult::PreconditionFailed => {
                    object = pristine.clone().unwrap_or_else(|| encoded.decode(resource));
                    if guard.is_none() {
                        guard = Some(
                            self.allocation_locks
                                .lock(apimachinery::meta::namespace(&object))
                                .await,
                        );
                    }

                    self.storage.wait_until_fresh().await?;
                }
            }
        }

        Err(ApiError::Internal(
            "too many conflicts while allocating resources for the object; try again".into(),
        ))
    }

    /// Applies defaults, mutating admission and the create strategy, then validates the object.
    async fn prepare_for_create(
        &self,
        request: &Request,
        mut object: Value,
        tracking: &FieldTracking<'_>,
    ) -> Result<Value, ApiError> {
        let resource = &request.resource;
        // The server owns these fields, so neither field managers nor admission may see a client's.
        for field in ["deletionTimestamp", "deletionGracePeriodSeconds"] {
            object.remove_at(&["metadata", field]);
        }

        let has_own_labels = !object["metadata"]["labels"].is_empty();
        api::defaults::apply_defaults(&mut object, resource);
        let now = self.clock.now();
        tracking.record(None, &mut object, request, &Converter::new(resource), now);

        let mut attrs = admission::AdmissionAttributes {
            plugins: &self.admission_plugins,
            storage: &self.storage,
            dialer: &self.dialer,
            authorizer: &self.authorizer,
            request,
            resource,
            object: &mut object,
            old: None,
        };
        admission::mutate(&mut attrs).await?;

        drop_disabled_fields(attrs.object, None, resource);
        if !has_own_labels {
            (resource.strategy.reset_defaulted_labels)(attrs.object);
        }

        let uid = uuid::Builder::from_random_bytes(rand::random()).as_uuid().to_string();
        let namespace = if resource.namespaced { request.namespace.as_str() } else { "" };
        let create_context = CreateContext { uid: &uid, now, namespace, random: rand::random() };
        request.warnings.add(strategy::prepare_for_create(attrs.object, resource, create_context));
        (resource.strategy.prepare_for_write)(attrs.object, None, self.clock.now());
        if let Some(set_requester) = resource.strategy.set_requester {
            set_requester(attrs.object, &resources::reviews::user_info(&request.user));
        }

        let errors = crate::blocking::run(resource.custom, || {
            api::validation::validate_create(resource, attrs.object)
        });
        if !errors.is_empty() {
            let name = match apimachinery::meta::name(attrs.object) {
                "" => apimachinery::meta::generate_name(attrs.object),
                name => name,
            };
            return Err(ApiError::invalid(&resource.storage_group, &resource.kind, name, errors));
        }

        request.warnings.add(api::validation::collect_warnings(resource, attrs.object, None));
        request.warnings.add(well_known::annotations::warnings(&resource.kind, attrs.object, None));
        Ok(object)
    }
}

fn already_exists(resource: &Resource, object: &Value, existing: Option<&Entry>) -> ApiError {
    let name = apimachinery::meta::name(object).to_owned();
    let resource = resource.resource_name();
    if apimachinery::meta::generate_name(object).is_empty() {
        let terminating = existing.is_some_and(|existing| {
            apimachinery::meta::deletion_timestamp(&existing.parse()).is_some()
        });
        return ApiError::AlreadyExists { resource, name, terminating };
    }

    ApiError::GeneratedNameTaken { resource, name }
}

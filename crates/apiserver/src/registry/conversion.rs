//! Converts objects between the requested version and the storage version.

use std::sync::Arc;

use api::managedfields::Converter;
use api::resource::Resource;
use apimachinery::error::ApiError;
use apimachinery::value::Value;
use bytes::Bytes;

use super::Registry;
use super::commit::EncodedObject;
use crate::conversion::{convert, convert_entries};
use crate::storage::cacher::entry::Entry;

impl Registry {
    /// Converts an entry to `resource`'s version and applies its current defaults.
    ///
    /// # Errors
    ///
    /// Returns 500 if the conversion webhook fails.
    pub(crate) async fn convert_to_request_version(
        &self,
        resource: &Resource,
        entry: Arc<Entry>,
    ) -> Result<Arc<Entry>, ApiError> {
        if resource.conversion.is_none() {
            return Ok(entry);
        }
        let mut entries = convert_entries(&self.dialer, resource, vec![entry.clone()]).await?;
        Ok(entries.pop().unwrap_or(entry))
    }

    /// Returns an entry's JSON as `resource` serves it.
    ///
    /// # Errors
    ///
    /// Returns 500 if the conversion webhook fails.
    pub(crate) async fn response_bytes(
        &self,
        resource: &Resource,
        entry: &Arc<Entry>,
    ) -> Result<Bytes, ApiError> {
        let entry = self.convert_to_request_version(resource, entry.clone()).await?;
        if entry.revision == 0 {
            // A dry-run create was never stored, so it has no `resourceVersion`.
            let mut value = super::list::parse_as(resource, &entry);
            value.remove_at(&["metadata", "resourceVersion"]);
            return Ok(value.to_bytes().into());
        }

        Ok(super::list::to_served_version(resource, entry).json())
    }

    /// Repeats `compute` until `converter` has all the results of the conversion webhook that it
    /// needs. `compute` must be deterministic.
    ///
    /// # Errors
    ///
    /// Returns 500 if the conversion webhook fails.
    pub(crate) async fn with_conversions<T>(
        &self,
        converter: &Converter<'_>,
        compute: impl Fn() -> T,
    ) -> Result<T, ApiError> {
        let resource = converter.resource();
        loop {
            let result = compute();
            let (Some(call), Some(conversion)) = (converter.take_pending(), &resource.conversion)
            else {
                return Ok(result);
            };

            let objects = vec![call.object.clone()];
            let mut converted =
                Box::pin(convert(&self.dialer, resource, conversion, &call.api_version, objects))
                    .await?;
            converter.resolve(call, converted.pop().unwrap_or_default());
        }
    }

    /// Converts an object to its storage version and encodes it.
    ///
    /// # Errors
    ///
    /// Returns 500 if the conversion webhook fails.
    pub(crate) async fn encode_for_storage(
        &self,
        resource: &Resource,
        mut object: Value,
    ) -> Result<EncodedObject, ApiError> {
        if let Some(conversion) = &resource.conversion
            && resource.version != resource.storage_version
        {
            let version = resource.storage_api_version();
            let results =
                convert(&self.dialer, resource, conversion, &version, vec![object]).await?;
            object = results.into_iter().next().unwrap_or_default();

            if let Some(schema) = conversion.schemas.get(&version) {
                api::apiextensions::pruning::prune(&mut object, schema);
            }
        }

        Ok(EncodedObject::new(resource, object))
    }
}

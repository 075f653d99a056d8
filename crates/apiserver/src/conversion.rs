//! Converts custom resources between versions, and applies schema defaults on read.
//!
//! Versions that differ in more than their name use the CRD's conversion webhook. Results are
//! cached with the object, so reads and watches call the webhook only once.
//!
//! See <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-
//! definition-versioning/>.

use std::sync::Arc;
use std::time::Duration;

use api::resource::{CustomConversion, Resource, api_version};
use apimachinery::error::ApiError;
use apimachinery::json;
use apimachinery::value::Value;

use crate::egress::webhook;
use crate::storage::cacher::WatchCache;
use crate::storage::cacher::entry::Entry;

/// The timeout of a conversion webhook call.
const CONVERSION_TIMEOUT: Duration = Duration::from_secs(30);

/// Converts entries to `resource`'s version and applies its current defaults.
///
/// # Errors
///
/// Returns 500 if the conversion webhook fails.
pub(crate) async fn convert_entries(
    cache: &WatchCache,
    resource: &Resource,
    mut entries: Vec<Arc<Entry>>,
) -> Result<Vec<Arc<Entry>>, ApiError> {
    let Some(conversion) = &resource.conversion else { return Ok(entries) };
    let mut pending = Vec::new();
    let version = resource.api_version();

    for (index, entry) in entries.iter_mut().enumerate() {
        match entry.cached_conversion(&conversion.id) {
            Some(normalized) => *entry = normalized,
            // The stored object is already in this version and was written under the current
            // schema.
            None if !conversion.has_defaults
                && entry.revision >= conversion.crd_revision
                && entry.has_api_version(&version) => {}
            None => pending.push(index),
        }
    }

    if pending.is_empty() {
        return Ok(entries);
    }

    let stored: Vec<Value> = pending.iter().map(|index| entries[*index].parse()).collect();
    let converted = convert(cache, resource, conversion, &version, stored.clone()).await?;
    for ((index, stored), mut object) in pending.into_iter().zip(stored).zip(converted) {
        let entry = &mut entries[index];

        // Prune newer objects only with the latest schema, because a watch can outlive the schema
        // that it started with.
        if (entry.revision < conversion.crd_revision
            || (!entry.has_api_version(&version)
                && is_latest_generation(cache, resource, conversion)))
            && let Ok(normalized) = apimachinery::codec::normalize(object.clone(), &resource.schema)
        {
            object = normalized.value;
        }

        api::defaults::apply_defaults(&mut object, resource);
        let converted_entry =
            (object != stored).then(|| Entry::from_object(&object, entry.revision));
        entry.cache_conversion(&conversion.id, converted_entry.clone());

        if let Some(converted_entry) = converted_entry {
            // The converted entry needs no further conversion.
            converted_entry.cache_conversion(&conversion.id, None);
            *entry = converted_entry;
        }
    }

    Ok(entries)
}

/// Returns whether `conversion` was built from the CRD's current generation.
fn is_latest_generation(
    cache: &WatchCache,
    resource: &Resource,
    conversion: &CustomConversion,
) -> bool {
    let name = format!("{}.{}", resource.plural, resource.group);
    let crd_entry = cache.resource(crate::storage::keys::CRDS_PREFIX).get(&name);
    crd_entry
        .is_some_and(|crd| apimachinery::meta::generation(&crd.parsed()) == conversion.generation)
}

/// Converts objects to `version`, through the webhook if the CRD has one.
pub(crate) async fn convert(
    cache: &WatchCache,
    resource: &Resource,
    conversion: &CustomConversion,
    version: &str,
    mut objects: Vec<Value>,
) -> Result<Vec<Value>, ApiError> {
    let mut to_convert: Vec<&mut Value> = objects
        .iter_mut()
        .filter(|object| apimachinery::meta::type_meta(object).0 != version)
        .collect();

    if to_convert.is_empty() {
        return Ok(objects);
    }

    if conversion.webhook.is_null() {
        to_convert.iter_mut().for_each(|object| object.set("apiVersion", version));
        return Ok(objects);
    }

    let webhook_error = |reason: String| {
        let kind = &resource.kind;
        ApiError::Internal(format!(
            "conversion webhook for {version}, Kind={kind} failed: {reason}"
        ))
    };

    let review_version = webhook::review_version(&conversion.webhook["conversionReviewVersions"]);
    let review = json!({
        "apiVersion": format!("apiextensions.k8s.io/{review_version}"), "kind": "ConversionReview",
        "request": {
            "uid": uuid::Uuid::new_v4().to_string(), "desiredAPIVersion": version,
            "objects": Value::Array(to_convert.iter().map(|object| (**object).clone()).collect()),
        },
    });

    let client_config = &conversion.webhook["clientConfig"];
    let mut response = webhook::post_review(cache, client_config, "", &review, CONVERSION_TIMEOUT)
        .await
        .map_err(|error| webhook_error(error.to_string()))?;

    if response["result"]["status"].text() != "Success" {
        return Err(webhook_error(response["result"]["message"].text().to_owned()));
    }

    let results = response.remove("convertedObjects").unwrap_or_default();
    let results = results.items();
    if results.len() != to_convert.len() {
        return Err(webhook_error(format!(
            "expected {} objects, got {}",
            to_convert.len(),
            results.len()
        )));
    }

    for (object, new) in to_convert.into_iter().zip(results) {
        if apimachinery::meta::type_meta(new) != (version, resource.kind.as_ref()) {
            let (version, kind) = apimachinery::meta::type_meta(new);
            return Err(webhook_error(format!("got an object of {version}, Kind={kind}")));
        }

        let mut new = new.clone();

        // A webhook may change only the labels and annotations in `metadata`.
        let mut metadata = object["metadata"].clone();
        for key in ["labels", "annotations"] {
            match new["metadata"].get(key).cloned() {
                Some(value) => metadata.set(key, value),
                None => drop(metadata.remove(key)),
            }
        }

        new.set("metadata", metadata);
        *object = new;
    }

    Ok(objects)
}

/// Converts an object between two versions of the same resource.
///
/// # Errors
///
/// Returns 500 if the conversion webhook fails.
pub(crate) async fn convert_between(
    cache: &WatchCache,
    object: &Value,
    from: &Resource,
    to: &Resource,
) -> Result<Value, ApiError> {
    let object = object.clone();
    let version = to.api_version();
    if api_version(&from.group, &from.version) == version {
        return Ok(object);
    }

    if let Some(conversion) = &to.conversion {
        let results = convert(cache, to, conversion, &version, vec![object]).await?;
        return Ok(results.into_iter().next().unwrap_or_default());
    }

    Ok(from.convert(&object, to))
}

//! Converts custom resources between versions, and applies schema defaults on read.
//!
//! Versions that differ in more than their name use the CRD's conversion webhook. Results are
//! cached with the object, so reads and watches call the webhook only once.
//!
//! See <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-
//! definition-versioning/>.

use std::sync::Arc;
use std::time::Duration;

use api::apiextensions::pruning::prune;
use api::resource::{CustomConversion, Resource, api_version};
use apimachinery::error::ApiError;
use apimachinery::json;
use apimachinery::value::Value;

use crate::egress::node_dialer::NodeDialer;
use crate::egress::webhook;
use crate::storage::cacher::WatchCache;
use crate::storage::cacher::entry::Entry;

/// The timeout of a conversion webhook call.
const CONVERSION_TIMEOUT: Duration = Duration::from_secs(30);

/// Converts entries to `resource`'s version, after applying the current defaults of the version in
/// which each is stored.
///
/// # Errors
///
/// Returns 500 if the conversion webhook fails.
pub(crate) async fn convert_entries(
    dialer: &Arc<NodeDialer>,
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
    let mut defaulted = stored.clone();
    for (index, object) in pending.iter().zip(&mut defaulted) {
        let Some(schema) = conversion.schemas.get(object["apiVersion"].text()) else { continue };
        if entries[*index].revision < conversion.crd_revision {
            prune(object, schema);
        }
        api::defaults::default_custom_object(object, schema);
    }

    let converted = convert(dialer, resource, conversion, &version, defaulted).await?;
    for ((index, stored), mut object) in pending.into_iter().zip(stored).zip(converted) {
        let entry = &mut entries[index];

        // Prune newer objects only with the latest schema, because a watch can outlive the schema
        // that it started with.
        if !entry.has_api_version(&version)
            && (entry.revision < conversion.crd_revision
                || is_latest_generation(&dialer.cache, resource, conversion))
        {
            prune(&mut object, &resource.schema);
        }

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
    let crd_entry = cache.resource(storage_format::keys::CRDS_PREFIX).get(&name);

    // Comparing revisions first avoids keeping the whole CRD parsed.
    crd_entry.is_some_and(|crd| {
        crd.revision == conversion.crd_revision
            || apimachinery::meta::generation(&crd.parsed()) == conversion.generation
    })
}

/// Converts objects to `version`, through the webhook if the CRD has one.
pub(crate) async fn convert(
    dialer: &Arc<NodeDialer>,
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

    let source = format!("{}, Kind={}", to_convert[0]["apiVersion"].text(), resource.kind);
    call_webhook(dialer, conversion, version, to_convert).await.map_err(|error| {
        ApiError::Unexpected(format!("conversion webhook for {source} {error}"))
    })?;
    Ok(objects)
}

/// Why a conversion webhook's response cannot be used, in upstream's words.
#[derive(Debug, thiserror::Error)]
enum ConversionError {
    #[error("failed: {0}")]
    Failed(String),
    #[error("failed: response.result.status was '{0}', not 'Success'")]
    Status(String),
    #[error("returned {received} objects, expected {expected}")]
    Count { expected: usize, received: usize },
    #[error(
        "returned invalid object at index {index}: invalid {field} (expected {expected}, received {received})"
    )]
    Type { index: usize, field: &'static str, expected: String, received: String },
    #[error("returned invalid object: must have the same {field}: {expected} != {received}")]
    Identity { field: &'static str, expected: String, received: String },
    #[error("returned invalid metadata: {0}")]
    Metadata(String),
}

/// Replaces each object with the webhook's conversion of it to `version`.
async fn call_webhook(
    dialer: &Arc<NodeDialer>,
    conversion: &CustomConversion,
    version: &str,
    to_convert: Vec<&mut Value>,
) -> Result<(), ConversionError> {
    let review_version = webhook::review_version(&conversion.webhook["conversionReviewVersions"]);
    let review = json!({
        "apiVersion": format!("apiextensions.k8s.io/{review_version}"), "kind": "ConversionReview",
        "request": {
            "uid": uuid::Uuid::new_v4().to_string(), "desiredAPIVersion": version,
            "objects": Value::Array(to_convert.iter().map(|object| (**object).clone()).collect()),
        },
    });

    let client_config = &conversion.webhook["clientConfig"];
    let response = webhook::post_review(dialer, client_config, "", &review, CONVERSION_TIMEOUT)
        .await
        .map_err(|error| ConversionError::Failed(error.to_string()))?;

    match (response["result"]["status"].text(), response["result"]["message"].text()) {
        ("Success", _) => {}
        (status, "") => return Err(ConversionError::Status(status.to_owned())),
        (_, message) => return Err(ConversionError::Failed(message.to_owned())),
    }

    let results = response["convertedObjects"].items();
    if results.len() != to_convert.len() {
        return Err(ConversionError::Count { expected: to_convert.len(), received: results.len() });
    }

    for (index, (object, converted)) in to_convert.into_iter().zip(results).enumerate() {
        for (field, expected, received) in [
            ("groupVersion", version, converted["apiVersion"].text()),
            ("kind", object["kind"].text(), converted["kind"].text()),
        ] {
            if expected != received {
                let [expected, received] = [expected, received].map(str::to_owned);
                return Err(ConversionError::Type { index, field, expected, received });
            }
        }

        let metadata = merge_metadata(&object["metadata"], &converted["metadata"])?;
        *object = converted.clone();
        object.set("metadata", metadata);
    }

    Ok(())
}

/// Returns the original metadata with the converted labels and annotations, which are all that a
/// webhook may change.
fn merge_metadata(original: &Value, converted: &Value) -> Result<Value, ConversionError> {
    for (field, key) in [("name", "name"), ("namespace", "namespace"), ("UID", "uid")] {
        let [expected, received] = [original, converted].map(|meta| meta[key].text().to_owned());
        if expected != received {
            return Err(ConversionError::Identity { field, expected, received });
        }
    }

    let mut merged = original.clone();
    for key in ["labels", "annotations"] {
        let is_string_map = converted[key]
            .as_object()
            .is_some_and(|map| map.values().all(|value| value.as_str().is_some()));
        if converted[key].is_empty() {
            merged.remove(key);
        } else if is_string_map {
            merged.set(key, converted[key].clone());
        } else {
            return Err(ConversionError::Metadata(format!(
                "metadata.{key} must be a map of strings"
            )));
        }
    }

    match api::validation::meta::validate_converted_metadata(&merged).summary() {
        Some(summary) if merged != *original => Err(ConversionError::Metadata(summary)),
        _ => Ok(merged),
    }
}

/// Converts an object between two versions of the same resource.
///
/// # Errors
///
/// Returns 500 if the conversion webhook fails.
pub(crate) async fn convert_between(
    dialer: &Arc<NodeDialer>,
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
        let results = convert(dialer, to, conversion, &version, vec![object]).await?;
        return Ok(results.into_iter().next().unwrap_or_default());
    }

    Ok(from.convert(&object, to))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversion_webhook_may_change_only_valid_labels_and_annotations() {
        let original = json!({"name": "a", "generation": 2, "annotations": {"old": ""}});
        let converted = json!({"name": "a", "generation": 9, "labels": {"new": "x"}});
        assert_eq!(
            merge_metadata(&original, &converted).unwrap(),
            json!({"name": "a", "generation": 2, "labels": {"new": "x"}})
        );

        for invalid in [
            json!({"name": "b"}),
            json!({"name": "a", "labels": {"k": "not valid"}}),
            json!({"name": "a", "annotations": {"k": 1}}),
        ] {
            assert!(merge_metadata(&original, &invalid).is_err(), "{invalid}");
        }
    }
}

//! Reads the metadata of an object of any kind. Upstream: `PartialObjectMetadata`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;

#[derive(Deserialize)]
struct PartialObjectMetadata {
    #[serde(default)]
    metadata: ObjectMeta,
}

/// Decodes the `metadata` of a JSON object and ignores its other fields.
pub(crate) fn decode_metadata(json: &[u8]) -> Result<ObjectMeta, client::Error> {
    let object: PartialObjectMetadata =
        client::json::from_slice(json).map_err(|error| client::Error::Codec(error.to_string()))?;
    Ok(object.metadata)
}

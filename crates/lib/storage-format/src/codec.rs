//! Decodes stored values, including those that a kube-apiserver wrote.
//!
//! Ironclad stores canonical JSON in each resource's storage version. Kubernetes uses the same keys,
//! but stores most kinds as protobuf, and some in a beta version. Such values are converted when they
//! are read, so that no other module sees them. Decryption comes before that, in `Etcd::decode`.

mod crd_v1beta1;

use std::sync::{Arc, LazyLock};

use api::catalog::Catalog;
use api::resource::Resource;
use apimachinery::codec::{json, normalize, protobuf};
use apimachinery::error::ApiError;
use apimachinery::meta;
use apimachinery::raw_json::string_end;
use apimachinery::value::Value;
use bytes::Bytes;

use crate::encryption::DecryptError;
use crate::encryption::transformers::{describe_key, is_encrypted};
use crate::keys;

/// The keys below this prefix hold Ironclad's own records, which are not API objects.
const RECORDS_PREFIX: &str = "/registry/ironclad/";

/// The `Status` reason for an undecodable value (KEP-3926).
const STORAGE_READ_ERROR: &str = "StorageReadError";

/// Beta versions that Kubernetes has used for storage and whose fields are those of `v1`, by the
/// start of the kind.
const VERSIONS_LIKE_V1: [(&str, &str); 12] = [
    ("admissionregistration.k8s.io/v1beta1", "MutatingAdmissionPolicy"),
    ("admissionregistration.k8s.io/v1beta1", "ValidatingAdmissionPolicy"),
    ("apiregistration.k8s.io/v1beta1", "APIService"),
    ("batch/v1beta1", "CronJob"),
    ("certificates.k8s.io/v1beta1", "ClusterTrustBundle"),
    ("flowcontrol.apiserver.k8s.io/v1beta3", ""),
    ("networking.k8s.io/v1beta1", "IPAddress"),
    ("networking.k8s.io/v1beta1", "ServiceCIDR"),
    ("resource.k8s.io/v1beta2", ""),
    ("storage.k8s.io/v1beta1", "CSIStorageCapacity"),
    ("storage.k8s.io/v1beta1", "VolumeAttributesClass"),
    ("storagemigration.k8s.io/v1beta1", ""),
];

/// Built on first use, which is rare in a store that only Ironclad has written.
static BUILTIN: LazyLock<Catalog> = LazyLock::new(Catalog::builtin);

/// An API object in Ironclad's storage format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredObject {
    /// Canonical JSON in the storage version, without `resourceVersion`.
    pub json: Bytes,
    /// Descriptions of the fields that were dropped because Ironclad does not know them.
    pub unknown_fields: Vec<String>,
}

/// A stored value that is not a readable API object.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode the stored value of {key}: {cause}")]
pub struct UndecodableValue {
    /// The full storage key.
    pub key: String,
    /// What is wrong with the value.
    pub cause: DecodeFailure,
}

/// Why a stored value cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeFailure {
    /// The encryption configuration cannot read the value.
    #[error(transparent)]
    Encrypted(DecryptError),
    /// The object is stored in an API version that Ironclad cannot convert.
    #[error("it is stored as {kind} in {api_version}, which Ironclad cannot convert")]
    UnknownVersion {
        /// The stored `apiVersion`.
        api_version: String,
        /// The stored `kind`.
        kind: String,
    },
    /// The value is neither a JSON nor a protobuf object.
    #[error("it is damaged ({0})")]
    Damaged(String),
}

impl From<UndecodableValue> for ApiError {
    fn from(error: UndecodableValue) -> Self {
        let message = match error.cause {
            // The value may be readable again once the plugin works.
            DecodeFailure::Encrypted(DecryptError::Kms(_)) => error.to_string(),
            _ => format!(
                "{error}. To give the object up, delete it with \
                 ?ignoreStoreReadErrorWithClusterBreakingPotential=true"
            ),
        };
        let mut status = Self::Unexpected(message).to_status();
        status.set("reason", STORAGE_READ_ERROR);
        Self::Status(Box::new(status))
    }
}

/// Returns whether a request failed because of an [`UndecodableValue`].
pub fn is_storage_read_error(error: &ApiError) -> bool {
    matches!(error, ApiError::Status(status) if status["reason"].text() == STORAGE_READ_ERROR)
}

fn damaged(error: impl ToString) -> DecodeFailure {
    DecodeFailure::Damaged(error.to_string())
}

/// Converts the value of a key to Ironclad's storage format. Returns `None` if the key belongs to
/// no resource that Ironclad serves.
///
/// # Errors
///
/// Fails if the value is encrypted, damaged or in an unknown API version.
pub fn decode_stored_object(
    key: &[u8],
    value: &Bytes,
) -> Result<Option<StoredObject>, UndecodableValue> {
    let key = String::from_utf8_lossy(key);
    let Some(path) = key.strip_prefix(keys::ROOT) else { return Ok(None) };
    let is_below = |resource: &&Arc<Resource>| {
        let rest = path.strip_prefix(resource.storage_prefix.as_ref());
        resource.stored && rest.is_some_and(|rest| rest.starts_with('/'))
    };

    // Custom resources are stored under `<group>/<plural>`, and a group always contains a dot.
    let decoded = match BUILTIN.all().iter().find(is_below) {
        Some(resource) => decode_builtin(value, &resource.storage_prefix),
        None if path.split('/').next().is_some_and(|group| group.contains('.')) => {
            parse(value).and_then(|object| encode(object, Vec::new()))
        }
        None => return Ok(None),
    };
    decoded.map(Some).map_err(|cause| UndecodableValue { key: key.into_owned(), cause })
}

/// Returns a value as the watch cache holds it. Values that are not API objects stay as they are.
pub fn decode(key: &[u8], value: Bytes) -> Result<Bytes, UndecodableValue> {
    if key.starts_with(RECORDS_PREFIX.as_bytes()) {
        return Ok(value);
    }

    if is_canonical(&value) {
        return Ok(value);
    }

    Ok(decode_stored_object(key, &value)?.map_or(value, |object| object.json))
}

/// Returns whether `value` is a JSON object as Ironclad writes it. Kubernetes ends its JSON with a
/// newline.
fn is_canonical(value: &[u8]) -> bool {
    value.starts_with(b"{")
        && value.ends_with(b"}")
        && str::from_utf8(value)
            .is_ok_and(|text| serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok())
        && metadata_brace(value).is_some()
}

/// Returns the position of the `{` that opens the top-level `metadata`.
pub fn metadata_brace(json: &[u8]) -> Option<usize> {
    let mut offset = 0;
    let mut depth = 0_usize;
    while offset < json.len() {
        match json[offset] {
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.checked_sub(1)?,
            b'"' => {
                let end = string_end(json, offset)?;
                if depth == 1 && &json[offset..=end] == b"\"metadata\"" {
                    let rest = json[end + 1..].iter().position(|b| !b.is_ascii_whitespace())?;
                    if json[end + 1 + rest] == b':' {
                        let from = end + 2 + rest;
                        let open = json[from..].iter().position(|b| !b.is_ascii_whitespace())?;
                        return (json[from + open] == b'{').then_some(from + open);
                    }
                }

                offset = end;
            }
            _ => {}
        }

        offset += 1;
    }

    None
}

/// Parses a value that is not protobuf.
fn parse(value: &[u8]) -> Result<Value, DecodeFailure> {
    if is_encrypted(value) {
        return Err(DecodeFailure::Encrypted(DecryptError::MissingKey(describe_key(value))));
    }
    if !value.starts_with(b"{") {
        return Err(damaged("neither JSON nor Kubernetes' protobuf format"));
    }

    json::parse(value).map_err(damaged)
}

/// Decodes a built-in object, applies defaults as Kubernetes does on every read, and converts it to
/// the storage version.
fn decode_builtin(value: &[u8], prefix: &str) -> Result<StoredObject, DecodeFailure> {
    let (resource, mut object, unknown_fields) = if value.starts_with(protobuf::MAGIC) {
        let envelope = protobuf::decode_envelope(value).map_err(damaged)?;
        let resource = find_resource(&envelope.api_version, &envelope.kind, prefix)?;
        let object = protobuf::decode(envelope.raw, &resource.schema).map_err(damaged)?;
        (resource, object, protobuf::unknown_fields(envelope.raw, &resource.schema))
    } else {
        let mut object = parse(value)?;
        crd_v1beta1::convert_to_v1(&mut object);

        let (api_version, kind) = meta::type_meta(&object);
        let resource = find_resource(api_version, kind, prefix)?;
        let decoded = normalize(object, &resource.schema).map_err(|e| damaged(e.message()))?;
        (resource, decoded.value, decoded.strict_errors)
    };

    object.set("kind", resource.kind.as_ref());
    api::defaults::finalize_for_storage(&mut object, resource);
    if let Some(convert) = resource.to_storage {
        convert(&mut object);
    }

    object.set("apiVersion", resource.storage_api_version());
    encode(object, unknown_fields)
}

/// Returns the resource whose schema describes a stored object of this type.
fn find_resource(
    api_version: &str,
    kind: &str,
    prefix: &str,
) -> Result<&'static Resource, DecodeFailure> {
    let (group, version) = meta::split_api_version(api_version);
    let is_like_v1 = VERSIONS_LIKE_V1
        .iter()
        .any(|(beta, kind_start)| *beta == api_version && kind.starts_with(kind_start));

    match BUILTIN.find_kind(group, if is_like_v1 { "v1" } else { version }, kind) {
        Some(resource) if resource.storage_prefix == prefix => Ok(resource),
        Some(_) => Err(damaged(format!("a {kind} under the key of another resource"))),
        None if kind.is_empty() => Err(damaged("no kind")),
        None => Err(DecodeFailure::UnknownVersion {
            api_version: api_version.into(),
            kind: kind.into(),
        }),
    }
}

fn encode(mut object: Value, unknown_fields: Vec<String>) -> Result<StoredObject, DecodeFailure> {
    if meta::name(&object).is_empty() {
        return Err(damaged("no metadata.name"));
    }

    object.remove_at(&["metadata", "resourceVersion"]);
    object.remove_at(&["metadata", "selfLink"]);
    Ok(StoredObject { json: object.to_bytes().into(), unknown_fields })
}

#[cfg(test)]
mod tests {
    use apimachinery::json;

    use super::*;

    /// Encodes an object as protobuf with the schema of `version`.
    fn as_protobuf(object: &Value, version: &str) -> Bytes {
        let (api_version, kind) = meta::type_meta(object);
        let resource = BUILTIN.find_kind(meta::split_api_version(api_version).0, version, kind);
        protobuf::encode(object, &resource.unwrap().schema).into()
    }

    fn decoded(key: &str, value: Bytes) -> Value {
        json::parse(&decode(key.as_bytes(), value).unwrap()).unwrap()
    }

    #[test]
    fn protobuf_is_converted_to_the_storage_version() {
        let hpa = json!({
            "apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler",
            "metadata": {"name": "a", "generateName": ""},
            "spec": {"maxReplicas": 3, "targetCPUUtilizationPercentage": 60},
        });
        let hpa = decoded("/registry/horizontalpodautoscalers/n/a", as_protobuf(&hpa, "v1"));
        assert_eq!(hpa["apiVersion"].text(), "autoscaling/v2");
        assert_eq!(hpa["metadata"], json!({"name": "a"}));
        let target = &hpa["spec"]["metrics"].items()[0]["resource"]["target"];
        assert_eq!(target["averageUtilization"].as_int(), Some(60));

        let cidr = json!({
            "apiVersion": "networking.k8s.io/v1beta1", "kind": "ServiceCIDR",
            "metadata": {"name": "a"}, "spec": {"cidrs": ["10.96.0.0/12"]},
        });
        let converted = decoded("/registry/servicecidrs/a", as_protobuf(&cidr, "v1"));
        assert_eq!(converted["apiVersion"].text(), "networking.k8s.io/v1");
        assert_eq!(converted["spec"], cidr["spec"]);
    }

    #[test]
    fn custom_resource_loses_the_newline_that_would_split_a_watch_event() {
        let value = Bytes::from("{\"metadata\":{\"name\":\"a\"}}\n");
        assert_eq!(decode(b"/registry/x.io/widgets/a", value.clone()).unwrap(), value.trim_ascii());
    }

    #[test]
    fn values_that_are_not_served_objects_are_left_alone() {
        for key in ["/registry/ironclad/nodeports/30000", "/registry/ranges/serviceips", "other"] {
            assert_eq!(decode(key.as_bytes(), "k8s\0?".into()).unwrap(), "k8s\0?");
        }
    }

    #[test]
    fn undecodable_value_is_an_error_that_names_its_key() {
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}});
        let secret = as_protobuf(&secret, "v1");
        let old = json!({"apiVersion": "apps/v1beta1", "kind": "Deployment"});

        for (key, value, expected) in [
            ("secrets/n/a", "k8s:enc:aescbc:v1:key1:...".into(), "at rest with aescbc:key1"),
            ("x.io/widgets/a", "k8s:enc:kms:v2:vault:...".into(), "at rest with kms:vault"),
            ("secrets/n/a", secret.slice(..secret.len() - 7), "unexpected EOF"),
            ("pods/n/a", secret, "a Secret under the key of another resource"),
            ("deployments/n/a", as_protobuf(&old, "v1"), "Deployment in apps/v1beta1"),
            ("pods/n/a", Bytes::new(), "neither JSON nor"),
            ("pods/n/a", r#"{"metadata":{"name":"a"}"#.into(), "damaged"),
            ("x.io/widgets/a", "{}".into(), "no metadata.name"),
        ] {
            let key = format!("/registry/{key}");
            let error = decode(key.as_bytes(), value).unwrap_err().to_string();
            assert!(error.contains(&key) && error.contains(expected), "{error}");
        }
    }
}

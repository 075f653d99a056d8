//! Decodes request bodies into objects of the expected kind.

use api::resource::Resource;
use apimachinery::codec::{Decoded, json, protobuf, strict_error, yaml};
use apimachinery::error::ApiError;
use apimachinery::value::Value;

use crate::admission::dedup_owner_references;
use crate::request::{Body, FieldValidation, Format, Warnings};

/// Decodes a body as `resource`'s kind. Unknown and duplicate fields are ignored, added to
/// `warnings` or rejected, according to `validation`.
pub(crate) fn decode_object(
    body: &Body,
    resource: &Resource,
    validation: FieldValidation,
    warnings: &Warnings,
) -> Result<Value, ApiError> {
    let mut decoded = decode(body, resource)?;
    handle_strict_errors(&decoded.strict_errors, resource, validation, warnings)?;

    if resource.custom {
        require_type_meta(&decoded.value, body, resource)?;
    } else {
        default_type_meta(&mut decoded.value, resource);
    }

    check_kind(&decoded.value, resource)?;
    dedup_owner_references(&mut decoded.value, "", warnings);
    Ok(decoded.value)
}

/// Defaults a built-in object's `apiVersion` and `kind` from the path, because many clients omit
/// them.
pub(crate) fn default_type_meta(value: &mut Value, resource: &Resource) {
    let (version, kind) = apimachinery::meta::type_meta(value);
    let no_version = version.is_empty();
    let no_kind = kind.is_empty();

    if no_version {
        value.set("apiVersion", resource.api_version());
    }
    if no_kind {
        value.set("kind", resource.kind.as_ref());
    }
}

/// Requires a custom resource to state its `apiVersion` and `kind`.
fn require_type_meta(value: &Value, body: &Body, resource: &Resource) -> Result<(), ApiError> {
    let missing = match apimachinery::meta::type_meta(value) {
        (_, "") => "Kind",
        ("", _) => "apiVersion",
        _ => return Ok(()),
    };

    let text = String::from_utf8_lossy(&body.bytes);
    Err(ApiError::BadRequest(format!(
        "the object provided is unrecognized (must be of type {}): Object '{missing}' is missing \
         in '{text}' ({})",
        resource.kind,
        apimachinery::codec::summarize_body(&body.bytes)
    )))
}

/// Handles strict decoding errors according to `fieldValidation`.
pub(crate) fn handle_strict_errors(
    strict_errors: &[String],
    resource: &Resource,
    validation: FieldValidation,
    warnings: &Warnings,
) -> Result<(), ApiError> {
    match validation {
        FieldValidation::Ignore => {}
        FieldValidation::Warn => warnings.add(strict_errors.iter().cloned()),
        FieldValidation::Strict if strict_errors.is_empty() => {}
        FieldValidation::Strict => {
            return Err(strict_error(&resource.version, &resource.kind, strict_errors));
        }
    }

    Ok(())
}

fn decode(body: &Body, resource: &Resource) -> Result<Decoded, ApiError> {
    let result = match body.format {
        Format::Json => json::decode(&body.bytes, &resource.schema),
        Format::Yaml => yaml::decode(&body.bytes, &resource.schema),
        Format::Protobuf => {
            let envelope = protobuf::decode_envelope(&body.bytes)?;
            let mut value = protobuf::decode(envelope.raw, &resource.schema)?;
            value.set("apiVersion", envelope.api_version);
            value.set("kind", envelope.kind);
            Ok(Decoded { value, strict_errors: Vec::new() })
        }
    };
    result.map_err(|error| error.to_api_error(&resource.version, &resource.kind, &body.bytes))
}

/// Checks that the object's `apiVersion` and `kind` match the path.
fn check_kind(value: &Value, resource: &Resource) -> Result<(), ApiError> {
    let (version, kind) = apimachinery::meta::type_meta(value);
    let expected = resource.api_version();

    // Some node drain tools still send `policy/v1beta1` Evictions.
    let is_old_eviction = !resource.custom && (kind, version) == ("Eviction", "policy/v1beta1");
    if kind == resource.kind && (version == expected || is_old_eviction) {
        return Ok(());
    }

    let (group, version_name) = apimachinery::meta::split_api_version(version);
    let is_known = apimachinery::schema::type_for_kind(group, version_name, kind).is_some()
        || (group == resource.group && kind == resource.kind && version_name.contains("beta"));

    if !resource.custom && (!is_known || kind != resource.kind) {
        let detail = if is_known {
            let internal_name = resource.internal_name();
            format!("converting ({version_name}.{kind}) to ({internal_name}): unknown conversion")
        } else {
            format!(
                "no kind {kind:?} is registered for version {version:?} in scheme \
                 \"k8s.io/kubernetes/pkg/api/legacyscheme/scheme.go:30\""
            )
        };

        return Err(ApiError::BadRequest(format!(
            "{kind} in version {version_name:?} cannot be handled as a {}: {detail}",
            resource.kind
        )));
    }

    if version.is_empty() || version != expected {
        return Err(ApiError::BadRequest(format!(
            "the API version in the data ({version}) does not match the expected API version \
             ({expected})"
        )));
    }

    Err(wrong_custom_kind(value, resource))
}

/// Builds the error for a custom resource with the wrong `kind`, which upstream reports as an
/// invalid field.
pub(super) fn wrong_custom_kind(value: &Value, resource: &Resource) -> ApiError {
    let kind = value["kind"].text();
    let mut errors = apimachinery::error::FieldErrors::new();
    errors.invalid("kind", kind, format!("must be {}", resource.kind));
    ApiError::invalid(&resource.group, kind, apimachinery::meta::name(value), errors)
}

/// Checks that the object's name and namespace match the path, defaulting them if they are empty.
pub(crate) fn ensure_name_and_namespace(
    value: &mut Value,
    namespace: &str,
    name: &str,
) -> Result<(), ApiError> {
    if namespace.is_empty() {
        // Manifests often set a namespace on cluster-scoped objects.
        value.remove_at(&["metadata", "namespace"]);
    }

    let in_body = apimachinery::meta::namespace(value);
    if !in_body.is_empty() && in_body != namespace {
        return Err(ApiError::BadRequest(
            "the namespace of the provided object does not match the namespace sent on the request"
                .into(),
        ));
    }

    if in_body.is_empty() && !namespace.is_empty() {
        apimachinery::meta::set_field(value, "namespace", namespace);
    }

    if !name.is_empty() {
        let in_body = apimachinery::meta::name(value);
        if in_body.is_empty() {
            apimachinery::meta::set_field(value, "name", name);
        } else if in_body != name {
            return Err(ApiError::BadRequest(format!(
                "the name of the object ({in_body}) does not match the name on the URL ({name})"
            )));
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str, resource: &Resource) -> Result<Value, String> {
        let body = Body { bytes: text.to_owned().into(), format: Format::Json };
        let read = decode_object(&body, resource, FieldValidation::Strict, &Warnings::default());
        read.map_err(|error| error.to_string())
    }

    #[test]
    fn type_meta_is_optional_only_for_built_in_kinds() {
        let catalog = api::catalog::Catalog::builtin();
        let mut resource = (**catalog.find("apps", "v1", "deployments").unwrap()).clone();
        for text in [
            r#"{"metadata":{"name":"a"}}"#,
            r#"{"apiVersion":"apps/v1"}"#,
            r#"{"kind":"Deployment"}"#,
        ] {
            let read = read(text, &resource).unwrap();
            assert_eq!(apimachinery::meta::type_meta(&read), ("apps/v1", "Deployment"));
        }

        assert!(
            read(r#"{"kind":"Pod"}"#, &resource)
                .unwrap_err()
                .contains("Pod in version \"v1\" cannot be handled as a Deployment")
        );

        let error = read(r#"{"apiVersion":"v1"}"#, &resource).unwrap_err();
        assert!(error.contains("no kind \"Deployment\" is registered for version \"v1\""));
        resource.custom = true;

        let error = read(r#"{"apiVersion":"apps/v1","metadata":{}}"#, &resource).unwrap_err();
        assert!(error.contains("Object 'Kind' is missing in '{"), "{error}");
        assert!(error.ends_with(r#"({"apiVersion":"apps/v1","metad ...)"#), "{error}");

        let error = read(r#"{"kind":"Deployment"}"#, &resource).unwrap_err();
        assert!(error.contains("Object 'apiVersion' is missing in "), "{error}");
    }
}

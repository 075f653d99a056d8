//! From the bytes of a body to an object of the request's kind.

use api::catalog::Resource;
use apimachinery::codec::{Decoded, json, protobuf, strict_error, yaml};
use apimachinery::error::ApiError;
use apimachinery::value::Value;

use crate::request::{Body, FieldValidation, Format, Warnings};

/// Reads a body as an object of `resource`'s kind (or of `kind`, for a subresource's own). What a strict reader would
/// object to is refused or added to `warnings`, as the client asked.
pub(crate) fn object(
    body: &Body,
    resource: &Resource,
    validation: FieldValidation,
    warnings: &Warnings,
) -> Result<Value, ApiError> {
    let mut decoded = decode(body, resource)?;
    strictness(&decoded.strict, resource, validation, warnings)?;
    if resource.custom {
        say_kind(&decoded.value, body, resource)?;
    } else {
        assume_kind(&mut decoded.value, resource);
    }
    check_kind(&decoded.value, resource)?;
    owners_once(&mut decoded.value, "", warnings);
    Ok(decoded.value)
}

/// Removes owner references that are there twice, and says so. `when` follows "entries" in the warning.
pub(crate) fn owners_once(object: &mut Value, when: &str, warnings: &Warnings) {
    let owners = object.at_mut(&["metadata", "ownerReferences"]).and_then(Value::as_array_mut);
    let Some(owners) = owners.filter(|owners| owners.len() > 1) else { return };
    let (mut seen, mut twice) = (std::collections::HashSet::new(), Vec::new());
    for owner in owners.extract_if(.., |owner| !seen.insert(owner.to_string())) {
        twice.push(owner["uid"].text().to_owned());
    }
    if !twice.is_empty() {
        warnings.add([format!(
            ".metadata.ownerReferences contains duplicate entries{when}; API server dedups owner references in 1.20+, and may \
             reject such requests as early as 1.24; please fix your requests; duplicate UID(s) observed: {}",
            twice.join(", ")
        )]);
    }
}

/// What a typed object does not say of its kind is what the path says: many clients leave it out.
pub(crate) fn assume_kind(value: &mut Value, resource: &Resource) {
    let (version, kind) = apimachinery::meta::type_meta(value);
    let (no_version, no_kind) = (version.is_empty(), kind.is_empty());
    if no_version {
        value.set("apiVersion", resource.api_version());
    }
    if no_kind {
        value.set("kind", resource.kind.as_ref());
    }
}

/// A custom object has to say it.
fn say_kind(value: &Value, body: &Body, resource: &Resource) -> Result<(), ApiError> {
    let missing = match apimachinery::meta::type_meta(value) {
        (_, "") => "Kind",
        ("", _) => "apiVersion",
        _ => return Ok(()),
    };
    let text = String::from_utf8_lossy(&body.bytes);
    Err(ApiError::BadRequest(format!(
        "the object provided is unrecognized (must be of type {}): Object '{missing}' is missing in '{text}' ({})",
        resource.kind,
        apimachinery::codec::summary(&body.bytes)
    )))
}

/// Refuses or reports what a strict reader objects to.
pub(crate) fn strictness(
    strict: &[String],
    resource: &Resource,
    validation: FieldValidation,
    warnings: &Warnings,
) -> Result<(), ApiError> {
    match validation {
        FieldValidation::Ignore => {}
        FieldValidation::Warn => warnings.add(strict.iter().cloned()),
        FieldValidation::Strict if strict.is_empty() => {}
        FieldValidation::Strict => {
            return Err(strict_error(&resource.version, &resource.kind, strict));
        }
    }
    Ok(())
}

fn decode(body: &Body, resource: &Resource) -> Result<Decoded, ApiError> {
    let result = match body.format {
        Format::Json => json::decode(&body.bytes, &resource.schema),
        Format::Yaml => yaml::decode(&body.bytes, &resource.schema),
        Format::Protobuf => {
            let envelope = protobuf::open(&body.bytes)?;
            let mut value = protobuf::decode(envelope.raw, &resource.schema)?;
            value.set("apiVersion", envelope.api_version);
            value.set("kind", envelope.kind);
            Ok(Decoded { value, strict: Vec::new() })
        }
    };
    result.map_err(|error| error.for_body(&resource.version, &resource.kind, &body.bytes))
}

/// The object's own words about its kind have to agree with the path.
fn check_kind(value: &Value, resource: &Resource) -> Result<(), ApiError> {
    let (version, kind) = apimachinery::meta::type_meta(value);
    let expected = resource.api_version();
    // Tools that drain nodes still send it.
    let is_old_eviction = (kind, version) == ("Eviction", "policy/v1beta1");
    if kind == resource.kind && (version == expected || is_old_eviction) {
        return Ok(());
    }
    let (group, number) = apimachinery::meta::split_api_version(version);
    let is_known = apimachinery::schema::of_kind(group, number, kind).is_some()
        || (group == resource.group && kind == resource.kind && number.contains("beta"));
    if !resource.custom && (!is_known || kind != resource.kind) {
        let detail = if is_known {
            let wanted = resource.internal_name();
            format!("converting ({number}.{kind}) to ({wanted}): unknown conversion")
        } else {
            format!(
                "no kind {kind:?} is registered for version {version:?} in scheme \
                 \"k8s.io/kubernetes/pkg/api/legacyscheme/scheme.go:30\""
            )
        };
        return Err(ApiError::BadRequest(format!(
            "{kind} in version {number:?} cannot be handled as a {}: {detail}",
            resource.kind
        )));
    }
    if version.is_empty() || version != expected {
        return Err(ApiError::BadRequest(format!(
            "the API version in the data ({version}) does not match the expected API version ({expected})"
        )));
    }
    Err(wrong_custom_kind(value, resource))
}

/// For a custom object, another kind than the path's is an invalid field.
pub(super) fn wrong_custom_kind(value: &Value, resource: &Resource) -> ApiError {
    let (kind, mut errors) = (value["kind"].text(), apimachinery::error::FieldErrors::new());
    errors.invalid("kind", kind, format!("must be {}", resource.kind));
    ApiError::invalid(&resource.group, kind, apimachinery::meta::name(value), errors)
}

/// Name and namespace of the object agree with the path, or are taken from it.
pub(crate) fn place(value: &mut Value, namespace: &str, name: &str) -> Result<(), ApiError> {
    if namespace.is_empty() {
        // Manifests often name one for a kind that has none.
        value.remove_at(&["metadata", "namespace"]);
    }
    let own = apimachinery::meta::namespace(value);
    if !own.is_empty() && own != namespace {
        return Err(ApiError::BadRequest(
            "the namespace of the provided object does not match the namespace sent on the request"
                .into(),
        ));
    }
    if own.is_empty() && !namespace.is_empty() {
        apimachinery::meta::set(value, "namespace", namespace);
    }
    if !name.is_empty() {
        let own = apimachinery::meta::name(value);
        if own.is_empty() {
            apimachinery::meta::set(value, "name", name);
        } else if own != name {
            return Err(ApiError::BadRequest(format!(
                "the name of the object ({own}) does not match the name on the URL ({name})"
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
        let read = object(&body, resource, FieldValidation::Strict, &Warnings::default());
        read.map_err(|error| error.to_string())
    }

    #[test]
    fn a_typed_object_need_not_say_what_it_is_and_a_custom_one_must() {
        let catalog = api::catalog::Catalog::builtin();
        let mut row = (**catalog.find("apps", "v1", "deployments").unwrap()).clone();
        for text in [
            r#"{"metadata":{"name":"a"}}"#,
            r#"{"apiVersion":"apps/v1"}"#,
            r#"{"kind":"Deployment"}"#,
        ] {
            let read = read(text, &row).unwrap();
            assert_eq!(apimachinery::meta::type_meta(&read), ("apps/v1", "Deployment"));
        }
        assert!(
            read(r#"{"kind":"Pod"}"#, &row)
                .unwrap_err()
                .contains("Pod in version \"v1\" cannot be handled as a Deployment")
        );
        let refused = read(r#"{"apiVersion":"v1"}"#, &row).unwrap_err();
        assert!(refused.contains("no kind \"Deployment\" is registered for version \"v1\""));
        row.custom = true;
        let refused = read(r#"{"apiVersion":"apps/v1","metadata":{}}"#, &row).unwrap_err();
        assert!(refused.contains("Object 'Kind' is missing in '{"), "{refused}");
        assert!(refused.ends_with(r#"({"apiVersion":"apps/v1","metad ...)"#), "{refused}");
        let refused = read(r#"{"kind":"Deployment"}"#, &row).unwrap_err();
        assert!(refused.contains("Object 'apiVersion' is missing in "), "{refused}");
    }
}

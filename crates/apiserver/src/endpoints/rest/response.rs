//! Encodes results and errors as HTTP responses in the negotiated format.

use api::printers;
use api::resource::Resource;
use apimachinery::codec::{json, protobuf, yaml};
use apimachinery::error::ApiError;
use apimachinery::value::{Map, Value};
use bytes::Bytes;
use daemon::Clock;
use http::{HeaderValue, StatusCode, header};

use super::{HttpResponse, full_response};
use crate::endpoints::errors::STATUS_TYPE;
use crate::endpoints::negotiation::{Accepted, PROTOBUF, ResponseTransform};
use crate::endpoints::query::Query;
use crate::registry::watch::WatchEvent;
use crate::request::{Format, Request, Warnings};

/// How much of its object a Table row includes (`includeObject`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IncludeObject {
    None,
    /// `PartialObjectMetadata` in the version of the Table.
    Metadata {
        beta: bool,
    },
    Object,
}

/// The schema name of `PartialObjectMetadata`. Appending `List` gives that of its list.
pub(super) const PARTIAL_TYPE: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.PartialObjectMetadata";

/// Maximum total number of warning characters in a response.
const MAX_TOTAL_WARNING_CHARS: usize = 4096;
/// The length that each warning is cut to if the total would be exceeded.
const MAX_WARNING_CHARS: usize = 256;

/// Adds `Warning` headers (RFC 7234 code 299).
pub(crate) fn add_warning_headers(response: &mut HttpResponse, warnings: &Warnings) {
    let warnings = warnings.all();
    let total: usize = warnings.iter().map(|text| text.chars().count()).sum();
    let max_chars = if total > MAX_TOTAL_WARNING_CHARS { MAX_WARNING_CHARS } else { total };
    let mut written = 0;

    for text in warnings {
        let text: String = text.chars().take(max_chars).collect();
        if written >= MAX_TOTAL_WARNING_CHARS {
            break;
        }

        written += text.chars().count();
        let text = text.replace('\\', "\\\\").replace('"', "\\\"");
        if let Ok(value) = HeaderValue::from_str(&format!("299 - \"{text}\"")) {
            response.headers_mut().append(header::WARNING, value);
        }
    }
}

/// Encodes an object of the request's kind, or of a subresource's own kind.
pub(super) fn encode(
    value: &Value,
    request: &Request,
    code: StatusCode,
    format: Format,
) -> HttpResponse {
    match format {
        Format::Json => full_response(code, "application/json", value.to_bytes()),
        Format::Yaml => full_response(code, "application/yaml", yaml::encode(value)),
        Format::Protobuf => {
            let (version, kind) = apimachinery::meta::type_meta(value);
            let (group, version) = apimachinery::meta::split_api_version(version);
            let body_resource = api::catalog::subresource_body_resource(group, version, kind);
            let ty = body_resource
                .as_ref()
                .map_or(&request.resource.schema, |body_resource| &body_resource.schema);

            full_response(code, PROTOBUF, protobuf::encode(value, ty))
        }
    }
}

/// Parses a stored object. Only YAML output needs it fully parsed.
fn parse_for_format(item: &[u8], format: Format) -> Result<Value, ApiError> {
    if format == Format::Yaml { json::parse(item) } else { json::parse_stored(item) }
}

/// Renders one stored object, applying the negotiated transform.
pub(super) fn render_object(
    clock: &Clock,
    request: &Request,
    bytes: &Bytes,
    code: StatusCode,
    accepted: Accepted,
    query: &Query,
) -> Result<HttpResponse, ApiError> {
    if accepted.transform == ResponseTransform::Plain && accepted.format == Format::Json {
        return Ok(full_response(code, "application/json", bytes.clone()));
    }

    let value = parse_for_format(bytes, accepted.format)?;
    let resource = &request.resource;
    let rendered = match accepted.transform {
        ResponseTransform::Metadata { list: true, .. } => {
            return Err(partial_metadata_mismatch(resource, ResponseShape::Object));
        }
        ResponseTransform::Metadata { beta, .. } => partial_metadata(&value, beta),
        ResponseTransform::Table { beta } => {
            let mut table = new_table(beta);
            if let Some(version) = value.at(&["metadata", "resourceVersion"]) {
                table.set_at(&["metadata", "resourceVersion"], version.clone());
            }

            table.set("columnDefinitions", printers::column_definitions(resource));
            let row = table_row(resource, &value, clock.now(), parse_include_object(query, beta)?);
            table.set("rows", Value::Array(vec![row]));
            table
        }
        ResponseTransform::Plain | ResponseTransform::Discovery { .. } => {
            return Ok(encode(&value, request, code, accepted.format));
        }
    };

    Ok(match accepted.format {
        Format::Yaml => full_response(code, "application/yaml", yaml::encode(&rendered)),
        Format::Json => full_response(code, "application/json", rendered.to_bytes()),
        Format::Protobuf => {
            full_response(code, PROTOBUF, encode_protobuf(PARTIAL_TYPE, &rendered)?)
        }
    })
}

/// What a request returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseShape {
    Object,
    List,
}

/// Builds the 406 error for requesting `PartialObjectMetadata` of a list, or its list
/// form of a single object.
pub(super) fn partial_metadata_mismatch(resource: &Resource, actual: ResponseShape) -> ApiError {
    let (requested_suffix, description, kind_suffix) = match actual {
        ResponseShape::List => ("", "a list", "List"),
        ResponseShape::Object => ("List", "not a list", ""),
    };
    let kind = resource.internal_name();
    ApiError::NotAcceptable(format!(
        "you requested PartialObjectMetadata{requested_suffix}, but the requested object is \
         {description} (*{kind}{kind_suffix})"
    ))
}

/// Parses the `includeObject` parameter of a Table request.
pub(super) fn parse_include_object(query: &Query, beta: bool) -> Result<IncludeObject, ApiError> {
    match query.text("includeObject").as_str() {
        "" | "Metadata" => Ok(IncludeObject::Metadata { beta }),
        "None" => Ok(IncludeObject::None),
        "Object" => Ok(IncludeObject::Object),
        other => Err(ApiError::BadRequest(format!(
            "Unable to convert to Table as requested: includeObject: Invalid value: {other:?}: must be \
             'Metadata', 'Object', 'None', or empty"
        ))),
    }
}

/// Creates an empty Table object.
pub(crate) fn new_table(beta: bool) -> Value {
    let mut table = Value::Object(Map::default());
    table.set("kind", "Table");
    table.set("apiVersion", if beta { "meta.k8s.io/v1beta1" } else { "meta.k8s.io/v1" });
    table.set("metadata", Value::Object(Map::default()));
    table
}

/// Builds the Table row for an object.
pub(crate) fn table_row(
    resource: &Resource,
    object: &Value,
    now: jiff::Timestamp,
    include: IncludeObject,
) -> Value {
    let mut row = Value::Object(Map::default());
    row.set("cells", Value::Array(printers::table_cells(resource, object, now)));
    if let Some(conditions) = printers::row_conditions(resource, object) {
        row.set("conditions", conditions);
    }

    match include {
        IncludeObject::None => row.set("object", Value::Null),
        IncludeObject::Metadata { beta } => row.set("object", partial_metadata(object, beta)),
        IncludeObject::Object => row.set("object", object.clone()),
    }

    row
}

/// Converts an object to `PartialObjectMetadata`.
pub(crate) fn partial_metadata(object: &Value, beta: bool) -> Value {
    let mut partial = apimachinery::meta::to_partial_object_metadata(object);
    if beta {
        partial.set("apiVersion", "meta.k8s.io/v1beta1");
    }
    partial
}

/// Encodes a value of a built-in type as protobuf.
fn encode_protobuf(name: &str, value: &Value) -> Result<Vec<u8>, ApiError> {
    let ty =
        apimachinery::schema::find_type(name).ok_or_else(super::negotiation::not_acceptable)?;
    Ok(protobuf::encode(value, ty))
}

/// Encodes a watch event as length-prefixed protobuf.
pub(crate) fn protobuf_event(
    event: &WatchEvent,
    resource: &Resource,
    transform: ResponseTransform,
) -> Vec<u8> {
    if let ResponseTransform::Metadata { beta, .. } = transform {
        let object = encode_protobuf(PARTIAL_TYPE, &partial_metadata(&event.entry.parse(), beta));
        return frame_event(event.kind.name(), &object.unwrap_or_default());
    }

    let encode = |value: &Value| protobuf::encode(value, &resource.schema);
    frame_event(event.kind.name(), &event.entry.protobuf(encode))
}

/// Encodes an `ERROR` watch event as length-prefixed protobuf.
pub(crate) fn protobuf_status_event(status: &Value) -> Vec<u8> {
    let raw = apimachinery::schema::find_type(STATUS_TYPE).map(|ty| protobuf::encode(status, ty));
    frame_event("ERROR", &raw.unwrap_or_default())
}

/// Encodes a `meta.v1.WatchEvent` with a four-byte length prefix. Field 1 is the type, and field 2
/// is a `RawExtension` whose field 1 holds the object.
fn frame_event(kind: &str, object: &[u8]) -> Vec<u8> {
    let mut extension = Vec::with_capacity(object.len() + 8);
    protobuf::put_bytes(1, object, &mut extension);

    let mut event = Vec::with_capacity(extension.len() + 24);
    protobuf::put_bytes(1, kind.as_bytes(), &mut event);
    protobuf::put_bytes(2, &extension, &mut event);

    let mut framed = u32::try_from(event.len()).unwrap_or(u32::MAX).to_be_bytes().to_vec();
    framed.extend_from_slice(&event);
    framed
}

/// Decodes the `DeleteOptions` in the body of a delete request.
pub(crate) fn decode_delete_options(body: &Bytes, format: Format) -> Result<Value, ApiError> {
    const TYPE: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions";
    let Some(ty) = apimachinery::schema::find_type(TYPE) else {
        return Err(ApiError::Internal("no schema for DeleteOptions".into()));
    };

    let value = match format {
        Format::Json => {
            json::decode(body, ty).map_err(|e| ApiError::BadRequest(e.message()))?.value
        }
        Format::Yaml => {
            yaml::decode(body, ty).map_err(|e| ApiError::BadRequest(e.message()))?.value
        }
        Format::Protobuf => return protobuf::decode(protobuf::decode_envelope(body)?.raw, ty),
    };

    let kind = value.str_at(&["kind"]).unwrap_or("DeleteOptions");
    if kind != "DeleteOptions" {
        let version = value.str_at(&["apiVersion"]).unwrap_or("");
        return Err(ApiError::BadRequest(format!(
            "no kind {kind:?} is registered for version {version:?} in scheme \
             \"k8s.io/kubernetes/pkg/api/legacyscheme/scheme.go:30\""
        )));
    }

    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::watch::EventKind;

    #[test]
    fn protobuf_watch_event_supports_partial_metadata() {
        let catalog = api::Catalog::builtin();
        let json =
            r#"{"kind":"Pod","apiVersion":"v1","metadata":{"name":"a"},"spec":{"nodeName":"n"}}"#;

        let event = WatchEvent {
            kind: EventKind::Added,
            entry: crate::storage::cacher::entry::Entry::from_json(json.into(), 1),
            initial_end: false,
        };

        for (transform, kind) in [
            (ResponseTransform::Plain, "Pod"),
            (ResponseTransform::Metadata { beta: false, list: false }, "PartialObjectMetadata"),
        ] {
            let pod = catalog.find_kind("", "v1", "Pod").unwrap();
            let framed = protobuf_event(&event, pod, transform);
            let at = framed.windows(4).position(|four| four == protobuf::MAGIC).unwrap();
            let envelope = protobuf::decode_envelope(&framed[at..]).unwrap();
            assert_eq!(envelope.kind, kind);

            let ty = apimachinery::schema::find_type(PARTIAL_TYPE).unwrap();
            let object = protobuf::decode(envelope.raw, ty).unwrap();
            assert_eq!(apimachinery::meta::name(&object), "a");
        }
    }
}

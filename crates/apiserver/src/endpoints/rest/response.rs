//! Outcomes and errors as responses, in the encoding and form the client takes.

use std::sync::Arc;

use api::catalog::Resource;
use api::printers;
use apimachinery::codec::{json, protobuf, yaml};
use apimachinery::error::ApiError;
use apimachinery::value::{Map, Value};
use bytes::Bytes;
use http::{HeaderValue, StatusCode, header};

use super::negotiation::{Accepted, Form};
use super::query::Query;
use super::{HttpResponse, full, list};
use crate::registry::Api;
use crate::registry::watch::Event;
use crate::request::{Format, Outcome, Request, Warnings};

/// What a table row carries of its object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Include {
    None,
    Metadata,
    Object,
}

/// An error as the client takes it.
pub(crate) fn error(error: &ApiError, accept: Option<&str>) -> HttpResponse {
    let (code, _) = error.status();
    let format = super::negotiation::plain(accept).unwrap_or(Format::Json);
    let status = error.to_status();
    let mut response = encode_status(&status, code, format);
    if let Some(seconds) = error.retry_after_s() {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

fn encode_status(status: &Value, code: u16, format: Format) -> HttpResponse {
    let code = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    match format {
        Format::Json => full(code, "application/json", status.to_bytes()),
        Format::Yaml => full(code, "application/yaml", yaml::encode(status)),
        Format::Protobuf => match apimachinery::schema::find(STATUS_TYPE) {
            Some(ty) => full(code, PROTOBUF, protobuf::encode(status, ty)),
            None => full(code, "application/json", status.to_bytes()),
        },
    }
}

const STATUS_TYPE: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Status";
/// What there is of an object for those who take only its metadata; with `List` behind it, of several.
pub(super) const PARTIAL_TYPE: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.PartialObjectMetadata";
pub(crate) const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// How many characters of warnings an answer has room for, and how many each of them keeps when there are more.
const WARNINGS_MAX: usize = 4096;
const WARNING_MAX: usize = 256;

/// Adds `Warning` headers (RFC 7234 code 299).
pub(crate) fn warn(response: &mut HttpResponse, warnings: &Warnings) {
    let warnings = warnings.all();
    let all: usize = warnings.iter().map(|text| text.chars().count()).sum();
    let (most, mut written) = (if all > WARNINGS_MAX { WARNING_MAX } else { all }, 0);
    for text in warnings {
        let text: String = text.chars().take(most).collect();
        if written >= WARNINGS_MAX {
            break;
        }
        written += text.chars().count();
        let text = text.replace('\\', "\\\\").replace('"', "\\\"");
        if let Ok(value) = HeaderValue::from_str(&format!("299 - \"{text}\"")) {
            response.headers_mut().append(header::WARNING, value);
        }
    }
}

/// Anything but a watch.
pub(crate) async fn outcome(
    api: &Arc<Api>,
    request: &Request,
    outcome: Outcome,
    accepted: Accepted,
    query: &Query,
) -> Result<HttpResponse, ApiError> {
    Ok(match outcome {
        Outcome::Object { object, created } => {
            let code = if created { StatusCode::CREATED } else { StatusCode::OK };
            if object.kind.is_some() {
                let value = json::parse(&object.json)?;
                encode(&value, request, code, accepted.format)
            } else {
                one(api, request, &object.json, code, accepted, query)?
            }
        }
        Outcome::List(list) => {
            Box::pin(list::answer(&request.resource, list, accepted, query, api.clock.now()))
                .await?
        }
        Outcome::Status { status, code } => encode_status(&status, code, accepted.format),
        Outcome::Watch(_) => return Err(ApiError::Internal("a watch is no single answer".into())),
    })
}

/// Any tree of the request's kind, or one that has a schema of its own.
fn encode(value: &Value, request: &Request, code: StatusCode, format: Format) -> HttpResponse {
    match format {
        Format::Json => full(code, "application/json", value.to_bytes()),
        Format::Yaml => full(code, "application/yaml", yaml::encode(value)),
        Format::Protobuf => {
            let (version, kind) = apimachinery::meta::type_meta(value);
            let (group, version) = apimachinery::meta::split_api_version(version);
            let row = api::catalog::body_row(group, version, kind);
            let ty = row.as_ref().map_or(&request.resource.schema, |row| &row.schema);
            full(code, PROTOBUF, protobuf::encode(value, ty))
        }
    }
}

/// A stored object as a tree. Only YAML shows all of it in a form of its own.
fn read(item: &[u8], format: Format) -> Result<Value, ApiError> {
    if format == Format::Yaml { json::parse(item) } else { json::parse_stored(item) }
}

fn one(
    api: &Arc<Api>,
    request: &Request,
    bytes: &Bytes,
    code: StatusCode,
    accepted: Accepted,
    query: &Query,
) -> Result<HttpResponse, ApiError> {
    if accepted.form == Form::Plain && accepted.format == Format::Json {
        return Ok(full(code, "application/json", bytes.clone()));
    }
    let value = read(bytes, accepted.format)?;
    let resource = &request.resource;
    let rendered = match accepted.form {
        Form::Metadata { list: true, .. } => return Err(misfit(resource, false)),
        Form::Metadata { beta, .. } => partial(&value, beta),
        Form::Table { beta } => {
            let mut table = table_head(beta);
            if let Some(version) = value.at(&["metadata", "resourceVersion"]) {
                table.set_at(&["metadata", "resourceVersion"], version.clone());
            }
            table.set("columnDefinitions", printers::definitions(resource));
            let row = row(resource, &value, api.clock.now(), include(query)?);
            table.set("rows", Value::Array(vec![row]));
            table
        }
        Form::Plain | Form::Discovery { .. } => {
            return Ok(encode(&value, request, code, accepted.format));
        }
    };
    Ok(match accepted.format {
        Format::Yaml => full(code, "application/yaml", yaml::encode(&rendered)),
        Format::Json => full(code, "application/json", rendered.to_bytes()),
        Format::Protobuf => full(code, PROTOBUF, protobuf(PARTIAL_TYPE, &rendered)?),
    })
}

/// One object's metadata was asked for where there is a list, or the other way round.
pub(super) fn misfit(resource: &Resource, list: bool) -> ApiError {
    let (asked, is, of) = if list { ("", "a list", "List") } else { ("List", "not a list", "") };
    let kind = resource.internal_name();
    ApiError::NotAcceptable(format!(
        "you requested PartialObjectMetadata{asked}, but the requested object is {is} (*{kind}{of})"
    ))
}

/// `includeObject` of a table request.
pub(super) fn include(query: &Query) -> Result<Include, ApiError> {
    match query.text("includeObject").as_str() {
        "" | "Metadata" => Ok(Include::Metadata),
        "None" => Ok(Include::None),
        "Object" => Ok(Include::Object),
        other => {
            let mut errors = apimachinery::error::FieldErrors::new();
            errors.not_supported("includeObject", other, &["Metadata", "None", "Object"]);
            Err(ApiError::invalid("meta.k8s.io", "TableOptions", "", errors))
        }
    }
}

/// The beginning of every table.
pub(crate) fn table_head(beta: bool) -> Value {
    let mut table = Value::Object(Map::default());
    table.set("kind", "Table");
    table.set("apiVersion", if beta { "meta.k8s.io/v1beta1" } else { "meta.k8s.io/v1" });
    table.set("metadata", Value::Object(Map::default()));
    table
}

/// One row of a table.
pub(crate) fn row(
    resource: &Resource,
    object: &Value,
    now: jiff::Timestamp,
    include: Include,
) -> Value {
    let mut row = Value::Object(Map::default());
    row.set("cells", Value::Array(printers::cells(resource, object, now)));
    match include {
        Include::None => row.set("object", Value::Null),
        Include::Metadata => row.set("object", partial(object, false)),
        Include::Object => row.set("object", object.clone()),
    }
    row
}

/// The object's metadata as an object.
pub(crate) fn partial(object: &Value, beta: bool) -> Value {
    let mut partial = apimachinery::meta::partial(object);
    if beta {
        partial.set("apiVersion", "meta.k8s.io/v1beta1");
    }
    partial
}

/// A value of a built-in type in protobuf.
fn protobuf(name: &str, value: &Value) -> Result<Vec<u8>, ApiError> {
    let ty = apimachinery::schema::find(name).ok_or_else(super::negotiation::refused)?;
    Ok(protobuf::encode(value, ty))
}

/// One watch event in protobuf, with its length in front.
pub(crate) fn protobuf_event(event: &Event, resource: &Resource, form: Form) -> Vec<u8> {
    if let Form::Metadata { beta, .. } = form {
        let object = protobuf(PARTIAL_TYPE, &partial(&event.entry.parse(), beta));
        return frame_event(event.kind.name(), &object.unwrap_or_default());
    }
    let encode = |value: &Value| protobuf::encode(value, &resource.schema);
    frame_event(event.kind.name(), event.entry.protobuf(encode))
}

/// An error event in protobuf.
pub(crate) fn protobuf_status_event(status: &Value) -> Vec<u8> {
    let raw = apimachinery::schema::find(STATUS_TYPE).map(|ty| protobuf::encode(status, ty));
    frame_event("ERROR", &raw.unwrap_or_default())
}

/// `meta.v1.WatchEvent`: type is field 1, object field 2, a RawExtension whose field 1 are the bytes. Its length goes
/// in front, in four bytes.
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

/// The body of a DELETE: DeleteOptions, in either encoding.
pub(crate) fn delete_body(body: &Bytes, format: Format) -> Result<Value, ApiError> {
    const TYPE: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions";
    let Some(ty) = apimachinery::schema::find(TYPE) else {
        return Err(ApiError::Internal("no schema for DeleteOptions".into()));
    };
    let value = match format {
        Format::Json => {
            json::decode(body, ty).map_err(|e| ApiError::BadRequest(e.message()))?.value
        }
        Format::Yaml => {
            yaml::decode(body, ty).map_err(|e| ApiError::BadRequest(e.message()))?.value
        }
        Format::Protobuf => return protobuf::decode(protobuf::open(body)?.raw, ty),
    };
    let kind = value.str_at(&["kind"]).unwrap_or("DeleteOptions");
    if kind != "DeleteOptions" {
        let version = value.str_at(&["apiVersion"]).unwrap_or("");
        return Err(ApiError::BadRequest(format!(
            "no kind {kind:?} is registered for version {version:?} in scheme \"k8s.io/kubernetes/pkg/api/legacyscheme/scheme.go:30\""
        )));
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::watch::EventKind;

    #[test]
    fn metadata_alone_is_an_object_of_its_own_in_protobuf_too() {
        let catalog = api::Catalog::builtin();
        let json =
            r#"{"kind":"Pod","apiVersion":"v1","metadata":{"name":"a"},"spec":{"nodeName":"n"}}"#;
        let event = Event {
            kind: EventKind::Added,
            entry: crate::storage::cacher::entry::Entry::served(json.into(), 1),
            initial_end: false,
        };
        for (form, kind) in [
            (Form::Plain, "Pod"),
            (Form::Metadata { beta: false, list: false }, "PartialObjectMetadata"),
        ] {
            let pod = catalog.find_kind("", "v1", "Pod").unwrap();
            let framed = protobuf_event(&event, pod, form);
            let at = framed.windows(4).position(|four| four == protobuf::MAGIC).unwrap();
            let envelope = protobuf::open(&framed[at..]).unwrap();
            assert_eq!(envelope.kind, kind);
            let ty = apimachinery::schema::find(PARTIAL_TYPE).unwrap();
            let object = protobuf::decode(envelope.raw, ty).unwrap();
            assert_eq!(apimachinery::meta::name(&object), "a");
        }
    }
}

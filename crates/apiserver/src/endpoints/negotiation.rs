//! Content negotiation: parses the `Accept` and `Content-Type` headers. Upstream:
//! `k8s.io/apiserver/pkg/endpoints/handlers/negotiation`.

use api::resource::Resource;
use apimachinery::error::ApiError;

use crate::endpoints::request_info::Verb;
use crate::request::{Format, PatchType};

pub(crate) const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// The representation that the `as=` parameter of an `Accept` clause requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseTransform {
    /// The object itself.
    Plain,
    /// `meta.k8s.io/v1` (or v1beta1) Table.
    Table { beta: bool },
    /// PartialObjectMetadata, or its list.
    Metadata { beta: bool, list: bool },
    /// Aggregated discovery.
    Discovery { beta: bool },
}

/// The negotiated encoding and representation of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Accepted {
    pub(crate) format: Format,
    pub(crate) transform: ResponseTransform,
}

const MEDIA_TYPES: &str = "application/json, application/yaml, application/vnd.kubernetes.protobuf";
const STREAM_MEDIA_TYPES: &str =
    "application/json;stream=watch, application/vnd.kubernetes.protobuf;stream=watch";

const PARTIAL: &str = "PartialObjectMetadata";
const PARTIAL_LIST: &str = "PartialObjectMetadataList";
const PLAIN: Accepted = Accepted { format: Format::Json, transform: ResponseTransform::Plain };

pub(super) fn not_acceptable() -> ApiError {
    ApiError::NotAcceptable(format!("only the following media types are accepted: {MEDIA_TYPES}"))
}

/// Negotiates the response to `verb` on `resource`.
///
/// # Errors
///
/// Returns 406 if no clause of the `Accept` header can be served.
pub(super) fn negotiate_for_resource(
    header: Option<&str>,
    resource: &Resource,
    verb: Verb,
) -> Result<Accepted, ApiError> {
    negotiate_response(header, resource.custom).map_err(|error| {
        let mut clauses = header.unwrap_or_default().split(',');
        if resource.custom || clauses.any(|clause| parse_clause(media_type(Some(clause))).is_some())
        {
            return error;
        }

        // For built-in resources, upstream's router rejects unknown media types in its own words.
        let mut message =
            format!("406: Not Acceptable\n\nAvailable representations: {MEDIA_TYPES}");
        if matches!(verb, Verb::List | Verb::Watch) {
            message = format!("{message}, {STREAM_MEDIA_TYPES}");
        }

        let mut status = ApiError::NotAcceptable(message).to_status();
        status.set("details", apimachinery::Value::object());
        ApiError::Status(Box::new(status))
    })
}

/// Returns the highest-weighted `Accept` clause that can be served. Custom resources support
/// protobuf only as partial metadata.
///
/// # Errors
///
/// Returns 406 if there is none.
pub(crate) fn negotiate_response(
    header: Option<&str>,
    is_custom_resource: bool,
) -> Result<Accepted, ApiError> {
    let is_supported = |a: &Accepted| match (a.format, a.transform) {
        (Format::Protobuf, ResponseTransform::Table { .. }) => false,
        (Format::Protobuf, ResponseTransform::Plain) => !is_custom_resource,
        _ => true,
    };
    parse_accept(header).into_iter().find(is_supported).ok_or_else(not_acceptable)
}

/// Negotiates the encoding of a response that has only one representation, such as an error.
///
/// # Errors
///
/// Returns 406 if no clause accepts the plain representation.
pub(crate) fn negotiate_plain_format(header: Option<&str>) -> Result<Format, ApiError> {
    let clause = parse_accept(header).into_iter().find(|a| a.transform == ResponseTransform::Plain);
    clause.map(|a| a.format).ok_or_else(not_acceptable)
}

/// Returns the supported clauses of an `Accept` header, highest weight and most specific first.
fn parse_accept(header: Option<&str>) -> Vec<Accepted> {
    let header = header.unwrap_or("").trim();
    if header.is_empty() {
        return vec![PLAIN];
    }

    let mut clauses: Vec<(f32, &str)> = header.split(',').map(|c| (quality(c), c)).collect();
    let wildcards = |clause: &str| media_type(Some(clause)).matches('*').count();
    clauses.sort_by(|a, b| b.0.total_cmp(&a.0).then_with(|| wildcards(a.1).cmp(&wildcards(b.1))));
    clauses.iter().filter_map(|(_, clause)| parse_clause(clause)).collect()
}

fn quality(clause: &str) -> f32 {
    clause
        .split(';')
        .filter_map(|p| p.trim().strip_prefix("q="))
        .find_map(|q| q.trim().parse().ok())
        .unwrap_or(1.0)
}

fn parse_clause(clause: &str) -> Option<Accepted> {
    let mut parts = clause.split(';').map(str::trim);
    let format = match parts.next()? {
        "application/json" | "application/*" | "*/*" => Format::Json,
        "application/yaml" => Format::Yaml,
        "application/vnd.kubernetes.protobuf" => Format::Protobuf,
        _ => return None,
    };

    let mut kind = "";
    let mut version = "";
    let mut group = "";

    for parameter in parts {
        match parameter.split_once('=') {
            Some(("as", value)) => kind = value,
            Some(("v", value)) => version = value,
            Some(("g", value)) => group = value,
            Some(("stream", value)) if value != "watch" => return None,
            _ => {}
        }
    }

    let transform = match (kind, group, version) {
        ("", "", "") => ResponseTransform::Plain,
        ("Table", "meta.k8s.io", "v1") => ResponseTransform::Table { beta: false },
        ("Table", "meta.k8s.io", "v1beta1") => ResponseTransform::Table { beta: true },
        (PARTIAL | PARTIAL_LIST, "meta.k8s.io", "v1" | "v1beta1") => {
            ResponseTransform::Metadata { beta: version == "v1beta1", list: kind == PARTIAL_LIST }
        }
        ("APIGroupDiscoveryList", "apidiscovery.k8s.io", "v2") => {
            ResponseTransform::Discovery { beta: false }
        }
        ("APIGroupDiscoveryList", "apidiscovery.k8s.io", "v2beta1") => {
            ResponseTransform::Discovery { beta: true }
        }
        _ => return None,
    };

    Some(Accepted { format, transform })
}

/// Parses the `Content-Type` of a request body.
///
/// # Errors
///
/// Returns 415 for an unsupported media type.
pub(crate) fn request_format(header: Option<&str>) -> Result<Format, ApiError> {
    match media_type(header).to_ascii_lowercase().as_str() {
        "" | "application/json" => Ok(Format::Json),
        "application/yaml" => Ok(Format::Yaml),
        "application/vnd.kubernetes.protobuf" => Ok(Format::Protobuf),
        _ => {
            let message = format!(
                "the body of the request was in an unknown format - accepted media types include: {MEDIA_TYPES}"
            );
            let mut status = ApiError::UnsupportedMediaType.to_status();
            status.set("message", message);
            status.remove("details");
            Err(ApiError::Status(Box::new(status)))
        }
    }
}

/// Parses the `Content-Type` of a patch.
///
/// # Errors
///
/// Returns 415 if it is not a patch media type.
pub(crate) fn patch_type(header: Option<&str>) -> Result<(PatchType, Format), ApiError> {
    match media_type(header) {
        "application/json-patch+json" => Ok((PatchType::Json, Format::Json)),
        "application/merge-patch+json" => Ok((PatchType::Merge, Format::Json)),
        "application/strategic-merge-patch+json" => Ok((PatchType::Strategic, Format::Json)),
        "application/apply-patch+yaml" => Ok((PatchType::Apply, Format::Yaml)),
        _ => Err(ApiError::UnsupportedMediaType),
    }
}

fn media_type(header: Option<&str>) -> &str {
    header.unwrap_or("").split(';').next().unwrap_or("").trim()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn highest_weighted_supported_clause_wins() {
        let transform =
            |header| negotiate_response(Some(header), false).map(|a| (a.format, a.transform)).ok();
        assert_eq!(
            transform("text/html,application/json;q=0.8"),
            Some((Format::Json, ResponseTransform::Plain))
        );

        assert_eq!(
            transform("application/json;as=Table;v=v1;g=meta.k8s.io,application/json"),
            Some((Format::Json, ResponseTransform::Table { beta: false }))
        );

        assert_eq!(
            transform("application/json;q=0.1, application/vnd.kubernetes.protobuf"),
            Some((Format::Protobuf, ResponseTransform::Plain))
        );

        assert_eq!(transform("application/json;as=Table;v=v9;g=meta.k8s.io"), None);
        assert_eq!(transform("text/html"), None);
    }

    #[test]
    fn patch_requires_patch_media_type() {
        assert!(patch_type(Some("application/json")).is_err());
        assert_eq!(patch_type(Some("application/json-patch+json")).unwrap().0, PatchType::Json);
    }
}

//! Streams a list response in any format, encoding items as the client reads them.
//!
//! Only the chunk in flight is copied, so many clients can read a large list concurrently.
//! Upstream: streaming list encoding (KEP-5116).

use std::convert::Infallible;
use std::sync::Arc;

use api::resource::Resource;
use apimachinery::codec::{json, protobuf, yaml};
use apimachinery::error::ApiError;
use apimachinery::time::Timestamp;
use apimachinery::value::Value;
use bytes::Bytes;
use http::StatusCode;
use http_body::Frame;
use http_body_util::StreamBody;
use memchr::memmem::Finder;

use super::{HttpBody, HttpResponse, full_response, response};
use crate::endpoints::negotiation::{Accepted, PROTOBUF, ResponseTransform, not_acceptable};
use crate::endpoints::query::Query;
use crate::request::{Format, List};
use crate::storage::cacher::entry::Entry;

/// The target chunk size. A chunk ends with the item that reaches it.
const CHUNK_BYTES: usize = 48 << 10;

/// The protobuf field number of `items` in every list message.
const ITEMS_FIELD: u32 = 2;

/// Converts an object to its representation in the list.
type ItemTransform = Box<dyn Fn(Value) -> Value + Send + Sync>;

/// Renders a list in the negotiated format. Ages in a Table are relative to `now`.
///
/// # Errors
///
/// Returns 406 if the list cannot be represented as requested, and 400 for invalid Table options.
pub(super) async fn list_response(
    resource: &Arc<Resource>,
    mut list: List,
    Accepted { transform: response_transform, format }: Accepted,
    query: &Query,
    now: Timestamp,
) -> Result<HttpResponse, ApiError> {
    let (mut envelope, transform) =
        list_envelope(resource.clone(), response_transform, query, now)?;
    envelope.set("metadata", list_metadata(&list));
    if resource.custom && response_transform == ResponseTransform::Plain {
        // Unlike a typed list, an unstructured one keeps an empty token.
        envelope.set_at(&["metadata", "continue"], list.continue_token.as_str());
    }

    // Tables show FlowSchemas in the order in which they are matched.
    if matches!(response_transform, ResponseTransform::Table { .. })
        && !resource.custom
        && resource.kind == "FlowSchema"
    {
        list.items.sort_by_cached_key(|item| item.parse()["spec"]["matchingPrecedence"].as_int());
    }

    let items_key = if matches!(response_transform, ResponseTransform::Table { .. }) {
        "rows"
    } else {
        "items"
    };
    Ok(match format {
        Format::Protobuf => {
            protobuf_list(resource, response_transform, &envelope, list.items, transform).await?
        }
        Format::Yaml => {
            let mut head = yaml::encode(&envelope);
            let empty_list = if list.items.is_empty() { " []" } else { "" };
            head.extend(format!("{items_key}:{empty_list}\n").bytes());

            stream_items("application/yaml", head, list.items, b"", move |item, out| {
                let item = transform(json::parse(&item.json()).unwrap_or_default());
                out.extend(yaml::encode(&Value::Array(vec![item])));
            })
        }
        Format::Json => {
            // Reopen the envelope by dropping its closing brace.
            let mut head = envelope.to_bytes();
            head.pop();
            head.extend(format!(",\"{items_key}\":[").bytes());

            let api_version_prefix = format!("{{\"apiVersion\":\"{}\",", resource.api_version());
            let kind_finder = Finder::new(&format!("\"kind\":\"{}\",", resource.kind)).into_owned();
            let is_custom = resource.custom;
            let mut separator = None;

            stream_items("application/json", head, list.items, b"]}", move |item, out| {
                out.extend(separator.replace(b','));
                match response_transform {
                    ResponseTransform::Plain if is_custom => out.extend_from_slice(&item.json()),
                    ResponseTransform::Plain
                        if write_without_type_meta(
                            &item.json(),
                            api_version_prefix.as_bytes(),
                            &kind_finder,
                            out,
                        ) => {}
                    _ => transform(item.parse()).write_to(out),
                }
            })
        }
    })
}

/// Returns the list object without its items, and the transform for each item.
fn list_envelope(
    resource: Arc<Resource>,
    response_transform: ResponseTransform,
    query: &Query,
    now: Timestamp,
) -> Result<(Value, ItemTransform), ApiError> {
    Ok(match response_transform {
        ResponseTransform::Table { beta } => {
            let mut envelope = response::new_table(beta);
            let include = response::parse_include_object(query, beta)?;
            envelope.set("columnDefinitions", api::printers::column_definitions(&resource));
            (envelope, Box::new(move |item| response::table_row(&resource, &item, now, include)))
        }
        ResponseTransform::Metadata { list: false, .. } => {
            return Err(response::partial_metadata_mismatch(
                &resource,
                response::ResponseShape::List,
            ));
        }
        ResponseTransform::Metadata { beta, .. } => {
            let mut envelope = response::new_table(beta);
            envelope.set("kind", "PartialObjectMetadataList");
            (envelope, Box::new(move |item| response::partial_metadata(&item, beta)))
        }
        ResponseTransform::Plain | ResponseTransform::Discovery { .. } => {
            let mut envelope = Value::object();
            envelope.set("kind", resource.list_kind.as_ref());
            envelope.set("apiVersion", resource.api_version());

            let strip = move |mut item: Value| {
                if !resource.custom {
                    item.remove("kind");
                    item.remove("apiVersion");
                }
                item
            };
            (envelope, Box::new(strip))
        }
    })
}

fn list_metadata(list: &List) -> Value {
    let mut metadata = Value::object();
    metadata.set("resourceVersion", list.revision.to_string());

    if !list.continue_token.is_empty() {
        metadata.set("continue", list.continue_token.as_str());
    }
    if let Some(remaining) = list.remaining {
        metadata.set("remainingItemCount", remaining);
    }

    metadata
}

/// Encodes a list as protobuf. The message starts with its length, so all items are encoded up
/// front. Encodings of complete objects are cached and shared between readers.
async fn protobuf_list(
    resource: &Resource,
    response_transform: ResponseTransform,
    envelope: &Value,
    items: Vec<Arc<Entry>>,
    transform: ItemTransform,
) -> Result<HttpResponse, ApiError> {
    let name = if response_transform == ResponseTransform::Plain {
        &resource.schema.name
    } else {
        response::PARTIAL_TYPE
    };

    let types = apimachinery::schema::find_type(name)
        .zip(apimachinery::schema::find_type(&format!("{name}List")));
    let (item_type, list_type) = types.ok_or_else(not_acceptable)?;
    let mut messages = Vec::with_capacity(items.len());

    for item in items {
        tokio::task::consume_budget().await;
        messages.push(if response_transform == ResponseTransform::Plain {
            let complete = item.protobuf(|object| protobuf::encode(object, item_type));
            complete.slice_ref(protobuf::decode_envelope(&complete)?.raw)
        } else {
            protobuf::encode_message(&transform(item.parse()), item_type).into()
        });
    }

    let bytes = prost::encoding::bytes::encoded_len_repeated(ITEMS_FIELD, &messages);
    let head = protobuf::encode_prefix(envelope, list_type, bytes);
    let write = |message: Bytes, out: &mut Vec<u8>| protobuf::put_bytes(ITEMS_FIELD, &message, out);
    Ok(stream_items(PROTOBUF, head, messages, protobuf::ENVELOPE_TRAILER, write))
}

/// Streams `head`, each item as encoded by `write`, and `tail`. A response that fits in one chunk
/// gets a `Content-Length`.
fn stream_items<T: Send + 'static>(
    content_type: &'static str,
    mut head: Vec<u8>,
    items: Vec<T>,
    tail: &'static [u8],
    mut write: impl FnMut(T, &mut Vec<u8>) + Send + 'static,
) -> HttpResponse {
    let mut items = items.into_iter();
    // Returns whether more chunks follow.
    let mut fill_chunk = move |out: &mut Vec<u8>| {
        while out.len() < CHUNK_BYTES {
            let Some(item) = items.next() else {
                out.extend_from_slice(tail);
                return false;
            };
            write(item, out);
        }

        true
    };

    let mut has_more = fill_chunk(&mut head);
    if !has_more {
        return full_response(StatusCode::OK, content_type, head);
    }

    let rest = std::iter::from_fn(move || {
        let mut chunk = has_more.then(|| Vec::with_capacity(CHUNK_BYTES.next_power_of_two()))?;
        has_more = fill_chunk(&mut chunk);
        Some(chunk)
    });

    let frames = std::iter::once(head).chain(rest).map(Bytes::from).map(Frame::data);
    let body = StreamBody::new(futures::stream::iter(frames.map(Ok::<_, Infallible>)));
    full_response(StatusCode::OK, content_type, Bytes::new()).map(|_| HttpBody::new(body))
}

/// Writes an item without its `apiVersion` and `kind`, as lists of built-in resources require,
/// without parsing it.
///
/// Canonical JSON starts with `apiVersion` and has `kind` directly before `metadata`. Returns
/// `false` if the item does not.
fn write_without_type_meta(
    item: &[u8],
    api_version_prefix: &[u8],
    kind_finder: &Finder<'_>,
    out: &mut Vec<u8>,
) -> bool {
    const METADATA: &[u8] = b"\"metadata\":{";
    let Some(rest) = item.strip_prefix(api_version_prefix) else { return false };
    let length = kind_finder.needle().len();
    let mut kinds = kind_finder.find_iter(rest);
    let Some(kind_offset) =
        kinds.find(|kind_offset| rest[kind_offset + length..].starts_with(METADATA))
    else {
        return false;
    };

    out.extend_from_slice(b"{");
    out.extend_from_slice(&rest[..kind_offset]);
    out.extend_from_slice(&rest[kind_offset + length..]);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_meta_is_stripped_without_parsing() {
        let mut out = Vec::new();
        let item = br#"{"apiVersion":"v1","data":{"kind":"ConfigMap","x":"y"},"kind":"ConfigMap","metadata":{"name":"a"}}"#;
        let kind_finder = Finder::new(b"\"kind\":\"ConfigMap\",");
        assert!(write_without_type_meta(item, b"{\"apiVersion\":\"v1\",", &kind_finder, &mut out));

        let bare = br#"{"data":{"kind":"ConfigMap","x":"y"},"metadata":{"name":"a"}}"#;
        assert_eq!(&out[..], bare);
    }

    #[tokio::test]
    async fn chunked_list_matches_unchunked_in_every_encoding() {
        let catalog = api::catalog::Catalog::builtin();
        let resource = catalog.find("", "v1", "configmaps").unwrap();
        let bare =
            apimachinery::json!({"data": {"a": "x\n".repeat(10_000)}, "metadata": {"name": "a"}});
        let mut item = bare.clone();

        item.set("apiVersion", "v1");
        item.set("kind", "ConfigMap");

        for count in [0, 1, 6, 7] {
            let complete = apimachinery::json!({"apiVersion": "v1", "kind": "ConfigMapList",
                "metadata": {"resourceVersion": "5"}, "items": vec![bare.clone(); count]});
            let sent = async |format| {
                let items = vec![Entry::from_object(&item, 5); count];
                let list =
                    List { revision: 5, items, continue_token: String::new(), remaining: None };
                let accepted = Accepted { transform: ResponseTransform::Plain, format };
                let query = Query::new("");
                let response =
                    list_response(resource, list, accepted, &query, Timestamp::UNIX_EPOCH).await;

                http_body_util::BodyExt::collect(response.unwrap()).await.unwrap().to_bytes()
            };
            assert_eq!(json::parse(&sent(Format::Json).await).unwrap(), complete);
            assert_eq!(yaml::parse(&sent(Format::Yaml).await).unwrap().value, complete);

            let ty = apimachinery::schema::find_type("io.k8s.api.core.v1.ConfigMapList").unwrap();
            assert_eq!(sent(Format::Protobuf).await, protobuf::encode(&complete, ty));
        }
    }
}

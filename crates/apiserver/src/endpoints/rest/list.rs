//! A list as a response, in any form and encoding: put together item by item while it is sent.
//!
//! Only the piece that is on its way is a copy, so any number of clients may read the largest list at once.

use std::convert::Infallible;
use std::sync::Arc;

use api::catalog::Resource;
use apimachinery::codec::{json, protobuf, yaml};
use apimachinery::error::ApiError;
use apimachinery::time::Timestamp;
use apimachinery::value::Value;
use bytes::Bytes;
use http::StatusCode;
use http_body::Frame;
use http_body_util::StreamBody;
use memchr::memmem::Finder;

use super::negotiation::{Accepted, Form, refused};
use super::query::Query;
use super::{HttpBody, HttpResponse, full, response};
use crate::request::{Format, List};
use crate::storage::cacher::entry::Entry;

/// What is put together at once, and one item more.
const PIECE_BYTES: usize = 48 << 10;
/// The number of `items` in the message of every list.
const ITEMS_FIELD: u32 = 2;

/// Makes of an object what stands for it in a list.
type Show = Box<dyn Fn(Value) -> Value + Send + Sync>;

/// The list as the client takes it; ages in a table are as of `now`.
///
/// # Errors
/// 406 for a form that it cannot have, 422 for bad options of a table.
pub(super) async fn answer(
    resource: &Arc<Resource>,
    list: List,
    Accepted { form, format }: Accepted,
    query: &Query,
    now: Timestamp,
) -> Result<HttpResponse, ApiError> {
    let (mut shell, show) = shape(resource.clone(), form, query, now)?;
    shell.set("metadata", metadata(&list));
    let member = if matches!(form, Form::Table { .. }) { "rows" } else { "items" };
    Ok(match format {
        Format::Protobuf => protobuf(resource, form, &shell, list.items, show).await?,
        Format::Yaml => {
            let mut head = yaml::encode(&shell);
            let none = if list.items.is_empty() { " []" } else { "" };
            head.extend(format!("{member}:{none}\n").bytes());
            stream("application/yaml", head, list.items, b"", move |item, out| {
                let item = show(json::parse(&item.bytes).unwrap_or_default());
                out.extend(yaml::encode(&Value::Array(vec![item])));
            })
        }
        Format::Json => {
            let mut head = shell.to_bytes();
            head.pop();
            head.extend(format!(",\"{member}\":[").bytes());
            let version = format!("{{\"apiVersion\":\"{}\",", resource.api_version());
            let kind = Finder::new(&format!("\"kind\":\"{}\",", resource.kind)).into_owned();
            let (is_custom, mut between) = (resource.custom, None);
            stream("application/json", head, list.items, b"]}", move |item, out| {
                out.extend(between.replace(b','));
                match form {
                    Form::Plain if is_custom => out.extend_from_slice(&item.bytes),
                    Form::Plain if strip_into(&item.bytes, version.as_bytes(), &kind, out) => {}
                    _ => show(item.parse()).write_to(out),
                }
            })
        }
    })
}

/// A list in this form without its items, and what becomes of these.
fn shape(
    resource: Arc<Resource>,
    form: Form,
    query: &Query,
    now: Timestamp,
) -> Result<(Value, Show), ApiError> {
    Ok(match form {
        Form::Table { beta } => {
            let (mut shell, include) = (response::table_head(beta), response::include(query)?);
            shell.set("columnDefinitions", api::printers::definitions(&resource));
            (shell, Box::new(move |item| response::row(&resource, &item, now, include)))
        }
        Form::Metadata { list: false, .. } => return Err(response::misfit(&resource, true)),
        Form::Metadata { beta, .. } => {
            let mut shell = response::table_head(beta);
            shell.set("kind", "PartialObjectMetadataList");
            (shell, Box::new(move |item| response::partial(&item, beta)))
        }
        Form::Plain | Form::Discovery { .. } => {
            let mut shell = Value::object();
            shell.set("kind", resource.list_kind.as_ref());
            shell.set("apiVersion", resource.api_version());
            let strip = move |mut item: Value| {
                if !resource.custom {
                    item.remove("kind");
                    item.remove("apiVersion");
                }
                item
            };
            (shell, Box::new(strip))
        }
    })
}

fn metadata(list: &List) -> Value {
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

/// A message begins with its length, so all items are encoded first. Whole objects stay so, for all readers.
async fn protobuf(
    resource: &Resource,
    form: Form,
    shell: &Value,
    items: Vec<Arc<Entry>>,
    show: Show,
) -> Result<HttpResponse, ApiError> {
    let name = if form == Form::Plain { &resource.schema.name } else { response::PARTIAL_TYPE };
    let types =
        apimachinery::schema::find(name).zip(apimachinery::schema::find(&format!("{name}List")));
    let (item_type, list_type) = types.ok_or_else(refused)?;
    let mut messages = Vec::with_capacity(items.len());
    for item in items {
        tokio::task::consume_budget().await;
        messages.push(if form == Form::Plain {
            let whole = item.protobuf(|object| protobuf::encode(object, item_type));
            whole.slice_ref(protobuf::open(whole)?.raw)
        } else {
            protobuf::message(&show(item.parse()), item_type).into()
        });
    }
    let bytes = prost::encoding::bytes::encoded_len_repeated(ITEMS_FIELD, &messages);
    let head = protobuf::begin(shell, list_type, bytes);
    let write = |message: Bytes, out: &mut Vec<u8>| protobuf::put_bytes(ITEMS_FIELD, &message, out);
    Ok(stream(response::PROTOBUF, head, messages, protobuf::END, write))
}

/// `head`, the items as `write` writes them, and `tail`. What is one piece says its length.
fn stream<T: Send + 'static>(
    content_type: &'static str,
    mut head: Vec<u8>,
    items: Vec<T>,
    tail: &'static [u8],
    mut write: impl FnMut(T, &mut Vec<u8>) + Send + 'static,
) -> HttpResponse {
    let mut items = items.into_iter();
    let mut fill = move |out: &mut Vec<u8>| {
        while out.len() < PIECE_BYTES {
            let Some(item) = items.next() else {
                out.extend_from_slice(tail);
                return false;
            };
            write(item, out);
        }
        true
    };
    let mut has_more = fill(&mut head);
    if !has_more {
        return full(StatusCode::OK, content_type, head);
    }
    let rest = std::iter::from_fn(move || {
        let mut piece = has_more.then(|| Vec::with_capacity(PIECE_BYTES.next_power_of_two()))?;
        has_more = fill(&mut piece);
        Some(piece)
    });
    let frames = std::iter::once(head).chain(rest).map(Bytes::from).map(Frame::data);
    let body = StreamBody::new(futures::stream::iter(frames.map(Ok::<_, Infallible>)));
    full(StatusCode::OK, content_type, Bytes::new()).map(|_| HttpBody::new(body))
}

/// Writes an object without its apiVersion and kind, as lists of built-in kinds have it. Canonical bytes begin with
/// the one, and have the other right before the metadata; false where that is not so.
fn strip_into(item: &[u8], version: &[u8], kind: &Finder<'_>, out: &mut Vec<u8>) -> bool {
    const METADATA: &[u8] = b"\"metadata\":{";
    let Some(rest) = item.strip_prefix(version) else { return false };
    let length = kind.needle().len();
    let mut kinds = kind.find_iter(rest);
    let Some(at) = kinds.find(|at| rest[at + length..].starts_with(METADATA)) else {
        return false;
    };
    out.extend_from_slice(b"{");
    out.extend_from_slice(&rest[..at]);
    out.extend_from_slice(&rest[at + length..]);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_lose_their_kind_without_being_parsed() {
        let mut out = Vec::new();
        let item = br#"{"apiVersion":"v1","data":{"kind":"ConfigMap","x":"y"},"kind":"ConfigMap","metadata":{"name":"a"}}"#;
        let kind = Finder::new(b"\"kind\":\"ConfigMap\",");
        assert!(strip_into(item, b"{\"apiVersion\":\"v1\",", &kind, &mut out));
        let bare = br#"{"data":{"kind":"ConfigMap","x":"y"},"metadata":{"name":"a"}}"#;
        assert_eq!(&out[..], bare);
    }

    #[tokio::test]
    async fn a_list_in_pieces_reads_as_one_in_every_encoding() {
        let catalog = api::catalog::Catalog::builtin();
        let resource = catalog.find("", "v1", "configmaps").unwrap();
        let bare =
            apimachinery::json!({"data": {"a": "x\n".repeat(10_000)}, "metadata": {"name": "a"}});
        let mut item = bare.clone();
        item.set("apiVersion", "v1");
        item.set("kind", "ConfigMap");
        for count in [0, 1, 6, 7] {
            let whole = apimachinery::json!({"apiVersion": "v1", "kind": "ConfigMapList",
                "metadata": {"resourceVersion": "5"}, "items": vec![bare.clone(); count]});
            let sent = async |format| {
                let items = vec![Entry::other(&item, 5); count];
                let list =
                    List { revision: 5, items, continue_token: String::new(), remaining: None };
                let (accepted, query) = (Accepted { form: Form::Plain, format }, Query::new(""));
                let response =
                    answer(resource, list, accepted, &query, Timestamp::UNIX_EPOCH).await;
                http_body_util::BodyExt::collect(response.unwrap()).await.unwrap().to_bytes()
            };
            assert_eq!(json::parse(&sent(Format::Json).await).unwrap(), whole);
            assert_eq!(yaml::parse(&sent(Format::Yaml).await).unwrap().value, whole);
            let ty = apimachinery::schema::find("io.k8s.api.core.v1.ConfigMapList").unwrap();
            assert_eq!(sent(Format::Protobuf).await, protobuf::encode(&whole, ty));
        }
    }
}

//! OpenAPI v2 in protobuf: what Go clients ask for, and take nothing else for it.
//!
//! The messages are those of package `openapi.v2`. They nest where the document is flat, so a row says the whole way of
//! numbers to a value. A message that comes in parts is put together by its reader, as protobuf wants it.

use super::swagger::swagger;
use crate::catalog::Catalog;
use apimachinery::codec::protobuf::{put_bytes, put_int};
use apimachinery::value::Value;

/// A member of the document: its name (`x-` for all that begin so), the fields that lead to it, and what it is there.
type Row = (&'static str, &'static [u32], As);

enum As {
    Text,
    Flag,
    Int,
    /// Any JSON, as text.
    Json,
    Message(&'static [Row]),
    /// A name and a message: the fields that lead to the message, and its rows.
    Named(&'static [u32], &'static [Row]),
    /// A name and any JSON.
    Extension,
    /// Where it is given decides on its message.
    Parameter,
}

static DOCUMENT: &[Row] = &[
    ("swagger", &[1], As::Text),
    ("info", &[2], As::Message(&[("title", &[1], As::Text), ("version", &[2], As::Text)])),
    ("paths", &[8, 2], As::Named(&[2], PATH)),
    ("definitions", &[9, 1], As::Named(&[2], &SCHEMA)),
];

static PATH: &[Row] = &[
    ("get", &[2], As::Message(OPERATION)),
    ("put", &[3], As::Message(OPERATION)),
    ("post", &[4], As::Message(OPERATION)),
    ("delete", &[5], As::Message(OPERATION)),
    ("options", &[6], As::Message(OPERATION)),
    ("head", &[7], As::Message(OPERATION)),
    ("patch", &[8], As::Message(OPERATION)),
    ("parameters", &[9, 1], As::Parameter),
];

static OPERATION: &[Row] = &[
    ("description", &[3], As::Text),
    ("operationId", &[5], As::Text),
    ("produces", &[6], As::Text),
    ("consumes", &[7], As::Text),
    ("parameters", &[8, 1], As::Parameter),
    ("responses", &[9, 1], As::Named(&[2, 1], RESPONSE)),
    ("schemes", &[10], As::Text),
    ("x-", &[13], As::Extension),
];

static RESPONSE: &[Row] =
    &[("description", &[1], As::Text), ("schema", &[2, 1], As::Message(&SCHEMA))];

/// Where a parameter is given, and its message.
static PARAMETERS: &[Row] = &[
    (
        "body",
        &[1],
        As::Message(&[
            ("name", &[2], As::Text),
            ("in", &[3], As::Text),
            ("required", &[4], As::Flag),
            ("schema", &[5], As::Message(&SCHEMA)),
        ]),
    ),
    (
        "query",
        &[2, 3],
        As::Message(&[
            ("required", &[1], As::Flag),
            ("in", &[2], As::Text),
            ("name", &[4], As::Text),
            ("type", &[6], As::Text),
            ("uniqueItems", &[20], As::Flag),
        ]),
    ),
    (
        "path",
        &[2, 4],
        As::Message(&[
            ("required", &[1], As::Flag),
            ("in", &[2], As::Text),
            ("name", &[4], As::Text),
            ("type", &[5], As::Text),
            ("uniqueItems", &[19], As::Flag),
        ]),
    ),
];

static SCHEMA: [Row; 21] = [
    ("$ref", &[1], As::Text),
    ("format", &[2], As::Text),
    ("title", &[3], As::Text),
    ("description", &[4], As::Text),
    ("default", &[5, 2], As::Json),
    ("maxLength", &[11], As::Int),
    ("minLength", &[12], As::Int),
    ("pattern", &[13], As::Text),
    ("maxItems", &[14], As::Int),
    ("minItems", &[15], As::Int),
    ("uniqueItems", &[16], As::Flag),
    ("maxProperties", &[17], As::Int),
    ("minProperties", &[18], As::Int),
    ("required", &[19], As::Text),
    ("enum", &[20, 2], As::Json),
    ("additionalProperties", &[21, 1], As::Message(&SCHEMA)),
    ("type", &[22, 1], As::Text),
    ("items", &[23, 1], As::Message(&SCHEMA)),
    ("allOf", &[24], As::Message(&SCHEMA)),
    ("properties", &[25, 1], As::Named(&[2], &SCHEMA)),
    ("x-", &[31], As::Extension),
];

/// The document of everything that is served.
pub fn encoded(catalog: &Catalog) -> Vec<u8> {
    message(&swagger(catalog), DOCUMENT)
}

fn message(value: &Value, rows: &[Row]) -> Vec<u8> {
    let mut out = Vec::new();
    for (key, v) in value.members() {
        let known =
            rows.iter().find(|(name, ..)| *name == key || (*name == "x-" && key.starts_with("x-")));
        let Some((_, way, kind)) = known else { continue };
        match (kind, v) {
            (As::Extension, v) => {
                let mut pair = field(&[1], key.as_bytes());
                pair.extend(field(&[2, 2], &v.to_bytes()));
                out.extend(field(way, &pair));
            }
            (As::Named(inner, rows), v) => {
                for (name, v) in v.members() {
                    let mut pair = field(&[1], name.as_bytes());
                    pair.extend(field(inner, &message(v, rows)));
                    out.extend(field(way, &pair));
                }
            }
            (_, Value::Array(items)) if key != "default" => {
                items.iter().for_each(|v| put(way, kind, v, &mut out))
            }
            (_, v) => put(way, kind, v, &mut out),
        }
    }
    out
}

fn put(way: &[u32], kind: &As, v: &Value, out: &mut Vec<u8>) {
    match kind {
        As::Text => out.extend(field(way, v.text().as_bytes())),
        As::Json => out.extend(field(way, &v.to_bytes())),
        As::Message(rows) if v.as_object().is_some() => out.extend(field(way, &message(v, rows))),
        // Only `additionalProperties` may be a mere yes or no: the other field of its message.
        As::Message(_) => {
            let mut body = Vec::new();
            put_int(2, i64::from(v.as_bool() == Some(true)), &mut body);
            out.extend(field(&way[..1], &body));
        }
        As::Flag => put_int(way[0], i64::from(v.as_bool() == Some(true)), out),
        As::Int => put_int(way[0], v.as_int().unwrap_or(0), out),
        As::Parameter => {
            let place = PARAMETERS.iter().find(|(place, ..)| *place == v["in"].text());
            if let Some((_, inner, As::Message(rows))) = place {
                out.extend(field(way, &field(inner, &message(v, rows))));
            }
        }
        As::Named(..) | As::Extension => {}
    }
}

/// The last field of `way` with this content, in the messages of those before it.
fn field(way: &[u32], content: &[u8]) -> Vec<u8> {
    way.iter().rev().fold(content.to_vec(), |inner, number| {
        let mut out = Vec::with_capacity(inner.len() + 8);
        put_bytes(*number, &inner, &mut out);
        out
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use apimachinery::json;

    #[test]
    fn nested_messages_are_where_clients_look_for_them() {
        let schema = json!({"type": "object", "properties": {"a": {"$ref": "#/b"}}, "x-k": [1]});
        let want = [
            // properties { additional_properties { name, value { _ref } } }
            field(&[25, 1], &[&[0x0a, 1, b'a', 0x12, 5, 0x0a, 3][..], b"#/b"].concat()),
            field(&[22, 1], b"object"),
            field(&[31], &[&[0x0a, 3][..], b"x-k", &[0x12, 5, 0x12, 3], b"[1]"].concat()),
        ]
        .concat();
        assert_eq!(message(&schema, &SCHEMA), want);
        assert_eq!(field(&[25, 1], b"x"), [0xca, 1, 3, 0x0a, 1, b'x']);
        let open = json!({"additionalProperties": true});
        assert_eq!(message(&open, &SCHEMA), [0xaa, 1, 2, 0x10, 1]);
    }

    #[test]
    fn all_of_the_document_is_said() {
        fn unsaid(value: &Value, rows: &[Row], out: &mut Vec<String>) {
            for (key, v) in value.members() {
                let known =
                    |(name, ..): &&Row| *name == key || (*name == "x-" && key.starts_with("x-"));
                match rows.iter().find(known) {
                    None => out.push(key.to_owned()),
                    Some((_, _, As::Message(rows))) => unsaid(v, rows, out),
                    Some((_, _, As::Named(_, rows))) => {
                        v.members().for_each(|(_, v)| unsaid(v, rows, out));
                    }
                    Some(_) => {}
                }
            }
        }
        let mut lost = Vec::new();
        unsaid(&swagger(&Catalog::builtin()), DOCUMENT, &mut lost);
        lost.sort();
        lost.dedup();
        assert_eq!(lost, Vec::<String>::new());
    }
}

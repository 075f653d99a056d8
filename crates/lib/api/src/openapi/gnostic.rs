//! Encodes the OpenAPI v2 document as gnostic protobuf (package `openapi.v2`), the only encoding
//! that client-go accepts.
//!
//! The protobuf messages nest where the JSON is flat, so each mapping gives the full path of field
//! numbers. A message may be written in several parts, which protobuf decoders merge.

use apimachinery::codec::protobuf::{put_bytes, put_int};
use apimachinery::value::Value;

/// Maps a JSON member to protobuf: its name (`x-` matches all extensions), the field number path,
/// and the encoding.
type FieldMapping = (&'static str, &'static [u32], Encoding);

enum Encoding {
    Text,
    Flag,
    Int,
    /// A 64-bit float, in a field whose number is below 16.
    Double,
    /// Arbitrary JSON, encoded as a string.
    Json,
    Message(&'static [FieldMapping]),
    /// A map of names to messages: the field number path to the message, and its mappings.
    Named(&'static [u32], &'static [FieldMapping]),
    /// A vendor extension: a name and arbitrary JSON.
    Extension,
    /// A parameter, whose `in` field selects the message type.
    Parameter,
}

static DOCUMENT: &[FieldMapping] = &[
    ("swagger", &[1], Encoding::Text),
    (
        "info",
        &[2],
        Encoding::Message(&[("title", &[1], Encoding::Text), ("version", &[2], Encoding::Text)]),
    ),
    ("paths", &[8, 2], Encoding::Named(&[2], PATH)),
    ("definitions", &[9, 1], Encoding::Named(&[2], &SCHEMA)),
    ("security", &[12, 1], Encoding::Named(&[2], &[])),
    ("securityDefinitions", &[13, 1], Encoding::Named(&[2, 2], API_KEY_SECURITY)),
];

static API_KEY_SECURITY: &[FieldMapping] = &[
    ("type", &[1], Encoding::Text),
    ("name", &[2], Encoding::Text),
    ("in", &[3], Encoding::Text),
    ("description", &[4], Encoding::Text),
];

static EXTERNAL_DOCS: &[FieldMapping] =
    &[("description", &[1], Encoding::Text), ("url", &[2], Encoding::Text)];

static PATH: &[FieldMapping] = &[
    ("get", &[2], Encoding::Message(OPERATION)),
    ("put", &[3], Encoding::Message(OPERATION)),
    ("post", &[4], Encoding::Message(OPERATION)),
    ("delete", &[5], Encoding::Message(OPERATION)),
    ("options", &[6], Encoding::Message(OPERATION)),
    ("head", &[7], Encoding::Message(OPERATION)),
    ("patch", &[8], Encoding::Message(OPERATION)),
    ("parameters", &[9, 1], Encoding::Parameter),
];

static OPERATION: &[FieldMapping] = &[
    ("tags", &[1], Encoding::Text),
    ("description", &[3], Encoding::Text),
    ("operationId", &[5], Encoding::Text),
    ("produces", &[6], Encoding::Text),
    ("consumes", &[7], Encoding::Text),
    ("parameters", &[8, 1], Encoding::Parameter),
    ("responses", &[9, 1], Encoding::Named(&[2, 1], RESPONSE)),
    ("schemes", &[10], Encoding::Text),
    ("x-", &[13], Encoding::Extension),
];

static RESPONSE: &[FieldMapping] =
    &[("description", &[1], Encoding::Text), ("schema", &[2, 1], Encoding::Message(&SCHEMA))];

/// The message type for each parameter location.
static PARAMETERS: &[FieldMapping] = &[
    (
        "body",
        &[1],
        Encoding::Message(&[
            ("name", &[2], Encoding::Text),
            ("in", &[3], Encoding::Text),
            ("required", &[4], Encoding::Flag),
            ("schema", &[5], Encoding::Message(&SCHEMA)),
        ]),
    ),
    (
        "query",
        &[2, 3],
        Encoding::Message(&[
            ("required", &[1], Encoding::Flag),
            ("in", &[2], Encoding::Text),
            ("name", &[4], Encoding::Text),
            ("type", &[6], Encoding::Text),
            ("uniqueItems", &[20], Encoding::Flag),
        ]),
    ),
    (
        "path",
        &[2, 4],
        Encoding::Message(&[
            ("required", &[1], Encoding::Flag),
            ("in", &[2], Encoding::Text),
            ("name", &[4], Encoding::Text),
            ("type", &[5], Encoding::Text),
            ("uniqueItems", &[19], Encoding::Flag),
        ]),
    ),
];

static SCHEMA: [FieldMapping; 26] = [
    ("$ref", &[1], Encoding::Text),
    ("format", &[2], Encoding::Text),
    ("title", &[3], Encoding::Text),
    ("description", &[4], Encoding::Text),
    ("multipleOf", &[6], Encoding::Double),
    ("maximum", &[7], Encoding::Double),
    ("exclusiveMaximum", &[8], Encoding::Flag),
    ("minimum", &[9], Encoding::Double),
    ("exclusiveMinimum", &[10], Encoding::Flag),
    ("maxLength", &[11], Encoding::Int),
    ("minLength", &[12], Encoding::Int),
    ("pattern", &[13], Encoding::Text),
    ("maxItems", &[14], Encoding::Int),
    ("minItems", &[15], Encoding::Int),
    ("uniqueItems", &[16], Encoding::Flag),
    ("maxProperties", &[17], Encoding::Int),
    ("minProperties", &[18], Encoding::Int),
    ("required", &[19], Encoding::Text),
    ("enum", &[20, 2], Encoding::Json),
    ("additionalProperties", &[21, 1], Encoding::Message(&SCHEMA)),
    ("type", &[22, 1], Encoding::Text),
    ("items", &[23, 1], Encoding::Message(&SCHEMA)),
    ("properties", &[25, 1], Encoding::Named(&[2], &SCHEMA)),
    ("externalDocs", &[29], Encoding::Message(EXTERNAL_DOCS)),
    ("example", &[30, 2], Encoding::Json),
    ("x-", &[31], Encoding::Extension),
];

/// Encodes an OpenAPI v2 document.
pub(super) fn encode_document(document: &Value) -> Vec<u8> {
    encode_message(document, DOCUMENT)
}

fn encode_message(value: &Value, mappings: &[FieldMapping]) -> Vec<u8> {
    let mut out = Vec::new();
    for (key, v) in value.members() {
        let mapping = mappings
            .iter()
            .find(|(name, ..)| *name == key || (*name == "x-" && key.starts_with("x-")));
        let Some((_, path, kind)) = mapping else { continue };

        match (kind, v) {
            (Encoding::Extension, v) => {
                let mut pair = encode_nested(&[1], key.as_bytes());
                pair.extend(encode_nested(&[2, 2], &v.to_bytes()));
                out.extend(encode_nested(path, &pair));
            }
            (Encoding::Named(inner, mappings), v) => {
                for (name, v) in v.members().chain(v.items().iter().flat_map(Value::members)) {
                    let mut pair = encode_nested(&[1], name.as_bytes());
                    pair.extend(encode_nested(inner, &encode_message(v, mappings)));
                    out.extend(encode_nested(path, &pair));
                }
            }
            (_, Value::Array(items)) if key != "example" => {
                items.iter().for_each(|v| put_value(path, kind, v, &mut out))
            }
            (_, v) => put_value(path, kind, v, &mut out),
        }
    }

    out
}

fn put_value(path: &[u32], kind: &Encoding, v: &Value, out: &mut Vec<u8>) {
    match kind {
        Encoding::Text => out.extend(encode_nested(path, v.text().as_bytes())),
        Encoding::Json => out.extend(encode_nested(path, &v.to_bytes())),
        Encoding::Message(mappings) if v.as_object().is_some() => {
            out.extend(encode_nested(path, &encode_message(v, mappings)))
        }
        // Only `additionalProperties` can be a boolean, which is the other field of its message.
        Encoding::Message(_) => {
            let mut body = Vec::new();
            put_int(2, i64::from(v.as_bool() == Some(true)), &mut body);
            out.extend(encode_nested(&path[..1], &body));
        }
        Encoding::Flag => put_int(path[0], i64::from(v.as_bool() == Some(true)), out),
        Encoding::Int => put_int(path[0], v.as_int().unwrap_or(0), out),
        Encoding::Double => {
            const FIXED64_WIRE_TYPE: u8 = 1;
            out.push(((path[0] as u8) << 3) | FIXED64_WIRE_TYPE);
            out.extend(v.as_float().unwrap_or(0.0).to_le_bytes());
        }
        Encoding::Parameter => {
            let location = PARAMETERS.iter().find(|(location, ..)| *location == v["in"].text());
            if let Some((_, inner, Encoding::Message(mappings))) = location {
                out.extend(encode_nested(
                    path,
                    &encode_nested(inner, &encode_message(v, mappings)),
                ));
            }
        }
        Encoding::Named(..) | Encoding::Extension => {}
    }
}

/// Encodes `content` as the last field in `path`, nested in the messages of the preceding fields.
fn encode_nested(path: &[u32], content: &[u8]) -> Vec<u8> {
    path.iter().rev().fold(content.to_vec(), |inner, number| {
        let mut out = Vec::with_capacity(inner.len() + 8);
        put_bytes(*number, &inner, &mut out);
        out
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Catalog;
    use crate::openapi::tests::generator;
    use apimachinery::json;

    #[test]
    fn nested_messages_use_gnostic_field_numbers() {
        let schema = json!({"type": "object", "properties": {"a": {"$ref": "#/b"}}, "x-k": [1]});
        let want = [
            // properties { additional_properties { name, value { _ref } } }
            encode_nested(&[25, 1], &[&[0x0a, 1, b'a', 0x12, 5, 0x0a, 3][..], b"#/b"].concat()),
            encode_nested(&[22, 1], b"object"),
            encode_nested(&[31], &[&[0x0a, 3][..], b"x-k", &[0x12, 5, 0x12, 3], b"[1]"].concat()),
        ]
        .concat();
        assert_eq!(encode_message(&schema, &SCHEMA), want);
        assert_eq!(encode_nested(&[25, 1], b"x"), [0xca, 1, 3, 0x0a, 1, b'x']);

        let open = json!({"additionalProperties": true});
        assert_eq!(encode_message(&open, &SCHEMA), [0xaa, 1, 2, 0x10, 1]);
    }

    #[test]
    fn every_document_member_has_a_mapping() {
        fn collect_unmapped(value: &Value, mappings: &[FieldMapping], out: &mut Vec<String>) {
            for (key, v) in value.members() {
                let mapping = |(name, ..): &&FieldMapping| {
                    *name == key || (*name == "x-" && key.starts_with("x-"))
                };

                match mappings.iter().find(mapping) {
                    None => out.push(key.to_owned()),
                    Some((_, _, Encoding::Message(mappings))) => collect_unmapped(v, mappings, out),
                    Some((_, _, Encoding::Named(_, mappings))) => {
                        v.members().for_each(|(_, v)| collect_unmapped(v, mappings, out));
                    }
                    Some(_) => {}
                }
            }
        }

        let mut unmapped = Vec::new();
        collect_unmapped(&generator(&Catalog::builtin()).v2_document(), DOCUMENT, &mut unmapped);
        unmapped.sort();
        unmapped.dedup();
        assert_eq!(unmapped, Vec::<String>::new());
    }
}

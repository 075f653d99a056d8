//! The Kubernetes protobuf encoding, driven by the field numbers in the schema.
//!
//! An object is wrapped in a `runtime.Unknown` envelope after the `k8s\0` magic number.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use compact_str::CompactString;

use crate::error::{ApiError, Result};
use crate::schema::{Field, FieldCursor, SchemaOr, Shape, Type, json_schema_props_type};
use crate::time::{self, Timestamp};
use crate::value::{Map, Value};

/// The magic number in front of the envelope.
pub const MAGIC: &[u8; 4] = b"k8s\0";

/// Maximum nesting depth of messages.
const MAX_DEPTH: usize = 64;

/// A decoded `runtime.Unknown` envelope.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Envelope<'a> {
    /// `apiVersion` of the object.
    pub api_version: String,
    /// `kind` of the object.
    pub kind: String,
    /// The encoded object.
    pub raw: &'a [u8],
}

fn proto_error(message: &str) -> ApiError {
    ApiError::BadRequest(format!("proto: {message}"))
}

/// Checks the magic number and decodes the envelope.
pub fn decode_envelope(bytes: &[u8]) -> Result<Envelope<'_>> {
    let body = bytes.strip_prefix(MAGIC).ok_or_else(|| {
        proto_error(
            "provided data does not appear to be a protobuf message, expected prefix [107 56 115 \
             0]",
        )
    })?;
    let mut out = Envelope::default();

    for part in FieldReader(body) {
        match part? {
            (1, WireValue::Bytes(meta)) => {
                for part in FieldReader(meta) {
                    match part? {
                        (1, WireValue::Bytes(b)) => out.api_version = utf8(b)?.to_owned(),
                        (2, WireValue::Bytes(b)) => out.kind = utf8(b)?.to_owned(),
                        _ => {}
                    }
                }
            }
            (2, WireValue::Bytes(raw)) => out.raw = raw,
            _ => {}
        }
    }

    Ok(out)
}

/// Encodes an object of type `ty` with its envelope.
pub fn encode(value: &Value, ty: &Type) -> Vec<u8> {
    let mut out = encode_prefix(value, ty, 0);
    out.extend_from_slice(ENVELOPE_TRAILER);
    out
}

/// The end of an envelope: an empty `contentEncoding` and `contentType`.
pub const ENVELOPE_TRAILER: &[u8] = b"\x1a\0\x22\0";

/// Encodes the start of an envelope for streaming. The caller appends `more_bytes` of further
/// fields, then `ENVELOPE_TRAILER`.
pub fn encode_prefix(value: &Value, ty: &Type, more_bytes: usize) -> Vec<u8> {
    let mut meta = Vec::new();
    put_bytes(1, value["apiVersion"].text().as_bytes(), &mut meta);
    put_bytes(2, value["kind"].text().as_bytes(), &mut meta);

    let raw = encode_message(value, ty);
    let mut out = Vec::with_capacity(raw.len() + meta.len() + 16);
    out.extend_from_slice(MAGIC);
    put_bytes(1, &meta, &mut out);
    put_varint(2 << 3 | 2, &mut out);
    put_varint((raw.len() + more_bytes) as u64, &mut out);
    out.extend_from_slice(&raw);

    out
}

/// Encodes an object of type `ty` without an envelope.
pub fn encode_message(value: &Value, ty: &Type) -> Vec<u8> {
    let mut out = Vec::new();
    let Some(map) = value.as_object() else { return out };
    let mut fields: Vec<(&[u32], &Field, &Value)> = Vec::with_capacity(map.len());
    let mut cursor = FieldCursor::default();

    for (key, v) in map.iter().filter(|(_, v)| !v.is_null()) {
        let field = ty.next_field(key, &mut cursor);
        if let Some(f) = field.filter(|f| f.numbers.first().is_some_and(|n| *n > 0)) {
            fields.push((&f.numbers, f, v));
        }
    }

    fields.sort_by(|a, b| a.0.cmp(b.0));
    put_fields(&fields, &mut out);
    out
}

/// Writes fields in number order. Fields that are inlined in JSON but nested in protobuf are
/// grouped into their embedded message.
fn put_fields(fields: &[(&[u32], &Field, &Value)], out: &mut Vec<u8>) {
    let mut rest = fields;
    while let Some((path, field, value)) = rest.first() {
        let Some((&number, sub_path)) = path.split_first() else { return };
        if sub_path.is_empty() {
            put_value(number, value, &field.shape, out);
            rest = &rest[1..];
            continue;
        }

        let group_len = rest.iter().take_while(|(p, ..)| p.first() == Some(&number)).count();
        let inner: Vec<(&[u32], &Field, &Value)> =
            rest[..group_len].iter().map(|(p, f, v)| (&p[1..], *f, *v)).collect();
        let mut body = Vec::new();
        put_fields(&inner, &mut body);
        put_bytes(number, &body, out);
        rest = &rest[group_len..];
    }
}

fn put_varint(mut n: u64, out: &mut Vec<u8>) {
    while n >= 0x80 {
        out.push((n as u8) | 0x80);
        n >>= 7;
    }
    out.push(n as u8);
}

/// Appends `n` to `out` as the varint field with the given field number.
pub fn put_int(number: u32, n: i64, out: &mut Vec<u8>) {
    put_varint(u64::from(number) << 3, out);
    put_varint(n.cast_unsigned(), out);
}

/// Writes a length-delimited field: a string, bytes or a message.
pub fn put_bytes(number: u32, bytes: &[u8], out: &mut Vec<u8>) {
    put_varint(u64::from(number) << 3 | 2, out);
    put_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

fn put_value(number: u32, v: &Value, shape: &Shape, out: &mut Vec<u8>) {
    match shape {
        Shape::String => put_bytes(number, v.text().as_bytes(), out),
        Shape::Bool => put_int(number, i64::from(v.as_bool() == Some(true)), out),
        Shape::Int32 | Shape::Int64 => put_int(number, v.as_int().unwrap_or(0), out),
        Shape::Float | Shape::Number => {
            put_varint(u64::from(number) << 3 | 1, out);
            out.extend_from_slice(&v.as_float().unwrap_or(0.0).to_le_bytes());
        }
        Shape::Bytes => put_bytes(number, &STANDARD.decode(v.text()).unwrap_or_default(), out),
        Shape::List(item) => {
            v.items().iter().for_each(|i| put_value(number, i, &item.shape, out));
        }
        Shape::Map(item) => {
            for (key, value) in v.members() {
                let mut entry = Vec::new();
                put_bytes(1, key.as_bytes(), &mut entry);

                if let Shape::List(inner) = &item.shape {
                    let mut list = Vec::new();
                    value.items().iter().for_each(|i| put_value(1, i, &inner.shape, &mut list));
                    put_bytes(2, &list, &mut entry);
                } else {
                    put_value(2, value, &item.shape, &mut entry);
                }

                put_bytes(number, &entry, out);
            }
        }
        _ => put_bytes(number, &encode_wrapper(v, shape), out),
    }
}

/// Returns the body of a value that protobuf encodes as a message.
fn encode_wrapper(v: &Value, shape: &Shape) -> Vec<u8> {
    let mut out = Vec::new();
    match shape {
        Shape::Object(ty) => return encode_message(v, ty),
        Shape::Time | Shape::MicroTime => {
            if let Some(t) = time::parse(v.text()) {
                put_int(1, t.as_second(), &mut out);
                put_int(2, i64::from(t.subsec_nanosecond()), &mut out);
            }
        }
        Shape::Duration => {
            let seconds = v.text().strip_suffix('s').and_then(|text| text.parse::<f64>().ok());
            put_int(1, (seconds.unwrap_or(0.0) * 1e9) as i64, &mut out);
        }
        Shape::Quantity => put_bytes(1, v.text().as_bytes(), &mut out),
        Shape::IntOrString => match v.as_int() {
            Some(n) => {
                put_int(1, 0, &mut out);
                put_int(2, n, &mut out);
                put_bytes(3, b"", &mut out);
            }
            None => {
                put_int(1, 1, &mut out);
                put_int(2, 0, &mut out);
                put_bytes(3, v.text().as_bytes(), &mut out);
            }
        },
        Shape::SchemaOr(or) => put_schema_or(v, *or, &mut out),
        _ => put_bytes(1, &v.to_bytes(), &mut out),
    }

    out
}

/// Returns the field number of the schema in a `JSONSchemaPropsOr*` message. The other field holds
/// the alternative.
fn schema_field_number(or: SchemaOr) -> u32 {
    if or == SchemaOr::Bool { 2 } else { 1 }
}

fn put_schema_or(v: &Value, or: SchemaOr, out: &mut Vec<u8>) {
    if or == SchemaOr::Bool {
        put_int(1, i64::from(v.as_bool() != Some(false)), out);
    }
    if v.as_object().is_some() {
        put_bytes(schema_field_number(or), &encode_message(v, json_schema_props_type()), out);
    }

    for item in v.items() {
        match item {
            Value::Str(text) => put_bytes(2, text.as_bytes(), out),
            schema => put_bytes(2, &encode_message(schema, json_schema_props_type()), out),
        }
    }
}

fn decode_schema_or(message: &[u8], or: SchemaOr, depth: usize) -> Result<Value> {
    let mut result = Value::Null;
    let mut list = Vec::new();
    for part in FieldReader(message) {
        match part? {
            (1, WireValue::Int(n)) if result.is_null() => result = Value::Bool(n != 0),
            (2, WireValue::Bytes(text)) if or == SchemaOr::StringArray => {
                list.push(Value::from(utf8(text)?))
            }
            (number, WireValue::Bytes(schema)) => {
                let mut map = Map::new();
                decode_into(
                    schema,
                    json_schema_props_type(),
                    &mut Vec::new(),
                    &mut map,
                    depth + 1,
                )?;

                if number == schema_field_number(or) {
                    result = Value::Object(map);
                } else {
                    list.push(Value::Object(map));
                }
            }
            _ => {}
        }
    }

    Ok(if list.is_empty() { result } else { Value::Array(list) })
}

#[derive(Clone, Copy)]
enum WireValue<'a> {
    Int(u64),
    Fixed(u64),
    Bytes(&'a [u8]),
}

/// An iterator over the fields of an encoded message.
struct FieldReader<'a>(&'a [u8]);

impl<'a> FieldReader<'a> {
    fn read_varint(&mut self) -> Result<u64> {
        let mut n = 0_u64;
        for i in 0..10 {
            let (&b, rest) = self.0.split_first().ok_or_else(|| proto_error("unexpected EOF"))?;
            self.0 = rest;
            n |= u64::from(b & 0x7F) << (7 * i);

            if b < 0x80 {
                return Ok(n);
            }
        }

        Err(proto_error("integer overflow"))
    }

    fn take(&mut self, n: usize) -> Result<&'a [u8]> {
        let (head, rest) =
            self.0.split_at_checked(n).ok_or_else(|| proto_error("unexpected EOF"))?;
        self.0 = rest;
        Ok(head)
    }

    fn read_fixed(&mut self, n: usize) -> Result<u64> {
        let mut bytes = [0_u8; 8];
        bytes[..n].copy_from_slice(self.take(n)?);
        Ok(u64::from_le_bytes(bytes))
    }

    fn read_field(&mut self) -> Result<(u32, WireValue<'a>)> {
        let tag = self.read_varint()?;
        let number = u32::try_from(tag >> 3).map_err(|_| proto_error("illegal tag"))?;
        if number == 0 {
            return Err(proto_error("illegal tag 0"));
        }

        let wire = match tag & 7 {
            0 => WireValue::Int(self.read_varint()?),
            1 => WireValue::Fixed(self.read_fixed(8)?),
            2 => {
                let n = usize::try_from(self.read_varint()?)
                    .map_err(|_| proto_error("invalid length"))?;
                WireValue::Bytes(self.take(n)?)
            }
            5 => WireValue::Fixed(self.read_fixed(4)?),
            other => return Err(proto_error(&format!("illegal wireType {other}"))),
        };
        Ok((number, wire))
    }
}

impl<'a> Iterator for FieldReader<'a> {
    type Item = Result<(u32, WireValue<'a>)>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }

        let part = self.read_field();
        if part.is_err() {
            self.0 = &[];
        }

        Some(part)
    }
}

fn utf8(bytes: &[u8]) -> Result<&str> {
    std::str::from_utf8(bytes).map_err(|_| proto_error("invalid UTF-8 in string field"))
}

/// Decodes a message of type `ty` without an envelope.
pub fn decode(raw: &[u8], ty: &Type) -> Result<Value> {
    let mut out = Map::new();
    decode_into(raw, ty, &mut Vec::new(), &mut out, 0)?;
    Ok(Value::Object(out))
}

/// Returns the fields of a message that `decode` drops although they have a value, each as the name
/// of its type and its number, such as `PodSpec field 99`.
pub fn unknown_fields(raw: &[u8], ty: &Type) -> Vec<String> {
    let mut found = Vec::new();
    collect_unknown_fields(raw, ty, &[], 0, &mut found);
    found.sort();
    found.dedup();
    found
}

fn collect_unknown_fields(
    raw: &[u8],
    ty: &Type,
    prefix: &[u32],
    depth: usize,
    found: &mut Vec<String>,
) {
    if depth > MAX_DEPTH {
        return;
    }

    for (number, wire) in FieldReader(raw).flatten() {
        let path = [prefix, &[number]].concat();
        let field = ty.fields.iter().find(|field| field.numbers.starts_with(&path));

        match (field, wire) {
            // Go writes the zero value of every field that is not a pointer.
            (None, WireValue::Int(0) | WireValue::Fixed(0) | WireValue::Bytes([])) => {}
            (None, _) => found.push(format!("{} field {number}", ty.short_name())),
            (Some(field), WireValue::Bytes(inner)) if field.numbers.len() > path.len() => {
                collect_unknown_fields(inner, ty, &path, depth + 1, found);
            }
            (Some(field), WireValue::Bytes(inner)) if !matches!(field.shape, Shape::Map(_)) => {
                if let Some(inner_type) = field.shape.object() {
                    collect_unknown_fields(inner, inner_type, &[], depth + 1, found);
                }
            }
            _ => {}
        }
    }
}

/// Decodes the fields of `ty` whose field number path starts with `prefix`.
fn decode_into(
    raw: &[u8],
    ty: &Type,
    prefix: &mut Vec<u32>,
    out: &mut Map,
    depth: usize,
) -> Result<()> {
    if depth > MAX_DEPTH {
        return Err(proto_error("message is nested too deep"));
    }

    let level = prefix.len();
    let mut maps = PendingMaps::new();
    for part in FieldReader(raw) {
        let (number, wire) = part?;
        let matches_path = |f: &&Field| {
            f.numbers.len() > level
                && f.numbers[..level] == prefix[..]
                && f.numbers[level] == number
        };

        let Some(field) = ty.fields.iter().find(matches_path) else { continue };
        if field.numbers.len() > level + 1 {
            let WireValue::Bytes(inner) = wire else { return Err(proto_error("wrong wireType")) };
            prefix.push(number);
            decode_into(inner, ty, prefix, out, depth + 1)?;
            prefix.pop();
            continue;
        }

        store_field(out, &mut maps, field, wire, depth)?;
    }

    for (name, entries) in maps {
        out.insert(name, Value::Object(Map::from_unsorted(entries)));
    }

    Ok(())
}

/// The entries of each map field in wire order. They are collected first and sorted once.
type PendingMaps<'a> = std::collections::BTreeMap<&'a str, Vec<(CompactString, Value)>>;

/// Stores one decoded field, appending to it if it is a list or map.
fn store_field<'a>(
    out: &mut Map,
    maps: &mut PendingMaps<'a>,
    field: &'a Field,
    wire: WireValue<'_>,
    depth: usize,
) -> Result<()> {
    match &field.shape {
        Shape::List(item) => {
            let list = out.entry(&field.name);
            if list.is_null() {
                *list = Value::Array(Vec::new());
            }

            let Value::Array(list) = list else { return Ok(()) };
            let scalar = matches!(item.shape, Shape::Int32 | Shape::Int64 | Shape::Bool);

            // Repeated scalars may be packed.
            if let (true, WireValue::Bytes(packed)) = (scalar, wire) {
                let mut parts = FieldReader(packed);
                while !parts.0.is_empty() {
                    let n = parts.read_varint()?;
                    list.push(decode_value(WireValue::Int(n), &item.shape, depth)?);
                }
            } else {
                list.push(decode_value(wire, &item.shape, depth)?);
            }
        }
        Shape::Map(item) => {
            let WireValue::Bytes(entry) = wire else { return Err(proto_error("wrong wireType")) };
            let mut key = CompactString::default();
            let mut v = None;

            for part in FieldReader(entry) {
                match part? {
                    (1, WireValue::Bytes(b)) => key = utf8(b)?.into(),
                    (2, w) => v = Some(decode_map_value(w, item, depth)?),
                    _ => {}
                }
            }

            let v = match v {
                Some(v) => v,
                None => decode_map_value(WireValue::Bytes(&[]), item, depth)?,
            };
            maps.entry(&field.name).or_default().push((key, v));
        }
        shape => {
            let v = decode_value(wire, shape, depth)?;
            if !v.is_null() {
                out.insert(field.name.as_ref(), v);
            }
        }
    }

    Ok(())
}

fn decode_map_value(wire: WireValue<'_>, item: &Field, depth: usize) -> Result<Value> {
    let Shape::List(inner) = &item.shape else { return decode_value(wire, &item.shape, depth) };
    let WireValue::Bytes(body) = wire else { return Err(proto_error("wrong wireType")) };
    let mut list = Vec::new();

    for part in FieldReader(body) {
        if let (1, w) = part? {
            list.push(decode_value(w, &inner.shape, depth)?);
        }
    }

    Ok(Value::Array(list))
}

fn decode_value(wire: WireValue<'_>, shape: &Shape, depth: usize) -> Result<Value> {
    let wrong_wire_type = || proto_error("wrong wireType");
    Ok(match (shape, wire) {
        (Shape::Bool, WireValue::Int(n)) => Value::Bool(n != 0),
        (Shape::Int32, WireValue::Int(n)) => Value::Int(i64::from(n.cast_signed() as i32)),
        (Shape::Int64, WireValue::Int(n)) => Value::Int(n.cast_signed()),
        (Shape::Float | Shape::Number, WireValue::Fixed(n)) => Value::Float(f64::from_bits(n)),
        (Shape::String, WireValue::Bytes(b)) => Value::from(utf8(b)?),
        (Shape::Bytes, WireValue::Bytes(b)) => Value::from(STANDARD.encode(b)),
        (Shape::Object(ty), WireValue::Bytes(b)) => {
            let mut map = Map::new();
            decode_into(b, ty, &mut Vec::new(), &mut map, depth + 1)?;
            Value::Object(map)
        }
        (Shape::Time | Shape::MicroTime, WireValue::Bytes(b)) => decode_timestamp(b, shape)?,
        (Shape::Duration, WireValue::Bytes(b)) => decode_duration(b)?,
        (Shape::Quantity, WireValue::Bytes(b)) => {
            let text = decode_string_field(b, 1)?;
            Value::from(crate::quantity::canonicalize(&text).unwrap_or_else(|| "0".to_owned()))
        }
        (Shape::IntOrString, WireValue::Bytes(b)) => decode_int_or_string(b)?,
        (Shape::SchemaOr(or), WireValue::Bytes(b)) => decode_schema_or(b, *or, depth)?,
        (Shape::RawObject | Shape::Json, WireValue::Bytes(b)) => {
            let text = decode_string_field(b, 1)?;
            if text.is_empty() { Value::Null } else { super::json::parse(text.as_bytes())? }
        }
        _ => return Err(wrong_wire_type()),
    })
}

/// Returns one string field of a message that has no schema, or an empty string if it is absent.
pub fn decode_string_field(message: &[u8], field_number: u32) -> Result<String> {
    for part in FieldReader(message) {
        if let (n, WireValue::Bytes(b)) = part?
            && n == field_number
        {
            return Ok(utf8(b)?.to_owned());
        }
    }

    Ok(String::new())
}

fn decode_duration(message: &[u8]) -> Result<Value> {
    let mut nanos = 0_i64;
    for part in FieldReader(message) {
        if let (1, WireValue::Int(n)) = part? {
            nanos = n.cast_signed();
        }
    }

    Ok(Value::from(format!("{}s", nanos as f64 / 1e9)))
}

fn decode_timestamp(message: &[u8], shape: &Shape) -> Result<Value> {
    let mut seconds = 0_i64;
    let mut nanos = 0_i32;
    if message.is_empty() {
        return Ok(Value::Null);
    }

    for part in FieldReader(message) {
        match part? {
            (1, WireValue::Int(n)) => seconds = n.cast_signed(),
            (2, WireValue::Int(n)) => nanos = n.cast_signed() as i32,
            _ => {}
        }
    }

    let t = Timestamp::new(seconds, nanos).map_err(|_| proto_error("time out of range"))?;
    let text = if matches!(shape, Shape::Time) { time::format(t) } else { time::format_micro(t) };
    Ok(Value::from(text))
}

fn decode_int_or_string(message: &[u8]) -> Result<Value> {
    let mut is_text = false;
    let mut number = 0_i64;
    let mut text = String::new();

    for part in FieldReader(message) {
        match part? {
            (1, WireValue::Int(n)) => is_text = n == 1,
            (2, WireValue::Int(n)) => number = i64::from(n.cast_signed() as i32),
            (3, WireValue::Bytes(b)) => text = utf8(b)?.to_owned(),
            _ => {}
        }
    }

    Ok(if is_text { Value::from(text) } else { Value::Int(number) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{json, schema};
    use proptest::prelude::*;

    fn pod() -> Value {
        json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": "p", "labels": {"a": "b"}, "creationTimestamp": "2024-01-02T03:04:05Z",
                "managedFields": [{"manager": "m", "fieldsV1": {"f:spec": {}}}]},
            "spec": {
                "containers": [{"name": "c", "image": "i", "ports": [{"containerPort": 80}],
                    "resources": {"limits": {"cpu": "500m"}},
                    "livenessProbe": {"httpGet": {"path": "/", "port": "web"}, "periodSeconds": 3}}],
                "volumes": [{"name": "v", "configMap": {"name": "x", "defaultMode": 420}}],
                "ephemeralContainers": [{"name": "e", "targetContainerName": "c"}],
                "tolerations": [{"tolerationSeconds": -5}], "hostNetwork": true,
            },
        })
    }

    #[test]
    fn pod_round_trips() {
        let ty = schema::find_type("io.k8s.api.core.v1.Pod").unwrap();
        let bytes = encode(&pod(), ty);
        let envelope = decode_envelope(&bytes).unwrap();
        assert_eq!((envelope.api_version.as_str(), envelope.kind.as_str()), ("v1", "Pod"));

        let mut got = decode(envelope.raw, ty).unwrap();
        got.set("apiVersion", "v1");
        got.set("kind", "Pod");
        assert_eq!(got, pod());
    }

    #[test]
    fn api_resource_verbs_encode_as_message() {
        let ty = schema::find_type("io.k8s.apimachinery.pkg.apis.meta.v1.APIResource").unwrap();
        let bytes = encode(&json!({"verbs": ["get", "list"]}), ty);
        assert_eq!(decode_envelope(&bytes).unwrap().raw, b"\x22\x0b\x0a\x03get\x0a\x04list");
    }

    /// A field without a number is silently dropped, which the round-trip test below would not
    /// detect.
    #[test]
    fn only_type_meta_lacks_field_numbers() {
        let other = ["io.k8s.apimachinery.pkg.version.", "io.k8s.kube-scheduler."];
        for ty in schema::builtin_types()
            .iter()
            .filter(|ty| !other.iter().any(|o| ty.name.starts_with(o)))
        {
            for field in ty.fields.iter().filter(|field| field.numbers.contains(&0)) {
                let is_type_meta = matches!(field.name.as_ref(), "apiVersion" | "kind");
                assert!(is_type_meta && ty.gvk.is_some(), "{}.{}", ty.name, field.name);
            }
        }
    }

    #[test]
    fn field_numbers_match_upstream() {
        let ty = schema::find_type("io.k8s.api.core.v1.ConfigMap").unwrap();
        let v = json!({"data": {"a": "b"}, "metadata": {"name": "n"}});
        assert_eq!(
            encode_message(&v, ty),
            [0x0A, 3, 0x0A, 1, b'n', 0x12, 6, 0x0A, 1, b'a', 0x12, 1, b'b']
        );
    }

    #[test]
    fn missing_map_value_decodes_as_zero() {
        let ty = schema::find_type("io.k8s.api.core.v1.PersistentVolumeSpec").unwrap();
        let v = decode(&[0x0A, 3, 0x0A, 1, b'a'], ty).unwrap();
        assert_eq!(v, json!({"capacity": {"a": "0"}}));
        assert_eq!(decode(&encode_message(&v, ty), ty).unwrap(), v);
    }

    proptest! {
        #[test]
        fn never_panics(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let ty = schema::find_type("io.k8s.api.core.v1.Pod").unwrap();
            let _ = decode(&bytes, ty);
            let _ = decode_envelope(&bytes);
        }
    }

    #[test]
    fn unknown_fields_are_reported_only_if_they_have_a_value() {
        let ty = schema::find_type("io.k8s.api.core.v1.Pod").unwrap();
        let mut message = encode_message(&pod(), ty);
        assert!(unknown_fields(&message, ty).is_empty());

        let mut spec = Vec::new();
        put_int(900, 0, &mut spec);
        put_bytes(901, b"value", &mut spec);
        put_bytes(2, &spec, &mut message);

        assert_eq!(unknown_fields(&message, ty), ["PodSpec field 901"]);
    }
}

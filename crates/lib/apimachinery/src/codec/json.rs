//! The JSON parser, which checks types against a schema while parsing.
//!
//! A type mismatch is an error. Unknown fields are pruned, the last duplicate wins, and both are
//! reported as strict decoding errors.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use compact_str::CompactString;

use super::{DecodeError, Decoded, MAX_DEPTH};
use crate::error::{ApiError, Result};
use crate::quantity::{self, Quantity};
use crate::raw_json::{unescaped_prefix_len, value_end};
use crate::schema::{FieldCursor, SchemaOr, Shape, Type, json_schema_props_type};
use crate::time;
use crate::value::{Map, Value, key_less_than};

/// Parses JSON without a schema.
pub fn parse(bytes: &[u8]) -> Result<Value> {
    match parse_with(bytes, None) {
        Ok(decoded) => Ok(decoded.value),
        Err(e) => Err(ApiError::BadRequest(e.message())),
    }
}

/// Wraps the canonical JSON of an object, and parses it only when its fields are first read.
///
/// `text` must come from our own encoder or parser. Invalid JSON reads as null.
pub fn parse_lazily(text: impl Into<Box<str>>) -> Value {
    Value::from_raw_json(text.into(), |text| parse(text.as_bytes()).unwrap_or_default())
}

/// Parses a stored object lazily. Top-level objects other than `metadata`, and each `fieldsV1` in
/// `managedFields`, stay raw JSON until they are accessed.
pub fn parse_stored(bytes: &[u8]) -> Result<Value> {
    let mut parser = Parser::new(bytes).map_err(|e| ApiError::BadRequest(e.message()))?;
    let value = parser.parse_stored_object().and_then(|value| parser.finish(value));
    value.map(|decoded| decoded.value).map_err(|e| ApiError::BadRequest(e.message()))
}

/// Parses JSON without a schema and reports duplicate fields.
pub fn parse_strict(bytes: &[u8]) -> std::result::Result<Decoded, DecodeError> {
    parse_with(bytes, None)
}

/// Parses JSON of type `ty`, pruning unknown fields and rejecting type mismatches.
pub fn decode(bytes: &[u8], ty: &Type) -> std::result::Result<Decoded, DecodeError> {
    parse_with(bytes, Some(ty))
}

fn parse_with(bytes: &[u8], ty: Option<&Type>) -> std::result::Result<Decoded, DecodeError> {
    let mut parser = Parser::new(bytes)?;
    let value = match ty {
        Some(ty) => parser.parse_typed_object(ty),
        None => parser.parse_value(),
    };

    if ty.is_some_and(|ty| ty.custom) {
        sort_custom_errors(&mut parser.strict_errors);
    }

    let result = value.and_then(|value| parser.finish(value));
    result.map_err(|e| match ty {
        Some(ty) => e.with_struct_name(ty),
        None => *e,
    })
}

/// An unknown or duplicate field. Its path is built from the leaf outwards as the parser returns.
pub(super) struct StrictError {
    pub(super) kind: StrictErrorKind,
    pub(super) path: String,
}

/// Why strict decoding rejects a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StrictErrorKind {
    Duplicate,
    Unknown,
}

/// Maximum number of strict errors per body. Each repeats its whole path, so long field names are
/// truncated too.
pub const MAX_STRICT_ERRORS: usize = 100;
const MAX_NAME_CHARS: usize = 512;

impl StrictError {
    /// Records an error for the field `key`, unless the limit is reached.
    pub(super) fn add(list: &mut Vec<Self>, kind: StrictErrorKind, key: &str) {
        if list.len() < MAX_STRICT_ERRORS {
            list.push(Self { kind, path: key.to_owned() });
        }
    }

    pub(super) fn render(self) -> String {
        let kind = match self.kind {
            StrictErrorKind::Duplicate => "duplicate",
            StrictErrorKind::Unknown => "unknown",
        };
        format!("{kind} field \"{}\"", self.path)
    }
}

/// Sorts the strict errors of a custom resource into the order of upstream's passes: parsing,
/// metadata, pruning, and the metadata of embedded resources.
pub(super) fn sort_custom_errors(errors: &mut [StrictError]) {
    errors.sort_by_cached_key(|StrictError { kind, path }| {
        (*kind == StrictErrorKind::Unknown)
            .then(|| (!path.starts_with("metadata."), path.contains(".metadata."), path.clone()))
    });
}

/// Prunes a value of a custom resource that is not the kind of container that `shape` describes.
/// The schema declares no fields in it, so all are unknown.
pub(super) fn prune_mismatched(value: &mut Value, shape: &Shape, errors: &mut Vec<StrictError>) {
    if matches!(shape, Shape::Json) || shape.object().is_some_and(|ty| ty.preserve_unknown) {
        return;
    }

    for (index, item) in value.items_mut().iter_mut().enumerate() {
        let from = errors.len();
        prune_mismatched(item, shape, errors);
        prefix_error_paths(errors, from, &format!("[{index}]"));
    }

    if let Some(members) = value.as_object_mut() {
        members.keys().for_each(|key| StrictError::add(errors, StrictErrorKind::Unknown, key));
        *members = Map::new();
    }
}

/// Prepends `head` to the path of each error from index `from` on.
pub(super) fn prefix_error_paths(list: &mut [StrictError], from: usize, head: &str) {
    for c in &mut list[from..] {
        let dot = if c.path.starts_with('[') { "" } else { "." };
        c.path = format!("{head:.MAX_NAME_CHARS$}{dot}{}", c.path);
    }
}

struct Parser<'a> {
    text: &'a str,
    pos: usize,
    depth: usize,
    strict_errors: Vec<StrictError>,
    /// The field path of the current value, for error messages.
    path: Vec<&'a str>,
    /// A shared stack of the members of all open objects, innermost last. An object's size is
    /// unknown until it ends.
    members: Vec<(CompactString, Value)>,
}

/// Extra capacity for the fields that defaulting and the server add to an object.
const SPARE_MEMBERS: usize = 3;

/// The error is boxed because it is large and rare, and results pass through many stack frames.
pub(super) type ParseResult<T> = std::result::Result<T, Box<DecodeError>>;

impl<'a> Parser<'a> {
    fn new(bytes: &'a [u8]) -> std::result::Result<Self, DecodeError> {
        let text = std::str::from_utf8(bytes)
            .map_err(|_| DecodeError::Syntax("invalid UTF-8 in body".to_owned()))?;
        let strict_errors = Vec::new();
        let path = Vec::new();
        let members = Vec::with_capacity((bytes.len() / 16).min(32));
        let mut parser = Self { text, pos: 0, depth: 0, strict_errors, path, members };

        parser.skip_whitespace();
        Ok(parser)
    }

    /// Checks that only whitespace follows the top-level value.
    fn finish(&mut self, value: Value) -> ParseResult<Decoded> {
        self.skip_whitespace();
        if self.pos < self.text.len() {
            return Err(self.unexpected("after top-level value"));
        }

        let strict_errors =
            std::mem::take(&mut self.strict_errors).into_iter().map(StrictError::render).collect();
        Ok(Decoded { value, strict_errors })
    }

    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.pos).copied()
    }

    fn skip_whitespace(&mut self) {
        while matches!(self.peek(), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.pos += 1;
        }
    }

    fn unexpected(&self, context: &str) -> Box<DecodeError> {
        Box::new(DecodeError::Syntax(match self.text[self.pos..].chars().next() {
            Some(c) if c.is_ascii_control() => {
                format!("invalid character '\\x{:02x}' {context}", u32::from(c))
            }
            Some(c) => format!("invalid character '{c}' {context}"),
            None => "unexpected end of JSON input".to_owned(),
        }))
    }

    fn enter(&mut self) -> ParseResult<()> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(Box::new(DecodeError::Syntax("exceeded max depth".to_owned())));
        }

        self.pos += 1;
        self.skip_whitespace();
        Ok(())
    }

    /// Consumes the separator after a member or item. Returns `true` if another follows.
    fn next_element(&mut self, close: u8, context: &str) -> ParseResult<bool> {
        self.skip_whitespace();
        match self.peek() {
            Some(b',') => {
                self.pos += 1;
                self.skip_whitespace();
                Ok(true)
            }
            Some(b) if b == close => {
                self.pos += 1;
                self.depth -= 1;
                Ok(false)
            }
            _ => Err(self.unexpected(context)),
        }
    }

    /// Consumes the closing bracket if the object or array is empty, and returns whether it was.
    fn eat_empty_close(&mut self, close: u8) -> bool {
        let closed = self.peek() == Some(close);
        if closed {
            self.pos += 1;
            self.depth -= 1;
        }

        closed
    }

    fn parse_key(&mut self) -> ParseResult<CompactString> {
        if self.peek() != Some(b'"') {
            return Err(self.unexpected("looking for beginning of object key string"));
        }

        let key = self.parse_string()?;
        self.skip_whitespace();

        if self.peek() != Some(b':') {
            return Err(self.unexpected("after object key"));
        }

        self.pos += 1;
        self.skip_whitespace();
        Ok(key)
    }

    fn parse_value(&mut self) -> ParseResult<Value> {
        match self.peek() {
            Some(b'{') => self.parse_object(|parser, key, _| {
                let from = parser.strict_errors.len();
                let v = parser.parse_value()?;
                prefix_error_paths(&mut parser.strict_errors, from, key);
                Ok(Some(v))
            }),
            Some(b'[') => self.parse_array(|parser| parser.parse_value()),
            _ => self.parse_scalar(),
        }
    }

    /// Parses a stored object. See `parse_stored`.
    fn parse_stored_object(&mut self) -> ParseResult<Value> {
        let managed_fields = |parser: &mut Self| match parser.peek() {
            Some(b'[') => parser.parse_array(|parser| {
                parser.parse_with_special_member("fieldsV1", Self::parse_raw, Self::parse_value)
            }),
            _ => parser.parse_value(),
        };

        self.parse_with_special_member(
            "metadata",
            |parser| {
                parser.parse_with_special_member("managedFields", managed_fields, Self::parse_value)
            },
            Self::parse_raw,
        )
    }

    /// Parses any value. In an object, the member `name` is parsed by `parse_special` and the rest
    /// by `parse_other`.
    fn parse_with_special_member(
        &mut self,
        name: &str,
        parse_special: impl Fn(&mut Self) -> ParseResult<Value>,
        parse_other: impl Fn(&mut Self) -> ParseResult<Value>,
    ) -> ParseResult<Value> {
        if self.peek() != Some(b'{') {
            return self.parse_value();
        }

        self.parse_object(|parser, key, _| {
            if key == name { parse_special(parser) } else { parse_other(parser) }.map(Some)
        })
    }

    /// Keeps an object as raw JSON, which is canonical because we wrote it. Other values are parsed
    /// normally.
    fn parse_raw(&mut self) -> ParseResult<Value> {
        if self.peek() != Some(b'{') {
            return self.parse_value();
        }

        let start = self.pos;
        let Some(end) = value_end(self.text.as_bytes(), start) else { return self.parse_value() };
        self.pos = end;
        Ok(parse_lazily(&self.text[start..end]))
    }

    /// Parses an object. `member` receives the decoded key and its source text, and returns `None`
    /// to drop the member.
    fn parse_object(
        &mut self,
        mut member: impl FnMut(&mut Self, &CompactString, &'a str) -> ParseResult<Option<Value>>,
    ) -> ParseResult<Value> {
        self.enter()?;
        if self.eat_empty_close(b'}') {
            return Ok(Value::object());
        }

        let first = self.members.len();
        let mut sorted = true;
        let mut names = BTreeSet::new();

        loop {
            let from = self.pos + 1;
            let key = self.parse_key()?;
            let raw_key = self.text.get(from..from + key.len()).unwrap_or("");

            if let Some(value) = member(self, &key, raw_key)? {
                let siblings = &self.members[first..];
                sorted =
                    sorted && siblings.last().is_none_or(|(last, _)| key_less_than(last, &key));

                if !sorted && is_duplicate_key(siblings, &mut names, &key) {
                    StrictError::add(&mut self.strict_errors, StrictErrorKind::Duplicate, &key);
                }

                self.members.push((key, value));
            }

            if !self.next_element(b'}', "after object key:value pair")? {
                let mut out = Vec::with_capacity(self.members.len() - first + SPARE_MEMBERS);
                out.extend(self.members.drain(first..));
                let map = if sorted { Map::from_sorted(out) } else { Map::from_unsorted(out) };
                return Ok(Value::Object(map));
            }
        }
    }

    fn parse_array(
        &mut self,
        mut item: impl FnMut(&mut Self) -> ParseResult<Value>,
    ) -> ParseResult<Value> {
        self.enter()?;
        let mut out = Vec::new();
        if self.eat_empty_close(b']') {
            return Ok(Value::Array(out));
        }

        loop {
            let from = self.strict_errors.len();
            let v = item(self)?;
            if self.strict_errors.len() > from {
                prefix_error_paths(&mut self.strict_errors, from, &format!("[{}]", out.len()));
            }

            out.push(v);
            if !self.next_element(b']', "after array element")? {
                return Ok(Value::Array(out));
            }
        }
    }

    fn parse_typed_object(&mut self, ty: &Type) -> ParseResult<Value> {
        if self.peek() != Some(b'{') {
            let actual = self.parse_value()?;
            if actual.is_null() && self.path.is_empty() {
                return Ok(Value::object());
            }
            return type_mismatch(&actual, ty.custom, &self.path, &go_type_name(ty));
        }

        let preserve_unknown = ty.preserve_unknown;
        let mut cursor = FieldCursor::default();
        self.parse_object(|parser, key, raw_key| {
            let from = parser.strict_errors.len();
            let value = match ty.next_field(key, &mut cursor) {
                Some(field) => {
                    parser.path.push(raw_key);
                    let v = parser.parse_typed_value(
                        &field.shape,
                        is_custom_field(ty, key, parser.path.len()),
                    )?;
                    parser.path.pop();

                    (!v.is_null() || field.nullable || ty.custom).then_some(v)
                }
                None if preserve_unknown => Some(parser.parse_value()?),
                None => {
                    parser.parse_value()?;
                    parser.strict_errors.truncate(from);
                    StrictError::add(&mut parser.strict_errors, StrictErrorKind::Unknown, key);
                    return Ok(None);
                }
            };

            prefix_error_paths(&mut parser.strict_errors, from, key);
            Ok(value)
        })
    }

    fn parse_typed_value(&mut self, shape: &Shape, is_custom: bool) -> ParseResult<Value> {
        match (shape, self.peek()) {
            (Shape::Object(ty), Some(b'{')) => self.parse_typed_object(ty),
            (Shape::List(item), Some(b'[')) => self.parse_array(|parser| {
                let v = parser.parse_typed_value(&item.shape, is_custom)?;
                Ok(if v.is_null() && !is_custom { zero_value(&item.shape) } else { v })
            }),
            (Shape::Map(item), Some(b'{')) => self.parse_object(|parser, key, _| {
                let from = parser.strict_errors.len();
                let v = parser.parse_typed_value(&item.shape, is_custom)?;
                prefix_error_paths(&mut parser.strict_errors, from, key);
                Ok(Some(if v.is_null() && !is_custom { zero_value(&item.shape) } else { v }))
            }),
            // Upstream drops unknown keywords in a nested schema without reporting them.
            (Shape::SchemaOr(_), Some(b'{')) => {
                let from = self.strict_errors.len();
                let schema = self.parse_typed_object(json_schema_props_type());
                self.strict_errors.truncate(from);
                schema
            }
            (_, Some(b'{' | b'[')) if is_custom => {
                let mut v = self.parse_value()?;
                prune_mismatched(&mut v, shape, &mut self.strict_errors);
                Ok(v)
            }
            _ => {
                let v = self.parse_value()?;
                normalize_leaf(v, shape, is_custom, &self.path)
            }
        }
    }

    fn parse_scalar(&mut self) -> ParseResult<Value> {
        match self.peek() {
            Some(b'"') => Ok(Value::Str(self.parse_string()?)),
            Some(b'-' | b'0'..=b'9') => self.parse_number(),
            _ => {
                for (literal, value) in [
                    ("true", Value::Bool(true)),
                    ("false", Value::Bool(false)),
                    ("null", Value::Null),
                ] {
                    if self.text[self.pos..].starts_with(literal) {
                        self.pos += literal.len();
                        return Ok(value);
                    }
                }

                Err(self.unexpected("looking for beginning of value"))
            }
        }
    }

    fn parse_number(&mut self) -> ParseResult<Value> {
        let bytes = self.text.as_bytes();
        let start = self.pos;
        let digits = |mut offset: usize| {
            let from = offset;
            while bytes.get(offset).is_some_and(u8::is_ascii_digit) {
                offset += 1;
            }
            (offset, offset > from)
        };

        let after_sign = start + usize::from(bytes[start] == b'-');
        let (mut offset, has_digits) = digits(after_sign);
        let mut is_valid = has_digits && !(bytes[after_sign] == b'0' && offset > after_sign + 1);
        let mut is_integer = true;

        if bytes.get(offset) == Some(&b'.') {
            let (next, has_digits) = digits(offset + 1);
            (offset, is_valid, is_integer) = (next, is_valid && has_digits, false);
        }

        if matches!(bytes.get(offset), Some(b'e' | b'E')) {
            let signed = matches!(bytes.get(offset + 1), Some(b'+' | b'-'));
            let (next, has_digits) = digits(offset + 1 + usize::from(signed));
            (offset, is_valid, is_integer) = (next, is_valid && has_digits, false);
        }

        if !is_valid {
            self.pos = offset;
            return Err(self.unexpected("in numeric literal"));
        }

        self.pos = offset;
        let text = &self.text[start..offset];
        if is_integer && let Ok(i) = text.parse::<i64>() {
            return Ok(Value::Int(i));
        }

        match text.parse::<f64>() {
            Ok(f) if f.is_finite() => Ok(Value::Float(f)),
            _ => Err(Box::new(DecodeError::Type(format!(
                "json: cannot unmarshal number {text} into Go value of type float64"
            )))),
        }
    }

    fn parse_string(&mut self) -> ParseResult<CompactString> {
        let start = self.pos + 1;
        let rest = &self.text[start..];
        let stop = unescaped_prefix_len(rest.as_bytes());
        self.pos = start + stop;

        match self.peek() {
            Some(b'"') => {
                self.pos += 1;
                Ok(CompactString::new(&rest[..stop]))
            }
            Some(b'\\') => self.parse_escaped_string(start),
            _ => Err(self.unexpected("in string literal")),
        }
    }

    fn parse_escaped_string(&mut self, start: usize) -> ParseResult<CompactString> {
        let mut out = String::from(&self.text[start..self.pos]);
        loop {
            match self.peek() {
                Some(b'"') => {
                    self.pos += 1;
                    return Ok(out.into());
                }
                Some(b'\\') => {
                    self.pos += 1;
                    let c = self.parse_escape()?;
                    out.push(c);
                }
                Some(0x20..) => {
                    let from = self.pos;
                    while matches!(self.peek(), Some(b) if b >= 0x20 && b != b'"' && b != b'\\') {
                        self.pos += 1;
                    }
                    out.push_str(&self.text[from..self.pos]);
                }
                _ => return Err(self.unexpected("in string literal")),
            }
        }
    }

    fn parse_escape(&mut self) -> ParseResult<char> {
        let b = self.peek();
        let c = match b {
            Some(b'"') => '"',
            Some(b'\\') => '\\',
            Some(b'/') => '/',
            Some(b'b') => '\u{8}',
            Some(b'f') => '\u{c}',
            Some(b'n') => '\n',
            Some(b'r') => '\r',
            Some(b't') => '\t',
            Some(b'u') => return self.parse_unicode_escape(),
            _ => return Err(self.unexpected("in string escape code")),
        };

        self.pos += 1;
        Ok(c)
    }

    fn parse_unicode_escape(&mut self) -> ParseResult<char> {
        let first = self.parse_hex4()?;

        // A high surrogate combines with a following low surrogate. Lone surrogates become U+FFFD.
        if (0xD800..0xDC00).contains(&first) && self.text[self.pos..].starts_with("\\u") {
            let checkpoint = self.pos;
            self.pos += 1;

            let second = self.parse_hex4()?;
            if (0xDC00..0xE000).contains(&second) {
                let code = 0x10000 + ((first - 0xD800) << 10) + (second - 0xDC00);
                return Ok(char::from_u32(code).unwrap_or('\u{FFFD}'));
            }

            self.pos = checkpoint;
        }

        Ok(char::from_u32(first).unwrap_or('\u{FFFD}'))
    }

    fn parse_hex4(&mut self) -> ParseResult<u32> {
        self.pos += 1;
        let digits = self.text.get(self.pos..self.pos + 4).unwrap_or("");
        if digits.len() == 4 && digits.bytes().all(|b| b.is_ascii_hexdigit()) {
            self.pos += 4;
            return Ok(u32::from_str_radix(digits, 16).unwrap_or(0));
        }

        Err(self.unexpected("in \\u hexadecimal character escape"))
    }
}

/// Returns whether `key` duplicates an earlier member. Large objects use the `names` set to avoid
/// quadratic time.
fn is_duplicate_key(
    siblings: &[(CompactString, Value)],
    names: &mut BTreeSet<CompactString>,
    key: &CompactString,
) -> bool {
    const LINEAR_SCAN_LIMIT: usize = 32;
    if siblings.len() <= LINEAR_SCAN_LIMIT {
        return siblings.iter().any(|(name, _)| name == key);
    }
    if names.is_empty() {
        names.extend(siblings.iter().map(|(name, _)| name.clone()));
    }

    !names.insert(key.clone())
}

/// Returns whether a field at `depth` follows custom resource rules. That is every field of a
/// custom type except `apiVersion`, `kind` and `metadata`.
pub(super) fn is_custom_field(ty: &Type, key: &str, depth: usize) -> bool {
    ty.custom && !((depth == 1 || ty.embedded) && matches!(key, "metadata" | "apiVersion" | "kind"))
}

/// Returns the Go zero value that JSON `null` decodes to.
pub(super) fn zero_value(shape: &Shape) -> Value {
    match shape {
        Shape::String | Shape::Bytes | Shape::Duration => Value::from(""),
        Shape::Bool => Value::Bool(false),
        Shape::Int32 | Shape::Int64 | Shape::IntOrString => Value::Int(0),
        Shape::Float | Shape::Number => Value::Float(0.0),
        Shape::Quantity => Value::from("0"),
        Shape::Object(_) | Shape::Map(_) => Value::object(),
        Shape::List(_)
        | Shape::Time
        | Shape::MicroTime
        | Shape::RawObject
        | Shape::Json
        | Shape::SchemaOr(_) => Value::Null,
    }
}

/// Type-checks a leaf value and returns its canonical form.
pub(super) fn normalize_leaf<P: AsRef<str>>(
    value: Value,
    shape: &Shape,
    is_custom: bool,
    path: &[P],
) -> ParseResult<Value> {
    if value.is_null() || is_custom {
        return Ok(value);
    }

    let is_valid = match (shape, &value) {
        (Shape::SchemaOr(SchemaOr::Bool), other) if other.as_bool().is_none() => {
            return Err(Box::new(DecodeError::Type("boolean or JSON schema expected".to_owned())));
        }
        (Shape::Json | Shape::RawObject | Shape::SchemaOr(_), _)
        | (Shape::String | Shape::Duration, Value::Str(_))
        | (Shape::Bool, Value::Bool(_))
        | (Shape::Int64, Value::Int(_))
        | (Shape::Float | Shape::Number, Value::Int(_) | Value::Float(_)) => return Ok(value),
        (Shape::IntOrString, Value::Str(_)) => return Ok(value),
        (Shape::Int32 | Shape::IntOrString, Value::Int(i)) => i32::try_from(*i).is_ok(),
        (Shape::Quantity, Value::Str(s)) => return normalize_quantity(s),
        (Shape::Quantity, Value::Int(_) | Value::Float(_)) => {
            return normalize_quantity(&value.to_string());
        }
        (Shape::Bytes, Value::Str(s)) => return normalize_base64(s),
        (Shape::Time, Value::Str(s)) => {
            return normalize_time(s, time::format, "2006-01-02T15:04:05Z07:00");
        }
        (Shape::MicroTime, Value::Str(s)) => {
            let layout = "2006-01-02T15:04:05.000000Z07:00";
            let rest = s.get(SECONDS_LEN..).unwrap_or_default();
            let micros = rest.strip_prefix('.').and_then(|digits| digits.get(..6));

            if time::parse(s).is_some()
                && !micros.is_some_and(|m| m.bytes().all(|b| b.is_ascii_digit()))
            {
                return Err(Box::new(DecodeError::Type(format!(
                    "parsing time \"{s}\" as \"{layout}\": cannot parse \"{rest}\" as \".000000\""
                ))));
            }

            return normalize_time(s, time::format_micro, layout);
        }
        _ => false,
    };

    match shape {
        _ if is_valid => Ok(value),
        Shape::Quantity => Err(Box::new(DecodeError::Type(quantity::PARSE_ERROR.to_owned()))),
        _ => type_mismatch(&value, is_custom, path, &go_type(shape)),
    }
}

/// Length in bytes of an RFC 3339 timestamp up to and including the seconds.
const SECONDS_LEN: usize = "2006-01-02T15:04:05".len();

/// Returns the Go name of a type, such as `v1.Container`.
pub(super) fn go_type_name(ty: &Type) -> String {
    let mut parts = ty.name.rsplit('.');
    let name = parts.next().unwrap_or_default();
    format!("{}.{name}", parts.next().unwrap_or_default())
}

/// Returns the Go type that upstream decodes this shape into.
fn go_type(shape: &Shape) -> String {
    match shape {
        Shape::String | Shape::Time | Shape::MicroTime | Shape::Duration | Shape::Quantity => {
            "string"
        }
        Shape::Bool => "bool",
        Shape::Int32 | Shape::IntOrString => "int32",
        Shape::Int64 => "int64",
        Shape::Float | Shape::Number => "float64",
        Shape::Bytes => "[]uint8",
        Shape::RawObject | Shape::Json | Shape::SchemaOr(_) => "map[string]interface {}",
        Shape::Object(ty) => return go_type_name(ty),
        Shape::List(item) => return format!("[]{}", go_type(&item.shape)),
        Shape::Map(item) if matches!(item.shape, Shape::Quantity) => "v1.ResourceList",
        Shape::Map(item) => return format!("map[string]{}", go_type(&item.shape)),
    }
    .to_owned()
}

/// Returns a type mismatch error. Custom resource values pass through, because schema validation
/// checks them later.
pub(super) fn type_mismatch<P: AsRef<str>>(
    actual: &Value,
    is_custom: bool,
    path: &[P],
    expected_type: &str,
) -> ParseResult<Value> {
    if is_custom {
        return Ok(actual.clone());
    }

    let kind = match actual {
        Value::Null => "null".to_owned(),
        Value::Bool(_) => "bool".to_owned(),
        Value::Int(_) if !expected_type.starts_with("int") => "number".to_owned(),
        Value::Int(_) | Value::Float(_) => format!("number {actual}"),
        Value::Str(_) => "string".to_owned(),
        Value::Array(_) => "array".to_owned(),
        Value::Object(_) | Value::Raw(_) => "object".to_owned(),
    };

    let path: Vec<&str> = path.iter().map(AsRef::as_ref).collect();
    let path = path.join(".");
    let struct_name = String::new();

    Err(Box::new(DecodeError::Mismatch {
        actual: kind,
        path,
        struct_name,
        expected: expected_type.to_owned(),
    }))
}

fn normalize_quantity(s: &str) -> ParseResult<Value> {
    if quantity::is_trivially_canonical(s) {
        return Ok(Value::from(s));
    }

    match Quantity::parse(s.trim_matches(' ')) {
        Ok(q) => Ok(Value::from(q.to_string())),
        Err(_) => Err(Box::new(DecodeError::Type(quantity::PARSE_ERROR.to_owned()))),
    }
}

fn normalize_base64(s: &str) -> ParseResult<Value> {
    let stripped: CompactString = s.chars().filter(|c| !matches!(c, '\r' | '\n')).collect();
    match STANDARD.decode(stripped.as_bytes()) {
        Ok(_) => Ok(Value::Str(stripped)),
        Err(_) => {
            let alphabet = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'+' | b'/');
            let bad_offset =
                stripped.bytes().position(|b| !alphabet(b)).unwrap_or(stripped.len() / 4 * 4);
            Err(Box::new(DecodeError::Type(format!(
                "illegal base64 data at input byte {bad_offset}"
            ))))
        }
    }
}

fn normalize_time(
    s: &str,
    format: fn(time::Timestamp) -> String,
    layout: &str,
) -> ParseResult<Value> {
    match time::parse(s) {
        Some(t) => Ok(Value::from(format(t))),
        None => Err(Box::new(DecodeError::Type(format!(
            "parsing time \"{s}\" as \"{layout}\": cannot parse \"{s}\" as \"2006\""
        )))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{json, schema};
    use proptest::prelude::*;

    fn decode_as(ty: &str, text: &str) -> std::result::Result<Decoded, DecodeError> {
        decode(text.as_bytes(), schema::find_type(ty).unwrap())
    }

    #[test]
    fn unknown_and_duplicate_fields_are_reported_with_path() {
        let text = r#"{"foo":1,"metadata":{"bad":1,"name":"a","name":"b"},"spec":{"containers":[{"x":1}]}}"#;
        let decoded = decode_as("io.k8s.api.core.v1.Pod", text).unwrap();
        let expected_type = [
            "unknown field \"foo\"",
            "unknown field \"metadata.bad\"",
            "duplicate field \"metadata.name\"",
            "unknown field \"spec.containers[0].x\"",
        ];
        assert_eq!(decoded.strict_errors, expected_type);
        assert_eq!(decoded.value, json!({"metadata": {"name": "b"}, "spec": {"containers": [{}]}}));
    }

    #[test]
    fn type_mismatches_are_rejected() {
        let cm = "io.k8s.api.core.v1.ConfigMap";
        for (text, expected_type) in [
            (
                r#"{"data":{"a":1}}"#,
                "json: cannot unmarshal number into Go struct field ConfigMap.data of type string",
            ),
            (
                r#"{"data":[]}"#,
                "json: cannot unmarshal array into Go struct field ConfigMap.data of type map[string]string",
            ),
            (r#"{"binaryData":{"a":"-"}}"#, "illegal base64 data at input byte 0"),
        ] {
            assert_eq!(decode_as(cm, text).map_err(|e| e.message()), Err(expected_type.to_owned()));
        }
    }

    #[test]
    fn leaf_values_are_canonicalized() {
        let text = r#"{"spec":{"containers":[{"resources":{"limits":{"cpu":0.5,"memory":"1024Ki"}}}],"hostname":null}}"#;
        let decoded = decode_as("io.k8s.api.core.v1.Pod", text).unwrap();
        let limits = &decoded.value["spec"]["containers"].items()[0]["resources"]["limits"];
        assert_eq!(*limits, json!({"cpu": "500m", "memory": "1Mi"}));
        assert!(!decoded.value["spec"].has("hostname"));
    }

    #[test]
    fn malformed_json_is_rejected() {
        for bad_offset in
            ["", "{", "[1,]", "01", "1.", "\"\\x\"", "\"\u{1}\"", "{\"a\" 1}", "nul", "{} x"]
        {
            assert!(parse(bad_offset.as_bytes()).is_err(), "{bad_offset}");
        }

        let deep = "[".repeat(100_000);
        assert!(parse(deep.as_bytes()).is_err());
    }

    proptest! {
        #[test]
        fn never_panics(text in ".{0,64}") {
            let _ = parse(text.as_bytes());
            let _ = decode_as("io.k8s.api.core.v1.Pod", &text);
        }

        #[test]
        fn parse_stored_round_trips_lazily(v in crate::value::arbitrary()) {
            let entry = json!({"manager": "m", "fieldsV1": {"f:a": {"k:{\"n\":\"}\"}": {}}}});
            let mut object = v.clone();
            object.set("fieldsV1", v.clone());
            object.set_at(&["metadata", "managedFields"], vec![entry]);
            let parsed = parse_stored(&object.to_bytes()).unwrap();
            prop_assert_eq!(parsed.to_bytes(), object.to_bytes());
            let fields = &parsed["metadata"]["managedFields"].items()[0]["fieldsV1"];
            prop_assert!(fields.as_raw_json().is_some());
            prop_assert_eq!(parsed["fieldsV1"].as_raw_json().is_some(), v.as_object().is_some());
            prop_assert_eq!(&parsed["fieldsV1"], &v);
            let mut opened = parsed["fieldsV1"].clone();
            prop_assert_eq!(opened.parsed_mut(), &v);
        }

        #[test]
        fn json_round_trips(v in crate::value::arbitrary()) {
            prop_assert_eq!(parse(&v.to_bytes()).unwrap(), v);
        }
    }

    #[test]
    fn duplicates_are_found_in_large_unsorted_objects() {
        let members: String = (0..200_000).rev().map(|n| format!("\"{n}\":0,")).collect();
        let decoded =
            parse_strict(format!("{{{members}\"199999\":1,\"7\":2}}").as_bytes()).unwrap();
        assert_eq!(decoded.strict_errors, ["duplicate field \"199999\"", "duplicate field \"7\""]);

        assert_eq!(
            (decoded.value.members().count(), &decoded.value["7"]),
            (200_000, &Value::Int(2))
        );
    }
}

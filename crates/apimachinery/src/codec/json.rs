//! Reads JSON, checking types against a schema while parsing.
//!
//! A wrong type ends the reading; an unknown or repeated field is pruned (the last one wins) and reported.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use compact_str::CompactString;

use super::raw_json::{plain_end, value_end};
use super::{DEPTH_MAX, DecodeError, Decoded};
use crate::error::{ApiError, Result};
use crate::quantity::{self, Quantity};
use crate::schema::{Place, Shape, Type};
use crate::time;
use crate::value::{Map, Value, before};

/// Parses JSON without a schema.
pub fn parse(bytes: &[u8]) -> Result<Value> {
    match parse_with(bytes, None) {
        Ok(d) => Ok(d.value),
        Err(e) => Err(ApiError::BadRequest(e.message())),
    }
}

/// Parses an object as it is stored: like [`parse`], but all objects in it stay text until somebody looks into them, save for
/// metadata; and there the fields that each manager owns.
pub fn parse_stored(bytes: &[u8]) -> Result<Value> {
    let mut p = Parser::new(bytes).map_err(|e| ApiError::BadRequest(e.message()))?;
    let value = p.stored().and_then(|value| p.end(value));
    value.map(|d| d.value).map_err(|e| ApiError::BadRequest(e.message()))
}

/// Parses JSON without a schema, reporting repeated fields.
pub fn parse_strict(bytes: &[u8]) -> std::result::Result<Decoded, DecodeError> {
    parse_with(bytes, None)
}

/// Parses JSON of type `ty`: prunes unknown fields, refuses wrong types.
pub fn decode(bytes: &[u8], ty: &Type) -> std::result::Result<Decoded, DecodeError> {
    parse_with(bytes, Some(ty))
}

fn parse_with(bytes: &[u8], ty: Option<&Type>) -> std::result::Result<Decoded, DecodeError> {
    let mut p = Parser::new(bytes)?;
    let value = match ty {
        Some(ty) => p.typed_object(ty),
        None => p.any(),
    };
    let read = value.and_then(|value| p.end(value));
    read.map_err(|e| match ty {
        Some(ty) => e.within(ty),
        None => *e,
    })
}

/// Something a strict reader objects to; its path grows from the inside out.
pub(super) struct Complaint {
    pub(super) duplicate: bool,
    pub(super) path: String,
}

/// Of more complaints about one body nobody is told, and of longer names only the beginning: each repeats its whole path.
pub const COMPLAINTS_MAX: usize = 100;
const NAME_CHARS_MAX: usize = 512;

impl Complaint {
    /// Adds one about the member `key`, if there is room.
    pub(super) fn add(list: &mut Vec<Self>, duplicate: bool, key: &str) {
        if list.len() < COMPLAINTS_MAX {
            list.push(Self { duplicate, path: key.to_owned() });
        }
    }

    pub(super) fn render(self) -> String {
        let what = if self.duplicate { "duplicate" } else { "unknown" };
        format!("{what} field \"{}\"", self.path)
    }
}

/// Puts `head` before the paths of complaints made since there were `from`.
pub(super) fn prefix(list: &mut [Complaint], from: usize, head: &str) {
    for c in &mut list[from..] {
        let dot = if c.path.starts_with('[') { "" } else { "." };
        c.path = format!("{head:.NAME_CHARS_MAX$}{dot}{}", c.path);
    }
}

struct Parser<'a> {
    text: &'a str,
    at: usize,
    depth: usize,
    strict: Vec<Complaint>,
    /// The names that lead to the value being read, for what is said of a wrong one.
    path: Vec<&'a str>,
    /// Members of all objects that are still open, the innermost last: how many there will be is not known before.
    members: Vec<(CompactString, Value)>,
}

/// Room for what defaults and the server add to an object.
const SPARE_MEMBERS: usize = 3;

/// Errors are rare and large, and every value is handed up through many hands.
pub(super) type Parse<T> = std::result::Result<T, Box<DecodeError>>;

impl<'a> Parser<'a> {
    fn new(bytes: &'a [u8]) -> std::result::Result<Self, DecodeError> {
        let text = std::str::from_utf8(bytes)
            .map_err(|_| DecodeError::Syntax("invalid UTF-8 in body".to_owned()))?;
        let (strict, path, members) =
            (Vec::new(), Vec::new(), Vec::with_capacity((bytes.len() / 16).min(32)));
        let mut p = Self { text, at: 0, depth: 0, strict, path, members };
        p.space();
        Ok(p)
    }

    /// After the whole value.
    fn end(&mut self, value: Value) -> Parse<Decoded> {
        self.space();
        if self.at < self.text.len() {
            return Err(self.unexpected("after top-level value"));
        }
        let strict = std::mem::take(&mut self.strict).into_iter().map(Complaint::render).collect();
        Ok(Decoded { value, strict })
    }

    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.at).copied()
    }

    fn space(&mut self) {
        while matches!(self.peek(), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.at += 1;
        }
    }

    fn unexpected(&self, place: &str) -> Box<DecodeError> {
        Box::new(DecodeError::Syntax(match self.text[self.at..].chars().next() {
            Some(c) if c.is_ascii_control() => {
                format!("invalid character '\\x{:02x}' {place}", u32::from(c))
            }
            Some(c) => format!("invalid character '{c}' {place}"),
            None => "unexpected end of JSON input".to_owned(),
        }))
    }

    fn enter(&mut self) -> Parse<()> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(Box::new(DecodeError::Syntax("exceeded max depth".to_owned())));
        }
        self.at += 1;
        self.space();
        Ok(())
    }

    /// After a member or item: true if another follows.
    fn more(&mut self, close: u8, place: &str) -> Parse<bool> {
        self.space();
        match self.peek() {
            Some(b',') => {
                self.at += 1;
                self.space();
                Ok(true)
            }
            Some(b) if b == close => {
                self.at += 1;
                self.depth -= 1;
                Ok(false)
            }
            _ => Err(self.unexpected(place)),
        }
    }

    /// At the start of an object or array: true if it is empty.
    fn closed(&mut self, close: u8) -> bool {
        let closed = self.peek() == Some(close);
        if closed {
            self.at += 1;
            self.depth -= 1;
        }
        closed
    }

    fn key(&mut self) -> Parse<CompactString> {
        if self.peek() != Some(b'"') {
            return Err(self.unexpected("looking for beginning of object key string"));
        }
        let key = self.string()?;
        self.space();
        if self.peek() != Some(b':') {
            return Err(self.unexpected("after object key"));
        }
        self.at += 1;
        self.space();
        Ok(key)
    }

    fn any(&mut self) -> Parse<Value> {
        match self.peek() {
            Some(b'{') => self.members(|p, key, _| {
                let from = p.strict.len();
                let v = p.any()?;
                prefix(&mut p.strict, from, key);
                Ok(Some(v))
            }),
            Some(b'[') => self.list(|p| p.any()),
            _ => self.scalar(),
        }
    }

    /// An object as it is stored.
    fn stored(&mut self) -> Parse<Value> {
        let record = |p: &mut Self| match p.peek() {
            Some(b'[') => p.list(|p| p.but("fieldsV1", Self::unread, Self::any)),
            _ => p.any(),
        };
        self.but("metadata", |p| p.but("managedFields", record, Self::any), Self::unread)
    }

    /// Any value, but the member `name` of an object is read by `read` and the others by `others`.
    fn but(
        &mut self,
        name: &str,
        read: impl Fn(&mut Self) -> Parse<Value>,
        others: impl Fn(&mut Self) -> Parse<Value>,
    ) -> Parse<Value> {
        if self.peek() != Some(b'{') {
            return self.any();
        }
        self.members(|p, key, _| if key == name { read(p) } else { others(p) }.map(Some))
    }

    /// An object that we once wrote, so that its text is canonical; or any other value.
    fn unread(&mut self) -> Parse<Value> {
        if self.peek() != Some(b'{') {
            return self.any();
        }
        let start = self.at;
        let Some(end) = value_end(self.text.as_bytes(), start) else { return self.any() };
        self.at = end;
        Ok(Value::unread(&self.text[start..end]))
    }

    /// `member` is given the name, and the name as it is written.
    fn members(
        &mut self,
        mut member: impl FnMut(&mut Self, &CompactString, &'a str) -> Parse<Option<Value>>,
    ) -> Parse<Value> {
        self.enter()?;
        if self.closed(b'}') {
            return Ok(Value::object());
        }
        let (first, mut sorted, mut names) = (self.members.len(), true, BTreeSet::new());
        loop {
            let from = self.at + 1;
            let key = self.key()?;
            let written = self.text.get(from..from + key.len()).unwrap_or("");
            if let Some(value) = member(self, &key, written)? {
                let own = &self.members[first..];
                sorted = sorted && own.last().is_none_or(|(last, _)| before(last, &key));
                if !sorted && repeats(own, &mut names, &key) {
                    Complaint::add(&mut self.strict, true, &key);
                }
                self.members.push((key, value));
            }
            if !self.more(b'}', "after object key:value pair")? {
                let mut out = Vec::with_capacity(self.members.len() - first + SPARE_MEMBERS);
                out.extend(self.members.drain(first..));
                let map = if sorted { Map::from_sorted(out) } else { Map::from_unsorted(out) };
                return Ok(Value::Object(map));
            }
        }
    }

    fn list(&mut self, mut item: impl FnMut(&mut Self) -> Parse<Value>) -> Parse<Value> {
        self.enter()?;
        let mut out = Vec::new();
        if self.closed(b']') {
            return Ok(Value::Array(out));
        }
        loop {
            let from = self.strict.len();
            let v = item(self)?;
            if self.strict.len() > from {
                prefix(&mut self.strict, from, &format!("[{}]", out.len()));
            }
            out.push(v);
            if !self.more(b']', "after array element")? {
                return Ok(Value::Array(out));
            }
        }
    }

    fn typed_object(&mut self, ty: &Type) -> Parse<Value> {
        if self.peek() != Some(b'{') {
            let got = self.any()?;
            if got.is_null() && self.path.is_empty() {
                return Ok(Value::object());
            }
            return mismatch(&got, ty.custom, &self.path, &go_name(ty));
        }
        let free = ty.preserve_unknown;
        let mut last = Place::default();
        self.members(|p, key, written| {
            let from = p.strict.len();
            let value = match ty.next_field(key, &mut last) {
                Some(field) => {
                    p.path.push(written);
                    let v = p.shaped(&field.shape, is_custom(ty, key, p.path.len()))?;
                    p.path.pop();
                    (!v.is_null() || field.nullable || ty.custom).then_some(v)
                }
                None if free => Some(p.any()?),
                None => {
                    p.any()?;
                    p.strict.truncate(from);
                    Complaint::add(&mut p.strict, false, key);
                    return Ok(None);
                }
            };
            prefix(&mut p.strict, from, key);
            Ok(value)
        })
    }

    fn shaped(&mut self, shape: &Shape, custom: bool) -> Parse<Value> {
        match (shape, self.peek()) {
            (Shape::Object(ty), Some(b'{')) => self.typed_object(ty),
            (Shape::List(item), Some(b'[')) => self.list(|p| {
                let v = p.shaped(&item.shape, custom)?;
                Ok(if v.is_null() && !custom { zero(&item.shape) } else { v })
            }),
            (Shape::Map(item), Some(b'{')) => self.members(|p, key, _| {
                let from = p.strict.len();
                let v = p.shaped(&item.shape, custom)?;
                prefix(&mut p.strict, from, key);
                Ok(Some(if v.is_null() && !custom { zero(&item.shape) } else { v }))
            }),
            _ => {
                let v = self.any()?;
                leaf(v, shape, custom, &self.path)
            }
        }
    }

    fn scalar(&mut self) -> Parse<Value> {
        match self.peek() {
            Some(b'"') => Ok(Value::Str(self.string()?)),
            Some(b'-' | b'0'..=b'9') => self.number(),
            _ => {
                for (word, value) in [
                    ("true", Value::Bool(true)),
                    ("false", Value::Bool(false)),
                    ("null", Value::Null),
                ] {
                    if self.text[self.at..].starts_with(word) {
                        self.at += word.len();
                        return Ok(value);
                    }
                }
                Err(self.unexpected("looking for beginning of value"))
            }
        }
    }

    fn number(&mut self) -> Parse<Value> {
        let bytes = self.text.as_bytes();
        let start = self.at;
        let digits = |mut at: usize| {
            let from = at;
            while bytes.get(at).is_some_and(u8::is_ascii_digit) {
                at += 1;
            }
            (at, at > from)
        };
        let after_sign = start + usize::from(bytes[start] == b'-');
        let (mut at, some) = digits(after_sign);
        let mut ok = some && !(bytes[after_sign] == b'0' && at > after_sign + 1);
        let mut whole = true;
        if bytes.get(at) == Some(&b'.') {
            let (next, some) = digits(at + 1);
            (at, ok, whole) = (next, ok && some, false);
        }
        if matches!(bytes.get(at), Some(b'e' | b'E')) {
            let signed = matches!(bytes.get(at + 1), Some(b'+' | b'-'));
            let (next, some) = digits(at + 1 + usize::from(signed));
            (at, ok, whole) = (next, ok && some, false);
        }
        if !ok {
            self.at = at;
            return Err(self.unexpected("in numeric literal"));
        }
        self.at = at;
        let text = &self.text[start..at];
        if whole && let Ok(i) = text.parse::<i64>() {
            return Ok(Value::Int(i));
        }
        match text.parse::<f64>() {
            Ok(f) if f.is_finite() => Ok(Value::Float(f)),
            _ => Err(Box::new(DecodeError::Type(format!(
                "json: cannot unmarshal number {text} into Go value of type float64"
            )))),
        }
    }

    fn string(&mut self) -> Parse<CompactString> {
        let start = self.at + 1;
        let rest = &self.text[start..];
        let stop = plain_end(rest.as_bytes());
        self.at = start + stop;
        match self.peek() {
            Some(b'"') => {
                self.at += 1;
                Ok(CompactString::new(&rest[..stop]))
            }
            Some(b'\\') => self.escaped(start),
            _ => Err(self.unexpected("in string literal")),
        }
    }

    fn escaped(&mut self, start: usize) -> Parse<CompactString> {
        let mut out = String::from(&self.text[start..self.at]);
        loop {
            match self.peek() {
                Some(b'"') => {
                    self.at += 1;
                    return Ok(out.into());
                }
                Some(b'\\') => {
                    self.at += 1;
                    let c = self.escape()?;
                    out.push(c);
                }
                Some(0x20..) => {
                    let from = self.at;
                    while matches!(self.peek(), Some(b) if b >= 0x20 && b != b'"' && b != b'\\') {
                        self.at += 1;
                    }
                    out.push_str(&self.text[from..self.at]);
                }
                _ => return Err(self.unexpected("in string literal")),
            }
        }
    }

    fn escape(&mut self) -> Parse<char> {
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
            Some(b'u') => return self.unicode(),
            _ => return Err(self.unexpected("in string escape code")),
        };
        self.at += 1;
        Ok(c)
    }

    fn unicode(&mut self) -> Parse<char> {
        let first = self.hex4()?;
        if (0xD800..0xDC00).contains(&first) && self.text[self.at..].starts_with("\\u") {
            let back = self.at;
            self.at += 1;
            let second = self.hex4()?;
            if (0xDC00..0xE000).contains(&second) {
                let code = 0x10000 + ((first - 0xD800) << 10) + (second - 0xDC00);
                return Ok(char::from_u32(code).unwrap_or('\u{FFFD}'));
            }
            self.at = back;
        }
        Ok(char::from_u32(first).unwrap_or('\u{FFFD}'))
    }

    fn hex4(&mut self) -> Parse<u32> {
        self.at += 1;
        let digits = self.text.get(self.at..self.at + 4).unwrap_or("");
        if digits.len() == 4 && digits.bytes().all(|b| b.is_ascii_hexdigit()) {
            self.at += 4;
            return Ok(u32::from_str_radix(digits, 16).unwrap_or(0));
        }
        Err(self.unexpected("in \\u hexadecimal character escape"))
    }
}

/// Whether `key` is among the members before it. `names` is kept for objects with many, which would take minutes otherwise.
fn repeats(
    before: &[(CompactString, Value)],
    names: &mut BTreeSet<CompactString>,
    key: &CompactString,
) -> bool {
    const SCANNED_MAX: usize = 32;
    if before.len() <= SCANNED_MAX {
        return before.iter().any(|(name, _)| name == key);
    }
    if names.is_empty() {
        names.extend(before.iter().map(|(name, _)| name.clone()));
    }
    !names.insert(key.clone())
}

/// Whether a field, `depth` names deep, is read by the rules of custom objects: all but what every object has.
pub(super) fn is_custom(ty: &Type, key: &str, depth: usize) -> bool {
    ty.custom && !((depth == 1 || ty.embedded) && matches!(key, "metadata" | "apiVersion" | "kind"))
}

/// What Go has where JSON says `null`.
pub(super) fn zero(shape: &Shape) -> Value {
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

/// Checks a value that is not walked further and brings it into canonical form.
pub(super) fn leaf<P: AsRef<str>>(
    value: Value,
    shape: &Shape,
    custom: bool,
    path: &[P],
) -> Parse<Value> {
    if value.is_null() || custom {
        return Ok(value);
    }
    let ok = match (shape, &value) {
        (Shape::Json | Shape::RawObject | Shape::SchemaOr(_), _)
        | (Shape::String | Shape::Duration, Value::Str(_))
        | (Shape::Bool, Value::Bool(_))
        | (Shape::Int64, Value::Int(_))
        | (Shape::Float | Shape::Number, Value::Int(_) | Value::Float(_)) => return Ok(value),
        (Shape::IntOrString, Value::Str(_)) => return Ok(value),
        (Shape::Int32 | Shape::IntOrString, Value::Int(i)) => i32::try_from(*i).is_ok(),
        (Shape::Quantity, Value::Str(s)) => return quantity_text(s),
        (Shape::Quantity, Value::Int(_) | Value::Float(_)) => {
            return quantity_text(&value.to_string());
        }
        (Shape::Bytes, Value::Str(s)) => return base64_text(s),
        (Shape::Time, Value::Str(s)) => {
            return time_text(s, time::format, "2006-01-02T15:04:05Z07:00");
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
            return time_text(s, time::format_micro, layout);
        }
        _ => false,
    };
    match shape {
        _ if ok => Ok(value),
        Shape::Quantity => Err(Box::new(DecodeError::Type(quantity::PARSE_ERROR.to_owned()))),
        _ => mismatch(&value, custom, path, &go_type(shape)),
    }
}

/// A time up to its seconds, in bytes.
const SECONDS_LEN: usize = "2006-01-02T15:04:05".len();

/// As `v1.Container`.
pub(super) fn go_name(ty: &Type) -> String {
    let mut parts = ty.name.rsplit('.');
    let name = parts.next().unwrap_or_default();
    format!("{}.{name}", parts.next().unwrap_or_default())
}

/// What upstream's code wants to read there.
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
        Shape::Object(ty) => return go_name(ty),
        Shape::List(item) => return format!("[]{}", go_type(&item.shape)),
        Shape::Map(item) if matches!(item.shape, Shape::Quantity) => "v1.ResourceList",
        Shape::Map(item) => return format!("map[string]{}", go_type(&item.shape)),
    }
    .to_owned()
}

pub(super) fn mismatch<P: AsRef<str>>(
    got: &Value,
    custom: bool,
    path: &[P],
    want: &str,
) -> Parse<Value> {
    if custom {
        return Ok(got.clone());
    }
    let kind = match got {
        Value::Null => "null".to_owned(),
        Value::Bool(_) => "bool".to_owned(),
        Value::Int(_) if !want.starts_with("int") => "number".to_owned(),
        Value::Int(_) | Value::Float(_) => format!("number {got}"),
        Value::Str(_) => "string".to_owned(),
        Value::Array(_) => "array".to_owned(),
        Value::Object(_) | Value::Unread(_) => "object".to_owned(),
    };
    let path: Vec<&str> = path.iter().map(AsRef::as_ref).collect();
    let (path, of) = (path.join("."), String::new());
    Err(Box::new(DecodeError::Mismatch { found: kind, path, of, wanted: want.to_owned() }))
}

fn quantity_text(s: &str) -> Parse<Value> {
    if quantity::is_short(s) {
        return Ok(Value::from(s));
    }
    match Quantity::parse(s.trim_matches(' ')) {
        Ok(q) => Ok(Value::from(q.to_string())),
        Err(_) => Err(Box::new(DecodeError::Type(quantity::PARSE_ERROR.to_owned()))),
    }
}

fn base64_text(s: &str) -> Parse<Value> {
    let clean: CompactString = s.chars().filter(|c| !matches!(c, '\r' | '\n')).collect();
    match STANDARD.decode(clean.as_bytes()) {
        Ok(_) => Ok(Value::Str(clean)),
        Err(_) => {
            let alphabet = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'+' | b'/');
            let bad = clean.bytes().position(|b| !alphabet(b)).unwrap_or(clean.len() / 4 * 4);
            Err(Box::new(DecodeError::Type(format!("illegal base64 data at input byte {bad}"))))
        }
    }
}

fn time_text(s: &str, format: fn(time::Timestamp) -> String, layout: &str) -> Parse<Value> {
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

    fn read(ty: &str, text: &str) -> std::result::Result<Decoded, DecodeError> {
        decode(text.as_bytes(), schema::find(ty).unwrap())
    }

    #[test]
    fn unknown_and_repeated_fields_are_reported_with_their_path() {
        let text = r#"{"foo":1,"metadata":{"bad":1,"name":"a","name":"b"},"spec":{"containers":[{"x":1}]}}"#;
        let d = read("io.k8s.api.core.v1.Pod", text).unwrap();
        let want = [
            "unknown field \"foo\"",
            "unknown field \"metadata.bad\"",
            "duplicate field \"metadata.name\"",
            "unknown field \"spec.containers[0].x\"",
        ];
        assert_eq!(d.strict, want);
        assert_eq!(d.value, json!({"metadata": {"name": "b"}, "spec": {"containers": [{}]}}));
    }

    #[test]
    fn wrong_types_are_refused() {
        let cm = "io.k8s.api.core.v1.ConfigMap";
        for (text, want) in [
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
            assert_eq!(read(cm, text).map_err(|e| e.message()), Err(want.to_owned()));
        }
    }

    #[test]
    fn leaves_become_canonical() {
        let text = r#"{"spec":{"containers":[{"resources":{"limits":{"cpu":0.5,"memory":"1024Ki"}}}],"hostname":null}}"#;
        let d = read("io.k8s.api.core.v1.Pod", text).unwrap();
        let limits = &d.value["spec"]["containers"].items()[0]["resources"]["limits"];
        assert_eq!(*limits, json!({"cpu": "500m", "memory": "1Mi"}));
        assert!(!d.value["spec"].has("hostname"));
    }

    #[test]
    fn broken_text_is_refused() {
        for bad in ["", "{", "[1,]", "01", "1.", "\"\\x\"", "\"\u{1}\"", "{\"a\" 1}", "nul", "{} x"]
        {
            assert!(parse(bad.as_bytes()).is_err(), "{bad}");
        }
        let deep = "[".repeat(100_000);
        assert!(parse(deep.as_bytes()).is_err());
    }

    proptest! {
        #[test]
        fn never_panics(text in ".{0,64}") {
            let _ = parse(text.as_bytes());
            let _ = read("io.k8s.api.core.v1.Pod", &text);
        }

        #[test]
        fn what_is_stored_reads_the_same(v in crate::value::arbitrary()) {
            let entry = json!({"manager": "m", "fieldsV1": {"f:a": {"k:{\"n\":\"}\"}": {}}}});
            let mut object = v.clone();
            object.set("fieldsV1", v.clone());
            object.set_at(&["metadata", "managedFields"], vec![entry]);
            let read = parse_stored(&object.to_bytes()).unwrap();
            prop_assert_eq!(read.to_bytes(), object.to_bytes());
            let fields = &read["metadata"]["managedFields"].items()[0]["fieldsV1"];
            prop_assert!(fields.as_unread().is_some());
            prop_assert_eq!(read["fieldsV1"].as_unread().is_some(), v.as_object().is_some());
            prop_assert_eq!(&read["fieldsV1"], &v);
            let mut opened = read["fieldsV1"].clone();
            prop_assert_eq!(opened.open(), &v);
        }

        #[test]
        fn reads_what_it_writes(v in crate::value::arbitrary()) {
            prop_assert_eq!(parse(&v.to_bytes()).unwrap(), v);
        }
    }

    #[test]
    fn a_repeated_member_is_found_among_very_many_that_are_not_sorted() {
        let members: String = (0..200_000).rev().map(|n| format!("\"{n}\":0,")).collect();
        let read = parse_strict(format!("{{{members}\"199999\":1,\"7\":2}}").as_bytes()).unwrap();
        assert_eq!(read.strict, ["duplicate field \"199999\"", "duplicate field \"7\""]);
        assert_eq!((read.value.members().count(), &read.value["7"]), (200_000, &Value::Int(2)));
    }
}

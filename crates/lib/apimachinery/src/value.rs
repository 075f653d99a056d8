//! `Value`, the untyped JSON tree that represents API objects (like upstream's `unstructured`).
//!
//! Object keys are sorted, and integers are distinct from floats. This module also defines the
//! canonical JSON encoding. It knows nothing about kinds or schemas.

mod map;

pub use map::Map;
pub(crate) use map::{equal_same_len, key_less_than};

use std::fmt;
use std::ops::Index;
use std::sync::{Arc, OnceLock};

use compact_str::CompactString;
use serde::ser::{Serialize, SerializeMap, SerializeSeq, Serializer};

/// A JSON value.
#[derive(Clone, Debug, Default)]
pub enum Value {
    /// `null`.
    #[default]
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A number written without fraction or exponent that fits 64 bits.
    Int(i64),
    /// Any other number.
    Float(f64),
    /// A string.
    Str(CompactString),
    /// An array.
    Array(Vec<Value>),
    /// An object.
    Object(Map),
    /// An object kept as unparsed JSON. Methods parse it on demand; call `parsed` before matching
    /// on variants.
    Raw(Arc<RawJson>),
}

/// An object held as canonical JSON and parsed lazily.
///
/// Most writes change a small part of an object, so the rest goes from the store back to the store
/// without being parsed.
#[derive(Debug)]
pub struct RawJson {
    text: Box<str>,
    /// Parses `text`. The codec supplies it, so that this module does not depend on the codec.
    parse: fn(&str) -> Value,
    tree: OnceLock<Value>,
}

impl RawJson {
    fn tree(&self) -> &Value {
        self.tree.get_or_init(|| (self.parse)(&self.text))
    }

    /// Looks up a string by scanning the text. The outer `None` means that the caller must use the
    /// parsed tree, the inner one that the path is absent.
    fn scan_string(&self, path: &[&str]) -> Option<Option<&str>> {
        let needs_escape = |key: &&str| key.bytes().any(|b| NEEDS_ESCAPE[usize::from(b)]);
        if self.tree.get().is_some() || path.iter().any(needs_escape) {
            return None;
        }

        let mut text = &*self.text;
        for key in path {
            let mut members = crate::raw_json::members(text.as_bytes());
            let Some((_, value)) = members.find(|(name, _)| *name == key.as_bytes()) else {
                return Some(None);
            };
            text = text.get(value)?;
        }

        let inner = text.strip_prefix('"').and_then(|text| text.strip_suffix('"'));
        inner.filter(|inner| !inner.contains('\\')).map(Some)
    }

    /// Returns the text with one member set, or `None` if the caller must use the parsed tree.
    fn with_member(&self, key: &str, value: &Value) -> Option<String> {
        let text = self.text.as_bytes();
        let key = key.as_bytes();

        // Find the byte range to replace: the old value, or an empty range at the sorted insertion
        // point.
        let mut from = 1;
        let mut to = 1;
        for (name, range) in crate::raw_json::members(text) {
            if name.contains(&b'\\') {
                return None;
            }
            if name > key {
                break;
            }

            (from, to) =
                if name == key { (range.start, range.end) } else { (range.end, range.end) };
        }

        let mut out = Vec::with_capacity(text.len() + TYPICAL_OBJECT_BYTES);
        out.extend_from_slice(&text[..from]);

        if from == to {
            out.extend_from_slice(if from > 1 { b",\"" } else { b"\"" });
            out.extend_from_slice(key);
            out.extend_from_slice(b"\":");
        }

        value.write_to(&mut out);
        let needs_trailing_comma = from == 1 && text.get(1) != Some(&b'}');
        out.extend_from_slice(if needs_trailing_comma { b"," } else { b"" });
        out.extend_from_slice(&text[to..]);

        String::from_utf8(out).ok()
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Null, Self::Null) => true,
            (Self::Bool(a), Self::Bool(b)) => a == b,
            (Self::Int(a), Self::Int(b)) => a == b,
            (Self::Float(a), Self::Float(b)) => a == b,
            (Self::Str(a), Self::Str(b)) => a == b,
            (Self::Array(a), Self::Array(b)) => a == b,
            (Self::Object(a), Self::Object(b)) => a == b,
            (Self::Raw(a), Self::Raw(b)) => Arc::ptr_eq(a, b) || a.text == b.text,
            (Self::Raw(raw), tree @ Self::Object(_)) | (tree @ Self::Object(_), Self::Raw(raw)) => {
                raw.tree() == tree
            }
            _ => false,
        }
    }
}

static NULL: Value = Value::Null;

/// The initial serialization buffer size, which fits most objects.
const TYPICAL_OBJECT_BYTES: usize = 4096;

impl Value {
    /// Creates an empty object.
    pub const fn object() -> Self {
        Self::Object(Map::new())
    }

    /// Wraps the canonical JSON of an object. `parse` runs when its fields are first read.
    pub(crate) fn from_raw_json(text: Box<str>, parse: fn(&str) -> Self) -> Self {
        Self::Raw(Arc::new(RawJson { text, parse, tree: OnceLock::new() }))
    }

    /// Returns the raw JSON of an object that has not been modified since it was read.
    pub fn as_raw_json(&self) -> Option<&str> {
        match self {
            Self::Raw(raw) => Some(&raw.text),
            _ => None,
        }
    }

    /// Returns the parsed tree of a raw JSON object. Any other value is returned as it is.
    pub fn parsed(&self) -> &Self {
        match self {
            Self::Raw(raw) => raw.tree(),
            _ => self,
        }
    }

    /// Replaces a raw JSON object by its parsed tree, and returns it for modification.
    pub fn parsed_mut(&mut self) -> &mut Self {
        if let Self::Raw(raw) = self {
            raw.tree();
            let owned = Arc::get_mut(raw).and_then(|owned| owned.tree.take());
            *self = owned.unwrap_or_else(|| raw.tree().clone());
        }

        self
    }

    /// Returns whether the value is `null`.
    pub fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    /// Returns the string, if the value is one.
    pub fn as_str(&self) -> Option<&str> {
        match self {
            Self::Str(s) => Some(s),
            _ => None,
        }
    }

    /// Returns the integer, if the value is one.
    pub fn as_int(&self) -> Option<i64> {
        match self {
            Self::Int(i) => Some(*i),
            _ => None,
        }
    }

    /// Returns any number as a float.
    pub fn as_float(&self) -> Option<f64> {
        match self {
            Self::Int(i) => Some(*i as f64),
            Self::Float(f) => Some(*f),
            _ => None,
        }
    }

    /// Returns the boolean, if the value is one.
    pub fn as_bool(&self) -> Option<bool> {
        match self {
            Self::Bool(b) => Some(*b),
            _ => None,
        }
    }

    /// Returns the array, if the value is one.
    pub fn as_array(&self) -> Option<&[Value]> {
        match self {
            Self::Array(a) => Some(a),
            _ => None,
        }
    }

    /// Returns the array for modification, if the value is one.
    pub fn as_array_mut(&mut self) -> Option<&mut Vec<Value>> {
        match self {
            Self::Array(a) => Some(a),
            _ => None,
        }
    }

    /// Returns the object, if the value is one.
    pub fn as_object(&self) -> Option<&Map> {
        match self.parsed() {
            Self::Object(m) => Some(m),
            _ => None,
        }
    }

    /// Returns the object for modification, if the value is one.
    pub fn as_object_mut(&mut self) -> Option<&mut Map> {
        match self.parsed_mut() {
            Self::Object(m) => Some(m),
            _ => None,
        }
    }

    /// Returns the items of an array, or an empty slice for any other value.
    pub fn items(&self) -> &[Value] {
        self.as_array().unwrap_or(&[])
    }

    /// Returns the items of an array for modification, or an empty slice for any other value.
    pub fn items_mut(&mut self) -> &mut [Value] {
        match self {
            Self::Array(a) => a,
            _ => &mut [],
        }
    }

    /// Iterates over the members of an object. Empty for any other value.
    pub fn members(&self) -> impl DoubleEndedIterator<Item = (&str, &Value)> {
        self.as_object().into_iter().flat_map(Map::iter)
    }

    /// Returns the string, or `""` for any other value.
    pub fn text(&self) -> &str {
        self.as_str().unwrap_or("")
    }

    /// Returns the member `key` of an object.
    pub fn get(&self, key: &str) -> Option<&Value> {
        self.as_object().and_then(|m| m.get(key))
    }

    /// Returns the member `key` of an object for modification.
    pub fn get_mut(&mut self, key: &str) -> Option<&mut Value> {
        self.as_object_mut().and_then(|m| m.get_mut(key))
    }

    /// Returns whether the member `key` is present and not `null`.
    pub fn has(&self, key: &str) -> bool {
        self.get(key).is_some_and(|v| !v.is_null())
    }

    /// Returns the value at a path of member names.
    pub fn at(&self, path: &[&str]) -> Option<&Value> {
        path.iter().try_fold(self, |v, key| v.get(key))
    }

    /// Returns the value at a path of member names for modification.
    pub fn at_mut(&mut self, path: &[&str]) -> Option<&mut Value> {
        path.iter().try_fold(self, |v, key| v.get_mut(key))
    }

    /// Returns the string at a path. Raw JSON is scanned instead of parsed where possible.
    pub fn str_at(&self, path: &[&str]) -> Option<&str> {
        let mut current = self;
        for (i, key) in path.iter().enumerate() {
            if let Self::Raw(raw) = current
                && let Some(scanned) = raw.scan_string(&path[i..])
            {
                return scanned;
            }

            current = current.get(key)?;
        }

        current.as_str()
    }

    /// Returns the integer at a path.
    pub fn int_at(&self, path: &[&str]) -> Option<i64> {
        self.at(path).and_then(Value::as_int)
    }

    /// Returns the boolean at a path.
    pub fn bool_at(&self, path: &[&str]) -> Option<bool> {
        self.at(path).and_then(Value::as_bool)
    }

    /// Sets the value at a path. Missing or non-object parents are replaced by objects.
    pub fn set_at(&mut self, path: &[&str], value: impl Into<Value>) {
        let mut current = self;
        for key in path {
            current = current.make_object().entry(key);
        }
        *current = value.into();
    }

    /// Removes and returns the value at a path.
    pub fn remove_at(&mut self, path: &[&str]) -> Option<Value> {
        let (last, parents) = path.split_last()?;
        self.at_mut(parents)?.as_object_mut()?.remove(last)
    }

    /// Replaces a non-object by an empty object, and returns the object's map.
    pub fn make_object(&mut self) -> &mut Map {
        if !matches!(self.parsed_mut(), Self::Object(_)) {
            *self = Self::object();
        }

        match self {
            Self::Object(m) => m,
            _ => unreachable!("the value was just replaced by an object"),
        }
    }

    /// Replaces `null` by an empty object, and returns the value if it is now an object.
    pub fn make_object_if_null(&mut self) -> Option<&mut Value> {
        if self.is_null() {
            *self = Self::object();
        }
        matches!(self.parsed_mut(), Self::Object(_)).then_some(self)
    }

    /// Replaces a non-object by an empty object, and returns `self`.
    pub fn make_object_in_place(&mut self) -> &mut Value {
        self.make_object();
        self
    }

    /// Sets member `key` if it is absent or `null`.
    pub fn default_to(&mut self, key: &str, value: impl Into<Value>) {
        if !self.has(key) {
            self.make_object().insert(key, value);
        }
    }

    /// Sets member `key`.
    pub fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.make_object().insert(key, value);
    }

    /// Like [`Value::set`], but splices the member into raw JSON without parsing the object.
    ///
    /// `key` must not need escaping.
    pub fn set_without_parsing(&mut self, key: &str, value: impl Into<Value>) {
        let value = value.into();
        if let Self::Raw(raw) = self
            && let Some(text) = raw.with_member(key, &value)
        {
            *self = Self::from_raw_json(text.into(), raw.parse);
        } else {
            self.set(key, value);
        }
    }

    /// Removes and returns the member `key`.
    pub fn remove(&mut self, key: &str) -> Option<Value> {
        self.as_object_mut().and_then(|m| m.remove(key))
    }

    /// Returns whether Go's `omitempty` would drop the value: null, false, zero, or an empty
    /// string, list or map.
    pub fn is_empty(&self) -> bool {
        match self {
            Self::Null => true,
            Self::Bool(b) => !b,
            Self::Int(i) => *i == 0,
            Self::Float(f) => *f == 0.0,
            Self::Str(s) => s.is_empty(),
            Self::Array(a) => a.is_empty(),
            Self::Object(m) => m.is_empty(),
            Self::Raw(raw) => &*raw.text == "{}",
        }
    }

    /// Serializes to canonical JSON: sorted keys, no whitespace, and Go's escapes and float format.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(TYPICAL_OBJECT_BYTES);
        self.write_to(&mut out);
        out
    }

    /// Appends the canonical JSON to `out`.
    pub fn write_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::Null => out.extend_from_slice(b"null"),
            Self::Bool(true) => out.extend_from_slice(b"true"),
            Self::Bool(false) => out.extend_from_slice(b"false"),
            Self::Int(i) => write_int(*i, out),
            Self::Float(f) => out.extend_from_slice(format_float(*f).as_bytes()),
            Self::Str(s) => write_string(s, out),
            Self::Array(items) => {
                out.push(b'[');
                for (i, item) in items.iter().enumerate() {
                    if i > 0 {
                        out.push(b',');
                    }
                    item.write_to(out);
                }

                out.push(b']');
            }
            Self::Object(map) => {
                out.push(b'{');
                for (i, (key, value)) in map.iter().enumerate() {
                    if i > 0 {
                        out.push(b',');
                    }

                    write_string(key, out);
                    out.push(b':');
                    value.write_to(out);
                }

                out.push(b'}');
            }
            Self::Raw(raw) => out.extend_from_slice(raw.text.as_bytes()),
        }
    }
}

/// Writes an integer in decimal.
fn write_int(i: i64, out: &mut Vec<u8>) {
    let mut buf = [0_u8; 20];
    let mut pos = buf.len();
    let mut rest = i.unsigned_abs();

    loop {
        pos -= 1;
        buf[pos] = b'0' + (rest % 10) as u8;
        rest /= 10;

        if rest == 0 {
            break;
        }
    }

    if i < 0 {
        out.push(b'-');
    }

    out.extend_from_slice(&buf[pos..]);
}

/// Formats a float as Go's `encoding/json` does, except that negative zero becomes `0`, since `-0`
/// would parse back as that integer.
pub fn format_float(f: f64) -> String {
    let abs = f.abs();
    if abs == 0.0 {
        return "0".to_owned();
    }

    if !(1e-6..1e21).contains(&abs) {
        let s = format!("{f:e}");
        return match s.split_once('e') {
            Some((m, e)) if !e.starts_with('-') => format!("{m}e+{e}"),
            _ => s,
        };
    }

    format!("{f}")
}

/// Formats a float like Go's `%v`, which switches to an exponent sooner than JSON does: `1e+06`.
pub(crate) fn format_float_like_go(number: f64) -> String {
    if number == 0.0 || (1e-4..1e6).contains(&number.abs()) {
        return number.to_string();
    }

    let scientific = format!("{number:e}");
    let (digits, exponent) = scientific.split_once('e').unwrap_or_default();
    format!("{digits}e{:+03}", exponent.parse::<i32>().unwrap_or(0))
}

/// Writes a quoted JSON string with Go's escapes, including those for HTML.
pub fn write_string(s: &str, out: &mut Vec<u8>) {
    out.push(b'"');
    if s.bytes().any(|b| NEEDS_ESCAPE[usize::from(b)]) {
        write_escaped(s, out);
    } else {
        out.extend_from_slice(s.as_bytes());
    }

    out.push(b'"');
}

/// Bytes that need escaping, plus 0xE2, which starts U+2028 and U+2029.
const NEEDS_ESCAPE: [bool; 256] = {
    let mut special = [false; 256];
    let mut b = 0;
    while b < 256 {
        special[b] = b < 0x20 || matches!(b as u8, b'"' | b'\\' | b'<' | b'>' | b'&' | 0xE2);
        b += 1;
    }

    special
};

fn write_escaped(s: &str, out: &mut Vec<u8>) {
    const HEX: &[u8; 16] = b"0123456789abcdef";
    let bytes = s.as_bytes();
    let mut start = 0;

    for (i, &b) in bytes.iter().enumerate() {
        let is_line_separator = b == 0xE2
            && bytes.get(i + 1) == Some(&0x80)
            && matches!(bytes.get(i + 2), Some(0xA8 | 0xA9));

        if b >= 0x20 && !matches!(b, b'"' | b'\\' | b'<' | b'>' | b'&') && !is_line_separator {
            continue;
        }
        if start < i {
            out.extend_from_slice(&bytes[start..i]);
        }

        start = i + 1;
        match b {
            b'"' => out.extend_from_slice(b"\\\""),
            b'\\' => out.extend_from_slice(b"\\\\"),
            b'\n' => out.extend_from_slice(b"\\n"),
            b'\r' => out.extend_from_slice(b"\\r"),
            b'\t' => out.extend_from_slice(b"\\t"),
            0x08 => out.extend_from_slice(b"\\b"),
            0x0C => out.extend_from_slice(b"\\f"),
            0xE2 => {
                out.extend_from_slice(if bytes[i + 2] == 0xA8 { b"\\u2028" } else { b"\\u2029" });
                start = i + 3;
            }
            _ => {
                out.extend_from_slice(b"\\u00");
                out.push(HEX[usize::from(b >> 4)]);
                out.push(HEX[usize::from(b & 15)]);
            }
        }
    }

    out.extend_from_slice(&bytes[start..]);
}

impl Index<&str> for Value {
    type Output = Value;

    /// The member named `key`, or `null`.
    fn index(&self, key: &str) -> &Value {
        self.get(key).unwrap_or(&NULL)
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.to_bytes()))
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => s.serialize_unit(),
            Self::Bool(b) => s.serialize_bool(*b),
            Self::Int(i) => s.serialize_i64(*i),
            Self::Float(f) => s.serialize_f64(*f),
            Self::Str(v) => s.serialize_str(v),
            Self::Array(items) => {
                let mut seq = s.serialize_seq(Some(items.len()))?;
                for item in items {
                    seq.serialize_element(item)?;
                }
                seq.end()
            }
            Self::Object(map) => {
                let mut out = s.serialize_map(Some(map.len()))?;
                for (k, v) in map.iter() {
                    out.serialize_entry(k, v)?;
                }
                out.end()
            }
            Self::Raw(raw) => raw.tree().serialize(s),
        }
    }
}

impl From<serde_json::Value> for Value {
    fn from(v: serde_json::Value) -> Self {
        match v {
            serde_json::Value::Null => Self::Null,
            serde_json::Value::Bool(b) => Self::Bool(b),
            serde_json::Value::Number(n) => match n.as_i64() {
                Some(i) => Self::Int(i),
                None => Self::Float(n.as_f64().unwrap_or(0.0)),
            },
            serde_json::Value::String(s) => Self::Str(s.into()),
            serde_json::Value::Array(a) => Self::Array(a.into_iter().map(Self::from).collect()),
            serde_json::Value::Object(m) => Self::Object(m.into_iter().collect()),
        }
    }
}

impl From<&Value> for serde_json::Value {
    fn from(v: &Value) -> Self {
        match v {
            Value::Null => Self::Null,
            Value::Bool(b) => Self::Bool(*b),
            Value::Int(i) => Self::from(*i),
            Value::Float(f) => Self::from(*f),
            Value::Str(s) => Self::from(s.as_str()),
            Value::Array(a) => Self::Array(a.iter().map(Self::from).collect()),
            Value::Object(m) => {
                Self::Object(m.iter().map(|(k, v)| (k.to_owned(), Self::from(v))).collect())
            }
            Value::Raw(raw) => Self::from(raw.tree()),
        }
    }
}

macro_rules! from {
    ($($t:ty => |$v:ident| $e:expr;)*) => {$(
        impl From<$t> for Value {
            fn from($v: $t) -> Self { $e }
        }
    )*};
}

from! {
    bool => |v| Self::Bool(v);
    i64 => |v| Self::Int(v);
    i32 => |v| Self::Int(v.into());
    u32 => |v| Self::Int(v.into());
    u16 => |v| Self::Int(v.into());
    f64 => |v| Self::Float(v);
    &str => |v| Self::Str(v.into());
    String => |v| Self::Str(v.into());
    &String => |v| Self::Str(v.as_str().into());
    CompactString => |v| Self::Str(v);
    Map => |v| Self::Object(v);
    Vec<Value> => |v| Self::Array(v);
    Vec<String> => |v| Self::Array(v.into_iter().map(Self::from).collect());
    &[&str] => |v| Self::Array(v.iter().map(|s| Self::from(*s)).collect());
}

/// Builds a [`Value`] from JSON-like syntax; for tests, statuses and other cold paths.
#[macro_export]
macro_rules! json {
    ($($tokens:tt)+) => {
        $crate::value::Value::from($crate::value::serde_json_for_macro::json!($($tokens)+))
    };
}

#[doc(hidden)]
pub use serde_json as serde_json_for_macro;

/// A proptest strategy for arbitrary values.
#[cfg(test)]
pub(crate) fn arbitrary() -> impl proptest::strategy::Strategy<Value = Value> {
    use proptest::prelude::*;
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::Bool),
        any::<i64>().prop_map(Value::Int),
        (-1.0e9..1.0e9_f64)
            .prop_filter("whole floats read back as integers", |f| f.fract() != 0.0)
            .prop_map(Value::Float),
        ".{0,8}".prop_map(Value::from),
    ];

    leaf.prop_recursive(4, 32, 4, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::Array),
            prop::collection::vec(("[a-d]{1,2}", inner), 0..4)
                .prop_map(|m| Value::Object(m.into_iter().collect())),
        ]
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canonical_bytes_sort_and_escape() {
        let v = json!({"b": [1, 2.5, "<&>\n\u{2028}"], "a": null});
        let text = String::from_utf8(v.to_bytes()).unwrap();
        assert_eq!(text, r#"{"a":null,"b":[1,2.5,"\u003c\u0026\u003e\n\u2028"]}"#);
    }

    #[test]
    fn floats_format_like_go() {
        for (f, want) in [
            (1e21, "1e+21"),
            (0.1, "0.1"),
            (1e-7, "1e-7"),
            (100.0, "100"),
            (-2.5, "-2.5"),
            (-0.0, "0"),
        ] {
            assert_eq!(format_float(f), want);
        }
    }

    proptest::proptest! {
        #[test]
        fn set_without_parsing_matches_set(
            names in proptest::collection::btree_map("[a-d\"]{1,2}", "\\PC{0,3}", 0..5),
            key in "[a-d]{1,2}",
        ) {
            let mut tree = Value::object();
            names.iter().for_each(|(name, value)| tree.set(name, value.as_str()));
            let mut text = crate::codec::json::parse_lazily(tree.to_string());
            text.set_without_parsing(&key, 7_i64);
            tree.set(&key, 7_i64);
            proptest::prop_assert_eq!(text.to_string(), tree.to_string());
            proptest::prop_assert!(text.as_raw_json().is_some() || names.keys().any(|n| n.contains('"')));
        }
    }

    #[test]
    fn raw_json_is_parsed_only_on_demand() {
        let tree = json!({"a": {"b": "x", "c": "\n", "n": 1}, "l": [1]});
        let mut v = crate::codec::json::parse_lazily(tree.to_string());
        let Value::Raw(text) = v.clone() else { panic!("expected raw JSON") };

        for (path, want) in [(&["a", "b"][..], Some("x")), (&["a", "z"], None), (&["z"], None)] {
            assert_eq!(v.str_at(path), want);
        }

        assert_eq!((v.is_empty(), v.clone() == v, v == Value::Null), (false, true, false));
        assert!(text.tree.get().is_none());
        assert_eq!(
            crate::codec::json::parse_lazily(json!({"<": "x"}).to_string()).str_at(&["<"]),
            Some("x")
        );
        assert_eq!((v.str_at(&["a", "c"]), v.str_at(&["a", "n"])), (Some("\n"), None));
        assert!(text.tree.get().is_some());
        assert_eq!((&v, &v["a"]), (&tree, &tree["a"]));
        v.set("l", true);
        assert_eq!((v["l"].clone(), text.tree()), (Value::Bool(true), &tree));
        assert!(v.as_raw_json().is_none());
    }

    #[test]
    fn integers_print_in_full() {
        for i in [0, -1, 42, i64::MAX, i64::MIN] {
            assert_eq!(Value::Int(i).to_bytes(), i.to_string().into_bytes());
        }
    }

    #[test]
    fn set_at_creates_parent_objects() {
        let mut v = Value::Null;
        v.set_at(&["metadata", "labels", "a.b/c"], "x");
        assert_eq!(v.str_at(&["metadata", "labels", "a.b/c"]), Some("x"));
        assert_eq!(v["metadata"]["none"], Value::Null);
        assert!(v.remove_at(&["metadata", "labels", "a.b/c"]).is_some());
    }
}

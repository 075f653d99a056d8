//! Runtime values. They are immutable, and cloning one takes constant time.

pub(crate) mod authorizer;
mod compare;
mod json;
pub(crate) mod quantity;
pub(crate) mod text;
pub(crate) mod timestamp;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use apimachinery::url::Url;
use collect_btree::CollectBTree as _;
use ipnet::IpNet;
use semver::Version;

use crate::error::Result;
use crate::escaping::unescape_field_name;
use crate::meter::VALUE_BYTES;
use crate::type_system::Type;
use authorizer::{Authorizer, AuthzDecision};
pub(crate) use compare::MapKey;
use quantity::Quantity;
use timestamp::Timestamp;

/// A CEL value. Corresponds to `ref.Val` in cel-go.
#[derive(Clone, Debug)]
pub enum Val {
    /// `null`.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A signed integer.
    Int(i64),
    /// An unsigned integer, such as `1u`.
    Uint(u64),
    /// A floating-point number.
    Double(f64),
    /// A Unicode string.
    String(Arc<str>),
    /// A byte string, such as `b'\xff'`.
    Bytes(Arc<[u8]>),
    /// A list.
    List(Arc<ListValue>),
    /// A map or an object.
    Map(Arc<MapValue>),
    /// A value that may be absent, as `a.?b` produces.
    Optional(Option<Arc<Val>>),
    /// A point in time.
    Timestamp(Timestamp),
    /// A duration in nanoseconds.
    Duration(i64),
    /// The name of a type, as `type()` returns.
    Type(Arc<str>),
    /// A resource quantity.
    Quantity(Arc<Quantity>),
    /// A semantic version.
    Semver(Arc<Version>),
    /// An IP address.
    Ip(IpAddr),
    /// An IP address with a prefix length. The host bits need not be zero.
    Cidr(IpNet),
    /// A URL.
    Url(Arc<Url>),
    /// A named string format, such as `dns1123Label`.
    Format(&'static NamedFormat),
    /// The `authorizer` variable of admission policies, or a check that is being built from it.
    Authorizer(Arc<Authorizer>),
    /// An authorization decision.
    Decision(Arc<AuthzDecision>),
}

/// A string format of the `format` library.
#[derive(Debug)]
pub struct NamedFormat {
    pub(crate) name: &'static str,
    /// The length of an equivalent regular expression, which determines the cost of `validate`.
    pub(crate) regex_length: u64,
    /// Returns the reasons why a string does not have the format.
    pub(crate) validate: fn(&str) -> Vec<String>,
}

/// The size of a value with all that it contains. Values share their parts, so this can be
/// exponentially larger than the memory in use.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Extent {
    pub(crate) bytes: usize,
    pub(crate) depth: usize,
}

impl Extent {
    fn containing<'a>(parts: impl IntoIterator<Item = &'a Val>) -> Self {
        let empty = Self { bytes: VALUE_BYTES, depth: 1 };
        parts.into_iter().map(Val::extent).fold(empty, |total, part| Self {
            bytes: total.bytes.saturating_add(part.bytes),
            depth: total.depth.max(part.depth + 1),
        })
    }
}

/// The `x-kubernetes-list-type` of a list, which changes the meaning of `==` and `+`.
#[derive(Clone, Debug)]
pub(crate) enum ListKind {
    Atomic,
    Set,
    /// Items are identified by these fields.
    Map(Arc<[Val]>),
}

/// The items of a list.
#[derive(Debug)]
pub struct ListValue {
    items: Vec<Val>,
    pub(crate) kind: ListKind,
    extent: Extent,
}

impl std::ops::Deref for ListValue {
    type Target = [Val];

    fn deref(&self) -> &[Val] {
        &self.items
    }
}

/// How a map looks up its keys.
#[derive(Debug)]
pub(crate) enum MapKind {
    Plain,
    /// A missing key yields this value.
    WithDefault(Val),
    /// An object of a schema. Expressions use escaped field names. `hidden` is a map of the fields
    /// that expressions cannot read, but that count for equality.
    Properties {
        hidden: Option<Val>,
    },
    /// An object literal with this type name.
    Object(Arc<str>),
}

/// The entries of a map, or the fields of an object.
#[derive(Debug)]
pub struct MapValue {
    entries: BTreeMap<MapKey, Val>,
    kind: MapKind,
    extent: Extent,
}

impl MapValue {
    /// Looks up a key. Numbers of different types are the same key if they are equal.
    pub fn get(&self, key: &Val) -> Option<&Val> {
        let key = match (&self.kind, key) {
            (MapKind::Properties { .. }, Val::String(name)) if name.contains("__") => {
                Val::text(&unescape_field_name(name))
            }
            _ => key.clone(),
        };

        let value = self.entries.get(&MapKey::new(key).ok()?);
        match &self.kind {
            MapKind::WithDefault(default) => value.or(Some(default)),
            _ => value,
        }
    }

    /// Iterates over keys and values, in the order of the keys.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&Val, &Val)> {
        self.entries.iter().map(|(key, value)| (key.value(), value))
    }

    /// Returns the type name if this is an object literal, such as `Object.spec`.
    pub fn object_type_name(&self) -> Option<&str> {
        match &self.kind {
            MapKind::Object(name) => Some(name),
            _ => None,
        }
    }

    /// Implements `in`, for which a default value does not count.
    pub(crate) fn contains_key(&self, key: &Val) -> bool {
        match self.kind {
            MapKind::WithDefault(_) => {
                MapKey::new(key.clone()).is_ok_and(|key| self.entries.contains_key(&key))
            }
            _ => self.get(key).is_some(),
        }
    }

    fn hidden_fields(&self) -> Option<&Val> {
        match &self.kind {
            MapKind::Properties { hidden } => hidden.as_ref(),
            _ => None,
        }
    }
}

impl Val {
    /// Creates a string.
    pub fn text(text: &str) -> Self {
        Self::String(text.into())
    }

    /// Creates a list.
    pub fn list(items: impl IntoIterator<Item = Self>) -> Self {
        Self::list_of_kind(items.into_iter().collect(), ListKind::Atomic)
    }

    /// Creates a map with string keys.
    pub fn map<K: AsRef<str>>(entries: impl IntoIterator<Item = (K, Self)>) -> Self {
        Self::string_map(entries, MapKind::Plain)
    }

    /// Creates a map with string keys, in which a missing key yields an empty map.
    pub fn map_with_empty_default(entries: impl IntoIterator<Item = (String, Self)>) -> Self {
        Self::string_map(entries, MapKind::WithDefault(Self::map::<&str>([])))
    }

    /// Creates an optional value.
    pub fn optional(value: Option<Self>) -> Self {
        Self::Optional(value.map(Arc::new))
    }

    /// Parses a semantic version. Returns `None` if it is invalid.
    pub fn parse_version(text: &str) -> Option<Self> {
        Version::parse(text).ok().map(|version| Self::Semver(version.into()))
    }

    /// Parses a resource quantity. Returns `None` if it is invalid.
    pub fn parse_quantity(text: &str) -> Option<Self> {
        Quantity::parse(text).ok().map(|quantity| Self::Quantity(quantity.into()))
    }

    pub(crate) fn list_of_kind(items: Vec<Self>, kind: ListKind) -> Self {
        Self::List(Arc::new(ListValue { extent: Extent::containing(&items), items, kind }))
    }

    pub(crate) fn map_of_kind(entries: BTreeMap<MapKey, Self>, kind: MapKind) -> Self {
        let extent = Extent::containing(entries.keys().map(MapKey::value).chain(entries.values()));
        Self::Map(Arc::new(MapValue { entries, kind, extent }))
    }

    /// Creates a map whose keys are `items`.
    pub(crate) fn set_of(items: &[Self]) -> Result<Self> {
        let entries = items.iter().map(|item| Ok((MapKey::new(item.clone())?, Self::Null)));
        Ok(Self::map_of_kind(entries.collect::<Result<_>>()?, MapKind::Plain))
    }

    pub(crate) fn string_map<K: AsRef<str>>(
        entries: impl IntoIterator<Item = (K, Self)>,
        kind: MapKind,
    ) -> Self {
        let entries = entries.into_iter().map(|(key, value)| (MapKey::from(key.as_ref()), value));
        Self::map_of_kind(entries.collect_map(), kind)
    }

    /// Returns the name of the value's type, as `type()` and error messages show it.
    pub fn type_name(&self) -> &str {
        let ty: &Type = match self {
            Self::List(_) => return "list",
            Self::Map(map) => return map.object_type_name().unwrap_or("map"),
            Self::Optional(_) => return "optional_type",
            Self::Type(_) => return "type",
            Self::Null => &Type::Null,
            Self::Bool(_) => &Type::Bool,
            Self::Int(_) => &Type::Int,
            Self::Uint(_) => &Type::Uint,
            Self::Double(_) => &Type::Double,
            Self::String(_) => &Type::String,
            Self::Bytes(_) => &Type::Bytes,
            Self::Timestamp(_) => &Type::Timestamp,
            Self::Duration(_) => &Type::Duration,
            Self::Quantity(_) => &Type::QUANTITY,
            Self::Semver(_) => &Type::SEMVER,
            Self::Ip(_) => &Type::IP,
            Self::Cidr(_) => &Type::CIDR,
            Self::Url(_) => &Type::URL,
            Self::Format(_) => &Type::NAMED_FORMAT,
            Self::Authorizer(authorizer) => &authorizer.stage,
            Self::Decision(_) => &Type::DECISION,
        };
        ty.runtime_name()
    }

    /// Returns the number of code points, bytes, items or entries. `None` for other types.
    pub(crate) fn size(&self) -> Option<usize> {
        match self {
            Self::String(text) => Some(text.chars().count()),
            Self::Bytes(bytes) => Some(bytes.len()),
            Self::List(list) => Some(list.len()),
            Self::Map(map) => {
                Some(map.entries.len() + map.hidden_fields().and_then(Self::size).unwrap_or(0))
            }
            _ => None,
        }
    }

    /// Returns the approximate size of a scalar's contents in bytes. It is 0 for lists and maps.
    pub(crate) fn scalar_bytes(&self) -> usize {
        match self {
            Self::String(text) | Self::Type(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
            Self::Semver(version) => version.pre.len(),
            Self::Optional(Some(value)) => value.scalar_bytes(),
            _ => 0,
        }
    }

    /// Returns the approximate size of the value with all that it contains, in constant time.
    pub fn total_bytes(&self) -> usize {
        self.extent().bytes
    }

    pub(crate) fn extent(&self) -> Extent {
        match self {
            Self::List(list) => list.extent,
            Self::Map(map) => map.extent,
            Self::Optional(Some(value)) => {
                let inner = value.extent();
                Extent { depth: inner.depth + 1, ..inner }
            }
            _ => Extent { bytes: VALUE_BYTES + self.scalar_bytes(), depth: 0 },
        }
    }

    /// Returns the value of an `int` or a `uint`.
    pub(crate) fn as_integer(&self) -> Option<i128> {
        match *self {
            Self::Int(n) => Some(n.into()),
            Self::Uint(n) => Some(n.into()),
            _ => None,
        }
    }

    /// Returns the nearest double to any number.
    pub(crate) fn as_double(&self) -> Option<f64> {
        match *self {
            Self::Double(n) => Some(n),
            _ => self.as_integer().map(|n| n as f64),
        }
    }
}

impl From<bool> for Val {
    fn from(value: bool) -> Self {
        Self::Bool(value)
    }
}

impl From<String> for Val {
    fn from(text: String) -> Self {
        Self::String(text.into())
    }
}

impl From<usize> for Val {
    fn from(count: usize) -> Self {
        Self::Int(i64::try_from(count).unwrap_or(i64::MAX))
    }
}

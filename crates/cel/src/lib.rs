//! The Common Expression Language (CEL), as used by CRD validation rules, admission policies and
//! DRA device selectors.
//!
//! Implements <https://github.com/google/cel-spec> with the Kubernetes libraries described at
//! <https://kubernetes.io/docs/reference/using-api/cel/>.
//!
//! `Program::compile` parses an expression and checks its variable and function names,
//! `Program::type_of` type-checks it, and `Program::run` evaluates it. Compile once and evaluate
//! many times.
//!
//! ```
//! use cel::{Program, Val};
//! let program = Program::compile("size >= 2 && name.startsWith('a')", &["size", "name"]).unwrap();
//! assert_eq!(program.run(&[("size", Val::Int(3)), ("name", Val::text("abc"))]), Ok(Val::Bool(true)));
//! ```

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ipnet::IpNet;
use jiff::{SignedDuration, Timestamp};
use semver::Version;

use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

mod analysis;
mod ast;
mod checker;
mod cost;
pub mod escaping;
mod eval;
mod functions;
mod lexer;
pub mod library;
mod parser;
pub mod re2;

pub use checker::Type;
pub use library::authz::{AuthorizeFn, Authorizer, AuthzCheck, AuthzDecision};
pub use library::parse_cidr;

/// A CEL runtime value. Corresponds to `ref.Val` in cel-go.
#[derive(Clone, Debug)]
pub enum Val {
    /// `null`.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// An integer.
    Int(i64),
    /// An unsigned integer, `1u`.
    Uint(u64),
    /// A double-precision floating-point number.
    Double(f64),
    /// A string.
    String(Arc<str>),
    /// Bytes, `b'…'`.
    Bytes(Arc<[u8]>),
    /// A list.
    List(ListValue),
    /// A map or an object.
    Map(Arc<MapValue>),
    /// An optional value, as produced by `a.?b`.
    Optional(Option<Arc<Val>>),
    /// A Kubernetes resource quantity.
    Quantity(Quantity),
    /// A semantic version.
    Version(Arc<Version>),
    /// A timestamp.
    Timestamp(Timestamp),
    /// A duration.
    Duration(SignedDuration),
    /// An IP address.
    Ip(IpAddr),
    /// A CIDR: the address and the prefix length.
    Cidr(IpNet),
    /// A URL.
    Url(Arc<library::Url>),
    /// A named string format, such as `dns1123Label`.
    Format(&'static str),
    /// A type, as returned by `type()`.
    Type(&'static str),
    /// The `authorizer` variable of admission policies, or a check being built from it.
    Authorizer(Arc<Authorizer>),
    /// An authorization decision.
    Decision(Arc<AuthzDecision>),
}

/// The items of a list.
#[derive(Clone, Debug)]
pub struct ListValue {
    items: Arc<[Val]>,
    /// Whether the list has set semantics: items are unique, and equality ignores their order.
    pub unordered: bool,
}

impl std::ops::Deref for ListValue {
    type Target = [Val];

    fn deref(&self) -> &[Val] {
        &self.items
    }
}

impl FromIterator<Val> for ListValue {
    fn from_iter<I: IntoIterator<Item = Val>>(items: I) -> Self {
        Self { items: items.into_iter().collect(), unordered: false }
    }
}

impl From<Vec<Val>> for ListValue {
    fn from(items: Vec<Val>) -> Self {
        Self { items: items.into(), unordered: false }
    }
}

/// The entries of a map.
#[derive(Clone, Debug, Default)]
pub struct MapValue {
    entries: BTreeMap<MapKey, Val>,
    /// Whether a missing key yields an empty map instead of an error.
    default_to_empty: bool,
}

/// A map key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MapKey {
    /// `true` or `false`.
    Bool(bool),
    /// A signed or unsigned integer.
    Int(i128),
    /// A string.
    String(Arc<str>),
}

/// A compilation or evaluation error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(pub String);

type Result<T> = std::result::Result<T, Error>;

fn fail<T>(message: impl Into<String>) -> Result<T> {
    Err(Error(message.into()))
}

/// A compiled expression.
#[derive(Debug)]
pub struct Program(ast::Expr);

/// A shared compilation result from the program cache.
pub type CachedProgram = Arc<Result<Program>>;

/// Maximum number of nodes plus bytes in a value converted to JSON. Exceeds the largest storable
/// object.
const MAX_JSON_SIZE: usize = 2 << 20;

/// Capacity of the program cache. The cache is cleared when it is full.
const PROGRAM_CACHE_CAPACITY: usize = 4096;
static PROGRAM_CACHE: LazyLock<Mutex<HashMap<String, CachedProgram>>> =
    LazyLock::new(Mutex::default);

/// Returns whether `name` is a CEL keyword or reserved word.
pub fn is_reserved_word(name: &str) -> bool {
    ["true", "false", "null", "in"].contains(&name) || parser::RESERVED.contains(&name)
}

/// Compiles an expression that may use `variables`, or returns the cached result.
pub fn compile_cached(source: &str, variables: &'static [&'static str]) -> CachedProgram {
    let key = format!("{} {source}", variables.join(","));
    let mut programs = PROGRAM_CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(cached) = programs.get(&key) {
        return cached.clone();
    }
    if programs.len() >= PROGRAM_CACHE_CAPACITY {
        programs.clear();
    }

    let compiled: CachedProgram = Arc::new(Program::compile(source, variables));
    programs.insert(key, compiled.clone());
    compiled
}

impl Program {
    /// Compiles an expression that may use `variables`.
    ///
    /// # Errors
    ///
    /// Fails on a syntax error, or on an undeclared variable or function.
    pub fn compile(source: &str, variables: &[&str]) -> Result<Self> {
        parser::parse(source, variables).map(Self)
    }

    /// Evaluates the expression with the given variable bindings.
    ///
    /// # Errors
    ///
    /// Fails if no overload matches, a key is missing, or the cost limit is exceeded.
    pub fn run(&self, variables: &[(&str, Val)]) -> Result<Val> {
        eval::evaluate(&self.0, variables)
    }
}

impl Val {
    /// Creates a string value.
    #[must_use]
    pub fn text(text: &str) -> Self {
        Self::String(text.into())
    }

    /// Converts a string with an OpenAPI `format` to a timestamp or duration. Any other string
    /// stays a string.
    #[must_use]
    pub fn from_formatted_string(text: &str, format: &str) -> Self {
        let parsed = match format {
            "date-time" => apimachinery::time::parse(text).map(Self::Timestamp),
            "date" => apimachinery::time::parse(&format!("{text}T00:00:00Z")).map(Self::Timestamp),
            "duration" => apimachinery::time::parse_duration(text).map(Self::Duration),
            _ => None,
        };
        parsed.unwrap_or_else(|| Self::text(text))
    }

    /// Parses a semantic version. Returns `None` if it is invalid.
    #[must_use]
    pub fn parse_version(text: &str) -> Option<Self> {
        Version::parse(text).ok().map(|version| Self::Version(Arc::new(version)))
    }

    /// Creates a map with string keys.
    #[must_use]
    pub fn map(entries: impl IntoIterator<Item = (String, Val)>) -> Self {
        Self::Map(Arc::new(MapValue {
            entries: Self::string_keyed(entries),
            default_to_empty: false,
        }))
    }

    /// Creates a map with string keys, in which a missing key yields an empty map.
    #[must_use]
    pub fn map_with_empty_default(entries: impl IntoIterator<Item = (String, Val)>) -> Self {
        Self::Map(Arc::new(MapValue {
            entries: Self::string_keyed(entries),
            default_to_empty: true,
        }))
    }

    fn string_keyed<M: FromIterator<(MapKey, Val)>>(
        entries: impl IntoIterator<Item = (String, Val)>,
    ) -> M {
        entries.into_iter().map(|(key, val)| (MapKey::String(key.into()), val)).collect()
    }

    /// Converts the value to JSON.
    ///
    /// # Errors
    ///
    /// Fails on a non-string map key, an empty optional, or a result larger than any storable
    /// object.
    pub fn to_json(&self) -> Result<Value> {
        self.to_json_bounded(&mut { MAX_JSON_SIZE })
    }

    /// Converts to JSON within the `remaining` size budget. Values can share subtrees, so the
    /// output may be far larger than the input.
    fn to_json_bounded(&self, remaining: &mut usize) -> Result<Value> {
        match remaining.checked_sub(1 + self.size()) {
            Some(rest) => *remaining = rest,
            None => return fail("the value is too large"),
        }

        Ok(match self {
            Self::Null => Value::Null,
            Self::Bool(b) => Value::Bool(*b),
            Self::Int(n) => Value::Int(*n),
            Self::Uint(n) => Value::Int(i64::try_from(*n).or_else(|_| fail("integer overflow"))?),
            Self::Double(n) => Value::Float(*n),
            Self::String(text) => Value::from(&**text),
            Self::Bytes(bytes) => Value::from(STANDARD.encode(bytes)),
            Self::List(items) => Value::Array(
                items.iter().map(|item| item.to_json_bounded(remaining)).collect::<Result<_>>()?,
            ),
            Self::Map(map) => {
                let entry = |(key, val): (&MapKey, &Self)| match key {
                    MapKey::String(key) => Ok((key.to_string(), val.to_json_bounded(remaining)?)),
                    _ => fail("keys of objects are strings"),
                };

                Value::Object(
                    map.entries
                        .iter()
                        .map(entry)
                        .collect::<Result<Vec<_>>>()?
                        .into_iter()
                        .collect(),
                )
            }
            Self::Optional(Some(val)) => val.to_json_bounded(remaining)?,
            Self::Optional(None) => return fail("optional.none() dereference"),
            other => Value::from(library::format_value(other)),
        })
    }

    /// Returns the type name used by `type()` and in error messages.
    fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::String(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::List(_) => "list",
            Self::Map(_) => "map",
            Self::Optional(_) => "optional_type",
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Version(_) => "kubernetes.Semver",
            Self::Timestamp(_) => "google.protobuf.Timestamp",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::Ip(_) => "net.IP",
            Self::Cidr(_) => "net.CIDR",
            Self::Url(_) => "kubernetes.URL",
            Self::Format(_) => "kubernetes.NamedFormat",
            Self::Type(_) => "type",
            Self::Authorizer(_) => "kubernetes.authorization.Authorizer",
            Self::Decision(..) => "kubernetes.authorization.Decision",
        }
    }

    /// Compares two values. Returns `None` if they are not comparable.
    fn compare(&self, other: &Self) -> Option<Ordering> {
        Some(match (self, other) {
            (Self::Bool(a), Self::Bool(b)) => a.cmp(b),
            (Self::String(a), Self::String(b)) => a.cmp(b),
            (Self::Bytes(a), Self::Bytes(b)) => a.cmp(b),
            (Self::Quantity(a), Self::Quantity(b)) => a.cmp(b),
            (Self::Version(a), Self::Version(b)) => a.cmp_precedence(b),
            (Self::Timestamp(a), Self::Timestamp(b)) => a.cmp(b),
            (Self::Duration(a), Self::Duration(b)) => a.cmp(b),
            (Self::Ip(a), Self::Ip(b)) => a.cmp(b),
            (Self::Cidr(a), Self::Cidr(b)) => a.cmp(b),
            (Self::Type(a), Self::Type(b)) | (Self::Format(a), Self::Format(b)) => a.cmp(b),
            (Self::Url(a), Self::Url(b)) => return (a == b).then_some(Ordering::Equal),
            (Self::Double(_), _) | (_, Self::Double(_)) => {
                return self.as_double()?.partial_cmp(&other.as_double()?);
            }
            _ => self.as_integer()?.cmp(&other.as_integer()?),
        })
    }

    /// Returns the number of bytes or items, or 0 for a fixed-size value.
    fn size(&self) -> usize {
        match self {
            Self::String(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
            Self::List(list) => list.len(),
            Self::Map(map) => map.entries.len(),
            _ => 0,
        }
    }

    fn as_integer(&self) -> Option<i128> {
        match self {
            Self::Int(n) => Some((*n).into()),
            Self::Uint(n) => Some((*n).into()),
            _ => None,
        }
    }

    #[allow(clippy::cast_precision_loss)] // CEL compares mixed numeric types as doubles.
    fn as_double(&self) -> Option<f64> {
        match self {
            Self::Double(n) => Some(*n),
            _ => self.as_integer().map(|n| n as f64),
        }
    }

    fn to_map_key(&self) -> Result<MapKey> {
        match self {
            Self::Bool(b) => Ok(MapKey::Bool(*b)),
            Self::String(text) => Ok(MapKey::String(text.clone())),
            _ => match self.as_integer() {
                Some(n) => Ok(MapKey::Int(n)),
                None => fail(format!("unsupported key type: {}", self.type_name())),
            },
        }
    }
}

impl PartialEq for Val {
    fn eq(&self, other: &Self) -> bool {
        eval::values_equal(self, other)
    }
}

impl From<&Value> for Val {
    fn from(value: &Value) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Bool(b) => Self::Bool(*b),
            Value::Int(n) => Self::Int(*n),
            Value::Float(n) => Self::Double(*n),
            Value::Str(text) => Self::text(text),
            Value::Array(items) => Self::List(items.iter().map(Self::from).collect()),
            Value::Raw(_) => value.parsed().into(),
            Value::Object(map) => {
                Self::map(map.iter().map(|(key, value)| (key.to_owned(), value.into())))
            }
        }
    }
}

impl MapKey {
    fn to_val(&self) -> Val {
        match self {
            Self::Bool(b) => Val::Bool(*b),
            Self::Int(n) => match (i64::try_from(*n), u64::try_from(*n)) {
                (Ok(n), _) => Val::Int(n),
                (_, Ok(n)) => Val::Uint(n),
                _ => Val::Null,
            },
            Self::String(text) => Val::String(text.clone()),
        }
    }
}

impl fmt::Display for MapKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bool(b) => write!(f, "{b}"),
            Self::Int(n) => write!(f, "{n}"),
            Self::String(text) => f.write_str(text),
        }
    }
}

#[cfg(test)]
mod tests;

pub(crate) fn no_overload<T>() -> Result<T> {
    fail("no such overload")
}

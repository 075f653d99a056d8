//! The Common Expression Language, as far as Kubernetes' selectors of devices use it: compiled once, asked often.
//!
//! Specified by <https://github.com/google/cel-spec>, with the libraries of
//! <https://kubernetes.io/docs/reference/using-api/cel/> for strings, lists, quantities and versions. An expression is
//! checked for the names and functions it uses when it is read; [`Program::type_of`] also says what can never fit.
//!
//! ```
//! use api::cel::{Program, Val};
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
use jiff::{SignedDuration, Timestamp};
use semver::Version;

use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

mod analysis;
mod checker;
pub mod escaping;
mod eval;
mod functions;
mod lexer;
pub mod library;
mod parser;
pub mod re2;

pub use checker::Type;
pub use library::authz::{Authorizer, Judge, Question};

/// What an expression works with.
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
    /// Any other number.
    Double(f64),
    /// A string.
    Text(Arc<str>),
    /// Bytes, `b'…'`.
    Bytes(Arc<[u8]>),
    /// A list.
    List(Items),
    /// A map or an object.
    Map(Arc<Entries>),
    /// Something that may be missing, as `a.?b` gives it.
    Optional(Option<Arc<Val>>),
    /// An amount of a resource.
    Quantity(Quantity),
    /// A semantic version.
    Version(Arc<Version>),
    /// A moment.
    Time(Timestamp),
    /// A length of time.
    Duration(SignedDuration),
    /// An address.
    Ip(IpAddr),
    /// A network: an address in it, and how many bits all its addresses share.
    Net(IpAddr, u8),
    /// A URL.
    Url(Arc<library::Url>),
    /// A format that texts may have, as `dns1123Label`.
    Format(&'static str),
    /// What `type()` says.
    Type(&'static str),
    /// Whom policies ask who may do what.
    Authorizer(Arc<Authorizer>),
    /// What he answers: whether, and why.
    Decision(bool, Arc<str>),
}

/// The items of a list.
#[derive(Clone, Debug)]
pub struct Items {
    of: Arc<[Val]>,
    /// No item is there twice, and the same in another order are the same list.
    pub unordered: bool,
}

impl std::ops::Deref for Items {
    type Target = [Val];

    fn deref(&self) -> &[Val] {
        &self.of
    }
}

impl FromIterator<Val> for Items {
    fn from_iter<I: IntoIterator<Item = Val>>(items: I) -> Self {
        Self { of: items.into_iter().collect(), unordered: false }
    }
}

impl From<Vec<Val>> for Items {
    fn from(items: Vec<Val>) -> Self {
        Self { of: items.into(), unordered: false }
    }
}

/// The entries of a map.
#[derive(Clone, Debug, Default)]
pub struct Entries {
    of: BTreeMap<Key, Val>,
    /// What is not there is an empty map, not an error.
    open: bool,
}

/// What a map is asked by.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// `true` or `false`.
    Bool(bool),
    /// A whole number, signed or not.
    Int(i128),
    /// A string.
    Text(Arc<str>),
}

/// Why an expression can't be used, or has no value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(pub String);

type Result<T> = std::result::Result<T, Error>;

fn fail<T>(why: impl Into<String>) -> Result<T> {
    Err(Error(why.into()))
}

/// An expression that was read.
#[derive(Debug)]
pub struct Program(parser::Expr);

/// An expression that is kept, or why it is none.
pub type Read = Arc<Result<Program>>;

/// The most parts and characters that become an object: more than the largest that is stored.
const VALUE_SIZE_MAX: usize = 2 << 20;
/// Expressions that are kept; beyond, all are read anew.
const PROGRAMS_MAX: usize = 4096;
static PROGRAMS: LazyLock<Mutex<HashMap<String, Read>>> = LazyLock::new(Mutex::default);

/// Whether a name is a word of the language.
pub fn is_word(name: &str) -> bool {
    ["true", "false", "null", "in"].contains(&name) || parser::RESERVED.contains(&name)
}

/// An expression that may use these variables, read once for as long as it is asked for.
pub fn read(text: &str, variables: &'static [&'static str]) -> Read {
    let key = format!("{} {text}", variables.join(","));
    let mut programs = PROGRAMS.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(known) = programs.get(&key) {
        return known.clone();
    }
    if programs.len() >= PROGRAMS_MAX {
        programs.clear();
    }
    let read: Read = Arc::new(Program::compile(text, variables));
    programs.insert(key, read.clone());
    read
}

impl Program {
    /// Reads an expression that may use these variables.
    ///
    /// # Errors
    /// Says where it is no expression, or which name or function is unknown.
    pub fn compile(text: &str, variables: &[&str]) -> Result<Self> {
        parser::parse(text, variables).map(Self)
    }

    /// The value of the expression with these variables.
    ///
    /// # Errors
    /// When operators or functions do not fit their values, something is missing, or it takes too many steps.
    pub fn run(&self, variables: &[(&str, Val)]) -> Result<Val> {
        eval::run(&self.0, variables)
    }
}

impl Val {
    /// A string.
    #[must_use]
    pub fn text(text: &str) -> Self {
        Self::Text(text.into())
    }

    /// A text of an OpenAPI format as expressions see it: a moment, a length of time, or the text.
    #[must_use]
    pub fn formatted(text: &str, format: &str) -> Self {
        let found = match format {
            "date-time" => apimachinery::time::parse(text).map(Self::Time),
            "date" => apimachinery::time::parse(&format!("{text}T00:00:00Z")).map(Self::Time),
            "duration" => library::duration(text).map(Self::Duration),
            _ => None,
        };
        found.unwrap_or_else(|| Self::text(text))
    }

    /// A semantic version; `None` for what is none.
    #[must_use]
    pub fn version(text: &str) -> Option<Self> {
        Version::parse(text).ok().map(|version| Self::Version(Arc::new(version)))
    }

    /// A map; `open` if what is not there is an empty map.
    #[must_use]
    pub fn map(entries: impl IntoIterator<Item = (String, Val)>, open: bool) -> Self {
        let of = entries.into_iter().map(|(key, val)| (Key::Text(key.into()), val)).collect();
        Self::Map(Arc::new(Entries { of, open }))
    }

    /// The same as an object's value.
    ///
    /// # Errors
    /// When a map has other keys than strings, something is not there, or it is larger than any object.
    pub fn value(&self) -> Result<Value> {
        self.written(&mut { VALUE_SIZE_MAX })
    }

    /// `left` is how much may still be written: parts of a value may be used again and again.
    fn written(&self, left: &mut usize) -> Result<Value> {
        match left.checked_sub(1 + self.size()) {
            Some(rest) => *left = rest,
            None => return fail("the value is too large"),
        }
        Ok(match self {
            Self::Null => Value::Null,
            Self::Bool(b) => Value::Bool(*b),
            Self::Int(n) => Value::Int(*n),
            Self::Uint(n) => Value::Int(i64::try_from(*n).or_else(|_| fail("integer overflow"))?),
            Self::Double(n) => Value::Float(*n),
            Self::Text(text) => Value::from(&**text),
            Self::Bytes(bytes) => Value::from(STANDARD.encode(bytes)),
            Self::List(items) => {
                Value::Array(items.iter().map(|item| item.written(left)).collect::<Result<_>>()?)
            }
            Self::Map(map) => {
                let entry = |(key, val): (&Key, &Self)| match key {
                    Key::Text(key) => Ok((key.to_string(), val.written(left)?)),
                    _ => fail("keys of objects are strings"),
                };
                Value::Object(
                    map.of.iter().map(entry).collect::<Result<Vec<_>>>()?.into_iter().collect(),
                )
            }
            Self::Optional(Some(val)) => val.written(left)?,
            Self::Optional(None) => return fail("optional.none() dereference"),
            other => Value::from(library::shown(other)),
        })
    }

    /// What `type()` says of it, and errors do.
    fn kind(&self) -> &'static str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::Text(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::List(_) => "list",
            Self::Map(_) => "map",
            Self::Optional(_) => "optional_type",
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Version(_) => "kubernetes.Semver",
            Self::Time(_) => "google.protobuf.Timestamp",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::Ip(_) => "net.IP",
            Self::Net(..) => "net.CIDR",
            Self::Url(_) => "kubernetes.URL",
            Self::Format(_) => "kubernetes.NamedFormat",
            Self::Type(_) => "type",
            Self::Authorizer(_) => "kubernetes.authorization.Authorizer",
            Self::Decision(..) => "kubernetes.authorization.Decision",
        }
    }

    /// How it compares with another; `None` where the two have no order.
    fn order(&self, other: &Self) -> Option<Ordering> {
        Some(match (self, other) {
            (Self::Bool(a), Self::Bool(b)) => a.cmp(b),
            (Self::Text(a), Self::Text(b)) => a.cmp(b),
            (Self::Bytes(a), Self::Bytes(b)) => a.cmp(b),
            (Self::Quantity(a), Self::Quantity(b)) => a.cmp(b),
            (Self::Version(a), Self::Version(b)) => a.cmp_precedence(b),
            (Self::Time(a), Self::Time(b)) => a.cmp(b),
            (Self::Duration(a), Self::Duration(b)) => a.cmp(b),
            (Self::Ip(a), Self::Ip(b)) => a.cmp(b),
            (Self::Net(a, n), Self::Net(b, m)) => (a, n).cmp(&(b, m)),
            (Self::Type(a), Self::Type(b)) | (Self::Format(a), Self::Format(b)) => a.cmp(b),
            (Self::Url(a), Self::Url(b)) => return (a == b).then_some(Ordering::Equal),
            (Self::Double(_), _) | (_, Self::Double(_)) => {
                return self.double()?.partial_cmp(&other.double()?);
            }
            _ => self.whole()?.cmp(&other.whole()?),
        })
    }

    /// Characters, bytes or items; nothing for what is of one size.
    fn size(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
            Self::List(list) => list.len(),
            Self::Map(map) => map.of.len(),
            _ => 0,
        }
    }

    fn whole(&self) -> Option<i128> {
        match self {
            Self::Int(n) => Some((*n).into()),
            Self::Uint(n) => Some((*n).into()),
            _ => None,
        }
    }

    #[allow(clippy::cast_precision_loss)] // as the language compares numbers of two kinds
    fn double(&self) -> Option<f64> {
        match self {
            Self::Double(n) => Some(*n),
            _ => self.whole().map(|n| n as f64),
        }
    }

    fn key(&self) -> Result<Key> {
        match self {
            Self::Bool(b) => Ok(Key::Bool(*b)),
            Self::Text(text) => Ok(Key::Text(text.clone())),
            _ => match self.whole() {
                Some(n) => Ok(Key::Int(n)),
                None => fail(format!("unsupported key type: {}", self.kind())),
            },
        }
    }
}

impl PartialEq for Val {
    fn eq(&self, other: &Self) -> bool {
        eval::same(self, other)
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
            Value::Unread(_) => value.opened().into(),
            Value::Object(map) => {
                Self::map(map.iter().map(|(key, value)| (key.to_owned(), value.into())), false)
            }
        }
    }
}

impl Key {
    fn val(&self) -> Val {
        match self {
            Self::Bool(b) => Val::Bool(*b),
            Self::Int(n) => match (i64::try_from(*n), u64::try_from(*n)) {
                (Ok(n), _) => Val::Int(n),
                (_, Ok(n)) => Val::Uint(n),
                _ => Val::Null,
            },
            Self::Text(text) => Val::Text(text.clone()),
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bool(b) => write!(f, "{b}"),
            Self::Int(n) => write!(f, "{n}"),
            Self::Text(text) => f.write_str(text),
        }
    }
}

#[cfg(test)]
mod tests;

//! The static types of CEL expressions.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use collect_btree::CollectBTree as _;

use crate::escaping::{escape_field_name, is_reserved_word};

/// The type of an expression. `Display` gives the name that error messages use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Type {
    /// A type that is known only during evaluation.
    Dyn,
    /// `google.protobuf.Any`, which behaves as `Dyn`. Device attributes have this type.
    Any,
    /// The type of an invalid expression. It matches everything, which avoids follow-up errors.
    Error,
    /// The type of `null`.
    Null,
    /// A boolean.
    Bool,
    /// A signed 64-bit integer.
    Int,
    /// An unsigned 64-bit integer.
    Uint,
    /// A 64-bit floating-point number.
    Double,
    /// A Unicode string.
    String,
    /// A byte string.
    Bytes,
    /// `google.protobuf.Duration`.
    Duration,
    /// `google.protobuf.Timestamp`.
    Timestamp,
    /// A list with this item type.
    List(Arc<Type>),
    /// A map with these key and value types.
    Map(Arc<Type>, Arc<Type>),
    /// A value of this type that may be absent.
    Optional(Arc<Type>),
    /// The type of a type, as in `type(1)` or `int`.
    Meta(Arc<Type>),
    /// A library type without fields, such as `net.IP`.
    Opaque(&'static str),
    /// An object with named fields.
    Object(Arc<ObjectType>),
    /// A type parameter of an overload, or an inference variable of the checker.
    Variable(usize),
}

/// An object type. Two object types are equal if they have the same name.
#[derive(Debug, Eq)]
pub struct ObjectType {
    name: String,
    /// The fields by escaped name. `None` allows any field, with the type `dyn`.
    fields: Option<BTreeMap<String, Type>>,
}

impl PartialEq for ObjectType {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl ObjectType {
    /// Returns the type of a field. A reserved word such as `namespace` needs no escaping.
    pub(crate) fn field(&self, name: &str) -> Option<Type> {
        let Some(fields) = &self.fields else { return Some(Type::Dyn) };
        match fields.get(name) {
            None if is_reserved_word(name) => fields.get(&escape_field_name(name)).cloned(),
            field => field.cloned(),
        }
    }
}

impl Type {
    /// A resource quantity.
    pub const QUANTITY: Self = Self::Opaque("kubernetes.Quantity");
    /// The `authorizer` variable of admission policies.
    pub const AUTHORIZER: Self = Self::Opaque("kubernetes.authorization.Authorizer");
    /// An authorization check on a resource, such as `authorizer.requestResource`.
    pub const RESOURCE_CHECK: Self = Self::Opaque("kubernetes.authorization.ResourceCheck");

    pub(crate) const GROUP_CHECK: Self = Self::Opaque("kubernetes.authorization.GroupCheck");
    pub(crate) const PATH_CHECK: Self = Self::Opaque("kubernetes.authorization.PathCheck");
    pub(crate) const DECISION: Self = Self::Opaque("kubernetes.authorization.Decision");
    pub(crate) const SEMVER: Self = Self::Opaque("kubernetes.Semver");
    pub(crate) const URL: Self = Self::Opaque("kubernetes.URL");
    pub(crate) const NAMED_FORMAT: Self = Self::Opaque("kubernetes.NamedFormat");
    pub(crate) const IP: Self = Self::Opaque("net.IP");
    pub(crate) const CIDR: Self = Self::Opaque("net.CIDR");

    /// Returns `list(item)`.
    pub fn list(item: Self) -> Self {
        Self::List(item.into())
    }

    /// Returns `map(key, value)`.
    pub fn map(key: Self, value: Self) -> Self {
        Self::Map(key.into(), value.into())
    }

    /// Returns `optional_type(value)`.
    pub fn optional(value: Self) -> Self {
        Self::Optional(value.into())
    }

    /// Returns an object type with the given fields.
    pub fn object<K: Into<String>>(
        name: &str,
        fields: impl IntoIterator<Item = (K, Self)>,
    ) -> Self {
        let fields = fields.into_iter().map(|(name, ty)| (name.into(), ty)).collect_map();
        Self::Object(Arc::new(ObjectType { name: name.to_owned(), fields: Some(fields) }))
    }

    /// Adds or replaces a field of an object type. Other types are returned unchanged.
    #[must_use]
    pub fn with_field(self, name: &str, ty: Self) -> Self {
        let Self::Object(object) = &self else { return self };
        let Some(fields) = object.fields.clone() else { return self };
        Self::object(&object.name, fields.into_iter().chain([(name.to_owned(), ty)]))
    }

    /// Returns an object type that has every field, such as `Object.spec` in a mutating policy.
    pub fn dynamic_object(name: &str) -> Self {
        Self::Object(Arc::new(ObjectType { name: name.to_owned(), fields: None }))
    }

    /// Returns the `JSONPatch` type of mutating policies.
    pub fn json_patch() -> Self {
        let strings = ["op", "from", "path"].map(|name| (name, Self::String));
        Self::object("JSONPatch", strings.into_iter().chain([("value", Self::Dyn)]))
    }

    /// Returns the name of the type during evaluation, which has no parameters.
    pub fn runtime_name(&self) -> &str {
        match self {
            Self::Dyn | Self::Variable(_) => "dyn",
            Self::Any => "google.protobuf.Any",
            Self::Error => "!error!",
            Self::Null => "null_type",
            Self::Bool => "bool",
            Self::Int => "int",
            Self::Uint => "uint",
            Self::Double => "double",
            Self::String => "string",
            Self::Bytes => "bytes",
            Self::Duration => "google.protobuf.Duration",
            Self::Timestamp => "google.protobuf.Timestamp",
            Self::List(_) => "list",
            Self::Map(..) => "map",
            Self::Optional(_) => "optional_type",
            Self::Meta(_) => "type",
            Self::Opaque(name) => name,
            Self::Object(object) => &object.name,
        }
    }

    /// Returns the name with its parameters, as errors about an expression's result type show it.
    pub fn qualified_name(&self) -> String {
        let parameters: Vec<String> = self.parameters().map(Self::qualified_name).collect();
        match parameters.as_slice() {
            [] => self.runtime_name().to_owned(),
            _ => format!("{}({})", self.runtime_name(), parameters.join(", ")),
        }
    }

    pub(crate) fn is_dynamic(&self) -> bool {
        matches!(self, Self::Dyn | Self::Any)
    }

    /// Iterates over the type's parameters, such as a map's key and value types.
    pub(crate) fn parameters(&self) -> impl Iterator<Item = &Self> {
        let parameters = match self {
            Self::List(inner) | Self::Optional(inner) | Self::Meta(inner) => [Some(inner), None],
            Self::Map(key, value) => [Some(key), Some(value)],
            _ => [None, None],
        };
        parameters.into_iter().flatten().map(Arc::as_ref)
    }

    /// Returns the same kind of type with each parameter replaced.
    pub(crate) fn map_parameters(&self, mut replace: impl FnMut(&Self) -> Self) -> Self {
        match self {
            Self::List(item) => Self::list(replace(item)),
            Self::Optional(value) => Self::optional(replace(value)),
            Self::Meta(inner) => Self::Meta(replace(inner).into()),
            Self::Map(key, value) => Self::map(replace(key), replace(value)),
            _ => self.clone(),
        }
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("any"),
            Self::Null => f.write_str("null"),
            Self::Duration => f.write_str("duration"),
            Self::Timestamp => f.write_str("timestamp"),
            Self::Map(key, value) => write!(f, "map({key}, {value})"),
            Self::List(inner) | Self::Optional(inner) | Self::Meta(inner) => {
                write!(f, "{}({inner})", self.runtime_name())
            }
            _ => f.write_str(self.runtime_name()),
        }
    }
}

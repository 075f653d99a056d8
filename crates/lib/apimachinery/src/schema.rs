//! The schema model for API objects. Built-in types are static tables generated from
//! `schema/*.txt`, and custom resource types are built at run time.
//!
//! The codecs, defaulting, pruning, strategic merge patch, server-side apply and OpenAPI all use
//! it.

use std::borrow::Cow;
use std::ops::Deref;
use std::sync::{Arc, LazyLock};

use crate::value::{Value, equal_same_len};

/// A string that is static in built-in schemas and owned in CRD schemas.
pub type Str = Cow<'static, str>;

/// A reference to a static built-in schema node or a shared CRD schema node.
#[derive(Debug)]
pub enum Ref<T: 'static> {
    /// Part of a built-in schema.
    Static(&'static T),
    /// Part of a schema built at run time.
    Shared(Arc<T>),
    /// The root of a schema that is built on first use.
    Lazy(Arc<LazyLock<T, BuildFn<T>>>),
}

type BuildFn<T> = Box<dyn FnOnce() -> T + Send + std::panic::UnwindSafe>;

impl<T> Ref<T> {
    /// Returns a reference that calls `build` when it is first dereferenced.
    pub fn lazy(build: impl FnOnce() -> T + Send + std::panic::UnwindSafe + 'static) -> Self {
        Self::Lazy(Arc::new(LazyLock::new(Box::new(build))))
    }
}

impl<T> Clone for Ref<T> {
    fn clone(&self) -> Self {
        match self {
            Self::Static(t) => Self::Static(t),
            Self::Shared(t) => Self::Shared(Arc::clone(t)),
            Self::Lazy(t) => Self::Lazy(Arc::clone(t)),
        }
    }
}

impl<T> Deref for Ref<T> {
    type Target = T;

    fn deref(&self) -> &T {
        match self {
            Self::Static(t) => t,
            Self::Shared(t) => t,
            Self::Lazy(t) => t,
        }
    }
}

impl<T> From<T> for Ref<T> {
    fn from(t: T) -> Self {
        Self::Shared(Arc::new(t))
    }
}

/// The type of a field's value.
#[derive(Clone, Debug)]
pub enum Shape {
    /// A string.
    String,
    /// A boolean.
    Bool,
    /// A 32-bit integer.
    Int32,
    /// A 64-bit integer.
    Int64,
    /// A double-precision floating-point number.
    Float,
    /// Base64 in JSON, raw bytes in protobuf.
    Bytes,
    /// An RFC 3339 timestamp with second precision.
    Time,
    /// An RFC 3339 timestamp with microsecond precision.
    MicroTime,
    /// A duration in seconds, such as `1.5s`.
    Duration,
    /// A quantity such as `100m`.
    Quantity,
    /// An integer or a string.
    IntOrString,
    /// An arbitrary object that is preserved as it is (`RawExtension`, `FieldsV1`).
    RawObject,
    /// Arbitrary JSON, such as a schema's `default`, `enum` and `example`.
    Json,
    /// A `JSONSchemaProps`, or one of its alternatives.
    SchemaOr(SchemaOr),
    /// A CRD `number`: an integer or a float.
    Number,
    /// An object with known fields.
    Object(Ref<Type>),
    /// A list.
    List(Ref<Field>),
    /// A map with string keys.
    Map(Ref<Field>),
}

/// The alternative in a `JSONSchemaPropsOr*` union. Each has its own protobuf message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SchemaOr {
    /// A list of schemas.
    Array,
    /// A boolean that allows or forbids any value.
    Bool,
    /// A list of property names.
    StringArray,
}

impl SchemaOr {
    /// Returns the OpenAPI name of the union type.
    pub fn type_name(self) -> String {
        format!(
            "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaPropsOr{self:?}"
        )
    }
}

impl Shape {
    /// Returns the object type, looking through lists and maps.
    pub fn object(&self) -> Option<&Type> {
        match self {
            Self::Object(ty) => Some(ty),
            Self::List(item) | Self::Map(item) => item.shape.object(),
            _ => None,
        }
    }
}

/// How server-side apply merges a list (`x-kubernetes-list-type`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ListType {
    /// The list is replaced as a whole.
    #[default]
    Atomic,
    /// Items are identified by value.
    Set,
    /// Items are identified by these key fields.
    Map(Cow<'static, [Str]>),
}

/// A field of a type, or the element of a list or map.
#[derive(Clone, Debug)]
pub struct Field {
    /// The JSON name. Empty for a list or map element.
    pub name: Str,
    /// The protobuf field number, preceded by those of the enclosing messages if the field is
    /// inlined in JSON. A single 0 if it has none.
    pub numbers: Cow<'static, [u32]>,
    /// The type of the value.
    pub shape: Shape,
    /// Whether OpenAPI lists the field as required.
    pub required: bool,
    /// Whether this is a Go pointer, so that a zero value differs from an absent one and is kept.
    pub pointer: bool,
    /// Whether the field is serialized even when empty (no `omitempty`).
    pub keep: bool,
    /// Whether `null` is a valid value (CRD schemas).
    pub nullable: bool,
    /// The list type, for server-side apply.
    pub list: ListType,
    /// Whether the list is explicitly declared `atomic`.
    pub declared_atomic: bool,
    /// Whether the map or object is owned and replaced as a whole.
    pub atomic: bool,
    /// Whether the field overrides an atomic type to be granular.
    pub granular: bool,
    /// Strategic merge patch: the list is merged, by `merge_key` or as a set.
    pub patch_merge: bool,
    /// Strategic merge patch: the `retainKeys` strategy, which drops unlisted members.
    pub patch_retain_keys: bool,
    /// Strategic merge patch: the object is replaced as a whole.
    pub patch_replace: bool,
    /// Strategic merge patch: the merge key of the list.
    pub merge_key: Str,
    /// The default as JSON text. Empty if there is none.
    pub default: Str,
    /// The OpenAPI `enum` values.
    pub values: Cow<'static, [Str]>,
}

impl Field {
    /// Creates an optional field with no other attributes.
    pub const fn new(name: Str, shape: Shape) -> Self {
        Self {
            name,
            numbers: Cow::Borrowed(&[]),
            shape,
            required: false,
            pointer: false,
            keep: false,
            nullable: false,
            list: ListType::Atomic,
            declared_atomic: false,
            atomic: false,
            granular: false,
            patch_merge: false,
            patch_retain_keys: false,
            patch_replace: false,
            merge_key: Cow::Borrowed(""),
            default: Cow::Borrowed(""),
            values: Cow::Borrowed(&[]),
        }
    }
}

/// The fields of a type, sorted by name.
///
/// Decoding looks up every member of every object by name, and `Field`s are large. Lookups
/// therefore scan a compact array of name fingerprints first.
#[derive(Clone, Debug)]
pub struct Fields {
    list: Cow<'static, [Field]>,
    /// The `mark` fingerprint of each field's name.
    marks: Cow<'static, [u32]>,
    /// The indexes of the fields that are present even if no client set them.
    filled: Cow<'static, [u16]>,
}

/// The position after the last field found. Members usually arrive in field order, so the next
/// lookup starts here.
#[derive(Clone, Copy, Debug, Default)]
pub struct FieldCursor(usize);

/// Returns a fingerprint that distinguishes most field names: the length and the first, middle and
/// last bytes.
const fn mark(name: &str) -> u32 {
    let name = name.as_bytes();
    let n = name.len();
    if n == 0 {
        return 0;
    }

    u32::from_le_bytes([n as u8, name[0], name[n / 2], name[n - 1]])
}

impl Fields {
    /// Creates the table from fields in any order.
    pub fn from_unsorted(mut list: Vec<Field>) -> Self {
        list.sort_by(|a, b| a.name.cmp(&b.name));
        let marks = list.iter().map(|f| mark(&f.name)).collect();
        let filled = (0_u16..).zip(&list).filter(|(_, f)| f.keep || !f.default.is_empty());
        let filled = filled.map(|(i, _)| i).collect();
        Self { list: Cow::Owned(list), marks: Cow::Owned(marks), filled: Cow::Owned(filled) }
    }

    fn find(&self, name: &str, cursor: &mut FieldCursor) -> Option<&Field> {
        let fingerprint = mark(name);
        let marks = self.marks.as_ref();
        let from = cursor.0.min(marks.len());

        for i in (from..marks.len()).chain(0..from) {
            let same = |candidate: &str| {
                candidate.len() == name.len()
                    && equal_same_len(candidate.as_bytes(), name.as_bytes())
            };

            if marks[i] == fingerprint && same(&self.list[i].name) {
                *cursor = FieldCursor(i + 1);
                return Some(&self.list[i]);
            }
        }

        None
    }

    /// Iterates over the fields that are always serialized or have a default.
    pub fn always_present(&self) -> impl Iterator<Item = &Field> {
        self.filled.iter().map(|i| &self.list[usize::from(*i)])
    }
}

impl Deref for Fields {
    type Target = [Field];

    fn deref(&self) -> &[Field] {
        &self.list
    }
}

/// Identifies a kind in one API version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupVersionKind {
    /// The API group. Empty for the core group.
    pub group: Str,
    /// The API version, such as `v1`.
    pub version: Str,
    /// The kind, such as `Pod`.
    pub kind: Str,
}

/// An object type.
#[derive(Clone, Debug)]
pub struct Type {
    /// The OpenAPI name, such as `io.k8s.api.apps.v1.Deployment`.
    pub name: Str,
    /// The declared fields.
    pub fields: Fields,
    /// Whether unknown fields are preserved (`x-kubernetes-preserve-unknown-fields`).
    pub preserve_unknown: bool,
    /// Whether the object has its own `apiVersion`, `kind` and `metadata`
    /// (`x-kubernetes-embedded-resource`).
    pub embedded: bool,
    /// Whether the object is owned and replaced as a whole.
    pub atomic: bool,
    /// The group, version and kind of a top-level type. The first one, if it has several.
    pub gvk: Option<GroupVersionKind>,
    /// Whether the type comes from a CRD. Its values are then type-checked by
    /// `validate_custom_resource` instead of during decoding.
    pub custom: bool,
    /// The OpenAPI schema of a custom resource, for validation. `Null` for built-in types.
    pub openapi: Value,
}

impl Type {
    /// Looks up a field by name.
    pub fn field(&self, name: &str) -> Option<&Field> {
        self.fields.find(name, &mut FieldCursor::default())
    }

    /// Like `field`, but faster for consecutive members, which share the `cursor`.
    pub fn next_field(&self, name: &str, cursor: &mut FieldCursor) -> Option<&Field> {
        self.fields.find(name, cursor)
    }

    /// Returns the last component of the name, such as `Deployment`.
    pub fn short_name(&self) -> &str {
        self.name.rsplit('.').next().unwrap_or("")
    }
}

include!(concat!(env!("OUT_DIR"), "/schema.rs"));

/// Returns all built-in types, sorted by name.
pub fn builtin_types() -> &'static [Type] {
    &TYPES
}

/// Looks up the built-in type of a kind.
pub fn type_for_kind(group: &str, version: &str, kind: &str) -> Option<&'static Type> {
    let same =
        |gvk: &GroupVersionKind| gvk.group == group && gvk.version == version && gvk.kind == kind;
    TYPES.iter().find(|ty| ty.gvk.as_ref().is_some_and(same))
}

/// Looks up a built-in type by its OpenAPI name.
pub fn find_type(name: &str) -> Option<&'static Type> {
    TYPES.binary_search_by(|t| t.name.as_ref().cmp(name)).ok().map(|i| &TYPES[i])
}

/// Returns the `JSONSchemaProps` type, which CRD schemas are made of.
pub fn json_schema_props_type() -> &'static Type {
    let name = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps";
    find_type(name).expect("JSONSchemaProps is a built-in type")
}

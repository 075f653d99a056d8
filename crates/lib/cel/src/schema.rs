//! Maps OpenAPI schemas to CEL types, and the JSON values of those schemas to CEL values.
//!
//! See <https://kubernetes.io/docs/reference/using-api/cel/#type-system-integration>. Upstream:
//! `k8s.io/apiserver/pkg/cel/common`.

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::value::Value;
use apimachinery::{json, strfmt};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use collect_btree::CollectBTree as _;

use crate::escaping::{escape_field_name, is_reserved_word, unescape_field_name};
use crate::type_system::Type;
use crate::value::timestamp::Timestamp;
use crate::value::{ListKind, MapKind, Val};

/// The request size from which the limits of unbounded values derive. Upstream:
/// `MaxRequestSizeBytes`.
const MAX_REQUEST_BYTES: u64 = 3 << 20;

/// The maximum size of the text between a pair of quotes or brackets.
const MAX_CONTENT_BYTES: u64 = MAX_REQUEST_BYTES - 2;

/// The assumed maximum size of a duration or a timestamp in JSON.
const MAX_TIME_BYTES: u64 = 32;

/// A CEL type with the size limits of its values. Upstream: `DeclType`.
#[derive(Debug)]
pub struct DeclType {
    pub(crate) ty: Type,
    /// The maximum number of bytes, items or entries. It is 0 for objects and numbers.
    pub(crate) max_size: u64,
    /// The size of the shortest valid JSON text.
    min_json_bytes: u64,
    parts: Parts,
}

#[derive(Debug)]
enum Parts {
    None,
    List {
        item: Arc<DeclType>,
        kind: ListKind,
    },
    Map {
        key: Box<DeclType>,
        value: Arc<DeclType>,
    },
    /// The fields by unescaped name.
    Object(BTreeMap<String, Arc<DeclType>>),
}

impl DeclType {
    /// Declares a value that has no parts, and at most `max_size` bytes.
    pub fn scalar(ty: Type, max_size: u64) -> Self {
        Self { ty, max_size, min_json_bytes: 1, parts: Parts::None }
    }

    /// Declares a map with at most `max_size` entries.
    pub fn map(key: Self, value: Self, max_size: u64) -> Self {
        let ty = Type::map(key.ty.clone(), value.ty.clone());
        let parts = Parts::Map { key: key.into(), value: value.into() };
        Self { ty, max_size, min_json_bytes: 2, parts }
    }

    /// Declares an object. The field names are not escaped.
    pub fn object<'a>(name: &str, fields: impl IntoIterator<Item = (&'a str, Self)>) -> Self {
        let fields = fields
            .into_iter()
            .map(|(name, field)| (name.to_owned(), Arc::new(field)))
            .collect_map();
        let types = fields.iter().map(|(name, field)| (escape_field_name(name), field.ty.clone()));

        let ty = Type::object(name, types);
        Self { ty, max_size: 0, min_json_bytes: 2, parts: Parts::Object(fields) }
    }

    /// Converts a structural schema. Error messages call its object types `name`, `name.field` and
    /// so on. Returns `None` if the schema has no type, so that expressions cannot use its values.
    pub fn from_schema(name: &str, schema: &Value) -> Option<Self> {
        let is_set = |extension: &str| schema[extension].as_bool() == Some(true);
        if is_set("x-kubernetes-int-or-string") {
            return Some(Self::scalar(
                Type::Dyn,
                max_utf8_bytes(schema).unwrap_or(MAX_CONTENT_BYTES),
            ));
        }
        if is_set("x-kubernetes-embedded-resource") {
            return Self::from_resource_schema(name, schema);
        }

        match schema["type"].text() {
            "object" => Self::from_object_schema(name, schema, &Value::Null),
            "array" => Self::from_array_schema(name, schema),
            "string" => Some(Self::from_string_schema(schema)),
            "boolean" => Some(Self { min_json_bytes: 4, ..Self::scalar(Type::Bool, 0) }),
            "integer" => Some(Self::scalar(Type::Int, 0)),
            "number" => Some(Self::scalar(Type::Double, 0)),
            _ => None,
        }
    }

    /// Like [`Self::from_schema`], for the root of a resource. It always has `apiVersion`, `kind`,
    /// `metadata.name` and `metadata.generateName`.
    pub fn from_resource_schema(name: &str, schema: &Value) -> Option<Self> {
        if schema["type"].text() != "object" {
            return None;
        }

        // Unless the schema declares all four, what it says about any of them is ignored.
        let properties = &schema["properties"];
        let metadata = &properties["metadata"]["properties"];
        let declared = [
            &properties["apiVersion"],
            &properties["kind"],
            &metadata["name"],
            &metadata["generateName"],
        ];
        if declared.iter().all(|field| field["type"].text() == "string") {
            return Self::from_object_schema(name, schema, &Value::Null);
        }

        let implicit = json!({
            "apiVersion": {"type": "string"},
            "kind": {"type": "string"},
            "metadata": {
                "type": "object",
                "properties": {"name": {"type": "string"}, "generateName": {"type": "string"}},
            },
        });
        Self::from_object_schema(name, schema, &implicit)
    }

    /// Converts an object or a map. `overrides` has properties that replace those of the schema.
    fn from_object_schema(name: &str, schema: &Value, overrides: &Value) -> Option<Self> {
        let additional = &schema["additionalProperties"];
        if additional.as_object().is_some() {
            let value = Self::from_schema(&format!("{name}.@elem"), additional)?;

            // An entry also has a quoted key, a colon and a comma. Upstream counts keys as empty
            // when it estimates their cost.
            let fitting = MAX_CONTENT_BYTES / (value.min_json_bytes + 6);
            let max_size = limit(schema, "maxProperties").unwrap_or(fitting);
            return Some(Self::map(Self::scalar(Type::String, 0), value, max_size));
        }

        let properties = &schema["properties"];
        let fields =
            properties.members().chain(overrides.members()).filter_map(|(key, property)| {
                let type_name = format!("{name}.{}", escape_field_name(key));
                Some((key, Self::from_schema(&type_name, property)?))
            });
        let object = Self::object(name, fields);

        // A required field takes up space in every request, unless it has a default.
        let required: BTreeMap<&str, u64> = (schema["required"].items().iter())
            .map(Value::text)
            .filter(|key| properties[*key]["default"].is_null())
            .filter_map(|key| Some((key, object.property(key)?.min_json_bytes)))
            .collect_map();
        let content: u64 = required.iter().map(|(key, value)| key.len() as u64 + value + 4).sum();
        Some(Self { min_json_bytes: 2 + content, ..object })
    }

    fn from_array_schema(name: &str, schema: &Value) -> Option<Self> {
        let item = Self::from_schema(&format!("{name}.@idx"), &schema["items"])?;
        let fitting = MAX_CONTENT_BYTES / (item.min_json_bytes + 1);

        let keys = schema["x-kubernetes-list-map-keys"].items().iter();
        let kind = match schema["x-kubernetes-list-type"].text() {
            "set" => ListKind::Set,
            "map" => ListKind::Map(keys.map(|key| escape_field_name(key.text()).into()).collect()),
            _ => ListKind::Atomic,
        };

        Some(Self {
            ty: Type::list(item.ty.clone()),
            max_size: limit(schema, "maxItems").unwrap_or(fitting),
            min_json_bytes: 2,
            parts: Parts::List { item: item.into(), kind },
        })
    }

    fn from_string_schema(schema: &Value) -> Self {
        let declare = |ty, shortest: &str, max_size: Option<u64>| Self {
            min_json_bytes: shortest.len() as u64 + 2,
            ..Self::scalar(ty, max_size.unwrap_or(MAX_CONTENT_BYTES))
        };
        let longest_enum_value = schema["enum"].items().iter().map(|v| v.text().len() as u64).max();

        match schema["format"].text() {
            "byte" => declare(Type::Bytes, "", limit(schema, "maxLength")),
            "duration" => declare(Type::Duration, "0", Some(MAX_TIME_BYTES)),
            "date" => declare(Type::Timestamp, "2000-01-01", Some(12)),
            "date-time" => declare(Type::Timestamp, "2000-01-01T00:00:00", Some(MAX_TIME_BYTES)),
            _ => declare(Type::String, "", max_utf8_bytes(schema).or(longest_enum_value)),
        }
    }

    /// Returns the type for a variable with this declaration.
    pub fn cel_type(&self) -> Type {
        self.ty.clone()
    }

    /// Returns how many values of this type fit in one request.
    pub fn max_occurrences(&self) -> u64 {
        MAX_REQUEST_BYTES / (self.min_json_bytes + 1)
    }

    /// Returns the declaration of an object's property, by its name in JSON.
    pub fn property(&self, name: &str) -> Option<&Arc<Self>> {
        match &self.parts {
            Parts::Object(fields) => fields.get(name),
            _ => None,
        }
    }

    /// Returns the declaration of a list's items or of a map's values.
    pub fn shared_element(&self) -> Option<&Arc<Self>> {
        match &self.parts {
            Parts::List { item: element, .. } | Parts::Map { value: element, .. } => Some(element),
            _ => None,
        }
    }

    pub(crate) fn element(&self) -> Option<&Self> {
        self.shared_element().map(Arc::as_ref)
    }

    /// Returns the limits of a field by its name in an expression. As upstream, a reserved word
    /// has none unless it is escaped.
    pub(crate) fn field(&self, identifier: &str) -> Option<&Self> {
        let field = self.property(&unescape_field_name(identifier))?;
        (!is_reserved_word(identifier)).then_some(field)
    }

    pub(crate) fn key(&self) -> Option<&Self> {
        match &self.parts {
            Parts::Map { key, .. } => Some(key),
            _ => None,
        }
    }

    /// Converts a JSON value of this type. A part that does not match keeps its JSON type.
    pub fn to_value(&self, json: &Value) -> Val {
        match (&self.parts, json.parsed()) {
            (Parts::List { item, kind }, Value::Array(items)) => {
                Val::list_of_kind(items.iter().map(|i| item.to_value(i)).collect(), kind.clone())
            }
            (Parts::Map { value, .. }, Value::Object(members)) => {
                Val::map(members.iter().map(|(key, member)| (key, value.to_value(member))))
            }
            (Parts::Object(fields), Value::Object(members)) => {
                let mut visible = Vec::new();
                let mut hidden = Vec::new();
                for (key, member) in members.iter() {
                    match fields.get(key).filter(|_| !member.is_null()) {
                        Some(field) => visible.push((key, field.to_value(member))),
                        None => hidden.push((key, Val::from(member))),
                    }
                }

                let hidden = (!hidden.is_empty()).then(|| Val::map(hidden));
                Val::string_map(visible, MapKind::Properties { hidden })
            }
            (_, scalar) => self.convert_scalar(scalar).unwrap_or_else(|| scalar.into()),
        }
    }

    /// Converts a scalar whose CEL type differs from its JSON type.
    fn convert_scalar(&self, json: &Value) -> Option<Val> {
        Some(match (&self.ty, json) {
            (Type::Double, Value::Int(n)) => Val::Double(*n as f64),
            (Type::Int, Value::Float(n)) if n.fract() == 0.0 => Val::Int(*n as i64),
            (Type::Bytes, Value::Str(text)) => {
                Val::Bytes(STANDARD.decode(text).or_else(|_| URL_SAFE.decode(text)).ok()?.into())
            }
            (Type::Duration, Value::Str(text)) => {
                Val::Duration(strfmt::parse_duration(text)?.as_nanos().try_into().ok()?)
            }
            (Type::Timestamp, Value::Str(text)) => Val::Timestamp(parse_time(text)?),
            _ => return None,
        })
    }
}

/// Parses a string with the format `date-time` or `date`.
fn parse_time(text: &str) -> Option<Timestamp> {
    let exact = Timestamp::parse(text).or_else(|_| Timestamp::parse(&format!("{text}T00:00:00Z")));
    exact.ok().or_else(|| Timestamp::from_unix(strfmt::parse_date_time(text)?.as_duration()).ok())
}

/// Returns a limit such as `maxItems`. A negative one counts as 0.
pub fn limit(schema: &Value, keyword: &str) -> Option<u64> {
    schema[keyword].as_int().map(|limit| limit.max(0).cast_unsigned())
}

/// Converts `maxLength` from code points to bytes.
fn max_utf8_bytes(schema: &Value) -> Option<u64> {
    limit(schema, "maxLength").map(|length| length.saturating_mul(4))
}

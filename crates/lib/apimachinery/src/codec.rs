//! Schema-driven serializers for JSON, YAML and protobuf.
//!
//! Upstream: `k8s.io/apimachinery/pkg/runtime/serializer`.

pub mod json;
mod normalize;
pub mod protobuf;
pub mod yaml;

pub use normalize::{normalize, normalize_patched};

use crate::error::ApiError;
use crate::schema::Type;
use crate::value::Value;

/// A decoded body and its strict decoding errors.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decoded {
    /// The object, unknown fields pruned.
    pub value: Value,
    /// Strict decoding errors in the order found, such as `unknown field "spec.foo"` or `duplicate
    /// field "data.a"`. Depending on `fieldValidation`, they become warnings or one error.
    pub strict_errors: Vec<String>,
}

/// Maximum nesting depth of a request body.
pub const MAX_DEPTH: usize = 256;

/// The memory, in bytes, that copies within one document (YAML aliases, JSON Patch `copy`) may
/// still use. Without a limit, a few copies can grow a document exponentially.
pub(crate) struct ExpansionBudget(usize);

impl ExpansionBudget {
    pub(crate) fn new() -> Self {
        Self(32 << 20)
    }

    /// Charges for inserting `value` at `depth`. Returns `false` if the budget or the depth limit
    /// is exceeded.
    pub(crate) fn try_charge(&mut self, value: &Value, depth: usize) -> bool {
        let keys: usize = value.members().map(|(key, _)| size_of::<Value>() + key.len()).sum();
        self.0 = self.0.saturating_sub(size_of::<Value>() + value.text().len() + keys);
        let mut parts = value.items().iter().chain(value.members().map(|(_, member)| member));
        self.0 > 0 && depth < MAX_DEPTH && parts.all(|part| self.try_charge(part, depth + 1))
    }
}

/// Maximum size of a request body.
pub const MAX_BODY_BYTES: usize = 3 * 1024 * 1024;

/// An error from decoding a request body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DecodeError {
    /// The body is not valid JSON or YAML.
    Syntax(String),
    /// A field has an invalid value for its type.
    Type(String),
    /// A value's JSON type does not match the field's type.
    Mismatch {
        /// The actual value, such as `string` or `number 1.5`.
        actual: String,
        /// The field path without indexes, such as `spec.containers.name`.
        path: String,
        /// The name of the Go struct that contains the field.
        struct_name: String,
        /// The field's Go type.
        expected: String,
    },
}

impl DecodeError {
    /// Returns the error message, worded as Go's `encoding/json` does.
    pub fn message(&self) -> String {
        match self {
            Self::Syntax(m) | Self::Type(m) => m.clone(),
            Self::Mismatch { actual, path, expected, .. } if path.is_empty() => {
                format!("json: cannot unmarshal {actual} into Go value of type {expected}")
            }
            Self::Mismatch { actual, path, struct_name, expected } => {
                format!(
                    "json: cannot unmarshal {actual} into Go struct field {struct_name}.{path} \
                     of type {expected}"
                )
            }
        }
    }

    /// Fills in `struct_name` by following the error's path from the root type `ty`.
    fn with_struct_name(mut self, ty: &Type) -> Self {
        if let Self::Mismatch { path, struct_name, .. } = &mut self {
            let mut owner = ty;
            let fields: Vec<&str> = path.split('.').collect();
            for name in &fields[..fields.len() - 1] {
                let field = owner.fields.iter().find(|field| field.name == *name);
                let Some(inner) = field.and_then(|field| field.shape.object()) else { break };
                owner = inner;
            }

            // Upstream reads these two into an anonymous struct, before the kind is known.
            let is_type_meta = matches!(path.as_str(), "kind" | "apiVersion");
            *struct_name = if is_type_meta { "" } else { owner.short_name() }.to_owned();
        }

        if ty.custom { self.in_custom_resource() } else { self }
    }

    /// Rewords a mismatch in the `metadata` of a custom resource, or in an embedded resource.
    /// Upstream decodes those separately from the rest of the object.
    fn in_custom_resource(mut self) -> Self {
        let Self::Mismatch { path, .. } = &mut self else { return self };
        let fields: Vec<&str> = path.split('.').collect();
        let Some(index) = fields.iter().rposition(|name| *name == "metadata") else {
            return match fields.len() {
                1 => self,
                _ => Self::Type(format!("{path}: Invalid value: must be a string")),
            };
        };

        let metadata_path = fields[..=index].join(".");
        *path = fields[index + 1..].join(".");
        Self::Type(match index {
            0 => self.message(),
            _ => format!("{metadata_path}: Invalid value: {}", self.message()),
        })
    }

    /// Returns the BadRequest error for a request body that should have been of the given kind.
    pub fn to_api_error(&self, version: &str, kind: &str, body: &[u8]) -> ApiError {
        const TYPE_META_GO_TYPE: &str = r#"struct { APIVersion string "json:\"apiVersion,omitempty\""; Kind string "json:\"kind,omitempty\"" }"#;
        let unrecognized = match self {
            Self::Syntax(m) => m.clone(),
            Self::Mismatch { actual, path, .. } if path.is_empty() => {
                format!("json: cannot unmarshal {actual} into Go value of type {TYPE_META_GO_TYPE}")
            }
            Self::Mismatch { struct_name, .. } if struct_name.is_empty() => self.message(),
            Self::Type(_) | Self::Mismatch { .. } => {
                let detail = self.message();
                return ApiError::BadRequest(format!(
                    "{kind} in version \"{version}\" cannot be handled as a {kind}: {detail}"
                ));
            }
        };

        ApiError::BadRequest(format!(
            "the object provided is unrecognized (must be of type {kind}): couldn't get version/kind; json parse error: \
             {unrecognized} ({})",
            summarize_body(body)
        ))
    }
}

/// Returns Go's unmarshal error for a whole document that is not of the `expected` Go type.
pub fn unmarshal_error_message(actual: &Value, expected: &str) -> String {
    json::type_mismatch::<&str>(actual, false, &[], expected)
        .map_or_else(|e| e.message(), |_| String::new())
}

/// Formats a value as Go's `%v` does: `map[a:1 b:[x y]]`.
pub fn format_go_value(value: &Value) -> String {
    let join = |parts: Vec<String>| parts.join(" ");
    match value.parsed() {
        Value::Null => "<nil>".to_owned(),
        Value::Str(text) => text.to_string(),
        Value::Array(items) => format!("[{}]", join(items.iter().map(format_go_value).collect())),
        Value::Object(map) => {
            let members = map.iter().map(|(key, v)| format!("{key}:{}", format_go_value(v)));
            format!("map[{}]", join(members.collect()))
        }
        Value::Float(number) => crate::value::format_float_like_go(*number),
        scalar => scalar.to_string(),
    }
}

/// Returns the start of an unrecognized body for error messages, as text or hex.
pub fn summarize_body(body: &[u8]) -> String {
    let head = &body[..body.len().min(SUMMARY_BYTES)];
    let text = match head {
        [] => "<empty>".to_owned(),
        [b'{', ..] => String::from_utf8_lossy(head).into_owned(),
        _ => hex::encode(head),
    };
    if head.len() < body.len() { text + " ..." } else { text }
}

const SUMMARY_BYTES: usize = 30;

/// Returns the BadRequest error for a body that fails `fieldValidation=Strict`.
pub fn strict_error(version: &str, kind: &str, errors: &[String]) -> ApiError {
    ApiError::BadRequest(format!(
        "{kind} in version \"{version}\" cannot be handled as a {kind}: strict decoding error: {}",
        errors.join(", ")
    ))
}

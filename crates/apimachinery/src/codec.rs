//! Object encodings: JSON, YAML and protobuf, all driven by the schema.

pub mod json;
mod normalize;
pub mod protobuf;
pub mod raw_json;
pub mod yaml;

pub use normalize::{conform, conform_named};

use crate::error::ApiError;
use crate::schema::Type;
use crate::value::Value;

/// A decoded body and what a strict reader would object to.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decoded {
    /// The object, unknown fields pruned.
    pub value: Value,
    /// Complaints in the order found, as `unknown field "spec.foo"` or `duplicate field "data.a"`; the texts of
    /// warnings, and joined by `, ` of the strict error.
    pub strict: Vec<String>,
}

/// The deepest nesting a body may have.
pub const DEPTH_MAX: usize = 256;

/// Bytes of memory that copies of parts of one document may still take: a few of them can double it again and again.
pub(crate) struct Copies(usize);

impl Copies {
    pub(crate) fn new() -> Self {
        Self(32 << 20)
    }

    /// Counts a value that is to stand at `depth`; false if that is too much, or too deep.
    pub(crate) fn allow(&mut self, value: &Value, depth: usize) -> bool {
        let keys: usize = value.members().map(|(key, _)| size_of::<Value>() + key.len()).sum();
        self.0 = self.0.saturating_sub(size_of::<Value>() + value.text().len() + keys);
        let mut parts = value.items().iter().chain(value.members().map(|(_, member)| member));
        self.0 > 0 && depth < DEPTH_MAX && parts.all(|part| self.allow(part, depth + 1))
    }
}
/// The largest body a request may have.
pub const BODY_BYTES_MAX: usize = 3 * 1024 * 1024;

/// Why a body was not decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DecodeError {
    /// It is not JSON (or YAML).
    Syntax(String),
    /// A field has the wrong type or form.
    Type(String),
    /// A value of another type than the field's.
    Mismatch {
        /// What it is, as `string` or `number 1.5`.
        found: String,
        /// The fields that lead there, as `spec.containers.name`.
        path: String,
        /// The type that has the last of them.
        of: String,
        /// The field's type, as upstream's code calls it.
        wanted: String,
    },
}

impl DecodeError {
    /// What is wrong, in a sentence.
    pub fn message(&self) -> String {
        match self {
            Self::Syntax(m) | Self::Type(m) => m.clone(),
            Self::Mismatch { found, path, wanted, .. } if path.is_empty() => {
                format!("json: cannot unmarshal {found} into Go value of type {wanted}")
            }
            Self::Mismatch { found, path, of, wanted } => {
                format!(
                    "json: cannot unmarshal {found} into Go struct field {of}.{path} of type {wanted}"
                )
            }
        }
    }

    /// The same of a value of type `ty`, which tells what has the field that is wrong.
    fn within(mut self, ty: &Type) -> Self {
        if let Self::Mismatch { path, of, .. } = &mut self {
            let mut owner = ty;
            let fields: Vec<&str> = path.split('.').collect();
            for name in &fields[..fields.len() - 1] {
                let field = owner.fields.iter().find(|field| field.name == *name);
                let Some(inner) = field.and_then(|field| field.shape.object()) else { break };
                owner = inner;
            }
            // Nobody's: read before it is known what kind the object is of.
            let unknown = matches!(path.as_str(), "kind" | "apiVersion");
            *of = if unknown { "" } else { owner.short_name() }.to_owned();
        }
        self
    }

    /// The answer to a request with this body, which should have been of this kind.
    pub fn for_body(&self, version: &str, kind: &str, body: &[u8]) -> ApiError {
        const HEAD: &str = r#"struct { APIVersion string "json:\"apiVersion,omitempty\""; Kind string "json:\"kind,omitempty\"" }"#;
        let unrecognized = match self {
            Self::Syntax(m) => m.clone(),
            Self::Mismatch { found, path, .. } if path.is_empty() => {
                format!("json: cannot unmarshal {found} into Go value of type {HEAD}")
            }
            Self::Mismatch { of, .. } if of.is_empty() => self.message(),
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
            summary(body)
        ))
    }
}

/// Why a whole document cannot be what upstream's code wants it to be.
pub fn misread(got: &Value, wanted: &str) -> String {
    json::mismatch::<&str>(got, false, &[], wanted).map_or_else(|e| e.message(), |_| String::new())
}

/// A value as upstream's code prints it: `map[a:1 b:[x y]]`.
pub fn go_text(value: &Value) -> String {
    let all = |parts: Vec<String>| parts.join(" ");
    match value.opened() {
        Value::Null => "<nil>".to_owned(),
        Value::Str(text) => text.to_string(),
        Value::Array(items) => format!("[{}]", all(items.iter().map(go_text).collect())),
        Value::Object(map) => {
            let members = map.iter().map(|(key, v)| format!("{key}:{}", go_text(v)));
            format!("map[{}]", all(members.collect()))
        }
        scalar => scalar.to_string(),
    }
}

/// What is shown of a body that is no object of ours.
pub fn summary(body: &[u8]) -> String {
    let shown = &body[..body.len().min(SHOWN_BYTES)];
    let text = match shown {
        [] => "<empty>".to_owned(),
        [b'{', ..] => String::from_utf8_lossy(shown).into_owned(),
        _ => shown.iter().map(|byte| format!("{byte:02x}")).collect(),
    };
    if shown.len() < body.len() { text + " ..." } else { text }
}

const SHOWN_BYTES: usize = 30;

/// The answer to a strict request whose body has complaints.
pub fn strict_error(version: &str, kind: &str, complaints: &[String]) -> ApiError {
    ApiError::BadRequest(format!(
        "{kind} in version \"{version}\" cannot be handled as a {kind}: strict decoding error: {}",
        complaints.join(", ")
    ))
}

//! Conversion between CEL values and JSON without a schema.

use apimachinery::value::Value;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::{MapValue, Val};
use crate::error::{EvalError, Result, fail};

/// Maximum extent of a value that is converted to JSON. Any storable object is smaller.
const MAX_JSON_EXTENT_BYTES: usize = 32 << 20;

impl From<&Value> for Val {
    fn from(value: &Value) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Bool(b) => Self::Bool(*b),
            Value::Int(n) => Self::Int(*n),
            Value::Float(n) => Self::Double(*n),
            Value::Str(text) => Self::text(text),
            Value::Array(items) => Self::list(items.iter().map(Self::from)),
            Value::Object(_) | Value::Raw(_) => {
                Self::map(value.members().map(|(key, value)| (key, value.into())))
            }
        }
    }
}

impl Val {
    /// Converts the value to JSON.
    ///
    /// # Errors
    ///
    /// Fails on a map key that is not a string, a type that JSON lacks, or a result that is larger
    /// than any storable object.
    pub fn to_json(&self) -> Result<Value, EvalError> {
        if self.extent().bytes > MAX_JSON_EXTENT_BYTES {
            return fail("the value is too large");
        }

        Ok(match self {
            Self::Null => Value::Null,
            Self::Bool(b) => Value::Bool(*b),
            Self::Int(n) => Value::Int(*n),
            Self::Uint(n) => Value::Int(i64::try_from(*n).or_else(|_| fail("integer overflow"))?),
            // Go writes 5.0 as 5, so it can set an integer field.
            Self::Double(n) if n.fract() == 0.0 && n.abs() < i64::MAX as f64 => {
                Value::Int(*n as i64)
            }
            Self::Double(n) if n.is_finite() => Value::Float(*n),
            Self::Bytes(bytes) => STANDARD.encode(bytes).into(),
            Self::String(_) | Self::Timestamp(_) | Self::Duration(_) => self.to_text()?.into(),
            Self::List(items) => {
                Value::Array(items.iter().map(Self::to_json).collect::<Result<_>>()?)
            }
            Self::Map(map) => map.to_json()?,
            Self::Optional(Some(value)) => value.to_json()?,
            Self::Optional(None) => return fail("optional.none() dereference"),
            _ => return fail(format!("cannot convert this {} to JSON", self.type_name())),
        })
    }
}

impl MapValue {
    fn to_json(&self) -> Result<Value> {
        let hidden = match self.hidden_fields() {
            Some(Val::Map(hidden)) => Some(hidden.iter()),
            _ => None,
        };

        let members =
            self.iter().chain(hidden.into_iter().flatten()).map(|(key, value)| match key {
                Val::String(key) => Ok((key.to_string(), value.to_json()?)),
                _ => fail(format!("map key is of type {}, not string", key.type_name())),
            });
        Ok(Value::Object(members.collect::<Result<_>>()?))
    }
}

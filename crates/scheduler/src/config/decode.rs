//! Decodes the types of the scheduler's configuration.

use apimachinery::canonical::canonicalize;
use apimachinery::{Value, schema};

/// The prefix of the configuration types in the schema tables.
pub(crate) const PACKAGE: &str = "io.k8s.kube-scheduler.config.v1";

/// All validation errors in a configuration file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub struct ConfigError(pub Vec<String>);

/// Decodes `value` as the named configuration type and applies defaults. Unknown fields are errors.
pub(crate) fn decode_typed(value: Value, name: &str) -> Result<Value, ConfigError> {
    let ty = schema::find_type(&format!("{PACKAGE}.{name}"));
    let ty = ty.ok_or_else(|| ConfigError(vec![format!("unknown configuration type {name}")]))?;
    let decoded =
        apimachinery::codec::normalize(value, ty).map_err(|e| ConfigError(vec![e.message()]))?;

    if !decoded.strict_errors.is_empty() {
        let violations = decoded.strict_errors.join(", ");
        return Err(ConfigError(vec![format!("strict decoding error: {violations}")]));
    }

    let mut value = decoded.value;
    canonicalize(&mut value, ty);
    Ok(value)
}

//! Counterparts of `serde_json`'s functions that all use one deserializer, the one for `&str`.

use serde::de::DeserializeOwned;
use serde_json::Value;

/// Decodes JSON text. It validates UTF-8 for the whole input, which is faster than per string.
///
/// # Errors
/// If the text is not valid JSON, or does not match `T`.
pub fn from_slice<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    serde_json::from_str(as_utf8(json)?)
}

/// Decodes a JSON value by way of its text, so it does not suit a hot path.
///
/// # Errors
/// If the value does not match `T`.
pub fn from_value<T: DeserializeOwned>(value: Value) -> serde_json::Result<T> {
    serde_json::from_str(&value.to_string())
}

fn as_utf8(json: &[u8]) -> serde_json::Result<&str> {
    str::from_utf8(json).map_err(serde::de::Error::custom)
}

//! A decoded query string.

use std::num::IntErrorKind;

use apimachinery::error::ApiError;

/// The decoded key-value pairs, in request order.
#[derive(Debug, Default)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    pub(crate) fn new(text: &str) -> Self {
        let pairs = form_urlencoded::parse(text.as_bytes());
        Self(pairs.map(|(k, v)| (k.into_owned(), v.into_owned())).collect())
    }

    /// Returns the first value of a key.
    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.0.iter().find(|(k, _)| k == key).map(|(_, v)| v.as_str())
    }

    /// Returns the first value of a key, or an empty string if it is absent.
    pub(crate) fn text(&self, key: &str) -> String {
        self.get(key).unwrap_or_default().to_owned()
    }

    /// Returns all values of a key.
    pub(crate) fn all(&self, key: &str) -> Vec<String> {
        self.0.iter().filter(|(k, _)| k == key).map(|(_, v)| v.clone()).collect()
    }

    /// Returns whether a boolean parameter is true. A bare key such as `?watch` is true.
    pub(crate) fn flag(&self, key: &str) -> bool {
        self.optional_flag(key) == Some(true)
    }

    /// Parses a boolean parameter, or returns `None` if it is absent. As upstream, everything
    /// except `0` and `false` (in any case) is true.
    pub(crate) fn optional_flag(&self, key: &str) -> Option<bool> {
        self.get(key).map(|v| v != "0" && !v.eq_ignore_ascii_case("false"))
    }

    /// Parses an integer parameter.
    ///
    /// # Errors
    ///
    /// Returns 400 if the value is not an integer.
    pub(crate) fn int(&self, key: &str) -> Result<Option<i64>, ApiError> {
        let Some(text) = self.get(key) else { return Ok(None) };
        text.parse::<i64>().map(Some).map_err(|error| {
            let reason = match error.kind() {
                IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => "value out of range",
                _ => "invalid syntax",
            };
            ApiError::BadRequest(format!("strconv.ParseInt: parsing {text:?}: {reason}"))
        })
    }
}

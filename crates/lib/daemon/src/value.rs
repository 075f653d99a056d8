//! Types for settings that are written as text, in a file, a flag or an environment variable alike.

use std::fmt::{self, Display};
use std::net::IpAddr;
use std::ops::Deref;
use std::str::FromStr;

use ipnet::IpNet;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// CIDRs, at most one per IP family, such as `10.244.0.0/16,fd00:244::/56`.
pub type Cidrs = CommaList<IpNet>;

/// IP addresses, at most one per IP family, such as `192.0.2.1,2001:db8::1`.
pub type IpAddresses = CommaList<IpAddr>;

/// A list that is written with commas, as Kubernetes' flags are. It can also be read from an array.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommaList<T>(pub Vec<T>);

/// A text that is not a value of its setting's type.
#[derive(Debug, thiserror::Error)]
#[error("{text:?}: {reason}")]
pub struct InvalidValue {
    text: String,
    reason: String,
}

fn parse<T: FromStr<Err: Display>>(text: &str) -> Result<T, InvalidValue> {
    let invalid = |error: T::Err| InvalidValue { text: text.to_owned(), reason: error.to_string() };
    text.parse().map_err(invalid)
}

impl<T> Default for CommaList<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Deref for CommaList<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.0
    }
}

impl<T> FromIterator<T> for CommaList<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        Self(items.into_iter().collect())
    }
}

impl<T: FromStr<Err: Display>> FromStr for CommaList<T> {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(parse).collect()
    }
}

impl<T: Display> Display for CommaList<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&Vec::from_iter(self.iter().map(T::to_string)).join(","))
    }
}

impl<T: Display> Serialize for CommaList<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de, T: FromStr<Err: Display>> Deserialize<'de> for CommaList<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "expected a text with commas, or an array of texts")]
        enum Written {
            Text(String),
            Array(Vec<String>),
        }

        let text = match Written::deserialize(deserializer)? {
            Written::Text(text) => text,
            Written::Array(items) => items.join(","),
        };
        text.parse().map_err(D::Error::custom)
    }
}

/// For `#[serde(with = "optional")]` on an `Option` whose value is written as text, such as a path
/// or an IP address. TOML has no null, so `None` is written as `""`.
pub mod optional {
    use super::{Deserialize, Deserializer, Display, FromStr, Serialize, Serializer, parse};

    /// Writes `None` as an empty text.
    ///
    /// # Errors
    /// If the serializer fails.
    pub fn serialize<T: Serialize, S: Serializer>(
        value: &Option<T>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        match value {
            Some(value) => value.serialize(serializer),
            None => serializer.serialize_str(""),
        }
    }

    /// Reads an empty text as `None`.
    ///
    /// # Errors
    /// If the text is not a valid `T`.
    pub fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<T>, D::Error> {
        let text = Some(String::deserialize(deserializer)?).filter(|text| !text.is_empty());
        text.map(|text| parse(&text)).transpose().map_err(serde::de::Error::custom)
    }
}

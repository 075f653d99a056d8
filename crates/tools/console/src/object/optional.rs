//! Reads the optional fields of API types, for which a missing value is like an empty one.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};

/// An optional string.
pub(crate) trait Text {
    fn text(&self) -> &str;
}

impl Text for Option<String> {
    fn text(&self) -> &str {
        self.as_deref().unwrap_or_default()
    }
}

/// An optional list.
pub(crate) trait Items<T> {
    fn items(&self) -> &[T];
}

impl<T> Items<T> for Option<Vec<T>> {
    fn items(&self) -> &[T] {
        self.as_deref().unwrap_or_default()
    }
}

/// An optional time, in any of the API's types.
pub(crate) trait When {
    fn when(&self) -> Option<Timestamp>;
}

impl When for Option<Time> {
    fn when(&self) -> Option<Timestamp> {
        self.as_ref().map(|time| time.0)
    }
}

impl When for Option<MicroTime> {
    fn when(&self) -> Option<Timestamp> {
        self.as_ref().map(|time| time.0)
    }
}

impl When for Option<kinds::Time> {
    fn when(&self) -> Option<Timestamp> {
        self.map(|time| time.0)
    }
}

/// An optional `ResourceList`.
pub(crate) trait Amounts {
    /// Returns the amount of a resource in cores, bytes or pieces, or 0.
    fn amount(&self, resource: &str) -> f64;
}

impl Amounts for Option<BTreeMap<String, Quantity>> {
    fn amount(&self, resource: &str) -> f64 {
        self.as_ref().and_then(|list| list.get(resource)).map_or(0.0, quantity)
    }
}

pub(crate) fn quantity(quantity: &Quantity) -> f64 {
    apimachinery::quantity::Quantity::parse(&quantity.0).map_or(0.0, |parsed| parsed.as_f64())
}

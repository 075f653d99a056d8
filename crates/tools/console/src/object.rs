//! A cached object of any kind. It is untyped, because pages also show custom resources.

use apimachinery::meta;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;
use client::Key;
use jiff::Timestamp;
use wire::apiserver as pb;

use crate::certificate::Certificate;
use crate::health::{self, Health, Status};
use crate::secrets;

#[derive(Clone, Debug)]
pub(crate) struct Object {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    /// The fields that the watch selected, without the values of a Secret.
    pub(crate) value: Value,
    /// The API server's table cells, as of the object's last change.
    pub(crate) cells: Vec<String>,
    /// `None` if the object has no status to judge, as for a ConfigMap.
    pub(crate) status: Option<Status>,
    /// The certificate of a TLS Secret.
    pub(crate) certificate: Option<Box<Certificate>>,
}

impl Object {
    pub(crate) fn new(mut value: Value, cells: Vec<String>, now: Timestamp) -> Self {
        let certificate = secrets::is_secret(&value).then(|| Certificate::of_secret(&value));
        secrets::redact(&mut value);

        Self {
            namespace: meta::namespace(&value).to_owned(),
            name: meta::name(&value).to_owned(),
            uid: meta::uid(&value).to_owned(),
            status: health::assess(&value, now),
            certificate: certificate.flatten().map(Box::new),
            value,
            cells,
        }
    }

    pub(crate) fn decode(object: pb::Object, now: Timestamp) -> Result<Self, client::Error> {
        Ok(Self::new(parse_json(&object)?, object.cells, now))
    }

    #[cfg(test)]
    pub(crate) fn from_yaml(yaml: &str) -> Self {
        let parsed = apimachinery::codec::yaml::parse(yaml.as_bytes()).unwrap();
        Self::new(parsed.value, Vec::new(), Timestamp::UNIX_EPOCH)
    }

    pub(crate) fn typed<T: client::client::Object>(&self) -> Option<T> {
        client::json::from_slice(&self.value.to_bytes()).ok()
    }

    pub(crate) fn key(&self) -> Key {
        Key::new(&self.namespace, &self.name)
    }

    pub(crate) fn kind(&self) -> &str {
        self.value["kind"].text()
    }

    pub(crate) fn health(&self) -> Health {
        self.status.as_ref().map_or(Health::Inactive, |status| status.health)
    }

    pub(crate) fn created(&self) -> &str {
        meta::creation_timestamp(&self.value).unwrap_or_default()
    }

    pub(crate) fn controller_uid(&self) -> Option<&str> {
        meta::controller(&self.value).map(|owner| owner["uid"].text())
    }

    /// Returns the node of a pod, or an empty string.
    pub(crate) fn node_name(&self) -> &str {
        self.value["spec"]["nodeName"].text()
    }

    /// Returns when an Event last occurred.
    pub(crate) fn last_seen(&self) -> &str {
        let event = &self.value;
        let times =
            [&event["series"]["lastObservedTime"], &event["lastTimestamp"], &event["eventTime"]];
        times.into_iter().find_map(Value::as_str).unwrap_or(self.created())
    }
}

pub(crate) fn parse_json(object: &pb::Object) -> Result<Value, client::Error> {
    apimachinery::codec::json::parse(&object.json)
        .map_err(|error| client::Error::Codec(error.to_string()))
}

pub(crate) fn to_yaml(value: &Value) -> String {
    String::from_utf8_lossy(&apimachinery::codec::yaml::encode(value)).into_owned()
}

/// Returns a resource quantity in cores or bytes, or 0 if it is missing.
pub(crate) fn quantity(value: &Value) -> f64 {
    Quantity::parse(value.text()).map_or(0.0, Quantity::as_f64)
}

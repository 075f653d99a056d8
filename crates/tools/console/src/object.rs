//! A cached object of any kind: its metadata and conditions, and the typed fields of a known kind.

pub(crate) mod gateway;
mod optional;
mod status;
mod typed;
mod workload;

use std::sync::Arc;

use apimachinery::value::Value;
use client::informer::CachedObject;
use client::{Key, json};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use wire::apiserver as pb;

use crate::health::{Health, Status};
use crate::secrets;
pub(crate) use optional::{Amounts, Items, Text, When, quantity};
pub(crate) use status::{assess, container_status};
pub(crate) use typed::{CustomWorkload, Typed, Variant};
pub(crate) use workload::{Replicas, container_statuses, containers};

#[derive(Clone, Debug)]
pub(crate) struct Object {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) api_version: String,
    kind: String,
    pub(crate) metadata: ObjectMeta,
    pub(crate) conditions: Vec<Condition>,
    typed: Arc<Typed>,
    /// The fields that the query selected, without the values of a Secret.
    pub(crate) json: Arc<[u8]>,
    /// The API server's table cells, as of the object's last change.
    pub(crate) cells: Vec<String>,
    /// `None` if the object has no status to judge, as for a ConfigMap.
    pub(crate) status: Option<Status>,
}

/// A condition of any kind of object. A custom resource may lack any of the fields.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Condition {
    #[serde(rename = "type")]
    pub(crate) type_: String,
    pub(crate) status: String,
    pub(crate) reason: Option<String>,
    pub(crate) message: Option<String>,
    last_transition_time: Option<String>,
}

impl Condition {
    pub(crate) fn since(&self) -> Option<Timestamp> {
        apimachinery::time::parse(self.last_transition_time.as_ref()?)
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Header {
    api_version: String,
    kind: String,
    metadata: ObjectMeta,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ConventionalObject {
    status: ConventionalStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ConventionalStatus {
    conditions: Vec<ListedCondition>,
}

/// One malformed condition must not hide the others.
#[derive(Deserialize)]
#[serde(untagged)]
enum ListedCondition {
    Valid(Condition),
    Malformed(IgnoredAny),
}

impl CachedObject for Object {
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
}

impl Object {
    pub(crate) fn decode(raw: &[u8], cells: &[String], now: Timestamp) -> serde_json::Result<Self> {
        let Header { api_version, kind, mut metadata } = json::from_slice(raw)?;
        let typed = Typed::decode(&api_version, &kind, raw);
        let conventional: ConventionalObject = json::from_slice(raw).unwrap_or_default();
        let conditions =
            conventional.status.conditions.into_iter().filter_map(|listed| match listed {
                ListedCondition::Valid(condition) => Some(condition),
                ListedCondition::Malformed(_) => None,
            });

        let mut shown = Arc::from(raw);
        if (&*api_version, &*kind) == ("v1", "Secret") {
            let mut secret = Value::from(json::from_slice::<serde_json::Value>(raw)?);
            secrets::redact(&mut secret);
            shown = secret.to_bytes().into();
            metadata = json::from_slice::<Header>(&shown)?.metadata;
        }

        let mut object = Self {
            namespace: metadata.namespace.text().to_owned(),
            name: metadata.name.text().to_owned(),
            uid: metadata.uid.text().to_owned(),
            api_version,
            kind,
            metadata,
            conditions: conditions.collect(),
            typed: Arc::new(typed),
            json: shown,
            cells: cells.to_vec(),
            status: None,
        };
        object.status = assess(&object, now);
        Ok(object)
    }

    pub(crate) fn read(object: &pb::Object, now: Timestamp) -> Result<Self, client::Error> {
        Self::decode(&object.json, &object.cells, now).map_err(codec_error)
    }

    #[cfg(test)]
    pub(crate) fn from_yaml(yaml: &str) -> Self {
        let json = parse_yaml::<serde_json::Value>(yaml).to_string();
        Self::decode(json.as_bytes(), &[], Timestamp::UNIX_EPOCH).unwrap()
    }

    pub(crate) fn typed(&self) -> &Typed {
        &self.typed
    }

    /// Returns the object's fields, if it is a `T`.
    pub(crate) fn get<T: Variant>(&self) -> Option<&T> {
        T::of(&self.typed)
    }

    pub(crate) fn key(&self) -> Key {
        Key::new(&self.namespace, &self.name)
    }

    pub(crate) fn group(&self) -> &str {
        apimachinery::meta::split_api_version(&self.api_version).0
    }

    pub(crate) fn kind(&self) -> &str {
        &self.kind
    }

    pub(crate) fn health(&self) -> Health {
        self.status.as_ref().map_or(Health::Inactive, |status| status.health)
    }

    pub(crate) fn created(&self) -> Option<Timestamp> {
        self.metadata.creation_timestamp.when()
    }

    pub(crate) fn label(&self, name: &str) -> Option<&str> {
        self.metadata.labels.as_ref()?.get(name).map(String::as_str)
    }

    pub(crate) fn annotation(&self, name: &str) -> Option<&str> {
        self.metadata.annotations.as_ref()?.get(name).map(String::as_str)
    }

    pub(crate) fn controller(&self) -> Option<&OwnerReference> {
        self.metadata.owner_references.items().iter().find(|owner| owner.controller == Some(true))
    }

    pub(crate) fn controller_uid(&self) -> Option<&str> {
        self.controller().map(|owner| owner.uid.as_str())
    }

    pub(crate) fn condition(&self, type_: &str) -> Option<&Condition> {
        self.conditions.iter().find(|condition| condition.type_ == type_)
    }

    /// Returns whether the object has this condition with the status `True`.
    pub(crate) fn is_true(&self, type_: &str) -> bool {
        self.condition(type_).is_some_and(|condition| condition.status == "True")
    }

    /// Returns when an Event last occurred.
    pub(crate) fn last_seen(&self) -> Option<Timestamp> {
        let time = match self.typed() {
            Typed::Event(event) => {
                let series =
                    event.series.as_ref().and_then(|series| series.last_observed_time.when());
                series.or(event.last_timestamp.when()).or(event.event_time.when())
            }
            Typed::NewEvent(event) => {
                let series = event.series.as_ref().map(|series| series.last_observed_time.0);
                series.or(event.deprecated_last_timestamp.when()).or(event.event_time.when())
            }
            _ => None,
        };
        time.or(self.created())
    }
}

fn codec_error(error: impl ToString) -> client::Error {
    client::Error::Codec(error.to_string())
}

/// Decodes the JSON of a response.
pub(crate) fn parse<T: DeserializeOwned>(raw: &[u8]) -> Result<T, client::Error> {
    json::from_slice(raw).map_err(codec_error)
}

/// Decodes an object for the editor, which handles any kind.
pub(crate) fn parse_json(object: &pb::Object) -> Result<Value, client::Error> {
    apimachinery::codec::json::parse(&object.json).map_err(codec_error)
}

pub(crate) fn to_yaml(value: &Value) -> String {
    String::from_utf8_lossy(&apimachinery::codec::yaml::encode(value)).into_owned()
}

#[cfg(test)]
pub(crate) fn parse_yaml<T: DeserializeOwned>(yaml: &str) -> T {
    parse(&apimachinery::codec::yaml::parse(yaml.as_bytes()).unwrap().value.to_bytes()).unwrap()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Service;

    use super::*;

    #[test]
    fn secret_keeps_only_its_keys() {
        let secret = Object::from_yaml(
            "{apiVersion: v1, kind: Secret, data: {password: c2VjcmV0},
              metadata: {annotations: {kapp.k14s.io/original: c2VjcmV0}}}",
        );

        let everything = format!("{secret:?} {}", String::from_utf8_lossy(&secret.json));
        assert!(!everything.contains("c2VjcmV0"), "{everything}");
        assert_eq!(secret.get::<secrets::SecretSummary>().unwrap().keys, ["password"]);
    }

    #[test]
    fn unconventional_status_does_not_hide_an_object() {
        let service = "{apiVersion: v1, kind: Service, status: {conditions: [{type: Ready}]}}";
        assert!(Object::from_yaml(service).get::<Service>().is_some());

        let custom =
            "{apiVersion: example.com/v1, kind: Pod, metadata: {name: a}, spec: 1, status: fine}";
        assert_eq!(Object::from_yaml(custom).name, "a");

        let mixed = "status: {conditions: [7, {type: Other, status: true}, {type: Ready, status: 'False'}]}";
        assert_eq!(Object::from_yaml(mixed).health(), Health::Failing);
    }
}

//! References to objects, and objects of any kind with only their metadata parsed.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use apimachinery::meta::split_api_version;
use apimachinery::raw_json::members;
use bytes::Bytes;
use jiff::Timestamp;
use k8s_openapi::Resource;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, OwnerReference};
use kinds::condition::printable;
use kinds::problem::ObjectName;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

pub(crate) type Labels = BTreeMap<String, String>;

/// A kind, in any version.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupKind {
    /// The API group. Empty for the core group.
    pub group: String,
    /// The kind, such as `Deployment`.
    pub kind: String,
}

impl GroupKind {
    /// Returns the kind with this group and name.
    pub fn new(group: &str, kind: &str) -> Self {
        Self { group: group.to_owned(), kind: kind.to_owned() }
    }

    pub(crate) fn of<K: Resource>() -> Self {
        Self::new(K::GROUP, K::KIND)
    }

    pub(crate) fn is<K: Resource>(&self) -> bool {
        self.group == K::GROUP && self.kind == K::KIND
    }

    /// Returns a reference to an object of this kind.
    pub fn named(&self, namespace: &str, name: &str) -> ObjectRef {
        ObjectRef { kind: self.clone(), namespace: namespace.to_owned(), name: name.to_owned() }
    }
}

/// Names an object, which need not exist. Displays as `Deployment "web"`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectRef {
    /// The group and kind.
    pub kind: GroupKind,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    /// `metadata.name`.
    pub name: String,
}

impl ObjectRef {
    pub(crate) fn new<K: Resource>(namespace: &str, name: &str) -> Self {
        GroupKind::of::<K>().named(namespace, name)
    }

    pub(crate) fn is<K: Resource>(&self) -> bool {
        self.kind.is::<K>()
    }

    /// Returns a reference to another object in the same namespace.
    pub(crate) fn sibling<K: Resource>(&self, name: &str) -> Self {
        Self::new::<K>(&self.namespace, name)
    }
}

impl From<&ObjectRef> for ObjectName {
    /// A tenant can refer to a missing object by any text.
    fn from(object: &ObjectRef) -> Self {
        Self {
            group: printable(&object.kind.group),
            kind: printable(&object.kind.kind),
            namespace: printable(&object.namespace),
            name: printable(&object.name),
        }
    }
}

impl From<ObjectName> for ObjectRef {
    fn from(ObjectName { group, kind, namespace, name }: ObjectName) -> Self {
        Self { kind: GroupKind { group, kind }, namespace, name }
    }
}

impl fmt::Display for ObjectRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?}", self.kind.kind, self.name)
    }
}

/// The JSON of an object. It may be decompressed for each call, so a long list takes little memory.
pub trait ObjectJson {
    /// Returns the same bytes each time.
    fn bytes(&self) -> Bytes;
}

impl ObjectJson for Bytes {
    fn bytes(&self) -> Bytes {
        self.clone()
    }
}

/// An object of any kind. The JSON is shared with the reader, so a long list takes little memory.
pub(crate) struct Object {
    pub(crate) reference: ObjectRef,
    pub(crate) metadata: Metadata,
    json: Arc<dyn ObjectJson>,
    /// Where `json` has these fields, which come after the long `managedFields`.
    spec: Range<usize>,
    status: Range<usize>,
    /// Many rules ask these of every pod, so they are read while the JSON is at hand.
    is_ready: bool,
    is_finished: bool,
}

impl fmt::Debug for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.reference, f)
    }
}

/// The parts of `ObjectMeta` that relate objects to each other.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    name: String,
    namespace: String,
    pub(crate) uid: String,
    pub(crate) generation: i64,
    pub(crate) creation_timestamp: Timestamp,
    pub(crate) deletion_timestamp: Option<Timestamp>,
    pub(crate) labels: Labels,
    pub(crate) finalizers: Vec<String>,
    pub(crate) owner_references: Vec<OwnerReference>,
}

/// A status condition of any kind.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Condition {
    #[serde(rename = "type")]
    pub(crate) type_: String,
    pub(crate) status: String,
    pub(crate) reason: String,
    pub(crate) message: String,
}

impl Condition {
    pub(crate) fn is_true(&self) -> bool {
        self.status == "True"
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.type_, self.status)?;
        if !self.reason.is_empty() {
            write!(f, " ({})", self.reason)?;
        }
        if !self.message.is_empty() {
            write!(f, ": {}", self.message)?;
        }
        Ok(())
    }
}

impl well_known::annotations::Annotated for Object {
    fn annotation_text(&self, name: &str) -> Option<impl AsRef<str>> {
        self.annotation(name)
    }
}

impl Object {
    pub(crate) fn new(kind: &GroupKind, json: Arc<dyn ObjectJson>) -> Self {
        let bytes = json.bytes();
        let mut metadata = Metadata::default();
        let mut spec = Range::default();
        let mut status = Range::default();
        for (key, value) in members(&bytes) {
            match key {
                b"metadata" => metadata = parse_field(&bytes[value], &[]).unwrap_or_default(),
                b"spec" => spec = value,
                b"status" => status = value,
                _ => {}
            }
        }

        let status_json = &bytes[status.clone()];
        let conditions: Vec<Condition> =
            parse_field(status_json, &["conditions"]).unwrap_or_default();
        let ready = conditions.iter().find(|condition| condition.type_ == "Ready");
        let is_ready = ready.is_some_and(Condition::is_true);
        let phase: String = parse_field(status_json, &["phase"]).unwrap_or_default();
        let is_finished = kind.kind == "Pod" && matches!(&*phase, "Succeeded" | "Failed");

        let reference = kind.named(&metadata.namespace, &metadata.name);
        Self { reference, metadata, json, spec, status, is_ready, is_finished }
    }

    pub(crate) fn name(&self) -> &str {
        &self.reference.name
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.reference.namespace
    }

    pub(crate) fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    /// Parses the field at `path`. Returns the default if it is absent or has another type.
    pub(crate) fn field<T: DeserializeOwned + Default>(&self, path: &[&str]) -> T {
        let json = self.json.bytes();
        let parsed = match path {
            ["spec", rest @ ..] => parse_field(&json[self.spec.clone()], rest),
            ["status", rest @ ..] => parse_field(&json[self.status.clone()], rest),
            _ => parse_field(&json, path),
        };
        parsed.unwrap_or_default()
    }

    /// Returns whether the object's JSON has a text, which is much cheaper than parsing it.
    pub(crate) fn mentions(&self, text: &str) -> bool {
        std::str::from_utf8(&self.json.bytes()).is_ok_and(|json| json.contains(text))
    }

    pub(crate) fn spec<T: DeserializeOwned + Default>(&self) -> T {
        self.field(&["spec"])
    }

    pub(crate) fn status<T: DeserializeOwned + Default>(&self) -> T {
        self.field(&["status"])
    }

    pub(crate) fn annotation(&self, key: &str) -> Option<String> {
        self.field(&["metadata", "annotations", key])
    }

    pub(crate) fn phase(&self) -> String {
        self.field(&["status", "phase"])
    }

    /// Returns whether this is a pod that will not run again.
    pub(crate) fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Leaves out the malformed ones, which a custom resource can have.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let listed: Vec<Box<RawValue>> = self.field(&["status", "conditions"]);
        listed.iter().filter_map(|condition| serde_json::from_str(condition.get()).ok()).collect()
    }

    pub(crate) fn condition(&self, type_: &str) -> Option<Condition> {
        self.conditions().into_iter().find(|condition| condition.type_ == type_)
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// Returns the owner that is marked as the object's controller.
    pub(crate) fn controller(&self) -> Option<ObjectRef> {
        let owners = &self.metadata.owner_references;
        let owner = owners.iter().find(|owner| owner.controller == Some(true))?;
        let (group, _version) = split_api_version(&owner.api_version);
        Some(GroupKind::new(group, &owner.kind).named(self.namespace(), &owner.name))
    }

    /// Estimates the memory that the parsed metadata takes, in bytes.
    pub(crate) fn size_estimate(&self) -> usize {
        let Metadata { labels, finalizers, owner_references, .. } = &self.metadata;
        let owners =
            owner_references.iter().flat_map(|o| [&o.api_version, &o.kind, &o.name, &o.uid]);
        let strings = labels.keys().chain(labels.values()).chain(finalizers).chain(owners);

        size_of::<Self>() + strings.map(|text| 2 * size_of::<String>() + text.len()).sum::<usize>()
    }
}

fn parse_field<T: DeserializeOwned>(json: &[u8], path: &[&str]) -> Option<T> {
    let value = path.iter().try_fold(json, |parent, name| {
        let (_, range) = members(parent).find(|(key, _)| *key == name.as_bytes())?;
        parent.get(range)
    })?;
    typed_objects::json::from_slice(value).ok()
}

/// Returns whether `labels` has every key and value of `required`.
pub(crate) fn has_labels(labels: &Labels, required: &Labels) -> bool {
    required.iter().all(|(key, value)| labels.get(key) == Some(value))
}

/// Returns whether a label selector matches. An empty selector matches everything.
pub(crate) fn selector_matches(selector: &LabelSelector, labels: &Labels) -> bool {
    component_helpers::label_selector::matches(selector, Some(labels))
}

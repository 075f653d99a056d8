//! The record of one change, as the store's marker and the journal hold it.

use apimachinery::history::is_replica_resource;
use bytes::Bytes;
use wire::apiserver::change::Operation;
use wire::apiserver::{Change, ObjectKey};

/// A longer name of an object, a user or a field manager is cut to this many characters.
const MAX_NAME_CHARS: usize = 256;

/// A change without its versions. The store and the journal hold it in this encoding.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Record {
    /// Its `id` is set once the write has a revision.
    #[prost(message, required, tag = "1")]
    pub change: Change,
    /// The object's key in the store, which also selects the key that encrypts its versions.
    #[prost(bytes = "bytes", tag = "2")]
    pub storage_key: Bytes,
    /// Whether an earlier write of this API server was committed without a record.
    #[prost(bool, tag = "3")]
    pub follows_gap: bool,
    /// The size of the versions in the journal.
    #[prost(uint64, tag = "4")]
    pub versions_bytes: u64,
}

impl Record {
    /// Returns the object that was changed.
    pub fn object(&self) -> &ObjectKey {
        static NONE: ObjectKey = ObjectKey {
            group: String::new(),
            resource: String::new(),
            namespace: String::new(),
            name: String::new(),
        };
        self.change.object.as_ref().unwrap_or(&NONE)
    }

    /// Returns the namespace whose history has this change.
    pub fn scope(&self) -> &str {
        scope_of(self.object())
    }

    /// Cuts a name that is too long, such as a Role may have, and returns whether it did. With a few
    /// hundred of those, a tenant would displace all other records.
    pub(crate) fn cut_long_name(&mut self) -> bool {
        let Some(object) = &mut self.change.object else { return false };
        let name = bounded(&object.name);
        if name == object.name {
            return false;
        }

        object.name = name;
        self.storage_key = Bytes::new();
        true
    }

    /// Returns whether this change is of little value, and must not displace the others.
    pub(crate) fn is_routine(&self) -> bool {
        let Change { automatic, controller, .. } = &self.change;
        let ObjectKey { group, resource, .. } = self.object();

        (!controller.is_empty() && is_replica_resource(group, resource))
            || (*automatic && self.change.operation() != Operation::Delete)
    }
}

/// Returns an object's namespace or, for a Namespace, its name.
pub fn scope_of(object: &ObjectKey) -> &str {
    let is_namespace = object.group.is_empty() && object.resource == "namespaces";
    if is_namespace { &object.name } else { &object.namespace }
}

/// Cuts the name of an object, a user or a field manager to the length that a record keeps.
pub fn bounded(name: &str) -> String {
    name.chars().take(MAX_NAME_CHARS).collect()
}

//! The writes to the API that a compilation asks for. Each is the difference between what the cache
//! has and what it should have, so every control-plane host can make them.

use client::client::Object;
use client::{Key, Kind};
use k8s_openapi::api::core::v1::ObjectReference;
use serde_json::Value;

#[derive(Debug, Clone)]
pub(crate) struct Write {
    pub(crate) kind: Kind,
    pub(crate) key: Key,
    pub(crate) change: Change,
    /// The object that gets an event if the write fails.
    pub(crate) on_behalf_of: Option<ObjectReference>,
}

#[derive(Debug, Clone)]
pub(crate) enum Change {
    /// A merge patch of the status, which applies only to this version of the object.
    Status {
        status: Value,
        resource_version: String,
    },
    /// Creates the object, unless it exists.
    Create(Value),
    /// A server-side apply. Only an object that is known to be ours is forced.
    Apply {
        body: Value,
        force: bool,
    },
    Delete {
        uid: String,
    },
}

impl Write {
    pub(crate) fn new<T: Object>(key: Key, change: Change) -> Self {
        Self { kind: Kind::of::<T>(), key, change, on_behalf_of: None }
    }

    pub(crate) fn status<T: Object>(object: &T, status: Value) -> Self {
        let resource_version = object.metadata().resource_version.clone().unwrap_or_default();
        Self::new::<T>(
            Key::from_meta(object.metadata()),
            Change::Status { status, resource_version },
        )
    }

    pub(crate) fn delete<T: Object>(object: &T) -> Self {
        let uid = object.metadata().uid.clone().unwrap_or_default();
        Self::new::<T>(Key::from_meta(object.metadata()), Change::Delete { uid })
    }
}

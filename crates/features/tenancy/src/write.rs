//! What the rules look at: a write, and the stored objects.

use std::sync::Arc;

use apimachinery::meta;
use apimachinery::value::Value;
use well_known::workloads::WORKLOADS;

use crate::LABEL;

/// The stored objects that the rules read.
pub trait Cluster {
    /// Returns the object of a resource such as `namespaces` that has the key `name` or `namespace/name`.
    fn get(&self, resource: &str, key: &str) -> Option<Arc<Value>>;

    /// Returns all objects of a resource.
    fn list(&self, resource: &str) -> Vec<Arc<Value>>;
}

/// A create, an update or a delete.
#[derive(Debug, Clone, Copy)]
pub struct Write<'a> {
    /// The name of its author.
    pub user: &'a str,
    /// The API group, and the plural name.
    pub resource: (&'a str, &'a str),
    /// Empty for an object that is in none.
    pub namespace: &'a str,
    /// The object as it would be stored, or the one that is deleted.
    pub object: &'a Value,
    /// What an update replaces.
    pub old: Option<&'a Value>,
    /// Whether it is a delete.
    pub is_delete: bool,
}

impl Write<'_> {
    /// Returns the pod or the pod template in a version of the object.
    pub(crate) fn pod_of<'v>(&self, object: &'v Value) -> Option<&'v Value> {
        let workload =
            WORKLOADS.iter().find(|kind| (kind.group(), kind.plural()) == self.resource)?;
        object.at(workload.pod_path)
    }

    /// Returns whether it creates a confined namespace, or confines one.
    #[must_use]
    pub fn confines_namespace(&self) -> bool {
        self.resource == ("", "namespaces")
            && has_label(self.object)
            && !self.old.is_some_and(has_label)
    }
}

pub(crate) fn has_label(namespace: &Value) -> bool {
    meta::label(namespace, LABEL).is_some()
}

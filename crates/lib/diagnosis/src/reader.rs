//! The inputs of a diagnosis.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use jiff::Timestamp;
use kinds::route_traffic::RouteTraffic;

use crate::object::{GroupKind, ObjectJson, ObjectRef};

/// The reason of the Events of [`ClusterReader::rejected_writes`], and of their findings.
pub const REJECTED_WRITE_REASON: &str = "WriteRejected";

/// Read access to a cluster, with the permissions of the user who asked for the diagnosis.
///
/// Objects are JSON in the preferred version of their kind. Calls may block.
pub trait ClusterReader {
    /// Returns the kinds that can be listed.
    fn kinds(&self) -> Vec<ServedKind>;

    /// Returns an object, or `None` if it does not exist.
    fn get(&self, object: &ObjectRef) -> Result<Option<Bytes>, ReadError>;

    /// Lists the objects of a kind. An empty `namespace` selects all namespaces.
    fn list(
        &self,
        kind: &GroupKind,
        namespace: &str,
    ) -> Result<Vec<Arc<dyn ObjectJson>>, ReadError>;

    /// Returns the latest changes that users made to an object, newest first.
    fn changes(&self, object: &ObjectRef) -> Result<Vec<Change>, ReadError>;

    /// Returns the last lines of a container's log.
    fn log_tail(&self, log: &ContainerLog) -> Result<String, ReadError>;

    /// Returns the TCP sockets on which a pod listens.
    fn listening_sockets(&self, pod: &ObjectRef) -> Result<Vec<SocketAddr>, ReadError>;

    /// Returns each host's report on each route of a namespace, or of all if that is empty.
    fn traffic(&self, namespace: &str) -> Result<Vec<RouteTraffic>, ReadError>;

    /// Returns the Events in a namespace, or in all if that is empty, with which the API servers
    /// report the writes that they keep rejecting. Unlike a list of all Events, it is cheap.
    fn rejected_writes(&self, namespace: &str) -> Result<Vec<Bytes>, ReadError>;

    /// Asks the scheduler why a pod is unschedulable.
    fn explain_scheduling(&self, pod: &ObjectRef) -> Result<SchedulingExplanation, ReadError>;

    /// Returns whether writes to the store time out. No host can report the cause then.
    fn are_writes_stalled(&self) -> bool {
        false
    }

    /// Returns whether the diagnosis must stop and report what it has found so far.
    fn is_cancelled(&self) -> bool;
}

/// Why a read returned nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The user lacks permission.
    #[error("forbidden")]
    Forbidden,
    /// The objects exceed the memory limit of one diagnosis.
    #[error("too many objects")]
    TooLarge,
    /// The diagnosis or this read ran out of time.
    #[error("timed out")]
    TimedOut,
    /// The server returned this error.
    #[error("{0}")]
    Failed(String),
}

/// A kind that the API server serves.
#[derive(Debug, Clone)]
pub struct ServedKind {
    /// The group and kind.
    pub kind: GroupKind,
    /// Its objects belong to namespaces.
    pub is_namespaced: bool,
    /// A CRD defines it.
    pub is_custom: bool,
}

/// A change from the cluster's history.
#[derive(Debug, Clone)]
pub struct Change {
    /// The argument of `ironclad undo`.
    pub id: i64,
    /// When it was made.
    pub time: Timestamp,
    /// The name of the user who made it.
    pub user: String,
    /// What happened to the object.
    pub kind: ChangeKind,
    /// What an update changed, such as `image: web:1 → web:2`.
    pub summary: String,
    /// The paths that an update changed, such as `spec.template.spec.containers[web].image`.
    pub fields: Vec<String>,
}

/// The operation of a [`Change`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// The object was created.
    Created,
    /// Its content, labels or annotations were changed.
    Updated,
    /// It was deleted.
    Deleted,
}

/// Identifies the log of one run of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerLog {
    /// The container's pod.
    pub pod: ObjectRef,
    /// The container's name.
    pub container: String,
    /// Selects the run before the current one, as `kubectl logs --previous` does.
    pub previous: bool,
    /// Selects the log that the node has kept of a deleted pod.
    pub deleted: bool,
}

/// The scheduler's view of an unschedulable pod.
#[derive(Debug, Clone, Default)]
pub struct SchedulingExplanation {
    /// One line per reason, with the nodes that it rules out.
    pub rejections: Vec<String>,
    /// Single changes that would make the pod schedulable, smallest first.
    pub hints: Vec<SchedulingHint>,
}

/// A change that would let one node run the pod.
#[derive(Debug, Clone)]
pub struct SchedulingHint {
    /// An instruction, such as `tolerate the taint gpu:NoSchedule`.
    pub change: String,
    /// The node's name.
    pub node: String,
}

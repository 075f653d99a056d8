//! Finds the root causes of failures in a cluster. `ironclad why` and the web console show the
//! results, which they get from the API server's `Diagnosis` gRPC service.
//!
//! The crate does no I/O. Each result is a function of the time and of what a [`ClusterReader`]
//! returns, so it cannot contain anything that the reader withholds.
//!
//! | Module | Purpose |
//! |---|---|
//! | `reader` | The inputs: objects, changes, logs, sockets and the scheduler's explanations |
//! | `finding` | The outputs: causes, evidence and fixes |
//! | `cluster` | Reads on demand, caches, and follows references between objects |
//! | `node_conditions` | The faults of a node, also for `ironclad status` and the console |
//! | `problems` | Which findings the cluster records, and for whom |
//! | `redaction` | Keeps the words of logs out of what is recorded |
//! | `rules` | What can be wrong with each kind, and with a connection from a pod to a Service |
//!
//! A rule assesses one object. If the object fails because of another one, the rule returns that
//! object's findings instead of its own symptom. Findings with the same cause are then merged.

mod cluster;
mod collection;
mod command;
mod finding;
pub mod node_conditions;
mod object;
mod problems;
mod reader;
mod redaction;
mod rules;
mod text;

use jiff::Timestamp;

pub use finding::{Assessment, Evidence, EvidenceSource, Finding, Fix, Health};
pub use object::{GroupKind, ObjectJson, ObjectRef};
pub use problems::{Scan, scan};
pub use reader::{
    Change, ChangeKind, ClusterReader, ContainerLog, REJECTED_WRITE_REASON, ReadError,
    SchedulingExplanation, SchedulingHint, ServedKind,
};
pub use rules::connection::{Connection, Step, Trace};
pub use rules::rejected_write::{CLUSTER_EVENT_NAMESPACE, MAX_RETRY_SECONDS};

use cluster::CachedCluster;

/// The result of a diagnosis.
#[derive(Debug)]
pub struct Report<T> {
    /// What was found.
    pub result: T,
    /// What could not be read, and why, such as `Secrets in shop: forbidden`.
    pub unchecked: Vec<String>,
}

/// Diagnoses one object. Its health is unknown if it does not exist or cannot be read.
pub fn diagnose(
    reader: &dyn ClusterReader,
    object: &ObjectRef,
    now: Timestamp,
) -> Report<Assessment> {
    let cluster = CachedCluster::new(reader, rules::assess, now);
    let mut assessment = cluster.assess(object);

    if let Some(object) = cluster.get(object).found() {
        assessment = rules::look_closer(&cluster, &object, assessment);
        rules::published::note_object(&cluster, &object);
    }

    cluster.complete(&mut assessment.findings);
    rules::change::attribute(&cluster, &mut assessment.findings);
    Report { result: assessment, unchecked: cluster.into_unchecked() }
}

/// Returns one finding per root cause in a namespace, most severe first. An empty `namespace`
/// selects the whole cluster.
pub fn list_problems(
    reader: &dyn ClusterReader,
    namespace: &str,
    now: Timestamp,
) -> Report<Vec<Finding>> {
    let cluster = CachedCluster::new(reader, rules::assess, now);
    let mut findings = rules::scan::problems(&cluster, namespace);
    rules::published::note_namespace(&cluster, namespace);

    cluster.complete(&mut findings);
    Report { result: findings, unchecked: cluster.into_unchecked() }
}

/// Checks each step of a connection against the cluster's objects. Sends no packets.
pub fn trace_connection(
    reader: &dyn ClusterReader,
    connection: &Connection,
    now: Timestamp,
) -> Report<Trace> {
    let cluster = CachedCluster::new(reader, rules::assess, now);
    let mut trace = rules::connection::trace(&cluster, connection);

    cluster.complete(&mut trace.findings);
    rules::change::attribute(&cluster, &mut trace.findings);
    Report { result: trace, unchecked: cluster.into_unchecked() }
}

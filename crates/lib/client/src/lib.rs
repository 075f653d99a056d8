//! The Kubernetes client library used by every component. It corresponds to client-go and
//! controller-runtime.
//!
//! - `client`: the typed API `Client` and its `Error`.
//! - `informer`: the shared informer `Cache`, with one watch per kind and indexes.
//! - `workqueue`: a rate-limited work queue that deduplicates and delays keys.
//! - `controller`: the `Controller` trait and the reconcile loop.
//! - `operation`: the runner of operations whose steps take long.
//! - `plan`: `Action`, `Plan` and the `Executor` that applies them.
//! - `scheduling_helpers`: node selector, node affinity, toleration and host port matching.
//! - `ingress_ports`: the host ports that the built-in Ingress controller has claimed.
//! - `local_volumes`: how PersistentVolumes of the built-in storage driver are described.
//! - `undeleted_claims`: which data an undeleted PersistentVolumeClaim gets back.
//! - `peer_report`: which other nodes a node can reach.
//! - `leader_election`: Lease-based leader election.
//! - `events`: the event recorder.
//!
//! A component creates a `Client` over a `daemon::Channel` and starts a `Cache` of the kinds it
//! reads. It then runs controllers on the cache, or waits on `Cache::changes` and reads the cache
//! again.

mod batch;
pub mod client;
pub mod controller;
mod error;
pub mod events;
pub mod field_ownership;
pub mod impersonation;
pub mod informer;
pub mod ingress_ports;
pub mod leader_election;
pub mod local_volumes;
mod metrics;
pub mod operation;
pub mod peer_report;
pub mod plan;
pub mod scheduling_helpers;
pub mod undeleted_claims;
pub mod workqueue;

pub use apimachinery::Subresource;
pub use client::{Client, Error, Key, Kind, Patch};
pub use controller::{Controller, Trigger};
pub use events::{EventType, Recorder};
pub use informer::{Cache, InformerSpec};
pub use plan::{Action, Executor, Plan};
pub use typed_objects::{Object, custom_resource, json};

//! All that the decisions about a project depend on.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use collect_btree::CollectBTree as _;
use compose::Manifest;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::LeaseSpec;
use k8s_openapi::api::core::v1::Pod;
use kinds::restore::RestoreStatus;
use kinds::{RecoveryPoint, Time};
use well_known::annotations::LinkedFolder;

use crate::history::History;
use crate::pods::service_of;
use crate::request::Request;

/// A project whose `request` is not finished.
#[derive(Debug, Clone, Default)]
pub(crate) struct Observed {
    pub(crate) now: Timestamp,
    pub(crate) request: Request,
    /// The rollback for which the request must end.
    pub(crate) preempted_by: Option<u32>,
    /// The project's other releases. A command has all of them.
    pub(crate) history: History,

    /// The project's objects, without Secrets and ConfigMaps.
    pub(crate) objects: Vec<Manifest>,
    pub(crate) pods: Vec<Pod>,
    /// Whether a service listens on a port for which its rollout waits, if it has any and that was seen.
    pub(crate) listening: BTreeMap<String, bool>,

    /// The claims of others that the request's services write to.
    pub(crate) external_claims: Vec<Manifest>,
    /// The claims that want backups, but whose driver is not the built-in one.
    pub(crate) foreign_claims: Vec<String>,
    /// The request's own snapshot.
    pub(crate) snapshot: Option<RecoveryPoint>,
    /// The VolumeRestore that it waits for.
    pub(crate) restore: Option<RestoreStatus>,
    /// The folder on a node that has the bind mounts.
    pub(crate) folder: Option<LinkedFolder>,
    /// The project's lock, which the awaited client holds.
    pub(crate) lease: Option<LeaseSpec>,
}

impl Observed {
    /// Returns the time since `start`, which is none if that is not set.
    pub(crate) fn since(&self, start: Option<Time>) -> Duration {
        let elapsed = start.map(|start| self.now.duration_since(start.0));
        elapsed.and_then(|elapsed| elapsed.try_into().ok()).unwrap_or_default()
    }

    /// Returns the object in the cluster that `manifest` describes.
    pub(crate) fn live(&self, manifest: &Manifest) -> Option<&Manifest> {
        self.objects.iter().find(|object| object.is_same_object(manifest))
    }

    pub(crate) fn workloads(&self) -> impl Iterator<Item = &Manifest> {
        self.objects.iter().filter(|object| object.is_workload())
    }

    /// Returns the services that have a workload or an address.
    pub(crate) fn service_names(&self) -> BTreeSet<String> {
        let own = self.objects.iter().filter(|object| !object.is_claim());
        own.filter_map(Manifest::service).map(str::to_owned).collect_set()
    }

    /// Returns the pods of a service that are not being deleted.
    pub(crate) fn pods_of<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a Pod> {
        let own = self.pods.iter().filter(move |pod| service_of(pod) == service);
        own.filter(|pod| pod.metadata.deletion_timestamp.is_none())
    }

    /// Returns the project's claims, and the external ones.
    pub(crate) fn claims(&self) -> impl Iterator<Item = &Manifest> {
        self.objects.iter().filter(|object| object.is_claim()).chain(&self.external_claims)
    }

    /// Returns the names of the claims that have a volume.
    pub(crate) fn bound_claims(&self) -> impl Iterator<Item = &str> {
        self.claims().filter(|object| object.volume_name().is_some()).map(Manifest::name)
    }
}

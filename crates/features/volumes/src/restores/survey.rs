//! Asks the API server, the nodes and the targets for everything that a restore is planned from.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use client::Key;
use client::local_volumes::{self, claim_names};
use client::undeleted_claims::NAMESPACE_UID_ANNOTATION;
use collect_btree::CollectBTree as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::RecoveryPoint;
use store_backup::recovery::volumes::RecoveryOptions;
use volume_inventory::copies::{self, NodeCopies};
use well_known::annotations::FOLDER;
use well_known::ingress_nodes::CONTROL_PLANE_LABEL;

use super::request::Restore;
use crate::catalog::Catalog;
use crate::cluster::{VolumeClient, is_ready};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::hold;
use crate::targets::Targets;

const TARGET_TIMEOUT: Duration = Duration::from_secs(300);

/// What was found about the namespace that a restore reads, and the one that it writes to.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// The namespace that was backed up, if one of that name exists.
    pub(crate) namespace: Option<ObjectMeta>,
    pub(crate) catalogs: Vec<Catalog>,
    /// The error of each target that cannot be read, by its location.
    pub(crate) unreadable_targets: BTreeMap<String, String>,
    /// Its RecoveryPoints, which may name backups that no catalog has.
    pub(crate) views: Vec<RecoveryPoint>,
    /// The restores of both kinds, of all namespaces.
    pub(crate) restores: Vec<Restore>,
    pub(crate) nodes: NodeCopies,
    /// The nodes that can take a volume, control-plane hosts first.
    pub(crate) schedulable_nodes: Vec<String>,
    pub(crate) control_plane_nodes: Vec<String>,
    /// The local volumes of all namespaces.
    pub(crate) volumes: Vec<VolumeInfo>,
    /// The claims of both namespaces.
    pub(crate) claims: BTreeMap<Key, ClaimInfo>,
    /// The pods of the namespace that is written to.
    pub(crate) pods: Vec<PodInfo>,
    pub(crate) now: Timestamp,
}

/// A local PersistentVolume.
#[derive(Debug, Clone, Default)]
pub(crate) struct VolumeInfo {
    pub(crate) name: String,
    pub(crate) node: String,
    pub(crate) claim: Key,
    pub(crate) namespace_uid: String,
    /// False once its claim is deleted.
    pub(crate) is_bound: bool,
    /// See `hold`.
    pub(crate) is_held: bool,
    /// Set while it is held after a restore of the cluster.
    pub(crate) recovery: Option<RecoveryOptions>,
    /// Whether a move or a clone is working on it.
    pub(crate) is_busy: bool,
    /// The user's folder that has its data.
    pub(crate) folder: Option<PathBuf>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct ClaimInfo {
    /// `spec.volumeName`, which need not exist.
    pub(crate) volume_name: Option<String>,
    pub(crate) is_deleted: bool,
    pub(crate) has_opted_out: bool,
}

#[derive(Debug)]
pub(crate) struct PodInfo {
    pub(crate) name: String,
    pub(crate) node: Option<String>,
    pub(crate) claims: Vec<String>,
    pub(crate) is_running: bool,
    pub(crate) has_controller: bool,
}

impl From<&Pod> for PodInfo {
    fn from(pod: &Pod) -> Self {
        Self {
            name: pod.metadata.name.clone().unwrap_or_default(),
            node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
            claims: claim_names(pod),
            is_running: pod
                .status
                .as_ref()
                .is_some_and(|status| status.phase.as_deref() == Some("Running")),
            has_controller: pod
                .metadata
                .owner_references
                .iter()
                .flatten()
                .any(|owner| owner.controller == Some(true)),
        }
    }
}

impl Survey {
    pub(super) async fn take(
        cluster: &VolumeClient,
        config: &Config,
        targets: &Targets,
        restore: &Restore,
        now: Timestamp,
    ) -> Result<Self> {
        let source = &restore.spec.namespace;
        let destination = restore.target_namespace();
        let mut survey = Self {
            namespace: cluster
                .find::<Namespace>("", source)
                .await?
                .map(|namespace| namespace.metadata),
            views: cluster.list(source).await?,
            restores: Restore::list(cluster).await?,
            pods: cluster.active_pods(&destination).await?.iter().map(PodInfo::from).collect(),
            now,
            ..Self::default()
        };

        for target in targets.readable(restore.spec.directory.as_deref().map(Path::new))? {
            let read = tokio::time::timeout(TARGET_TIMEOUT, targets.read(&target, source)).await;
            match read.map_err(Error::from).flatten() {
                Ok(catalog) => survey.catalogs.push(catalog),
                Err(error) => {
                    drop(survey.unreadable_targets.insert(target.location, error.to_string()))
                }
            }
        }

        let namespaces = BTreeSet::from([source.as_str(), &destination]);
        survey.add_volumes(cluster, &namespaces).await?;
        survey.add_nodes(cluster, config, &namespaces).await?;
        Ok(survey)
    }

    async fn add_volumes(
        &mut self,
        cluster: &VolumeClient,
        namespaces: &BTreeSet<&str>,
    ) -> Result<()> {
        let mut claim_uids = BTreeSet::new();
        for namespace in namespaces {
            for claim in cluster.list::<PersistentVolumeClaim>(namespace).await? {
                let info = ClaimInfo {
                    volume_name: claim.spec.as_ref().and_then(|spec| spec.volume_name.clone()),
                    is_deleted: claim.metadata.deletion_timestamp.is_some(),
                    has_opted_out: !local_volumes::is_backed_up(&claim),
                };
                self.claims.insert(Key::from_meta(&claim.metadata), info);
                claim_uids.extend(claim.metadata.uid);
            }
        }

        for volume in cluster.volumes().await? {
            let is_held = hold::is_held(&volume);
            self.volumes.push(VolumeInfo {
                name: volume.name().to_owned(),
                namespace_uid: volume
                    .annotation(NAMESPACE_UID_ANNOTATION)
                    .unwrap_or_default()
                    .to_owned(),
                is_bound: volume.claim_uid().is_some_and(|uid| claim_uids.contains(uid)),
                is_held,
                recovery: hold::recovery_options(&volume),
                is_busy: !is_held && (volume.is_locked() || volume.is_populating()),
                folder: FOLDER.get(&volume.object.metadata).map(|folder| folder.path),
                node: volume.node,
                claim: volume.claim,
            });
        }
        Ok(())
    }

    async fn add_nodes(
        &mut self,
        cluster: &VolumeClient,
        config: &Config,
        namespaces: &BTreeSet<&str>,
    ) -> Result<()> {
        for namespace in namespaces {
            let found = copies::ask_nodes(&cluster.client, &cluster.data, Some(namespace)).await?;
            self.nodes.unreachable.extend(found.unreachable);
            for (node, copies) in found.by_node {
                let known = self.nodes.by_node.entry(node).or_default();
                known.retain(|old| copies.iter().all(|new| new.path != old.path));
                known.extend(copies);
            }
        }

        // A node that is starting has not registered its driver yet. A new host may have no Node yet.
        let nodes = cluster.list::<Node>("").await?;
        let mut existing =
            nodes.iter().filter_map(|node| node.metadata.name.as_ref()).collect_set();
        existing.extend(config.has_node.then_some(&config.node_name));

        let mut silent = self
            .volumes
            .iter()
            .map(|volume| &volume.node)
            .chain([&config.node_name])
            .cloned()
            .collect_set();
        silent.retain(|node| !self.nodes.by_node.contains_key(node));
        silent.extend(self.nodes.unreachable.drain(..));
        self.nodes.unreachable =
            silent.into_iter().filter(|node| existing.contains(node)).collect();

        for node in &nodes {
            let name = node.metadata.name.clone().unwrap_or_default();
            if node
                .metadata
                .labels
                .as_ref()
                .is_some_and(|labels| labels.contains_key(CONTROL_PLANE_LABEL))
            {
                self.control_plane_nodes.push(name.clone());
            }

            let is_cordoned =
                node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
            if is_ready(node) && !is_cordoned && self.nodes.by_node.contains_key(&name) {
                self.schedulable_nodes.push(name);
            }
        }
        self.schedulable_nodes.sort_by_key(|name| !self.control_plane_nodes.contains(name));
        Ok(())
    }

    /// Returns the local volume of a claim.
    pub(crate) fn volume_of(&self, claim: &Key) -> Option<&VolumeInfo> {
        self.volumes.iter().find(|volume| volume.is_bound && volume.claim == *claim)
    }

    /// Returns the identity of the data that `node` has in the place of the volume `name`.
    pub(crate) fn data_on(&self, node: &str, name: &str) -> Option<&String> {
        use wire::apiserver::volume_copy::State;

        let mut copies = self.nodes.by_node.get(node)?.iter();
        let copy = copies.find(|copy| {
            copy.volume_id == name && matches!(copy.state(), State::Idle | State::InUse)
        })?;
        Some(&copy.identity)
    }
}

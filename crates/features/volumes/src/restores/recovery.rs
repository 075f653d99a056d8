//! Finds the data of the volumes that are on hold after a restore of the cluster, or after a restore
//! that was given up halfway.
//!
//! The PersistentVolume is as old as the cluster's backup, so it says nothing about the newest copy.
//! If that is in doubt, the pods wait until a user chooses one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::local_volumes::{ACCEPT_DATA_LOSS, CREATE_ANNOTATION};
use client::operation::{Next, OnChange, Operation};
use client::{Cache, Patch};
use collect_btree::CollectBTree as _;
use jiff::{SignedDuration, Timestamp};
use kinds::NamespaceRestore;
use kinds::condition::{find_true, printable};
use kinds::restore::{CopyKind, FAILED, HOLDS_PODS_LABEL, NamespaceRestoreSpec};
use shell::command;
use store_backup::recovery::volumes::RecoveryOptions;
use volume_inventory::Volume;

use super::copies::{DataCopy, Source, Tenant, is_in_time, node_id};
use super::request::Restore;
use super::survey::{Survey, VolumeInfo};
use super::{Restores, catch_up, plan};
use crate::cluster::cached_volumes;
use crate::error::{Error, Result};
use crate::hold;

/// How soon a volume that waits is looked at again: at first, when nodes are still connecting, and later.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(3);
const STARTUP_PERIOD: Duration = Duration::from_secs(300);
const LATER_RETRY_DELAY: Duration = Duration::from_secs(30);

/// How long after a failed restore the next one starts.
const RESTORE_RETRY_DELAY: SignedDuration = SignedDuration::from_mins(2);

/// What becomes of one volume.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Decision {
    /// Let pods use what this node has in the volume's place.
    Release {
        node: String,
    },
    /// End the hold, because the volume's data is not in doubt.
    CancelHold,
    Restore(Box<NamespaceRestoreSpec>),
    /// Tell the user why the pods wait.
    Ask(String),
}

fn base_request(namespace: &str, options: &RecoveryOptions) -> Restore {
    Restore { spec: options.request(namespace), ..Restore::default() }
}

/// Decides which data a bound volume gets. `own_node` is the node of this host.
pub(crate) fn decide(
    volume: &VolumeInfo,
    survey: &Survey,
    options: &RecoveryOptions,
    own_node: &str,
) -> Decision {
    let claim = &volume.claim;
    let mut request = base_request(&claim.namespace, options);
    request.spec.options.claim_name = Some(claim.name.clone());

    // One of several control-plane hosts may only be stopped, and come back with its data.
    let is_lost = |node: &&String| {
        *node != own_node
            && survey.control_plane_nodes.iter().all(|other| other == own_node || other == *node)
    };
    let lost_node = options.replaced_node.as_ref().filter(is_lost);
    request.spec.options.decline.extend(lost_node.map(|node| node_id(node)));
    if lost_node == Some(&volume.node) && survey.nodes.by_node.contains_key(own_node) {
        request.spec.options.node = Some(own_node.to_owned());
    }

    if let (Some(_), Some(revision)) = (&options.replaced_node, options.objects_revision)
        && let Some(cause) = catch_up::recreation(&request, revision, survey)
    {
        return Decision::Ask(cause.message);
    }
    let tenant = match Tenant::of(&request, survey) {
        Ok(tenant) => tenant,
        Err(cause) => return Decision::Ask(cause.message),
    };
    let mut copies = tenant.copies(&claim.name);
    copies.retain(|copy| !request.spec.options.decline.contains(&copy.id));

    // A claim that has opted out may still have a backup from long ago.
    if survey.claims.get(claim).is_some_and(|info| info.has_opted_out) {
        copies.retain(|copy| matches!(copy.source, Source::Node(_) | Source::SilentNode));
    }

    let mut wanted = request.clone();
    let last_backup = copies.iter().find(|copy| {
        copy.point().is_some_and(|point| is_in_time(point.latest_time(), &request.spec.options))
    });
    let has_newer_objects = last_backup
        .and_then(DataCopy::point)
        .is_some_and(|point| plan::outdates_objects(point, options));
    match surviving_original(&copies, last_backup, options) {
        Some(DataCopy {
            source: Source::Node(data),
            kind: CopyKind::Current | CopyKind::Leftover,
            location,
            ..
        }) if data.volume_id == volume.name && !has_newer_objects => {
            return release_unless_in_doubt(location, &copies, options);
        }
        Some(copy) => {
            wanted.spec.options.from = vec![copy.id.clone()];
            wanted.spec.options.skip_companions = true;
            wanted.spec.options.node = None;
        }
        // Its pods report the missing data, unless the volume has never been used.
        None if copies.is_empty() => {
            return request
                .spec
                .options
                .node
                .clone()
                .map_or(Decision::CancelHold, |node| Decision::Release { node });
        }
        None if last_backup.is_none() => {
            let ids = Vec::from_iter(copies.iter().map(|copy| copy.id.as_str())).join(", ");
            return Decision::Ask(format!(
                "it has no backup here, and these copies are in doubt or cannot be read: {ids}"
            ));
        }
        None if survey.nodes.unreachable.iter().any(|node| node == own_node) => {
            return Decision::Ask(format!("node {own_node} is not ready yet"));
        }
        None => {}
    }

    match plan::plan(&wanted, survey).obstacle {
        Some(cause) => Decision::Ask(cause.message),
        None => Decision::Restore(Box::new(wanted.spec)),
    }
}

/// Releases the data on `node`. Since the last backup, the volume may have been moved or restored to
/// another node, so all must have responded.
fn release_unless_in_doubt(
    node: &str,
    copies: &[DataCopy<'_>],
    options: &RecoveryOptions,
) -> Decision {
    match copies.iter().find(|copy| matches!(copy.source, Source::SilentNode)) {
        Some(silent) if !options.decline_newer => Decision::Ask(format!(
            "node {} does not respond, and may have newer data. Start it, delete its Node if it is \
             lost, or choose a copy",
            silent.location
        )),
        _ => Decision::Release { node: node.to_owned() },
    }
}

/// Returns the copy on a node that has all of the last backup and all writes since, if that is certain.
fn surviving_original<'a, 'b>(
    copies: &'a [DataCopy<'b>],
    last_backup: Option<&DataCopy<'b>>,
    options: &RecoveryOptions,
) -> Option<&'a DataCopy<'b>> {
    let may_be_newest = |copy: &&DataCopy<'_>| {
        matches!(copy.source, Source::Node(_))
            && last_backup.is_none_or(|backup| {
                copy.is_origin_of(backup) || copy.time.is_none() || copy.time > backup.time
            })
    };
    let mut candidates = copies.iter().filter(may_be_newest);
    let candidate = candidates.next()?;

    let is_original = match last_backup {
        // The user has asked for a backup.
        Some(_) if options.time.is_some() => false,
        // 0.2.0 did not record which copy it read.
        Some(backup) if backup.backup().is_some_and(|backup| backup.identity.is_some()) => {
            candidate.is_origin_of(backup)
                && candidates.all(|other| {
                    other.time.is_some()
                        && other.time < candidate.time
                        && other.kind == CopyKind::Trash
                })
        }
        _ => {
            candidate.kind == CopyKind::Current
                && candidates.all(|other| other.kind == CopyKind::Trash)
        }
    };

    // A backup that cannot be read may show that a new host has only a leftover.
    let is_on_new_host = options.replaced_node.as_deref() == Some(candidate.location);
    let may_supersede = |copy: &DataCopy<'_>| {
        matches!(copy.source, Source::OutOfReach)
            && copy.time.is_none_or(|time| is_on_new_host && Some(time) > candidate.time)
    };
    (is_original && (options.decline_newer || !copies.iter().any(may_supersede)))
        .then_some(candidate)
}

/// The operation that recovers the held volumes of one namespace, one after the other, and releases its pods.
pub(crate) struct Recovery {
    pub(crate) restores: Arc<Restores>,
    /// Has the local volumes.
    pub(crate) cache: Cache,
    pub(crate) started_at: Timestamp,
}

pub(crate) struct Observed {
    /// Empty while a restore writes to the namespace.
    decisions: Vec<(Volume, Decision)>,
    /// The name of a `NamespaceRestore` that need not hold the pods any longer.
    needless_hold: Option<String>,
    retry_delay: Duration,
}

#[derive(Debug)]
pub(crate) enum Step {
    /// Carry out the decision with this index.
    Decide(usize),
    /// End the hold of this `NamespaceRestore`.
    ReleasePods(String),
}

impl Recovery {
    async fn decide_all(
        &self,
        namespace: &str,
        volumes: Vec<Volume>,
        finished: &[Restore],
    ) -> Result<Vec<(Volume, Decision)>> {
        let Restores { cluster, config, targets, clock, .. } = &*self.restores;
        let with_directory = volumes
            .iter()
            .filter_map(hold::recovery_options)
            .find(|options| options.directory.is_some());
        let survey = Survey::take(
            cluster,
            config,
            targets,
            &base_request(namespace, &with_directory.unwrap_or_default()),
            clock.now(),
        )
        .await?;

        let mut decisions = Vec::new();
        for volume in volumes {
            let is_loss_accepted = volume.annotation(CREATE_ANNOTATION) == Some(ACCEPT_DATA_LOSS)
                && volume.error().is_some();
            let bound = survey.volume_of(&volume.claim).filter(|info| info.name == volume.name());
            let mut decision = match (hold::recovery_options(&volume), bound) {
                (Some(options), Some(info)) if !is_loss_accepted => {
                    decide(info, &survey, &options, &config.node_name)
                }
                _ => Decision::CancelHold,
            };

            if let Decision::Restore(spec) = &decision
                && let Some(last) = finished.iter().rfind(|restore| restore.spec == **spec)
                && let Some(failed) = find_true(&last.status.conditions, FAILED)
                && clock.now() < last.phase_time() + RESTORE_RETRY_DELAY
            {
                decision = Decision::Ask(failed.message.clone());
            }
            decisions.push((volume, decision));
        }
        Ok(decisions)
    }
}

fn error_message(volume: &Volume, cause: &str) -> String {
    let list = command!(
        "ironclad volume restore -n {} {} --dry-run",
        volume.claim.namespace,
        volume.claim.name
    );
    printable(&format!("{cause}. To see its copies, run '{list}'"))
}

impl Operation for Recovery {
    const NAME: &'static str = "volume recovery";
    const ON_CHANGE: OnChange = OnChange::Finish;
    type Id = String;
    /// Whether a restore is running there.
    type Revision = bool;
    type Observed = Observed;
    type Step = Step;
    type Error = Error;

    fn outstanding(&self) -> BTreeMap<String, bool> {
        let held = cached_volumes(&self.cache)
            .into_iter()
            .filter(|volume| hold::is_held(volume) && !volume.is_deleted());
        let mut namespaces = held.map(|volume| (volume.claim.namespace, false)).collect_map();

        let restores = Restore::cached(&self.restores.requests);
        let holds = restores.iter().filter(|restore| catch_up::holds_pods(restore));
        namespaces.extend(holds.map(|restore| (restore.target_namespace(), false)));

        for restore in restores.iter().filter(|restore| restore.is_running()) {
            namespaces
                .entry(restore.target_namespace())
                .and_modify(|is_running| *is_running = true);
        }
        namespaces
    }

    async fn observe(&self, namespace: &String) -> Result<Observed> {
        let cluster = &self.restores.cluster;
        let is_starting = self.restores.clock.now() < self.started_at + STARTUP_PERIOD;
        let retry_delay = if is_starting { FIRST_RETRY_DELAY } else { LATER_RETRY_DELAY };

        // In this order, a hold without a running restore is really abandoned.
        let mut volumes = cluster.volumes().await?;
        volumes.retain(|volume| volume.claim.namespace == *namespace && hold::is_held(volume));
        let mut restores = Restore::list(cluster).await?;
        restores.retain(|restore| restore.target_namespace() == *namespace);

        let awaits_objects = (volumes.iter().filter_map(hold::recovery_options))
            .any(|options| options.objects_revision.is_some());
        let needless_hold = catch_up::needless_hold(&restores, awaits_objects)
            .and_then(|restore| restore.metadata.name.clone());

        let mut observed = Observed { decisions: Vec::new(), needless_hold, retry_delay };
        if !volumes.is_empty() && !restores.iter().any(Restore::is_running) {
            observed.decisions = self.decide_all(namespace, volumes, &restores).await?;
        }
        Ok(observed)
    }

    fn next_step(observed: &Observed) -> Next<Step> {
        if let Some(name) = &observed.needless_hold {
            return Next::Step(Step::ReleasePods(name.clone()));
        }

        let is_shown = |(volume, decision): &(Volume, Decision)| matches!(decision, Decision::Ask(cause) if volume.error() == Some(&error_message(volume, cause)));
        match observed.decisions.iter().position(|entry| !is_shown(entry)) {
            Some(index) => Next::Step(Step::Decide(index)),
            None => Next::Wait(observed.retry_delay),
        }
    }

    async fn perform(&self, observed: &Observed, step: Step) -> Result<()> {
        let cluster = &self.restores.cluster;
        let index = match step {
            Step::Decide(index) => index,
            Step::ReleasePods(name) => {
                let labels = serde_json::json!({"metadata": {"labels": {HOLDS_PODS_LABEL: null}}});
                cluster.client.patch::<NamespaceRestore>("", &name, Patch::Merge(labels)).await?;
                return Ok(());
            }
        };

        let (volume, decision) = &observed.decisions[index];
        let set_error = |message: Option<String>| {
            cluster.annotate(
                volume,
                serde_json::json!({client::local_volumes::ERROR_ANNOTATION: message}),
            )
        };

        match decision {
            Decision::Release { node } => hold::release(cluster, volume, node).await,
            Decision::CancelHold => hold::cancel(cluster, volume).await,
            Decision::Ask(cause) => set_error(Some(error_message(volume, cause))).await,
            Decision::Restore(spec) => {
                let mut object =
                    NamespaceRestore { spec: (**spec).clone(), ..NamespaceRestore::default() };
                object.metadata.generate_name = Some(format!("recovery-{}-", spec.namespace));
                cluster.client.create(&object).await?;
                set_error(None).await
            }
        }
    }
}

//! Lists the target, publishes what it holds, and requests the recovery points that are due.

use std::collections::BTreeSet;
use std::time::Duration;

use client::undeleted_claims::former_uids;
use client::{Cache, Subresource};
use collect_btree::CollectBTree as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::backup_report::{
    self, BackupReport, BackupReportStatus, Check, CheckState, PointSummary, VOLUMES_CHECK,
};
use kinds::condition::printable;
use kinds::recovery_point::{BackupState, PointPhase, RecoveryPoint, Trigger};
use serde_json::json;
use store_backup::writer::{self, Permission};
use volume_inventory::BoundVolume;
use volume_inventory::copies::{self, NodeCopies};
use wire::apiserver::volume_copy::State;

use super::health::{self, WantedVolume};
use super::views::{self, Views, Write};
use super::{BackupTimes, Backups, host_paths, leftovers, maintenance};
use crate::capacity::nodes_with_driver;
use crate::catalog::Catalog;
use crate::cluster::{VolumeClient, cached_volumes};
use crate::error::{Error, Result};
use crate::hold;
use crate::passwords::{self, Password};
use crate::restores::request::Restore;
use crate::restores::{cleanup, mismatch, rehearsal};

/// How often a directory is listed without a change.
const INTERVAL: Duration = Duration::from_secs(300);
const RETRY_DELAY: Duration = Duration::from_secs(15);
/// The pause after a pass, because tenants can cause one.
const MIN_PAUSE: Duration = Duration::from_millis(500);
const PASS_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs until it is dropped. `core` has the local volumes and the namespaces.
pub(super) async fn run(backups: &Backups, core: &Cache, nodes: &Cache, times: &BackupTimes) {
    core.wait_for_sync().await;
    backups.requests.wait_for_sync().await;
    let mut core_changes = core.changes();
    let mut node_changes = nodes.changes();
    let mut request_changes = backups.requests.changes();

    loop {
        let seen = inputs(core, nodes, &backups.requests);
        let result = tokio::time::timeout(PASS_TIMEOUT, pass(backups, times)).await;
        let delay = result.map_err(Error::from).flatten().unwrap_or_else(|error| {
            tracing::info!(%error, "failed to check the backups, will retry");
            RETRY_DELAY
        });

        let inputs_changed = async {
            while inputs(core, nodes, &backups.requests) == seen {
                let _never_closed = tokio::select! {
                    changed = core_changes.changed() => changed,
                    changed = node_changes.changed() => changed,
                    changed = request_changes.changed() => changed,
                };
                tokio::time::sleep(MIN_PAUSE / 5).await;
            }
        };

        tokio::time::sleep(MIN_PAUSE).await;
        tokio::select! {
            () = inputs_changed => {}
            () = backups.target_changed.notified() => {}
            () = tokio::time::sleep(delay) => {}
        }
    }
}

/// Describes what calls for a pass when it changes.
fn inputs(core: &Cache, nodes: &Cache, requests: &Cache) -> BTreeSet<String> {
    let volumes = cached_volumes(core).into_iter().filter(|volume| volume.has_data());
    let mut inputs =
        volumes.map(|volume| format!("{} on {}", volume.name(), volume.node)).collect_set();
    inputs.extend(nodes_with_driver(nodes));

    // A namespace that has come back lacks the objects of its points.
    let mut returned = core.list::<Namespace>();
    returned.retain(|namespace| former_uids(&namespace.metadata).next().is_some());
    inputs.extend(returned.iter().filter_map(|namespace| namespace.metadata.uid.clone()));

    // If one of these is deleted, its claims seem to be backed up until a pass has recreated it.
    let points = requests.list::<RecoveryPoint>();
    let partial = points.iter().filter(|point| point.status.phase == PointPhase::Partial);
    inputs.extend(partial.map(|point| point.id().to_owned()));

    let mut restores = Restore::cached(requests);
    restores.retain(|restore| restore.is_running() || mismatch::message(restore).is_some());
    inputs.extend(
        restores.iter().map(|restore| format!("{} {}", restore.uid(), restore.is_running())),
    );
    inputs.extend(
        requests.list::<BackupReport>().iter().map(|report| report.spec.check_request.clone()),
    );
    inputs
}

/// Returns the time until the next pass.
async fn pass(backups: &Backups, times: &BackupTimes) -> Result<Duration> {
    let cluster = &backups.cluster;
    let report = cluster.find::<BackupReport>("", backup_report::NAME).await?;
    let mut pass = Pass::observe(backups).await?;

    let namespaces = cluster.list::<Namespace>("").await?;
    let mut namespaces = Vec::from_iter(namespaces.into_iter().map(|namespace| namespace.metadata));
    namespaces.retain(health::is_backed_up);

    times.clear();
    for namespace in &namespaces {
        pass.visit(namespace, times).await;
    }
    pass.request_maintenance().await?;

    let restores = Restore::list(cluster).await?;
    let mut checks = pass.checks(&restores);
    checks.extend(mismatch::check(&restores));
    checks.extend(host_paths::check(cluster).await?);
    checks.extend(leftovers::check(cluster, &pass.volumes, &pass.copies, &pass.catalogs).await?);
    let status = BackupReportStatus {
        observed_generation: report.as_ref().and_then(|report| report.metadata.generation),
        check_time: Some(pass.now.into()),
        location: pass.catalogs.first().map(|catalog| catalog.location.clone()).unwrap_or_default(),
        is_target_failing: pass.access.is_err(),
        checks,
        orphaned_points: pass.orphaned_points(&namespaces),
    };

    // A cluster that has never had a volume or a point gets no report.
    let has_points = pass.catalogs.iter().any(|catalog| !catalog.points.is_empty());
    if report.is_some() || has_points || !status.checks.is_empty() {
        publish(cluster, report, status).await?;
    }

    if let Some(due) =
        rehearsal::next_due(&restores, &pass.verified_namespaces, &backups.config.backup, pass.now)
    {
        cluster.client.create(&due).await?;
    }
    cleanup::run(cluster, &restores, &pass.copies, pass.now).await?;

    let delay =
        Duration::try_from(pass.next_pass.duration_since(backups.clock.now())).unwrap_or_default();
    Ok(delay.min(backups.config.backup.check_interval(INTERVAL)))
}

async fn publish(
    cluster: &VolumeClient,
    report: Option<BackupReport>,
    status: BackupReportStatus,
) -> Result<()> {
    let report = match report {
        Some(report) => report,
        None => {
            let mut report = BackupReport::default();
            report.metadata.name = Some(backup_report::NAME.to_owned());
            cluster.client.create(&report).await?
        }
    };
    cluster.patch_status::<BackupReport>(&report.metadata, json!(status)).await
}

/// One look at the cluster and its targets.
struct Pass<'a> {
    backups: &'a Backups,
    now: Timestamp,
    volumes: Vec<BoundVolume>,
    /// Oldest first.
    points: Vec<RecoveryPoint>,
    copies: NodeCopies,
    /// Those that could be read. If `access` is `Ok`, the first is the configured target.
    catalogs: Vec<Catalog>,
    /// The cluster's password, or why the cluster cannot back up.
    access: Result<Password, String>,
    is_off_host: bool,
    /// What was found about the volumes. The worst, and then the oldest, is reported.
    findings: Vec<Finding>,
    verified_namespaces: BTreeSet<String>,
    next_pass: Timestamp,
}

struct Finding {
    state: CheckState,
    verified_at: Option<Timestamp>,
    message: String,
}

impl Finding {
    fn degraded(message: String) -> Self {
        Self { state: CheckState::Degraded, verified_at: None, message }
    }
}

impl<'a> Pass<'a> {
    async fn observe(backups: &'a Backups) -> Result<Self> {
        let Backups { cluster, config, targets, .. } = backups;
        let now = backups.clock.now();

        // This generates the password early, so that the cluster's first backup has it.
        let password = passwords::own(cluster, &config.backup).await;
        let mut points = cluster.list::<RecoveryPoint>("").await?;
        points.sort_by_key(|point| point.status.time);
        let volumes = volume_inventory::list_bound(&cluster.client).await?;
        let copies = if volumes.is_empty() && points.is_empty() {
            NodeCopies::default()
        } else {
            copies::ask_nodes(&cluster.client, &cluster.data, None).await?
        };

        let readable = targets.readable(None)?;
        let mut catalogs = Vec::new();
        let access = async {
            catalogs.push(targets.read(&readable[0], "").await?);
            let permission = writer::permission(&readable[0], &config.data_dir).await?;
            if permission == Permission::Read {
                return Err(Error::ReadOnlyTarget(writer::read_only_message(&readable[0])));
            }
            password
        };
        let access = access.await.map_err(|error| error.to_string());
        for former in &readable[1..] {
            catalogs.extend(targets.read(former, "").await);
        }

        // A node that comes back may have newer data.
        let interval = match (&access, copies.unreachable.is_empty()) {
            (Err(_), _) => INTERVAL / 5,
            (Ok(_), false) => INTERVAL,
            (Ok(_), true) => config.backup.check_interval(INTERVAL),
        };

        Ok(Self {
            backups,
            now,
            volumes,
            points,
            copies,
            catalogs,
            next_pass: now + interval,
            is_off_host: access.is_ok() && readable[0].is_off_host(),
            access,
            findings: Vec::new(),
            verified_namespaces: BTreeSet::new(),
        })
    }

    /// Updates the points of one namespace, judges its volumes, and requests a point if one is due.
    async fn visit(&mut self, namespace: &ObjectMeta, times: &BackupTimes) {
        let cluster = &self.backups.cluster;
        let config = &self.backups.config.backup;
        let name = namespace.name.as_deref().unwrap_or_default();
        let volumes = Vec::from_iter(
            self.volumes.iter().filter(|bound| bound.volume.claim.namespace == name),
        );
        let points = Vec::from_iter(
            self.points.iter().filter(|point| point.metadata.namespace == namespace.name),
        );

        let names = volumes.iter().map(|bound| bound.volume.name()).collect_set();
        let views = Views {
            namespace,
            volumes: names,
            objects: &points,
            catalogs: &self.catalogs,
            config,
            now: self.now,
        };
        let mut recreated = Vec::new();
        for write in views.writes() {
            if let Write::Create(point) = &write {
                recreated.push(point.clone());
            }
            if let Err(error) = perform(cluster, write).await {
                tracing::info!(%error, namespace = name, "failed to update a recovery point");
            }
        }

        // Deleting the object of a failed backup does not repair that.
        let mut points = Vec::from_iter(points.into_iter().chain(&recreated));
        points.sort_by_key(|point| point.status.time);

        let restores = Restore::cached(&self.backups.requests);
        let is_restoring =
            restores.iter().any(|own| own.is_running() && own.target_namespace() == name)
                || volumes
                    .iter()
                    .any(|bound| hold::is_held(&bound.volume) && bound.volume.error().is_none());
        let mut due_times = Vec::new();
        for bound in volumes {
            let claim = &bound.volume.claim;
            if hold::is_held(&bound.volume) {
                self.findings.push(match bound.volume.error() {
                    Some(error) => Finding::degraded(format!("{claim} is not restored: {error}")),
                    None => Finding {
                        state: CheckState::Warning,
                        ..Finding::degraded(format!("{claim} is being restored"))
                    },
                });
            }
            if !bound.is_backed_up || !bound.volume.has_data() {
                continue;
            }

            let finding = match &self.access {
                Err(error) => Finding::degraded(error.clone()),
                Ok(password) => {
                    let wanted = wanted_volume(bound, &self.copies);
                    let assessment = health::assess(
                        &wanted,
                        &self.catalogs[0],
                        &password.id(),
                        config,
                        self.now,
                    );
                    let had_backup =
                        bound.last_backup != kinds::recovery_point::LastBackup::default();

                    // A volume whose backups are in another target, or are lost, is not new.
                    let is_missing =
                        !self.catalogs[0].backups().any(|(_, backup)| backup.volume == wanted.name);
                    due_times.push(if had_backup && is_missing {
                        self.now
                    } else {
                        assessment.due_at
                    });
                    self.findings.extend(
                        last_failure(&points, &wanted, &self.catalogs[0]).map(Finding::degraded),
                    );
                    Finding {
                        state: assessment.state,
                        verified_at: assessment.verified_at,
                        message: assessment.message,
                    }
                }
            };

            let labels =
                [("namespace", name.to_owned()), ("persistentvolumeclaim", claim.name.clone())];
            times.get_or_create(&labels).set(finding.verified_at.map_or(0, Timestamp::as_second));
            self.verified_namespaces.extend(finding.verified_at.map(|_| name.to_owned()));
            self.findings.push(finding);
        }

        // A point would be partial or have outdated objects, and the end of the restore starts another pass.
        if is_restoring {
            return;
        }

        let Some(mut due_at) = due_times.into_iter().min() else { return };
        if points.last().is_some_and(|last| is_lost(last, &self.catalogs[0])) {
            due_at = self.now;
        }
        match health::next_request(due_at, &points, config, self.now) {
            Some(time) if time > self.now => self.next_pass = self.next_pass.min(time),
            Some(_) => {
                if let Err(error) = request_point(cluster, name, self.now).await {
                    self.findings.push(Finding::degraded(format!(
                        "cannot request a backup of {name}: {error}"
                    )));
                }
            }
            None => {}
        }
    }

    fn orphaned_points(&self, namespaces: &[ObjectMeta]) -> Vec<PointSummary> {
        let has_volume = |namespace: &str, name: &str| {
            let mut volumes = self.volumes.iter().map(|bound| &bound.volume);
            volumes.any(|volume| volume.claim.namespace == namespace && volume.name() == name)
        };
        let config = &self.backups.config.backup;
        views::orphaned_points(&self.catalogs, namespaces, has_volume, config, self.now)
    }

    async fn request_maintenance(&self) -> Result<()> {
        let mut needing = BTreeSet::new();

        if let Ok(password) = &self.access {
            let catalog = &self.catalogs[0];
            let volumes = self.backups.cluster.volumes().await?;
            let mut namespaces =
                catalog.points.iter().map(|point| point.namespace_name()).collect_set();
            namespaces
                .extend(catalog.repositories.keys().filter_map(|name| name.split('/').next()));

            for namespace in namespaces {
                if maintenance::find_step(self.backups, namespace, catalog, &volumes, password)?
                    .is_some()
                {
                    needing.insert(namespace.to_owned());
                }
            }
        }

        *self.backups.needing_maintenance.lock() = needing;
        Ok(())
    }

    fn checks(&self, restores: &[Restore]) -> Vec<Check> {
        let check = |name: &str, state, message: &str| Check {
            name: name.to_owned(),
            state,
            message: printable(message),
        };
        let worst = self
            .findings
            .iter()
            .min_by_key(|finding| (std::cmp::Reverse(finding.state), finding.verified_at));
        let Some(Finding { state, message, .. }) = worst else { return Vec::new() };

        let mut checks = vec![match state {
            CheckState::Degraded
                if self.backups.config.backup.interval_s > 0 || !self.points.is_empty() =>
            {
                check(VOLUMES_CHECK, *state, message)
            }
            _ if self.backups.config.backup.interval_s == 0 => {
                check(VOLUMES_CHECK, CheckState::Disabled, message)
            }
            _ if self.is_off_host => check(VOLUMES_CHECK, *state, message),
            _ => {
                let mut locations =
                    self.points.iter().map(|point| point.status.location.as_str()).collect_set();
                locations.extend(self.catalogs.first().map(|catalog| catalog.location.as_str()));
                locations.remove("");
                let locations = Vec::from_iter(locations).join(" and ");
                check(
                    VOLUMES_CHECK,
                    CheckState::Warning,
                    &format!("{message}. Backups are in {locations}. {}", health::NOT_PROTECTED),
                )
            }
        }];

        if let Some(catalog) = self.catalogs.first()
            && let Some(file) = catalog.stray_files.first()
        {
            let message = format!(
                "{} has {} unknown or unreadable files, such as {file}",
                catalog.location,
                catalog.stray_files.len()
            );
            checks.push(check("backup target", CheckState::Warning, &message));
        }

        let namespaces =
            self.volumes.iter().map(|bound| bound.volume.claim.namespace.as_str()).collect_set();
        checks.extend(rehearsal::last_result(restores, &namespaces, self.now));
        checks
    }
}

fn wanted_volume(bound: &BoundVolume, copies: &NodeCopies) -> WantedVolume {
    let volume = &bound.volume;
    let mut on_node = copies.by_node.get(&volume.node).into_iter().flatten();
    let copy = on_node.find(|copy| {
        copy.volume_id == volume.name() && matches!(copy.state(), State::Idle | State::InUse)
    });

    WantedVolume {
        claim: volume.claim.clone(),
        name: volume.name().to_owned(),
        created_at: volume
            .object
            .metadata
            .creation_timestamp
            .as_ref()
            .map(|time| time.0)
            .unwrap_or_default(),
        identity: copy.map(|copy| copy.identity.clone()),
    }
}

/// Returns whether a point was written to this target, which no longer has it.
fn is_lost(point: &RecoveryPoint, catalog: &Catalog) -> bool {
    point.status.location == catalog.location
        && catalog.points.iter().all(|found| found.id != point.id())
}

/// Says why the last of the namespace's `points` does not protect a volume.
fn last_failure(
    points: &[&RecoveryPoint],
    volume: &WantedVolume,
    catalog: &Catalog,
) -> Option<String> {
    let last = points.last()?;
    let claim = &volume.claim;
    let own = last.status.volumes.iter().find(|listed| listed.volume_name == volume.name)?;
    let has_failed_volume =
        last.status.volumes.iter().any(|listed| listed.state == BackupState::Failed);

    if own.state == BackupState::Failed {
        Some(format!("the backup of {claim} failed: {}", own.message))
    } else if is_lost(last, catalog) {
        Some(format!("{} has lost the last backup of {claim}", catalog.location))
    } else if last.status.phase == PointPhase::Partial && !has_failed_volume {
        Some(format!("the backup of {} is partial: {}", claim.namespace, last.status.message))
    } else {
        None
    }
}

async fn request_point(
    cluster: &VolumeClient,
    namespace: &str,
    now: Timestamp,
) -> Result<(), client::Error> {
    let mut point = RecoveryPoint::default();
    point.metadata.namespace = Some(namespace.to_owned());
    point.metadata.generate_name = Some(format!("scheduled-{}-", now.strftime("%Y%m%d-%H%M")));
    point.spec.trigger = Trigger::Scheduled;
    cluster.client.create(&point).await.map(drop)
}

async fn perform(cluster: &VolumeClient, write: Write) -> Result<()> {
    let object = match write {
        Write::Delete(object) => return cluster.delete::<RecoveryPoint>(&object.metadata).await,
        Write::Create(object) => {
            RecoveryPoint { metadata: cluster.client.create(&object).await?.metadata, ..object }
        }
        Write::UpdateStatus(object) => object,
    };
    Ok(cluster.client.update_subresource(&object, Subresource::Status).await.map(drop)?)
}

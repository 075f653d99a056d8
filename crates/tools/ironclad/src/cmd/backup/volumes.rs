//! The parts of `ironclad backup` that concern the data of local volumes and pushed images.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use client::client::Scope;
use collect_btree::CollectBTree as _;
use daemon::outln;
use host::data_dir::DataDir;
use host::settings::BackupConfig;
use ironctl::cmd::restore::age;
use ironctl::printers::{Table, escape_terminal};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kinds::recovery_point::{
    ClusterRecoveryPointSpec, ClusterRecoveryPointStatus, LastBackup, RecoveryPoint, Trigger,
};
use store_backup::archive::Backup;
use store_backup::namespace::read_resource;
use store_backup::target::Target;
use volume_inventory::Volume;
use volumes::catalog::{Catalog, CatalogReader, Integrity, Point};
use volumes::repository::Repository;
use volumes::{VolumeClient, passwords};

/// How long to wait for the API server before going on without the volumes.
const API_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// Connects to this host's API server.
pub(crate) fn connect(data_dir: &DataDir) -> anyhow::Result<VolumeClient> {
    daemon::net::tls::install_provider();
    let channel = host::connection::local_admin_channel(data_dir)?;
    Ok(VolumeClient::new(channel.clone(), channel))
}

/// Takes a recovery point of each namespace with data. Returns `None` if there is none, or no API server.
pub(super) async fn create(
    data_dir: &DataDir,
) -> anyhow::Result<Option<ClusterRecoveryPointStatus>> {
    let has_data = tokio::time::timeout(API_TIMEOUT, async {
        let cluster = connect(data_dir)?;
        let volumes = volume_inventory::list(cluster.client()).await?;
        let (images, _) = cluster.client().list::<kinds::Image>(&Scope::default()).await?;
        anyhow::Ok(!volumes.is_empty() || !images.is_empty())
    });
    let is_down = |error: &anyhow::Error| {
        error.downcast_ref::<client::Error>().is_none_or(client::Error::is_unavailable)
    };

    match has_data.await {
        Ok(Ok(true)) => {
            let spec = ClusterRecoveryPointSpec { skip_state: true, take_over: false };
            ironctl::cmd::backup::back_up_cluster(connect(data_dir)?.client(), spec).await.map(Some)
        }
        Ok(Err(error)) if !is_down(&error) => Err(error.context("cannot list the volumes")),
        _ => Ok(None),
    }
}

/// Prints the recovery points of one namespace, or of all, from each target that a restore reads.
pub(super) async fn list(
    config: &BackupConfig,
    data_dir: &DataDir,
    namespace: Option<&str>,
) -> anyhow::Result<()> {
    for target in volumes::readable_targets(config, data_dir, None)? {
        let catalog = CatalogReader::default().read(&target, namespace.unwrap_or_default()).await?;
        warn_of_stray_files(&target, &catalog.stray_files);
        if catalog.points.is_empty() {
            continue;
        }

        let mut rows =
            Vec::from_iter(catalog.points.iter().flat_map(|point| rows(point, &catalog)));
        rows.sort_by(|first, second| first[1..3].cmp(&second[1..3]));
        let heading = ["AGE", "NAMESPACE", "CLAIM", "TRIGGER", "ID", "VOLUME", "POINT", "STATE"];
        rows.insert(0, heading.map(str::to_owned).to_vec());

        outln!("\nRecovery points in {}:", target.location);
        daemon::print_stdout(&Table::default().format_rows(&rows));
    }
    Ok(())
}

/// Returns a row for each volume that `point` has saved, or one for the point if it has saved none.
fn rows(point: &Point, catalog: &Catalog) -> Vec<Vec<String>> {
    let trigger = match point.trigger {
        Trigger::Requested => "requested",
        Trigger::Release => "release",
        Trigger::Retry => "retry",
        Trigger::Manual => "manual",
        Trigger::Scheduled => "scheduled",
    };
    let row = |claim: &str, id: &str, volume: &str, state: &str| {
        let age = age(point.time());
        [&age, point.namespace_name(), claim, trigger, id, volume, &point.name, state]
            .map(escape_terminal)
            .to_vec()
    };

    if point.volumes.is_empty() {
        let state = if catalog.lost_file(point).is_some() {
            "damaged"
        } else if point.errors.is_empty() && point.failed_volumes.is_empty() {
            "verified"
        } else {
            "partial"
        };
        return vec![row("-", "-", "-", state)];
    }

    Vec::from_iter(point.volumes.iter().map(|backup| {
        let state = match catalog.integrity(backup) {
            Integrity::Damaged(_) => "damaged",
            Integrity::Unchecked => "not verified",
            Integrity::Verified if backup.is_live => "verified, not crash-consistent",
            Integrity::Verified => "verified",
        };
        row(backup.claim_name(), backup.short_id(), &backup.volume, state)
    }))
}

fn warn_of_stray_files(target: &Target, paths: &[String]) {
    for path in paths {
        eprintln!(
            "warning: {}/{} is damaged or no part of a backup.",
            target.location,
            escape_terminal(path)
        );
    }
}

/// Reads all backups of volumes and images that the password in `archive` opens.
pub(super) async fn verify(archive: &Backup, target: &Target) -> anyhow::Result<()> {
    let mut catalog = CatalogReader::default().read(target, "").await?;
    warn_of_stray_files(target, &catalog.stray_files);
    let mut failures = Vec::new();

    match images::verify(target, archive).await {
        Ok(0) => {}
        Ok(count) => outln!("The {count} layers and manifests of pushed images are intact."),
        Err(error) => failures.push(format!("{error:#}")),
    }

    let cluster_id = &archive.manifest.cluster_id;
    catalog.points.retain(|point| point.cluster_id.as_ref().is_none_or(|id| id == cluster_id));

    // Damage counts if it affects a volume's newest backup, or the one that belongs to the archive.
    let mut needed = BTreeMap::new();
    for (point, backup) in catalog.backups() {
        needed
            .insert((&backup.volume, point.time() <= archive.manifest.created_at), (point, backup));
    }
    for (point, _) in needed.values() {
        failures.extend(
            catalog.lost_file(point).map(|path| format!("{path} is missing or has changed")),
        );
    }

    let repositories = catalog.backups().map(|(_, backup)| &backup.repository).collect_set();
    for name in &repositories {
        outln!("Reading {}/volumes/{}", target.location, escape_terminal(name));
        let password = passwords::in_archive(archive).await?;
        let mut damage = Repository::new(target, name, &password)
            .read_all_data()
            .await
            .err()
            .map(|error| format!("{error:#}"));

        // restic does not know of a snapshot that is missing.
        for (_, backup) in catalog.backups().filter(|(_, backup)| backup.repository == **name) {
            if let Integrity::Damaged(cause) = catalog.integrity(backup) {
                damage.get_or_insert(cause);
            }
        }
        match damage {
            None => outln!("  intact"),
            Some(cause) if needed.values().any(|(_, backup)| backup.repository == **name) => {
                failures.push(format!("{name}: {cause}"))
            }
            Some(cause) => {
                outln!("  warning: these older backups are damaged: {}", escape_terminal(&cause))
            }
        }
    }

    for claim in
        unprotected_claims(archive, &catalog).await.context("cannot read the archive's volumes")?
    {
        failures.push(format!("{} lacks the backup of {claim}", target.location));
    }

    for failure in &failures {
        outln!("failed: {}", escape_terminal(failure));
    }
    ensure!(
        failures.is_empty(),
        "the backups of volumes or images failed the check. Take new ones with 'ironclad backup create'"
    );
    if repositories.is_empty() {
        outln!("{} has no backups of volumes.", target.location);
    }
    Ok(())
}

/// Returns the claims in `archive` that have no backup, or only an older one than they had then.
async fn unprotected_claims(
    archive: &Backup,
    catalog: &Catalog,
) -> anyhow::Result<Vec<client::Key>> {
    let client::Kind { group, resource, .. } = client::Kind::of::<RecoveryPoint>();
    let points_resource = format!("{group}/{resource}");

    let read = async |resource| read_resource(archive, resource).await.map(serde_json::Value::from);
    let points: Vec<RecoveryPoint> =
        client::json::from_value(read(points_resource.as_str()).await?)?;
    let objects: Vec<PersistentVolume> =
        client::json::from_value(read("persistentvolumes").await?)?;
    let mut claims: Vec<PersistentVolumeClaim> =
        client::json::from_value(read("persistentvolumeclaims").await?)?;
    claims.retain(client::local_volumes::is_backed_up);

    let is_unprotected = |volume: &Volume| {
        let known = LastBackup::of(volume.name(), &points, archive.manifest.created_at).time;

        // A manual point never expires, so a later one is no substitute.
        let manual = points.iter().find(|point| {
            point.spec.trigger == Trigger::Manual
                && point.status.time.map(|time| time.0) == known
                && point.status.volumes.iter().any(|listed| listed.volume_name == volume.name())
        });
        let has_backup = catalog.backups().any(|(point, backup)| {
            backup.volume == volume.name()
                && Some(point.time()) >= known
                && manual.is_none_or(|manual| manual.id() == point.id)
        });
        let is_wanted =
            claims.iter().any(|claim| claim.metadata.uid.as_deref() == volume.claim_uid());
        is_wanted && volume.has_data() && !has_backup
    };
    Ok(objects
        .iter()
        .filter_map(Volume::new)
        .filter(is_unprotected)
        .map(|volume| volume.claim)
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn point_without_volumes_is_listed() {
        let mut point = Point { name: "friday".to_owned(), ..Point::default() };
        point.namespace.name = Some("blog".to_owned());

        let rows = rows(&point, &Catalog::default());
        assert_eq!(rows[0][1..], ["blog", "-", "requested", "-", "-", "friday", "verified"]);
    }
}

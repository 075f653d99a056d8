//! The image controller: keeps each blob of the cluster's registry on two nodes and in the backup
//! target, and deletes what nothing refers to.
//!
//! Every step compares the `Image` objects with what the nodes have, so it can be repeated or
//! interrupted. See ADR 37.

mod archive;
mod collect;
mod inventory;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::{Cache, InformerSpec};
use collect_btree::CollectBTree as _;
use daemon::{Backoff, Context};
use host::component_status::{ComponentStatus, State};
use host::data_dir::DataDir;
use host::settings::BackupConfig;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::Image;
use oci::registry::REPLICAS;
use store_backup::target::Target;
use volumes::catalog::CatalogReader;
use volumes::passwords::{self, Password};
use volumes::{BackupTargetUser, VolumeClient, node_error};

use archive::Archive;
pub use collect::{Collected, GRACE_PERIOD, collect};
use inventory::{BlobId, Inventory};

/// How often the nodes are checked without a push, which is how a lost node is noticed.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after a change, in which a push finishes.
const SETTLE_DELAY: Duration = Duration::from_secs(2);
const MIN_RETRY_DELAY: Duration = Duration::from_secs(5);

/// How much of a namespace's archived blobs each recovery point reads back.
const VERIFY_BUDGET_BYTES: u64 = 256 << 20;

const COMPONENT: &str = "images";

/// Runs on the volume controller's leader, so that one host writes to the backup target.
#[derive(Debug, Clone)]
pub struct ImageController(pub DataDir);

#[tonic::async_trait]
impl BackupTargetUser for ImageController {
    async fn lead(&self, cluster: &VolumeClient, config: &BackupConfig, ctx: &Context) {
        run(cluster, config, &self.0, ctx).await;
    }

    async fn back_up(
        &self,
        cluster: &VolumeClient,
        target: &Target,
        password: &Password,
        namespace: &str,
    ) -> anyhow::Result<BTreeMap<String, u64>> {
        let mut inventory = Inventory::read(cluster).await?;
        inventory.needed.retain(|blob| blob.namespace() == namespace);
        if inventory.needed.is_empty() {
            return Ok(BTreeMap::new());
        }

        let archive = Archive::new(target.clone(), password)?;
        let contents = archive::list(target).await?;
        let plain_bytes = |blob: &BlobId| {
            inventory
                .nodes
                .iter()
                .find_map(|node| node.blobs.get(blob).copied())
                .unwrap_or_default()
        };

        let mut lacking = &inventory.needed - &contents.blobs;
        for blob in contents.sample(&inventory.needed, VERIFY_BUDGET_BYTES, plain_bytes) {
            if archive.verify(&blob).await.is_err() {
                lacking.insert(blob);
            }
        }

        archive_blobs(cluster, &archive, &inventory, &lacking).await?;
        Ok(archive::list(target).await?.files_of(&inventory.needed))
    }

    async fn restore(
        &self,
        cluster: &VolumeClient,
        target: &Target,
        password: &Password,
        former: &ObjectMeta,
        namespace: &str,
    ) -> anyhow::Result<()> {
        let archived_as =
            |blob: &BlobId| BlobId { store: oci::registry::store_name(former), ..blob.clone() };
        let attempt = || async {
            let mut inventory = Inventory::read(cluster).await?;
            inventory.needed.retain(|blob| blob.namespace() == namespace);
            ensure!(
                inventory.needed.is_empty() || !inventory.nodes.is_empty(),
                "no node can take the images yet"
            );

            let open = async { Archive::new(target.clone(), password) };
            repair(cluster, &mut inventory, open, archived_as).await
        };

        // A node deletes a damaged blob once it has read it. Only the next inventory shows that the
        // blob is lost, and must come from the archive.
        if attempt().await.is_ok() {
            return Ok(());
        }
        attempt().await
    }
}

/// Runs until it is dropped.
async fn run(cluster: &VolumeClient, config: &BackupConfig, data_dir: &DataDir, ctx: &Context) {
    let required =
        ["metadata.name", "spec.repository", "spec.manifest", "spec.bytes", "spec.pushedAt"];
    let images = InformerSpec::<Image>::all().project(&required).skip_undecodable();
    let images = Cache::builder(cluster.client().clone()).kind(images).start(ctx);
    let mut changes = images.changes();
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, CHECK_INTERVAL);
    let mut next_collection = ctx.clock.monotonic() + GRACE_PERIOD / 4;
    // A cluster without images needs no access to the backup target before its first collection.
    let mut archived = Some(BTreeSet::new());
    let expiry = daemon::ExpiryClock::new(ctx.clock.clone());

    loop {
        tokio::time::sleep(SETTLE_DELAY).await;
        changes.mark_unchanged();
        let is_collection_due = ctx.clock.monotonic() >= next_collection;

        // Listing a bucket costs money, so that is done only if the blobs have changed.
        let mut step = async || {
            let mut inventory = Inventory::read(cluster).await?;
            let repaired =
                repair(cluster, &mut inventory, open_archive(cluster, config), BlobId::clone).await;
            if is_collection_due {
                next_collection = ctx.clock.monotonic() + GRACE_PERIOD;
                collect(cluster, GRACE_PERIOD, ctx.clock.now()).await?;
                archived = None;
            }

            if config.interval_s > 0 && archived.as_ref() != Some(&inventory.needed) {
                archive_all(cluster, config, data_dir, &inventory, &expiry).await?;
                archived = Some(inventory.needed);
            }
            repaired
        };

        let delay = match step().await {
            Ok(()) => {
                backoff.reset();
                CHECK_INTERVAL
            }
            Err(error) => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to look after the pushed images"
                );
                backoff.delay()
            }
        };
        let _timed_out = tokio::time::timeout(delay, changes.changed()).await;
    }
}

async fn open_archive(cluster: &VolumeClient, config: &BackupConfig) -> anyhow::Result<Archive> {
    Archive::new(Target::open(config)?, &passwords::own(cluster, config).await?)
}

/// Restores lost blobs from an archive, and copies each blob to the nodes that should have it.
/// `archived_as` returns the name of a blob in the archive.
async fn repair(
    cluster: &VolumeClient,
    inventory: &mut Inventory,
    open: impl Future<Output = anyhow::Result<Archive>>,
    archived_as: impl Fn(&BlobId) -> BlobId,
) -> anyhow::Result<()> {
    // One blob that cannot be copied must not keep the others from it.
    let mut outcome = Ok(());
    let mut archive = None;
    if inventory.lost().next().is_some() {
        outcome = open.await.map(|opened| archive = Some(opened));
    }

    for blob in inventory.needed.clone() {
        let source = archive.as_ref().map(|archive| (archive, archived_as(&blob)));
        let copied = replicate(cluster, inventory, source, &blob).await;
        outcome = outcome.and(copied.with_context(|| format!("cannot copy {blob}")));
    }
    outcome
}

async fn replicate(
    cluster: &VolumeClient,
    inventory: &mut Inventory,
    archived: Option<(&Archive, BlobId)>,
    blob: &BlobId,
) -> anyhow::Result<()> {
    let mut outcome = Ok(());
    let timeout = inventory.copy_timeout(blob);

    // A node whose disk is full is passed over.
    for index in 0..inventory.nodes.len() {
        let holders = inventory.holders(blob);
        if holders.len() >= REPLICAS && index >= REPLICAS {
            break;
        }
        let node = &mut inventory.nodes[index];
        if node.blobs.contains_key(blob) {
            continue;
        }

        let destination = &node.name;
        let put = |data| async move {
            let copied = blob.on(cluster, destination).put_copy(&blob.digest, data).await;
            copied.map_err(|status| anyhow::Error::from(node_error(status)))
        };
        let copied = match &archived {
            Some((archive, name)) if holders.is_empty() => {
                let data = tokio::time::timeout(timeout, archive.read(name)).await??;
                within(timeout, put(data)).await
            }
            _ => {
                try_holders(&holders, timeout, |holder| async move {
                    let source = blob.on(cluster, holder);
                    put(source.read(&blob.digest, 0, 0).await.map_err(node_error)?).await
                })
                .await
            }
        };

        match copied {
            Ok(()) => {
                tracing::info!(%blob, node = node.name, "copied a blob");
                node.blobs.insert(blob.clone(), 0);
            }
            Err(error) => outcome = Err(error.context(format!("node {}", node.name))),
        }
    }
    outcome
}

/// Runs `copy` with each node that has a blob, until it succeeds. A node may have lost the blob since
/// the inventory, have a damaged one, or hang. The error is that of the last node.
async fn try_holders<'a, F: Future<Output = anyhow::Result<()>>>(
    holders: &'a [String],
    timeout: Duration,
    copy: impl Fn(&'a str) -> F,
) -> anyhow::Result<()> {
    let mut outcome = Err(anyhow::anyhow!("no Ready node has it"));
    for holder in holders {
        outcome =
            within(timeout, copy(holder)).await.with_context(|| format!("from node {holder}"));
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

async fn within(
    timeout: Duration,
    copy: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    tokio::time::timeout(timeout, copy).await?
}

/// Copies the blobs that the backup target lacks, and expires those that nothing names.
async fn archive_all(
    cluster: &VolumeClient,
    config: &BackupConfig,
    data_dir: &DataDir,
    inventory: &Inventory,
    expiry: &daemon::ExpiryClock,
) -> anyhow::Result<()> {
    let target = Target::open(config)?;
    let contents = archive::list(&target).await?;
    let mut needed = inventory.to_archive();
    if needed.is_empty() && contents.blobs.is_empty() {
        return Ok(());
    }

    store_backup::writer::require(&target, data_dir).await?;
    let archive = open_archive(cluster, config).await?;
    let outcome = archive_blobs(cluster, &archive, inventory, &(&needed - &contents.blobs)).await;

    let catalog = CatalogReader::default().read(&target, "").await?;
    let in_points = catalog.points.iter().flat_map(|point| point.images.keys());
    needed.extend(contents.blobs_at(&in_points.map(String::as_str).collect_set()));

    store_backup::writer::require(&target, data_dir).await?;
    archive.expire(&contents, &needed, expiry).await?;
    outcome
}

/// Writes blobs to the archive, and reads each back. One that fails does not stop the others.
async fn archive_blobs(
    cluster: &VolumeClient,
    archive: &Archive,
    inventory: &Inventory,
    blobs: &BTreeSet<BlobId>,
) -> anyhow::Result<()> {
    let mut outcome = Ok(());
    for blob in blobs {
        let holders = inventory.holders(blob);
        let copied = try_holders(&holders, inventory.copy_timeout(blob), |holder| async move {
            let source = blob.on(cluster, holder);
            let data = source.read(&blob.digest, 0, 0).await.map_err(node_error)?;
            archive.write(blob, data).await?;
            archive.verify(blob).await
        })
        .await;
        outcome = outcome.and(copied.with_context(|| format!("cannot back up {blob}")));
    }
    outcome
}

/// Decrypts and checks each blob in `target`, and returns their number.
///
/// # Errors
/// If one is damaged, or `backup` lacks the password.
pub async fn verify(
    target: &Target,
    backup: &store_backup::archive::Backup,
) -> anyhow::Result<usize> {
    let blobs = archive::list(target).await?.blobs;
    if !blobs.is_empty() {
        let archive = Archive::new(target.clone(), &passwords::in_archive(backup).await?)?;
        for blob in &blobs {
            archive
                .verify(blob)
                .await
                .with_context(|| format!("the backup of {blob} is damaged"))?;
        }
    }
    Ok(blobs.len())
}

/// Describes a part of a pushed image that no Ready node has, if there is one.
///
/// # Errors
/// If the images cannot be listed.
pub async fn lost_blob(cluster: &VolumeClient) -> anyhow::Result<Option<String>> {
    Ok(Inventory::read(cluster)
        .await?
        .lost()
        .next()
        .map(|blob| format!("no Ready node has {blob}")))
}

/// Returns the row of `ironclad status`, or `None` if no image has been pushed.
///
/// # Errors
/// If an API request fails.
pub async fn status(
    cluster: &VolumeClient,
    config: &BackupConfig,
) -> anyhow::Result<Option<ComponentStatus>> {
    let inventory = Inventory::read(cluster).await?;
    let copies = inventory.needed.iter().map(|blob| inventory.holders(blob).len()).min();
    let Some(copies) = copies else { return Ok(None) };

    let backed_up = async { archive::list(&Target::open(config)?).await };
    let is_backed_up =
        backed_up.await.is_ok_and(|contents| contents.blobs.is_superset(&inventory.to_archive()));
    let backup = if is_backed_up { "backed up" } else { "not backed up yet" };

    let (state, detail) = match inventory.lost().next() {
        Some(blob) if is_backed_up => (
            State::Degraded,
            format!(
                "no Ready node has {blob}; trying the backup. If this lasts, push the images again"
            ),
        ),
        Some(blob) => (
            State::Degraded,
            format!("no Ready node has {blob}. Push the namespace's images again"),
        ),
        None => {
            let is_complete = is_backed_up && copies >= REPLICAS.min(inventory.ready_nodes);
            let nodes = if copies == 1 { "1 node".to_owned() } else { format!("{copies} nodes") };
            let size = inventory.needed_bytes() >> 20;
            (
                if is_complete { State::Ok } else { State::Warning },
                format!("{size} MiB on {nodes}, {backup}"),
            )
        }
    };
    Ok(Some(ComponentStatus::new(COMPONENT, state, detail)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blob_is_copied_from_the_first_holder_that_can_supply_it() {
        for (holders, expected) in [
            (&["lost", "good"][..], Ok(())),
            (&["good", "lost"], Ok(())),
            (&["hung", "good"], Ok(())),
            (&["lost"], Err("from node lost: not found")),
            (&[], Err("no Ready node has it")),
        ] {
            let holders = Vec::from_iter(holders.iter().copied().map(str::to_owned));
            let copied = try_holders(&holders, Duration::from_millis(1), |holder| async move {
                if holder == "hung" {
                    std::future::pending::<()>().await;
                }
                ensure!(holder == "good", "not found");
                Ok(())
            });

            let copied = copied.await.map_err(|error| format!("{error:#}"));
            assert_eq!(copied, expected.map_err(str::to_owned), "{holders:?}");
        }
    }
}

//! The image controller: keeps each blob of the cluster's registry on two nodes and in the backup
//! target, and deletes what nothing refers to.
//!
//! Every step compares the `Image` objects with what the nodes have, so it can be repeated or
//! interrupted. See ADR 37.

mod archive;
mod collect;
mod inventory;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::{Cache, InformerSpec};
use daemon::{Backoff, Context};
use host::component_status::{ComponentStatus, State};
use host::data_dir::DataDir;
use host::settings::BackupConfig;
use kinds::Image;
use oci::registry::REPLICAS;
use volume_controller::repository::Target;
use volume_controller::{BackupTargetUser, Cluster, backups, node_error};

use archive::Archive;
pub use collect::{Collected, GRACE_PERIOD, collect};
use inventory::{BlobId, Inventory};

/// How often the nodes are checked without a push, which is how a lost node is noticed.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after a change, in which a push finishes.
const SETTLE_DELAY: Duration = Duration::from_secs(2);
const MIN_RETRY_DELAY: Duration = Duration::from_secs(5);

const COMPONENT: &str = "images";

/// Runs on the volume controller's leader, so that one host writes to the backup target.
#[derive(Debug, Clone)]
pub struct ImageController(pub DataDir);

#[tonic::async_trait]
impl BackupTargetUser for ImageController {
    async fn lead(&self, cluster: &Cluster, config: &BackupConfig, ctx: &Context) {
        run(cluster, config, &self.0, ctx).await;
    }

    async fn recover(
        &self,
        cluster: &Cluster,
        config: &BackupConfig,
        target: Target,
    ) -> anyhow::Result<()> {
        restore_from(cluster, config, target, None).await
    }
}

/// Runs until it is dropped.
async fn run(cluster: &Cluster, config: &BackupConfig, data_dir: &DataDir, ctx: &Context) {
    let required =
        ["metadata.name", "spec.repository", "spec.manifest", "spec.bytes", "spec.pushedAt"];
    let images = InformerSpec::<Image>::all().project(&required).skip_undecodable();
    let images = Cache::builder(cluster.client().clone()).kind(images).start(ctx);
    let mut changes = images.changes();
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, CHECK_INTERVAL);
    let mut next_collection = ctx.clock.monotonic() + GRACE_PERIOD / 4;
    // A cluster without images needs no access to the backup target before its first collection.
    let mut archived = Some(BTreeSet::new());

    loop {
        tokio::time::sleep(SETTLE_DELAY).await;
        changes.mark_unchanged();
        let is_collection_due = ctx.clock.monotonic() >= next_collection;

        // Listing a bucket costs money, so that is done only if the blobs have changed.
        let mut step = async || {
            let mut inventory = Inventory::read(cluster).await?;
            let repaired =
                repair(cluster, config, &mut inventory, Target::open(config), BlobId::clone).await;
            if is_collection_due {
                next_collection = ctx.clock.monotonic() + GRACE_PERIOD;
                collect(cluster, GRACE_PERIOD, ctx.clock.now()).await?;
                archived = None;
            }

            if config.interval_s > 0 && archived.as_ref() != Some(&inventory.needed) {
                archive_all(cluster, config, data_dir, &inventory).await?;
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

async fn open_archive(
    cluster: &Cluster,
    config: &BackupConfig,
    target: Target,
) -> anyhow::Result<Archive> {
    Archive::new(target, &backups::password(cluster, config).await?)
}

/// Restores lost blobs from `target`, and copies each blob to the nodes that should have it.
/// `archived_as` returns the name of a blob in `target`.
async fn repair(
    cluster: &Cluster,
    config: &BackupConfig,
    inventory: &mut Inventory,
    target: anyhow::Result<Target>,
    archived_as: impl Fn(&BlobId) -> BlobId,
) -> anyhow::Result<()> {
    // One blob that cannot be copied must not keep the others from it.
    let mut outcome = Ok(());
    let mut archive = None;
    if inventory.lost().next().is_some() {
        outcome = async { open_archive(cluster, config, target?).await }
            .await
            .map(|opened| archive = Some(opened));
    }

    for blob in inventory.needed.clone() {
        let timeout = inventory.copy_timeout(&blob);
        let source = archive.as_ref().map(|archive| (archive, archived_as(&blob)));
        let copied =
            tokio::time::timeout(timeout, replicate(cluster, inventory, source, &blob)).await;
        outcome = outcome.and(
            copied
                .unwrap_or_else(|elapsed| Err(elapsed.into()))
                .with_context(|| format!("cannot copy {blob}")),
        );
    }
    outcome
}

async fn replicate(
    cluster: &Cluster,
    inventory: &mut Inventory,
    archived: Option<(&Archive, BlobId)>,
    blob: &BlobId,
) -> anyhow::Result<()> {
    let mut outcome = Ok(());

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

        let data = match (holders.first(), &archived) {
            (Some(holder), _) => {
                blob.on(cluster, holder).read(&blob.digest, 0, 0).await.map_err(node_error)?
            }
            (None, Some((archive, name))) => archive.read(name).await?,
            (None, None) => anyhow::bail!("no node has it"),
        };
        match blob.on(cluster, &node.name).put_copy(&blob.digest, data).await {
            Ok(()) => {
                tracing::info!(%blob, node = node.name, from = holders.first(), "copied a blob");
                node.blobs.insert(blob.clone(), 0);
            }
            Err(status) => outcome = Err(node_error(status).context(format!("node {}", node.name))),
        }
    }
    outcome
}

/// Copies the blobs that the backup target lacks, and expires unused ones. Returns how many it copied.
async fn archive_all(
    cluster: &Cluster,
    config: &BackupConfig,
    data_dir: &DataDir,
    inventory: &Inventory,
) -> anyhow::Result<usize> {
    let target = Target::open(config)?;
    let contents = archive::list(&target).await?;
    if inventory.needed.is_empty() && contents.blobs.is_empty() {
        return Ok(0);
    }
    backup::writer::require(&backup::target::Target::open(config)?, data_dir).await?;
    let archive = open_archive(cluster, config, target).await?;

    let mut outcome = Ok(0);
    for blob in inventory.needed.difference(&contents.blobs) {
        let copy = async {
            let holders = inventory.holders(blob);
            let holder = holders.first().context("no Ready node has it")?;
            let data =
                blob.on(cluster, holder).read(&blob.digest, 0, 0).await.map_err(node_error)?;
            archive.write(blob, data).await
        };
        let copied = tokio::time::timeout(inventory.copy_timeout(blob), copy).await;
        let copied = copied
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .with_context(|| format!("cannot back up {blob}"));
        outcome = outcome.and_then(|count| copied.map(|()| count + 1));
    }

    archive.expire(&contents, &inventory.needed, daemon::Clock::system().now()).await?;
    outcome
}

/// Brings the backup of the pushed images up to date. Returns `false` if there are none.
///
/// # Errors
/// If a blob cannot be read or written.
pub async fn back_up(
    cluster: &Cluster,
    config: &BackupConfig,
    data_dir: &DataDir,
) -> anyhow::Result<bool> {
    let inventory = Inventory::read(cluster).await?;
    if inventory.needed.is_empty() {
        return Ok(false);
    }
    archive_all(cluster, config, data_dir, &inventory).await.map(|_| true)
}

/// Copies the blobs that no node has from `target`. `former_store` is the store of a restored
/// namespace in the backup, which differs if the namespace had been recreated.
///
/// # Errors
/// If one cannot be read or written.
pub async fn restore_from(
    cluster: &Cluster,
    config: &BackupConfig,
    target: Target,
    former_store: Option<&str>,
) -> anyhow::Result<()> {
    let mut inventory = Inventory::read(cluster).await?;
    if inventory.lost().next().is_none() {
        return Ok(());
    }

    let archived = archive::list(&target).await?.blobs;
    let archived_as = |blob: &BlobId| {
        let former = former_store.map(|store| BlobId { store: store.to_owned(), ..blob.clone() });
        let former = former
            .filter(|former| former.namespace() == blob.namespace() && archived.contains(former));
        former.unwrap_or(blob.clone())
    };
    inventory.needed.retain(|blob| archived.contains(&archived_as(blob)));

    ensure!(
        inventory.needed.is_empty() || !inventory.nodes.is_empty(),
        "no node can take the images yet"
    );
    repair(cluster, config, &mut inventory, Ok(target), archived_as).await
}

/// Decrypts and checks each blob in `target`, and returns their number.
///
/// # Errors
/// If one is damaged, or `backup` lacks the password.
pub async fn verify(target: &Target, backup: &backup::archive::Backup) -> anyhow::Result<usize> {
    let blobs = archive::list(target).await?.blobs;
    if !blobs.is_empty() {
        let archive = Archive::new(target.clone(), &backups::password_in(backup).await?)?;
        for blob in &blobs {
            archive
                .verify(blob)
                .await
                .with_context(|| format!("the backup of {blob} is damaged"))?;
        }
    }
    Ok(blobs.len())
}

/// Returns the row of `ironclad status`, or `None` if no image has been pushed.
///
/// # Errors
/// If an API request fails.
pub async fn status(
    cluster: &Cluster,
    config: &BackupConfig,
) -> anyhow::Result<Option<ComponentStatus>> {
    let inventory = Inventory::read(cluster).await?;
    let copies = inventory.needed.iter().map(|blob| inventory.holders(blob).len()).min();
    let Some(copies) = copies else { return Ok(None) };

    let backed_up = async { archive::list(&Target::open(config)?).await };
    let is_backed_up =
        backed_up.await.is_ok_and(|contents| contents.blobs.is_superset(&inventory.needed));
    let backup = if is_backed_up { "backed up" } else { "not backed up yet" };

    let (state, detail) = match inventory.lost().next() {
        Some(blob) if is_backed_up => {
            (State::Degraded, format!("no Ready node has {blob}; restoring it from the backup"))
        }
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

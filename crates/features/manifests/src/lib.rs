//! The manifests directory: applies its files at startup and on change, and prunes the objects that
//! were removed from it. It corresponds to k3s's auto-deploying manifests.
//!
//! `directory` reads the files, `sync` applies and prunes, and `inventory` records in the cluster
//! which host lists which object. Errors become events, and are saved for `ironclad status`.
//! [`helm`] installs the charts that `HelmChart` objects describe.

mod directory;
pub mod helm;
mod inventory;
pub mod packaged_crds;
mod sync;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use client::{Client, EventType, Recorder};
use daemon::{Backoff, Channel, Context};
use host::data_dir::DataDir;
use host::data_dir::MANIFESTS_ID_FILE;

use directory::Listing;
use sync::Syncer;

/// Name of the default manifests directory, inside the data directory.
const DEFAULT_DIRECTORY: &str = "manifests";

/// The file in the data directory that holds the errors of the last sync, as a JSON list.
const ERRORS_FILE: &str = "manifests-errors";

/// All hosts share this field manager, so a field that leaves the manifest leaves the object.
const FIELD_MANAGER: &str = "ironclad-manifests";

/// How often the directory is listed. Unlike inotify, polling follows symlinks and works on NFS.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// How long files must stay unchanged, so that a half-written file is not taken for a removal.
const SETTLE_TIME: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Returns the errors of this host's last sync of its manifests directory, one line each.
#[must_use]
pub fn errors(data_dir: &DataDir) -> Vec<String> {
    let json = std::fs::read(data_dir.dir().join(ERRORS_FILE)).unwrap_or_default();
    serde_json::from_slice(&json).unwrap_or_default()
}

/// Keeps the cluster in sync with `dir` until shutdown. `channel` must have the privileges of a
/// cluster administrator.
///
/// # Errors
/// If the controller stops before shutdown.
pub async fn run(
    dir: PathBuf,
    data_dir: DataDir,
    channel: Channel,
    ctx: Context,
) -> anyhow::Result<()> {
    let client = Client::new(channel, FIELD_MANAGER);
    let events = Recorder::start(client.clone(), FIELD_MANAGER, "", &ctx);
    let mut controller = ManifestsController {
        dir,
        data_dir,
        syncer: Syncer::new(client.clone(), events.clone()),
        client,
        events,
        reported_errors: Vec::new(),
        ctx: ctx.clone(),
    };

    ctx.shutdown.run_until_cancelled(controller.run()).await.unwrap_or(Ok(()))
}

struct ManifestsController {
    dir: PathBuf,
    data_dir: DataDir,
    client: Client,
    syncer: Syncer,
    events: Recorder,
    /// The errors of the last sync, which are not reported again.
    reported_errors: Vec<String>,
    ctx: Context,
}

impl ManifestsController {
    async fn run(&mut self) -> anyhow::Result<()> {
        let mut backoff = Backoff::new(POLL_INTERVAL, MAX_RETRY_DELAY);
        let mut synced_listing = None;
        let mut retry_at = None;

        loop {
            let listing = self.list().await?;
            let has_changed = synced_listing.as_ref() != Some(&listing);
            if !has_changed && retry_at.is_none_or(|time| self.ctx.clock.monotonic() < time) {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }

            let files = listing.clone();
            let contents = self.ctx.tasks.spawn_blocking(move || files.read()).await?;
            tokio::time::sleep(SETTLE_TIME).await;
            if self.list().await? != listing {
                continue;
            }

            if has_changed {
                self.syncer.forget_applied();
                backoff.reset();
            }

            let errors = self.sync(&listing, contents).await;
            retry_at = (!errors.is_empty()).then(|| self.ctx.clock.monotonic() + backoff.delay());
            synced_listing = Some(listing);
            self.report(errors);
        }
    }

    async fn list(&self) -> anyhow::Result<Listing> {
        let dir = self.dir.clone();
        Ok(self.ctx.tasks.spawn_blocking(move || Listing::of(&dir)).await?)
    }

    /// Syncs once and returns the errors.
    #[tracing::instrument(name = "manifests", skip_all)]
    async fn sync(&mut self, listing: &Listing, mut contents: directory::Contents) -> Vec<String> {
        // Most hosts never use the directory. They need no ID and send no requests.
        let is_optional = self.dir == self.data_dir.dir().join(DEFAULT_DIRECTORY);
        let mut errors =
            if listing.is_missing() && is_optional { Vec::new() } else { contents.errors.clone() };
        if contents.manifests.is_empty() && !self.data_dir.dir().join(MANIFESTS_ID_FILE).exists() {
            return errors;
        }

        let synced = async {
            let host = host_id(self.data_dir.dir())?;
            if listing.is_missing() {
                let is_needed = !is_optional || self.syncer.has_objects(&host).await?;
                return Ok(if is_needed { contents.errors } else { Vec::new() });
            }
            if contents.manifests.iter().any(|manifest| helm::api::has_kind_of(&manifest.object)) {
                helm::api::install(&self.client).await?;
                let objects = contents.manifests.iter_mut().map(|manifest| &mut manifest.object);
                helm::protection::protect_manifests(&self.client, objects.collect()).await?;
            }
            self.syncer.sync(&host, contents).await
        };

        match synced.await {
            Ok(sync_errors) => errors = sync_errors,
            Err(error) => errors.push(format!("{}: {error:#}", self.dir.display())),
        }
        errors
    }

    /// Logs new errors, records them as events, and saves all of them for `ironclad status`.
    fn report(&mut self, errors: Vec<String>) {
        for error in errors.iter().filter(|error| !self.reported_errors.contains(error)) {
            tracing::warn!(error, "failed to apply the manifests directory");
            self.events.record(
                inventory::event_subject(),
                EventType::Warning,
                "ManifestFailed",
                error,
            );
        }

        if let Err(error) = save_errors(&self.data_dir, &errors) {
            tracing::warn!(error = format!("{error:#}"), "failed to save the manifest errors");
        }
        self.reported_errors = errors;
    }
}

fn save_errors(data_dir: &DataDir, new_errors: &[String]) -> anyhow::Result<()> {
    let path = data_dir.dir().join(ERRORS_FILE);
    if new_errors == errors(data_dir) {
        Ok(())
    } else if new_errors.is_empty() {
        Ok(std::fs::remove_file(path)?)
    } else {
        Ok(auth::cert_dir::write_file(&path, &serde_json::to_string(new_errors)?)?)
    }
}

/// Returns this host's key in the inventory, and creates it on first use.
///
/// The key has a random part. A host that replaces another of the same name, and starts with an
/// empty directory, therefore does not prune its predecessor's objects.
fn host_id(data_dir: &Path) -> anyhow::Result<String> {
    let path = data_dir.join(MANIFESTS_ID_FILE);
    match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let mut name = host::address::default_node_name();
            name.retain(|c| c.is_ascii_alphanumeric() || c == '-');

            let id = format!("{name}-{:08x}", rand::random::<u32>());
            auth::cert_dir::write_file(&path, &id)?;
            Ok(id)
        }
        id => Ok(id.with_context(|| format!("cannot read {}", path.display()))?.trim().to_owned()),
    }
}

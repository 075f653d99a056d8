//! The plugin manager. CSI and DRA plugins register by creating a socket in `plugins_registry`, on
//! which the agent calls `GetInfo`.
//!
//! Each socket is handled by its own task, so an unresponsive plugin does not block the others.
//!
//! Upstream: `pkg/kubelet/pluginmanager`.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context as _, anyhow};
use client::{Cache, Client, InformerSpec};
use collect_btree::CollectBTree as _;
use daemon::{Backoff, Context};
use k8s_openapi::api::storage::v1::CSIDriver;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use tokio::net::unix::pipe;
use tokio_util::sync::{CancellationToken, DropGuard};
use wire::registration::registration_client::RegistrationClient;
use wire::registration::{InfoRequest, PluginInfo, RegistrationStatus};

use crate::cm::dra::{DraError, DraManager};
use crate::plugin_registration::{PluginSocket, REGISTRATION_TIMEOUT};
use crate::volumes::csi::registry::CsiDriverRegistry;

/// The directory of registration sockets, relative to the data directory.
const REGISTRY_DIR: &str = "plugins_registry";
const CSI_PLUGIN_TYPE: &str = "CSIPlugin";
const DRA_PLUGIN_TYPE: &str = "DRAPlugin";

const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Why a plugin was rejected. The plugin receives the message.
#[derive(Debug, thiserror::Error)]
enum RegistrationError {
    #[error("{}", .0.message())]
    Csi(tonic::Status),
    #[error(transparent)]
    Dra(DraError),
    #[error("unsupported plugin type {0:?}")]
    UnsupportedType(String),
}

/// Watches for plugin sockets and passes each plugin to its handler.
pub(crate) struct PluginManager {
    pub(crate) client: Client,
    /// The node's name.
    pub(crate) node: String,
    pub(crate) drivers: Arc<CsiDriverRegistry>,
    pub(crate) claims: Arc<DraManager>,
}

impl PluginManager {
    /// Handles plugin registrations below `data_dir` until shutdown.
    ///
    /// # Errors
    /// If the registration directory cannot be created or watched.
    pub(crate) async fn run(
        self: Arc<Self>,
        data_dir: PathBuf,
        ctx: Context,
    ) -> anyhow::Result<()> {
        // Drivers mount this directory and expect it to exist.
        std::fs::create_dir_all(data_dir.join("plugins"))?;
        let registry = data_dir.join(REGISTRY_DIR);
        fs::create_dir_all(&registry).context("cannot create the plugin registration directory")?;

        let watcher =
            watch_dir(&registry).context("cannot watch the plugin registration directory")?;
        let mut handlers: BTreeMap<PluginSocket, DropGuard> = BTreeMap::new();

        // Publish the CSINode even without drivers, because the upstream scheduler and others
        // expect it.
        let manager = self.clone();
        let registry_dir = registry.clone();
        let shutdown = ctx.shutdown.clone();

        ctx.tasks.spawn(async move {
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = retry_forever(&registry_dir, || manager.publish_csi_node()) => {}
            }
        });

        loop {
            let sockets = list_sockets(&registry);
            handlers.retain(|socket, _| sockets.contains(socket));

            for socket in sockets {
                handlers.entry(socket.clone()).or_insert_with(|| {
                    let removed = CancellationToken::new();
                    let shutdown = ctx.shutdown.clone();
                    let manager = self.clone();
                    let plugin_ctx = ctx.scoped(removed.clone());

                    ctx.tasks.spawn(async move {
                        tokio::select! {
                            // Check shutdown first, so that stopping the agent does not deregister
                            // plugins.
                            biased;
                            () = shutdown.cancelled() => {}
                            () = manager.handle_socket(&socket, &plugin_ctx) => {}
                        }
                    });

                    removed.drop_guard()
                });
            }

            tokio::select! {
                () = ctx.shutdown.cancelled() => return Ok(()),
                () = wait_for_change(&watcher) => {}
            }
        }
    }

    /// Registers the plugin behind a socket, and deregisters it when the socket disappears, which ends `ctx`.
    async fn handle_socket(&self, socket: &PluginSocket, ctx: &Context) {
        let serve = async {
            let plugin = retry_forever(&socket.path, || self.register_plugin(socket)).await;
            if plugin.r#type == CSI_PLUGIN_TYPE {
                self.follow_volume_limit(socket, &plugin.name, ctx).await;
            }
            std::future::pending::<()>().await;
        };
        ctx.shutdown.run_until_cancelled(serve).await;

        self.claims.deregister_plugin(socket);
        if self.drivers.deregister(socket) {
            retry_forever(&socket.path, || self.publish_csi_node()).await;
        }
    }

    /// Updates a driver's volume limit in the CSINode as often as its CSIDriver says (KEP-4876).
    async fn follow_volume_limit(&self, socket: &PluginSocket, driver: &str, ctx: &Context) {
        let spec = InformerSpec::<CSIDriver>::all().fields(&format!("metadata.name={driver}"));
        let cache = Cache::builder(self.client.clone()).kind(spec).start(ctx);
        let mut changes = cache.changes();

        loop {
            let seconds = cache
                .get::<CSIDriver>("", driver)
                .and_then(|object| object.spec.node_allocatable_update_period_seconds);
            let period = Duration::from_secs(seconds.unwrap_or_default().unsigned_abs());
            tokio::select! {
                Ok(()) = changes.changed() => continue,
                () = tokio::time::sleep(period), if seconds.is_some() => {}
                else => return,
            }

            match self.drivers.refresh_volume_limit(driver).await {
                Ok(true) => retry_forever(&socket.path, || self.publish_csi_node()).await,
                Ok(false) => {}
                Err(status) => tracing::info!(
                    driver,
                    error = status.message(),
                    "failed to get a CSI driver's volume limit"
                ),
            }
        }
    }

    async fn publish_csi_node(&self) -> anyhow::Result<()> {
        self.drivers.publish(&self.client, &self.node).await.context("cannot write the CSINode")
    }

    /// Performs the registration handshake: `GetInfo`, the handler, then
    /// `NotifyRegistrationStatus`.
    async fn register_plugin(&self, socket: &PluginSocket) -> anyhow::Result<PluginInfo> {
        let mut registrar = RegistrationClient::new(crate::runtime::unix_channel(&socket.path));
        let info =
            registrar.get_info(crate::runtime::with_timeout(InfoRequest {}, REGISTRATION_TIMEOUT));
        let info = info.await.context("call GetInfo")?.into_inner();
        let name = info.name.clone();
        let kind = info.r#type.clone();

        let result = match kind.as_str() {
            CSI_PLUGIN_TYPE => {
                self.drivers.register(socket, &info).await.map_err(RegistrationError::Csi)
            }
            DRA_PLUGIN_TYPE => {
                self.claims.register_plugin(socket, &info).map_err(RegistrationError::Dra)
            }
            _ => Err(RegistrationError::UnsupportedType(kind.clone())),
        };

        if kind == CSI_PLUGIN_TYPE && result.is_ok() {
            // Publish the CSINode before confirming, because others rely on a registered driver
            // being listed.
            self.publish_csi_node().await?;
        }

        let error = result.err().map(|error| error.to_string()).unwrap_or_default();
        let status =
            RegistrationStatus { plugin_registered: error.is_empty(), error: error.clone() };
        let request = crate::runtime::with_timeout(status, REGISTRATION_TIMEOUT);

        registrar
            .notify_registration_status(request)
            .await
            .context("call NotifyRegistrationStatus")?;

        match kind.as_str() {
            CSI_PLUGIN_TYPE | DRA_PLUGIN_TYPE if !error.is_empty() => {
                Err(anyhow!(error).context(name))
            }
            _ => {
                tracing::info!(plugin = name, kind, error, "plugin registration finished");
                self.drivers.plugin_registered.notify_one();
                Ok(info)
            }
        }
    }
}

/// Retries `attempt` with backoff until it succeeds.
async fn retry_forever<T, F>(socket: &Path, mut attempt: impl FnMut() -> F) -> T
where
    F: Future<Output = anyhow::Result<T>>,
{
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    loop {
        let error = match attempt().await {
            Ok(value) => return value,
            Err(error) => format!("{error:#}"),
        };
        tracing::info!(socket = %socket.display(), error, "plugin registration failed, retrying");
        tokio::time::sleep(backoff.delay()).await;
    }
}

/// Returns the sockets in the registration directory.
fn list_sockets(registry: &Path) -> BTreeSet<PluginSocket> {
    let entries = fs::read_dir(registry).into_iter().flatten().flatten();
    let sockets = entries.filter_map(|entry| {
        let metadata = entry.metadata().ok().filter(|metadata| metadata.file_type().is_socket())?;
        Some(PluginSocket { path: entry.path(), modified: metadata.modified().ok()? })
    });
    sockets.collect_set()
}

/// Watches a directory with inotify. The descriptor is wrapped as a pipe for non-blocking reads.
fn watch_dir(dir: &Path) -> io::Result<pipe::Receiver> {
    let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
    let flags = AddWatchFlags::IN_CREATE | AddWatchFlags::IN_DELETE | AddWatchFlags::IN_MOVE;
    inotify.add_watch(dir, flags)?;
    pipe::Receiver::from_owned_fd_unchecked(OwnedFd::from(inotify))
}

/// Waits for inotify events and discards them.
async fn wait_for_change(watcher: &pipe::Receiver) {
    if watcher.readable().await.is_err() {
        return std::future::pending().await;
    }
    let mut events = [0; 4096];
    while watcher.try_read(&mut events).is_ok_and(|count| count > 0) {}
}

//! Plugins that make themselves known to the node. Their registrar leaves a socket in `plugins_registry`, on which we ask
//! who is there; `drivers` takes those of storage, `claims` those of devices. See the documentation of Kubernetes'
//! `node-driver-registrar`.
//!
//! Each socket has a conversation of its own, so that one where nobody answers holds up no other.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use anyhow::{Context as _, anyhow};
use client::Client;
use daemon::{Backoff, Context};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use tokio::net::unix::pipe;
use tokio_util::sync::{CancellationToken, DropGuard};
use wire::registration::registration_client::RegistrationClient;
use wire::registration::{InfoRequest, RegistrationStatus};

use crate::cm::dra::Claims;
use crate::volumes::csi::registry::Drivers;

/// Where plugins leave their sockets, below the kubelet's directory.
const REGISTRY: &str = "plugins_registry";
const STORAGE: &str = "CSIPlugin";
const DEVICES: &str = "DRAPlugin";
/// How long somebody who registers may take for an answer.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_MOST: Duration = Duration::from_secs(30);

/// A socket in the registry, and when it was made: a plugin that starts anew makes another.
pub(crate) type Door = (PathBuf, SystemTime);

/// All that come to the registry, and who takes them.
pub(crate) struct Plugins {
    pub(crate) client: Client,
    /// The node's name.
    pub(crate) node: String,
    pub(crate) drivers: Arc<Drivers>,
    pub(crate) claims: Arc<Claims>,
}

impl Plugins {
    /// Takes registrations in the kubelet's directory `own` until shutdown.
    ///
    /// # Errors
    /// When the registry's directory cannot be made or watched.
    pub(crate) async fn run(self: Arc<Self>, own: PathBuf, ctx: Context) -> anyhow::Result<()> {
        // Drivers mount it, and count on it.
        std::fs::create_dir_all(own.join("plugins"))?;
        let registry = own.join(REGISTRY);
        fs::create_dir_all(&registry).context("make the registry of plugins")?;
        let news = watch(&registry).context("watch the registry of plugins")?;
        let mut conversations: BTreeMap<Door, DropGuard> = BTreeMap::new();
        // That there is no driver yet is said as well: upstream's scheduler and others look for the CSINode.
        let (plugins, at, shutdown) = (self.clone(), registry.clone(), ctx.shutdown.clone());
        ctx.tasks.job(async move {
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = insist(&at, || plugins.publish()) => {}
            }
        });
        loop {
            let doors = doors(&registry);
            conversations.retain(|door, _| doors.contains(door));
            for door in doors {
                conversations.entry(door.clone()).or_insert_with(|| {
                    let (gone, shutdown) = (CancellationToken::new(), ctx.shutdown.clone());
                    let (plugins, over) = (self.clone(), gone.clone());
                    ctx.tasks.job(async move {
                        tokio::select! {
                            // First: with the node's own end, no plugin is gone.
                            biased;
                            () = shutdown.cancelled() => {}
                            () = plugins.attend(&door, &over) => {}
                        }
                    });
                    gone.drop_guard()
                });
            }
            tokio::select! {
                () = ctx.shutdown.cancelled() => return Ok(()),
                () = heard(&news) => {}
            }
        }
    }

    /// Registers whoever is behind a door, and forgets him when it is gone.
    async fn attend(&self, door: &Door, gone: &CancellationToken) {
        tokio::select! {
            () = gone.cancelled() => {}
            () = async {
                insist(&door.0, || self.greet(door)).await;
                gone.cancelled().await;
            } => {}
        }
        self.claims.leave(door);
        if self.drivers.leave(door) {
            insist(&door.0, || self.publish()).await;
        }
    }

    async fn publish(&self) -> anyhow::Result<()> {
        self.drivers.publish(&self.client, &self.node).await.context("write the CSINode")
    }

    async fn greet(&self, door: &Door) -> anyhow::Result<()> {
        let mut registrar = RegistrationClient::new(crate::runtime::channel(&door.0));
        let info = registrar.get_info(crate::runtime::timed(InfoRequest {}, ANSWER_TIMEOUT));
        let info = info.await.context("ask who is there")?.into_inner();
        let (name, kind) = (info.name.clone(), info.r#type.clone());
        let taken = match kind.as_str() {
            STORAGE => self.drivers.join(door, &info).await,
            DEVICES => self.claims.join(door, &info),
            _ => Err(format!("plugins of type {kind:?} are not used by this node")),
        };
        if kind == STORAGE && taken.is_ok() {
            // Who has registered may be counted on, which the cluster must hear of first.
            self.publish().await?;
        }
        let error = taken.err().unwrap_or_default();
        let status =
            RegistrationStatus { plugin_registered: error.is_empty(), error: error.clone() };
        let told = crate::runtime::timed(status, ANSWER_TIMEOUT);
        registrar.notify_registration_status(told).await.context("answer a registrar")?;
        match kind.as_str() {
            STORAGE | DEVICES if !error.is_empty() => Err(anyhow!(error).context(name)),
            _ => {
                tracing::info!(plugin = name, kind, error, "plugin answered");
                self.drivers.joined.notify_one();
                Ok(())
            }
        }
    }
}

/// Tries until it works.
async fn insist<F>(door: &Path, mut attempt: impl FnMut() -> F)
where
    F: Future<Output = anyhow::Result<()>>,
{
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MOST);
    while let Err(error) = attempt().await {
        let (door, error) = (door.display(), format!("{error:#}"));
        tracing::info!(%door, error, "plugin is not registered yet");
        tokio::time::sleep(backoff.delay()).await;
    }
}

/// The sockets in the registry.
fn doors(registry: &Path) -> BTreeSet<Door> {
    let entries = fs::read_dir(registry).into_iter().flatten().flatten();
    let found = entries.filter_map(|entry| {
        let about = entry.metadata().ok().filter(|about| about.file_type().is_socket())?;
        Some((entry.path(), about.modified().ok()?))
    });
    found.collect()
}

/// Tells of changes in a directory. What the kernel tells is read like a pipe, and never waited for.
fn watch(dir: &Path) -> io::Result<pipe::Receiver> {
    let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
    let names = AddWatchFlags::IN_CREATE | AddWatchFlags::IN_DELETE | AddWatchFlags::IN_MOVE;
    inotify.add_watch(dir, names)?;
    pipe::Receiver::from_owned_fd_unchecked(OwnedFd::from(inotify))
}

/// Returns when something has changed.
async fn heard(news: &pipe::Receiver) {
    if news.readable().await.is_err() {
        return std::future::pending().await;
    }
    let mut events = [0; 4096];
    while news.try_read(&mut events).is_ok_and(|count| count > 0) {}
}

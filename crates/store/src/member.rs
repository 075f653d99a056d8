//! Member startup and shutdown: loads the data directory, starts the peer transport and threads,
//! and transfers leadership on exit.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use anyhow::{bail, ensure};
use daemon::net::server::Transport as ListenerTransport;
use daemon::{Context, DaemonFuture};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use wire::etcdserverpb::Member;

use crate::api::{Routes, Services, peer_routes, routes};
use crate::auth::tokens::TokenStore;
use crate::config::{Config, TlsMode};
use crate::error::RequestError;
use crate::lessor::Lessor;
use crate::membership::{MemberOp, Membership, MembershipChange};
use crate::raft::node::{RaftNode, RaftStartState};
use crate::raft::replica::{Replica, ReplicaInput};
use crate::raft::request::RaftRequest;
use crate::raft::transport::{Transport, removed_error};
use crate::server::metrics::ServerMetrics;
use crate::server::paths::DataDir;
use crate::server::pipeline::{self, PIPELINE_QUEUE_CAPACITY};
use crate::server::recovery::Recovery;
use crate::server::startup::{self, LoadedMember};
use crate::server::{PENDING_PROPOSAL_BYTES_MAX, RAFT_QUEUE_CAPACITY, Server, disk_space, join};
use crate::storage::fence;
use crate::storage::wal::SyncTimer;
use crate::watch::WatcherRegistry;

/// Polling interval while waiting for a leader during startup and shutdown.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// How long a stopping leader waits for leadership to transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a removed leader keeps sending, so that the others learn that its removal is committed.
const REMOVAL_GRACE_PERIOD: Duration = Duration::from_secs(1);
const PUBLISH_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A running store member.
#[derive(Clone)]
pub struct Store {
    routes: Routes,
    server: Arc<Server>,
}

impl Store {
    /// Returns the gRPC services, to be served on a socket or in process.
    #[must_use]
    pub fn routes(&self) -> Routes {
        self.routes.clone()
    }

    /// The running member.
    #[must_use]
    pub fn server(&self) -> &Arc<Server> {
        &self.server
    }
}

/// Opens or creates the member in `config.data_dir`. On return, the cluster has a leader and all
/// earlier acknowledged writes are applied.
///
/// # Errors
/// Fails if the data is corrupt or locked, disk I/O fails, or the cluster rejects this member.
pub fn open<'a>(config: &'a Config, ctx: &'a Context) -> DaemonFuture<'a, Store> {
    Box::pin(open_member(config, ctx))
}

async fn open_member(config: &Config, ctx: &Context) -> anyhow::Result<Store> {
    crate::storage::data_dir::prepare(config)?;

    let tls = if config.peer.tls == TlsMode::Files { config.peer.files.client()? } else { None };
    let mut peer_client = join::GrpcPeerClient::new(tls.as_ref(), ctx);
    let bootstrap = join::resolve_identity(&daemon::SystemDisk, config, &mut peer_client).await?;

    // Bind first, so that a start that fails on a busy port does not touch the WAL or the state.
    let peer_transport = if config.peer.tls == TlsMode::Files {
        ListenerTransport::Tls
    } else {
        ListenerTransport::PlainText
    };
    let peer_listener = match &config.peer.listen {
        None => None,
        Some(address) => Some(daemon::net::server::bind(address, peer_transport).await?),
    };
    let existing_members = bootstrap.existing_members.clone();
    let load_config = config.clone();
    let loaded =
        ctx.tasks.spawn_blocking(move || startup::load(&load_config, &bootstrap)).await??;
    let identity = loaded.identity;

    // Peer traffic outlives the shutdown signal, so that leadership can be transferred.
    let peer_shutdown = CancellationToken::new();
    let peer_ctx = Context { shutdown: peer_shutdown.clone(), ..ctx.clone() };
    let (raft_sender, raft_receiver) = sync_channel(RAFT_QUEUE_CAPACITY);
    let snapshots = config.data_dir.join("snapshots");
    let peers = Transport::new(identity, tls, raft_sender.clone(), snapshots, peer_ctx.clone());
    let members = if existing_members.members.is_empty() {
        loaded.recovered.applied.members.clone()
    } else {
        existing_members
    };
    if members.removed.contains(&identity.member) {
        bail!(removed_error());
    }
    peers.update_former_members(&members);

    // Start the threads and the tasks that stop them.
    let server =
        start_threads(loaded, config, ctx, raft_sender, raft_receiver, members, peers.clone())?;
    let forward_to = Some(peers.clone());
    let services =
        Services { server, ctx: ctx.clone(), progress_s: config.watch_progress_s, forward_to };
    let server = &services.server;
    ctx.tasks.spawn(shut_down(server.clone(), ctx.shutdown.clone(), peer_shutdown));
    ctx.tasks.spawn_critical("state", fail_on_damage(server.clone(), ctx.shutdown.clone()));

    // Start this before there is a leader, because a member without one must be able to say so.
    crate::server::metrics::register(&ctx.metrics, server, config);
    crate::api::http_endpoints::serve_metrics(config.metrics_listen, server, ctx);

    // Serve peer traffic, unless this is a single-member cluster.
    if let Some(listener) = peer_listener {
        let tls = match config.peer.tls {
            TlsMode::Files => config.peer.files.server()?.map(|tls| tls.config()).transpose()?,
            TlsMode::None => None,
        };
        tracing::info!(address = %listener.local_addr()?, "serving members");

        let routes = peer_routes(&services, &peers);
        ctx.tasks
            .spawn_critical("peer", daemon::net::server::serve(listener, tls, routes, peer_ctx));

        // The member sends no Raft message before `sync_peers`, so it cannot be part of a quorum
        // yet. It already serves, because its peers may be starting and probing too.
        let members = server.members.borrow().clone();
        peers.probe_members(&members).await;
        stop_if_replaced(server, &peers, &config.data_dir).await?;

        let peer_server = server.clone();
        let data_dir = config.data_dir.clone();
        let shutdown = ctx.shutdown.clone();
        ctx.tasks.spawn_critical("members", async move {
            tokio::select! {
                () = shutdown.cancelled() => Ok(()),
                result = sync_peers(&peer_server, &peers, &data_dir) => result,
            }
        });
    } else {
        ensure!(
            server.members.borrow().members.len() < 2,
            "the cluster has other members, but peer.listen is empty"
        );
    }

    wait_for_leader(server, ctx).await?;
    start_background_work(server, config, ctx)?;

    Ok(Store { routes: routes(&services).await, server: server.clone() })
}

/// Starts lease expiry, disk checks, member publication, auto-compaction and automatic defragmentation.
fn start_background_work(
    server: &Arc<Server>,
    config: &Config,
    ctx: &Context,
) -> anyhow::Result<()> {
    let background = server.clone();
    let shutdown = ctx.shutdown.clone();
    let local_member = Member {
        id: server.identity.member,
        name: config.name.clone(),
        client_ur_ls: config.client.urls()?,
        ..Member::default()
    };
    let retention = config.auto_compaction.retention_policy()?;

    if config.auto_defragment {
        let server = server.clone();
        let dir = DataDir::new(&config.data_dir);
        let task_ctx = ctx.clone();

        ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(async move {
            crate::server::auto_defragment::run(&server, &dir, &task_ctx).await;
        }));
    }

    ctx.tasks.spawn(async move {
        let work = async {
            tokio::join!(
                background.expire_leases(),
                disk_space::monitor(&background),
                publish(&background, local_member),
                background.run_auto_compaction(retention)
            );
        };

        tokio::select! {
            () = shutdown.cancelled() => {}
            () = work => {}
        }
    });

    Ok(())
}

/// Waits until there is a leader and an entry of its term is applied, so that all earlier commits
/// are applied too.
async fn wait_for_leader(server: &Server, ctx: &Context) -> anyhow::Result<()> {
    loop {
        let term = server.term.load(Ordering::Relaxed);
        let has_leader = server.leader.load(Ordering::Relaxed) != 0;
        if has_leader && server.applied.read().entry_id.term == term {
            return Ok(());
        }

        tokio::select! {
            () = ctx.shutdown.cancelled() => bail!("stopped while starting"),
            () = tokio::time::sleep(LEADER_POLL_INTERVAL) => {}
        }
    }
}

/// Stops the member when its state turns out to be damaged, because only a restart rebuilds it.
async fn fail_on_damage(server: Arc<Server>, shutdown: CancellationToken) -> anyhow::Result<()> {
    tokio::select! {
        () = shutdown.cancelled() => Ok(()),
        () = server.backend.damaged() => {
            bail!("the state files are damaged; the next start rebuilds them from snapshot and WAL")
        }
    }
}

/// Keeps the transport's peer list current. Fails when a peer reports that this member was removed,
/// or that its cluster was replaced.
async fn sync_peers(server: &Server, peers: &Transport, data_dir: &Path) -> anyhow::Result<()> {
    let mut members = server.members.subscribe();
    loop {
        peers.update_peers(&members.borrow_and_update())?;
        tokio::select! {
            changed = members.changed() => changed?,
            () = peers.removed() => bail!(removed_error()),
            () = peers.replaced() => stop_if_replaced(server, peers, data_dir).await?,
        }
    }
}

/// Fences this member if a reset or restore has replaced its cluster, and tells the other members,
/// which may be unable to reach the recovered host.
async fn stop_if_replaced(
    server: &Server,
    peers: &Transport,
    data_dir: &Path,
) -> anyhow::Result<()> {
    let Some(address) = peers.replaced_by() else { return Ok(()) };
    let error = fence::mark_replaced(data_dir, &address);

    let members = server.members.borrow().clone();
    peers.probe_members(&members).await;
    Err(error.into())
}

/// Publishes this member's name and client URLs, retrying until the membership has them.
async fn publish(server: &Server, local_member: Member) {
    let is_published = |members: &Membership| {
        members.get(local_member.id).is_some_and(|m| {
            (&m.name, &m.client_ur_ls) == (&local_member.name, &local_member.client_ur_ls)
        })
    };

    while !is_published(&server.applied.read().members) {
        let change = MembershipChange::from_ops([MemberOp::Publish(local_member.clone())]);
        if let Err(error) = server.propose_conf_change(change).await {
            tracing::debug!(%error, "failed to publish member attributes, will retry");
            tokio::time::sleep(PUBLISH_RETRY_DELAY).await;
        }
    }
}

/// On shutdown, transfers leadership if possible and then stops the threads.
async fn shut_down(
    server: Arc<Server>,
    shutdown: CancellationToken,
    peer_shutdown: CancellationToken,
) {
    shutdown.cancelled().await;
    let is_leader = || server.leader.load(Ordering::Relaxed) == server.identity.member;
    if is_leader() && !server.is_sole_member.load(Ordering::Acquire) {
        if server.send_request(RaftRequest::Step(ReplicaInput::TransferToBest))
            == Err(RequestError::Stopped)
        {
            tokio::time::sleep(REMOVAL_GRACE_PERIOD).await;
        } else {
            let transferred = async {
                while is_leader() {
                    tokio::time::sleep(LEADER_POLL_INTERVAL).await;
                }
            };

            match tokio::time::timeout(TRANSFER_TIMEOUT, transferred).await {
                Ok(()) => tracing::info!("transferred leadership"),
                Err(_) => tracing::info!("leadership transfer timed out"),
            }
        }
    }

    // If the Raft thread has already exited, there is nothing to stop.
    while server.send_request(RaftRequest::Stop) == Err(RequestError::TooMany) {
        tokio::time::sleep(LEADER_POLL_INTERVAL).await;
    }

    peer_shutdown.cancel();
}

/// Builds the `Server` and starts its Raft, apply, backend and snapshot threads.
fn start_threads(
    loaded: LoadedMember,
    config: &Config,
    ctx: &Context,
    raft_sender: SyncSender<RaftRequest>,
    raft_receiver: Receiver<RaftRequest>,
    initial_members: Membership,
    peers: Transport,
) -> anyhow::Result<Arc<Server>> {
    let LoadedMember { identity, backend, recovered } = loaded;
    let Recovery { applied, mut wal, hard_state, log_start, entries, .. } = recovered;
    let metrics = ServerMetrics::default();

    wal.set_sync_timer(SyncTimer {
        clock: ctx.clock.clone(),
        seconds: metrics.wal_sync_seconds.clone(),
    });

    let members = applied.members.clone();
    let applied_id = applied.entry_id;
    let node = RaftNode::new(RaftStartState {
        id: identity.member,
        conf: members.raft_config(),
        hard_state,
        log_start,
        entries,
        applied: applied_id.index,
    })?;

    let incarnation: u64 = rand::random();
    let replica = Replica::new(identity.member, incarnation, node, wal, members, applied_id.index);
    let lessor = Lessor::new(applied.mvcc.leases(), ctx.clock.monotonic());
    let revision = applied.mvcc.revision();
    let auth_enabled = AtomicBool::new(applied.auth.enabled);
    let token_ttl = Duration::from_secs(config.auth_token_ttl_s.max(1));

    let server = Arc::new(Server {
        applied: RwLock::new(applied),
        backend: Arc::new(backend),
        watchers: Mutex::new(WatcherRegistry::new(revision)),
        lessor: Mutex::new(lessor),
        tokens: Mutex::new(TokenStore::new(token_ttl)),
        auth_enabled,
        clock: ctx.clock.clone(),
        identity,
        quota_bytes: config.quota_bytes,
        disk_reserve_bytes: config.disk_reserve_bytes,
        snapshot_entries: config.snapshot_entries.max(1),
        snapshot_dir: config.data_dir.join("snapshots"),
        snapshot_lock: Mutex::new(()),
        raft_requests: raft_sender,
        proposal_memory: Arc::new(Semaphore::new(PENDING_PROPOSAL_BYTES_MAX)),
        members: watch::Sender::new(initial_members),
        is_sole_member: AtomicBool::new(false),
        leases_term: AtomicU64::new(0),
        rebuild_lock: RwLock::new(()),
        rebuild_pending: watch::Sender::new(false),
        term: AtomicU64::new(0),
        committed: AtomicU64::new(applied_id.index),
        leader: AtomicU64::new(0),
        persisted_revision: AtomicI64::new(revision),
        logged_bytes: AtomicU64::new(0),
        disk_full: AtomicBool::new(false),
        reserve_used_bytes: AtomicU64::new(0),
        metrics,
    });

    spawn_pipeline(&server, replica, incarnation, raft_receiver, peers, ctx);
    Ok(server)
}

/// Starts the threads that form the write pipeline: Raft, apply, backend, snapshot.
fn spawn_pipeline(
    server: &Arc<Server>,
    replica: Replica,
    incarnation: u64,
    raft_receiver: Receiver<RaftRequest>,
    peers: Transport,
    ctx: &Context,
) {
    let (to_apply, apply_jobs) = sync_channel(PIPELINE_QUEUE_CAPACITY);
    let (to_backend, backend_jobs) = sync_channel(PIPELINE_QUEUE_CAPACITY);
    let (to_snapshot, snapshot_requests) = sync_channel(1);
    let apply_state = Arc::new(pipeline::ApplyState::default());
    let thread_server = server.clone();
    let raft_apply_state = apply_state.clone();

    spawn_thread(ctx, "log", move || {
        pipeline::raft_thread(
            &thread_server,
            replica,
            incarnation,
            &raft_receiver,
            &to_apply,
            &raft_apply_state,
            &mut |m| peers.send(m),
        )
    });

    let thread_server = server.clone();
    spawn_thread(ctx, "apply", move || {
        pipeline::apply_thread(&thread_server, &apply_jobs, &apply_state, &to_backend)
    });

    let thread_server = server.clone();
    spawn_thread(ctx, "archive", move || {
        pipeline::backend_thread(&thread_server, &backend_jobs, &to_snapshot)
    });

    let thread_server = server.clone();
    spawn_thread(ctx, "snapshot", move || {
        pipeline::snapshot_thread(&thread_server, &snapshot_requests)
    });
}

/// Runs `work` on a blocking thread. Its failure stops the daemon.
fn spawn_thread<F>(ctx: &Context, name: &'static str, work: F)
where
    F: FnOnce() -> anyhow::Result<()> + Send + 'static,
{
    let running = ctx.tasks.spawn_blocking(work);
    let shutdown = ctx.shutdown.clone();
    ctx.tasks.spawn_critical(name, async move {
        running.await??;
        // An upstream thread has exited. Wait, so that its error is the one reported.
        shutdown.cancelled().await;
        Ok(())
    });
}

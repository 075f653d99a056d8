//! Encrypts pod traffic between nodes with WireGuard. See ADR 43.
//!
//! Each node is a peer of all others. `members` reads what they have published, `mesh` chooses the
//! paths, and `device` and `routing` apply them. The interface, its routes and the rules that drop
//! plaintext all stay when the proxy stops.
//!
//! Similar to flannel's `wireguard` backend, which has no relays.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest;
use client::{Cache, Client, InformerSpec};
use daemon::{Context, jitter};
use k8s_openapi::api::core::v1::Node;
use rtnetlink::Handle;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;
use well_known::wireguard::{INTERFACE_PREFIX, OVERHEAD_BYTES};
pub use well_known::wireguard::{NodeState, Phase, PodEncryption, Report};

use crate::Config;
use crate::error::{Error, Result, ResultExt as _};
use crate::linux::ping::{Ping, SentPing};
use crate::linux::routes::{RESYNC_INTERVAL, connect_rtnetlink};
use crate::pod_network::{EncryptedNodes, keep_wireguard_annotations};
use crate::predicates::notify_on_change;
use crate::proxier::nftables::encryption::{self, FlushGuard, Plaintext};
use crate::proxier::nftables::monitor::TableWatch;
use crate::repairs::{RepairKind, Repairs};

mod device;
mod keys;
mod members;
mod mesh;
mod routing;

use device::{Device, DeviceState};
use keys::{NodeKeys, PrivateKey, StateDir};
use members::Members;
use mesh::{MTU_MIN, Mesh, Now, Plan};
use routing::{Link, Routes};

/// The state directory of a host whose interface has no suffix.
const DEFAULT_STATE_DIR: &str = "/var/lib/ironclad/wireguard";
const DEFAULT_LINK_MTU: u32 = 1500;

/// Interval of the pings to relays, and of reading the interface, which announces no changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The same while a peer is about to change its key. Its packets are dropped until that is seen.
const KEY_CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long the next key is published before it is used.
const KEY_ANNOUNCEMENT: Duration = Duration::from_secs(5);

/// How long the interface stays after its last use, for the peers and the node agent to notice.
const REMOVAL_DELAY: Duration = Duration::from_secs(3);

/// Changes within this window are batched into one sync.
const BATCH_WINDOW: Duration = Duration::from_millis(20);

/// How soon loading the `FlushGuard` is tried again. The previous process may still have had it.
const FLUSH_GUARD_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Limit of the published error message.
const ERROR_CHARS_MAX: usize = 300;

/// Returns the name of the interface. wireguard-go names its socket after it, and several hosts in
/// network namespaces share the directory of those sockets.
fn interface_name(state_dir: &Path) -> String {
    const SUFFIX_CHARS: usize = 4;
    if state_dir == Path::new(DEFAULT_STATE_DIR) {
        return INTERFACE_PREFIX.to_owned();
    }

    let hash = digest::digest(&digest::SHA256, state_dir.as_os_str().as_encoded_bytes());
    let suffix =
        hash.as_ref().iter().filter_map(|byte| char::from_digit(u32::from(*byte) % 36, 36));
    INTERFACE_PREFIX.chars().chain(suffix.take(SUFFIX_CHARS)).collect()
}

/// Keeps pod traffic off the network until the proxy runs. Call this before any daemon starts.
///
/// # Errors
/// Fails if the kernel rejects the routes or rules.
pub async fn block_plaintext(config: &Config, ctx: &Context) -> Result<()> {
    if config.pod_encryption == PodEncryption::None {
        return Ok(());
    }

    Routes::new(&config.pod_cidr).add_all(&connect_rtnetlink(ctx)?).await?;
    let is_enforced = config.wireguard_dir.clone().is_some_and(|dir| StateDir(dir).is_enforced());
    if is_enforced && !encryption::exists(config) {
        encryption::rebuild(config, Plaintext::Drop)?;
    }
    Ok(())
}

/// Removes the interface, its routes and its rules, if there are any.
///
/// # Errors
/// Fails if the kernel rejects an update.
pub async fn remove(ctx: &Context) -> Result<()> {
    let handle = connect_rtnetlink(ctx)?;
    if routing::has_leftovers(&handle).await? {
        encryption::remove()?;
        routing::remove(&handle).await?;
    }
    Ok(())
}

/// Returns what the proxy with this `proxy.wireguard_dir` last reported.
#[must_use]
pub fn read_report(state_dir: &Path) -> Option<Report> {
    StateDir(state_dir.to_owned()).read_report()
}

/// Reconciles WireGuard until shutdown. Publishes the nodes that the plaintext routes must leave
/// out in `encrypted`, first when no pod traffic can bypass WireGuard any more.
///
/// # Errors
/// Fails if the keys cannot be read or created.
pub(crate) async fn run(
    config: Config,
    client: Client,
    table: Arc<TableWatch>,
    encrypted: watch::Sender<Option<EncryptedNodes>>,
    repairs: Repairs,
    ctx: Context,
) -> anyhow::Result<()> {
    let is_wanted = config.pod_encryption == PodEncryption::Wireguard;
    let dir = config.wireguard_dir.clone().map(StateDir).filter(|dir| is_wanted || dir.has_keys());
    anyhow::ensure!(dir.is_some() || !is_wanted, "pod_encryption needs wireguard_dir");

    if let Some(dir) = &dir {
        block_plaintext(&config, &ctx).await?;
        let mut controller =
            Controller::new(config, dir.clone(), table.clone(), encrypted.clone(), repairs, &ctx)?;
        if ctx.shutdown.run_until_cancelled(controller.run(client)).await.is_none() {
            return Ok(());
        }

        tracing::info!("encryption is turned off on all nodes, removing WireGuard");
        table.set_removed();
        dir.remove_report()?;
    }

    encrypted.send_replace(Some(EncryptedNodes::default()));
    if dir.is_some() {
        tokio::time::sleep(REMOVAL_DELAY).await;
    }

    // What is left does not disturb the plaintext routes, and the next start tries again.
    let removed = remove(&ctx).await.and_then(|()| dir.map_or(Ok(()), |dir| dir.remove_keys()));
    if let Err(error) = removed {
        tracing::warn!(%error, "failed to remove WireGuard");
    }

    ctx.shutdown.cancelled().await;
    Ok(())
}

/// An interface that works, as it was just read.
struct Interface {
    link: Link,
    device: Device,
    state: DeviceState,
}

/// Keeps one node's WireGuard in line with the cluster.
struct Controller {
    config: Arc<Config>,
    dir: StateDir,
    interface_name: String,
    handle: Handle,
    table: Arc<TableWatch>,
    encrypted: watch::Sender<Option<EncryptedNodes>>,
    repairs: Repairs,
    ctx: Context,

    keys: NodeKeys,
    /// When the next key takes over, once it is published.
    key_change_at: Option<Duration>,
    members: Members,
    mesh: Mesh,
    /// The pings that await a reply, by relay.
    pings: Vec<(String, SentPing)>,
    is_enforced: bool,
    mtu: u32,

    /// Whether the interface must come from wireguard-go.
    needs_userspace: bool,
    applied_link: Option<Link>,
    applied_rules: Option<Plaintext>,
    flush_guard: Option<FlushGuard>,
    /// When to try again after `flush_guard` has failed to load.
    flush_guard_retry_at: Option<Duration>,
    applied_routes: Routes,
    next_resync_at: Duration,
    report: Report,
}

impl Controller {
    fn new(
        config: Config,
        dir: StateDir,
        table: Arc<TableWatch>,
        encrypted: watch::Sender<Option<EncryptedNodes>>,
        repairs: Repairs,
        ctx: &Context,
    ) -> Result<Self> {
        if config.pod_encryption == PodEncryption::None {
            dir.clear_enforced()?;
        }

        let keys = match dir.read_keys()? {
            Some(keys) => keys,
            None => {
                tracing::info!("creating this node's WireGuard key");
                let current = PrivateKey::generate()?;
                let current_since = ctx.clock.now();
                NodeKeys { current, current_since, next: None, rotation_request: None }
            }
        };
        dir.write_keys(&keys)?;

        Ok(Self {
            config: Arc::new(config),
            interface_name: interface_name(&dir.0),
            handle: connect_rtnetlink(ctx)?,
            table,
            encrypted,
            repairs,
            ctx: ctx.clone(),
            keys,
            key_change_at: None,
            members: Members::default(),
            mesh: Mesh::default(),
            pings: Vec::new(),
            is_enforced: dir.is_enforced(),
            mtu: DEFAULT_LINK_MTU - OVERHEAD_BYTES,
            needs_userspace: false,
            applied_link: None,
            applied_rules: None,
            flush_guard: None,
            flush_guard_retry_at: None,
            applied_routes: Routes::default(),
            next_resync_at: Duration::ZERO,
            report: Report::default(),
            dir,
        })
    }

    fn is_leaving(&self) -> bool {
        self.config.pod_encryption == PodEncryption::None
    }

    fn now(&self) -> Now {
        Now { monotonic: self.ctx.clock.monotonic(), unix_s: self.ctx.clock.now().as_second() }
    }

    /// Runs until encryption is turned off on all nodes.
    async fn run(&mut self, client: Client) {
        self.load_flush_guard().await;

        let nodes =
            InformerSpec::all().project(&members::NODE_FIELDS).trim(keep_wireguard_annotations);
        let cache = Cache::builder(client).kind::<Node>(nodes).start(&self.ctx);
        let (wake, mut changes) = watch::channel(());
        notify_on_change::<Node>(&cache, &wake, members::same_member);
        cache.wait_for_sync().await;

        let mut timer = tokio::time::interval(POLL_INTERVAL);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let table = self.table.clone();
        changes.mark_changed();

        loop {
            if changes.borrow_and_update().has_changed() {
                let Config { node_name, pod_cidr, .. } = &*self.config;
                self.members = Members::new(&cache.list(), node_name, pod_cidr);
            }

            let plan = self.sync().await;
            if self.is_leaving() && !self.members.is_encryption_wanted() {
                return;
            }

            tokio::select! {
                _ = timer.tick() => {
                    self.ping_relays();
                    self.probe_silent_nodes();
                }
                () = tokio::time::sleep(KEY_CHANGE_POLL_INTERVAL), if plan.awaits_key_change => {}
                () = table.damaged() => {}
                Ok(()) = changes.changed() => {
                    tokio::time::sleep(BATCH_WINDOW).await;
                    changes.mark_changed();
                }
            }
        }
    }

    /// Observes, plans and applies once. A step that fails is reported and does not hold up the
    /// others, so that plaintext is dropped even if WireGuard does not work.
    async fn sync(&mut self) -> Plan {
        let now = self.now();
        let old_key = self.keys.current;
        let rotation = self.rotate_keys(now);
        if now.monotonic >= self.next_resync_at {
            self.update_mtu().await;
        }

        let interface = self.open_interface().await;
        let link = interface.as_ref().ok().map(|interface| interface.link);
        let peers =
            interface.as_ref().map(|interface| interface.state.peers.clone()).unwrap_or_default();
        self.mesh.observe(&self.members, &peers, now);
        let plan = self.mesh.plan(&self.members, &peers, self.mtu, self.is_enforced, now);

        if !self.is_enforced
            && !self.is_leaving()
            && self.members.is_switched_over(plan.reaches_all)
        {
            tracing::info!("the switch-over to WireGuard has finished, dropping plaintext");
            self.is_enforced = true;
        }
        let marker = if self.is_enforced { self.dir.mark_enforced() } else { Ok(()) };

        let device = match interface {
            Ok(interface) => self.configure(interface, &plan).await,
            Err(error) => Err(error),
        };
        let rules = self.sync_nftables().await;
        let routes = self.sync_routes(link, &plan, now).await;
        self.load_flush_guard().await;

        // The peers learn from a handshake that the key has changed.
        if self.keys.current != old_key {
            self.members.others.values().for_each(|member| drop(ping(member.tunnel_address())));
        }

        let outcome = device.and(rules).and(routes).and(marker).and(rotation);
        if let Err(error) = self.report(&plan, outcome) {
            tracing::warn!(%error, "failed to save the WireGuard report");
        }
        plan
    }

    /// Takes the next step of a key rotation: announces a new key, or starts to use it.
    fn rotate_keys(&mut self, now: Now) -> Result<()> {
        let Some(local) = &self.members.local else { return Ok(()) };
        let mut keys = self.keys.clone();
        let age_s = now.unix_s.abs_diff(keys.current_since.as_second());
        let is_requested =
            local.rotation_request.is_some() && local.rotation_request != keys.rotation_request;

        if self.members.is_taken(keys.current.public_key()?) {
            tracing::warn!("another node has this node's WireGuard key, replacing it");
            keys.current = PrivateKey::generate()?;
            keys.current_since = self.ctx.clock.now();
        } else if let Some(next) = keys.next {
            let public_key = next.public_key()?;
            if self.members.is_taken(public_key) {
                keys.next = Some(PrivateKey::generate()?);
            } else if local.next_key == Some(public_key) {
                // The jitter keeps nodes that rotate together from changing at the same moment.
                let at = self.key_change_at.get_or_insert(now.monotonic + jitter(KEY_ANNOUNCEMENT));
                if now.monotonic >= *at {
                    tracing::info!(key = public_key.to_base64(), "rotated the WireGuard key");
                    keys.current = next;
                    keys.current_since = self.ctx.clock.now();
                    keys.next = None;
                }
            }
        } else if is_requested || age_s >= self.config.wireguard_key_lifetime_s {
            keys.next = Some(PrivateKey::generate()?);
            keys.rotation_request.clone_from(&local.rotation_request);
        }

        if keys != self.keys {
            self.dir.write_keys(&keys)?;
            self.keys = keys;
            self.key_change_at = None;
        }
        Ok(())
    }

    async fn update_mtu(&mut self) {
        if self.config.wireguard_mtu != 0 {
            self.mtu = self.config.wireguard_mtu;
        } else if let Some(address) = self.config.node_ip.first()
            && let Some(link_mtu) = routing::mtu_at(&self.handle, *address).await
        {
            self.mtu = link_mtu.saturating_sub(OVERHEAD_BYTES).max(MTU_MIN);
        }
    }

    /// Creates the interface or brings it up if needed, and reads it.
    async fn open_interface(&mut self) -> Result<Interface> {
        let name = &self.interface_name;
        let found = Link::find(&self.handle, name).await;
        if self.applied_link.take_if(|applied| Some(*applied) != found).is_some() {
            self.repairs.record(RepairKind::Link, name);
            self.next_resync_at = Duration::ZERO;
        }

        let link = match found {
            Some(link) => Some(link),
            None => Link::create(&self.handle, name).await?,
        };
        self.needs_userspace = link.is_none_or(|link| !link.is_kernel);
        let link = link.ok_or(Error::NoWireguard)?;

        let wanted = Link { is_up: true, mtu: self.mtu, ..link };
        if link != wanted {
            link.bring_up(&self.handle, self.mtu).await?;
        }
        self.applied_link = Some(wanted);

        let name = name.clone();
        let read = move || {
            let device =
                if link.is_kernel { Device::kernel(link.index)? } else { Device::userspace(&name) };
            Ok::<_, Error>(Interface { link, state: device.read()?, device })
        };
        self.ctx.tasks.spawn_blocking(read).await?
    }

    async fn configure(&self, interface: Interface, plan: &Plan) -> Result<()> {
        let key = self.keys.current;
        let port = self.config.wireguard_port;
        let peers = plan.peers.clone();
        let configure = move || interface.device.configure(&interface.state, key, port, &peers);
        self.ctx.tasks.spawn_blocking(configure).await?
    }

    async fn sync_nftables(&mut self) -> Result<()> {
        let plaintext = if self.is_enforced { Plaintext::Drop } else { Plaintext::Accept };
        if self.table.take_damage() || self.applied_rules != Some(plaintext) {
            self.applied_rules = None;
            let config = self.config.clone();
            let rebuild = move || encryption::rebuild(&config, plaintext);
            self.ctx.tasks.spawn_blocking(rebuild).await?.context("cannot load the rules")?;

            self.applied_rules = Some(plaintext);
            self.table.set_programmed();
        }
        Ok(())
    }

    /// Makes the rules against plaintext survive `nft flush ruleset`, if the kernel can.
    async fn load_flush_guard(&mut self) {
        let now = self.ctx.clock.monotonic();
        let is_due = self.flush_guard_retry_at.is_none_or(|at| now >= at);
        if !self.is_enforced || self.flush_guard.is_some() || !is_due {
            return;
        }

        let config = self.config.clone();
        let loaded = self.ctx.tasks.spawn_blocking(move || FlushGuard::load(&config)).await;
        match loaded.map_err(Error::from).flatten() {
            Ok(guard) => self.flush_guard = Some(guard),
            Err(error) => {
                let retry_at = now + FLUSH_GUARD_RETRY_INTERVAL;
                if self.flush_guard_retry_at.replace(retry_at).is_none() {
                    tracing::warn!(
                        %error,
                        "failed to protect the rules against a flush, which needs Linux 5.12"
                    );
                }
            }
        }
    }

    /// Applies the routes if they have changed or a resync is due.
    async fn sync_routes(&mut self, link: Option<Link>, plan: &Plan, now: Now) -> Result<()> {
        // An interface that cannot be read at the moment may still carry traffic.
        let index = link.or(self.applied_link).map(|link| link.index);
        let mut routes = Routes::new(&self.config.pod_cidr);
        if let Some(index) = index {
            plan.pod_routes.iter().for_each(|(cidr, mtu)| routes.add_pods(*cidr, index, *mtu));
            plan.node_routes.iter().for_each(|(ip, mtu)| routes.add_node(*ip, index, *mtu));
        }
        if self.is_enforced {
            let addresses = self.members.others.values().flat_map(|member| &member.addresses);
            addresses.for_each(|address| routes.guard_node(*address));
        }

        let is_changed = routes != self.applied_routes;
        let mut outcome = Ok(());
        if is_changed || now.monotonic >= self.next_resync_at {
            outcome = self.apply_routes(index, &routes, is_changed).await;

            // A sync of the plaintext routes that was under way may undo a change.
            let delay = if is_changed { POLL_INTERVAL / 2 } else { RESYNC_INTERVAL };
            self.next_resync_at = now.monotonic + delay;
            self.applied_routes = if outcome.is_ok() { routes } else { Routes::default() };
        }

        let encrypted = Some(match self.is_enforced {
            true => EncryptedNodes::All,
            false => EncryptedNodes::Only(plan.encrypted_nodes.clone()),
        });
        if *self.encrypted.borrow() != encrypted {
            self.encrypted.send_replace(encrypted);
        }
        outcome
    }

    async fn apply_routes(
        &self,
        index: Option<u32>,
        routes: &Routes,
        is_changed: bool,
    ) -> Result<()> {
        let addresses = match index.zip(self.members.local.as_ref()) {
            Some((index, local)) => {
                routing::sync_addresses(&self.handle, &self.interface_name, index, &local.cidrs)
                    .await
            }
            None => Ok(()),
        };
        let rules = routing::add_rules(&self.handle, &self.config.pod_cidr).await;

        if let Some(missing) = routes.sync(&self.handle).await?.filter(|_| !is_changed) {
            self.repairs.record(RepairKind::Route, missing);
        }
        addresses.and(rules)
    }

    /// Collects the replies of the last round of pings, and sends the next.
    fn ping_relays(&mut self) {
        for (relay, sent) in self.pings.drain(..) {
            self.mesh.record_ping(&relay, sent.has_reply());
        }

        let relays = self.mesh.relays_to_ping(&self.members, self.now());
        let relays =
            Vec::from_iter(relays.map(|(name, relay)| (name.clone(), relay.tunnel_address())));
        for (relay, address) in relays {
            if self.config.ping_nodes {
                self.pings.extend(ping(address).map(|sent| (relay, sent)));
            } else {
                self.mesh.record_ping(&relay, true);
            }
        }
    }

    /// Makes the nodes that have sent nothing lately respond, if their direct path works.
    fn probe_silent_nodes(&mut self) {
        if !self.config.ping_nodes {
            return;
        }

        let now = self.now();
        for name in self.mesh.silent_nodes(now) {
            let member = self.members.others.get(&name);
            if member.and_then(|member| ping(member.tunnel_address())).is_some() {
                self.mesh.record_probe(&name, now);
            }
        }
    }

    /// Saves what the node agent must publish, and logs new problems.
    fn report(&mut self, plan: &Plan, outcome: Result<()>) -> Result<()> {
        let phase = match (self.is_leaving(), self.is_enforced, plan.reaches_all) {
            (true, ..) => Phase::Leaving,
            (_, true, _) => Phase::Enforced,
            (_, _, true) if outcome.is_ok() => Phase::Ready,
            _ => Phase::Pending,
        };
        let next_key = self.keys.next.map(PrivateKey::public_key).transpose()?;

        let state = NodeState {
            phase,
            key: self.keys.current.public_key()?.to_base64(),
            next_key: next_key.map(keys::PublicKey::to_base64),
            port: self.config.wireguard_port,
            endpoint: self.config.wireguard_endpoint,
            mtu: self.mtu,
            relays: plan.relays.clone(),
            unreachable: plan.unreachable.clone(),
            without_key: plan.without_key.clone(),
            error: outcome
                .err()
                .map(|error| error.to_string().chars().take(ERROR_CHARS_MAX).collect()),
        };

        let known = self.report.state.problems();
        for problem in state.problems().iter().filter(|problem| !known.contains(problem)) {
            tracing::warn!(problem = problem.cause, "failed to encrypt all pod traffic");
        }
        if state.relays != self.report.state.relays {
            tracing::info!(relays = ?state.relays, "the set of working WireGuard relays changed");
        }

        self.report = Report {
            state,
            userspace_interface: self.needs_userspace.then(|| self.interface_name.clone()),
            relayed_nodes: plan.relayed_nodes,
        };
        self.dir.write_report(&self.report)
    }
}

/// Sends a ping. A local failure says nothing about the target, and is ignored.
fn ping(target: IpAddr) -> Option<SentPing> {
    Ping { target, source: None, interface: None }.send(0).ok()
}

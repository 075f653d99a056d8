//! Leader election with a `coordination.k8s.io` Lease.
//!
//! `run_as_leader` starts the work whenever the lease is acquired and cancels its token when the
//! lease is lost. The work must finish before the lease is acquired again. On shutdown the lease is
//! released, so the next leader does not have to wait for it to expire.
//!
//! Other clocks are not trusted: another holder's lease expires when it has not changed for its
//! duration, measured on the local clock.
//!
//! A short lease only serves to let another candidate take over quickly, and each renewal syncs the
//! disk. So the only candidate takes a long lease, and shortens it as soon as there may be others
//! (see [`Candidates`]). Mutual exclusion holds throughout, because the Lease states its duration.
//!
//! Upstream: `k8s.io/client-go/tools/leaderelection`.
//!
//! ```no_run
//! use client::leader_election::{LeaderElectionConfig, run_as_leader};
//!
//! # async fn example(client: client::Client, ctx: daemon::Context) {
//! let election = LeaderElectionConfig::new("kube-system", "example-controller", "replica-1");
//! run_as_leader(&client, &election, &ctx, |leading| async move {
//!     // Do the leader's work here, and stop when the lease is lost.
//!     leading.cancelled().await;
//! })
//! .await;
//! # }
//! ```

use std::ops::RangeInclusive;
use std::time::Duration;

use daemon::{Context, jitter};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use kinds::Host;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::client::{Client, Error, Kind, Scope, parse};
use crate::informer::{Cache, InformerSpec};

/// Upstream's default lease duration, in seconds.
pub const DEFAULT_LEASE_SECONDS: u32 = 15;

/// The lease durations that a daemon's settings accept, in seconds.
pub const LEASE_SECONDS: RangeInclusive<u32> = 5..=3600;

/// How many times [`DEFAULT_LEASE_SECONDS`] the only candidate's lease lasts.
const SOLE_CANDIDATE_FACTOR: u32 = 12;

/// Tells a candidate whether it is the only one. By default there may always be others.
#[derive(Clone, Debug, Default)]
pub struct Candidates(Option<watch::Receiver<usize>>);

impl Candidates {
    /// Follows the number of hosts that can run a candidate, including this one.
    #[must_use]
    pub fn counted_by(hosts: watch::Receiver<usize>) -> Self {
        Self(Some(hosts))
    }

    /// Follows the cluster's Hosts. A candidate is alone while it runs on the only control-plane host, which
    /// has `identity` as its name or as the address of its store member.
    fn among_hosts(client: &Client, identity: &str, ctx: &Context) -> Self {
        let spec = InformerSpec::<Host>::all().follow(&["spec"]).skip_undecodable();
        let hosts = Cache::builder(client.clone()).kind(spec).start(ctx);
        let (sender, count) = watch::channel(0);

        let identity = identity.to_owned();
        let is_own = move |host: &Host| {
            host.name() == identity
                || host.spec.member_address.is_some_and(|address| address.to_string() == identity)
        };
        ctx.tasks.spawn_loop("candidate count", async move {
            let mut changes = hosts.changes();
            hosts.wait_for_sync().await;
            loop {
                let mut control_plane = hosts.list::<Host>();
                control_plane.retain(|host| host.is_control_plane());
                let is_listed = control_plane.iter().any(|host| is_own(host));
                sender.send_replace(if is_listed { control_plane.len() } else { 0 });

                if changes.changed().await.is_err() {
                    return;
                }
            }
        });
        Self::counted_by(count)
    }

    fn is_alone(&self) -> bool {
        self.0.as_ref().is_some_and(|hosts| *hosts.borrow() == 1)
    }

    /// Completes when there may be other candidates.
    async fn wait_for_others(&self) {
        if let Some(mut hosts) = self.0.clone()
            && hosts.wait_for(|count| *count != 1).await.is_err()
        {
            std::future::pending().await
        }
    }
}

/// The kind of lease that a candidate writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaseLength {
    Normal,
    /// For the only candidate.
    Extended,
}

impl LeaseLength {
    fn current(election: &LeaderElectionConfig) -> Self {
        if election.candidates.is_alone() { Self::Extended } else { Self::Normal }
    }

    /// Stretches one of the intervals of `election`. A lease that is long already is stretched less.
    fn scale(self, configured: Duration, election: &LeaderElectionConfig) -> Duration {
        let lease_seconds = u32::try_from(election.lease_duration.as_secs()).unwrap_or(u32::MAX);
        let factor = SOLE_CANDIDATE_FACTOR * DEFAULT_LEASE_SECONDS
            / lease_seconds.max(DEFAULT_LEASE_SECONDS);
        match self {
            Self::Normal => configured,
            Self::Extended => configured * factor.max(1),
        }
    }
}

/// The lease, identity and timing of a leader election.
#[derive(Clone, Debug)]
pub struct LeaderElectionConfig {
    /// Namespace of the lease.
    pub namespace: String,
    /// Name of the lease.
    pub name: String,
    /// The holder identity. It must be unique among the running candidates.
    pub identity: String,
    /// How long a lease stays valid without renewal.
    pub lease_duration: Duration,
    /// How long the leader keeps trying to renew before it gives up leadership.
    pub renew_deadline: Duration,
    /// The interval between attempts to acquire the lease.
    pub retry_period: Duration,
    /// Whether other candidates may exist.
    pub candidates: Candidates,
}

impl LeaderElectionConfig {
    /// Creates a configuration with upstream's defaults: 15 s lease duration, 10 s renew deadline
    /// and 2 s retry period. An empty `identity` defaults to hostname and PID.
    #[must_use]
    pub fn new(namespace: &str, name: &str, identity: &str) -> Self {
        let default_identity = || {
            let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
            format!("{}_{}", host.trim(), std::process::id())
        };

        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            identity: if identity.is_empty() { default_identity() } else { identity.to_owned() },
            lease_duration: Duration::from_secs(DEFAULT_LEASE_SECONDS.into()),
            renew_deadline: Duration::from_secs(10),
            retry_period: Duration::from_secs(2),
            candidates: Candidates::default(),
        }
    }

    /// Like [`Self::new`] in `kube-system`, for a daemon of which each control-plane host runs one.
    #[must_use]
    pub fn among_hosts(name: &str, identity: &str, client: &Client, ctx: &Context) -> Self {
        let election = Self::new("kube-system", name, identity);
        Self { candidates: Candidates::among_hosts(client, &election.identity, ctx), ..election }
    }

    /// Sets the lease duration, and keeps the default proportions of the other intervals.
    #[must_use]
    pub fn with_lease_seconds(self, seconds: u32) -> Self {
        let lease_duration = Duration::from_secs(seconds.into());
        Self {
            lease_duration,
            renew_deadline: lease_duration * 2 / 3,
            retry_period: lease_duration * 2 / 15,
            ..self
        }
    }
}

/// The next step for a candidate.
#[derive(Debug, PartialEq)]
enum LeaseAction {
    /// The lease does not exist and must be created.
    Create(Box<Lease>),
    /// The lease is ours or has expired. The value holds the fields to update.
    Update(Value),
    /// Another candidate holds the lease.
    Wait,
}

/// The last observed lease spec, and the local monotonic time at which it changed.
#[derive(Debug, Default)]
struct ObservedLease {
    spec: Option<LeaseSpec>,
    observed_at: Duration,
}

impl ObservedLease {
    fn observe(&mut self, lease: &Lease, monotonic: Duration) {
        if self.spec != lease.spec {
            self.spec.clone_from(&lease.spec);
            self.observed_at = monotonic;
        }
    }

    fn age(&self, monotonic: Duration) -> Duration {
        monotonic.saturating_sub(self.observed_at)
    }
}

/// Chooses the next step. `age` is the time since the lease was last seen to change.
fn next_lease_action(
    lease: Option<&Lease>,
    age: Duration,
    election: &LeaderElectionConfig,
    length: LeaseLength,
    now: Timestamp,
) -> LeaseAction {
    let seconds = i32::try_from(length.scale(election.lease_duration, election).as_secs())
        .unwrap_or(i32::MAX);
    let Some(lease) = lease else {
        return LeaseAction::Create(Box::new(Lease {
            metadata: ObjectMeta {
                name: Some(election.name.clone()),
                namespace: Some(election.namespace.clone()),
                ..Default::default()
            },
            spec: Some(LeaseSpec {
                holder_identity: Some(election.identity.clone()),
                lease_duration_seconds: Some(seconds),
                acquire_time: Some(MicroTime(now)),
                renew_time: Some(MicroTime(now)),
                lease_transitions: Some(0),
                ..Default::default()
            }),
        }));
    };

    let spec = lease.spec.clone().unwrap_or_default();
    let holder = spec.holder_identity.unwrap_or_default();
    let mut change = json!({
        "holderIdentity": election.identity,
        "leaseDurationSeconds": seconds,
        "renewTime": MicroTime(now),
    });

    if holder != election.identity {
        let duration_seconds =
            u64::try_from(spec.lease_duration_seconds.unwrap_or(seconds)).unwrap_or(0);

        // The only candidate can find an extended lease only if it replaces its holder, for example
        // after a backup was restored on a new host.
        let is_inherited =
            length == LeaseLength::Extended && spec.lease_duration_seconds == Some(seconds);
        if !holder.is_empty() && !is_inherited && age < Duration::from_secs(duration_seconds) {
            return LeaseAction::Wait;
        }

        change["acquireTime"] = json!(MicroTime(now));
        change["leaseTransitions"] = json!(spec.lease_transitions.unwrap_or(0) + 1);
    }

    let version = &lease.metadata.resource_version;
    LeaseAction::Update(json!({"metadata": {"resourceVersion": version}, "spec": change}))
}

/// Takes part in the election until shutdown, running `work` whenever the lease is held.
///
/// # Panics
/// If `work` panics. The lease is released first.
pub async fn run_as_leader<F, W>(
    client: &Client,
    election: &LeaderElectionConfig,
    ctx: &Context,
    mut work: F,
) where
    F: FnMut(CancellationToken) -> W,
    W: Future<Output = ()> + Send + 'static,
{
    let is_leader = crate::metrics::leader_status(&ctx.metrics, &election.name);

    while !ctx.shutdown.is_cancelled() {
        let Some(length) = acquire(client, election, ctx).await else { break };

        tracing::info!(
            lease = election.name,
            identity = election.identity,
            "acquired leader lease"
        );

        is_leader.set(1);
        let leading = ctx.shutdown.child_token();
        let working = ctx.tasks.spawn(work(leading.clone()));
        let holding = async {
            renew_loop(client, election, length, ctx).await;
            is_leader.set(0);
            leading.cancel();
            Ok(())
        };

        if let Err(error) = tokio::try_join!(working, holding) {
            // The work has died, so let another candidate take over.
            leading.cancel();
            release(client, election).await;
            std::panic::resume_unwind(
                error.try_into_panic().unwrap_or_else(|join_error| Box::new(join_error)),
            );
        }

        if !ctx.shutdown.is_cancelled() {
            tracing::warn!(lease = election.name, "lost leader lease");
        }
    }

    release(client, election).await;
}

/// Retries until the lease is acquired. Returns `None` on shutdown.
async fn acquire(
    client: &Client,
    election: &LeaderElectionConfig,
    ctx: &Context,
) -> Option<LeaseLength> {
    let mut observed = ObservedLease::default();
    let (released_tx, mut released_rx) = watch::channel(());
    let release_watch = watch_for_release(client, election, released_tx);
    tokio::pin!(release_watch);

    loop {
        let length = LeaseLength::current(election);
        match try_acquire_or_renew(client, election, length, ctx, &mut observed).await {
            Ok(true) => return Some(length),
            Ok(false) => {}
            Err(error) => {
                tracing::debug!(lease = election.name, %error, "failed to acquire leader lease")
            }
        }

        tokio::select! {
            () = ctx.shutdown.cancelled() => return None,
            () = tokio::time::sleep(jitter(election.retry_period)) => {}
            () = &mut release_watch => {}
            Ok(()) = released_rx.changed() => {}
        }
    }
}

/// Signals when the lease is released, so that the candidate need not wait for its next attempt.
/// Never returns; if the watch fails, polling still acquires the lease.
async fn watch_for_release(
    client: &Client,
    election: &LeaderElectionConfig,
    released_tx: watch::Sender<()>,
) {
    let scope = Scope {
        namespace: election.namespace.clone(),
        fields: format!("metadata.name={}", election.name),
        ..Scope::default()
    };

    loop {
        if let Ok(mut events) = client.watch_raw(&Kind::of::<Lease>(), &scope, 0).await {
            while let Ok(Some(event)) = events.message().await {
                let lease = event.object.and_then(|object| parse::<Lease>(&object).ok());
                let holder = lease.and_then(|lease| lease.spec?.holder_identity);
                if holder.is_some_and(|holder| holder.is_empty()) {
                    released_tx.send_replace(());
                }
            }
        }

        tokio::time::sleep(jitter(election.retry_period)).await;
    }
}

/// Renews the lease until it is lost or the process shuts down. Each renewal is a write, so it
/// renews only three times per renew deadline.
async fn renew_loop(
    client: &Client,
    election: &LeaderElectionConfig,
    mut held: LeaseLength,
    ctx: &Context,
) {
    let mut pause = held.scale(election.renew_deadline, election) / 3;
    let mut deadline = ctx.clock.monotonic() + held.scale(election.renew_deadline, election);
    let mut observed = ObservedLease::default();

    while ctx.clock.monotonic() < deadline {
        tokio::select! {
            () = ctx.shutdown.cancelled() => return,
            () = tokio::time::sleep(jitter(pause)) => {}
            () = election.candidates.wait_for_others(), if held == LeaseLength::Extended => {}
        }

        let length = LeaseLength::current(election);
        let started = ctx.clock.monotonic();
        if length == LeaseLength::Normal {
            // The shorter lease may be written even if the response is lost.
            held = length;
            deadline = deadline.min(started + election.renew_deadline);
        }

        // Retry quickly after a failure, or two lost responses would forfeit the lease.
        pause = election.retry_period / 4;
        let timeout = deadline.saturating_sub(started).min(election.renew_deadline);
        let attempt = try_acquire_or_renew(client, election, length, ctx, &mut observed);

        match tokio::time::timeout(timeout, attempt).await {
            Ok(Ok(true)) => {
                held = length;
                deadline = started + held.scale(election.renew_deadline, election);
                pause = held.scale(election.renew_deadline, election) / 3;
            }
            Ok(Ok(false)) => return,
            Ok(Err(error)) => {
                tracing::info!(lease = election.name, %error, "failed to renew leader lease");
            }
            Err(_) => {}
        }
    }
}

/// Tries once to acquire or renew the lease. Returns `false` if another candidate holds it.
async fn try_acquire_or_renew(
    client: &Client,
    election: &LeaderElectionConfig,
    length: LeaseLength,
    ctx: &Context,
    observed: &mut ObservedLease,
) -> Result<bool, Error> {
    let lease = match client.get::<Lease>(&election.namespace, &election.name).await {
        Ok(lease) => Some(lease),
        Err(error) if error.is_not_found() => None,
        Err(error) => return Err(error),
    };

    let monotonic = ctx.clock.monotonic();
    if let Some(lease) = &lease {
        observed.observe(lease, monotonic);
    }

    let age = observed.age(monotonic);
    let result = match next_lease_action(lease.as_ref(), age, election, length, ctx.clock.now()) {
        LeaseAction::Wait => return Ok(false),
        LeaseAction::Create(lease) => client.create(&*lease).await.map(drop),
        LeaseAction::Update(change) => {
            update_lease(client, lease.unwrap_or_default(), &change).await
        }
    };

    match result {
        Ok(()) => Ok(true),
        // Another candidate won the race.
        Err(error) if error.is_conflict() || error.is_already_exists() => Ok(false),
        Err(error) => Err(error),
    }
}

/// Updates the whole Lease with the fields in `change`. The default RBAC roles allow components to
/// update leases but not to patch them.
async fn update_lease(client: &Client, lease: Lease, change: &Value) -> Result<(), Error> {
    let mut object = json!(lease);
    for section in ["metadata", "spec"] {
        for (field, value) in change[section].as_object().into_iter().flatten() {
            object[section][field] = value.clone();
        }
    }

    let lease: Lease =
        typed_objects::json::from_value(object).map_err(|error| Error::Codec(error.to_string()))?;
    client.update(&lease).await.map(drop)
}

async fn release(client: &Client, election: &LeaderElectionConfig) {
    let release_request = async {
        let lease = client.get::<Lease>(&election.namespace, &election.name).await?;
        let holder = lease.spec.as_ref().and_then(|s| s.holder_identity.as_ref());
        if holder == Some(&election.identity) {
            let change = json!({"spec": {"holderIdentity": "", "leaseDurationSeconds": 1}});
            update_lease(client, lease, &change).await?;
        }

        Ok::<(), Error>(())
    };

    match tokio::time::timeout(election.retry_period, release_request).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::debug!(lease = election.name, %error, "failed to release leader lease")
        }
        Err(_) => tracing::debug!(lease = election.name, "timed out releasing leader lease"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(holder: &str) -> Lease {
        serde_json::from_value(json!({
            "metadata": {"name": "l", "namespace": "n", "resourceVersion": "4"},
            "spec": {"holderIdentity": holder, "leaseDurationSeconds": 15, "leaseTransitions": 2},
        }))
        .unwrap()
    }

    fn action_at_age(lease: &Lease, age_s: u64) -> LeaseAction {
        let election = LeaderElectionConfig::new("n", "l", "me");
        let age = Duration::from_secs(age_s);
        next_lease_action(Some(lease), age, &election, LeaseLength::Normal, Timestamp::UNIX_EPOCH)
    }

    #[test]
    fn held_lease_is_acquired_only_after_expiry() {
        assert_eq!(action_at_age(&lease("other"), 14), LeaseAction::Wait);
        let LeaseAction::Update(patch) = action_at_age(&lease("other"), 15) else {
            panic!("the lease should have expired")
        };

        assert_eq!(patch["spec"]["leaseTransitions"], 3);
        assert_eq!(patch["metadata"]["resourceVersion"], "4");
    }

    #[test]
    fn renewal_does_not_count_as_transition() {
        let LeaseAction::Update(patch) = action_at_age(&lease("me"), 0) else {
            panic!("the holder should renew its lease")
        };

        assert!(patch["spec"].get("leaseTransitions").is_none());
        assert!(
            matches!(action_at_age(&lease(""), 0), LeaseAction::Update(_)),
            "a released lease should be acquired"
        );
    }

    #[test]
    fn lease_age_counts_from_last_observed_change() {
        let mut observed = ObservedLease::default();
        observed.observe(&lease("other"), Duration::from_secs(100));
        observed.observe(&lease("other"), Duration::from_secs(110));
        assert_eq!(observed.age(Duration::from_secs(112)), Duration::from_secs(12));
        observed.observe(&lease("third"), Duration::from_secs(113));
        assert_eq!(observed.age(Duration::from_secs(113)), Duration::ZERO);
    }

    #[test]
    fn extended_lease_is_inherited_only_by_a_sole_candidate() {
        let election = LeaderElectionConfig::new("n", "l", "me");
        let waits = |lease: &Lease, length| {
            let now = Timestamp::UNIX_EPOCH;
            next_lease_action(Some(lease), Duration::ZERO, &election, length, now)
                == LeaseAction::Wait
        };

        let mut extended = lease("other");
        extended.spec.as_mut().unwrap().lease_duration_seconds = Some(180);

        assert!(!waits(&extended, LeaseLength::Extended));
        assert!(waits(&lease("other"), LeaseLength::Extended));
        assert_eq!(action_at_age(&extended, 179), LeaseAction::Wait);
    }
}

//! Leader election on a coordination.k8s.io Lease, as Kubernetes' own components do it.
//!
//! ```ignore
//! let election = Election::new("kube-system", "ironclad-scheduler", &identity);
//! lease::lead(&client, &election, &ctx, |leading| async move { … until leading.cancelled() … }).await;
//! ```
//!
//! The work is started whenever the lease is held, with a token that is cancelled when it is lost,
//! and awaited before the lease is sought again. At shutdown the lease is given back, so that the
//! next leader need not wait for it to run out. Foreign clocks are not trusted: another holder's
//! lease runs out when it has not changed for its duration on our clock.

use std::time::Duration;

use daemon::{Context, jitter};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::client::{Client, Error, Kind, Scope, parse};

/// What is sought and by whom.
#[derive(Clone, Debug)]
pub struct Election {
    /// Namespace of the lease.
    pub namespace: String,
    /// Name of the lease.
    pub name: String,
    /// Who we are; unique per process, or at least among those that run at the same time.
    pub identity: String,
    /// How long a lease holds without renewal.
    pub duration: Duration,
    /// How long the holder tries to renew before it gives up.
    pub deadline: Duration,
    /// How often it is renewed or sought.
    pub period: Duration,
}

impl Election {
    /// An election with upstream's times: 15 s, 10 s, 2 s. Without an identity it is made of host and process.
    #[must_use]
    pub fn new(namespace: &str, name: &str, identity: &str) -> Self {
        let process = || {
            let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
            format!("{}_{}", host.trim(), std::process::id())
        };
        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            identity: if identity.is_empty() { process() } else { identity.to_owned() },
            duration: Duration::from_secs(15),
            deadline: Duration::from_secs(10),
            period: Duration::from_secs(2),
        }
    }
}

/// What to do about a lease.
#[derive(Debug, PartialEq)]
enum Step {
    /// There is none: make one.
    Create(Box<Lease>),
    /// It is ours or has run out: patch it.
    Take(Value),
    /// Somebody else holds it.
    Wait,
}

/// What was last seen of a foreign lease, and when it last changed on our clock.
#[derive(Debug, Default)]
struct Observed {
    spec: Option<LeaseSpec>,
    since: Duration,
}

impl Observed {
    fn look(&mut self, lease: &Lease, monotonic: Duration) {
        if self.spec != lease.spec {
            self.spec.clone_from(&lease.spec);
            self.since = monotonic;
        }
    }

    fn age(&self, monotonic: Duration) -> Duration {
        monotonic.saturating_sub(self.since)
    }
}

fn decide(lease: Option<&Lease>, age: Duration, election: &Election, now: Timestamp) -> Step {
    let seconds = i32::try_from(election.duration.as_secs()).unwrap_or(i32::MAX);
    let Some(lease) = lease else {
        return Step::Create(Box::new(Lease {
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
        let held = u64::try_from(spec.lease_duration_seconds.unwrap_or(seconds)).unwrap_or(0);
        if !holder.is_empty() && age < Duration::from_secs(held) {
            return Step::Wait;
        }
        change["acquireTime"] = json!(MicroTime(now));
        change["leaseTransitions"] = json!(spec.lease_transitions.unwrap_or(0) + 1);
    }
    let version = &lease.metadata.resource_version;
    Step::Take(json!({"metadata": {"resourceVersion": version}, "spec": change}))
}

/// Leads whenever it can: runs `work` while the lease is held, until shutdown.
///
/// # Panics
/// When `work` does, after the lease is given up.
pub async fn lead<F, W>(client: &Client, election: &Election, ctx: &Context, mut work: F)
where
    F: FnMut(CancellationToken) -> W,
    W: Future<Output = ()> + Send + 'static,
{
    while !ctx.shutdown.is_cancelled() {
        if !acquire(client, election, ctx).await {
            break;
        }
        tracing::info!(lease = election.name, identity = election.identity, "leading");
        let leading = ctx.shutdown.child_token();
        let working = ctx.tasks.job(work(leading.clone()));
        let holding = async {
            hold(client, election, ctx).await;
            leading.cancel();
            Ok(())
        };
        if let Err(error) = tokio::try_join!(working, holding) {
            // Who does nothing must not keep the others from it.
            leading.cancel();
            release(client, election).await;
            std::panic::resume_unwind(error.try_into_panic().unwrap_or_else(|end| Box::new(end)));
        }
        if !ctx.shutdown.is_cancelled() {
            tracing::warn!(lease = election.name, "lost the lease");
        }
    }
    release(client, election).await;
}

/// Seeks the lease; false at shutdown.
async fn acquire(client: &Client, election: &Election, ctx: &Context) -> bool {
    let mut observed = Observed::default();
    let (freed, mut told) = tokio::sync::watch::channel(());
    let listening = listen(client, election, freed);
    tokio::pin!(listening);
    loop {
        match attempt(client, election, ctx, &mut observed).await {
            Ok(true) => return true,
            Ok(false) => {}
            Err(error) => tracing::debug!(lease = election.name, %error, "cannot seek the lease"),
        }
        tokio::select! {
            () = ctx.shutdown.cancelled() => return false,
            () = tokio::time::sleep(jitter(election.period)) => {}
            () = &mut listening => {}
            Ok(()) = told.changed() => {}
        }
    }
}

/// Tells when the lease is given back, so that nobody waits for the next attempt. Never ends: without a watch there are
/// still the attempts.
async fn listen(client: &Client, election: &Election, freed: tokio::sync::watch::Sender<()>) {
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
                    freed.send_replace(());
                }
            }
        }
        tokio::time::sleep(jitter(election.period)).await;
    }
}

/// Renews the lease until it is lost or the daemon ends: three times within the deadline, as each time is a write.
async fn hold(client: &Client, election: &Election, ctx: &Context) {
    let mut pause = election.deadline / 3;
    let mut renewed = ctx.clock.monotonic();
    let mut observed = Observed::default();
    loop {
        tokio::select! {
            () = ctx.shutdown.cancelled() => return,
            () = tokio::time::sleep(jitter(pause)) => {}
        }
        let left = election.deadline.saturating_sub(ctx.clock.monotonic().saturating_sub(renewed));
        let started = ctx.clock.monotonic();
        let attempt = attempt(client, election, ctx, &mut observed);
        // After a failure soon again, or two lost answers would cost the lease.
        pause = election.period / 4;
        match tokio::time::timeout(left, attempt).await {
            Ok(Ok(true)) => (renewed, pause) = (started, election.deadline / 3),
            Ok(Ok(false)) => return,
            Ok(Err(error)) => {
                tracing::info!(lease = election.name, %error, "cannot renew the lease");
            }
            Err(_) => {}
        }
        if ctx.clock.monotonic().saturating_sub(renewed) >= election.deadline {
            return;
        }
    }
}

/// One attempt to take or renew; false when somebody else holds it.
async fn attempt(
    client: &Client,
    election: &Election,
    ctx: &Context,
    observed: &mut Observed,
) -> Result<bool, Error> {
    let lease = match client.get::<Lease>(&election.namespace, &election.name).await {
        Ok(lease) => Some(lease),
        Err(error) if error.is_not_found() => None,
        Err(error) => return Err(error),
    };
    let monotonic = ctx.clock.monotonic();
    if let Some(lease) = &lease {
        observed.look(lease, monotonic);
    }
    let result = match decide(lease.as_ref(), observed.age(monotonic), election, ctx.clock.now()) {
        Step::Wait => return Ok(false),
        Step::Create(lease) => client.create(&*lease).await.map(drop),
        Step::Take(change) => write(client, lease.unwrap_or_default(), &change).await,
    };
    match result {
        Ok(()) => Ok(true),
        // Another was quicker; look again in a moment.
        Err(error) if error.is_conflict() || error.is_already_exists() => Ok(false),
        Err(error) => Err(error),
    }
}

/// Writes a lease with these fields changed, as a whole: the default roles let components update leases, and not patch them.
async fn write(client: &Client, lease: Lease, change: &Value) -> Result<(), Error> {
    let mut object = json!(lease);
    for part in ["metadata", "spec"] {
        for (field, value) in change[part].as_object().into_iter().flatten() {
            object[part][field] = value.clone();
        }
    }
    let lease: Lease =
        serde_json::from_value(object).map_err(|error| Error::Codec(error.to_string()))?;
    client.update(&lease, "").await.map(drop)
}

async fn release(client: &Client, election: &Election) {
    let given_back = async {
        let lease = client.get::<Lease>(&election.namespace, &election.name).await?;
        let holder = lease.spec.as_ref().and_then(|s| s.holder_identity.as_ref());
        if holder == Some(&election.identity) {
            let change = json!({"spec": {"holderIdentity": "", "leaseDurationSeconds": 1}});
            write(client, lease, &change).await?;
        }
        Ok::<(), Error>(())
    };
    match tokio::time::timeout(election.period, given_back).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(lease = election.name, %error, "lease not given back"),
        Err(_) => tracing::debug!(lease = election.name, "lease not given back in time"),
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

    fn take(lease: &Lease, age_s: u64) -> Step {
        let election = Election::new("n", "l", "me");
        decide(Some(lease), Duration::from_secs(age_s), &election, Timestamp::UNIX_EPOCH)
    }

    #[test]
    fn a_held_lease_is_waited_for_until_it_runs_out() {
        assert_eq!(take(&lease("other"), 14), Step::Wait);
        let Step::Take(patch) = take(&lease("other"), 15) else { panic!("it has run out") };
        assert_eq!(patch["spec"]["leaseTransitions"], 3);
        assert_eq!(patch["metadata"]["resourceVersion"], "4");
    }

    #[test]
    fn our_own_lease_is_renewed_without_a_transition() {
        let Step::Take(patch) = take(&lease("me"), 0) else { panic!("it is ours") };
        assert!(patch["spec"].get("leaseTransitions").is_none());
        assert!(matches!(take(&lease(""), 0), Step::Take(_)), "given back");
    }

    #[test]
    fn age_counts_from_the_last_change_we_saw() {
        let mut observed = Observed::default();
        observed.look(&lease("other"), Duration::from_secs(100));
        observed.look(&lease("other"), Duration::from_secs(110));
        assert_eq!(observed.age(Duration::from_secs(112)), Duration::from_secs(12));
        observed.look(&lease("third"), Duration::from_secs(113));
        assert_eq!(observed.age(Duration::from_secs(113)), Duration::ZERO);
    }
}

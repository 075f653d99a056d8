//! How control-plane hosts take turns to restart: for an upgrade, a changed setting or a new key.
//!
//! The turn is the Lease `kube-system/ironclad-restart`. Every write to it is conditional, so a stale
//! read gives nobody the turn. It never expires, because a holder that is only slow may still
//! restart. It ends when the holder is healthy again, or has left the control plane. See ADR 48.
//!
//! Compare the reboot lock of kured, and FleetLock.

use std::sync::Arc;
use std::time::Duration;

use client::Client;
use client::client::Scope;
use host::data_dir::DataDir;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::host::{Host, StoreRole};
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::members::{self, MemberReport};

const NAMESPACE: &str = "kube-system";
const LEASE: &str = "ironclad-restart";

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The time limit of one attempt to take or end the turn.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// Why a host may not restart now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Blocked {
    /// This host is already restarting, or is being upgraded.
    #[error("this host is already restarting")]
    Busy,
    /// The host at this address has the turn.
    #[error("waiting until {0} has restarted and is healthy")]
    Holder(String),
    /// The members at these addresses are down.
    #[error("waiting for the store on {}, without which a restart would cost the quorum", .0.join(", "))]
    Quorum(Vec<String>),
    /// The turn cannot be read or written.
    #[error("cannot get the turn to restart: {0}")]
    Unavailable(String),
}

impl From<client::Error> for Blocked {
    fn from(error: client::Error) -> Self {
        Self::Unavailable(error.to_string())
    }
}

/// The voting members of the store, as one host has just probed them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Voters {
    /// The addresses of those that respond, and have a leader and disk space.
    pub up: Vec<String>,
    /// The addresses of the others.
    pub down: Vec<String>,
}

impl Voters {
    /// Probes the members. There are none if the store is external, or accepts no peers.
    ///
    /// # Errors
    /// If the members cannot be listed.
    pub async fn probe(data_dir: &DataDir) -> anyhow::Result<Self> {
        let mut voters = Self::default();
        for MemberReport { address, state } in members::member_reports(data_dir).await? {
            match state {
                Ok(status) if status.role == StoreRole::Learner => {}
                Ok(status) if status.has_leader && !status.is_disk_full => voters.up.push(address),
                _ => voters.down.push(address),
            }
        }
        Ok(voters)
    }

    /// Returns whether the member at `address` may stop. One or two members cannot keep a quorum
    /// through a restart, so they only must not stop together.
    #[must_use]
    pub fn can_spare(&self, address: &str) -> bool {
        let total = self.up.len() + self.down.len();
        let others_up = self.up.iter().filter(|other| *other != address).count();
        others_up >= (total / 2 + 1).min(total.saturating_sub(1))
    }
}

/// What decides whether a host gets the turn.
#[derive(Debug, Clone)]
pub struct Observed {
    /// The address of the host's own store member.
    pub address: String,
    /// The address in the Lease.
    pub holder: Option<String>,
    /// The addresses of all control-plane hosts.
    pub control_plane: Vec<String>,
    /// The members, probed after the Lease was read. If that is unchanged when the host writes it,
    /// no other host has restarted in between.
    pub voters: Voters,
}

/// Decides whether a host may write its address into the Lease that it has read.
///
/// # Errors
/// With what the host must wait for.
pub fn check(observed: &Observed) -> Result<(), Blocked> {
    let Observed { address, holder, control_plane, voters } = observed;

    // A single member may be registered under a former address, and waits for no other.
    if control_plane.len() > 1 && !control_plane.contains(address) {
        return Err(Blocked::Unavailable("this host is not in the control plane".to_owned()));
    }
    if let Some(holder) = holder
        && holder != address
        && control_plane.contains(holder)
        && control_plane.contains(address)
    {
        return Err(Blocked::Holder(holder.clone()));
    }
    if !voters.can_spare(address) {
        return Err(Blocked::Quorum(voters.down.clone()));
    }
    Ok(())
}

/// A host that takes turns.
#[derive(Debug, Clone)]
pub struct Participant {
    /// The address at which other control-plane hosts reach it. A host without one, such as a
    /// worker, waits only for itself.
    pub address: Option<String>,
    /// Its data directory.
    pub data_dir: DataDir,
    /// Returns whether a restart that outlives this process is under way, such as an installation.
    pub is_restarting: fn(&DataDir) -> bool,
}

/// This host's access to the turn. Clones share it.
#[derive(Debug, Clone)]
pub struct Turns {
    client: Client,
    host: Participant,
    /// Locked by the [`Turn`] of this process. Has whether the Lease may still name this host.
    may_hold_lease: Arc<Mutex<bool>>,
}

/// The right to restart this host. After it is dropped, [`Turns::end`] passes it on.
#[derive(Debug)]
#[must_use]
pub struct Turn {
    _in_use: OwnedMutexGuard<bool>,
}

impl Turn {
    /// Leaves it to the next process to end the turn.
    pub fn keep_until_restart(self) {
        std::mem::forget(self);
    }
}

impl Turns {
    /// Creates the access. A process must have only one.
    #[must_use]
    pub fn new(client: Client, host: Participant) -> Self {
        let may_hold_lease = Arc::new(Mutex::new(host.address.is_some()));
        Self { client, host, may_hold_lease }
    }

    /// Waits for this host's turn.
    pub async fn acquire(&self) -> Turn {
        let mut logged = None;
        loop {
            match self.try_acquire().await {
                Ok(turn) => return turn,
                Err(reason) if logged.as_ref() == Some(&reason) => {}
                Err(reason) => {
                    tracing::info!(%reason, "waiting for this host's turn to restart");
                    logged = Some(reason);
                }
            }
            tokio::time::sleep(daemon::jitter(RETRY_INTERVAL)).await;
        }
    }

    /// Takes the turn if it is free.
    ///
    /// # Errors
    /// With what the host must wait for.
    pub async fn try_acquire(&self) -> Result<Turn, Blocked> {
        let mut guard = self.may_hold_lease.clone().try_lock_owned().map_err(|_| Blocked::Busy)?;
        if (self.host.is_restarting)(&self.host.data_dir) {
            return Err(Blocked::Busy);
        }

        if let Some(address) = &self.host.address {
            // A write that times out may still succeed.
            *guard = true;
            within_timeout(self.take_lease(address)).await?;
        }
        Ok(Turn { _in_use: guard })
    }

    /// Ends this host's turn, unless that is still in use. Call this whenever the host is healthy.
    ///
    /// # Errors
    /// If the Lease cannot be read or written.
    pub async fn end(&self) -> Result<(), Blocked> {
        let Ok(mut may_hold_lease) = self.may_hold_lease.try_lock() else { return Ok(()) };
        if !*may_hold_lease || (self.host.is_restarting)(&self.host.data_dir) {
            return Ok(());
        }

        within_timeout(async {
            let lease = self.read_lease().await?;
            if holder(&lease) == self.host.address.as_ref() {
                self.write_lease(lease, None).await?;
                tracing::info!("this host is healthy again, and has ended its turn to restart");
            }
            Ok(())
        })
        .await?;

        *may_hold_lease = false;
        Ok(())
    }

    async fn take_lease(&self, address: &str) -> Result<(), Blocked> {
        let lease = self.read_lease().await?;
        let voters = Voters::probe(&self.host.data_dir).await;
        let voters = voters.map_err(|error| Blocked::Unavailable(format!("{error:#}")))?;

        let mut control_plane = [voters.up.clone(), voters.down.clone()].concat();
        if control_plane.is_empty() {
            // The store is external.
            let (hosts, _) = self.client.list::<Host>(&Scope::default()).await?;
            let addresses = hosts.iter().filter_map(|host| host.spec.member_address);
            control_plane.extend(addresses.map(|address| address.to_string()));
        }

        let holder = holder(&lease).cloned();
        check(&Observed { address: address.to_owned(), holder, control_plane, voters })?;
        Ok(self.write_lease(lease, Some(address)).await?)
    }

    /// Returns the Lease, or a new one without a resource version.
    async fn read_lease(&self) -> Result<Lease, client::Error> {
        match self.client.get::<Lease>(NAMESPACE, LEASE).await {
            Err(error) if error.is_not_found() => {
                let metadata = ObjectMeta {
                    namespace: Some(NAMESPACE.to_owned()),
                    name: Some(LEASE.to_owned()),
                    ..ObjectMeta::default()
                };
                Ok(Lease { metadata, spec: None })
            }
            found => found,
        }
    }

    async fn write_lease(
        &self,
        mut lease: Lease,
        holder: Option<&str>,
    ) -> Result<(), client::Error> {
        let spec = lease.spec.get_or_insert_default();
        spec.holder_identity = holder.map(str::to_owned);

        // Each write must change the resource version, so that a delayed earlier one fails.
        spec.lease_transitions =
            Some(spec.lease_transitions.unwrap_or(0).checked_add(1).unwrap_or(0));

        match lease.metadata.resource_version {
            Some(_) => self.client.update(&lease).await.map(drop),
            None => self.client.create(&lease).await.map(drop),
        }
    }
}

fn holder(lease: &Lease) -> Option<&String> {
    lease.spec.as_ref()?.holder_identity.as_ref()
}

async fn within_timeout(attempt: impl Future<Output = Result<(), Blocked>>) -> Result<(), Blocked> {
    let result = tokio::time::timeout(ATTEMPT_TIMEOUT, attempt).await;
    result.unwrap_or_else(|_| Err(Blocked::Unavailable("the request timed out".to_owned())))
}

#[cfg(test)]
mod tests {
    use kinds::host::HostSpec;
    use testkit::fake_api::FakeApi;

    use super::*;

    #[test]
    fn member_stops_only_if_the_others_have_a_quorum() {
        for (up, down, expected) in [
            ("", "", true),
            ("a", "", true),
            ("a b", "", true),
            ("a", "b", false),
            ("a b c", "", true),
            ("a b", "c", false),
            ("b c", "a", true),
            ("a b c", "d", false),
            ("a b c d", "e", true),
            ("a b c", "d e", false),
        ] {
            let list = |names: &str| names.split_whitespace().map(str::to_owned).collect();
            let voters = Voters { up: list(up), down: list(down) };
            assert_eq!(voters.can_spare("a"), expected, "{voters:?}");
        }
    }

    const A: &str = "10.0.0.1";
    const B: &str = "10.0.0.2";

    fn register(api: &FakeApi, address: &str) {
        let spec = HostSpec { member_address: address.parse().ok(), ..HostSpec::default() };
        api.put("ironclad.io", "hosts", serde_json::json!(Host::new(address, spec)));
    }

    /// Starts a process of the host at `address`, whose store is external.
    fn start(api: &FakeApi, address: &str, is_restarting: fn(&DataDir) -> bool) -> Turns {
        let host = Participant {
            address: Some(address.to_owned()),
            data_dir: DataDir::new(Some("/nonexistent".as_ref())),
            is_restarting,
        };
        Turns::new(Client::new(api.channel(), "test"), host)
    }

    #[tokio::test]
    async fn turn_lasts_until_the_restarted_host_ends_it() {
        let api = FakeApi::new();
        register(&api, A);
        register(&api, B);
        let other = start(&api, B, |_| false);
        let blocker = async || other.try_acquire().await.err();
        let held = Some(Blocked::Holder(A.to_owned()));

        let first = start(&api, A, |_| false);
        first.acquire().await.keep_until_restart();
        assert_eq!(first.try_acquire().await.err(), Some(Blocked::Busy));
        first.end().await.unwrap();
        assert_eq!(blocker().await, held, "it has not restarted yet");

        start(&api, A, |_| true).end().await.unwrap();
        assert_eq!(blocker().await, held, "its installer may restart it again");

        start(&api, A, |_| false).end().await.unwrap();
        assert_eq!(blocker().await, None);
    }

    #[tokio::test]
    async fn stale_lease_cannot_be_taken_but_that_of_a_removed_host_can() {
        let api = FakeApi::new();
        register(&api, A);
        register(&api, B);
        let first = start(&api, A, |_| false);
        let second = start(&api, B, |_| false);

        drop(first.acquire().await);
        first.end().await.unwrap();
        let stale = second.read_lease().await.unwrap();
        first.acquire().await.keep_until_restart();
        assert!(second.write_lease(stale, Some(B)).await.unwrap_err().is_conflict());

        api.remove("ironclad.io", "hosts", "", A);
        assert!(second.try_acquire().await.is_ok());
    }
}

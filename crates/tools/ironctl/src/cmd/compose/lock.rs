//! Lets one client at a time prepare a change of a project. The lock is a Lease, so it expires if its
//! holder dies. The cluster puts the releases themselves in order.

use std::time::Duration;

use anyhow::{Context as _, bail};
use client::leader_election::{LeaderElectionConfig, run_as_leader};
use k8s_openapi::api::coordination::v1::Lease;
use releases::helper_pod;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::deployed::Deployed;
use super::interruption::until_signal;
use super::{identity, requests};

/// Long enough for an API server to restart.
const LEASE_SECONDS: u32 = 45;
/// When a command says that it waits.
const QUIET_WAIT: Duration = Duration::from_secs(2);

pub(super) struct ProjectLock<'a> {
    deployed: &'a Deployed,
    /// Cancelled when the Lease could not be renewed.
    lost: CancellationToken,
    /// Cancelling it releases the Lease.
    shutdown: CancellationToken,
    /// The Lease's `holderIdentity`.
    identity: String,
    holder: JoinHandle<()>,
}

/// Runs `work` with the project's lock.
pub(super) async fn locked<T>(
    deployed: &Deployed,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let lock = ProjectLock::acquire(deployed).await?;
    let result = lock.run(Box::pin(work)).await;
    lock.release().await;
    result
}

impl<'a> ProjectLock<'a> {
    pub(super) async fn acquire(deployed: &'a Deployed) -> anyhow::Result<Self> {
        let identity = format!("{}_{:08x}", identity::host_name(), rand::random::<u32>());
        Self::acquire_as(deployed, identity).await
    }

    /// It need not wait if `identity` is that of the last holder.
    pub(super) async fn acquire_as(
        deployed: &'a Deployed,
        identity: String,
    ) -> anyhow::Result<Self> {
        let name = deployed.api.lock_name();
        let client = deployed.client().clone();

        // The election would retry forever.
        let mut lease = Lease::default();
        lease.metadata.name = Some(name.clone());
        lease.metadata.namespace = Some(deployed.namespace().to_owned());
        match client.dry_run().create(&lease).await {
            Err(error) if !error.is_already_exists() => return Err(error.into()),
            _ => {}
        }

        let election = LeaderElectionConfig::new(deployed.namespace(), &name, &identity)
            .with_lease_seconds(LEASE_SECONDS);
        let shutdown = CancellationToken::new();
        let ctx = daemon::Context::new(shutdown.clone());
        let (sender, mut terms) = tokio::sync::mpsc::channel(1);
        let holder = ctx.tasks.clone().spawn(async move {
            let lead = |term: CancellationToken| {
                let _only_the_first_counts = sender.try_send(term.clone());
                term.cancelled_owned()
            };
            run_as_leader(&client, &election, &ctx, lead).await;
        });

        let term = match tokio::time::timeout(QUIET_WAIT, terms.recv()).await {
            Ok(term) => term,
            Err(_) => {
                eprintln!("Waiting for another command that changes {}", deployed.project);
                terms.recv().await
            }
        };
        Ok(Self {
            deployed,
            lost: term.context("cannot lock the project")?,
            shutdown,
            identity,
            holder,
        })
    }

    pub(super) fn holder(&self) -> &str {
        &self.identity
    }

    /// Runs `work` while the lock is held, as soon as no release is in progress.
    pub(super) async fn run<T>(
        &self,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let work = async {
            requests::wait_until_idle(self.deployed).await?;
            helper_pod::delete_all(&self.deployed.api).await?;
            work.await
        };
        tokio::select! {
            biased;
            () = self.lost.cancelled() => bail!("the connection to the cluster was lost. Run the command again"),
            result = until_signal(work) => result,
        }
    }

    pub(super) async fn release(self) {
        if !self.lost.is_cancelled() {
            let _repeated_by_the_next_command = helper_pod::delete_all(&self.deployed.api).await;
        }
        self.shutdown.cancel();
        let _expires_otherwise = tokio::time::timeout(QUIET_WAIT, self.holder).await;
    }
}

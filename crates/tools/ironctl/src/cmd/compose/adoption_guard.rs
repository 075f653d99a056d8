//! Ends an adoption whose command was killed. The cluster cannot, because only this host reaches Docker.
//!
//! The guard is a second process with the command's arguments. It reads its orders from a pipe, which the
//! kernel closes when the command dies.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, ensure};
use kinds::compose_release::ReleasePhase;
use serde::{Deserialize, Serialize};

use super::adopt::Adoption;
use super::deployed::Deployed;
use super::lock::ProjectLock;
use super::{Args, ProjectFlags, requests};

/// The hidden flag of `up` that makes it the guard.
pub(super) const FLAG: &str = "guard-adoption";

#[derive(Serialize, Deserialize)]
pub(super) struct Orders {
    pub(super) project: String,
    pub(super) lock_holder: String,
    /// The number of the release that takes over from Docker.
    pub(super) release: u32,
    pub(super) adoption: Adoption,
}

pub(super) struct AdoptionGuard(Child);

impl AdoptionGuard {
    pub(super) fn start(orders: &Orders) -> anyhow::Result<Self> {
        let mut arguments = std::env::args_os();
        let mut child = Command::new("/proc/self/exe")
            .arg0(arguments.next().unwrap_or_default())
            .args(arguments)
            .arg(format!("--{FLAG}"))
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;

        let pipe = child.stdin.as_mut().context("it has no input")?;
        pipe.write_all(&serde_json::to_vec(orders)?)?;
        Ok(Self(child))
    }

    /// Stops the guard, because the command has ended the adoption itself.
    pub(super) fn dismiss(mut self) {
        let _has_exited_otherwise = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Waits for the command to die. Then the app runs in the cluster, or is back with Docker.
pub(super) async fn run(args: &Args, flags: &ProjectFlags) -> anyhow::Result<()> {
    let orders: Orders = serde_json::from_str(&std::io::read_to_string(std::io::stdin())?)?;
    let deployed = args.connect(flags, Some(orders.project)).await?;
    let lock = ProjectLock::acquire_as(&deployed, orders.lock_holder).await?;

    let outcome = await_success(&deployed, orders.release).await;
    if outcome.is_err() {
        let _only_delays_the_return = orders.adoption.await_stopped(&deployed).await;
    }
    let ended = orders.adoption.end(&deployed, outcome).await;
    lock.release().await;
    ended
}

async fn await_success(deployed: &Deployed, number: u32) -> anyhow::Result<()> {
    let release = async || {
        let mut releases = deployed.history().await?.0.into_iter();
        releases.find(|own| own.spec.number == number).context("the release was not created")
    };
    ensure!(release().await?.spec.awaited_client.is_none(), "the data was not copied");

    requests::wait_for_release(deployed, number).await?;
    ensure!(release().await?.phase() == ReleasePhase::Succeeded, "the release has failed");
    Ok(())
}

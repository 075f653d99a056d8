//! A host's verdict on how well it can serve Ingresses and Gateways. See ADR 52.
//!
//! The Ingress controller decides it, and [`serve`]s it on a local socket. The host agent and the
//! proxy [`follow`] it, because only they have the privileges to announce addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use nix::unistd::{Uid, User};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

pub mod reservation;

const SOCKET: &str = "\0ironclad-ingress-verdict";

/// The controller's user if it is a service of its own. Otherwise it runs as root.
const SERVICE_USER: &str = "ironclad-ingress";

const REPORT_BYTES_MAX: u64 = 4096;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const READ_TIMEOUT: Duration = Duration::from_millis(300);

/// The interval on a host whose controller serves nothing. All hosts must notice the first Ingress
/// before one of them takes the API's virtual IP over.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The silence after which a controller is unresponsive. It outlasts a handover.
const SILENCE_MAX: Duration = Duration::from_millis(1400);

/// The silence after which the host no longer counts as one that serves routes.
const FORGET_AFTER: Duration = Duration::from_secs(60);

/// How well a host can serve, best first. The numbers are sent in elections, so they must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Verdict {
    /// It reaches most nodes, and pods of every backend that has any.
    Serving = 0,
    /// It does not reach most nodes, but pods of every backend.
    Isolated = 1,
    /// It reaches most nodes, but none with pods of some backend.
    MissingBackends = 2,
    /// It does not reach most nodes, and misses backends of at most half of the namespaces.
    IsolatedMissingBackends = 3,
    /// It reaches neither most nodes nor the backends of most namespaces, or it lacks some routes.
    CutOff = 4,
    /// It has not reached a pod since the controller started.
    NoPodNetwork = 5,
    /// It does not listen on its HTTP or HTTPS port.
    PortClosed = 6,
    /// The controller, or one of its threads, does not respond.
    Unresponsive = 7,
}

impl Verdict {
    /// Returns whether clients that have a choice of hosts should use this one.
    #[must_use]
    pub fn can_serve(self) -> bool {
        self < Self::CutOff
    }
}

/// What a controller with routes tells the other daemons of its host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// How well the host can serve.
    pub verdict: Verdict,
    /// The pool addresses that are reserved for Ingresses.
    pub pool_addresses: BTreeSet<IpAddr>,
}

/// Sends the latest report to each connection, until it is dropped.
pub async fn serve(reports: watch::Receiver<Option<Report>>) {
    loop {
        // The previous controller has the socket until it has handed over.
        if let Ok(listener) = UnixListener::bind(SOCKET) {
            while let Ok((mut stream, _)) = listener.accept().await {
                let json = serde_json::to_vec(&*reports.borrow()).unwrap_or_default();
                let _is_sent = timeout(READ_TIMEOUT, stream.write_all(&json)).await;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Keeps `reports` up to date, until it is dropped. `None` means that this host serves no routes.
pub async fn follow(reports: watch::Sender<Option<Report>>) {
    let service_user = User::from_name(SERVICE_USER).ok().flatten().map(|user| user.uid);
    let mut answered_at = Instant::now();

    loop {
        let report = match timeout(READ_TIMEOUT, read(service_user)).await {
            Ok(Some(report)) => {
                answered_at = Instant::now();
                Some(report)
            }
            _ => after_silence(reports.borrow().clone(), answered_at.elapsed()),
        };

        let interval = if report.is_some() { POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
        if *reports.borrow() != report {
            reports.send_replace(report);
        }
        sleep(interval).await;
    }
}

async fn read(service_user: Option<Uid>) -> Option<Report> {
    let stream = UnixStream::connect(SOCKET).await.ok()?;

    // Any local user can bind an abstract socket.
    let owner = Uid::from_raw(stream.peer_cred().ok()?.uid());
    if !owner.is_root() && Some(owner) != service_user {
        return None;
    }

    let mut json = Vec::new();
    stream.take(REPORT_BYTES_MAX).read_to_end(&mut json).await.ok()?;
    serde_json::from_slice(&json).ok()
}

fn after_silence(last: Option<Report>, silence: Duration) -> Option<Report> {
    if silence >= FORGET_AFTER {
        None
    } else if silence >= SILENCE_MAX {
        Some(Report { verdict: Verdict::Unresponsive, ..last? })
    } else {
        last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_controller_becomes_unresponsive_and_is_then_forgotten() {
        let last = Report { verdict: Verdict::Serving, pool_addresses: BTreeSet::new() };

        for (seconds, expected) in
            [(1, Some(Verdict::Serving)), (2, Some(Verdict::Unresponsive)), (60, None)]
        {
            let report = after_silence(Some(last.clone()), Duration::from_secs(seconds));
            assert_eq!(report.map(|report| report.verdict), expected);
        }
    }
}

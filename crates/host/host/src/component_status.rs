//! The state of this host's components, and the socket on which `up` and `join` report it.
//!
//! The socket is in Linux's abstract namespace and is named after the process. Unlike a file, it
//! works on a full disk, cannot be stale, and does not limit the length of the data directory's path.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};

/// Time limit of one exchange on the socket.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause after a failed `accept`, such as when no file descriptors are left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The names of the components that more than one module reports on.
pub mod names {
    /// The built-in store.
    pub const STORE: &str = "store";
    /// The API server.
    pub const API_SERVER: &str = "API server";
    /// The Service proxy.
    pub const PROXY: &str = "proxy";
    /// The cluster DNS server.
    pub const DNS: &str = "DNS";
    /// The node agent.
    pub const NODE_AGENT: &str = "node agent";
    /// The container runtime's ability to start a pod.
    pub const SANDBOX: &str = "pod sandbox";
    /// This host's Node object.
    pub const NODE: &str = "node";
}

/// Whether a component works.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// It works.
    Ok,
    /// It works as configured, but that leaves a risk.
    Warning,
    /// It is turned off in the configuration.
    Disabled,
    /// It has not finished starting.
    Starting,
    /// It runs, but needs attention. This does not delay a start.
    Degraded,
    /// It does not work.
    Failed,
}

impl fmt::Display for State {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Disabled => "disabled",
            Self::Starting => "starting",
            Self::Degraded => "degraded",
            Self::Failed => "failed",
        })
    }
}

/// The state of one component.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComponentStatus {
    /// The component's name, such as `scheduler`.
    pub name: String,
    /// Whether it works.
    pub state: State,
    /// What is wrong, or what was checked. May be empty.
    pub detail: String,
}

impl ComponentStatus {
    /// Creates the status of the component `name`.
    pub fn new(name: &str, state: State, detail: impl Into<String>) -> Self {
        Self { name: name.to_owned(), state, detail: detail.into() }
    }

    /// Returns whether the component works or is disabled.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        matches!(self.state, State::Ok | State::Warning | State::Disabled)
    }
}

/// How to test this host's node from outside its daemons.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeProbes {
    /// The name of the Node.
    pub name: String,
    /// The cluster DNS address, unless DNS is disabled.
    pub dns_address: Option<IpAddr>,
    /// The DNS domain of Services.
    pub cluster_domain: String,
    /// The address of the `kubernetes` Service, unless the proxy is disabled.
    pub api_service: Option<SocketAddr>,
    /// Whether the Node stays NotReady until a third-party CNI is installed.
    pub has_external_cni: bool,
}

/// What the daemons of this host say about themselves.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DaemonReport {
    /// Whether every enabled component has been launched, and is therefore listed.
    pub is_complete: bool,
    /// The components that have been launched.
    pub components: Vec<ComponentStatus>,
    /// A daemon that exits again each time that it is started.
    pub crash_loop: Option<ComponentStatus>,
    /// A random number that changes when the process restarts, even if it keeps its PID.
    pub instance: u64,
    /// The node, if this host has one.
    pub node: Option<NodeProbes>,
    /// What an Ingress controller has served.
    pub routes: Vec<kinds::route_traffic::RouteTraffic>,
}

fn socket_name(pid: Pid) -> String {
    format!("\0ironclad-status-{pid}")
}

/// Sends `report()` to each connection from root or this process's user. Never returns normally.
///
/// # Errors
/// Fails if the socket's name is taken.
pub async fn serve(report: impl Fn() -> DaemonReport) -> anyhow::Result<()> {
    let listener = UnixListener::bind(socket_name(nix::unistd::getpid()))?;
    let allowed_users = [0, nix::unistd::geteuid().as_raw()];

    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };

        if stream.peer_cred().is_ok_and(|peer| allowed_users.contains(&peer.uid())) {
            let json = serde_json::to_vec(&report())?;
            let _client_gone =
                tokio::time::timeout(EXCHANGE_TIMEOUT, stream.write_all(&json)).await;
        }
    }
}

/// Reads the report of the process `pid`.
///
/// # Errors
/// Fails if the process does not serve one or does not respond.
pub async fn query(pid: Pid) -> anyhow::Result<DaemonReport> {
    let exchange = async {
        let mut stream = UnixStream::connect(socket_name(pid)).await?;

        // Any local process can bind an abstract name.
        ensure!(stream.peer_cred()?.pid() == Some(pid.as_raw()), "another process has its socket");

        let mut json = Vec::new();
        stream.read_to_end(&mut json).await?;
        Ok(serde_json::from_slice(&json)?)
    };

    tokio::time::timeout(EXCHANGE_TIMEOUT, exchange).await.ok().context("it does not respond")?
}

//! Connections from the API server to node agents, for logs, exec, attach, port forwarding and
//! stats. Upstream: `pkg/kubelet/client`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use apimachinery::error::ApiError;
use apimachinery::value::Value;
use daemon::Channel;
use daemon::net::dialer::{Dialer, Duplex};
use daemon::net::tls::ClientTls;
use parking_lot::Mutex;
use tunnel::Target;
use wire::apiserver::node_client::NodeClient;

use crate::egress::node_dialer::NodeDialer;
use crate::egress::node_tls::NodeTls;
use crate::egress::service_resolver::join_host_port;

/// A gRPC client for one node agent.
pub(crate) type AgentClient = NodeClient<Channel>;

/// Maximum number of cached connections.
const MAX_CACHED_CHANNELS: usize = 4096;
const MAX_MESSAGE_BYTES: usize = 64 << 20;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Resolves and connects to node agents.
#[derive(Debug)]
pub(crate) struct NodeConnections {
    pub(crate) dialer: Arc<NodeDialer>,
    tls: Option<Arc<NodeTls>>,
    /// In-process node agents, by node name.
    local: Arc<Mutex<HashMap<String, Channel>>>,
    remote: Mutex<HashMap<AgentAddress, Channel>>,
}

/// Where a node agent serves. Nodes behind NAT can share a host and port.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct AgentAddress {
    node: String,
    host: String,
    port: i64,
}

/// The registry through which a single-process cluster exposes its in-process node agent.
#[derive(Debug, Clone, Default)]
pub struct LocalAgents(Arc<Mutex<HashMap<String, Channel>>>);

impl LocalAgents {
    /// Routes calls for `node` through `channel`.
    pub fn insert(&self, node: &str, channel: Channel) {
        self.0.lock().insert(node.to_owned(), channel);
    }
}

impl NodeConnections {
    /// Creates a client that reaches remote agents over TLS, and those in `local` in-process.
    ///
    /// # Errors
    ///
    /// Fails if a certificate or the key is invalid.
    pub(crate) fn new(
        dialer: Arc<NodeDialer>,
        tls: Option<&ClientTls>,
        local: &LocalAgents,
    ) -> anyhow::Result<Self> {
        let tls = tls.map(NodeTls::new).transpose().context("invalid TLS settings in [node]")?;
        Ok(Self {
            dialer,
            tls: tls.map(Arc::new),
            local: local.0.clone(),
            remote: Mutex::default(),
        })
    }

    /// Returns a client with a dedicated connection, for one long-lived stream. A few stalled
    /// readers would exhaust the flow-control window of a shared connection.
    ///
    /// # Errors
    ///
    /// The same as `shared_client`.
    pub(crate) fn dedicated_client(&self, node: &str) -> Result<AgentClient, ApiError> {
        self.dedicated_channel(node).map(agent_client)
    }

    /// Like `dedicated_client`, for the agent's other services.
    pub(crate) fn dedicated_channel(&self, node: &str) -> Result<Channel, ApiError> {
        let local = self.local.lock().get(node).cloned();
        local.map_or_else(|| self.connect(self.address(node)?), Ok)
    }

    /// Returns a client on a shared connection, for short calls.
    ///
    /// # Errors
    ///
    /// Returns 404 if the node does not exist, and 500 if it has no internal IP.
    pub(crate) fn shared_client(&self, node: &str) -> Result<AgentClient, ApiError> {
        self.channel(node).map(agent_client)
    }

    /// Returns the shared channel to a node's agent.
    ///
    /// # Errors
    ///
    /// Returns 404 if the node does not exist, and 500 if it has no internal IP.
    pub(crate) fn channel(&self, node: &str) -> Result<Channel, ApiError> {
        let local = self.local.lock().get(node).cloned();
        local.map_or_else(|| self.cached_channel(node), Ok)
    }

    fn connect(&self, agent: AgentAddress) -> Result<Channel, ApiError> {
        let address = join_host_port(&agent.host, agent.port);
        let origin = format!("https://{address}").parse().map_err(|_| {
            ApiError::Internal(format!("node {:?} has the invalid address {address}", agent.node))
        })?;
        let tls = self.tls.clone().ok_or_else(|| {
            ApiError::Internal("node agents use TLS, but node.ca is not configured".to_owned())
        })?;

        let dialer = self.dialer.clone();
        let dial = move || connect_to_agent(dialer.clone(), tls.clone(), agent.clone());
        Ok(daemon::net::channel::connect_through(origin, Dialer::new(address, dial)))
    }

    fn address(&self, node: &str) -> Result<AgentAddress, ApiError> {
        // As upstream, Nodes are stored under their historical name.
        let entry = self.dialer.cache.resource("minions").get(node);
        let entry = entry.ok_or_else(|| ApiError::NotFound {
            resource: apimachinery::error::ResourceName::new("", "nodes"),
            name: node.to_owned(),
        })?;

        let object = entry.parse();
        let addresses = object.at(&["status", "addresses"]).map(Value::items).unwrap_or_default();
        let types = addresses.iter().map(|address| address["type"].text());
        let type_ = well_known::node_addresses::cluster_address_type(types);
        let internal = addresses.iter().find(|address| address["type"].text() == type_);
        let host = internal.and_then(|a| a.str_at(&["address"])).ok_or_else(|| {
            ApiError::Internal(format!("no preferred addresses found for node {node:?}"))
        })?;

        // 10250 is the kubelet's default port.
        let port = object
            .int_at(&["status", "daemonEndpoints", "kubeletEndpoint", "Port"])
            .filter(|port| *port > 0)
            .unwrap_or(10250);
        Ok(AgentAddress { node: node.to_owned(), host: host.to_owned(), port })
    }

    fn cached_channel(&self, node: &str) -> Result<Channel, ApiError> {
        let address = self.address(node)?;
        if let Some(channel) = self.remote.lock().get(&address) {
            return Ok(channel.clone());
        }

        let channel = self.connect(address.clone())?;
        let mut remote = self.remote.lock();
        if remote.len() >= MAX_CACHED_CHANNELS {
            remote.clear();
        }

        remote.insert(address, channel.clone());
        Ok(channel)
    }
}

async fn connect_to_agent(
    dialer: Arc<NodeDialer>,
    tls: Arc<NodeTls>,
    agent: AgentAddress,
) -> anyhow::Result<Box<dyn Duplex>> {
    let AgentAddress { node, host, port } = &agent;
    let connecting = async {
        let stream = dialer.dial(node, &Target::NodeAgent, &join_host_port(host, *port)).await?;
        let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.connect(node, host, stream));
        handshake.await.with_context(|| format!("TLS handshake with node {node:?}"))?
    };

    // A gRPC status keeps only the outermost message.
    connecting.await.map_err(|error| anyhow::anyhow!("{error:#}"))
}

fn agent_client(channel: Channel) -> AgentClient {
    NodeClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// Converts a node agent's gRPC error to an API error.
pub(crate) fn agent_error(status: &tonic::Status) -> ApiError {
    match status.code() {
        tonic::Code::NotFound => ApiError::Unexpected(status.message().to_owned()),
        tonic::Code::InvalidArgument | tonic::Code::FailedPrecondition => {
            ApiError::BadRequest(status.message().to_owned())
        }
        _ => ApiError::Internal(format!("node agent: {}", status.message())),
    }
}

//! Keeps a LoadBalancer Service on the nodes' addresses from taking the port of a host's own server.
//!
//! A node forwards such a port on its own addresses only, and only from the first moment at which no
//! process listens there. The claim outlasts the proxy, so a later process cannot take the Service's
//! traffic either.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::PathBuf;

use client::Key;
use daemon::{Disk as _, SystemDisk};

use crate::model::port::Port;
use crate::model::{Address, Frontend, Protocol, ServiceEndpoint, ServiceModel};
use crate::protected_ports::ProtectedPorts;

/// The file in `state_dir` that has the claims.
const CLAIMS_FILE: &str = "load-balancer-ports.json";

/// The Ingress controller listens on these even if a Service had them first. It has its own claim.
const INGRESS_PORTS: [u16; 2] = [80, 443];

/// The claims of each Service, as `ADDRESS PORT/PROTOCOL` by `NAMESPACE/NAME`.
type Claims = BTreeMap<String, BTreeSet<String>>;

pub(crate) struct PortClaims {
    state_dir: Option<PathBuf>,
    current: Claims,
    saved: Claims,
}

impl PortClaims {
    pub(crate) fn load(state_dir: Option<PathBuf>) -> Self {
        let json = state_dir.as_ref().and_then(|dir| std::fs::read(dir.join(CLAIMS_FILE)).ok());
        let saved = json.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default();
        Self { state_dir, current: Claims::new(), saved }
    }

    /// Gives up the claims of a Service. Those that [`Self::claim`] renews before the next
    /// [`Self::save`] stay.
    pub(crate) fn release(&mut self, service: &Key) {
        self.current.remove(&service.to_string());
    }

    /// Removes the LoadBalancer frontends on hosts that are not this node's to forward. Returns the
    /// first port that a process has.
    pub(crate) fn claim<A: Address>(
        &mut self,
        service: &Key,
        model: &mut ServiceModel<A>,
        host: &ProtectedPorts,
    ) -> Option<Port> {
        let service = service.to_string();
        let mut occupied = None;

        model.frontends.retain(|frontend, backend| {
            let Frontend::Address(address, protocol, number) = *frontend else { return true };
            let socket = SocketAddr::new(address.into(), number);
            if !backend.load_balancer || !host.hosts.contains(&socket.ip()) {
                return true;
            }
            if !host.is_own_address(socket.ip()) {
                return false;
            }

            // The port protector reports the ports that the cluster needs.
            let port = Port { number, protocol };
            if host.forbids_binding(port) || INGRESS_PORTS.map(Port::tcp).contains(&port) {
                return true;
            }

            let claim = format!("{address} {port}");
            let is_granted = self.saved.get(&service).is_some_and(|held| held.contains(&claim))
                || backend.endpoints.contains(&ServiceEndpoint { address, port: number })
                || !has_listener(socket, protocol);
            if is_granted {
                self.current.entry(service.clone()).or_default().insert(claim);
            } else {
                occupied.get_or_insert(port);
            }
            is_granted
        });

        occupied
    }

    /// Records the claims. Call it only once every Service has had its turn.
    pub(crate) fn save(&mut self) {
        if self.current == self.saved {
            return;
        }
        self.saved.clone_from(&self.current);

        let Some(dir) = &self.state_dir else { return };
        let write = || {
            SystemDisk.create_dir(dir)?;
            SystemDisk.replace(&dir.join(CLAIMS_FILE), &serde_json::to_vec(&self.saved)?)
        };
        if let Err(error) = write() {
            tracing::warn!(%error, "failed to save the ports of LoadBalancer Services");
        }
    }
}

fn has_listener(socket: SocketAddr, protocol: Protocol) -> bool {
    let error = match protocol {
        Protocol::Tcp => TcpListener::bind(socket).err(),
        Protocol::Udp => UdpSocket::bind(socket).err(),
        Protocol::Sctp | Protocol::Icmp | Protocol::IcmpV6 => None,
    };
    error.is_some_and(|error| error.kind() == ErrorKind::AddrInUse)
}

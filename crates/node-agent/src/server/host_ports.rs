//! The gRPC `HostPorts` service, which tests whether the proxy could bind ports on this node.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd as _;

use nix::errno::Errno;
use nix::sys::socket::{
    self, AddressFamily, SockFlag, SockType, SockaddrStorage, setsockopt, sockopt,
};
use tonic::{Request, Response, Status};
use wire::apiserver as pb;
use wire::apiserver::check_host_ports_reply::Conflict;
use wire::apiserver::host_ports_server::HostPorts;

use super::NodeService;

/// Binds a socket with the proxy's options, and closes it without having listened.
fn try_bind(address: SocketAddr, kind: SockType) -> nix::Result<()> {
    let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let socket = socket::socket(family, kind, SockFlag::SOCK_CLOEXEC, None)?;

    if address.is_ipv6() {
        setsockopt(&socket, sockopt::Ipv6V6Only, &true)?;
    }
    setsockopt(&socket, sockopt::ReuseAddr, &(kind == SockType::Stream))?;
    socket::bind(socket.as_raw_fd(), &SockaddrStorage::from(address))
}

/// Returns a conflict with the node's name if the port is in use, and one without if the node lacks
/// the address. The API server words the reason.
fn find_conflict(port: pb::HostPort, node: &str) -> Option<Conflict> {
    let addresses = match port.address.parse::<IpAddr>() {
        Ok(address) if try_bind(SocketAddr::new(address, 0), SockType::Datagram).is_err() => {
            return Some(Conflict { port: Some(port), ..Conflict::default() });
        }
        Ok(address) => vec![address],
        Err(_) => vec![Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()],
    };

    let number = u16::try_from(port.port).ok()?;
    let kind = match port.protocol.as_str() {
        "TCP" => SockType::Stream,
        "UDP" => SockType::Datagram,
        _ => return None,
    };

    for address in addresses {
        if try_bind(SocketAddr::new(address, number), kind) == Err(Errno::EADDRINUSE) {
            return Some(Conflict {
                port: Some(port),
                node: node.to_owned(),
                ..Conflict::default()
            });
        }
    }
    None
}

#[tonic::async_trait]
impl HostPorts for NodeService {
    async fn check(
        &self,
        request: Request<pb::CheckHostPortsRequest>,
    ) -> Result<Response<pb::CheckHostPortsReply>, Status> {
        let ports = request.into_inner().ports.into_iter();
        let node = self.node.clone();

        // Two checks of one UDP port would see each other.
        let _guard = self.port_checks.lock().await;
        let checking = self.ctx.tasks.spawn_blocking(move || {
            ports.filter_map(|port| find_conflict(port, &node.name)).collect()
        });

        let conflicts = checking.await.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(pb::CheckHostPortsReply { conflicts, unchecked_nodes: Vec::new() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listener_conflicts_only_on_overlapping_addresses() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let number = listener.local_addr().unwrap().port().into();

        for (address, expected) in
            [("", Some("n1")), ("127.0.0.1", Some("n1")), ("127.9.9.9", None)]
        {
            let port =
                pb::HostPort { protocol: "TCP".into(), port: number, address: address.into() };
            let node = find_conflict(port, "n1").map(|conflict| conflict.node);
            assert_eq!(node.as_deref(), expected, "{address}");
        }
    }
}

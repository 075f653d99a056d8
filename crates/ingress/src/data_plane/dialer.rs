//! Opens a TCP connection to an endpoint.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpSocket, TcpStream};

use crate::routing::backend::Endpoint;

pub(crate) async fn dial(endpoint: Endpoint, timeout: Duration) -> io::Result<TcpStream> {
    let socket =
        if endpoint.address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if let Some(source) = endpoint.source {
        // Choosing the port later lets connections to different endpoints share it.
        setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;

        // With another network plugin, this host does not have the address.
        let _is_bound = socket.bind(SocketAddr::new(source, 0));
    }
    tokio::time::timeout(timeout, socket.connect(endpoint.address)).await?
}

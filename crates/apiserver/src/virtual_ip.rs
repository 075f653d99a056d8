//! Socket options for an API server whose clients connect through a virtual IP.

use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpListener;

/// How often an idle connection is probed, and how many probes may go unanswered.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 24;

/// Makes the clients of `listener` notice when the virtual IP moves, even if they only wait for data.
///
/// The former holder may still send from the address, and probes its idle connections. The client's
/// acknowledgement reaches the new holder, which resets the connection.
///
/// # Errors
/// Fails without `CAP_NET_ADMIN` or `CAP_NET_RAW`.
pub(crate) fn reset_connections_on_move(listener: &TcpListener) -> std::io::Result<()> {
    // Accepted connections inherit both options. The first also applies to IPv6 sockets.
    let socket = SockRef::from(listener);
    socket.set_ip_transparent_v4(true)?;

    let probes = TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_retries(KEEPALIVE_PROBES);
    socket.set_tcp_keepalive(&probes.with_interval(KEEPALIVE_INTERVAL))
}

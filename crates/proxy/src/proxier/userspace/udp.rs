//! UDP proxying in userspace mode. Each client gets its own upstream socket, which identifies the
//! replies.

use std::collections::BTreeMap;
use std::io::{IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg,
};
use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio_util::task::AbortOnDropHandle;

use super::ProxyState;
use crate::linux::routes::socket_address;
use crate::model::{Frontend, ServiceEndpoint};
use crate::proxier::nftables::IpFamily;

const DATAGRAM_BYTES_MAX: usize = 65_536;

/// Idle time after which a session ends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Identifies a UDP session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SessionKey {
    client: SocketAddr,
    /// The IP that the client sent to. A node port listens on all local IPs.
    local_ip: IpAddr,
}

type Sessions<A> = Arc<Mutex<BTreeMap<SessionKey, UdpSession<A>>>>;

struct UdpSession<A> {
    target: ServiceEndpoint<A>,
    pod: Arc<UdpSocket>,
    /// Whether the client has sent a datagram since the last idle check.
    client_active: Arc<AtomicBool>,
    _reply_task: AbortOnDropHandle<()>,
}

/// Forwards a frontend's datagrams to endpoints, starting a session for each new client.
pub(super) async fn serve<A: IpFamily>(
    shared: Arc<ProxyState<A>>,
    frontend: Frontend<A>,
    socket: UdpSocket,
) {
    let socket = Arc::new(socket);
    let sessions = Sessions::<A>::default();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];

    loop {
        let received = socket.async_io(Interest::READABLE, || receive(&socket, &mut buffer)).await;
        let (length, key) = match received {
            Ok(received) => received,
            // An ICMP error for an earlier reply surfaces here and can be ignored.
            Err(error) => {
                tracing::debug!(%error, ?frontend, "failed to receive a datagram");
                continue;
            }
        };

        let existing = sessions.lock().get(&key).map(|session| {
            session.client_active.store(true, Ordering::Relaxed);
            (session.target.clone(), session.pod.clone())
        });

        // Recheck the endpoint, or a client that never pauses would stay with a removed one.
        let pod = match existing.filter(|(target, _)| shared.has_endpoint(&frontend, target)) {
            Some((_, pod)) => Ok(pod),
            None => start_session(&shared, frontend, key, &socket, &sessions).await,
        };

        // UDP allows dropping the datagram.
        if let Err(error) = pod.and_then(|pod| pod.try_send(&buffer[..length])) {
            tracing::debug!(%error, ?frontend, "datagram lost");
        }
    }
}

/// Picks an endpoint for a client and starts forwarding its replies.
async fn start_session<A: IpFamily>(
    shared: &Arc<ProxyState<A>>,
    frontend: Frontend<A>,
    key: SessionKey,
    socket: &Arc<UdpSocket>,
    sessions: &Sessions<A>,
) -> std::io::Result<Arc<UdpSocket>> {
    let io_error = |message: &'static str| std::io::Error::other(message);
    let permit = shared.udp_sessions.clone().try_acquire_owned();
    let permit = permit.map_err(|_| io_error("too many connections"))?;
    let client = A::from_ip(key.client.ip()).unwrap_or(A::ANY);
    let target = shared.choose(&frontend, client).into_iter().next();
    let target = target.ok_or_else(|| io_error("no pod for this client"))?;
    let pod = Arc::new(UdpSocket::bind(SocketAddr::new(A::ANY.into(), 0)).await?);

    pod.connect(SocketAddr::new(target.address.into(), target.port)).await?;

    // `try_send` fails until Tokio has seen the socket become writable.
    pod.writable().await?;
    shared.record_affinity(&frontend, client, &target);

    let client_active = Arc::new(AtomicBool::new(false));

    // Hold weak references, so that removing the frontend closes its socket and sessions.
    let frontend_socket = Arc::downgrade(socket);
    let weak_sessions = Arc::downgrade(sessions);
    let endpoint_socket = pod.clone();
    let active = client_active.clone();

    let reply_task = shared.ctx.tasks.spawn(async move {
        forward_replies(&endpoint_socket, &frontend_socket, key, &active).await;
        if let Some(sessions) = weak_sessions.upgrade() {
            sessions.lock().remove(&key);
        }
        drop(permit);
    });

    let reply_task = AbortOnDropHandle::new(reply_task);
    sessions.lock().insert(
        key,
        UdpSession { target, pod: pod.clone(), client_active, _reply_task: reply_task },
    );

    Ok(pod)
}

/// Forwards an endpoint's replies until the session is idle.
async fn forward_replies(
    pod: &UdpSocket,
    socket: &Weak<UdpSocket>,
    key: SessionKey,
    client_active: &AtomicBool,
) {
    loop {
        match tokio::time::timeout(IDLE_TIMEOUT, pod.readable()).await {
            Ok(Ok(())) => {}
            Err(_) if client_active.swap(false, Ordering::Relaxed) => continue,
            _ => return,
        }

        let Some(socket) = socket.upgrade() else { return };

        // Allocate per reply, because thousands of sessions may be idle.
        let mut reply = Vec::with_capacity(DATAGRAM_BYTES_MAX);
        let sent = match pod.try_recv_buf(&mut reply) {
            Ok(_) => socket.async_io(Interest::WRITABLE, || send(&socket, &reply, key)).await,
            // The endpoint rejected the datagram, or the wakeup was spurious.
            Err(error) => Err(error),
        };

        if let Err(error) = sent {
            tracing::trace!(%error, "failed to forward a reply");
        }
    }
}

/// Receives a datagram with its source and destination addresses.
fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> std::io::Result<(usize, SessionKey)> {
    let mut control = nix::cmsg_space!(in6_pktinfo);
    let mut parts = [IoSliceMut::new(buffer)];
    let flags = MsgFlags::MSG_DONTWAIT;
    let received =
        recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut parts, Some(&mut control), flags)?;

    let destination = received.cmsgs()?.find_map(|message| match message {
        ControlMessageOwned::Ipv4PacketInfo(info) => {
            Some(info.ipi_addr.s_addr.to_ne_bytes().into())
        }
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(info.ipi6_addr.s6_addr.into()),
        _ => None,
    });

    let key = received
        .address
        .as_ref()
        .and_then(socket_address)
        .zip(destination)
        .map(|(client, local_ip)| SessionKey { client, local_ip });
    Ok((
        received.bytes,
        key.ok_or_else(|| std::io::Error::other("datagram has no source or destination address"))?,
    ))
}

/// Sends a reply from the address that the client sent to.
fn send(
    socket: &UdpSocket,
    reply: &[u8],
    SessionKey { client, local_ip }: SessionKey,
) -> std::io::Result<()> {
    let (info_v4, info_v6);
    let source = match local_ip {
        IpAddr::V4(local_ip) => {
            let ipi_spec_dst = in_addr { s_addr: u32::from_ne_bytes(local_ip.octets()) };
            info_v4 = in_pktinfo { ipi_ifindex: 0, ipi_spec_dst, ipi_addr: in_addr { s_addr: 0 } };
            ControlMessage::Ipv4PacketInfo(&info_v4)
        }
        IpAddr::V6(local_ip) => {
            info_v6 =
                in6_pktinfo { ipi6_ifindex: 0, ipi6_addr: in6_addr { s6_addr: local_ip.octets() } };
            ControlMessage::Ipv6PacketInfo(&info_v6)
        }
    };

    let parts = [IoSlice::new(reply)];
    let control = [source];
    let to = SockaddrStorage::from(client);
    let flags = MsgFlags::MSG_DONTWAIT;
    sendmsg(socket.as_raw_fd(), &parts, &control, flags, Some(&to))?;

    Ok(())
}

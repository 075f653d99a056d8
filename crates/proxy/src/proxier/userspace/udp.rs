//! UDP: a client's datagrams go to one pod by a socket of their own, by which the answers are known.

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

use super::Shared;
use crate::linux::routes::socket_address;
use crate::model::{Front, Target};
use crate::proxier::nftables::Family;

const DATAGRAM_BYTES_MAX: usize = 65_536;
/// A flow ends when nobody has said anything for so long.
const SILENCE: Duration = Duration::from_secs(60);

/// A client, and the address it speaks to: a node port is at all of the machine's.
type Ends = (SocketAddr, IpAddr);
type Flows<A> = Arc<Mutex<BTreeMap<Ends, Flow<A>>>>;

struct Flow<A> {
    target: Target<A>,
    pod: Arc<UdpSocket>,
    /// Whether the client said something since this was last looked at.
    spoke: Arc<AtomicBool>,
    _answers: AbortOnDropHandle<()>,
}

pub(super) async fn serve<A: Family>(shared: Arc<Shared<A>>, front: Front<A>, socket: UdpSocket) {
    let (socket, flows) = (Arc::new(socket), Flows::<A>::default());
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let received = socket.async_io(Interest::READABLE, || receive(&socket, &mut buffer)).await;
        let (length, ends) = match received {
            Ok(received) => received,
            // An answer that found nobody is reported here, and is nobody's concern.
            Err(error) => {
                tracing::debug!(%error, ?front, "no datagram");
                continue;
            }
        };
        let known = flows.lock().get(&ends).map(|flow| {
            flow.spoke.store(true, Ordering::Relaxed);
            (flow.target.clone(), flow.pod.clone())
        });
        // A client that never pauses would else stay with a pod that is gone.
        let pod = match known.filter(|(target, _)| shared.has(&front, target)) {
            Some((_, pod)) => Ok(pod),
            None => begin(&shared, front, ends, &socket, &flows).await,
        };
        // What cannot be sent is lost, as datagrams are.
        if let Err(error) = pod.and_then(|pod| pod.try_send(&buffer[..length])) {
            tracing::debug!(%error, ?front, "datagram lost");
        }
    }
}

/// Gives a client a pod, and sees to it that the answers come back.
async fn begin<A: Family>(
    shared: &Arc<Shared<A>>,
    front: Front<A>,
    ends: Ends,
    socket: &Arc<UdpSocket>,
    flows: &Flows<A>,
) -> std::io::Result<Arc<UdpSocket>> {
    let lost = |what: &'static str| std::io::Error::other(what);
    let place = shared.flows.clone().try_acquire_owned();
    let place = place.map_err(|_| lost("too many connections"))?;
    let client = A::of(ends.0.ip()).ok_or_else(|| lost("a client of the other family"))?;
    let target = shared.choose(&front, client).into_iter().next();
    let target = target.ok_or_else(|| lost("no pod for this client"))?;
    let pod = Arc::new(UdpSocket::bind(SocketAddr::new(A::ANY.into(), 0)).await?);
    pod.connect(SocketAddr::new(target.address.into(), target.port)).await?;
    // Until the runtime knows that it is, nothing is even tried.
    pod.writable().await?;
    shared.remember(&front, client, &target);
    let spoke = Arc::new(AtomicBool::new(false));
    // The socket is closed, and its flows end, when the front is gone.
    let (to, all) = (Arc::downgrade(socket), Arc::downgrade(flows));
    let (from, heard) = (pod.clone(), spoke.clone());
    let answers = shared.ctx.tasks.job(async move {
        answer(&from, &to, ends, &heard).await;
        if let Some(flows) = all.upgrade() {
            flows.lock().remove(&ends);
        }
        drop(place);
    });
    let answers = AbortOnDropHandle::new(answers);
    flows.lock().insert(ends, Flow { target, pod: pod.clone(), spoke, _answers: answers });
    Ok(pod)
}

/// Copies a pod's answers until both sides are silent.
async fn answer(pod: &UdpSocket, socket: &Weak<UdpSocket>, ends: Ends, spoke: &AtomicBool) {
    loop {
        match tokio::time::timeout(SILENCE, pod.readable()).await {
            Ok(Ok(())) => {}
            Err(_) if spoke.swap(false, Ordering::Relaxed) => continue,
            _ => return,
        }
        let Some(socket) = socket.upgrade() else { return };
        // Made when it is needed: thousands of flows wait, and few speak at a time.
        let mut answer = Vec::with_capacity(DATAGRAM_BYTES_MAX);
        let sent = match pod.try_recv_buf(&mut answer) {
            Ok(_) => socket.async_io(Interest::WRITABLE, || send(&socket, &answer, ends)).await,
            // The pod refuses, or there was nothing after all.
            Err(error) => Err(error),
        };
        if let Err(error) = sent {
            tracing::trace!(%error, "no answer");
        }
    }
}

/// Reads a datagram, who sent it and to which address.
fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> std::io::Result<(usize, Ends)> {
    let mut control = nix::cmsg_space!(in6_pktinfo);
    let mut parts = [IoSliceMut::new(buffer)];
    let flags = MsgFlags::MSG_DONTWAIT;
    let got =
        recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut parts, Some(&mut control), flags)?;
    let to = got.cmsgs()?.find_map(|message| match message {
        ControlMessageOwned::Ipv4PacketInfo(info) => {
            Some(info.ipi_addr.s_addr.to_ne_bytes().into())
        }
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(info.ipi6_addr.s6_addr.into()),
        _ => None,
    });
    let ends = got.address.as_ref().and_then(socket_address).zip(to);
    Ok((got.bytes, ends.ok_or_else(|| std::io::Error::other("a datagram from nowhere"))?))
}

/// Answers from the address that was spoken to.
fn send(socket: &UdpSocket, answer: &[u8], (client, own): Ends) -> std::io::Result<()> {
    let (four, six);
    let source = match own {
        IpAddr::V4(own) => {
            let ipi_spec_dst = in_addr { s_addr: u32::from_ne_bytes(own.octets()) };
            four = in_pktinfo { ipi_ifindex: 0, ipi_spec_dst, ipi_addr: in_addr { s_addr: 0 } };
            ControlMessage::Ipv4PacketInfo(&four)
        }
        IpAddr::V6(own) => {
            six = in6_pktinfo { ipi6_ifindex: 0, ipi6_addr: in6_addr { s6_addr: own.octets() } };
            ControlMessage::Ipv6PacketInfo(&six)
        }
    };
    let (parts, control) = ([IoSlice::new(answer)], [source]);
    let (to, flags) = (SockaddrStorage::from(client), MsgFlags::MSG_DONTWAIT);
    sendmsg(socket.as_raw_fd(), &parts, &control, flags, Some(&to))?;
    Ok(())
}

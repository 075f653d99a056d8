//! The exchange between two instances on the handover socket.
//!
//! 1. The new instance sends `REQUEST`.
//! 2. The old one sends its watchdog timeout in microseconds, as eight big-endian bytes, with file
//!    descriptors (`SCM_RIGHTS`): first the listener of the handover socket, then the daemon's sockets.
//! 3. The new one sends `DRAIN` if it has taken over, and otherwise disconnects.
//!
//! The two instances can be of different releases, so this exchange must stay compatible.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::time::Duration;

use nix::unistd::{Pid, geteuid};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::{UnixListener, UnixStream};

use crate::sockets::ListenSockets;

const REQUEST: u8 = 1;
const DRAIN: u8 = 2;

/// How long the peer may take to send a request or an offer.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of file descriptors in an offer. This is Linux's `SCM_MAX_FD`.
const DESCRIPTORS_MAX: usize = 253;
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX));

/// Why an exchange failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum HandoverError {
    #[error("the peer belongs to another user or runs in a container")]
    Untrusted,
    #[error("the peer does not respond")]
    Timeout(#[from] tokio::time::error::Elapsed),
    #[error("the peer sent an unexpected message")]
    UnexpectedMessage,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// What the old instance sends to a new one.
pub(super) struct Offer {
    /// The listener of the handover socket.
    listener: OwnedFd,
    /// The daemon's listening sockets.
    pub(super) sockets: Vec<OwnedFd>,
    /// The `WatchdogSec` of the systemd unit.
    pub(super) watchdog_timeout: Option<Duration>,
}

/// Listens on the abstract socket `name`.
pub(super) fn bind(name: &str) -> io::Result<UnixListener> {
    UnixListener::bind(format!("\0{name}"))
}

/// Connects to the abstract socket `name`. This does not wait for the peer to accept.
pub(super) async fn connect(name: &str) -> io::Result<UnixStream> {
    UnixStream::connect(format!("\0{name}")).await
}

/// Returns the peer if it is a live process of this user or of root.
///
/// An abstract socket has no permissions, and a pod on the host's network can reach it as root
/// (compare CVE-2020-15257). A peer in a nested PID namespace is therefore not trusted.
pub(super) fn trusted_peer(stream: &UnixStream) -> Option<Pid> {
    let credentials = stream.peer_cred().ok()?;
    let pid = Pid::from_raw(credentials.pid()?);

    let is_trusted_user = credentials.uid() == 0 || credentials.uid() == geteuid().as_raw();
    let is_in_our_namespace = pid_namespace_depth(pid)? == pid_namespace_depth(Pid::this())?;
    (is_trusted_user && is_in_our_namespace).then_some(pid)
}

/// Returns the number of PID namespaces that contain `pid`, or `None` if it does not exist.
fn pid_namespace_depth(pid: Pid) -> Option<usize> {
    let status = procfs::process::Process::new(pid.as_raw()).ok()?.status().ok()?;
    Some(status.nspid.unwrap_or_default().len())
}

/// Requests an offer from the instance that serves `name`. It waits for a decision until the returned
/// connection is closed.
pub(super) async fn request_offer(name: &str) -> Result<(UnixStream, Offer), HandoverError> {
    let mut stream = connect(name).await?;
    trusted_peer(&stream).ok_or(HandoverError::Untrusted)?;
    stream.write_u8(REQUEST).await?;

    let receiving = stream.async_io(Interest::READABLE, || receive_offer(&stream));
    let offer = tokio::time::timeout(MESSAGE_TIMEOUT, receiving).await??;
    Ok((stream, offer.ok_or(HandoverError::UnexpectedMessage)?))
}

/// Takes the handover socket `name` from the instance that serves it, and tells that one to drain.
pub(super) async fn take_over(name: &str) -> Result<UnixListener, HandoverError> {
    let (mut stream, offer) = request_offer(name).await?;
    let listener = UnixListener::from_std(offer.listener.into())?;
    become_owner(&listener)?;

    let _fails_if_it_has_exited = stream.write_u8(DRAIN).await;
    Ok(listener)
}

/// Offers `listener` and `sockets` to the peer of `stream`. Succeeds if the peer takes over.
pub(super) async fn offer(
    mut stream: UnixStream,
    listener: &UnixListener,
    sockets: &ListenSockets,
    watchdog_timeout: Option<Duration>,
) -> Result<(), HandoverError> {
    trusted_peer(&stream).ok_or(HandoverError::Untrusted)?;
    if tokio::time::timeout(MESSAGE_TIMEOUT, stream.read_u8()).await?? != REQUEST {
        return Err(HandoverError::UnexpectedMessage);
    }

    let send = || send_offer(&stream, listener, &sockets.offered()?, watchdog_timeout);
    stream.async_io(Interest::WRITABLE, send).await?;

    // This has no time limit, because the peer cannot know that a late decision was ignored.
    if matches!(stream.read_u8().await, Ok(DRAIN)) {
        return Ok(());
    }

    // The peer may have died halfway through taking over.
    become_owner(listener)?;
    Err(HandoverError::UnexpectedMessage)
}

/// Makes this process the one that `SO_PEERCRED` reports to the clients of `listener`.
fn become_owner(listener: &UnixListener) -> io::Result<()> {
    Ok(rustix::net::listen(listener, i32::MAX)?)
}

fn send_offer(
    stream: &UnixStream,
    listener: &UnixListener,
    sockets: &[OwnedFd],
    watchdog_timeout: Option<Duration>,
) -> io::Result<()> {
    let mut descriptors: Vec<BorrowedFd<'_>> = vec![listener.as_fd()];
    descriptors.extend(sockets.iter().map(OwnedFd::as_fd));

    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !control.push(SendAncillaryMessage::ScmRights(&descriptors)) {
        return Err(io::Error::other("too many sockets"));
    }

    let micros = u64::try_from(watchdog_timeout.unwrap_or_default().as_micros()).unwrap_or(0);
    let payload = micros.to_be_bytes();
    rustix::net::sendmsg(stream, &[IoSlice::new(&payload)], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Returns `None` if the peer has disconnected or sent something else.
fn receive_offer(stream: &UnixStream) -> io::Result<Option<Offer>> {
    let mut payload = [0; 8];
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::CMSG_CLOEXEC;
    let received =
        rustix::net::recvmsg(stream, &mut [IoSliceMut::new(&mut payload)], &mut control, flags)?;

    let mut sockets: Vec<OwnedFd> = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(descriptors) = message {
            sockets.extend(descriptors);
        }
    }
    if received.bytes != payload.len() || sockets.is_empty() {
        return Ok(None);
    }

    let listener = sockets.remove(0);
    let timeout = Duration::from_micros(u64::from_be_bytes(payload));
    let watchdog_timeout = (!timeout.is_zero()).then_some(timeout);
    Ok(Some(Offer { listener, sockets, watchdog_timeout }))
}

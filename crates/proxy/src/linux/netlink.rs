//! Protocol-independent netlink helpers: framing, attributes, sockets and acknowledgements.

use std::time::Duration;

use anyhow::{Context as _, bail};
pub(crate) use netlink_sys::protocols::{NETLINK_GENERIC, NETLINK_NETFILTER};
use netlink_sys::{Socket, SocketAddr};
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::TimeVal;

/// Receive timeout for kernel responses.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Socket buffer space that one acknowledgement occupies, which far exceeds its length.
const ACKNOWLEDGEMENT_BYTES: usize = 1024;

/// Socket buffer space for other responses.
const RESPONSE_BUFFER_BYTES: usize = 1 << 20;
const HEADER_BYTES: usize = 16;
const ATTRIBUTE_BYTES: usize = 4;

/// Size of the netfilter or generic netlink header that precedes the attributes.
pub(crate) const FAMILY_BYTES: usize = 4;
const REQUEST: u16 = 1;

/// `NLM_F_ACK`: requests an acknowledgement.
pub(crate) const ACKNOWLEDGE: u16 = 4;

/// `NLM_F_DUMP`: requests all objects.
pub(crate) const DUMP: u16 = 0x300;

/// `NLMSG_ERROR`: an acknowledgement or an error.
const ERROR: u16 = 2;

/// `NLMSG_DONE`: the end of a dump.
const DONE: u16 = 3;

/// Builds a request message.
pub(crate) fn build_message(
    kind: u16,
    flags: u16,
    family: [u8; FAMILY_BYTES],
    attributes: &[u8],
) -> Vec<u8> {
    let length = u32::try_from(HEADER_BYTES + FAMILY_BYTES + attributes.len()).unwrap_or(0);
    let mut message = length.to_ne_bytes().to_vec();
    message.extend_from_slice(&kind.to_ne_bytes());
    message.extend_from_slice(&(REQUEST | flags).to_ne_bytes());
    message.extend_from_slice(&[0; 8]); // The sequence number and port ID.
    message.extend_from_slice(&family);
    message.extend_from_slice(attributes);

    message
}

/// Encodes an attribute, with padding.
pub(crate) fn encode_attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(ATTRIBUTE_BYTES + value.len()).unwrap_or(0);
    let mut attribute = length.to_ne_bytes().to_vec();
    attribute.extend_from_slice(&kind.to_ne_bytes());
    attribute.extend_from_slice(value);
    attribute.resize(attribute.len().next_multiple_of(4), 0);

    attribute
}

/// Finds an attribute by type. Returns it both with its header and as payload only.
pub(crate) fn find_attribute(mut rest: &[u8], wanted: u16) -> Option<(&[u8], &[u8])> {
    const FLAGS: u16 = 0xc000;
    while let [a, b, c, d, ..] = rest {
        let length = usize::from(u16::from_ne_bytes([*a, *b]));
        let body = rest.get(ATTRIBUTE_BYTES..length)?;
        if u16::from_ne_bytes([*c, *d]) & !FLAGS == wanted {
            return Some((&rest[..length], body));
        }

        rest = rest.get(length.next_multiple_of(4)..)?;
    }

    None
}

/// Sends `count` messages on a new socket and returns it for reading the responses.
///
/// # Errors
/// Fails if the socket cannot be opened or the send fails.
pub(crate) fn send_request(
    protocol: isize,
    messages: &[u8],
    count: usize,
) -> anyhow::Result<Socket> {
    let mut socket = Socket::new(protocol).context("open netlink")?;
    socket.bind_auto().context("bind netlink")?;
    send_on(socket, messages, count)
}

/// Sends messages on an existing socket that has no unread responses.
///
/// # Errors
/// Fails if the send fails.
pub(crate) fn send_on(socket: Socket, messages: &[u8], count: usize) -> anyhow::Result<Socket> {
    // A response that overflows the buffer is dropped, which would hide the batch's outcome.
    let receive_bytes = count * ACKNOWLEDGEMENT_BYTES + RESPONSE_BUFFER_BYTES;
    let sent = messages.len() + RESPONSE_BUFFER_BYTES;
    setsockopt(&socket, sockopt::SndBufForce, &sent).context("set the netlink send buffer size")?;
    setsockopt(&socket, sockopt::RcvBufForce, &receive_bytes)
        .context("set the netlink receive buffer size")?;

    let timeout = TimeVal::new(i64::try_from(RESPONSE_TIMEOUT.as_secs())?, 0);
    setsockopt(&socket, sockopt::ReceiveTimeout, &timeout)
        .context("set the netlink receive timeout")?;
    socket.send_to(messages, &SocketAddr::new(0, 0), 0).context("send to netlink")?;

    Ok(socket)
}

/// Reads a dump to its end and collects what `read` parses from each item's attributes.
///
/// # Errors
/// Fails on a kernel error or timeout.
pub(crate) fn read_dump<T>(
    socket: &Socket,
    mut read: impl FnMut(&[u8]) -> Option<T>,
) -> anyhow::Result<Vec<T>> {
    let mut found = Vec::new();
    loop {
        let (response, _) = socket.recv_from_full().context("receive from netlink")?;
        let mut rest = response.as_slice();
        while let Some(message) = next_message(&mut rest) {
            match message.kind {
                DONE => return Ok(found),
                // A non-dump request ends with its acknowledgement.
                ERROR => return message.check_ack().map(|()| found),
                _ => found.extend(message.body.get(FAMILY_BYTES..).and_then(&mut read)),
            }
        }
    }
}

/// Waits for `remaining` acknowledgements.
///
/// # Errors
/// Fails with the errno and sequence number of the first rejected message.
pub(crate) fn wait_for_acks(socket: &Socket, mut remaining: usize) -> anyhow::Result<()> {
    while remaining > 0 {
        let (response, _) = socket.recv_from_full().context("receive from netlink")?;
        let mut rest = response.as_slice();
        while let Some(message) = next_message(&mut rest) {
            if message.kind == ERROR {
                message.check_ack()?;
                remaining = remaining.saturating_sub(1);
            }
        }
    }

    Ok(())
}

/// A received netlink message.
#[derive(Debug, PartialEq, Eq)]
struct Message<'a> {
    /// The message type.
    kind: u16,
    sequence: u32,
    /// What follows the header.
    body: &'a [u8],
}

impl Message<'_> {
    /// Converts an `NLMSG_ERROR` message into a result.
    fn check_ack(&self) -> anyhow::Result<()> {
        let code = self.body.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
        if code != 0 {
            let error = std::io::Error::from_raw_os_error(-code);
            bail!("the kernel rejected message {}: {error}", self.sequence);
        }

        Ok(())
    }
}

/// Splits the next message off `rest`.
fn next_message<'a>(rest: &mut &'a [u8]) -> Option<Message<'a>> {
    let length = usize::try_from(u32::from_ne_bytes(*rest.first_chunk()?)).ok()?;
    let message = rest.get(..length)?;
    let body = message.get(HEADER_BYTES..)?;
    let kind = u16::from_ne_bytes([message[4], message[5]]);
    let sequence = u32::from_ne_bytes([message[8], message[9], message[10], message[11]]);

    *rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some(Message { kind, sequence, body })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_message_stops_parsing() {
        for length in [0_u8, 3, 15, 21, 255] {
            let mut bytes = [0; 20];
            bytes[0] = length;
            assert_eq!(next_message(&mut bytes.as_slice()), None, "{length}");
        }

        assert_eq!(next_message(&mut [0_u8; 3].as_slice()), None);
        let mut bytes = [0; 20];
        bytes[0] = 20;
        assert_eq!(next_message(&mut bytes.as_slice()).map(|m| m.body.len()), Some(4));
    }
}

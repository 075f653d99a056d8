//! Messages to the kernel and back: framing, attributes, sockets, acknowledgements. Knows nothing of what they say.

use std::time::Duration;

use anyhow::{Context as _, bail};
pub(crate) use netlink_sys::protocols::{NETLINK_GENERIC, NETLINK_NETFILTER};
use netlink_sys::{Socket, SocketAddr};
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::TimeVal;

/// What the kernel may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// What one acknowledgement takes of a socket's room, which is far more than its own length.
const ACKNOWLEDGEMENT_BYTES: usize = 1024;
/// Room for other answers.
const ANSWER_BYTES: usize = 1 << 20;
const HEADER_BYTES: usize = 16;
const ATTRIBUTE_BYTES: usize = 4;
/// What netfilter and generic netlink alike put between a header and the attributes.
pub(crate) const FAMILY_BYTES: usize = 4;
const REQUEST: u16 = 1;
/// Flag: the message is to be acknowledged.
pub(crate) const ACKNOWLEDGE: u16 = 4;
/// Flag: all there are.
pub(crate) const DUMP: u16 = 0x300;
/// The kind of a message that acknowledges or refuses.
const ERROR: u16 = 2;
/// The kind of the last message of a list.
const DONE: u16 = 3;

/// A message with attributes.
pub(crate) fn message(
    kind: u16,
    flags: u16,
    family: [u8; FAMILY_BYTES],
    attributes: &[u8],
) -> Vec<u8> {
    let length = u32::try_from(HEADER_BYTES + FAMILY_BYTES + attributes.len()).unwrap_or(0);
    let mut message = length.to_ne_bytes().to_vec();
    message.extend_from_slice(&kind.to_ne_bytes());
    message.extend_from_slice(&(REQUEST | flags).to_ne_bytes());
    message.extend_from_slice(&[0; 8]); // sequence number and port
    message.extend_from_slice(&family);
    message.extend_from_slice(attributes);
    message
}

/// An attribute, as it is sent.
pub(crate) fn written(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(ATTRIBUTE_BYTES + value.len()).unwrap_or(0);
    let mut attribute = length.to_ne_bytes().to_vec();
    attribute.extend_from_slice(&kind.to_ne_bytes());
    attribute.extend_from_slice(value);
    attribute.resize(attribute.len().next_multiple_of(4), 0);
    attribute
}

/// The attribute of this kind: as it is with its header, and what is in it.
pub(crate) fn attribute(mut rest: &[u8], wanted: u16) -> Option<(&[u8], &[u8])> {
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

/// Sends `count` messages of a protocol and returns the socket on which they are answered.
///
/// # Errors
/// When the kernel does not take them.
pub(crate) fn ask(protocol: isize, messages: &[u8], count: usize) -> anyhow::Result<Socket> {
    let mut socket = Socket::new(protocol).context("open netlink")?;
    socket.bind_auto().context("bind netlink")?;
    ask_again(socket, messages, count)
}

/// The same on a socket whose answers have all been read.
///
/// # Errors
/// When the kernel does not take them.
pub(crate) fn ask_again(socket: Socket, messages: &[u8], count: usize) -> anyhow::Result<Socket> {
    // An answer that finds no room is lost, and with it the knowledge of what became of the whole batch.
    let room = count * ACKNOWLEDGEMENT_BYTES + ANSWER_BYTES;
    let sent = messages.len() + ANSWER_BYTES;
    setsockopt(&socket, sockopt::SndBufForce, &sent).context("make room in netlink")?;
    setsockopt(&socket, sockopt::RcvBufForce, &room).context("make room in netlink")?;
    let timeout = TimeVal::new(i64::try_from(ANSWER_TIMEOUT.as_secs())?, 0);
    setsockopt(&socket, sockopt::ReceiveTimeout, &timeout).context("limit the wait for netlink")?;
    socket.send_to(messages, &SocketAddr::new(0, 0), 0).context("send to netlink")?;
    Ok(socket)
}

/// Reads a list to its end, by what `read` makes of the attributes of each item.
///
/// # Errors
/// When the kernel refuses or does not answer.
pub(crate) fn list<T>(
    socket: &Socket,
    mut read: impl FnMut(&[u8]) -> Option<T>,
) -> anyhow::Result<Vec<T>> {
    let mut found = Vec::new();
    loop {
        let (answer, _) = socket.recv_from_full().context("no answer from netlink")?;
        let mut rest = answer.as_slice();
        while let Some(message) = next(&mut rest) {
            match message.kind {
                DONE => return Ok(found),
                // Of a question for one thing this is the end.
                ERROR => return message.accepted().map(|()| found),
                _ => found.extend(message.body.get(FAMILY_BYTES..).and_then(&mut read)),
            }
        }
    }
}

/// Waits until so many messages are acknowledged.
///
/// # Errors
/// When one is refused, with the errno and the number it has in its batch.
pub(crate) fn acknowledged(socket: &Socket, mut left: usize) -> anyhow::Result<()> {
    while left > 0 {
        let (answer, _) = socket.recv_from_full().context("no answer from netlink")?;
        let mut rest = answer.as_slice();
        while let Some(message) = next(&mut rest) {
            if message.kind == ERROR {
                message.accepted()?;
                left = left.saturating_sub(1);
            }
        }
    }
    Ok(())
}

/// A message of an answer.
#[derive(Debug, PartialEq, Eq)]
struct Message<'a> {
    /// What it is.
    kind: u16,
    sequence: u32,
    /// What follows the header.
    body: &'a [u8],
}

impl Message<'_> {
    /// Whether a message of kind [`ERROR`] says that all went well.
    fn accepted(&self) -> anyhow::Result<()> {
        let code = self.body.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
        if code != 0 {
            let error = std::io::Error::from_raw_os_error(-code);
            bail!("the kernel refused message {}: {error}", self.sequence);
        }
        Ok(())
    }
}

/// Takes a message off the front.
fn next<'a>(rest: &mut &'a [u8]) -> Option<Message<'a>> {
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
    fn damaged_messages_end_the_answer() {
        for length in [0_u8, 3, 15, 21, 255] {
            let mut bytes = [0; 20];
            bytes[0] = length;
            assert_eq!(next(&mut bytes.as_slice()), None, "{length}");
        }
        assert_eq!(next(&mut [0_u8; 3].as_slice()), None);
        let mut bytes = [0; 20];
        bytes[0] = 20;
        assert_eq!(next(&mut bytes.as_slice()).map(|m| m.body.len()), Some(4));
    }
}

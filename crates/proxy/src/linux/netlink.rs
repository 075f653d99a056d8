//! Blocking netlink requests, dumps and acknowledgements. The `netlink-packet-*` crates encode and
//! decode the messages.

use std::time::Duration;

use netlink_packet_core::{
    DefaultNla, Emitable as _, ErrorBuffer, NLA_HEADER_SIZE, NLM_F_ACK, NLM_F_REQUEST,
    NLMSG_ALIGNTO, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer, NetlinkDeserializable, NetlinkHeader,
    NetlinkMessage, NetlinkPayload, NetlinkSerializable, NlasIterator, Parseable as _,
};
use netlink_packet_generic::GenlMessage;
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_netfilter::{NetfilterHeader, NetfilterProtoFamily};
pub(crate) use netlink_sys::protocols::{NETLINK_GENERIC, NETLINK_NETFILTER};
use netlink_sys::{Socket, SocketAddr};
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::TimeVal;

use crate::error::{Error, Result, ResultExt as _};
use crate::model::Address;

/// Receive timeout for kernel responses.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Socket buffer space that one acknowledgement occupies, which far exceeds its length.
const ACKNOWLEDGEMENT_BYTES: usize = 1024;

/// Socket buffer space for other responses.
const RESPONSE_BUFFER_BYTES: usize = 1 << 20;

/// The upper half of the port ID of the sockets that change nftables. Notifications carry the port
/// ID, so the proxy can ignore its own changes. The kernel assigns only PIDs and negative numbers.
pub(crate) const OWN_PORT_PREFIX: u16 = 0x1C1C;

/// Serializes a request. `flags` are `NLM_F_*` flags in addition to `NLM_F_REQUEST`.
pub(crate) fn encode_request<M: NetlinkSerializable>(message: M, flags: u16) -> Vec<u8> {
    let mut request =
        NetlinkMessage::new(NetlinkHeader::default(), NetlinkPayload::InnerMessage(message));
    request.header.flags = NLM_F_REQUEST | flags;
    request.finalize();

    let mut bytes = vec![0; request.buffer_len()];
    request.serialize(&mut bytes);
    bytes
}

/// Returns the header of a netfilter message about addresses of family `A`.
pub(crate) fn netfilter_header<A: Address>() -> NetfilterHeader {
    let family = if A::ANY.into().is_ipv4() {
        NetfilterProtoFamily::IPv4
    } else {
        NetfilterProtoFamily::IPv6
    };
    NetfilterHeader::new(family, 0, 0)
}

/// Encodes an attribute that no netlink crate has a type for, with padding.
pub(crate) fn encode_attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let attribute = DefaultNla::new(kind, value.to_vec());
    let mut bytes = vec![0; attribute.buffer_len()];
    attribute.emit(&mut bytes);
    bytes
}

/// Returns the values of all attributes of type `kind`.
pub(crate) fn find_attributes(attributes: &[u8], kind: u16) -> impl Iterator<Item = &[u8]> {
    let attributes = NlasIterator::new(attributes).map_while(Result::ok);
    attributes.filter(move |attribute| attribute.kind() == kind).filter_map(|attribute| {
        let length = usize::from(attribute.length());
        attribute.into_inner().get(NLA_HEADER_SIZE..length)
    })
}

/// Returns the value of the first attribute of type `kind`.
pub(crate) fn find_attribute(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    find_attributes(attributes, kind).next()
}

/// Opens a socket whose port ID has the prefix `OWN_PORT_PREFIX`.
///
/// # Errors
/// Fails if the socket cannot be opened or all port IDs are in use.
pub(crate) fn open_with_own_port(protocol: isize) -> Result<Socket> {
    let mut socket = Socket::new(protocol).context("cannot open netlink")?;
    for number in 0..=u16::MAX {
        let port = u32::from(OWN_PORT_PREFIX) << 16 | u32::from(number);
        match socket.bind(&SocketAddr::new(port, 0)) {
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {}
            result => return result.map(|()| socket).context("cannot bind netlink"),
        }
    }

    Err(Error::NoNetlinkPort)
}

/// Sends `count` messages on a new socket and returns it for reading the responses.
///
/// # Errors
/// Fails if the socket cannot be opened or the send fails.
pub(crate) fn send_request(protocol: isize, messages: &[u8], count: usize) -> Result<Socket> {
    let mut socket = Socket::new(protocol).context("cannot open netlink")?;
    socket.bind_auto().context("cannot bind netlink")?;
    send_on(socket, messages, count)
}

/// Sends messages on an existing socket that has no unread responses.
///
/// # Errors
/// Fails if the send fails.
pub(crate) fn send_on(socket: Socket, messages: &[u8], count: usize) -> Result<Socket> {
    // A response that overflows the buffer is dropped, which would hide the batch's outcome.
    let receive_bytes = count * ACKNOWLEDGEMENT_BYTES + RESPONSE_BUFFER_BYTES;
    let send_bytes = messages.len() + RESPONSE_BUFFER_BYTES;
    setsockopt(&socket, sockopt::SndBufForce, &send_bytes)
        .context("cannot set the netlink send buffer size")?;
    setsockopt(&socket, sockopt::RcvBufForce, &receive_bytes)
        .context("cannot set the netlink receive buffer size")?;

    let timeout = TimeVal::new(i64::try_from(RESPONSE_TIMEOUT.as_secs())?, 0);
    setsockopt(&socket, sockopt::ReceiveTimeout, &timeout)
        .context("cannot set the netlink receive timeout")?;
    socket.send_to(messages, &SocketAddr::new(0, 0), 0).context("cannot send to netlink")?;

    Ok(socket)
}

/// Sends one request and collects what `select` returns for each response message.
///
/// `flags` must be `NLM_F_DUMP` or `NLM_F_ACK`, so that the response has an end. Messages that
/// cannot be decoded as `R` are skipped.
///
/// # Errors
/// Fails on a kernel error or timeout.
pub(crate) fn query<R: NetlinkDeserializable, T>(
    protocol: isize,
    request: impl NetlinkSerializable,
    flags: u16,
    mut select: impl FnMut(R) -> Option<T>,
) -> Result<Vec<T>> {
    let socket = send_request(protocol, &encode_request(request, flags), 1)?;
    let mut selected = Vec::new();

    loop {
        let (datagram, _) = socket.recv_from_full().context("cannot receive from netlink")?;
        for message in split_messages(&datagram) {
            match message.message_type() {
                NLMSG_DONE => return Ok(selected),
                NLMSG_ERROR => return check_ack(&message).map(|()| selected),
                _ => selected.extend(decode(&message).and_then(&mut select)),
            }
        }
    }
}

/// Returns the ID of a generic netlink family. This makes the kernel load the family's module.
///
/// # Errors
/// Fails if the kernel has no such family.
pub fn resolve_generic_family(name: &str) -> Result<u16> {
    let nlas = vec![GenlCtrlAttrs::FamilyName(name.to_owned())];
    let request = GenlMessage::from_payload(GenlCtrl { cmd: GenlCtrlCmd::GetFamily, nlas });

    let mut ids = query(NETLINK_GENERIC, request, NLM_F_ACK, |response: GenlMessage<GenlCtrl>| {
        response.payload.nlas.into_iter().find_map(|attribute| match attribute {
            GenlCtrlAttrs::FamilyId(id) => Some(id),
            _ => None,
        })
    })?;
    ids.pop().ok_or(Error::NoFamilyId)
}

/// Waits for `remaining` acknowledgements.
///
/// # Errors
/// Fails with the errno and sequence number of the first rejected message.
pub(crate) fn wait_for_acks(socket: &Socket, mut remaining: usize) -> Result<()> {
    while remaining > 0 {
        let (datagram, _) = socket.recv_from_full().context("cannot receive from netlink")?;
        for message in split_messages(&datagram) {
            if message.message_type() == NLMSG_ERROR {
                check_ack(&message)?;
                remaining = remaining.saturating_sub(1);
            }
        }
    }

    Ok(())
}

/// Converts an `NLMSG_ERROR` message into a result. Its code is 0 for an acknowledgement.
fn check_ack(message: &NetlinkBuffer<&[u8]>) -> Result<()> {
    let ack =
        ErrorBuffer::new_checked(message.payload()).context("cannot decode a netlink error")?;
    if let Some(code) = ack.code() {
        let cause = std::io::Error::from_raw_os_error(-code.get());
        return Err(Error::Rejected { sequence: message.sequence_number(), cause });
    }

    Ok(())
}

fn decode<R: NetlinkDeserializable>(message: &NetlinkBuffer<&[u8]>) -> Option<R> {
    let header = NetlinkHeader::parse(message).ok()?;
    R::deserialize(&header, message.payload())
        .inspect_err(|error| tracing::debug!(%error, "failed to decode netlink message"))
        .ok()
}

/// Returns the messages in a datagram, up to the first malformed one.
pub(crate) fn split_messages(mut datagram: &[u8]) -> impl Iterator<Item = NetlinkBuffer<&[u8]>> {
    std::iter::from_fn(move || {
        let message = NetlinkBuffer::new_checked(datagram).ok()?;
        let length = usize::try_from(message.length()).ok()?;
        datagram =
            datagram.get(length.next_multiple_of(NLMSG_ALIGNTO.into())..).unwrap_or_default();
        Some(message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_message_stops_parsing() {
        let payload_lengths = |length: u32| -> Vec<usize> {
            let datagram = [length.to_ne_bytes().as_slice(), &[0; 16]].concat();
            split_messages(&datagram).map(|message| message.payload().len()).collect()
        };

        for length in [0, 3, 15, 21, 255] {
            assert!(payload_lengths(length).is_empty(), "{length}");
        }
        assert_eq!(payload_lengths(20), [4]);
        assert_eq!(split_messages(&[0; 3]).count(), 0);
    }
}

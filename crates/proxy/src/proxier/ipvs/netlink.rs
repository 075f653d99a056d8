//! The IPVS generic netlink protocol. Constants come from `linux/ip_vs.h`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use netlink_packet_core::{DecodeError, Emitable, NLM_F_ACK, NLM_F_DUMP, ParseableParametrized};
use netlink_packet_generic::{GenlFamily, GenlHeader, GenlMessage};

use super::{IpvsOp, IpvsTable, VirtualServer, VirtualServerConfig};
use crate::linux::netlink::{self, NETLINK_GENERIC, encode_attribute, find_attribute};
use crate::model::ServiceEndpoint;
use crate::proxier::nftables::IpFamily;

const VERSION: u8 = 1;

// Commands.
const NEW_SERVICE: u8 = 1;
const SET_SERVICE: u8 = 2;
const DEL_SERVICE: u8 = 3;
const GET_SERVICE: u8 = 4;
const NEW_DEST: u8 = 5;
const SET_DEST: u8 = 6;
const DEL_DEST: u8 = 7;
const GET_DEST: u8 = 8;

// Top-level attributes.
const SERVICE: u16 = 1;
const DEST: u16 = 2;

// Attributes of a service.
const FAMILY: u16 = 1;
const PROTOCOL: u16 = 2;
const ADDRESS: u16 = 3;
const PORT: u16 = 4;
const SCHEDULER: u16 = 6;
const FLAGS: u16 = 7;
const TIMEOUT: u16 = 8;
const NETMASK: u16 = 9;
const PERSISTENT: u32 = 1;

// Attributes of a destination.
const DEST_ADDRESS: u16 = 1;
const DEST_PORT: u16 = 2;
const FORWARDING: u16 = 3;
const WEIGHT: u16 = 4;
const UPPER_THRESHOLD: u16 = 5;
const LOWER_THRESHOLD: u16 = 6;
const ACTIVE: u16 = 7;
const INACTIVE: u16 = 8;

/// The NAT forwarding method, `IP_VS_CONN_F_MASQ`.
const MASQUERADE: u32 = 0;

/// The payload of an IPVS message.
#[derive(Debug)]
struct IpvsMessage {
    command: u8,
    /// The encoded attributes.
    attributes: Vec<u8>,
}

impl IpvsMessage {
    /// Adds the generic netlink header.
    fn into_generic(self, family_id: u16) -> GenlMessage<Self> {
        let mut message = GenlMessage::from_payload(self);
        message.set_resolved_family_id(family_id);
        message
    }
}

impl GenlFamily for IpvsMessage {
    fn family_name() -> &'static str {
        "IPVS"
    }

    fn command(&self) -> u8 {
        self.command
    }

    fn version(&self) -> u8 {
        VERSION
    }
}

impl Emitable for IpvsMessage {
    fn buffer_len(&self) -> usize {
        self.attributes.len()
    }

    fn emit(&self, buffer: &mut [u8]) {
        buffer[..self.attributes.len()].copy_from_slice(&self.attributes);
    }
}

impl ParseableParametrized<[u8], GenlHeader> for IpvsMessage {
    fn parse_with_param(buffer: &[u8], header: GenlHeader) -> Result<Self, DecodeError> {
        Ok(Self { command: header.cmd, attributes: buffer.to_vec() })
    }
}

/// A real server as the kernel reports it.
#[derive(Debug, PartialEq, Eq)]
struct RealServer<A> {
    endpoint: ServiceEndpoint<A>,
    weight: u32,
    /// The active and inactive connections.
    connections: u32,
}

/// Resolves the generic netlink family ID of IPVS, which makes the kernel load the module.
pub(super) fn family_id() -> anyhow::Result<u16> {
    let id = netlink::resolve_generic_family(IpvsMessage::family_name()).ok();
    id.context("this kernel has no IPVS: load the module ip_vs, or set `mode` to \"nftables\"")
}

/// Sends a dump request and collects what `parse` returns for each item's attributes.
fn dump<T>(
    family_id: u16,
    request: IpvsMessage,
    parse: impl Fn(&[u8]) -> Option<T>,
) -> anyhow::Result<Vec<T>> {
    let parse = |item: GenlMessage<IpvsMessage>| parse(&item.payload.attributes);
    netlink::query(NETLINK_GENERIC, request.into_generic(family_id), NLM_F_DUMP, parse)
}

/// Lists the virtual servers of one IP family with their real servers.
pub(super) fn list_table<A: IpFamily>() -> anyhow::Result<IpvsTable<A>> {
    let request = IpvsMessage { command: GET_SERVICE, attributes: Vec::new() };
    let mut table: IpvsTable<A> = dump(family_id()?, request, parse_virtual_server)
        .context("cannot list virtual servers")?
        .into_iter()
        .collect();

    for (server, service) in &mut table {
        service.real_servers = list_real_servers(server)?
            .into_iter()
            .map(|real| (real.endpoint, real.weight))
            .collect();
    }

    Ok(table)
}

/// Returns the real servers of `servers` that have connections.
pub(super) fn active_real_servers<'a, A: IpFamily>(
    servers: impl Iterator<Item = &'a VirtualServer<A>>,
) -> anyhow::Result<BTreeSet<(VirtualServer<A>, ServiceEndpoint<A>)>> {
    let mut found = BTreeSet::new();
    for server in servers {
        let busy = list_real_servers(server)?.into_iter().filter(|real| real.connections > 0);
        found.extend(busy.map(|real| (*server, real.endpoint)));
    }

    Ok(found)
}

/// Lists a virtual server's real servers with their weights and connection counts.
fn list_real_servers<A: IpFamily>(server: &VirtualServer<A>) -> anyhow::Result<Vec<RealServer<A>>> {
    let attributes = encode_attribute(SERVICE, &encode_server_key(server));
    dump(family_id()?, IpvsMessage { command: GET_DEST, attributes }, parse_real_server)
        .context("cannot list the real servers of a virtual server")
}

/// Sends the operations as one batch of netlink messages.
pub(super) fn apply<A: IpFamily>(ops: &[IpvsOp<A>]) -> anyhow::Result<()> {
    if ops.is_empty() {
        return Ok(());
    }

    let family = family_id()?;
    let message = |op| netlink::encode_request(encode_op(op).into_generic(family), NLM_F_ACK);

    let messages: Vec<u8> = ops.iter().flat_map(message).collect();
    let socket = netlink::send_request(NETLINK_GENERIC, &messages, ops.len())?;
    netlink::wait_for_acks(&socket, ops.len()).context("cannot change virtual servers")
}

fn encode_op<A: IpFamily>(op: &IpvsOp<A>) -> IpvsMessage {
    let number = |kind: u16, value: u32| encode_attribute(kind, &value.to_ne_bytes());
    let encode_service = |server: &VirtualServer<A>, service: &VirtualServerConfig<A>| {
        let persistent = if service.persistence_s > 0 { PERSISTENT } else { 0 };

        // The flags, followed by the mask of flags to change.
        let flags = [persistent.to_ne_bytes(), PERSISTENT.to_ne_bytes()].concat();
        let scheduler = [service.scheduler.as_bytes(), &[0]].concat();
        let rest = [
            encode_attribute(SCHEDULER, &scheduler),
            encode_attribute(FLAGS, &flags),
            number(TIMEOUT, service.persistence_s),
            // Affinity is per client IP. This is a netmask for IPv4 and a prefix length for IPv6.
            number(NETMASK, if A::ANY.into().is_ipv4() { u32::MAX } else { 128 }),
        ];
        encode_attribute(SERVICE, &[encode_server_key(server), rest.concat()].concat())
    };

    let target = |server: &VirtualServer<A>, pod: &ServiceEndpoint<A>, weight: Option<u32>| {
        let mut parts = vec![
            encode_attribute(DEST_ADDRESS, &pod.address.bytes()),
            encode_attribute(DEST_PORT, &pod.port.to_be_bytes()),
        ];

        if let Some(weight) = weight {
            let rest = [(FORWARDING, MASQUERADE), (WEIGHT, weight)];
            let limits = [(UPPER_THRESHOLD, 0), (LOWER_THRESHOLD, 0)];
            parts.extend(rest.into_iter().chain(limits).map(|(kind, value)| number(kind, value)));
        }

        [
            encode_attribute(SERVICE, &encode_server_key(server)),
            encode_attribute(DEST, &parts.concat()),
        ]
        .concat()
    };

    let (command, attributes) = match op {
        IpvsOp::AddService(server, service) => (NEW_SERVICE, encode_service(server, service)),
        IpvsOp::UpdateService(server, service) => (SET_SERVICE, encode_service(server, service)),
        IpvsOp::RemoveService(server) => {
            (DEL_SERVICE, encode_attribute(SERVICE, &encode_server_key(server)))
        }
        IpvsOp::AddRealServer(server, pod, weight) => {
            (NEW_DEST, target(server, pod, Some(*weight)))
        }
        IpvsOp::UpdateRealServer(server, pod, weight) => {
            (SET_DEST, target(server, pod, Some(*weight)))
        }
        IpvsOp::RemoveRealServer(server, pod) => (DEL_DEST, target(server, pod, None)),
    };

    IpvsMessage { command, attributes }
}

/// Encodes the attributes that identify a virtual server.
fn encode_server_key<A: IpFamily>(server: &VirtualServer<A>) -> Vec<u8> {
    [
        encode_attribute(FAMILY, &(A::PROTOCOL as u16).to_ne_bytes()),
        encode_attribute(PROTOCOL, &u16::from(server.protocol).to_ne_bytes()),
        encode_attribute(ADDRESS, &server.address.bytes()),
        encode_attribute(PORT, &server.port.to_be_bytes()),
    ]
    .concat()
}

fn read_bytes<const N: usize>(attributes: &[u8], kind: u16) -> Option<[u8; N]> {
    find_attribute(attributes, kind)?.first_chunk().copied()
}

/// The kernel pads addresses of both families to 16 bytes.
fn read_address<A: IpFamily>(attributes: &[u8], kind: u16) -> Option<A> {
    A::from_bytes(find_attribute(attributes, kind)?.get(..size_of::<A>())?)
}

/// Parses a virtual server. Returns `None` for another IP family or a firewall-mark service.
fn parse_virtual_server<A: IpFamily>(
    message: &[u8],
) -> Option<(VirtualServer<A>, VirtualServerConfig<A>)> {
    let attributes = find_attribute(message, SERVICE)?;
    if u16::from_ne_bytes(read_bytes(attributes, FAMILY)?) != A::PROTOCOL as u16 {
        return None;
    }

    let server = VirtualServer {
        address: read_address(attributes, ADDRESS)?,
        protocol: u8::try_from(u16::from_ne_bytes(read_bytes(attributes, PROTOCOL)?)).ok()?,
        port: u16::from_be_bytes(read_bytes(attributes, PORT)?),
    };

    let scheduler = find_attribute(attributes, SCHEDULER)?;
    let scheduler = String::from_utf8_lossy(scheduler).trim_end_matches('\0').to_owned();
    let persistent = u32::from_ne_bytes(read_bytes(attributes, FLAGS)?) & PERSISTENT > 0;
    let timeout_s = u32::from_ne_bytes(read_bytes(attributes, TIMEOUT)?);
    let persistence_s = if persistent { timeout_s } else { 0 };

    Some((server, VirtualServerConfig { scheduler, persistence_s, real_servers: BTreeMap::new() }))
}

/// Parses a real server with its weight and connection count.
fn parse_real_server<A: IpFamily>(message: &[u8]) -> Option<RealServer<A>> {
    let attributes = find_attribute(message, DEST)?;
    let number = |kind: u16| Some(u32::from_ne_bytes(read_bytes(attributes, kind)?));
    let address = read_address(attributes, DEST_ADDRESS)?;
    let port = u16::from_be_bytes(read_bytes(attributes, DEST_PORT)?);
    let connections = number(ACTIVE)?.saturating_add(number(INACTIVE)?);

    Some(RealServer {
        endpoint: ServiceEndpoint { address, port },
        weight: number(WEIGHT)?,
        connections,
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn request_has_the_layout_of_linux_ip_vs_h() {
        let server = VirtualServer { address: Ipv4Addr::new(10, 96, 0, 9), protocol: 17, port: 53 };
        let message = encode_op(&IpvsOp::RemoveService(server)).into_generic(0x21);

        let expected: [&[u8]; 7] = [
            &[56, 0, 0, 0, 0x21, 0, 5, 0, 0, 0, 0, 0, 0, 0, 0, 0], // nlmsghdr
            &[3, 1, 0, 0],                                         // genlmsghdr
            &[36, 0, 1, 0],                                        // IPVS_CMD_ATTR_SERVICE
            &[6, 0, 1, 0, 2, 0, 0, 0],                             // AF_INET
            &[6, 0, 2, 0, 17, 0, 0, 0],                            // UDP
            &[8, 0, 3, 0, 10, 96, 0, 9],                           // address
            &[6, 0, 4, 0, 0, 53, 0, 0],                            // port
        ];
        assert_eq!(netlink::encode_request(message, NLM_F_ACK), expected.concat());
    }

    #[test]
    fn virtual_server_round_trips() {
        let server = VirtualServer { address: Ipv4Addr::new(10, 96, 0, 9), protocol: 17, port: 53 };
        for persistence_s in [0, 60] {
            let scheduler = "wlc".to_owned();
            let pods = BTreeMap::new();
            let config = VirtualServerConfig { scheduler, persistence_s, real_servers: pods };
            let message = encode_op(&IpvsOp::AddService(server, config.clone()));
            assert_eq!(parse_virtual_server(&message.attributes), Some((server, config)));
        }

        assert_eq!(parse_virtual_server::<Ipv4Addr>(&[]), None);
        assert_eq!(parse_real_server::<Ipv4Addr>(&[9, 0, 2, 0, 0]), None);
    }
}

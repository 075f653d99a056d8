//! The IPVS generic netlink protocol. Constants come from `linux/ip_vs.h`.

use std::collections::{BTreeMap, BTreeSet};

use collect_btree::CollectBTree as _;
use netlink_packet_core::{DecodeError, Emitable, NLM_F_ACK, NLM_F_DUMP, ParseableParametrized};
use netlink_packet_generic::{GenlFamily, GenlHeader, GenlMessage};

use super::{IpvsOp, IpvsTable, VirtualServer, VirtualServerConfig};
use crate::error::{Error, Result, ResultExt as _};
use crate::linux::netlink::{self, NETLINK_GENERIC, encode_attribute, find_attribute};
use crate::model::ServiceEndpoint;
use crate::proxier::nftables::IpFamily;

const IPVS_GENL_VERSION: u8 = 1;

// Commands.
const IPVS_CMD_NEW_SERVICE: u8 = 1;
const IPVS_CMD_SET_SERVICE: u8 = 2;
const IPVS_CMD_DEL_SERVICE: u8 = 3;
const IPVS_CMD_GET_SERVICE: u8 = 4;
const IPVS_CMD_NEW_DEST: u8 = 5;
const IPVS_CMD_SET_DEST: u8 = 6;
const IPVS_CMD_DEL_DEST: u8 = 7;
const IPVS_CMD_GET_DEST: u8 = 8;

// Top-level attributes.
const IPVS_CMD_ATTR_SERVICE: u16 = 1;
const IPVS_CMD_ATTR_DEST: u16 = 2;

// Attributes of a service.
const IPVS_SVC_ATTR_AF: u16 = 1;
const IPVS_SVC_ATTR_PROTOCOL: u16 = 2;
const IPVS_SVC_ATTR_ADDR: u16 = 3;
const IPVS_SVC_ATTR_PORT: u16 = 4;
const IPVS_SVC_ATTR_SCHED_NAME: u16 = 6;
const IPVS_SVC_ATTR_FLAGS: u16 = 7;
const IPVS_SVC_ATTR_TIMEOUT: u16 = 8;
const IPVS_SVC_ATTR_NETMASK: u16 = 9;
const IP_VS_SVC_F_PERSISTENT: u32 = 1;

// Attributes of a destination.
const IPVS_DEST_ATTR_ADDR: u16 = 1;
const IPVS_DEST_ATTR_PORT: u16 = 2;
const IPVS_DEST_ATTR_FWD_METHOD: u16 = 3;
const IPVS_DEST_ATTR_WEIGHT: u16 = 4;
const IPVS_DEST_ATTR_U_THRESH: u16 = 5;
const IPVS_DEST_ATTR_L_THRESH: u16 = 6;
const IPVS_DEST_ATTR_ACTIVE_CONNS: u16 = 7;
const IPVS_DEST_ATTR_INACT_CONNS: u16 = 8;

/// The NAT forwarding method.
const IP_VS_CONN_F_MASQ: u32 = 0;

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
        IPVS_GENL_VERSION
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
pub(super) fn family_id() -> Result<u16> {
    netlink::resolve_generic_family(IpvsMessage::family_name()).map_err(|_| Error::NoIpvs)
}

/// Sends a dump request and collects what `parse` returns for each item's attributes.
fn dump<T>(
    family_id: u16,
    request: IpvsMessage,
    parse: impl Fn(&[u8]) -> Option<T>,
) -> Result<Vec<T>> {
    let parse = |item: GenlMessage<IpvsMessage>| parse(&item.payload.attributes);
    netlink::query(NETLINK_GENERIC, request.into_generic(family_id), NLM_F_DUMP, parse)
}

/// Lists the virtual servers of one IP family with their real servers.
pub(super) fn list_table<A: IpFamily>() -> Result<IpvsTable<A>> {
    let request = IpvsMessage { command: IPVS_CMD_GET_SERVICE, attributes: Vec::new() };
    let mut table: IpvsTable<A> = dump(family_id()?, request, parse_virtual_server)
        .context("cannot list virtual servers")?
        .into_iter()
        .collect_map();

    for (server, service) in &mut table {
        service.real_servers = list_real_servers(server)?
            .into_iter()
            .map(|real| (real.endpoint, real.weight))
            .collect_map();
    }

    Ok(table)
}

/// Returns the real servers of `servers` that have connections.
pub(super) fn active_real_servers<'a, A: IpFamily>(
    servers: impl Iterator<Item = &'a VirtualServer<A>>,
) -> Result<BTreeSet<(VirtualServer<A>, ServiceEndpoint<A>)>> {
    let mut active = BTreeSet::new();
    for server in servers {
        let busy = list_real_servers(server)?.into_iter().filter(|real| real.connections > 0);
        active.extend(busy.map(|real| (*server, real.endpoint)));
    }

    Ok(active)
}

/// Lists a virtual server's real servers with their weights and connection counts.
fn list_real_servers<A: IpFamily>(server: &VirtualServer<A>) -> Result<Vec<RealServer<A>>> {
    let attributes = encode_attribute(IPVS_CMD_ATTR_SERVICE, &encode_server_key(server));
    dump(family_id()?, IpvsMessage { command: IPVS_CMD_GET_DEST, attributes }, parse_real_server)
        .context("cannot list the real servers of a virtual server")
}

/// Sends the operations as one batch of netlink messages.
pub(super) fn apply<A: IpFamily>(ops: &[IpvsOp<A>]) -> Result<()> {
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
        let persistent = if service.persistence_s > 0 { IP_VS_SVC_F_PERSISTENT } else { 0 };

        // The flags, followed by the mask of flags to change.
        let flags = [persistent.to_ne_bytes(), IP_VS_SVC_F_PERSISTENT.to_ne_bytes()].concat();
        let scheduler = [service.scheduler.as_bytes(), &[0]].concat();
        let settings = [
            encode_attribute(IPVS_SVC_ATTR_SCHED_NAME, &scheduler),
            encode_attribute(IPVS_SVC_ATTR_FLAGS, &flags),
            number(IPVS_SVC_ATTR_TIMEOUT, service.persistence_s),
            // Affinity is per client IP. This is a netmask for IPv4 and a prefix length for IPv6.
            number(IPVS_SVC_ATTR_NETMASK, if A::ANY.into().is_ipv4() { u32::MAX } else { 128 }),
        ];
        encode_attribute(
            IPVS_CMD_ATTR_SERVICE,
            &[encode_server_key(server), settings.concat()].concat(),
        )
    };

    let encode_dest = |server: &VirtualServer<A>, pod: &ServiceEndpoint<A>, weight: Option<u32>| {
        let mut parts = vec![
            encode_attribute(IPVS_DEST_ATTR_ADDR, &pod.address.bytes()),
            encode_attribute(IPVS_DEST_ATTR_PORT, &pod.port.to_be_bytes()),
        ];

        if let Some(weight) = weight {
            let settings =
                [(IPVS_DEST_ATTR_FWD_METHOD, IP_VS_CONN_F_MASQ), (IPVS_DEST_ATTR_WEIGHT, weight)];
            let limits = [(IPVS_DEST_ATTR_U_THRESH, 0), (IPVS_DEST_ATTR_L_THRESH, 0)];
            parts.extend(
                settings.into_iter().chain(limits).map(|(kind, value)| number(kind, value)),
            );
        }

        [
            encode_attribute(IPVS_CMD_ATTR_SERVICE, &encode_server_key(server)),
            encode_attribute(IPVS_CMD_ATTR_DEST, &parts.concat()),
        ]
        .concat()
    };

    let (command, attributes) = match op {
        IpvsOp::AddService(server, service) => {
            (IPVS_CMD_NEW_SERVICE, encode_service(server, service))
        }
        IpvsOp::UpdateService(server, service) => {
            (IPVS_CMD_SET_SERVICE, encode_service(server, service))
        }
        IpvsOp::RemoveService(server) => (
            IPVS_CMD_DEL_SERVICE,
            encode_attribute(IPVS_CMD_ATTR_SERVICE, &encode_server_key(server)),
        ),
        IpvsOp::AddRealServer(server, pod, weight) => {
            (IPVS_CMD_NEW_DEST, encode_dest(server, pod, Some(*weight)))
        }
        IpvsOp::UpdateRealServer(server, pod, weight) => {
            (IPVS_CMD_SET_DEST, encode_dest(server, pod, Some(*weight)))
        }
        IpvsOp::RemoveRealServer(server, pod) => {
            (IPVS_CMD_DEL_DEST, encode_dest(server, pod, None))
        }
    };

    IpvsMessage { command, attributes }
}

/// Encodes the attributes that identify a virtual server.
fn encode_server_key<A: IpFamily>(server: &VirtualServer<A>) -> Vec<u8> {
    [
        encode_attribute(IPVS_SVC_ATTR_AF, &(A::PROTOCOL as u16).to_ne_bytes()),
        encode_attribute(IPVS_SVC_ATTR_PROTOCOL, &u16::from(server.protocol).to_ne_bytes()),
        encode_attribute(IPVS_SVC_ATTR_ADDR, &server.address.bytes()),
        encode_attribute(IPVS_SVC_ATTR_PORT, &server.port.to_be_bytes()),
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
    let attributes = find_attribute(message, IPVS_CMD_ATTR_SERVICE)?;
    if u16::from_ne_bytes(read_bytes(attributes, IPVS_SVC_ATTR_AF)?) != A::PROTOCOL as u16 {
        return None;
    }

    let server = VirtualServer {
        address: read_address(attributes, IPVS_SVC_ATTR_ADDR)?,
        protocol: u8::try_from(u16::from_ne_bytes(read_bytes(attributes, IPVS_SVC_ATTR_PROTOCOL)?))
            .ok()?,
        port: u16::from_be_bytes(read_bytes(attributes, IPVS_SVC_ATTR_PORT)?),
    };

    let scheduler = find_attribute(attributes, IPVS_SVC_ATTR_SCHED_NAME)?;
    let scheduler = String::from_utf8_lossy(scheduler).trim_end_matches('\0').to_owned();
    let persistent = u32::from_ne_bytes(read_bytes(attributes, IPVS_SVC_ATTR_FLAGS)?)
        & IP_VS_SVC_F_PERSISTENT
        > 0;
    let timeout_s = u32::from_ne_bytes(read_bytes(attributes, IPVS_SVC_ATTR_TIMEOUT)?);
    let persistence_s = if persistent { timeout_s } else { 0 };

    Some((server, VirtualServerConfig { scheduler, persistence_s, real_servers: BTreeMap::new() }))
}

/// Parses a real server with its weight and connection count.
fn parse_real_server<A: IpFamily>(message: &[u8]) -> Option<RealServer<A>> {
    let attributes = find_attribute(message, IPVS_CMD_ATTR_DEST)?;
    let number = |kind: u16| Some(u32::from_ne_bytes(read_bytes(attributes, kind)?));
    let address = read_address(attributes, IPVS_DEST_ATTR_ADDR)?;
    let port = u16::from_be_bytes(read_bytes(attributes, IPVS_DEST_ATTR_PORT)?);
    let connections =
        number(IPVS_DEST_ATTR_ACTIVE_CONNS)?.saturating_add(number(IPVS_DEST_ATTR_INACT_CONNS)?);

    Some(RealServer {
        endpoint: ServiceEndpoint { address, port },
        weight: number(IPVS_DEST_ATTR_WEIGHT)?,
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

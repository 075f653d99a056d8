//! The IPVS generic netlink protocol. Constants come from `linux/ip_vs.h`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;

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

/// Resolves the generic netlink family ID of IPVS, which makes the kernel load the module.
pub(super) fn family_id() -> anyhow::Result<u16> {
    const CONTROL: u16 = 0x10;
    const GET_FAMILY: u8 = 3;
    const ID: u16 = 1;
    const NAME: u16 = 2;

    let name_attribute = encode_attribute(NAME, b"IPVS\0");
    let head = [GET_FAMILY, VERSION, 0, 0];
    let message = netlink::build_message(CONTROL, netlink::ACKNOWLEDGE, head, &name_attribute);

    let response =
        netlink::read_dump(&netlink::send_request(NETLINK_GENERIC, &message, 1)?, |attributes| {
            Some(u16::from_ne_bytes(find_attribute(attributes, ID)?.1.try_into().ok()?))
        });

    let id = response.ok().and_then(|mut found| found.pop());
    id.context("this kernel has no IPVS: load the module ip_vs, or set `mode` to \"nftables\"")
}

/// Lists the virtual servers of one IP family with their real servers.
pub(super) fn list_table<A: IpFamily>() -> anyhow::Result<IpvsTable<A>> {
    let message =
        netlink::build_message(family_id()?, netlink::DUMP, [GET_SERVICE, VERSION, 0, 0], &[]);
    let socket = netlink::send_request(NETLINK_GENERIC, &message, 1)?;

    let mut table: IpvsTable<A> = netlink::read_dump(&socket, parse_virtual_server)
        .context("list virtual servers")?
        .into_iter()
        .collect();

    for (server, service) in &mut table {
        service.real_servers =
            list_real_servers(server)?.into_iter().map(|(pod, weight, _)| (pod, weight)).collect();
    }

    Ok(table)
}

/// Returns the real servers of `servers` that have connections.
pub(super) fn active_real_servers<'a, A: IpFamily>(
    servers: impl Iterator<Item = &'a VirtualServer<A>>,
) -> anyhow::Result<BTreeSet<(VirtualServer<A>, ServiceEndpoint<A>)>> {
    let mut found = BTreeSet::new();
    for server in servers {
        let busy =
            list_real_servers(server)?.into_iter().filter(|(_, _, connections)| *connections > 0);
        found.extend(busy.map(|(pod, ..)| (*server, pod)));
    }

    Ok(found)
}

/// Lists a virtual server's real servers with their weights and connection counts.
fn list_real_servers<A: IpFamily>(
    server: &VirtualServer<A>,
) -> anyhow::Result<Vec<(ServiceEndpoint<A>, u32, u32)>> {
    let service_attribute = encode_attribute(SERVICE, &encode_server_key(server));
    let message = netlink::build_message(
        family_id()?,
        netlink::DUMP,
        [GET_DEST, VERSION, 0, 0],
        &service_attribute,
    );

    let socket = netlink::send_request(NETLINK_GENERIC, &message, 1)?;
    netlink::read_dump(&socket, parse_real_server)
        .context("list the real servers of a virtual server")
}

/// Sends the operations as one batch of netlink messages.
pub(super) fn apply<A: IpFamily>(ops: &[IpvsOp<A>]) -> anyhow::Result<()> {
    if ops.is_empty() {
        return Ok(());
    }

    let family = family_id()?;
    let message = |op: &IpvsOp<A>| {
        let (command, body) = encode_op(op);
        netlink::build_message(family, netlink::ACKNOWLEDGE, [command, VERSION, 0, 0], &body)
    };

    let messages: Vec<u8> = ops.iter().flat_map(message).collect();
    let socket = netlink::send_request(NETLINK_GENERIC, &messages, ops.len())?;
    netlink::wait_for_acks(&socket, ops.len()).context("change virtual servers")
}

fn encode_op<A: IpFamily>(op: &IpvsOp<A>) -> (u8, Vec<u8>) {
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

    match op {
        IpvsOp::AddServer(server, service) => (NEW_SERVICE, encode_service(server, service)),
        IpvsOp::UpdateServer(server, service) => (SET_SERVICE, encode_service(server, service)),
        IpvsOp::RemoveServer(server) => {
            (DEL_SERVICE, encode_attribute(SERVICE, &encode_server_key(server)))
        }
        IpvsOp::AddRealServer(server, pod, weight) => {
            (NEW_DEST, target(server, pod, Some(*weight)))
        }
        IpvsOp::UpdateRealServer(server, pod, weight) => {
            (SET_DEST, target(server, pod, Some(*weight)))
        }
        IpvsOp::RemoveRealServer(server, pod) => (DEL_DEST, target(server, pod, None)),
    }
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
    find_attribute(attributes, kind)?.1.first_chunk().copied()
}

/// The kernel pads addresses of both families to 16 bytes.
fn read_address<A: IpFamily>(attributes: &[u8], kind: u16) -> Option<A> {
    A::from_bytes(find_attribute(attributes, kind)?.1.get(..size_of::<A>())?)
}

/// Parses a virtual server. Returns `None` for another IP family or a firewall-mark service.
fn parse_virtual_server<A: IpFamily>(
    message: &[u8],
) -> Option<(VirtualServer<A>, VirtualServerConfig<A>)> {
    let (_, attributes) = find_attribute(message, SERVICE)?;
    if u16::from_ne_bytes(read_bytes(attributes, FAMILY)?) != A::PROTOCOL as u16 {
        return None;
    }

    let server = VirtualServer {
        address: read_address(attributes, ADDRESS)?,
        protocol: u8::try_from(u16::from_ne_bytes(read_bytes(attributes, PROTOCOL)?)).ok()?,
        port: u16::from_be_bytes(read_bytes(attributes, PORT)?),
    };

    let (_, scheduler) = find_attribute(attributes, SCHEDULER)?;
    let scheduler = String::from_utf8_lossy(scheduler).trim_end_matches('\0').to_owned();
    let persistent = u32::from_ne_bytes(read_bytes(attributes, FLAGS)?) & PERSISTENT > 0;
    let timeout_s = u32::from_ne_bytes(read_bytes(attributes, TIMEOUT)?);
    let persistence_s = if persistent { timeout_s } else { 0 };

    Some((server, VirtualServerConfig { scheduler, persistence_s, real_servers: BTreeMap::new() }))
}

/// Parses a real server with its weight and connection count.
fn parse_real_server<A: IpFamily>(message: &[u8]) -> Option<(ServiceEndpoint<A>, u32, u32)> {
    let (_, attributes) = find_attribute(message, DEST)?;
    let number = |kind: u16| Some(u32::from_ne_bytes(read_bytes(attributes, kind)?));
    let address = read_address(attributes, DEST_ADDRESS)?;
    let port = u16::from_be_bytes(read_bytes(attributes, DEST_PORT)?);
    let connections = number(ACTIVE)?.saturating_add(number(INACTIVE)?);

    Some((ServiceEndpoint { address, port }, number(WEIGHT)?, connections))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn virtual_server_round_trips() {
        let server = VirtualServer { address: Ipv4Addr::new(10, 96, 0, 9), protocol: 17, port: 53 };
        for persistence_s in [0, 60] {
            let scheduler = "wlc".to_owned();
            let pods = BTreeMap::new();
            let config = VirtualServerConfig { scheduler, persistence_s, real_servers: pods };
            let (_, message) = encode_op(&IpvsOp::AddServer(server, config.clone()));
            assert_eq!(parse_virtual_server(&message), Some((server, config)));
        }

        assert_eq!(parse_virtual_server::<Ipv4Addr>(&[]), None);
        assert_eq!(parse_real_server::<Ipv4Addr>(&[9, 0, 2, 0, 0]), None);
    }
}

//! The messages of the kernel's IPVS: the family of that name of generic netlink. Numbers are those of `linux/ip_vs.h`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;

use super::{Op, Server, Service, Table};
use crate::linux::netlink::{self, NETLINK_GENERIC, attribute, written};
use crate::model::Target;
use crate::proxier::nftables::Family;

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

// What a message is about.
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
const POD_ADDRESS: u16 = 1;
const POD_PORT: u16 = 2;
const FORWARDING: u16 = 3;
const WEIGHT: u16 = 4;
const UPPER_THRESHOLD: u16 = 5;
const LOWER_THRESHOLD: u16 = 6;
const ACTIVE: u16 = 7;
const INACTIVE: u16 = 8;
/// By replacing the destination address.
const MASQUERADE: u32 = 0;

/// The number by which messages for IPVS go; the kernel loads the module when it is asked.
pub(super) fn family() -> anyhow::Result<u16> {
    const CONTROL: u16 = 0x10;
    const GET_FAMILY: u8 = 3;
    const ID: u16 = 1;
    const NAME: u16 = 2;
    let asked = written(NAME, b"IPVS\0");
    let head = [GET_FAMILY, VERSION, 0, 0];
    let message = netlink::message(CONTROL, netlink::ACKNOWLEDGE, head, &asked);
    let answer = netlink::list(&netlink::ask(NETLINK_GENERIC, &message, 1)?, |attributes| {
        Some(u16::from_ne_bytes(attribute(attributes, ID)?.1.try_into().ok()?))
    });
    let id = answer.ok().and_then(|mut found| found.pop());
    id.context("this kernel has no IPVS: load the module ip_vs, or set `mode` to \"nftables\"")
}

/// All that the kernel serves in one family.
pub(super) fn read<A: Family>() -> anyhow::Result<Table<A>> {
    let message = netlink::message(family()?, netlink::DUMP, [GET_SERVICE, VERSION, 0, 0], &[]);
    let socket = netlink::ask(NETLINK_GENERIC, &message, 1)?;
    let mut table: Table<A> =
        netlink::list(&socket, service).context("list virtual servers")?.into_iter().collect();
    for (server, service) in &mut table {
        service.pods = pods(server)?.into_iter().map(|(pod, weight, _)| (pod, weight)).collect();
    }
    Ok(table)
}

/// The pods of these servers that have connections.
pub(super) fn busy<'a, A: Family>(
    servers: impl Iterator<Item = &'a Server<A>>,
) -> anyhow::Result<BTreeSet<(Server<A>, Target<A>)>> {
    let mut found = BTreeSet::new();
    for server in servers {
        let busy = pods(server)?.into_iter().filter(|(_, _, connections)| *connections > 0);
        found.extend(busy.map(|(pod, ..)| (*server, pod)));
    }
    Ok(found)
}

/// The pods of a server, with their weight and number of connections.
fn pods<A: Family>(server: &Server<A>) -> anyhow::Result<Vec<(Target<A>, u32, u32)>> {
    let about = written(SERVICE, &name(server));
    let message = netlink::message(family()?, netlink::DUMP, [GET_DEST, VERSION, 0, 0], &about);
    let socket = netlink::ask(NETLINK_GENERIC, &message, 1)?;
    netlink::list(&socket, pod).context("list the pods of a virtual server")
}

/// Sends the changes, each in a message of its own.
pub(super) fn apply<A: Family>(ops: &[Op<A>]) -> anyhow::Result<()> {
    if ops.is_empty() {
        return Ok(());
    }
    let family = family()?;
    let message = |op: &Op<A>| {
        let (command, body) = body(op);
        netlink::message(family, netlink::ACKNOWLEDGE, [command, VERSION, 0, 0], &body)
    };
    let messages: Vec<u8> = ops.iter().flat_map(message).collect();
    let socket = netlink::ask(NETLINK_GENERIC, &messages, ops.len())?;
    netlink::acknowledged(&socket, ops.len()).context("change virtual servers")
}

fn body<A: Family>(op: &Op<A>) -> (u8, Vec<u8>) {
    let number = |kind: u16, value: u32| written(kind, &value.to_ne_bytes());
    let whole = |server: &Server<A>, service: &Service<A>| {
        let persistent = if service.persistence_s > 0 { PERSISTENT } else { 0 };
        // The flags, and which of them are meant.
        let flags = [persistent.to_ne_bytes(), PERSISTENT.to_ne_bytes()].concat();
        let scheduler = [service.scheduler.as_bytes(), &[0]].concat();
        let rest = [
            written(SCHEDULER, &scheduler),
            written(FLAGS, &flags),
            number(TIMEOUT, service.persistence_s),
            // Each client by itself: a mask for IPv4, the length of a prefix for IPv6.
            number(NETMASK, if A::ANY.into().is_ipv4() { u32::MAX } else { 128 }),
        ];
        written(SERVICE, &[name(server), rest.concat()].concat())
    };
    let target = |server: &Server<A>, pod: &Target<A>, weight: Option<u32>| {
        let mut parts = vec![
            written(POD_ADDRESS, &pod.address.bytes()),
            written(POD_PORT, &pod.port.to_be_bytes()),
        ];
        if let Some(weight) = weight {
            let rest = [(FORWARDING, MASQUERADE), (WEIGHT, weight)];
            let limits = [(UPPER_THRESHOLD, 0), (LOWER_THRESHOLD, 0)];
            parts.extend(rest.into_iter().chain(limits).map(|(kind, value)| number(kind, value)));
        }
        [written(SERVICE, &name(server)), written(DEST, &parts.concat())].concat()
    };
    match op {
        Op::AddServer(server, service) => (NEW_SERVICE, whole(server, service)),
        Op::EditServer(server, service) => (SET_SERVICE, whole(server, service)),
        Op::RemoveServer(server) => (DEL_SERVICE, written(SERVICE, &name(server))),
        Op::AddPod(server, pod, weight) => (NEW_DEST, target(server, pod, Some(*weight))),
        Op::EditPod(server, pod, weight) => (SET_DEST, target(server, pod, Some(*weight))),
        Op::RemovePod(server, pod) => (DEL_DEST, target(server, pod, None)),
    }
}

/// The attributes by which a server is known.
fn name<A: Family>(server: &Server<A>) -> Vec<u8> {
    [
        written(FAMILY, &(A::PROTOCOL as u16).to_ne_bytes()),
        written(PROTOCOL, &u16::from(server.protocol).to_ne_bytes()),
        written(ADDRESS, &server.address.bytes()),
        written(PORT, &server.port.to_be_bytes()),
    ]
    .concat()
}

fn bytes<const N: usize>(attributes: &[u8], kind: u16) -> Option<[u8; N]> {
    attribute(attributes, kind)?.1.first_chunk().copied()
}

/// The kernel has sixteen bytes for an address of either family.
fn address<A: Family>(attributes: &[u8], kind: u16) -> Option<A> {
    A::read(attribute(attributes, kind)?.1.get(..size_of::<A>())?)
}

/// Reads a server; `None` for one of the other family, or of a mark.
fn service<A: Family>(message: &[u8]) -> Option<(Server<A>, Service<A>)> {
    let (_, all) = attribute(message, SERVICE)?;
    if u16::from_ne_bytes(bytes(all, FAMILY)?) != A::PROTOCOL as u16 {
        return None;
    }
    let server = Server {
        address: address(all, ADDRESS)?,
        protocol: u8::try_from(u16::from_ne_bytes(bytes(all, PROTOCOL)?)).ok()?,
        port: u16::from_be_bytes(bytes(all, PORT)?),
    };
    let (_, scheduler) = attribute(all, SCHEDULER)?;
    let scheduler = String::from_utf8_lossy(scheduler).trim_end_matches('\0').to_owned();
    let persistent = u32::from_ne_bytes(bytes(all, FLAGS)?) & PERSISTENT > 0;
    let timeout_s = u32::from_ne_bytes(bytes(all, TIMEOUT)?);
    let persistence_s = if persistent { timeout_s } else { 0 };
    Some((server, Service { scheduler, persistence_s, pods: BTreeMap::new() }))
}

/// Reads a destination, with its weight and number of connections.
fn pod<A: Family>(message: &[u8]) -> Option<(Target<A>, u32, u32)> {
    let (_, all) = attribute(message, DEST)?;
    let number = |kind: u16| Some(u32::from_ne_bytes(bytes(all, kind)?));
    let address = address(all, POD_ADDRESS)?;
    let port = u16::from_be_bytes(bytes(all, POD_PORT)?);
    let connections = number(ACTIVE)?.saturating_add(number(INACTIVE)?);
    Some((Target { address, port }, number(WEIGHT)?, connections))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn a_server_is_read_as_it_is_written() {
        let server = Server { address: Ipv4Addr::new(10, 96, 0, 9), protocol: 17, port: 53 };
        for persistence_s in [0, 60] {
            let (scheduler, pods) = ("wlc".to_owned(), BTreeMap::new());
            let made = Service { scheduler, persistence_s, pods };
            let (_, message) = body(&Op::AddServer(server, made.clone()));
            assert_eq!(service(&message), Some((server, made)));
        }
        assert_eq!(service::<Ipv4Addr>(&[]), None);
        assert_eq!(pod::<Ipv4Addr>(&[9, 0, 2, 0, 0]), None);
    }
}

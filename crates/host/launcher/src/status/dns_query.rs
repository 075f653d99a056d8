//! Sends one DNS query (RFC 1035) to a given server, to test cluster DNS.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Context as _, ensure};
use tokio::net::UdpSocket;

const DNS_PORT: u16 = 53;
const TYPE_A: u16 = 1;
const TYPE_AAAA: u16 = 28;
const CLASS_IN: u16 = 1;
const HEADER_BYTES: usize = 12;

/// Checks that `server` has an address for `name`, in the server's own IP family.
pub(super) async fn resolve(server: IpAddr, name: &str) -> anyhow::Result<()> {
    let (local, record_type): (IpAddr, _) = match server {
        IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED.into(), TYPE_A),
        IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED.into(), TYPE_AAAA),
    };

    // The header is an ID, no flags, one question and no records.
    let mut query = [rand::random(), 0_u16, 1, 0, 0, 0].map(u16::to_be_bytes).concat();
    for label in name.split('.').filter(|label| !label.is_empty()) {
        query.push(u8::try_from(label.len()).context("the name is invalid")?);
        query.extend(label.as_bytes());
    }
    query.push(0);
    query.extend([record_type, CLASS_IN].map(u16::to_be_bytes).concat());

    let socket = UdpSocket::bind((local, 0)).await?;
    socket.connect((server, DNS_PORT)).await?;
    socket.send(&query).await?;

    let mut header = [0; HEADER_BYTES];
    socket.recv(&mut header).await?;
    let answer_count = u16::from_be_bytes([header[6], header[7]]);
    ensure!(header[..2] == query[..2] && answer_count > 0, "the response has no address");
    Ok(())
}

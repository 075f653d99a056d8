//! The PROXY protocol, by which a load balancer names the client of a TCP connection.
//!
//! Specified by <https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>.

use std::net::IpAddr;

use anyhow::bail;
use ppp::{HeaderResult, v1, v2};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};

const V1_BYTES_MAX: u64 = 107;

/// Reads a header of either version, and nothing after it. Returns the client's address, or `None`
/// for the load balancer's own health check.
pub(crate) async fn read_header(
    stream: &mut (impl AsyncBufRead + Unpin),
) -> anyhow::Result<Option<IpAddr>> {
    let mut header = vec![0; v2::PROTOCOL_PREFIX.len()];
    stream.read_exact(&mut header).await?;

    if header == v2::PROTOCOL_PREFIX {
        header.extend(stream.read_u16().await?.to_be_bytes());
        let length = stream.read_u16().await?;
        header.extend(length.to_be_bytes());
        stream.take(length.into()).read_to_end(&mut header).await?;
    } else {
        stream.take(V1_BYTES_MAX).read_until(b'\n', &mut header).await?;
    }

    let client: Option<IpAddr> = match HeaderResult::parse(&header) {
        HeaderResult::V1(Ok(header)) => match header.addresses {
            v1::Addresses::Tcp4(addresses) => Some(addresses.source_address.into()),
            v1::Addresses::Tcp6(addresses) => Some(addresses.source_address.into()),
            v1::Addresses::Unknown => None,
        },
        HeaderResult::V2(Ok(header)) => match (header.command, header.addresses) {
            (v2::Command::Proxy, v2::Addresses::IPv4(it)) => Some(it.source_address.into()),
            (v2::Command::Proxy, v2::Addresses::IPv6(it)) => Some(it.source_address.into()),
            _ => None,
        },
        _ => bail!("a trusted proxy has sent no valid PROXY protocol header"),
    };
    Ok(client.map(|address| address.to_canonical()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn header_is_read_up_to_its_end() {
        let binary = |command: u8| {
            let addresses = [192, 0, 2, 7, 10, 0, 0, 1, 0, 9, 0, 80];
            [v2::PROTOCOL_PREFIX, &[command, 0x11, 0, 12], &addresses].concat()
        };

        for (header, client) in [
            (b"PROXY TCP4 192.0.2.7 10.0.0.1 9 80\r\n".to_vec(), Some("192.0.2.7")),
            (b"PROXY TCP6 2001:db8::7 ::1 9 80\r\n".to_vec(), Some("2001:db8::7")),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            (binary(0x21), Some("192.0.2.7")),
            (binary(0x20), None),
        ] {
            let sent = [&header[..], b"GET"].concat();
            let mut rest = &sent[..];
            assert_eq!(
                read_header(&mut rest).await.unwrap(),
                client.map(|address| address.parse().unwrap())
            );
            assert_eq!(rest, b"GET");
        }

        assert!(read_header(&mut &b"GET / HTTP/1.1\r\n\r\n"[..]).await.is_err());
    }
}

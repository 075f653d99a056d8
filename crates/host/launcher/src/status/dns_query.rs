//! Sends one DNS query (RFC 1035) to a given server, to test cluster DNS.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::{Context as _, ensure};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use tokio::net::UdpSocket;

pub(super) const DNS_PORT: u16 = 53;

/// The size limit of a response to a query without EDNS.
const MAX_RESPONSE_BYTES: usize = 512;

/// Checks that `server` has an address for `name`, in the server's own IP family.
pub(super) async fn resolve(server: SocketAddr, name: &str) -> anyhow::Result<()> {
    let (local, record_type): (IpAddr, _) = match server.ip() {
        IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED.into(), RecordType::A),
        IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED.into(), RecordType::AAAA),
    };

    let name = Name::from_ascii(name).context("the name is invalid")?;
    let mut query = Message::query();
    query.add_query(Query::query(name, record_type));

    let socket = UdpSocket::bind((local, 0)).await?;
    socket.connect(server).await?;
    socket.send(&query.to_vec()?).await?;

    let mut buffer = [0; MAX_RESPONSE_BYTES];
    let length = socket.recv(&mut buffer).await?;
    let response = Message::from_vec(&buffer[..length]).context("the response is invalid")?;
    ensure!(
        response.metadata.id == query.metadata.id && !response.answers.is_empty(),
        "the response has no address"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::MessageType;
    use hickory_proto::rr::{RData, Record};

    use super::*;

    #[tokio::test]
    async fn dns_check_passes_only_if_the_response_has_an_address() {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = server.local_addr().unwrap();

        for has_address in [true, false] {
            let respond = async {
                let mut buffer = [0; MAX_RESPONSE_BYTES];
                let (length, client) = server.recv_from(&mut buffer).await.unwrap();
                let mut message = Message::from_vec(&buffer[..length]).unwrap();
                let name = Name::from_ascii("web.example.").unwrap();
                assert_eq!(message.queries, [Query::query(name.clone(), RecordType::A)]);

                message.metadata.message_type = MessageType::Response;
                if has_address {
                    let data = RData::A(Ipv4Addr::LOCALHOST.into());
                    message.add_answer(Record::from_rdata(name, 5, data));
                }
                server.send_to(&message.to_vec().unwrap(), client).await.unwrap();
            };

            let (result, ()) = tokio::join!(resolve(address, "web.example"), respond);
            assert_eq!(result.is_ok(), has_address, "{result:?}");
        }
    }
}

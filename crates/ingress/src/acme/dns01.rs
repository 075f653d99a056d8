//! Publishes the TXT records of DNS-01 challenges through dynamic updates (RFC 2136), signed with TSIG
//! (RFC 8945).

use std::time::Duration;

use anyhow::{Context as _, ensure};
use daemon::Clock;
use hickory_proto::op::{Message, ResponseCode, update_message};
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::rdata::tsig::TsigAlgorithm;
use hickory_proto::rr::{Name, RData, Record, RecordSet, TSigner};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::config::{Dns01Config, TsigKeyAlgorithm};

const TTL_SECONDS: u32 = 10;
const UPDATE_TIMEOUT: Duration = Duration::from_secs(10);

/// How far the server's clock may be off.
const FUDGE_SECONDS: u16 = 300;

pub(super) struct TxtRecord {
    /// The name or wildcard that the challenge is for.
    pub(super) host: String,
    pub(super) value: String,
}

pub(super) struct DnsUpdater {
    pub(super) propagation: Duration,
    server: String,
    zones: Vec<Name>,
    namespaces: Vec<String>,
    signer: TSigner,
    clock: Clock,
}

fn absolute_name(text: &str) -> anyhow::Result<Name> {
    Name::from_ascii(format!("{}.", text.trim_end_matches('.')))
        .with_context(|| format!("{text:?} is not a DNS name"))
}

fn challenge_name(host: &str) -> anyhow::Result<Name> {
    absolute_name(&format!("_acme-challenge.{}", host.trim_start_matches("*.")))
}

impl DnsUpdater {
    /// Returns `None` if DNS-01 is off.
    pub(super) fn new(config: &Dns01Config, clock: Clock) -> anyhow::Result<Option<Self>> {
        let Some(server) = config.server.clone() else { return Ok(None) };
        let algorithm = match config.key_algorithm {
            TsigKeyAlgorithm::Sha256 => TsigAlgorithm::HmacSha256,
            TsigKeyAlgorithm::Sha384 => TsigAlgorithm::HmacSha384,
            TsigKeyAlgorithm::Sha512 => TsigAlgorithm::HmacSha512,
        };

        let key_name = absolute_name(&config.key_name).context("acme.dns01.key_name")?;
        let zones: anyhow::Result<_> =
            config.zones.iter().map(|zone| absolute_name(zone)).collect();
        Ok(Some(Self {
            propagation: Duration::from_secs(config.propagation_s.into()),
            server,
            zones: zones.context("acme.dns01.zones")?,
            namespaces: config.namespaces.clone(),
            signer: TSigner::new(config.read_key()?, algorithm, key_name, FUDGE_SECONDS)?,
            clock,
        }))
    }

    /// Returns whether `namespace` may use DNS-01 for a host name or wildcard.
    pub(super) fn serves(&self, namespace: &str, host: &str) -> bool {
        self.namespaces.iter().any(|allowed| allowed == namespace)
            && challenge_name(host).is_ok_and(|name| self.zone_of(&name).is_some())
    }

    fn zone_of(&self, name: &Name) -> Option<&Name> {
        self.zones.iter().filter(|zone| zone.zone_of(name)).max_by_key(|zone| zone.num_labels())
    }

    pub(super) async fn publish(&self, record: &TxtRecord) -> anyhow::Result<()> {
        let append = |set, zone| update_message::append(set, zone, false, false);
        self.update(record, append)
            .await
            .with_context(|| format!("cannot update the DNS server {}", self.server))
    }

    pub(super) async fn remove(&self, records: &[TxtRecord]) {
        for record in records {
            if let Err(error) = self
                .update(record, |set, zone| update_message::delete_by_rdata(set, zone, false))
                .await
            {
                tracing::warn!(
                    host = record.host,
                    error = format!("{error:#}"),
                    "failed to remove a DNS-01 record"
                );
            }
        }
    }

    async fn update(
        &self,
        record: &TxtRecord,
        build: fn(RecordSet, Name) -> Message,
    ) -> anyhow::Result<()> {
        let name = challenge_name(&record.host)?;
        let zone = self.zone_of(&name).context("the name is in no zone")?.clone();
        let data = RData::TXT(TXT::try_from(record.value.clone())?);

        let mut message = build(Record::from_rdata(name, TTL_SECONDS, data).into(), zone);
        let verifier =
            message.finalize(&self.signer, self.clock.now().as_second().unsigned_abs())?;
        let request = message.to_vec()?;

        let exchange = async {
            let mut stream = TcpStream::connect(&self.server).await?;
            stream
                .write_all(&[&u16::try_from(request.len())?.to_be_bytes(), &request[..]].concat())
                .await?;
            let mut response = vec![0; stream.read_u16().await?.into()];
            stream.read_exact(&mut response).await?;
            anyhow::Ok(response)
        };
        let response =
            tokio::time::timeout(UPDATE_TIMEOUT, exchange).await.ok().context("no response")??;

        let code = Message::from_vec(&response)?.metadata.response_code;
        ensure!(
            code == ResponseCode::NoError,
            "it responds \"{code}\". Check the key and the zone's update policy"
        );
        verifier
            .context("the update is not signed")?
            .verify(&response)
            .context("its response is not signed with the key")?;
        Ok(())
    }
}

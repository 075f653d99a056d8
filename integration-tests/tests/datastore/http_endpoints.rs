//! The store's HTTP health, version and metrics endpoints on the client port: over HTTP/1.1 and
//! HTTP/2, in plaintext and with mutual TLS, and after quorum loss.
#![allow(clippy::disallowed_methods)] // Test code.

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use hyper::Request;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use integration_tests::apiservers::Target;
use integration_tests::host;
use integration_tests::host::Trial;
use integration_tests::store_cluster::{StoreCluster, WAIT_TIMEOUT};
use testkit::wait::eventually;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use wire::etcdserverpb::kv_client::KvClient;
use wire::etcdserverpb::{PutRequest, RangeRequest};

const ALL: [usize; 3] = [0, 1, 2];
const VALUE_BYTES: usize = 10_000;

pub(crate) fn trials() -> Vec<Trial> {
    vec![host::trial("store_serves_health_and_metrics_over_http", || {
        host::block_on(serves_http_endpoints())
    })]
}

/// An HTTP client for one member.
struct HttpClient {
    address: String,
    /// Mutual TLS targets for HTTP/1.1 and HTTP/2, or `None` for plaintext.
    tls: Option<[Target; 2]>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Http {
    V1,
    V2,
}

impl HttpClient {
    async fn get(&self, http: Http, path: &str) -> anyhow::Result<(u16, String)> {
        let response = async {
            match &self.tls {
                None => {
                    http_get(http, &self.address, path, TcpStream::connect(&self.address).await?)
                        .await
                }
                Some([http1_target, _]) if http == Http::V1 => {
                    http_get(http, &self.address, path, http1_target.dial().await?).await
                }
                Some([_, http2_target]) => {
                    http_get(http, &self.address, path, http2_target.dial().await?).await
                }
            }
        };

        tokio::time::timeout(WAIT_TIMEOUT, response).await.context("no response")?
    }

    /// Returns the value of a metric.
    async fn metric(&self, http: Http, name: &str) -> anyhow::Result<f64> {
        let (code, text) = self.get(http, "/metrics").await?;
        ensure!(code == 200, "{code}: {text}");
        parse_metric(&text, name)
    }
}

async fn http_get(
    http: Http,
    address: &str,
    path: &str,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> anyhow::Result<(u16, String)> {
    let io = TokioIo::new(stream);
    let request = Request::builder().header("host", address);
    let response = match http {
        Http::V1 => {
            let (mut sender, connection) = http1::handshake(io).await?;
            tokio::spawn(connection);
            sender.send_request(request.uri(path).body(Empty::<Bytes>::new())?).await?
        }
        Http::V2 => {
            let (mut sender, connection) = http2::handshake(TokioExecutor::new(), io).await?;
            tokio::spawn(connection);
            let uri = format!("http://{address}{path}");
            sender.send_request(Request::builder().uri(uri).body(Empty::<Bytes>::new())?).await?
        }
    };

    let code = response.status().as_u16();
    let text = response.into_body().collect().await?.to_bytes();
    Ok((code, String::from_utf8(text.to_vec())?))
}

/// Returns the value of the only metric line that starts with `name`.
fn parse_metric(text: &str, name: &str) -> anyhow::Result<f64> {
    let mut lines = text.lines().filter(|line| line.starts_with(name));
    let line = lines.next().with_context(|| format!("no {name} in:\n{text}"))?;
    ensure!(lines.next().is_none(), "several {name} in:\n{text}");
    Ok(line.rsplit(' ').next().context("no value")?.parse()?)
}

async fn serves_http_endpoints() -> anyhow::Result<()> {
    let mut members = StoreCluster::prepare(3)?;
    for index in ALL {
        members.bootstrap(index, "new", &ALL)?;
    }
    let plain = HttpClient { address: address(&members, 1), tls: None };
    eventually("ready", async || ready(&plain, Http::V1).await).await?;

    // Restart the first member so that it requires client certificates.
    members.kill(0)?;
    let file = |name: &str| members.pki().join(name).display().to_string();
    let files = [("ca", "ca.crt"), ("cert", "node-m.crt"), ("key", "node-m.key")];
    let mut settings: Vec<String> =
        files.iter().map(|(key, name)| format!("client.files.{key}={}", file(name))).collect();
    settings.push("client.tls=files".to_owned());
    members.add_settings(0, &settings);
    members.start(0)?;
    let target = |alpn: &str| Target::new(&address(&members, 0), &members.pki(), "node-m", alpn);
    let tls = Some([target("http/1.1")?, target("h2")?]);
    let secure = HttpClient { address: address(&members, 0), tls };
    eventually("the member is ready over TLS", async || ready(&secure, Http::V2).await).await?;
    let plaintext_client = HttpClient { address: address(&members, 0), tls: None };
    let rejected = plaintext_client.get(Http::V1, "/health").await;
    ensure!(rejected.is_err(), "a plaintext client got a response: {rejected:?}");

    for client in [&plain, &secure] {
        for http in [Http::V1, Http::V2] {
            check_endpoints(client, http).await.with_context(|| {
                format!("{http:?}, {}", if client.tls.is_some() { "TLS" } else { "plain" })
            })?;
        }
    }
    check_metrics_update(&members, &plain, &secure).await?;

    // Without a quorum the member is live but not ready.
    members.kill(0)?;
    members.kill(2)?;
    eventually("the member is no longer ready", async || {
        let (code, text) = plain.get(Http::V2, "/readyz").await?;
        ensure!(code == 503 && text.contains("[-]linearizable_read failed"), "{code}: {text}");
        Ok(())
    })
    .await?;
    let checks = [
        ("/readyz/linearizable_read", 503),
        ("/readyz/serializable_read", 200),
        ("/readyz/data_corruption", 200),
        ("/readyz?exclude=linearizable_read", 200),
        ("/livez", 200),
        ("/health", 503),
        ("/health?serializable=true", 200),
    ];
    for (path, expected) in checks {
        let (code, text) = plain.get(Http::V1, path).await?;
        ensure!(code == expected, "{path}: {code}: {text}");
    }
    let (_, text) = plain.get(Http::V1, "/health").await?;
    ensure!(text.contains("\"health\":\"false\"") && text.contains("RAFT NO LEADER"), "{text}");
    Ok(())
}

fn address(members: &StoreCluster, index: usize) -> String {
    members.endpoint(index).trim_start_matches("http://").to_owned()
}

async fn ready(client: &HttpClient, http: Http) -> anyhow::Result<()> {
    let (code, text) = client.get(http, "/readyz").await?;
    ensure!(code == 200, "{code}: {text}");
    Ok(())
}

async fn check_endpoints(client: &HttpClient, http: Http) -> anyhow::Result<()> {
    let expectations = [
        ("/health", "{\"health\":\"true\",\"reason\":\"\"}"),
        ("/livez", "ok\n"),
        ("/livez/serializable_read", "ok\n"),
        ("/livez?verbose", "[+]serializable_read ok\nok\n"),
        ("/readyz", "ok\n"),
        ("/readyz/linearizable_read", "ok\n"),
        ("/readyz/linearizable_read?verbose", "[+]linearizable_read ok\nok\n"),
    ];

    for (path, expected) in expectations {
        let (code, text) = client.get(http, path).await?;
        ensure!(code == 200 && text == expected, "{path}: {code}: {text}");
    }

    let (code, text) = client.get(http, "/version").await?;
    ensure!(code == 200 && text.starts_with("{\"etcdserver\":\"3."), "/version: {code}: {text}");

    let (_, text) = client.get(http, "/metrics").await?;
    let names = [
        "etcd_server_has_leader 1",
        "etcd_network_peer_sent_bytes_total{To=",
        "etcd_network_peer_received_bytes_total{From=",
        "etcd_disk_wal_fsync_duration_seconds_bucket",
    ];

    for name in names {
        ensure!(text.contains(name), "no {name} in:\n{text}");
    }

    let (code, _) = client.get(http, "/nothing").await?;
    ensure!(code == 404, "unknown path returned {code}");
    Ok(())
}

/// A put through one member updates its client, proposal and peer metrics.
async fn check_metrics_update(
    members: &StoreCluster,
    plain: &HttpClient,
    secure: &HttpClient,
) -> anyhow::Result<()> {
    const RECEIVED: &str = "etcd_network_client_grpc_received_bytes_total";
    const SENT: &str = "etcd_network_client_grpc_sent_bytes_total";
    const PUTS: &str = "grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Put\"";

    let read_metrics = async || {
        Ok::<_, anyhow::Error>([
            plain.metric(Http::V1, RECEIVED).await?,
            plain.metric(Http::V2, SENT).await?,
            plain.metric(Http::V2, PUTS).await?,
            plain.metric(Http::V1, "etcd_server_proposals_applied_total").await?,
            secure.metric(Http::V1, "etcd_debugging_mvcc_current_revision").await?,
        ])
    };

    let before = read_metrics().await?;
    let mut client = KvClient::new(daemon::net::channel::connect(&members.endpoint(1), None)?);
    let value = Bytes::from(vec![b'x'; VALUE_BYTES]);
    let key = Bytes::from_static(b"key");
    client.put(PutRequest { key: key.clone(), value, ..Default::default() }).await?;
    client.range(RangeRequest { key, ..Default::default() }).await?;

    // The other member applies the write slightly later.
    eventually("the metrics are updated", async || {
        let after = read_metrics().await?;
        let deltas: Vec<f64> =
            after.iter().zip(before).map(|(after, before)| after - before).collect();
        let bytes = VALUE_BYTES as f64;
        let range = bytes..bytes + 200.0;

        if !range.contains(&deltas[0]) || !range.contains(&deltas[1]) {
            bail!("bytes of clients: {deltas:?}");
        }

        ensure!(deltas[2] == 1.0 && deltas[3] >= 1.0 && deltas[4] == 1.0, "{deltas:?}");
        Ok(())
    })
    .await?;

    eventually("peer round-trip times are measured", async || {
        let (_, text) = plain.get(Http::V1, "/metrics").await?;
        let counts = text
            .lines()
            .filter(|line| line.starts_with("etcd_network_peer_round_trip_time_seconds_count{To="));
        let measured = counts.filter(|line| !line.ends_with(" 0")).count();

        ensure!(measured == 2, "{measured} ways in:\n{text}");
        Ok(())
    })
    .await
}

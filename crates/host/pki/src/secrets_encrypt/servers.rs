//! Finds the API servers of the control plane, and sends encryption commands to each directly.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use auth::pki::{CertificateAuthority, Subject};
use collect_btree::CollectBTree as _;
use daemon::net::http_client::HttpEndpoint;
use daemon::net::tls::{ClientIdentity, ClientTls};
use host::address::{parse_server, url_host};
use host::connection::{connection_failure, kubeconfig_path};
use host::data_dir::DataDir;
use host::kubeconfig;
use host::recorded_members;
use host::settings::Settings;
use http::{Method, StatusCode};
use serde::de::DeserializeOwned;
use storage_format::encryption::protocol::{Command, ServerStatus};

/// The user that the audit log shows.
const USER_NAME: &str = "ironclad:secrets-encrypt";

/// The lifetime of the client certificate, which exists only in memory.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(6 * 3600);

const STATUS_TIMEOUT: Duration = Duration::from_secs(20);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(65);

/// A command may fail during a leader election, or a compaction by another run.
const MAX_ATTEMPTS: usize = 4;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The state of one API server.
#[derive(Debug)]
pub struct ServerReport {
    /// The server's URL.
    pub url: String,
    /// Its status, or why that is unknown.
    pub status: Result<ServerStatus, String>,
}

/// One API server, reached without a load balancer.
#[derive(Clone)]
pub(super) struct ApiServer {
    pub(super) url: String,
    tls: ClientTls,
}

impl ApiServer {
    /// Issues a `system:masters` certificate for calls to `url`. That needs the CA's key.
    pub(super) fn connect(data_dir: &DataDir, url: &str) -> anyhow::Result<Self> {
        daemon::net::tls::install_provider();
        let ca = auth::cert_dir::read_pair(&data_dir.pki(), "ca")?.with_context(|| {
            format!("{} has no CA key. Run this on a control-plane host", data_dir.pki().display())
        })?;

        let subject = Subject::client(USER_NAME, Some(auth::identity::MASTERS));
        let now = daemon::Clock::system().now().as_second();
        let pair = CertificateAuthority::load(&ca)?.issue(&subject, now, CERTIFICATE_LIFETIME)?;

        let identity = Some(ClientIdentity { cert: pair.cert, key: pair.key });
        Ok(Self {
            url: url.to_owned(),
            tls: ClientTls { ca: ca.cert, identity, server_name: None },
        })
    }

    async fn send<T: DeserializeOwned>(
        &self,
        command: &Command,
        timeout: Duration,
    ) -> anyhow::Result<T> {
        let (path, body) = command.encode();
        let url = format!("{}{path}", self.url);
        let tls = Some(&self.tls);
        let endpoint = HttpEndpoint { url: &url, dialer: None, tls, insecure_skip_verify: false };

        let response = endpoint.request(Method::POST, &[], body, timeout).await;
        let (status, body) = response.map_err(|error| anyhow!(connection_failure(&error)))?;

        match status {
            StatusCode::OK => serde_json::from_slice(&body).context("invalid response"),
            _ => {
                let error: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
                bail!("{}", error["message"].as_str().unwrap_or(status.as_str()))
            }
        }
    }

    /// Sends a command, and repeats it a few times if it fails.
    pub(super) async fn send_with_retries<T: DeserializeOwned>(
        &self,
        command: &Command,
    ) -> anyhow::Result<T> {
        let mut result = self.send(command, COMMAND_TIMEOUT).await;
        for _ in 1..MAX_ATTEMPTS {
            if result.is_ok() {
                break;
            }

            tokio::time::sleep(RETRY_DELAY).await;
            result = self.send(command, COMMAND_TIMEOUT).await;
        }

        result.with_context(|| format!("the API server at {} failed", self.url))
    }
}

/// The control plane as seen from one of its hosts.
pub(super) struct ControlPlane {
    pub(super) local: ApiServer,
    pub(super) has_external_store: bool,
}

impl ControlPlane {
    pub(super) fn open(data_dir: &DataDir) -> anyhow::Result<Self> {
        let url = kubeconfig::read_admin(&kubeconfig_path(data_dir)?)?.server;
        let settings = Settings::load(data_dir)?;

        Ok(Self {
            local: ApiServer::connect(data_dir, url.trim_end_matches('/'))?,
            has_external_store: !settings.cluster.store_endpoints.is_empty(),
        })
    }

    /// Returns all API servers. With the built-in store, that includes those that are down.
    async fn servers(&self) -> anyhow::Result<Vec<ApiServer>> {
        let status = self.local.send::<ServerStatus>(&Command::Status {}, STATUS_TIMEOUT).await;
        let status = status.with_context(|| {
            format!("the API server at {} is not working. See 'ironclad status'", self.local.url)
        })?;

        let hosts: BTreeSet<String> = if self.has_external_store {
            status.api_servers.iter().map(ToString::to_string).collect_set()
        } else {
            status
                .store_members
                .values()
                .map(|url| recorded_members::host(url).into())
                .collect_set()
        };

        // All API servers use the same port. One on loopback is not among the advertised ones.
        let (_, port) = parse_server(&self.local.url)?;
        let at_host = |host: &String| ApiServer {
            url: format!("https://{}:{port}", url_host(host)),
            tls: self.local.tls.clone(),
        };
        Ok(match hosts.len() {
            0 | 1 => vec![self.local.clone()],
            _ => hosts.iter().map(at_host).collect(),
        })
    }

    pub(super) async fn reports(&self) -> anyhow::Result<Vec<ServerReport>> {
        let report = async |server: ApiServer| {
            let status = server.send(&Command::Status {}, STATUS_TIMEOUT).await;
            ServerReport { url: server.url, status: status.map_err(|error| format!("{error:#}")) }
        };
        Ok(futures::future::join_all(self.servers().await?.into_iter().map(report)).await)
    }

    /// Returns all API servers and their states.
    ///
    /// # Errors
    /// Fails if any is down or has not loaded its keys, because it would miss a step.
    pub(super) async fn all_working(&self) -> anyhow::Result<(Vec<ApiServer>, Vec<ServerStatus>)> {
        let mut servers = Vec::new();
        let mut statuses = Vec::new();

        for ServerReport { url, status } in self.reports().await? {
            let status = status.map_err(|error| {
                anyhow!(
                    "cannot use the API server at {url}: {error}. Every control-plane host must \
                     take part. Start it, or remove it with 'ironclad node delete', and run the \
                     command again"
                )
            })?;
            ensure!(
                status.error.is_none(),
                "the API server at {url} reports: {}",
                status.error.unwrap_or_default()
            );

            servers.push(ApiServer { url, tls: self.local.tls.clone() });
            statuses.push(status);
        }

        Ok((servers, statuses))
    }
}

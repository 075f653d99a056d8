//! The credentials of a joined node: requests its certificates through the CSR API and renews them.

pub mod trust;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};
use auth::cert_dir::{read_pair, write_file, write_pair};
use auth::pki::{CertKeyPair, Subject};
use auth::previous_certificate;
use auth::previous_certificate::key_matches;
use client::{Cache, Client, InformerSpec};
use daemon::metrics::{UnsuffixedCounter, track_certificates};
use daemon::net::channel::ServerList;
use daemon::net::tls::{ClientIdentity, ClientTls};
use daemon::{Channel, Context, Metrics};
use host::data_dir::DataDir;
use host::data_dir::join_config::JoinConfig;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::{Node, Service};
use prometheus_client::metrics::gauge::Gauge;
use serde_json::json;
use shell::command;

/// File name of the node's client certificate.
pub const NODE_CERT: &str = "node";

/// File name of the node's serving certificate.
pub const SERVING_CERT: &str = "node-serving";

/// The file in which a serving certificate that must not be served waits for its replacement.
const SET_ASIDE_FILE: &str = "node-serving.old";

/// The file names of all certificates of a node.
const CERTIFICATES: [&str; 4] = [NODE_CERT, PROXY.file, DNS.file, SERVING_CERT];

/// Interval between checks for a new CA bundle and for a requested renewal.
const CA_POLL_PERIOD: Duration = Duration::from_secs(10);

/// How long to wait for a CSR. Only manual approval takes longer.
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between checks for expiring certificates.
const RENEW_PERIOD: Duration = Duration::from_secs(3600);

/// The wait after the first failed certificate request.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);

/// Longest wait before a rejected or unbound certificate is requested again.
const RETRY_PERIOD: Duration = Duration::from_secs(60);

/// How long `join --detach` waits for the serving certificate once the node is ready.
const SERVING_TIMEOUT: Duration = Duration::from_secs(5);
const SERVING_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long the proxy and DNS wait for the node agent to register the Node.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(10);
const REVOCATION_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The log message that `warn_if_not_serving` searches the log file for.
const SERVING_FAILED: &str = "failed to obtain a serving certificate";

/// A joined node's configuration and credentials.
#[derive(Debug)]
pub struct NodeCredentials {
    /// The cluster that this host has joined.
    pub config: JoinConfig,
    data_dir: DataDir,
    pki: PathBuf,
    /// The current list of API servers.
    pub servers: ServerList,
    /// Held while the serving certificate is read or replaced, which takes two files.
    serving_lock: tokio::sync::Mutex<()>,
    /// The number of failed attempts to renew the client certificates.
    client_renew_errors: Gauge,
    /// The number of failed attempts to obtain or renew the serving certificate.
    serving_renew_errors: Gauge,
}

/// Returns the certificate subject of a node.
pub(crate) fn node_subject(node: &str) -> Subject {
    Subject::client(&format!("system:node:{node}"), Some("system:nodes"))
}

impl NodeCredentials {
    fn new(data_dir: &DataDir, config: JoinConfig) -> Self {
        let servers = ServerList::new(config.preferred_servers());
        Self {
            config,
            data_dir: data_dir.clone(),
            pki: data_dir.pki(),
            servers,
            serving_lock: tokio::sync::Mutex::default(),
            client_renew_errors: Gauge::default(),
            serving_renew_errors: Gauge::default(),
        }
    }

    /// Exports renewal failures and the expiry of the certificates in the node agent's `registry`.
    pub fn register_metrics(&self, registry: &Metrics) {
        let help = "Number of failed attempts to renew the node's client certificates";
        let errors = UnsuffixedCounter(self.client_renew_errors.clone());
        registry.register(
            "kubelet_certificate_manager_client_expiration_renew_errors",
            help,
            errors,
        );

        let help = "Number of failed attempts to renew the node's serving certificate";
        let errors = UnsuffixedCounter(self.serving_renew_errors.clone());
        registry.register("kubelet_server_expiration_renew_errors", help, errors);

        let files = ["ca", NODE_CERT, SERVING_CERT, PROXY.file, DNS.file];
        track_certificates(registry, files.map(|file| self.certificate_path(file)));
    }

    /// Returns the path of the certificate with this file name.
    pub(crate) fn certificate_path(&self, file: &str) -> PathBuf {
        self.pki.join(format!("{file}.crt"))
    }

    /// Loads the state of an earlier `join`, or returns `None` if the host has not joined.
    ///
    /// # Errors
    /// If `member.json` is unreadable or damaged.
    pub fn open(data_dir: &DataDir) -> anyhow::Result<Option<Self>> {
        Ok(JoinConfig::read(data_dir)?.map(|config| Self::new(data_dir, config)))
    }

    /// Obtains the node's certificates over `bootstrap_channel`, which authenticates with a join
    /// token. `member.json` is written last, so a failed join does not look complete.
    ///
    /// # Errors
    /// If a certificate is not issued, or a file cannot be written.
    pub async fn enroll(
        data_dir: &DataDir,
        config: JoinConfig,
        ca: &str,
        bootstrap_channel: Channel,
        ctx: &Context,
    ) -> anyhow::Result<()> {
        let credentials = Self::new(data_dir, config);
        daemon::private_files::create_dir(&credentials.pki)
            .with_context(|| format!("cannot create {}", credentials.pki.display()))?;

        let name = &credentials.config.node;
        let signer = "kubernetes.io/kube-apiserver-client-kubelet";
        let client = Client::new(bootstrap_channel, "ironclad-join");
        let previous = read_pair(&credentials.pki, NODE_CERT)?;
        let pair =
            request_certificate(&client, signer, &node_subject(name), previous.as_ref(), ctx)
                .await?;

        // The join has revoked the other client certificates. The server may have issued the serving
        // certificate while its clock was ahead.
        let is_premature = |pair: &CertKeyPair| {
            let validity = auth::pki::validity_period(&pair.cert);
            validity.is_ok_and(|validity| validity.not_before > ctx.clock.now().as_second())
        };
        for file in [PROXY.file, DNS.file, SERVING_CERT] {
            let stored = read_pair(&credentials.pki, file)?;
            if stored.is_some_and(|pair| file != SERVING_CERT || is_premature(&pair)) {
                std::fs::remove_file(credentials.certificate_path(file))?;
            }
        }

        write_file(&credentials.pki.join("ca.crt"), ca)?;
        write_pair(&credentials.pki, NODE_CERT, &pair)?;

        credentials.renew_client_certificates(ctx).await?;
        credentials.config.write(data_dir)
    }

    /// Returns whether the cluster at `server`, whose CA has one of the comma-separated fingerprints
    /// in `ca_hash`, has this host's CA or its successor. It also does if this host has lost its CA.
    pub(crate) fn trusts_cluster(&self, server: &str, ca_hash: &str) -> anyhow::Result<bool> {
        let Ok(ca) = self.ca() else { return Ok(true) };
        let own = auth::ca_bundle::fingerprints(&ca);
        if ca_hash.split(',').any(|hash| own.contains(&hash.to_lowercase())) {
            return Ok(true);
        }

        // The CA may have been rotated while this host was off. The old one has signed the new one.
        let (host, port) = host::address::parse_server(server)?;
        Ok(auth::pubkey_pin::fetch_chain(&host, port, &ca).is_ok())
    }

    /// Returns a channel to the API server that authenticates with the named certificate.
    ///
    /// # Errors
    /// If the certificate or the CA cannot be loaded.
    pub fn channel(&self, file: &str) -> anyhow::Result<Channel> {
        let pair = self.pair(file)?;
        let identity = Some(ClientIdentity { cert: pair.cert, key: pair.key });
        let tls = ClientTls { ca: self.ca()?, identity, server_name: None };
        daemon::net::channel::connect_any(&self.servers, Some(&tls))
    }

    /// Asks the cluster for the URLs of its API servers.
    ///
    /// # Errors
    /// If the proxy's certificate cannot be loaded, or the request fails.
    pub async fn list_api_servers(&self) -> anyhow::Result<Vec<String>> {
        // The proxy may list EndpointSlices but not get them.
        let scope = client::client::Scope {
            namespace: "default".into(),
            fields: "metadata.name=kubernetes".into(),
            ..Default::default()
        };

        let client = Client::new(self.channel(PROXY.file)?, "ironclad");
        let (slices, _) = client.list(&scope).await.context("cannot list the API servers")?;
        Ok(slices.iter().flat_map(host::apiserver_endpoints::urls_from_slice).collect())
    }

    /// Returns a client that authenticates as this node.
    pub(crate) fn client(&self) -> anyhow::Result<Client> {
        Ok(Client::new(self.channel(NODE_CERT)?, "ironclad-join"))
    }

    fn ca(&self) -> anyhow::Result<String> {
        let path = self.pki.join("ca.crt");
        std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
    }

    /// Reads the certificate and key with this file name. Fails if they are missing.
    fn pair(&self, file: &str) -> anyhow::Result<CertKeyPair> {
        read_pair(&self.pki, file)?.with_context(|| format!("the {file} certificate is missing"))
    }

    /// Returns whether an API server says that it no longer accepts this node.
    pub(crate) async fn is_revoked(&self) -> bool {
        let Ok(client) = self.client() else { return false };

        // Every node may do this, except for one that was removed.
        let request = client.get::<Service>("default", "kubernetes");
        let result = tokio::time::timeout(REVOCATION_CHECK_TIMEOUT, request).await;
        matches!(result, Ok(Err(error)) if error.is_forbidden())
    }

    /// Waits a short while for the Node to exist. Any other error is left to the caller's retries.
    pub async fn wait_for_registration(&self) {
        self.wait_for_node(|_| true).await;
    }

    /// Like `wait_for_registration`, until the Node `is_current`.
    async fn wait_for_node(&self, is_current: impl Fn(&Node) -> bool) {
        let Ok(client) = self.client() else { return };
        let is_pending = |found: Result<Node, client::Error>| match found {
            Ok(node) => !is_current(&node),
            Err(error) => error.is_not_found(),
        };
        let registered = async {
            while is_pending(client.get::<Node>("", &self.config.node).await) {
                tokio::time::sleep(REGISTRATION_POLL_INTERVAL).await;
            }
        };

        if tokio::time::timeout(REGISTRATION_TIMEOUT, registered).await.is_err() {
            tracing::info!(node = self.config.node, "the Node is not registered yet");
        }
    }

    /// Checks that the node's client certificate can still authenticate it.
    ///
    /// # Errors
    /// If the certificate is missing, damaged or expired.
    pub fn check_node_certificate(&self) -> anyhow::Result<()> {
        let problem = match read_pair(&self.pki, NODE_CERT)? {
            None => "is missing",
            Some(pair) if !key_matches(&pair) => "is damaged",
            Some(pair) if is_expired(&pair, &daemon::Clock::system()) => "has expired",
            Some(_) => return Ok(()),
        };

        bail!(
            "the client certificate of node {:?} {problem}. Run 'ironclad token create' on a \
             control-plane host, then run the command that it prints on this host",
            self.config.node
        )
    }

    /// Requests the node's serving certificate if it is missing, due for renewal or for other
    /// addresses. The Node must be registered.
    async fn ensure_serving_certificate(
        &self,
        addresses: &[IpAddr],
        ctx: &Context,
    ) -> anyhow::Result<()> {
        let _lock = self.serving_lock.lock().await;
        let stored = read_pair(&self.pki, SERVING_CERT)?.filter(key_matches);
        if stored.as_ref().is_some_and(|p| covers(p, addresses) && !self.is_serving_due(p, ctx)) {
            return Ok(());
        }

        // The previous certificate proves to the approver that its addresses were this node's.
        let previous = stored.or_else(|| self.set_aside_serving_pair());
        let client = self.client()?;
        let signer = "kubernetes.io/kubelet-serving";
        let name = &self.config.node;
        let by_address = node_subject(name).serving(addresses.iter().map(IpAddr::to_string));
        let dns_name = name.parse::<IpAddr>().is_err().then_some(name);
        let by_name = node_subject(name).serving(dns_name);
        let complete = by_address.clone().serving(dns_name);

        // The API server checks the subject. So a node can do without its name if that is reserved,
        // and without its addresses if a host in another private network has them too.
        let mut result =
            request_certificate(&client, signer, &complete, previous.as_ref(), ctx).await;
        for subject in [by_address, by_name].iter().filter(|_| dns_name.is_some()) {
            let Err(error) = &result else { break };
            if !error.is::<RequestRejected>() {
                break;
            }

            let hosts = subject.hosts.join(",");
            tracing::info!(%error, hosts, "requesting a serving certificate for fewer names");
            result = request_certificate(&client, signer, subject, previous.as_ref(), ctx).await;
        }

        let pair = result?;
        write_pair(&self.pki, SERVING_CERT, &pair)?;
        let _usually_missing = std::fs::remove_file(self.pki.join(SET_ASIDE_FILE));
        Ok(())
    }

    /// Sets the serving certificate aside if it is damaged, has expired or lacks one of `addresses`,
    /// so that the node agent waits for a new one.
    ///
    /// # Errors
    /// If the file cannot be renamed.
    pub fn set_aside_unusable_serving_certificate(
        &self,
        addresses: &[IpAddr],
    ) -> anyhow::Result<()> {
        let is_usable = |pair: &CertKeyPair| {
            key_matches(pair)
                && covers(pair, addresses)
                && !is_expired(pair, &daemon::Clock::system())
        };

        if read_pair(&self.pki, SERVING_CERT)?.is_some_and(|pair| !is_usable(&pair)) {
            std::fs::rename(self.certificate_path(SERVING_CERT), self.pki.join(SET_ASIDE_FILE))?;
        }
        Ok(())
    }

    fn set_aside_serving_pair(&self) -> Option<CertKeyPair> {
        let read = |name: &str| std::fs::read_to_string(self.pki.join(name)).ok();
        let key = read(&format!("{SERVING_CERT}.key"))?;
        Some(CertKeyPair { cert: read(SET_ASIDE_FILE)?, key }).filter(key_matches)
    }

    /// Returns once the node has a serving certificate. Pods run without one, so a rejected request
    /// is only logged and repeated.
    pub async fn obtain_serving_certificate(&self, addresses: &[IpAddr], ctx: &Context) {
        if matches!(read_pair(&self.pki, SERVING_CERT), Ok(Some(_))) {
            return;
        }

        // The approver compares the request with the Node's addresses.
        self.wait_for_node(|node| {
            let reported = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
            let reported = Vec::from_iter(reported.filter_map(|own| own.address.parse().ok()));
            addresses.iter().all(|address| reported.contains(address))
        })
        .await;

        let mut backoff = daemon::Backoff::new(INITIAL_BACKOFF, RETRY_PERIOD);
        while let Err(error) = self.ensure_serving_certificate(addresses, ctx).await {
            self.serving_renew_errors.inc();
            tracing::warn!(error = format!("{error:#}"), "{SERVING_FAILED}");
            tokio::time::sleep(backoff.delay()).await;
        }
    }

    /// Tells the user if the node is ready but has not obtained a serving certificate.
    pub async fn warn_if_not_serving(&self, data_dir: &DataDir) {
        let obtained = async {
            while !self.pki.join(format!("{SERVING_CERT}.crt")).exists() {
                tokio::time::sleep(SERVING_POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(SERVING_TIMEOUT, obtained).await.is_ok() {
            return;
        }

        let log = std::fs::read_to_string(data_dir.log_file()).unwrap_or_default();
        let cause = log.lines().rfind(|line| line.contains(SERVING_FAILED));
        host::warning!(
            "this node has no serving certificate yet, so 'kubectl logs' and 'kubectl \
             exec' fail for its pods.\n{}",
            cause.unwrap_or("Look for a pending request with 'kubectl get csr'.")
        );
    }

    /// Renews client certificates that are missing or due. Returns whether any was replaced.
    pub(crate) async fn renew_client_certificates(&self, ctx: &Context) -> anyhow::Result<bool> {
        self.check_node_certificate()?;

        let client = self.client()?;
        let ca = self.ca()?;
        let mut renewed = false;
        let subject_of_node = node_subject(&self.config.node);
        let client_signer = "kubernetes.io/kube-apiserver-client";
        let certificates = [
            (NODE_CERT, "kubernetes.io/kube-apiserver-client-kubelet", subject_of_node),
            (PROXY.file, client_signer, Subject::client(PROXY.user, None)),
            (DNS.file, client_signer, Subject::client(DNS.user, None)),
        ];
        for (file, signer, subject) in certificates {
            let current = read_pair(&self.pki, file)?;
            let current = current.filter(|pair| key_matches(pair) && !self.is_due(file, pair, ctx));
            let is_outdated = |pair: &CertKeyPair| !auth::ca_bundle::is_issued_by(&pair.cert, &ca);
            if current.as_ref().is_some_and(|pair| !is_outdated(pair)) {
                continue;
            }

            let pair = request_certificate(&client, signer, &subject, None, ctx).await?;

            // Nothing is gained if the signer has not switched to the new CA yet.
            if current.is_none() || !is_outdated(&pair) {
                write_pair(&self.pki, file, &pair)?;
                renewed = true;
            }
        }
        Ok(renewed)
    }

    /// Returns whether the certificate `pair` in `file` is old, or predates `certificate rotate`.
    fn is_due(&self, file: &str, pair: &CertKeyPair, ctx: &Context) -> bool {
        let modified = |path: PathBuf| path.metadata().and_then(|file| file.modified()).ok();
        let requested_at = modified(self.data_dir.renewal_request_file());

        needs_renewal(pair, ctx) || modified(self.certificate_path(file)) < requested_at
    }

    /// Like `is_due`. The client certificate shows that the signer has switched to a new CA.
    fn is_serving_due(&self, pair: &CertKeyPair, ctx: &Context) -> bool {
        self.is_due(SERVING_CERT, pair, ctx)
            || (self.is_from_old_ca(SERVING_CERT) && !self.is_from_old_ca(NODE_CERT))
    }

    /// Checks the certificates and the cluster's CA periodically, and returns after a change. The
    /// caller must then restart the components that use them.
    pub async fn wait_for_renewal(&self, addresses: &[IpAddr], ctx: &Context) {
        // The first tick is immediate, because a host that was off may be close to expiry.
        let mut interval = tokio::time::interval(RENEW_PERIOD);
        let mut ca_poll = tokio::time::interval(CA_POLL_PERIOD);
        ca_poll.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut backoff = daemon::Backoff::new(INITIAL_BACKOFF, RENEW_PERIOD);
        let mut has_reported = false;

        loop {
            let is_renewal_time = tokio::select! {
                _ = interval.tick() => true,
                _ = ca_poll.tick() => self.data_dir.renewal_request_file().exists(),
            };

            let bundle = self.new_ca_bundle(ctx).await;
            let written =
                bundle.and_then(|new| new.map(|pem| self.write_ca_bundle(&pem)).transpose());
            if let Err(error) = &written {
                tracing::debug!(%error, "failed to update the CA bundle");
            }
            let has_new_bundle = matches!(written, Ok(Some(())));

            if is_renewal_time || has_new_bundle {
                match self.renew_all(addresses, ctx).await {
                    Ok(true) => return,
                    Ok(false) => {}
                    Err(error) => {
                        tracing::warn!(
                            error = format!("{error:#}"),
                            "failed to renew certificates, will retry"
                        );
                        interval.reset_after(backoff.delay());
                    }
                }

                // The certificates of an old CA stop working when it is retired.
                if self.depends_on_old_ca() {
                    interval.reset_after(backoff.delay().min(RETRY_PERIOD));
                }
            }

            if has_new_bundle {
                return;
            }
            has_reported = has_reported || self.report_ca_bundle().await.unwrap_or(false);
        }
    }

    /// Renews the certificates that are due. Returns whether any was replaced.
    async fn renew_all(&self, addresses: &[IpAddr], ctx: &Context) -> anyhow::Result<bool> {
        let has_new_client = self.renew_client_certificates(ctx).await;
        self.client_renew_errors.inc_by(has_new_client.is_err().into());
        let has_new_client = has_new_client?;

        let is_serving_due =
            read_pair(&self.pki, SERVING_CERT)?.is_some_and(|pair| self.is_serving_due(&pair, ctx));
        if is_serving_due {
            let renewed = self.ensure_serving_certificate(addresses, ctx).await;
            self.serving_renew_errors.inc_by(renewed.is_err().into());

            // The new client certificates must be loaded anyway. The next check reports the error.
            if !has_new_client {
                renewed?;
            }
        }

        let is_renewed = has_new_client || is_serving_due;
        if !is_renewed {
            self.data_dir.finish_renewal()?;
        }
        Ok(is_renewed)
    }
}

/// The cluster denied a CertificateSigningRequest or failed to sign it.
#[derive(Debug, thiserror::Error)]
#[error("the cluster rejected the certificate request for {user}: {message}")]
struct RequestRejected {
    user: String,
    message: String,
}

/// Returns whether the cluster rejected a join because the Node is still Ready, and the previous
/// certificate, which would prove that this host is that node, is from a CA that it does not know.
pub(crate) fn is_from_unknown_ca(error: &anyhow::Error) -> bool {
    let reason = previous_certificate::ProofError::UnknownIssuer.to_string();
    error.downcast_ref::<RequestRejected>().is_some_and(|error| error.message.contains(&reason))
}

fn is_expired(pair: &CertKeyPair, clock: &daemon::Clock) -> bool {
    auth::pki::validity_period(&pair.cert)
        .is_ok_and(|validity| validity.not_after <= clock.now().as_second())
}

fn needs_renewal(pair: &CertKeyPair, ctx: &Context) -> bool {
    let now = ctx.clock.now().as_second();

    // A certificate that is not valid yet is not due: this host's clock may be behind the signer's.
    auth::cert_dir::usable_period(&pair.cert).is_none_or(|period| period.end <= now)
}

/// Returns whether a serving certificate has all of `addresses`, or had to do without any.
fn covers(pair: &CertKeyPair, addresses: &[IpAddr]) -> bool {
    addresses.iter().all(|address| auth::pki::has_host(&pair.cert, &address.to_string()))
        || has_only_dns_names(pair).unwrap_or(false)
}

fn has_only_dns_names(pair: &CertKeyPair) -> Option<bool> {
    let der = auth::pki::der(&pair.cert).ok()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
    let names = &certificate.subject_alternative_name().ok()??.value.general_names;

    Some(names.iter().all(|name| matches!(name, x509_parser::extensions::GeneralName::DNSName(_))))
}

/// Creates a CSR and waits until it is signed. The request proves possession of `previous`, if that
/// is usable.
async fn request_certificate(
    client: &Client,
    signer: &str,
    subject: &Subject,
    previous: Option<&CertKeyPair>,
    ctx: &Context,
) -> anyhow::Result<CertKeyPair> {
    let auth::csr::GeneratedCsr { key, request } = auth::csr::generate_csr(subject)?;
    let proof =
        previous.and_then(|pair| previous_certificate::prove(pair, request.as_bytes()).ok());
    let usage = if subject.hosts.is_empty() { "client auth" } else { "server auth" };

    let request: CertificateSigningRequest = client::json::from_value(json!({
        "metadata": {"generateName": "ironclad-", "annotations": proof},
        "spec": {
            "request": ByteString(request.into_bytes()), "signerName": signer,
            "usages": ["digital signature", usage],
        },
    }))?;

    let request =
        client.create(&request).await.context("cannot create a CertificateSigningRequest")?;
    let name = request.metadata.name.unwrap_or_default();
    // Watch the request until it is signed, denied or failed.
    let watch_ctx = ctx.child();
    let this_request = InformerSpec::all().fields(&format!("metadata.name={name}"));
    let cache = Cache::builder(client.clone()).kind::<CertificateSigningRequest>(this_request);
    let cache = cache.start(&watch_ctx);
    let mut changes = cache.changes();

    let signed = async {
        loop {
            let status = cache.get::<CertificateSigningRequest>("", &name);
            let status = status.and_then(|request| request.status.clone()).unwrap_or_default();
            if let Some(certificate) = status.certificate {
                return Ok(String::from_utf8(certificate.0)?);
            }

            for condition in status.conditions.unwrap_or_default() {
                if condition.type_ != "Approved" {
                    let message = condition.message.unwrap_or_default();
                    bail!(RequestRejected { user: subject.name.clone(), message });
                }
            }

            changes.changed().await?;
        }
    };

    let signed = tokio::time::timeout(CERTIFICATE_TIMEOUT, signed).await;
    watch_ctx.shutdown.cancel();

    let Ok(cert) = signed else {
        bail!(
            "CertificateSigningRequest {name} was not approved within \
                 {CERTIFICATE_TIMEOUT:?}. Approve it with '{}'",
            command!("kubectl certificate approve {}", name)
        );
    };

    Ok(CertKeyPair { cert: cert?, key })
}

/// The API identity of a node component.
#[derive(Debug, Clone, Copy)]
pub struct ComponentIdentity {
    /// File name of its certificate.
    pub file: &'static str,
    /// Its user name.
    pub user: &'static str,
}

/// The identity of the Service proxy.
pub const PROXY: ComponentIdentity = ComponentIdentity { file: "proxy", user: "system:kube-proxy" };

/// The identity of the cluster DNS server.
pub const DNS: ComponentIdentity =
    ComponentIdentity { file: "dns", user: "system:serviceaccount:kube-system:dns" };

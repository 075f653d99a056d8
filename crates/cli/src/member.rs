//! What makes this machine a member of a cluster elsewhere: its certificates, got by the API and renewed in time.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use auth::cert_dir::{read_pair, write_file, write_pair};
use auth::pki::{Pair, Subject};
use auth::previous_certificate::key_matches;
use auth::{User, node_component, previous_certificate};
use client::{Cache, Client, Select};
use daemon::net::channel::Servers;
use daemon::net::tls::{ClientTls, ServerTls};
use daemon::{Channel, Context};
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::layout::Layout;
use crate::node::{DNS, PROXY};

/// Certificate of the node itself, and the one it serves with.
pub(crate) const NODE: &str = "node";
pub(crate) const SERVING: &str = "node-serving";
/// Who approves takes no longer, unless it waits for a person.
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often certificates are looked at, and at what part of their life they are renewed.
const RENEW_PERIOD: Duration = Duration::from_secs(3600);
const RENEW_AT: f64 = 0.7;
/// Longest wait before a rejected or unbound certificate is requested again.
const RETRY_PERIOD: Duration = Duration::from_secs(60);
/// How long `join --detach` waits for the serving certificate once the node is ready.
const SERVING_TIMEOUT: Duration = Duration::from_secs(5);
const SERVING_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the proxy and DNS wait for the node agent to register the Node.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(10);
const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(50);
const SERVING_FAILED: &str = "failed to obtain a serving certificate";

/// The cluster as a member knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place {
    /// URLs of API servers.
    pub(crate) servers: Vec<String>,
    pub(crate) node: String,
    pub(crate) pod_cidr: String,
    pub(crate) service_cidr: String,
    #[serde(default)]
    pub(crate) load_balancer_pools: Vec<String>,
    /// The members of the store that this machine has joined; none for a mere node.
    pub(crate) initial_cluster: Option<String>,
}

impl Place {
    /// Remembers it.
    pub(crate) fn write(&self, layout: &Layout) -> anyhow::Result<()> {
        Ok(write_file(&layout.member(), &serde_json::to_string_pretty(self)?)?)
    }
}

/// This machine in its cluster.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) place: Place,
    pki: PathBuf,
    /// The servers as they are now.
    pub(crate) servers: Servers,
    /// Held while the serving certificate is read or replaced, which takes two files.
    serving_lock: tokio::sync::Mutex<()>,
}

/// A node as a user.
pub(crate) fn subject(node: &str) -> Subject {
    Subject::client(&format!("system:node:{node}"), Some("system:nodes"))
}

impl Member {
    fn new(layout: &Layout, place: Place) -> Self {
        let servers = Servers::new(place.servers.clone());
        Self { place, pki: layout.pki(), servers, serving_lock: tokio::sync::Mutex::default() }
    }

    /// What a data directory remembers of an earlier `join`.
    pub(crate) fn open(layout: &Layout) -> anyhow::Result<Option<Self>> {
        let text = match std::fs::read_to_string(layout.member()) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            text => text.with_context(|| format!("read {}", layout.member().display()))?,
        };
        let place: Place = serde_json::from_str(&text)
            .with_context(|| format!("read {}", layout.member().display()))?;
        Ok(Some(Self::new(layout, place)))
    }

    /// Makes this machine a member: `newcomer` is the API server as one with a bootstrap token sees it. What is written is
    /// complete or says nothing.
    pub(crate) async fn enroll(
        layout: &Layout,
        place: Place,
        ca: &str,
        newcomer: Channel,
        ctx: &Context,
    ) -> anyhow::Result<()> {
        let member = Self::new(layout, place);
        daemon::private_files::create_dir(&member.pki)
            .with_context(|| format!("create {}", member.pki.display()))?;
        if layout.member().exists()
            && let Ok(known_ca) = member.ca()
        {
            ensure!(
                auth::pubkey_pin::fingerprint(&known_ca)? == auth::pubkey_pin::fingerprint(ca)?,
                "{} belongs to another cluster. Run 'ironclad down --purge' first",
                layout.dir().display()
            );
        }
        let name = &member.place.node;
        let signer = "kubernetes.io/kube-apiserver-client-kubelet";
        let client = Client::new(newcomer, "ironclad-join");
        let previous = read_pair(&member.pki, NODE)?;
        let pair = certificate(&client, signer, &subject(name), previous.as_ref(), ctx).await?;
        write_file(&member.pki.join("ca.crt"), ca)?;
        write_pair(&member.pki, NODE, &pair)?;
        member.renew(ctx).await?;
        member.place.write(layout)
    }

    /// The API server as the user of this certificate sees it.
    pub(crate) fn channel(&self, file: &str) -> anyhow::Result<Channel> {
        let pair = self.pair(file)?;
        let tls =
            ClientTls { ca: self.ca()?, identity: Some((pair.cert, pair.key)), server_name: None };
        daemon::net::channel::connect_any(&self.servers, Some(&tls))
    }

    /// The API server as this node sees it.
    pub(crate) fn client(&self) -> anyhow::Result<Client> {
        Ok(Client::new(self.channel(NODE)?, "ironclad-join"))
    }

    fn ca(&self) -> anyhow::Result<String> {
        let path = self.pki.join("ca.crt");
        std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    }

    fn pair(&self, file: &str) -> anyhow::Result<Pair> {
        read_pair(&self.pki, file)?.with_context(|| format!("{file}: there is no certificate"))
    }

    /// Waits a short while for the Node to exist. Any other error is left to the caller's retries.
    pub(crate) async fn wait_for_registration(&self) {
        let Ok(client) = self.client() else { return };
        let registered = async {
            while client.get::<Node>("", &self.place.node).await.is_err_and(|e| e.is_not_found()) {
                tokio::time::sleep(REGISTRATION_POLL_INTERVAL).await;
            }
        };

        if tokio::time::timeout(REGISTRATION_TIMEOUT, registered).await.is_err() {
            tracing::info!(node = self.place.node, "the Node is not registered yet");
        }
    }

    /// Checks that the node's client certificate can still authenticate it.
    pub(crate) fn check_node_certificate(&self) -> anyhow::Result<()> {
        let problem = match read_pair(&self.pki, NODE)? {
            None => "is missing",
            Some(pair) if !key_matches(&pair) => "is damaged",
            Some(pair) if is_expired(&pair, &daemon::Clock::system()) => "has expired",
            Some(_) => return Ok(()),
        };

        bail!(
            "the client certificate of node {:?} {problem}. Run 'ironclad token create' on a \
             control-plane host, then run the command that it prints on this host",
            self.place.node
        )
    }

    /// What this node serves with at its addresses. The certificate is given when the node has registered itself.
    pub(crate) async fn serving(
        &self,
        addresses: &str,
        ctx: &Context,
    ) -> anyhow::Result<ServerTls> {
        let _lock = self.serving_lock.lock().await;
        let previous = read_pair(&self.pki, SERVING)?.filter(key_matches);
        if let Some(pair) = previous.as_ref().filter(|pair| !is_due(pair, ctx)) {
            return self.server_tls(pair.clone());
        }

        let client = self.client()?;
        let signer = "kubernetes.io/kubelet-serving";
        let name = &self.place.node;
        let by_address = subject(name).serving(addresses.split(','));
        let by_name = by_address.clone().serving(name.parse::<IpAddr>().is_err().then_some(name));

        // The API server connects by address, so a node with a reserved name can do without it.
        let pair = match certificate(&client, signer, &by_name, previous.as_ref(), ctx).await {
            Err(error) if error.is::<RequestRejected>() => {
                tracing::info!(%error, "requesting a serving certificate without the node name");
                certificate(&client, signer, &by_address, previous.as_ref(), ctx).await?
            }
            other => other?,
        };
        write_pair(&self.pki, SERVING, &pair)?;
        self.server_tls(pair)
    }

    /// Waits until the node has a valid serving certificate. Returns `None` on shutdown.
    ///
    /// Pods run without one, so a rejected request must not stop the node agent.
    pub(crate) async fn wait_for_serving(
        &self,
        addresses: &str,
        ctx: &Context,
    ) -> Option<ServerTls> {
        let obtain = async {
            let mut backoff = daemon::Backoff::new(Duration::from_secs(1), RETRY_PERIOD);
            loop {
                let result = match self.valid_serving_pair(ctx) {
                    Some(pair) => self.server_tls(pair),
                    None => self.serving(addresses, ctx).await,
                };
                match result {
                    Ok(tls) => return tls,
                    Err(error) => tracing::warn!(error = format!("{error:#}"), "{SERVING_FAILED}"),
                }
                tokio::time::sleep(backoff.delay()).await;
            }
        };

        ctx.shutdown.run_until_cancelled(obtain).await
    }

    /// Tells the user if the node is ready but has not obtained a serving certificate.
    pub(crate) async fn warn_if_not_serving(&self, layout: &Layout) {
        let obtained = async {
            while !self.pki.join(format!("{SERVING}.crt")).exists() {
                tokio::time::sleep(SERVING_POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(SERVING_TIMEOUT, obtained).await.is_ok() {
            return;
        }

        let log = std::fs::read_to_string(layout.log()).unwrap_or_default();
        let cause = log.lines().rfind(|line| line.contains(SERVING_FAILED));
        eprintln!(
            "warning: this node has no serving certificate yet, so 'kubectl logs' and 'kubectl \
             exec' fail for its pods.\n{}",
            cause.unwrap_or("Look for a pending request with 'kubectl get csr'.")
        );
    }

    fn valid_serving_pair(&self, ctx: &Context) -> Option<Pair> {
        let pair = read_pair(&self.pki, SERVING).ok().flatten();
        pair.filter(|pair| key_matches(pair) && !is_expired(pair, &ctx.clock))
    }

    fn server_tls(&self, pair: Pair) -> anyhow::Result<ServerTls> {
        let client_ca = Some(self.ca()?);
        Ok(ServerTls { cert: pair.cert, key: pair.key, client_ca, client_required: true })
    }

    /// Renews what is due or missing of the certificates with which this machine asks; whether there was any.
    pub(crate) async fn renew(&self, ctx: &Context) -> anyhow::Result<bool> {
        self.check_node_certificate()?;

        let client = self.client()?;
        let mut renewed = false;
        let own = subject(&self.place.node);
        let general = "kubernetes.io/kube-apiserver-client";
        let wanted = [
            (NODE, "kubernetes.io/kube-apiserver-client-kubelet", own),
            (PROXY.file, general, Subject::client(PROXY.user, None)),
            (DNS.file, general, Subject::client(DNS.user, None)),
        ];
        for (file, signer, subject) in wanted {
            let current = read_pair(&self.pki, file)?;
            let current = current.filter(|pair| key_matches(pair) && !is_due(pair, ctx));
            if current.as_ref().is_some_and(|pair| !self.lacks_binding(pair)) {
                continue;
            }

            let pair = certificate(&client, signer, &subject, None, ctx).await?;
            // A control plane of an earlier release adds no binding, so nothing would be gained.
            if current.is_none() || !self.lacks_binding(&pair) {
                write_pair(&self.pki, file, &pair)?;
                renewed = true;
            }
        }
        Ok(renewed)
    }

    /// Returns whether `pair` is a proxy or DNS certificate that is not bound to this node.
    fn lacks_binding(&self, pair: &Pair) -> bool {
        let user = auth::pki::der(&pair.cert).ok().and_then(|der| User::from_certificate(&der));

        user.is_some_and(|user| {
            node_component::is_node_component(&user.name)
                && node_component::bound_node(&user) != Some(&self.place.node)
        })
    }

    /// Returns when certificates were renewed: who uses them has to begin anew.
    pub(crate) async fn renewed(&self, addresses: &[IpAddr], ctx: &Context) {
        // At once: a machine that was switched off may have little time left.
        let mut period = tokio::time::interval(RENEW_PERIOD);
        let mut backoff = daemon::Backoff::new(Duration::from_secs(1), RENEW_PERIOD);
        loop {
            period.tick().await;
            match self.renew_all(addresses, ctx).await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(error = format!("{error:#}"), "certificates not renewed");
                    period.reset_after(backoff.delay());
                }
            }

            // Legacy certificates stop working as soon as the whole cluster has been upgraded.
            let is_legacy = |file| self.pair(file).is_ok_and(|pair| self.lacks_binding(&pair));
            if is_legacy(PROXY.file) || is_legacy(DNS.file) {
                period.reset_after(backoff.delay().min(RETRY_PERIOD));
            }
        }
    }

    /// Renews the client certificates or else the serving certificate. Returns whether any was due.
    async fn renew_all(&self, addresses: &[IpAddr], ctx: &Context) -> anyhow::Result<bool> {
        if self.renew(ctx).await? {
            return Ok(true);
        }

        let is_serving_due = read_pair(&self.pki, SERVING)?.is_some_and(|pair| is_due(&pair, ctx));
        if is_serving_due {
            self.serving(&crate::node::list(addresses), ctx).await?;
        }
        Ok(is_serving_due)
    }
}

/// The cluster denied a CertificateSigningRequest or failed to sign it.
#[derive(Debug, thiserror::Error)]
#[error("the cluster rejected the certificate request for {user}: {message}")]
struct RequestRejected {
    user: String,
    message: String,
}

fn is_expired(pair: &Pair, clock: &daemon::Clock) -> bool {
    auth::pki::life(&pair.cert).is_ok_and(|(_, until)| until <= clock.now().as_second())
}

fn is_due(pair: &Pair, ctx: &Context) -> bool {
    let now = ctx.clock.now().as_second();
    // What cannot be read is of no use either.
    auth::pki::life(&pair.cert).is_ok_and(|(from, until)| {
        #[allow(clippy::cast_precision_loss)] // seconds of years
        let part = (now - from) as f64 / (until - from).max(1) as f64;
        part >= RENEW_AT
    })
}

/// Asks the API for a certificate, and waits until it is signed. The request proves possession of
/// `previous`, if that is usable.
async fn certificate(
    client: &Client,
    signer: &str,
    subject: &Subject,
    previous: Option<&Pair>,
    ctx: &Context,
) -> anyhow::Result<Pair> {
    let (key, request) = auth::csr::make(subject)?;
    let proof =
        previous.and_then(|pair| previous_certificate::prove(pair, request.as_bytes()).ok());
    let role = if subject.hosts.is_empty() { "client auth" } else { "server auth" };
    let request: CertificateSigningRequest = serde_json::from_value(json!({
        "metadata": {"generateName": "ironclad-", "annotations": proof},
        "spec": {
            "request": ByteString(request.into_bytes()), "signerName": signer,
            "usages": ["digital signature", role],
        },
    }))?;
    let request = client.create(&request).await.context("ask for a certificate")?;
    let name = request.metadata.name.unwrap_or_default();
    let watching = ctx.child();
    let only = Select::all().fields(&format!("metadata.name={name}"));
    let cache = Cache::builder(client.clone()).kind::<CertificateSigningRequest>(only);
    let cache = cache.start(&watching);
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
    watching.shutdown.cancel();
    let Ok(cert) = signed else {
        bail!(
            "nobody has approved the request {name} for {CERTIFICATE_TIMEOUT:?}: kubectl certificate approve {name}"
        );
    };
    Ok(Pair { cert: cert?, key })
}

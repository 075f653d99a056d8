//! What makes this machine a member of a cluster elsewhere: its certificates, got by the API and renewed in time.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};
use auth::cluster::{read_pair, write_file, write_pair};
use auth::pki::{Pair, Subject};
use client::{Cache, Client, Select};
use daemon::channel::Servers;
use daemon::tls::{ClientTls, ServerTls};
use daemon::{Channel, Context};
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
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
}

/// A node as a user.
pub(crate) fn subject(node: &str) -> Subject {
    Subject::client(&format!("system:node:{node}"), Some("system:nodes"))
}

impl Member {
    fn new(layout: &Layout, place: Place) -> Self {
        let servers = Servers::new(place.servers.clone());
        Self { place, pki: layout.pki(), servers }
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
        write_file(&member.pki.join("ca.crt"), ca)?;
        let name = &member.place.node;
        let signer = "kubernetes.io/kube-apiserver-client-kubelet";
        let client = Client::new(newcomer, "ironclad-join");
        let pair = certificate(&client, signer, &subject(name), ctx).await?;
        write_pair(&member.pki, NODE, &pair)?;
        let client = member.client()?;
        let known = client.get::<k8s_openapi::api::core::v1::Node>("", name).await;
        if known.is_ok_and(|node| crate::board::NodeLine::from(&node).ready) {
            bail!(
                "the cluster has a node {name:?} already, and it is ready: give this one another --node-name"
            );
        }
        member.renew(ctx).await?;
        member.place.write(layout)
    }

    /// The API server as the user of this certificate sees it.
    pub(crate) fn channel(&self, file: &str) -> anyhow::Result<Channel> {
        let pair = self.pair(file)?;
        let tls =
            ClientTls { ca: self.ca()?, identity: Some((pair.cert, pair.key)), server_name: None };
        daemon::channel::connect_any(&self.servers, Some(&tls))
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

    /// What this node serves with at its addresses. The certificate is given when the node has registered itself.
    pub(crate) async fn serving(
        &self,
        addresses: &str,
        ctx: &Context,
    ) -> anyhow::Result<ServerTls> {
        let fresh = read_pair(&self.pki, SERVING)?.filter(|pair| !is_due(pair, ctx));
        let pair = match fresh {
            Some(pair) => pair,
            None => {
                let subject = subject(&self.place.node).serving([&self.place.node]);
                let subject = subject.serving(addresses.split(','));
                let signer = "kubernetes.io/kubelet-serving";
                let pair = certificate(&self.client()?, signer, &subject, ctx).await?;
                write_pair(&self.pki, SERVING, &pair)?;
                pair
            }
        };
        let client_ca = Some(self.ca()?);
        Ok(ServerTls { cert: pair.cert, key: pair.key, client_ca, client_required: true })
    }

    /// Renews what is due or missing of the certificates with which this machine asks; whether there was any.
    pub(crate) async fn renew(&self, ctx: &Context) -> anyhow::Result<bool> {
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
            if read_pair(&self.pki, file)?.is_none_or(|pair| is_due(&pair, ctx)) {
                let pair = certificate(&client, signer, &subject, ctx).await?;
                write_pair(&self.pki, file, &pair)?;
                renewed = true;
            }
        }
        Ok(renewed)
    }

    /// Returns when certificates were renewed: who uses them has to begin anew.
    pub(crate) async fn renewed(&self, ctx: &Context) {
        // At once: a machine that was switched off may have little time left.
        let mut period = tokio::time::interval(RENEW_PERIOD);
        let mut backoff = daemon::Backoff::new(Duration::from_secs(1), RENEW_PERIOD);
        loop {
            period.tick().await;
            let serving = read_pair(&self.pki, SERVING).ok().flatten();
            match self.renew(ctx).await {
                Ok(false) if serving.is_none_or(|pair| !is_due(&pair, ctx)) => {}
                Ok(_) => return,
                Err(error) => {
                    tracing::warn!(error = format!("{error:#}"), "certificates not renewed");
                    period.reset_after(backoff.delay());
                }
            }
        }
    }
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

/// Asks the API for a certificate, and waits until it is signed.
async fn certificate(
    client: &Client,
    signer: &str,
    subject: &Subject,
    ctx: &Context,
) -> anyhow::Result<Pair> {
    let (key, request) = auth::request::make(subject)?;
    let role = if subject.hosts.is_empty() { "client auth" } else { "server auth" };
    let request: CertificateSigningRequest = serde_json::from_value(json!({
        "metadata": {"generateName": "ironclad-"},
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
                    let why = condition.message.unwrap_or_default();
                    bail!("the cluster gives no certificate for {}: {why}", subject.name);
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

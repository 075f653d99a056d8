//! How a worker follows a rotation of the cluster's CA.
//!
//! The `cluster-info` ConfigMap announces the bundle. Many controllers may write ConfigMaps, so the
//! worker adopts it only if an API server that it already trusts presents the same bundle in its TLS
//! handshake.

use std::time::Duration;

use anyhow::Context as _;
use auth::ca_bundle;
use auth::cert_dir::write_file;
use client::{Client, Patch};
use daemon::Context;
use host::address::parse_server;
use host::data_dir::join_config::{JoinConfig, NOT_JOINED_MESSAGE};
use host::data_dir::{DataDir, write_if_changed};
use host::kubeconfig::{self, CLUSTER_INFO, CLUSTER_INFO_NAMESPACE};
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use serde_json::json;
use well_known::annotations::CA_BUNDLE;

use super::NodeCredentials;

/// The file in a worker's PKI directory with the UID of `cluster-info`. It identifies the cluster
/// even if a restore has brought back a CA that the worker does not know.
const CLUSTER_UID_FILE: &str = "cluster-uid";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of hex digits that identify a CA in the annotation and in command output.
const SHORT_FINGERPRINT_DIGITS: usize = 12;

/// Returns the start of each CA's fingerprint, in the order of the bundle and separated by commas.
pub(crate) fn bundle_id(bundle: &str) -> String {
    let shorten = |fingerprint: &String| {
        let digits = fingerprint.trim_start_matches("sha256:").chars();
        digits.take(SHORT_FINGERPRINT_DIGITS).collect::<String>()
    };
    Vec::from_iter(ca_bundle::fingerprints(bundle).iter().map(shorten)).join(",")
}

/// Records on the Node that it runs with `bundle`.
pub(crate) async fn report_bundle(
    client: &Client,
    node: &str,
    bundle: &str,
) -> Result<(), client::Error> {
    let patch = json!({"metadata": {"annotations": {CA_BUNDLE: bundle_id(bundle)}}});
    client.patch::<Node>("", node, Patch::Merge(patch)).await.map(drop)
}

/// Returns the bundle in `cluster-info` if it differs from `trusted`, and one of the API servers at
/// `urls` confirms it.
pub(crate) async fn confirmed_bundle(
    cluster_info: &ConfigMap,
    trusted: &str,
    urls: Vec<String>,
    ctx: &Context,
) -> anyhow::Result<Option<String>> {
    let kubeconfig = cluster_info.data.as_ref().and_then(|data| data.get("kubeconfig"));
    let announced = kubeconfig::parse_cluster_info(kubeconfig.context("no kubeconfig")?)?.ca;
    let announced = ca_bundle::certificates(&announced).concat();
    if announced == ca_bundle::certificates(trusted).concat() {
        return Ok(None);
    }

    let trusted = trusted.to_owned();
    let confirm = move || {
        let fetch_chain = |url: &String| {
            let (host, port) = parse_server(url).ok()?;
            auth::pubkey_pin::fetch_chain(&host, port, &trusted).ok()
        };
        let is_confirmed =
            urls.iter().filter_map(fetch_chain).any(|chain| confirms(&chain, &announced));
        is_confirmed.then_some(announced)
    };
    Ok(ctx.tasks.spawn_blocking(confirm).await?)
}

/// Records that this worker belongs to the cluster of `cluster_info`.
pub(crate) fn record_cluster(data_dir: &DataDir, cluster_info: &ConfigMap) -> anyhow::Result<()> {
    let uid = cluster_info.metadata.uid.as_deref().context("cluster-info has no UID")?;
    write_if_changed(&data_dir.pki().join(CLUSTER_UID_FILE), uid).map(drop)
}

/// Returns whether this worker has recorded the cluster of `cluster_info`.
pub(crate) fn is_recorded_cluster(data_dir: &DataDir, cluster_info: &ConfigMap) -> bool {
    let recorded = std::fs::read_to_string(data_dir.pki().join(CLUSTER_UID_FILE));
    recorded.is_ok_and(|uid| Some(uid) == cluster_info.metadata.uid)
}

/// Returns whether a server with this certificate `chain` runs with `bundle`.
fn confirms(chain: &str, bundle: &str) -> bool {
    chain.ends_with(bundle) && ca_bundle::is_issued_by(chain, bundle)
}

impl NodeCredentials {
    /// Returns the cluster's CA bundle if it differs from this node's.
    pub(crate) async fn new_ca_bundle(&self, ctx: &Context) -> anyhow::Result<Option<String>> {
        let client = self.client()?;
        let info = client.get::<ConfigMap>(CLUSTER_INFO_NAMESPACE, CLUSTER_INFO);
        let info = tokio::time::timeout(REQUEST_TIMEOUT, info).await??;
        if let Err(error) = record_cluster(&self.data_dir, &info) {
            tracing::debug!(%error, "failed to record the cluster's UID");
        }

        let urls = JoinConfig::read(&self.data_dir)?.context(NOT_JOINED_MESSAGE)?.servers;
        confirmed_bundle(&info, &self.ca()?, urls, ctx).await
    }

    /// Adopts a new CA bundle. The node's components must then restart.
    pub(crate) fn write_ca_bundle(&self, bundle: &str) -> anyhow::Result<()> {
        tracing::info!(bundle = bundle_id(bundle), "the cluster's CA bundle changed");
        Ok(write_file(&self.certificate_path("ca"), bundle)?)
    }

    /// Returns whether the certificate with this file name exists and is not from the CA that signs.
    pub(super) fn is_from_old_ca(&self, file: &str) -> bool {
        let certificate = std::fs::read_to_string(self.certificate_path(file)).ok();
        certificate.zip(self.ca().ok()).is_some_and(|(pem, ca)| !ca_bundle::is_issued_by(&pem, &ca))
    }

    /// Returns whether any of the node's certificates is not from the CA that signs.
    pub(super) fn depends_on_old_ca(&self) -> bool {
        super::CERTIFICATES.iter().any(|file| self.is_from_old_ca(file))
    }

    /// Tells the cluster which bundle the node uses, unless a certificate is still from an old CA.
    /// Call this after the components have loaded the files. Returns whether it did.
    pub(crate) async fn report_ca_bundle(&self) -> anyhow::Result<bool> {
        if self.depends_on_old_ca() {
            return Ok(false);
        }

        let client = self.client()?;
        let bundle = self.ca()?;
        let report = report_bundle(&client, &self.config.node, &bundle);
        tokio::time::timeout(REQUEST_TIMEOUT, report).await??;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use auth::pki::{CertKeyPair, CertificateAuthority, LEAF_VALIDITY, Subject};

    use super::*;

    #[test]
    fn worker_adopts_only_the_bundle_that_the_server_presents() {
        let generate = |name| CertificateAuthority::generate(name, 1_790_000_000).unwrap();
        let [old, new, forged] = ["old", "new", "forged"].map(generate);
        let [old_cert, new_cert, forged_cert] = [&old, &new, &forged].map(|ca| ca.certificate());

        let bundle = format!("{old_cert}{new_cert}");
        let pair = CertKeyPair { cert: bundle.clone(), key: old.pair().key.clone() };
        let server = Subject::client("server", None).serving(["localhost"]);
        let ca = CertificateAuthority::load(&pair).unwrap();
        let chain = ca.issue(&server, 1_790_000_000, LEAF_VALIDITY).unwrap().cert;

        assert!(confirms(&chain, &bundle));
        for other in
            ["", new_cert, &[new_cert, old_cert].concat(), &[&bundle, forged_cert].concat()]
        {
            assert!(!confirms(&chain, other));
        }
    }
}

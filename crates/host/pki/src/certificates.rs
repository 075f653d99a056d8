//! `ironclad certificate`: lists and renews this host's certificates, and rotates the cluster's keys.
//!
//! Upstream: `kubeadm certs check-expiration` and `kubeadm certs renew`.

pub mod coordinator;
mod dependents;

use std::time::Duration;

use anyhow::{Context as _, ensure};
use auth::User;
use auth::ca_bundle;
use auth::cert_dir::write_file;
use host::data_dir::DataDir;
use jiff::Timestamp;

use crate::admin_credentials;
use crate::credentials::trust::bundle_id;
use crate::key_rotation::read_pki_file;

const RENEWAL_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// One certificate on this host.
#[derive(Debug)]
pub struct CertificateInfo {
    /// Its file, relative to the PKI directory, or the name of a kubeconfig.
    pub file: String,
    /// The common name.
    pub subject: String,
    /// The organizations, which are the user's groups.
    pub groups: Vec<String>,
    /// The expiry time (`notAfter`).
    pub expires: Timestamp,
    /// The start of the fingerprint of the CA that signed it. `None` if this host does not trust one.
    pub issuer: Option<String>,
}

/// Lists the certificates in the PKI and in the administrator's kubeconfigs.
///
/// # Errors
/// If the host has no PKI, or a certificate cannot be read or parsed.
pub fn list(data_dir: &DataDir) -> anyhow::Result<Vec<CertificateInfo>> {
    check_has_cluster(data_dir)?;
    let mut certificates = Vec::new();

    for (prefix, dir) in [("", data_dir.pki()), ("store/", data_dir.store_pki())] {
        if !prefix.is_empty() && !dir.exists() {
            continue;
        }

        let bundle = read_pki_file(&dir, "ca.crt")?;
        for ca in ca_bundle::certificates(&bundle) {
            certificates.push(parse_certificate(format!("{prefix}ca.crt"), &ca, &bundle)?);
        }

        let entries = dir.read_dir().with_context(|| format!("cannot list {}", dir.display()))?;
        let names = entries.flatten().flat_map(|e| e.file_name().into_string());
        let mut names = Vec::from_iter(names.filter(|n| n.ends_with(".crt") && n != "ca.crt"));
        names.sort();
        for name in names {
            certificates.push(parse_certificate(
                format!("{prefix}{name}"),
                &read_pki_file(&dir, &name)?,
                &bundle,
            )?);
        }
    }

    let bundle = read_pki_file(&data_dir.pki(), "ca.crt")?;
    for path in [data_dir.kubeconfig(), data_dir.super_admin_kubeconfig()] {
        if let Some(pair) = admin_credentials::read_certificate(&path) {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            certificates.push(parse_certificate(name, &pair.cert, &bundle)?);
        }
    }

    Ok(certificates)
}

fn parse_certificate(file: String, pem: &str, bundle: &str) -> anyhow::Result<CertificateInfo> {
    let validity =
        auth::pki::validity_period(pem).with_context(|| format!("cannot parse {file}"))?;
    let mut user = User::from_certificate(&auth::pki::der(pem)?).unwrap_or_default();
    user.groups.retain(|group| group != auth::identity::AUTHENTICATED);

    let cas = ca_bundle::certificates(bundle);
    let issuer = cas.iter().find(|ca| ca_bundle::is_issued_by(pem, ca)).map(|ca| bundle_id(ca));

    Ok(CertificateInfo {
        file,
        subject: user.name,
        groups: user.groups,
        expires: Timestamp::from_second(validity.not_after)?,
        issuer,
    })
}

/// Returns the IDs of this host's service account keys, starting with the one that signs. A worker
/// has none.
///
/// # Errors
/// If `sa.key` cannot be read or parsed.
pub fn service_account_key_ids(data_dir: &DataDir) -> anyhow::Result<Vec<String>> {
    if !data_dir.pki().join("sa.key").exists() {
        return Ok(Vec::new());
    }

    let keys = read_pki_file(&data_dir.pki(), "sa.key")?;
    Ok(auth::token::TokenSigner::load(&keys, "").context("cannot parse sa.key")?.key_ids())
}

/// Asks the host agent to give all certificates of this host new keys, and to restart its daemons.
/// A stopped host does so when it starts.
///
/// # Errors
/// If the host has no cluster.
pub fn request_renewal(data_dir: &DataDir) -> anyhow::Result<()> {
    check_has_cluster(data_dir)?;
    Ok(write_file(&data_dir.renewal_request_file(), "")?)
}

/// Waits until the daemons have restarted with the certificates of [`request_renewal`].
pub async fn wait_for_renewal(data_dir: &DataDir) {
    while data_dir.renewal_request_file().exists() {
        tokio::time::sleep(RENEWAL_POLL_INTERVAL).await;
    }
}

fn check_has_cluster(data_dir: &DataDir) -> anyhow::Result<()> {
    data_dir.check_visible()?;
    ensure!(
        data_dir.has_cluster(),
        "no cluster found in {}. Run this command on one of the cluster's hosts, and pass \
         --data-dir if it does not use the default.",
        data_dir.dir().display()
    );
    Ok(())
}

//! Reads and ages the certificate with which a control-plane host manages its cluster.

use anyhow::Context as _;
use auth::cert_dir::{COMPONENTS, read_pair, write_pair};
use auth::pki::{CertificateAuthority, LEAF_VALIDITY, Subject};
use integration_tests::Cluster;

/// Returns the certificate as PEM.
pub(crate) fn read(cluster: &Cluster) -> anyhow::Result<String> {
    Ok(read_pair(&cluster.dir().join("pki"), "admin")?.context("no admin certificate")?.cert)
}

/// Replaces the certificate with one that is valid but due for renewal, and returns that. Call this
/// after the start, which would renew it.
pub(crate) fn make_due(cluster: &Cluster) -> anyhow::Result<String> {
    let dir = cluster.dir().join("pki");
    let ca = CertificateAuthority::load(&read_pair(&dir, "ca")?.context("no CA")?)?;
    let [(file, user, group), ..] = COMPONENTS;

    let issued_at = jiff::Timestamp::now() - LEAF_VALIDITY * 8 / 10;
    let pair = ca.issue(&Subject::client(user, group), issued_at.as_second(), LEAF_VALIDITY)?;
    write_pair(&dir, file, &pair)?;
    Ok(pair.cert)
}

//! Issues the certificates that a control-plane host's daemons start with.

use std::net::IpAddr;
use std::path::PathBuf;

use auth::cert_dir::{API_HOSTS, COMPONENTS, CertDir, read_pair, usable_period, write_file};
use auth::node_component::CONTROL_PLANE_CREDENTIAL_ID;
use auth::pki::Subject;
use host::address;
use host::data_dir::DataDir;
use host::facts::HostFacts;
use host::settings::{ClusterSection, Settings};
use membership::identity::open_pki;
use membership::members;

use crate::credentials::{NODE_CERT, SERVING_CERT, node_subject};

/// File name of the API server's certificate, with which it also calls the node agents.
pub const API_CERT: &str = "apiserver";

/// File name of the certificate, in `system:masters`, of the tasks that manage the cluster itself.
pub const ADMIN_CERT: &str = "admin";

/// What the request of `ironclad certificate rotate` says once the certificates are on disk. The
/// request stays until the daemons run with them.
const ISSUED: &str = "issued";

/// Issues each certificate that is missing, due, or lacks one of the host's names. After `ironclad
/// certificate rotate`, issues all of them. On the first start, this also creates the CAs.
///
/// # Errors
/// Returns a [`daemon::PermanentError`] if a CA is missing or invalid.
pub fn ensure_certificates(settings: &Settings, host: &HostFacts) -> anyhow::Result<()> {
    let data_dir = &settings.data_dir;
    let pki = open_pki(&data_dir.pki())?;
    let is_renewal = is_renewal_requested(data_dir);
    let issue = |pki: &CertDir, file: &str, subject: &Subject| match is_renewal {
        true => pki.reissue_certificate(file, subject),
        false => pki.ensure_certificate(file, subject),
    };

    for (file, user, group) in COMPONENTS {
        issue(&pki, file, &Subject::client(user, group))?;
    }
    pki.ensure_component_credentials()?;

    if host.has_node {
        let subject = node_subject(&host.node_name);
        let credential_id = Some(CONTROL_PLANE_CREDENTIAL_ID.to_owned());
        issue(&pki, NODE_CERT, &Subject { credential_id, ..subject.clone() })?;

        let addresses = host.addresses.iter().map(IpAddr::to_string);
        issue(&pki, SERVING_CERT, &subject.serving([&host.node_name]).serving(addresses))?;
    }

    if settings.store_dir().is_some() {
        let subject = members::certificate_subject(host.member_address);
        issue(&open_pki(&data_dir.store_pki())?, members::CERTIFICATE, &subject)?;
        host.member_address.map_or(Ok(()), |address| members::record_address(data_dir, address))?;
    }

    // A secondary address that the host gains is no reason to restart the API server.
    let configured = configured_api_subject(&settings.cluster, host);
    let existing = read_pair(&data_dir.pki(), API_CERT)?;
    if is_renewal || !existing.is_some_and(|pair| pki.is_current(&pair, &configured)) {
        reissue_api_certificate(settings, host)?;
    }

    if is_renewal {
        write_file(&data_dir.renewal_request_file(), ISSUED)?;
    }
    Ok(())
}

/// Issues the API server's certificate for exactly the names that the host has now. Call this before
/// each start of the API server.
///
/// # Errors
/// If the CA is missing, or the certificate cannot be written.
pub fn reissue_api_certificate(settings: &Settings, host: &HostFacts) -> anyhow::Result<()> {
    let mut subject = configured_api_subject(&settings.cluster, host);
    if !settings.data_dir.is_in_image() {
        subject.hosts.extend([address::default_node_name(), "::1".to_owned()]);
        subject.hosts.extend(address::interface_addresses().iter().map(IpAddr::to_string));
    }

    subject.hosts.sort();
    subject.hosts.dedup();
    open_pki(&settings.data_dir.pki())?.reissue_certificate(API_CERT, &subject)?;
    Ok(())
}

/// Returns the names and addresses that the settings ask for.
fn configured_api_subject(cluster: &ClusterSection, host: &HostFacts) -> Subject {
    let mut addresses = host.addresses.to_vec();
    addresses.extend([cluster.api_service_address(), cluster.api_listen.ip()]);
    addresses.extend(cluster.advertise_address);
    addresses.extend(cluster.api_vip);

    Subject::client("kube-apiserver", None)
        .serving(API_HOSTS)
        .serving([format!("kubernetes.default.svc.{}", cluster.cluster_domain)])
        .serving([&host.node_name])
        .serving(addresses.iter().map(IpAddr::to_string))
        .serving(&cluster.tls_san)
}

/// The files of the certificates that [`ensure_certificates`] renews. The directories may hold others,
/// such as those of a node that the host no longer runs.
pub struct RenewedCertificates(Vec<PathBuf>);

impl RenewedCertificates {
    /// Lists them for a control-plane host.
    #[must_use]
    pub fn new(data_dir: &DataDir, cluster: &ClusterSection, host: &HostFacts) -> Self {
        let path = |dir: PathBuf, name: &str| dir.join(format!("{name}.crt"));

        let mut names = COMPONENTS.map(|(file, ..)| file).to_vec();
        names.push(API_CERT);
        if host.has_node {
            names.extend([NODE_CERT, SERVING_CERT]);
        }

        let mut files: Vec<_> = names.iter().map(|name| path(data_dir.pki(), name)).collect();
        if cluster.store_endpoints.is_empty() {
            files.push(path(data_dir.store_pki(), members::CERTIFICATE));
        }
        Self(files)
    }

    /// Returns whether one of them is due at `now`, in Unix seconds, or not yet valid. It reads the
    /// files, because time passes and the clock may be set between their issue and the daemons' start.
    #[must_use]
    pub fn is_any_due(&self, now: i64) -> bool {
        let certificates = self.0.iter().filter_map(|file| std::fs::read_to_string(file).ok());
        certificates.filter_map(|cert| usable_period(&cert)).any(|period| !period.contains(&now))
    }
}

/// Returns whether `ironclad certificate rotate` waits for new certificates.
#[must_use]
pub fn is_renewal_requested(data_dir: &DataDir) -> bool {
    std::fs::read_to_string(data_dir.renewal_request_file()).is_ok_and(|state| state != ISSUED)
}

/// Tells `ironclad certificate rotate` that the daemons run with the certificates that it asked for.
///
/// # Errors
/// If the request cannot be removed.
pub fn confirm_renewal(data_dir: &DataDir) -> anyhow::Result<()> {
    if is_renewal_requested(data_dir) { Ok(()) } else { data_dir.finish_renewal() }
}

//! Metrics about what a daemon needs from its host: valid certificates and disk space.

use std::path::{Path, PathBuf};

use rustix::fs::{StatVfs, statvfs};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::{GaugeVec, MetricSet, Metrics, Sample, SampledGauge};

#[derive(Clone, Default)]
struct CertificateExpiry(GaugeVec<1>);

impl MetricSet for CertificateExpiry {
    fn register(registry: &Metrics) -> Self {
        let expiry = Self::default();
        let help = "When a certificate in use expires, in seconds since the Unix epoch";
        registry.register(
            "ironclad_certificate_expiration_timestamp_seconds",
            help,
            expiry.0.clone(),
        );
        expiry
    }
}

/// Exports when the certificates in these PEM files expire. Unreadable files are skipped.
///
/// The files are read now and not on each scrape, because the daemon keeps using what it has
/// loaded.
pub fn track_certificates(registry: &Metrics, files: impl IntoIterator<Item = impl AsRef<Path>>) {
    let expiry = registry.get_or_register::<CertificateExpiry>();

    for file in files {
        let Some(not_after) = std::fs::read(&file).ok().and_then(|pem| not_after(&pem)) else {
            continue;
        };

        let label = file.as_ref().display().to_string();
        expiry.0.get_or_create(&[("file", label.into())]).set(not_after);
    }
}

/// Returns `notAfter` of the first certificate in `pem`, in Unix seconds.
fn not_after(pem: &[u8]) -> Option<i64> {
    crate::certificate::not_after(&CertificateDer::from_pem_slice(pem).ok()?)
}

/// Exports the size and free space of the filesystem that holds the daemon's `data_dir`.
pub fn track_filesystem(registry: &Metrics, data_dir: &Path) {
    let gauge = |blocks: fn(&StatVfs) -> u64| {
        let path = PathBuf::from(data_dir);
        SampledGauge::new(move || {
            let bytes = statvfs(&path).map(|stats| blocks(&stats) as f64 * stats.f_frsize as f64);
            Vec::from_iter(
                bytes.map(|bytes| Sample::new(bytes).label("path", &path.to_string_lossy())),
            )
        })
    };

    let help = "Size of the filesystem that holds the data directory, in bytes";
    registry.register("ironclad_filesystem_size_bytes", help, gauge(|stats| stats.f_blocks));

    let help = "Free space for unprivileged users on that filesystem, in bytes";
    registry.register("ironclad_filesystem_avail_bytes", help, gauge(|stats| stats.f_bavail));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_is_read_from_the_first_certificate_block() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = rcgen::CertificateParams::default();
        params.not_after = rcgen::date_time_ymd(2033, 5, 18);
        let pem = key.serialize_pem() + &params.self_signed(&key).unwrap().pem();

        assert_eq!(not_after(pem.as_bytes()), Some(1_999_987_200));
        assert_eq!(not_after(b"not a certificate"), None);
    }
}

//! What only a control-plane host knows, because it is in files and not in the API.

use jiff::Timestamp;

/// Why the host's files could not be read.
pub type HostError = Box<dyn std::error::Error + Send + Sync>;

/// The control-plane host on which the console runs. Its methods may block.
pub trait Host: Send + Sync {
    /// Lists the backups of the cluster's objects.
    ///
    /// # Errors
    /// If the settings or the backup directory cannot be read.
    fn backups(&self) -> Result<HostBackups, HostError>;

    /// Lists the certificates of the cluster's components on this host.
    ///
    /// # Errors
    /// If a certificate cannot be read.
    fn certificates(&self) -> Result<Vec<HostCertificate>, HostError>;
}

/// The backups that a host has taken.
#[derive(Debug)]
pub struct HostBackups {
    /// The state of the schedule, as `ironclad status` words it.
    pub summary: String,
    /// Whether the schedule works and all backups could be listed.
    pub is_healthy: bool,
    /// Newest first.
    pub files: Vec<HostBackup>,
}

/// One backup in the backup directory or the bucket.
#[derive(Debug)]
pub struct HostBackup {
    /// When it was taken.
    pub created_at: Timestamp,
    /// Why it was taken, such as `scheduled`.
    pub trigger: &'static str,
    /// Its size.
    pub bytes: u64,
    /// Whether the file is encrypted.
    pub is_encrypted: bool,
    /// Its path or `s3://` URL.
    pub location: String,
}

/// One certificate of a component.
#[derive(Debug)]
pub struct HostCertificate {
    /// Its file, relative to the PKI directory.
    pub file: String,
    /// The common name.
    pub subject: String,
    /// The `notAfter` time.
    pub expires: Timestamp,
}

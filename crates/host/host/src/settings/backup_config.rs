//! The `[backup]` section.

use std::path::PathBuf;

use age::secrecy::{ExposeSecret as _, SecretString};
use anyhow::{Context as _, bail, ensure};
use daemon::ListenAddress;
use daemon::config::value::optional;
use serde::{Deserialize, Serialize};

use crate::data_dir::{BACKUP_DIRECTORY, DataDir};

/// The `[backup]` section of `ironclad.toml`. It applies to control-plane hosts. All keys but `dir`,
/// `allow_unencrypted` and `metrics_listen` are cluster-wide.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BackupConfig {
    /// Seconds between scheduled backups. 0 turns them off.
    pub interval_s: u64,
    /// How many of the last scheduled backups are kept, and how many from before upgrades. Manual backups are
    /// never deleted.
    pub keep: usize,
    /// For how many hours the last scheduled backup of each is kept too.
    pub keep_hourly: u32,
    /// The same for days.
    pub keep_daily: u32,
    /// The same for weeks.
    pub keep_weekly: u32,
    /// The same for months.
    pub keep_monthly: u32,
    /// For how many days the backups of a deleted claim are kept.
    pub keep_deleted_days: u32,
    /// GiB of backups of a namespace's deleted claims. Beyond that, they expire after three days.
    pub deleted_quota_gib: u32,
    /// MiB of a volume's backups that are read back after each backup, and on each day without one.
    pub verify_mib: u32,
    /// Seconds between rehearsals of the restore of each namespace with volumes. 0 turns them off.
    pub rehearsal_interval_s: u32,
    /// Directory for backups. A relative path is in the data directory.
    pub dir: PathBuf,
    /// Take a backup before another release first opens the store.
    pub before_upgrade: bool,
    /// Encrypt backups with the passphrase in this file.
    #[serde(with = "optional")]
    pub passphrase_file: Option<PathBuf>,
    /// Encrypt backups to these age public keys (`age1…`).
    pub recipients: Vec<String>,
    /// Let backups leave this host without encryption. They contain the CA's key and all Secrets.
    pub allow_unencrypted: bool,
    /// With one service per daemon, the address on which the host agent serves its metrics, without
    /// TLS or authentication. Empty disables it. In a single process, the API server serves them.
    pub metrics_listen: ListenAddress,
    /// An S3-compatible bucket that receives a copy of scheduled and manual backups.
    pub s3: S3Config,
}

/// The `[backup.s3]` section. Empty values fall back to the `AWS_*` environment variables.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct S3Config {
    /// The bucket and an optional prefix, as `s3://BUCKET/PREFIX`. Empty turns uploads off.
    pub url: String,
    /// URL of the server, such as `https://s3.example.com`. Defaults to Amazon S3.
    pub endpoint: String,
    /// The bucket's region.
    pub region: String,
    /// The access key ID. Without one, the credentials of the cloud instance are used.
    pub access_key_id: String,
    /// The secret access key.
    pub secret_access_key: String,
    /// PEM file with CA certificates to trust for the endpoint, in addition to the system's.
    #[serde(with = "optional")]
    pub ca_file: Option<PathBuf>,
}

impl Default for BackupConfig {
    fn default() -> Self {
        Self {
            interval_s: 12 * 3600,
            keep: 5,
            keep_hourly: 24,
            keep_daily: 7,
            keep_weekly: 4,
            keep_monthly: 6,
            keep_deleted_days: 30,
            deleted_quota_gib: 100,
            verify_mib: 1024,
            rehearsal_interval_s: 0,
            dir: BACKUP_DIRECTORY.into(),
            before_upgrade: true,
            passphrase_file: None,
            recipients: Vec::new(),
            allow_unencrypted: false,
            metrics_listen: ListenAddress::loopback(2382),
            s3: S3Config::default(),
        }
    }
}

impl BackupConfig {
    /// Returns how often to look at an unchanged target, if that is `for_directory` where it is free.
    /// A bucket charges for each request.
    #[must_use]
    pub fn check_interval(&self, for_directory: std::time::Duration) -> std::time::Duration {
        const FOR_BUCKET_S: u64 = 3600;
        let seconds = match self.interval_s {
            _ if self.s3.url.is_empty() => 0,
            0 => FOR_BUCKET_S,
            interval_s => interval_s.min(FOR_BUCKET_S),
        };
        for_directory.max(std::time::Duration::from_secs(seconds))
    }

    /// Checks the values, and resolves `dir`. Each message starts with the key.
    pub(super) fn validate(&mut self, data_dir: &DataDir) -> anyhow::Result<()> {
        self.dir = data_dir.resolve(&self.dir, BACKUP_DIRECTORY);
        ensure!(self.keep > 0, "keep must be at least 1. To turn backups off, set interval_s to 0");
        ensure!(self.keep_deleted_days > 0, "keep_deleted_days must be at least 1");
        ensure!(self.verify_mib > 0, "verify_mib must be at least 1");
        ensure!(
            self.passphrase_file.is_none() || self.recipients.is_empty(),
            "recipients cannot be combined with passphrase_file"
        );

        for (key, path) in
            [("passphrase_file", &self.passphrase_file), ("s3.ca_file", &self.s3.ca_file)]
        {
            ensure!(path.as_ref().is_none_or(|path| path.is_absolute()), "{key} must be absolute");
        }

        for recipient in &self.recipients {
            parse_recipient(recipient).context("recipients")?;
        }

        let bucket = self.s3.url.strip_prefix("s3://").and_then(|rest| rest.split('/').next());
        ensure!(
            self.s3.url.is_empty() || bucket.is_some_and(|bucket| !bucket.is_empty()),
            "s3.url must have the form s3://BUCKET/PREFIX"
        );
        Ok(())
    }
}

/// A new key pair for the backups.
#[derive(Debug)]
pub struct RecoveryKey {
    /// The public key, for `backup.recipients`.
    pub recipient: String,
    identity: SecretString,
}

impl RecoveryKey {
    /// Generates an X25519 key, which is short enough to write down, and which every `age` reads.
    #[must_use]
    #[allow(deprecated)]
    pub fn generate() -> Self {
        let identity = age::x25519::Identity::generate();
        Self { recipient: identity.to_public().to_string(), identity: identity.to_string() }
    }

    /// Returns the private key, in the format of `age-keygen`.
    #[must_use]
    pub fn identity_file(&self) -> String {
        format!("# public key: {}\n{}\n", self.recipient, self.identity.expose_secret())
    }
}

/// Parses an age public key, classic (`age1…`) or post-quantum (`age1pq1…`).
///
/// # Errors
/// If `key` is neither.
#[allow(deprecated)] // `age-keygen` creates X25519 keys by default.
pub fn parse_recipient(key: &str) -> anyhow::Result<Box<dyn age::Recipient>> {
    if let Ok(recipient) = key.parse::<age::x25519::Recipient>() {
        return Ok(Box::new(recipient));
    }

    // The error does not quote the value, which may be a private key that was pasted by mistake.
    match key.parse::<age::pq::Recipient>() {
        Ok(recipient) => Ok(Box::new(recipient)),
        Err(_) => bail!("a recipient must be an age public key, such as age1…"),
    }
}

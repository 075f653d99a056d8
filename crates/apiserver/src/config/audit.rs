//! Settings for the audit log.

use std::path::{Path, PathBuf};

use daemon::PermanentError;
use daemon::config::value::optional;
use serde::{Deserialize, Serialize};

const DEFAULT_LOG_PATH: &str = "audit/audit.log";

/// Settings for the audit log.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuditConfig {
    /// Record requests with the default policy.
    pub enabled: bool,
    /// Path to an audit `Policy`. Setting it also enables auditing. kube-apiserver:
    /// `--audit-policy-file`.
    #[serde(with = "optional")]
    pub policy_file: Option<PathBuf>,
    /// The log backend.
    pub log: AuditLogConfig,
    /// The webhook backend.
    pub webhook: AuditWebhookConfig,
}

impl AuditConfig {
    /// Returns whether requests are recorded.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.enabled || self.policy_file.is_some()
    }

    /// Selects `audit/audit.log` below `directory` if auditing is on and no backend is configured.
    pub fn default_log_to(&mut self, directory: &Path) {
        if self.is_enabled() && !self.has_backend() {
            self.log.path = Some(directory.join(DEFAULT_LOG_PATH));
        }
    }

    fn has_backend(&self) -> bool {
        self.log.path.is_some() || self.webhook.config_file.is_some()
    }

    /// Rejects settings that would silently record nothing.
    pub(crate) fn validate(&self) -> Result<(), PermanentError> {
        if self.webhook.batch_max_size == 0 || self.webhook.buffer_size == 0 {
            return Err(PermanentError(
                "apiserver.audit.webhook.batch_max_size and buffer_size must be at least 1.".into(),
            ));
        }

        if self.has_backend() && !self.is_enabled() {
            tracing::warn!("no audit events are recorded until apiserver.audit.enabled is set");
        }
        Ok(())
    }
}

/// Settings for the audit log file.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuditLogConfig {
    /// The file to write, or `-` for standard output. Without any backend, a cluster writes
    /// `audit/audit.log` in its data directory. kube-apiserver: `--audit-log-path`.
    #[serde(with = "optional")]
    pub path: Option<PathBuf>,
    /// The size in MiB at which the file is rotated, or 0 for never. kube-apiserver:
    /// `--audit-log-maxsize`.
    pub max_size_mb: u64,
    /// The number of rotated files to keep, or 0 for all. kube-apiserver: `--audit-log-maxbackup`.
    pub max_backups: usize,
    /// The days to keep a rotated file, or 0 for no limit. kube-apiserver: `--audit-log-maxage`.
    pub max_age_days: u32,
    /// `blocking` serves requests even if the log cannot be written, and `blocking-strict` rejects
    /// them. kube-apiserver: `--audit-log-mode`.
    pub mode: AuditLogMode,
}

impl Default for AuditLogConfig {
    fn default() -> Self {
        Self {
            path: None,
            max_size_mb: 100,
            max_backups: 10,
            max_age_days: 30,
            mode: AuditLogMode::Blocking,
        }
    }
}

/// What happens to requests while the audit log cannot be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AuditLogMode {
    /// They are served, and their events are lost.
    Blocking,
    /// Those that the policy records fail with status 500.
    BlockingStrict,
}

/// Settings for the audit webhook.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuditWebhookConfig {
    /// Path to a kubeconfig file with the webhook's URL and credentials. kube-apiserver:
    /// `--audit-webhook-config-file`.
    #[serde(with = "optional")]
    pub config_file: Option<PathBuf>,
    /// Maximum number of events in one request. kube-apiserver: `--audit-webhook-batch-max-size`.
    pub batch_max_size: usize,
    /// The seconds to wait for a batch to fill. kube-apiserver: `--audit-webhook-batch-max-wait`.
    pub batch_max_wait_s: u64,
    /// The number of events to buffer. Further ones are dropped. kube-apiserver:
    /// `--audit-webhook-batch-buffer-size`.
    pub buffer_size: usize,
}

impl Default for AuditWebhookConfig {
    fn default() -> Self {
        Self { config_file: None, batch_max_size: 400, batch_max_wait_s: 5, buffer_size: 10_000 }
    }
}

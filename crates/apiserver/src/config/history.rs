//! Settings of the journal of changes.

use std::path::PathBuf;

use daemon::Clock;
use daemon::config::value::optional;
use jiff::SignedDuration;
use serde::{Deserialize, Serialize};

/// Settings for `ironclad history`, `undo` and `undelete`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HistoryConfig {
    /// Record changes and deletions. Turning it off deletes the journal. It must be the same on all
    /// control-plane hosts.
    pub enabled: bool,
    /// The directory of the journal, or empty to keep it in memory. A cluster uses `history` in its
    /// data directory.
    #[serde(with = "optional")]
    pub dir: Option<PathBuf>,
    /// The days for which a change is kept.
    pub max_age_days: u16,
    /// The size in MiB of all changes. Beyond it, the namespace that uses most loses its oldest. The
    /// file may be up to twice as large.
    pub max_size_mb: u32,
}

impl Default for HistoryConfig {
    fn default() -> Self {
        Self { enabled: true, dir: None, max_age_days: 14, max_size_mb: 128 }
    }
}

impl HistoryConfig {
    pub(crate) fn max_age(&self) -> SignedDuration {
        SignedDuration::from_hours(i64::from(self.max_age_days) * 24)
    }

    /// Returns the time of the oldest change that is kept, in Unix milliseconds.
    pub(crate) fn oldest_millis(&self, clock: &Clock) -> i64 {
        clock.now().as_millisecond() - self.max_age().as_secs() * 1000
    }

    pub(crate) fn validate(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.max_age_days > 0 && self.max_size_mb > 0,
            "history.max_age_days and history.max_size_mb must be at least 1. To keep no history, \
             set history.enabled = false"
        );
        Ok(())
    }
}

//! The file names of backups, and the retention that is based on them.

use std::fmt;

use collect_btree::CollectBTree as _;
use host::settings::BackupConfig;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::archive::Manifest;
use super::encryption::Encryption;
use super::retention;

const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";

/// How many characters of the cluster ID a name has.
const CLUSTER_ID_CHARS: usize = 8;

/// How many characters of the node name it has. A node name may be longer than a file name.
const MAX_NODE_CHARS: usize = 128;

/// Why a backup was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trigger {
    /// An operator ran `ironclad backup create`.
    Manual,
    /// `backup.interval_s` had passed.
    Scheduled,
    /// Another release was about to open the store.
    Upgrade,
    /// The CA or the service account key was rotated.
    Rotation,
}

impl Trigger {
    /// Returns the word for it in file names and listings.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Manual => "manual",
            Self::Scheduled => "scheduled",
            Self::Upgrade => "upgrade",
            Self::Rotation => "rotation",
        }
    }
}

/// A file name of the form `ironclad-CLUSTER-NODE-TIME[_EPOCH]-TRIGGER.tar.gz[.age]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupName {
    /// The start of the cluster ID.
    pub cluster: String,
    /// The node that was backed up.
    pub node: String,
    /// When the backup was taken.
    pub created_at: Timestamp,
    /// How often a clock had been set back by then. Times are comparable only within one epoch.
    pub epoch: u32,
    /// Why it was taken.
    pub trigger: Trigger,
    /// Whether the file is encrypted.
    pub is_encrypted: bool,
}

/// A backup in the backup directory or the bucket.
#[derive(Debug)]
pub struct StoredBackup {
    /// The parts of its file name.
    pub name: BackupName,
    /// Its path or `s3://` URL.
    pub location: String,
    /// Its size in bytes.
    pub bytes: u64,
}

impl BackupName {
    pub(super) fn new(manifest: &Manifest, trigger: Trigger, encryption: &Encryption) -> Self {
        let cluster = manifest.cluster_id.chars().filter(char::is_ascii_alphanumeric);
        let cluster: String = cluster.take(CLUSTER_ID_CHARS).collect();

        Self {
            cluster: format!("{cluster:0<CLUSTER_ID_CHARS$}"),
            node: manifest.node.chars().take(MAX_NODE_CHARS).collect(),
            created_at: manifest.created_at,
            epoch: manifest.epoch,
            trigger,
            is_encrypted: encryption.is_enabled(),
        }
    }

    /// Returns a key that sorts the backups of one cluster in the order in which they were taken.
    #[must_use]
    pub fn order(&self) -> (u32, Timestamp) {
        (self.epoch, self.created_at)
    }

    /// Parses a file name. Returns `None` if Ironclad did not choose it.
    pub(super) fn parse(file_name: &str) -> Option<Self> {
        let unencrypted = file_name.strip_suffix(".age");
        let stem = unencrypted.unwrap_or(file_name).strip_suffix(".tar.gz")?;

        // Only the node name may contain dashes.
        let (cluster, rest) = stem.strip_prefix("ironclad-")?.split_once('-')?;
        let (rest, trigger) = rest.rsplit_once('-')?;
        let (node, time) = rest.rsplit_once('-')?;
        let (time, epoch) = time.split_once('_').unwrap_or((time, "0"));

        let triggers = [Trigger::Manual, Trigger::Scheduled, Trigger::Upgrade, Trigger::Rotation];
        let time = DateTime::strptime(TIME_FORMAT, time).ok()?;
        Some(Self {
            cluster: cluster.to_owned(),
            node: node.to_owned(),
            created_at: TimeZone::UTC.to_timestamp(time).ok()?,
            epoch: epoch.parse().ok()?,
            trigger: triggers.into_iter().find(|known| known.as_str() == trigger)?,
            is_encrypted: unencrypted.is_some(),
        })
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, node, .. } = self;
        let time = self.created_at.strftime(TIME_FORMAT);
        let epoch = if self.epoch == 0 { String::new() } else { format!("_{}", self.epoch) };
        let trigger = self.trigger.as_str();
        let suffix = if self.is_encrypted { ".age" } else { "" };

        write!(formatter, "ironclad-{cluster}-{node}-{time}{epoch}-{trigger}.tar.gz{suffix}")
    }
}

/// Returns the epoch that puts the backup of `manifest` after the `earlier` ones.
pub(super) fn next_epoch(earlier: &[StoredBackup], manifest: &Manifest) -> u32 {
    let names = earlier.iter().map(|backup| &backup.name);
    let own = names.filter(|name| manifest.cluster_id.starts_with(&name.cluster));
    epoch_after(own.map(BackupName::order).max(), manifest.created_at)
}

fn epoch_after(last: Option<(u32, Timestamp)>, now: Timestamp) -> u32 {
    /// Two hosts may take their backups at once, and their clocks differ a little.
    const MAX_SKEW: jiff::SignedDuration = jiff::SignedDuration::from_mins(1);

    let Some((epoch, time)) = last else { return 0 };
    epoch.saturating_add(u32::from(time.duration_since(now) > MAX_SKEW))
}

/// Returns the backups to delete among those like `newest`: of the same cluster, node and trigger.
/// Manual backups never expire.
pub(super) fn expired(
    mut backups: Vec<StoredBackup>,
    newest: &BackupName,
    config: &BackupConfig,
) -> Vec<StoredBackup> {
    // The new backup is kept even if others claim to be newer, because the clock was set back.
    backups.retain(|StoredBackup { name, .. }| {
        name.trigger != Trigger::Manual
            && name.trigger == newest.trigger
            && name.cluster == newest.cluster
            && name.node == newest.node
            && name.to_string() != newest.to_string()
    });

    backups.sort_by_key(|backup| backup.name.order());
    let times = backups.iter().map(|backup| backup.name.created_at).chain([newest.created_at]);
    let kept = retention::kept(&times.collect_set(), config);

    backups.truncate(backups.len().saturating_sub(config.keep.saturating_sub(1)));
    if newest.trigger == Trigger::Scheduled {
        backups.retain(|backup| !kept.contains(&backup.name.created_at));
    }
    backups
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keeping(keep: usize) -> BackupConfig {
        BackupConfig {
            keep,
            keep_hourly: 0,
            keep_daily: 0,
            keep_weekly: 0,
            keep_monthly: 0,
            ..BackupConfig::default()
        }
    }

    fn stored(cluster: &str, node: &str, day: u8, trigger: &str) -> StoredBackup {
        let location =
            format!("ironclad-{cluster}-{node}-202612{day:02}T000000.000Z-{trigger}.tar.gz");
        StoredBackup { name: BackupName::parse(&location).unwrap(), location, bytes: 0 }
    }

    #[test]
    fn names_round_trip_and_foreign_names_are_ignored() {
        let text = "ironclad-0a1b2c3d-web-1.example-20261228T074400.120Z-scheduled.tar.gz.age";
        let name = BackupName::parse(text).unwrap();

        assert_eq!(name.node, "web-1.example");
        assert_eq!(name.to_string(), text);
        assert_eq!(BackupName::parse("ironclad-0.1.0-linux-amd64.tar.gz"), None);
    }

    #[test]
    fn retention_deletes_only_the_oldest_of_the_same_cluster_node_and_trigger() {
        let backups = vec![
            stored("c1", "n1", 1, "manual"),
            stored("c1", "n1", 1, "upgrade"),
            stored("c2", "n1", 1, "scheduled"),
            stored("c1", "n2", 1, "scheduled"),
            stored("c1", "n1", 2, "scheduled"),
            stored("c1", "n1", 3, "scheduled"),
            stored("c1", "n1", 4, "scheduled"),
        ];

        let expired = expired(backups, &stored("c1", "n1", 4, "scheduled").name, &keeping(2));

        assert_eq!(expired.len(), 1);
        assert_eq!(expired[0].location, stored("c1", "n1", 2, "scheduled").location);
    }

    #[test]
    fn backup_after_a_step_back_of_the_clock_is_the_last() {
        let ahead = stored("c", "n", 20, "scheduled").name;
        let mut next = stored("c", "n", 2, "manual").name;
        next.epoch = epoch_after(Some(ahead.order()), next.created_at);

        assert!(next.order() > ahead.order());
        assert_eq!(BackupName::parse(&next.to_string()).as_ref(), Some(&next));
        assert_eq!(epoch_after(Some(next.order()), ahead.created_at), next.epoch);
    }

    #[test]
    fn backup_with_a_date_in_the_past_displaces_neither_itself_nor_the_daily_ones() {
        let backups = Vec::from_iter([1, 7, 8, 9].map(|day| stored("c", "n", day, "scheduled")));
        let config = BackupConfig { keep_daily: 3, ..keeping(1) };

        assert!(expired(backups, &stored("c", "n", 1, "scheduled").name, &config).is_empty());
    }
}

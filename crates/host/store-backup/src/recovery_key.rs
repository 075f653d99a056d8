//! Keeps unencrypted backups from leaving the host. They contain the CA's key and all Secrets.

use anyhow::ensure;
use daemon::PermanentError;
use host::data_dir::DataDir;
use host::settings::{BackupConfig, Settings};

use crate::encryption::Encryption;
use crate::{target, writer};

/// Checks that the host's own settings encrypt each backup that leaves it.
///
/// # Errors
/// Returns a [`PermanentError`] that says how to get a key, or to decline one.
pub fn check_settings(settings: &Settings) -> anyhow::Result<()> {
    let takes_backups =
        settings.store_dir().is_some() && !host::facts::is_worker(&settings.data_dir)?;

    // Only a running cluster can get a key. Until then, it uploads nothing and `status` fails.
    let data_dir = &settings.data_dir;
    let was_just_restored =
        data_dir.restored_at_file().exists() && !data_dir.release_file().exists();
    if !takes_backups || was_just_restored {
        return Ok(());
    }

    check(&settings.backup, &Encryption::from_config(&settings.backup), data_dir)
}

/// Checks that a backup with this `encryption` may go to the bucket and the directory of `config`.
pub(crate) fn check(
    config: &BackupConfig,
    encryption: &Encryption,
    data_dir: &DataDir,
) -> anyhow::Result<()> {
    if encryption.is_enabled() {
        return Ok(());
    }

    allow_unencrypted_upload(config)?;
    allow_unencrypted_file(config, data_dir)
}

/// Fails if there is a bucket, unless the administrator has declined a key.
pub(crate) fn allow_unencrypted_upload(config: &BackupConfig) -> anyhow::Result<()> {
    ensure!(config.allow_unencrypted || config.s3.url.is_empty(), missing_key(&config.s3.url));
    Ok(())
}

/// Fails if the backup directory is on another host, unless the administrator has declined a key.
pub(crate) fn allow_unencrypted_file(
    config: &BackupConfig,
    data_dir: &DataDir,
) -> anyhow::Result<()> {
    let is_allowed = config.allow_unencrypted
        || writer::is_private(&config.dir, data_dir)
        || !target::is_remote(&config.dir);
    ensure!(is_allowed, missing_key(&config.dir.display().to_string()));
    Ok(())
}

fn missing_key(location: &str) -> PermanentError {
    PermanentError(format!(
        "backups in {location} need a recovery key that encrypts them, because they contain the \
         CA's key and all Secrets. While the cluster runs, pass --new-recovery-key to 'ironclad \
         config set', or set backup.recipients to your own age public key. If it is stopped for an \
         upgrade, start it with the previous release first. To do without a key, start this host with --set \
         backup.allow_unencrypted=true"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_needs_a_key_unless_that_is_declined() {
        let scratch = tempfile::tempdir().unwrap();
        let data_dir = DataDir::new(Some(scratch.path()));
        let recipients = || Encryption::Recipients(vec!["age1".to_owned()]);

        for (url, encryption, allow_unencrypted, is_allowed) in [
            ("", Encryption::None, false, true),
            ("s3://bucket", Encryption::None, false, false),
            ("s3://bucket", Encryption::None, true, true),
            ("s3://bucket", recipients(), false, true),
            ("s3://bucket", Encryption::PassphraseFile("/passphrase".into()), false, true),
        ] {
            let dir = scratch.path().join("other");
            let mut config = BackupConfig { dir, allow_unencrypted, ..BackupConfig::default() };
            config.s3.url = url.to_owned();

            let outcome = check(&config, &encryption, &data_dir);
            assert_eq!(outcome.is_ok(), is_allowed, "{url} {encryption:?} {allow_unencrypted}");
        }
    }
}

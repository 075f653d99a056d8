//! Takes a backup before another release first opens the store, which it may change irreversibly.

use anyhow::Context as _;
use daemon::PermanentError;
use host::data_dir::write_if_changed;
use host::settings::Settings;
use store::offline::ReadError;

use super::CreateOptions;
use super::encryption::Encryption;
use super::name::Trigger;

/// Takes a backup if the store was last run by a different build, and records this build.
///
/// # Errors
/// Returns a [`PermanentError`] if the backup cannot be written, or if backups would leave the host
/// without a recovery key.
pub fn back_up_if_upgrading(settings: &Settings) -> anyhow::Result<()> {
    let data_dir = &settings.data_dir;
    let build = build_id()?;
    if std::fs::read_to_string(data_dir.release_file()).is_ok_and(|last| last == build) {
        return Ok(());
    }

    crate::recovery_key::check_settings(settings)?;
    let has_store = settings.store_dir().is_some_and(|dir| store::has_data(&dir))
        && data_dir.kubeconfig().exists();

    if has_store && settings.backup.before_upgrade {
        let encryption = Encryption::from_config(&settings.backup);
        let options = CreateOptions { trigger: Trigger::Upgrade, output: None, encryption };

        match super::create(settings, &options) {
            Ok(backup) => {
                host::progress!("Took a backup before the upgrade: {}", backup.path.display())
            }
            // The store explains the damage better, and offers the remedies.
            Err(error) if error.is::<ReadError>() => {
                host::warning!("no backup was taken before the upgrade: {error:#}");
            }
            Err(error) => anyhow::bail!(PermanentError(format!(
                "cannot take a backup before the upgrade: {error:#}. To upgrade without one, run \
                 'ironclad config set backup.before_upgrade=false' while the earlier release runs."
            ))),
        }
    }

    // A cluster must start on a full disk. The next start then takes another backup.
    let _best_effort = write_if_changed(&data_dir.release_file(), &build);
    Ok(())
}

/// Identifies this build. The binary's size tells apart builds between two releases.
pub(super) fn build_id() -> anyhow::Result<String> {
    let binary =
        std::fs::metadata(host::process::THIS_EXECUTABLE).context("cannot inspect this binary")?;
    Ok(format!("{} {}\n", env!("CARGO_PKG_VERSION"), binary.len()))
}

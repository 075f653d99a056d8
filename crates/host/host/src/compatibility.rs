//! Rejects the state of releases that are too old to upgrade from directly.

use anyhow::ensure;
use daemon::PermanentError;
use daemon::config::DAEMON_SECTIONS;
use semver::Version;

use crate::data_dir::DataDir;

/// The oldest release whose data directories, settings and backups this one reads.
pub const OLDEST_SUPPORTED: Version = Version::new(0, 2, 0);

/// Returns whether `release`, such as `0.1.0`, is a version before [`OLDEST_SUPPORTED`].
#[must_use]
pub fn is_too_old(release: &str) -> bool {
    Version::parse(release).is_ok_and(|version| version < OLDEST_SUPPORTED)
}

/// Checks the release that last ran in `data_dir`. Call this before changing anything.
///
/// A directory without a record passes: a restore, a migration and a disk image have none.
///
/// # Errors
/// Returns a [`PermanentError`] that says how to upgrade.
pub fn check_release(data_dir: &DataDir) -> anyhow::Result<()> {
    let build = std::fs::read_to_string(data_dir.release_file()).unwrap_or_default();
    let release = build.split_whitespace().next().unwrap_or_default();

    ensure!(
        !is_too_old(release),
        PermanentError(format!(
            "cannot use {}: it was last run by Ironclad {release}, which is too old. Upgrade every \
             host to {OLDEST_SUPPORTED} first, and then to this release. Nothing was changed.",
            data_dir.dir().display()
        ))
    );
    Ok(())
}

/// Rejects per-daemon settings files such as `apiserver.toml`, which would otherwise be ignored.
/// They remain if an upgrade to 0.2.0 has recorded its release, but did not finish.
pub(crate) fn check_no_daemon_files(data_dir: &DataDir) -> anyhow::Result<()> {
    for dir in data_dir.config_dir().into_iter().chain([data_dir.dir().to_owned()]) {
        for section in DAEMON_SECTIONS {
            let file = dir.join(format!("{section}.toml"));
            ensure!(
                !file.exists(),
                "cannot use {}: per-daemon files are no longer read. Upgrade this host to 0.2.0 \
                 first, which converts them. If you have added the file since, move its settings \
                 to [{section}] in ironclad.toml, and delete it.",
                file.display()
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_versions_before_the_oldest_supported_are_too_old() {
        assert!(is_too_old("0.1.0"));
        for release in ["0.2.0", "0.10.0", "1.0.0-rc.1", "", env!("CARGO_PKG_VERSION")] {
            assert!(!is_too_old(release), "{release}");
        }
    }
}

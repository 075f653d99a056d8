//! The settings with which a host last worked, so that a change that fails can be taken back.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Context as _;
use collect_btree::CollectBTree as _;
use host::data_dir::{DataDir, write_if_changed};
use host::layout::Layout;
use host::settings::{Overrides, Settings};

use crate::config::HostConfig;
use crate::settings_attempt;

/// The extension under which a rejected `ironclad.toml` is kept.
const REJECTED_EXTENSION: &str = "toml.rejected";

/// The contents of files. `None` stands for a file that does not exist.
type Contents = BTreeMap<PathBuf, Option<String>>;

/// What to restore if a change fails.
#[derive(Debug)]
pub(crate) struct SettingsSnapshot {
    /// The saved flags and the other records that a change writes, as they were before it.
    records: Contents,
    /// The `ironclad.toml` files when the host last became ready. The user has edited them since.
    applied: Option<Contents>,
}

fn applied_file(data_dir: &DataDir) -> PathBuf {
    data_dir.plan_dir().join("applied.json")
}

fn read_all(files: impl IntoIterator<Item = PathBuf>) -> Contents {
    files.into_iter().map(|file| (file.clone(), std::fs::read_to_string(file).ok())).collect_map()
}

/// Records that the host works with `settings`. A failure only means that they cannot be restored.
pub(crate) fn record_applied(settings: &Settings) {
    if settings.is_from_copies {
        return;
    }

    if let Ok(json) = serde_json::to_string_pretty(&read_all(settings.files())) {
        let _best_effort = write_if_changed(&applied_file(&settings.data_dir), &json);
    }
}

/// Loads the settings with which the host last worked, if they are known and still valid.
pub(crate) fn load_applied(data_dir: &DataDir) -> Option<HostConfig> {
    let applied = SettingsSnapshot::take(data_dir).applied?;

    let dir = data_dir.plan_dir().join("applied");
    daemon::private_files::create_dir(&dir).ok()?;

    let mut copies = BTreeMap::new();
    for (index, (file, text)) in applied.into_iter().enumerate() {
        let copy = dir.join(format!("{index}.toml"));
        write_if_changed(&copy, &text.unwrap_or_default()).ok()?;
        copies.insert(file, copy);
    }

    HostConfig::load(data_dir, &Overrides { copies: Some(copies), ..Overrides::default() }).ok()
}

/// Loads the settings for a start that nobody watches, such as after a crash or at boot.
///
/// A mistake in an edit that was never applied must not keep the host down, so this falls back to
/// [`load_applied`]. `ironclad status` reports the mistake.
pub(crate) fn load_unattended(data_dir: &DataDir) -> anyhow::Result<HostConfig> {
    settings_attempt::reject_if_failed(data_dir);
    let current = HostConfig::load(data_dir, &Overrides::default());
    let mistake = match current.as_ref().map(HostConfig::check_files) {
        Ok(Ok(())) => return current,
        Ok(Err(error)) => format!("{error:#}"),
        Err(error) => format!("{error:#}"),
    };

    let Some(applied) = load_applied(data_dir).filter(|config| config.check_files().is_ok()) else {
        return current;
    };
    host::warning!("starting with the settings that last worked, because of a mistake: {mistake}");
    Ok(applied)
}

impl SettingsSnapshot {
    /// Takes the snapshot. Call this before the change writes anything.
    pub(crate) fn take(data_dir: &DataDir) -> Self {
        let json = std::fs::read(applied_file(data_dir)).unwrap_or_default();
        let records = [
            data_dir.flags_file(),
            data_dir.node_name_file(),
            data_dir.cidrs_file(),
            data_dir.addresses_file(),
            data_dir.release_file(),
            Layout::file(data_dir),
        ];
        Self { records: read_all(records), applied: serde_json::from_slice(&json).ok() }
    }

    /// Restores the snapshot. A file that the `rejected` settings have changed is kept beside it.
    pub(crate) fn restore(&self, rejected: &Settings) -> anyhow::Result<()> {
        for (file, contents) in &self.records {
            match contents {
                Some(text) => drop(write_if_changed(file, text)?),
                None => drop(std::fs::remove_file(file)),
            }
        }

        // A file that only a rejected `--config` named is not read any more.
        let Some(applied) = &self.applied else { return Ok(()) };
        let files = Settings::load(&rejected.data_dir).map_or(rejected.files(), |now| now.files());

        for (file, current) in read_all(files.into_iter().chain(applied.keys().cloned())) {
            let previous = applied.get(&file).cloned().flatten();
            if current == previous {
                continue;
            }

            if current.is_some() {
                let kept = file.with_extension(REJECTED_EXTENSION);
                let dir = std::path::absolute(&file)?.with_file_name("");
                std::fs::rename(&file, &kept)
                    .and_then(|()| std::fs::File::open(dir)?.sync_all())
                    .with_context(|| format!("cannot rename {}", file.display()))?;
                host::progress!("Moved the rejected {} to {}.", file.display(), kept.display());
            }
            if let Some(text) = previous {
                write_if_changed(&file, &text)?;
            }
        }
        Ok(())
    }
}

/// Builds the error of a change that failed with `cause`, given the result of taking it back.
pub(crate) fn explain_revert(cause: &anyhow::Error, reverted: anyhow::Result<()>) -> anyhow::Error {
    match reverted {
        Ok(()) => {
            anyhow::anyhow!("{cause:#}\nThe change was reverted, and the host runs as before.")
        }
        Err(error) => anyhow::anyhow!(
            "{cause:#}\nThe previous binary and settings were restored, but do not work either: \
             {error:#}\nA file that the settings name may have changed. See 'ironclad status'."
        ),
    }
}

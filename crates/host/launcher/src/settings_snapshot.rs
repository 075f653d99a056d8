//! The settings with which a host last worked, so that a change that fails can be taken back.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Context as _;
use host::data_dir::{DataDir, write_if_changed};
use host::layout::Layout;
use host::settings::Settings;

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
    files.into_iter().map(|file| (file.clone(), std::fs::read_to_string(file).ok())).collect()
}

/// Records that the host works with `settings`. A failure only means that they cannot be restored.
pub(crate) fn record_applied(settings: &Settings) {
    if let Ok(json) = serde_json::to_string_pretty(&read_all(settings.files())) {
        let _best_effort = write_if_changed(&applied_file(&settings.data_dir), &json);
    }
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
                std::fs::rename(&file, &kept)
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

//! Flags that persist: a host restarts with the flags that it was last given.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Context as _;
use daemon::config::entry::{self, Entry, Source};
use serde::{Deserialize, Serialize};

use super::links::is_below;
use super::shared::ClusterLayer;
use crate::data_dir::DataDir;

/// The name under which `--unset` forgets the path given with `--config`.
const CONFIG_KEY: &str = "config";

/// The settings on one command line.
#[derive(Debug, Clone, Default)]
pub struct Overrides {
    /// The absolute path given with `--config`.
    pub config: Option<PathBuf>,
    /// The values of `--set` and of the flags that stand for a setting.
    pub set: Vec<FlagSetting>,
    /// The keys given with `--unset`, whose saved flags are forgotten.
    pub unset: Vec<String>,
    /// Copies to read in place of the `ironclad.toml` files, by the paths of those. A file that has no
    /// copy is left out.
    pub copies: Option<BTreeMap<PathBuf, PathBuf>>,
    /// Which of the cluster's values apply.
    pub cluster_layer: ClusterLayer,
}

/// A setting that was given as a flag.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlagSetting {
    /// The flag, such as `--node-ip` or `--set`.
    pub flag: String,
    /// The dotted key, such as `cluster.node_ip`.
    pub key: String,
    /// The value. A list is separated by commas.
    pub value: String,
}

/// The contents of `flags.json` in the data directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SavedFlags {
    pub(super) config: Option<PathBuf>,
    /// In the order in which they were given.
    settings: Vec<FlagSetting>,
}

impl SavedFlags {
    pub(super) fn read(data_dir: &DataDir) -> anyhow::Result<Self> {
        let file = data_dir.flags_file();
        let json = match std::fs::read(&file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Ok(Self::default());
            }
            result => result.with_context(|| format!("cannot read {}", file.display()))?,
        };

        serde_json::from_slice(&json).with_context(|| {
            format!("{} is damaged. Delete it and give the flags again", file.display())
        })
    }

    /// Saves the flags. Returns whether they changed.
    pub(super) fn write(&self, data_dir: &DataDir) -> anyhow::Result<bool> {
        let file = data_dir.flags_file();
        if *self == Self::default() && !file.exists() {
            return Ok(false);
        }

        crate::data_dir::write_if_changed(&file, &serde_json::to_string_pretty(self)?)
    }

    pub(super) fn contains(&self, setting: &FlagSetting) -> bool {
        self.settings.contains(setting)
    }

    /// Returns whether both hold the same flags, in any order.
    pub(super) fn is_equivalent(&self, other: &Self) -> bool {
        self.config == other.config
            && self.settings.len() == other.settings.len()
            && self.settings.iter().all(|setting| other.settings.contains(setting))
    }

    /// Forgets the flags that `overrides` unsets, then adds those that it sets.
    ///
    /// # Errors
    /// If a key to unset is neither saved nor one of the `known_keys`.
    pub(super) fn apply(
        &mut self,
        overrides: &Overrides,
        known_keys: &[String],
    ) -> anyhow::Result<()> {
        for key in &overrides.unset {
            if key == CONFIG_KEY {
                self.config = None;
                continue;
            }

            let saved_count = self.settings.len();
            let unquoted = |key: &str| key.replace('"', "");
            self.settings.retain(|saved| !is_below(&unquoted(&saved.key), &unquoted(key)));

            // A restarted process repeats its command line, so nothing may be left to unset.
            let is_known = known_keys.iter().any(|k| is_below(k, key) || is_below(key, k));
            if self.settings.len() == saved_count && !is_known {
                let unset = Entry::new(key, "", Source::Flag("--unset".to_owned()));
                return Err(entry::unknown_key(&unset, known_keys).into());
            }
        }

        if overrides.config.is_some() {
            self.config.clone_from(&overrides.config);
        }

        // Repeating a flag must not reorder the file, which may be on a full disk.
        for setting in &overrides.set {
            let setting = self.with_saved_names(setting);
            if self.settings.contains(&setting) {
                continue;
            }

            self.settings.retain(|saved| saved.key != setting.key);
            self.settings.push(setting);
        }

        Ok(())
    }

    /// Adds the saved names to `--tls-san`. Dropping one would lock out the clients that use it.
    fn with_saved_names(&self, setting: &FlagSetting) -> FlagSetting {
        let saved = self.settings.iter().find(|saved| saved.key == setting.key);
        let Some(saved) =
            saved.filter(|saved| [setting, saved].iter().all(|s| s.flag == "--tls-san"))
        else {
            return setting.clone();
        };

        let mut names: Vec<&str> = saved.value.split(',').collect();
        for name in setting.value.split(',') {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        FlagSetting { value: names.join(","), ..setting.clone() }
    }

    /// Returns the flags as entries. Those in `overrides` belong to the current command.
    pub(super) fn entries(&self, overrides: &Overrides) -> Vec<Entry> {
        let entry = |setting: &FlagSetting| {
            let flag = setting.flag.clone();
            let is_current = overrides.set.contains(setting);
            let source = if is_current { Source::Flag(flag) } else { Source::SavedFlag(flag) };
            Entry::new(&setting.key, setting.value.as_str(), source)
        };

        self.settings.iter().map(entry).collect()
    }
}

/// Returns a warning for each setting in a file or the environment that a saved flag overrides.
pub(super) fn shadowed_settings(entries: &[Entry]) -> Vec<String> {
    let mut warnings = Vec::new();

    for saved in entries.iter().filter(|entry| matches!(entry.source, Source::SavedFlag(_))) {
        let earlier = entries.iter().take_while(|entry| *entry != saved);
        let shadowed = earlier.filter(|entry| entry.path == saved.path).last().filter(|entry| {
            matches!(entry.source, Source::File { .. } | Source::Environment(_))
                && as_flag_text(&entry.value) != as_flag_text(&saved.value)
        });

        warnings.extend(shadowed.map(|entry| {
            let key = saved.key();
            format!(
                "{}: {key} is overridden by the {}. To forget the flag, pass --unset {key}",
                entry.source, saved.source
            )
        }));
    }

    warnings
}

/// Formats a value as it would be written in a flag.
fn as_flag_text(value: &toml::Value) -> String {
    match value {
        toml::Value::String(text) => text.clone(),
        toml::Value::Array(items) => items.iter().map(as_flag_text).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_san_adds_to_the_saved_names_until_it_is_unset() {
        let mut flags = SavedFlags::default();
        let key = "cluster.tls_san".to_owned();
        let mut apply = |value: &str, unset: &[String]| {
            let set = vec![FlagSetting {
                flag: "--tls-san".into(),
                key: key.clone(),
                value: value.into(),
            }];
            flags
                .apply(&Overrides { set, unset: unset.to_vec(), ..Overrides::default() }, &[])
                .unwrap();
            flags.settings[0].value.clone()
        };

        assert_eq!(apply("a", &[]), "a");
        assert_eq!(apply("b,a", &[]), "a,b");
        assert_eq!(apply("c", std::slice::from_ref(&key)), "c");
    }
}

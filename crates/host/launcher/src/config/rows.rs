//! Lists the effective settings with their sources, for `ironclad config show`.

use daemon::config::entry::{self, Leaf, Source};
use host::settings::links;

use super::HostConfig;

/// What is shown in place of a secret.
const REDACTED: &str = "<redacted>";

/// The names of keys whose values are secrets.
const SECRET_KEYS: [&str; 3] = ["password", "token", "secret_access_key"];

/// One effective setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SettingRow {
    /// The dotted key.
    pub key: String,
    /// The value in TOML syntax, without passwords and tokens.
    pub value: String,
    /// Where the value comes from, or `None` if it is the default.
    pub source: Option<Source>,
}

impl HostConfig {
    /// Returns the effective settings, section by section. A daemon's copy of a `[cluster]` setting
    /// is omitted, as are the keys that the host's plan sets.
    ///
    /// # Errors
    /// If a value cannot be represented in TOML, such as a path that is not UTF-8.
    pub fn rows(&self) -> anyhow::Result<Vec<SettingRow>> {
        let mut rows = Vec::new();

        for Leaf { path, mut value } in self.leaves()? {
            let key = entry::join_key(&path);
            if links::is_wiring_key(&key) || links::is_linked_key(&key) {
                continue;
            }

            // A flag may have given a whole table, or a map key without quotes.
            let unquoted = path.join(".");
            let given = self.settings.entries().iter().rfind(|entry| {
                !entry.value.is_table() && links::is_below(&unquoted, &entry.path.join("."))
            });

            redact(path.last().map_or("", String::as_str), &mut value);
            let source = given.map(|entry| entry.source.clone());
            rows.push(SettingRow { key, value: value.to_string(), source });
        }

        Ok(rows)
    }

    /// Returns the values of all sections.
    fn leaves(&self) -> anyhow::Result<Vec<Leaf>> {
        let sections = [
            ("cluster", toml::Table::try_from(&self.settings.cluster)?),
            ("backup", toml::Table::try_from(&self.settings.backup)?),
            ("log", toml::Table::try_from(&self.settings.log)?),
            ("health", toml::Table::try_from(&self.settings.health)?),
            ("tls_policy", toml::Table::try_from(&self.settings.tls_policy)?),
            ("connections", toml::Table::try_from(&self.settings.connections)?),
            ("store", toml::Table::try_from(&self.store)?),
            ("apiserver", toml::Table::try_from(&self.apiserver)?),
            ("scheduler", toml::Table::try_from(&self.scheduler)?),
            ("controller-manager", toml::Table::try_from(&self.controller_manager)?),
            ("proxy", toml::Table::try_from(&self.proxy)?),
            ("dns", toml::Table::try_from(&self.dns)?),
            ("node-agent", toml::Table::try_from(&self.node_agent)?),
            ("ingress", toml::Table::try_from(&self.ingress)?),
        ];

        let leaves = sections.into_iter().flat_map(|(name, table)| {
            entry::leaves(&toml::Table::from_iter([(name.to_owned(), table.into())]))
        });
        Ok(leaves.collect())
    }
}

/// Hides secrets in the value of the key `name`, including credentials in URLs.
fn redact(name: &str, value: &mut toml::Value) {
    match value {
        toml::Value::String(text) if text.is_empty() => {}
        toml::Value::String(text) if SECRET_KEYS.contains(&name) => REDACTED.clone_into(text),
        toml::Value::String(text) => {
            if let Some((before, host)) = text.rsplit_once('@') {
                let scheme_end = before.find("://").map_or(0, |position| position + "://".len());
                *text = format!("{}{REDACTED}@{host}", &before[..scheme_end]);
            }
        }
        toml::Value::Array(items) => items.iter_mut().for_each(|item| redact(name, item)),
        toml::Value::Table(members) => {
            members.iter_mut().for_each(|(name, member)| redact(name, member));
        }
        _ => {}
    }
}

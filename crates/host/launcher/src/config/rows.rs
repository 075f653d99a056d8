//! Lists the effective settings with their sources, for `ironclad config show`.

use daemon::config::entry::{self, Layers, Leaf, Source};
use host::settings::links;
use serde::Serialize;
use serde::de::DeserializeOwned;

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
        let sections = [
            self.section_rows("cluster", &self.settings.cluster)?,
            self.section_rows("backup", &self.settings.backup)?,
            self.section_rows("log", &self.settings.log)?,
            self.section_rows("health", &self.settings.health)?,
            self.section_rows("tls_policy", &self.settings.tls_policy)?,
            self.section_rows("connections", &self.settings.connections)?,
            self.section_rows("store", &self.store)?,
            self.section_rows("apiserver", &self.apiserver)?,
            self.section_rows("scheduler", &self.scheduler)?,
            self.section_rows("controller-manager", &self.controller_manager)?,
            self.section_rows("proxy", &self.proxy)?,
            self.section_rows("dns", &self.dns)?,
            self.section_rows("node-agent", &self.node_agent)?,
            self.section_rows("ingress", &self.ingress)?,
        ];
        Ok(sections.concat())
    }

    fn section_rows<T>(&self, section: &str, values: &T) -> anyhow::Result<Vec<SettingRow>>
    where
        T: Serialize + DeserializeOwned + Default,
    {
        let layers = Layers::of::<T>(Some(section), self.settings.entries())?;
        let mut rows = Vec::new();

        for Leaf { path, mut value } in entry::leaves(&toml::Table::try_from(values)?) {
            let key = format!("{section}.{}", entry::join_key(&path));
            if links::is_wiring_key(&key) || links::is_linked_key(&key) {
                continue;
            }

            redact(path.last().map_or("", String::as_str), &mut value);
            let source = layers.source(&path).cloned();
            rows.push(SettingRow { key, value: value.to_string(), source });
        }
        Ok(rows)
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

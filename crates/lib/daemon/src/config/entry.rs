//! The layers of a configuration, which the `config` crate reads, merges and deserializes.
//!
//! Its `File` and `Environment` sources are split into one source per setting, an [`Entry`]. The
//! `origin()` of a merged value is then a line of a file, a variable or a flag.

use std::fmt;
use std::path::{Path, PathBuf};

use config::{Environment, FileFormat, Source as _, ValueKind};
use serde::Serialize;
use serde::de::DeserializeOwned;
use toml::de::DeTable;

use super::ConfigError;

/// How alike two keys must be, from 0 to 1, for one to be suggested in place of the other.
const MIN_SUGGESTION_SIMILARITY: f64 = 0.5;

/// Where a setting was given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// A TOML file.
    File {
        /// The path of the file.
        path: PathBuf,
        /// The line of the key, starting at 1.
        line: usize,
    },
    /// The environment variable of this name.
    Environment(String),
    /// This flag of the current command, such as `--set`.
    Flag(String),
    /// This flag of an earlier command.
    SavedFlag(String),
    /// State that Ironclad recorded in this file.
    Recorded(PathBuf),
    /// The cluster's `ClusterConfig`.
    Cluster,
    /// The value follows from the setting with this key.
    Derived(String),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, line } => write!(f, "{}:{line}", path.display()),
            Self::Environment(name) => write!(f, "environment {name}"),
            Self::Flag(flag) => write!(f, "flag {flag}"),
            Self::SavedFlag(flag) => write!(f, "saved flag {flag}"),
            Self::Recorded(path) => write!(f, "recorded in {}", path.display()),
            Self::Cluster => f.write_str("cluster"),
            Self::Derived(key) => write!(f, "from {key}"),
        }
    }
}

/// One key with its value and source.
#[derive(Debug, Clone, PartialEq)]
pub struct Entry {
    /// The key, with one element per level, such as `["store", "tls", "ca"]`.
    pub path: Vec<String>,
    /// The value. Flags and environment variables give strings, which [`build`] converts.
    pub value: toml::Value,
    /// Where the setting was given.
    pub source: Source,
}

impl Entry {
    /// Creates an entry from a dotted key. A level that contains dots is quoted, as in TOML.
    pub fn new(key: &str, value: impl Into<toml::Value>, source: Source) -> Self {
        Self { path: split_key(key), value: value.into(), source }
    }

    /// Returns the dotted key.
    #[must_use]
    pub fn key(&self) -> String {
        join_key(&self.path)
    }

    /// Returns the entry without its first level, if that level is `section`.
    #[must_use]
    pub fn within(&self, section: &str) -> Option<Self> {
        let (first, rest) = self.path.split_first()?;
        (first == section && !rest.is_empty()).then(|| Self { path: rest.to_vec(), ..self.clone() })
    }

    /// Returns whether the entry is inside one of `sections`, or is such a section without keys.
    pub(super) fn is_in_any(&self, sections: &[&str]) -> bool {
        let is_named = self.path.first().is_some_and(|first| sections.contains(&first.as_str()));
        is_named && (self.path.len() > 1 || self.value.is_table())
    }

    /// Returns the entry with `section` as a new first level.
    #[must_use]
    pub fn in_section(mut self, section: &str) -> Self {
        self.path.insert(0, section.to_owned());
        self
    }

    /// Returns the ways to read this entry, most literal first.
    ///
    /// Text can stand for a list, as `a,b` or `["a", "b"]`. The key of a map may contain dots
    /// without being quoted, as in `labels.example.com/rack`.
    fn interpretations(&self) -> Vec<Self> {
        let mut values = vec![self.value.clone()];
        if let toml::Value::String(text) = &self.value
            && !matches!(self.source, Source::File { .. })
        {
            if text.starts_with(['[', '{']) {
                values.extend(text.parse::<toml::Value>());
            }

            let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
            values.push(items.collect::<Vec<_>>().into());
        }

        let paths = (0..self.path.len()).rev().map(|levels| {
            let (parents, rest) = self.path.split_at(levels);
            [parents, &[rest.join(".")]].concat()
        });

        let mut interpretations = Vec::new();
        for path in paths {
            for value in &values {
                let source = self.source.clone();
                interpretations.push(Self { path: path.clone(), value: value.clone(), source });
            }
        }
        interpretations
    }
}

/// Splits a dotted key into its levels.
fn split_key(key: &str) -> Vec<String> {
    let mut levels = Vec::new();
    let mut level = String::new();
    let mut is_quoted = false;

    for character in key.chars() {
        match character {
            '"' => is_quoted = !is_quoted,
            '.' if !is_quoted => levels.push(std::mem::take(&mut level)),
            _ => level.push(character),
        }
    }

    levels.push(level);
    levels
}

/// Joins levels into a dotted key, quoting those that TOML would.
#[must_use]
pub fn join_key(path: &[String]) -> String {
    let is_bare = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    let quote = |level: &String| {
        if level.chars().all(is_bare) { level.clone() } else { format!("\"{level}\"") }
    };

    path.iter().map(quote).collect::<Vec<_>>().join(".")
}

/// Reads the settings of a TOML file.
///
/// # Errors
/// If the file cannot be read or is not valid TOML.
pub fn read_file(path: &Path) -> Result<Vec<Entry>, ConfigError> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| ConfigError::Read { path: path.to_owned(), error })?;

    let source_at = |offset: usize| Source::File {
        path: path.to_owned(),
        line: text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1,
    };
    let syntax_error = |error: toml::de::Error| ConfigError::Entry {
        origin: source_at(error.span().map_or(0, |span| span.start)),
        message: format!("invalid TOML: {}", error.message()),
    };

    // The `config` crate does not keep line numbers.
    let positions = DeTable::parse(&text).map_err(syntax_error)?.into_inner();
    let values = config::File::from_str(&text, FileFormat::Toml).collect().map_err(|error| {
        ConfigError::Entry { origin: source_at(0), message: format!("invalid TOML: {error}") }
    })?;
    let table: toml::Table = config::Value::from(values).try_deserialize()?;

    let entries = leaves(&table).into_iter().map(|leaf| {
        let source = source_at(key_offset(&positions, &leaf.path).unwrap_or(0));
        Entry { path: leaf.path, value: leaf.value, source }
    });
    Ok(entries.collect())
}

/// Returns the byte offset of a key in its document.
fn key_offset(table: &DeTable<'_>, path: &[String]) -> Option<usize> {
    let (first, rest) = path.split_first()?;
    let (key, value) = table.iter().find(|(key, _)| key.get_ref() == first)?;

    if rest.is_empty() {
        return Some(key.span().start);
    }
    key_offset(value.get_ref().as_table()?, rest)
}

/// A value that is not a table with members, and its key.
#[derive(Debug, Clone, PartialEq)]
pub struct Leaf {
    /// The key, with one element per level.
    pub path: Vec<String>,
    /// A scalar, an array or an empty table.
    pub value: toml::Value,
}

/// Flattens nested tables.
#[must_use]
pub fn leaves(table: &toml::Table) -> Vec<Leaf> {
    let mut found = Vec::new();

    for (key, value) in table {
        match value.as_table().filter(|members| !members.is_empty()) {
            Some(members) => found.extend(leaves(members).into_iter().map(|mut leaf| {
                leaf.path.insert(0, key.clone());
                leaf
            })),
            None => found.push(Leaf { path: vec![key.clone()], value: value.clone() }),
        }
    }

    found
}

/// Returns the settings of the daemon `name` among `variables`: those called
/// `IRONCLAD_<NAME>__<KEY>`, with `__` between levels. Empty values are ignored.
#[must_use]
pub fn from_environment(name: &str, variables: &[(String, String)]) -> Vec<Entry> {
    let prefix = format!("IRONCLAD_{}", name.to_uppercase().replace('-', "_"));
    let environment = Environment::with_prefix(&prefix).separator("__").ignore_empty(true);

    // Each variable is read alone, because the crate's origin does not name it.
    let entry = |(variable, value): &(String, String)| {
        let alone = config::Map::from_iter([(variable.clone(), value.clone())]);
        let settings = environment.clone().source(Some(alone)).collect().ok()?;
        let (key, value) = settings.into_iter().next()?;
        Some(Entry::new(&key, value.into_string().ok()?, Source::Environment(variable.clone())))
    };
    variables
        .iter()
        .filter(|(variable, _)| variable.starts_with(&prefix))
        .filter_map(entry)
        .collect()
}

/// Returns the process's environment variables that are valid UTF-8.
#[must_use]
pub fn environment() -> Vec<(String, String)> {
    let variables = std::env::vars_os();
    variables.filter_map(|(k, v)| Some((k.into_string().ok()?, v.into_string().ok()?))).collect()
}

/// Builds the settings of type `T` from the entries whose first level is `section`, or from all
/// entries if `section` is `None`. A later entry overrides an earlier one.
///
/// # Errors
/// If a key is unknown or a value has the wrong type. The error names the entry's source.
pub fn build<T>(section: Option<&str>, entries: &[Entry]) -> Result<T, ConfigError>
where
    T: Serialize + DeserializeOwned + Default,
{
    Ok(Layers::of::<T>(section, entries)?.merged.cache.try_deserialize()?)
}

/// What the layers need to know of a type of settings. They are compiled once for all types.
struct Schema {
    defaults: fn() -> toml::Table,
    check: fn(config::Value) -> Result<(), config::ConfigError>,
    check_toml: fn(toml::Table) -> Result<(), toml::de::Error>,
}

impl Schema {
    fn of<T: Serialize + DeserializeOwned + Default>() -> Self {
        Self {
            defaults: defaults_of::<T>,
            check: |value| value.try_deserialize::<T>().map(drop),
            check_toml: |table| table.try_into::<T>().map(drop),
        }
    }
}

/// The merged layers of one section.
#[derive(Debug)]
pub struct Layers {
    merged: config::Config,
    entries: Vec<Entry>,
}

impl Layers {
    /// Stacks the entries on the defaults of `T`. The arguments are those of [`build`].
    ///
    /// # Errors
    /// As [`build`].
    pub fn of<T>(section: Option<&str>, entries: &[Entry]) -> Result<Self, ConfigError>
    where
        T: Serialize + DeserializeOwned + Default,
    {
        Self::with_schema(&Schema::of::<T>(), section, entries)
    }

    fn with_schema(
        schema: &Schema,
        section: Option<&str>,
        entries: &[Entry],
    ) -> Result<Self, ConfigError> {
        let own_entries = entries.iter().filter_map(|entry| match section {
            Some(section) => entry.within(section),
            None => Some(entry.clone()),
        });

        // Check each entry alone, so that a mistake is reported even if something overrides it.
        let mut interpreted = Vec::new();
        for entry in own_entries {
            let mut interpretations = entry.interpretations().into_iter();
            let accepted = interpretations.find(|candidate| check_alone(schema, candidate).is_ok());

            match (accepted, check_alone(schema, &entry)) {
                (Some(accepted), _) => interpreted.push(accepted),
                (None, Ok(())) => interpreted.push(entry),
                (None, Err(error)) => return Err(explain(schema, section, entry, &error)),
            }
        }

        Ok(Self { merged: stack((schema.defaults)(), &interpreted)?, entries: interpreted })
    }

    /// Returns where the value at `path` in the section comes from, or `None` if it is the default.
    #[must_use]
    pub fn source(&self, path: &[String]) -> Option<&Source> {
        let mut value = &self.merged.cache;
        for level in path {
            let ValueKind::Table(members) = &value.kind else { break };
            value = members.get(level)?;
        }

        let origin = value.origin()?;
        self.entries.iter().map(|entry| &entry.source).find(|source| source.to_string() == origin)
    }
}

/// A source for the `config` crate.
#[derive(Debug, Clone)]
struct Layer(config::Value);

impl Layer {
    /// Returns the layer that sets only the key `path`.
    fn at(path: &[String], value: config::Value) -> Self {
        let nest = |inner, level: &String| config::Map::from_iter([(level.clone(), inner)]).into();
        Self(path.iter().rev().fold(value, nest))
    }
}

impl config::Source for Layer {
    fn clone_into_box(&self) -> Box<dyn config::Source + Send + Sync> {
        Box::new(self.clone())
    }

    fn collect(&self) -> Result<config::Map<String, config::Value>, config::ConfigError> {
        self.0.clone().into_table()
    }
}

/// Merges the defaults and the entries, in increasing precedence.
fn stack(defaults: toml::Table, entries: &[Entry]) -> Result<config::Config, config::ConfigError> {
    let defaults = Layer(to_config_value(&defaults.into(), None));
    let mut builder = config::Config::builder().add_source(defaults);

    for Entry { path, value, source } in entries {
        // A flag that gives a whole table replaces the earlier one.
        if value.as_table().is_some_and(|members| !members.is_empty()) {
            builder = builder.add_source(Layer::at(path, config::Value::new(None, ValueKind::Nil)));
        }

        let value = to_config_value(value, Some(&source.to_string()));
        builder = builder.add_source(Layer::at(path, value));
    }
    builder.build()
}

/// Checks that `T` accepts the key and value. Other entries may supply required siblings.
fn check_alone(schema: &Schema, entry: &Entry) -> Result<(), config::ConfigError> {
    let is_missing_field =
        |text: &str| text.starts_with("missing field") || text.starts_with("missing configuration");

    let alone = Layer::at(&entry.path, to_config_value(&entry.value, None));
    match (schema.check)(alone.0) {
        Err(error) if !is_missing_field(&error.to_string()) => Err(error),
        _ => Ok(()),
    }
}

/// Merges entries into one table, without defaults. A later entry overrides an earlier one.
///
/// # Errors
/// If an entry has no key.
pub fn merge(entries: &[Entry]) -> Result<toml::Table, ConfigError> {
    Ok(stack(toml::Table::new(), entries)?.try_deserialize()?)
}

fn to_config_value(value: &toml::Value, origin: Option<&String>) -> config::Value {
    let convert = |value: &toml::Value| to_config_value(value, origin);
    let kind = match value {
        toml::Value::String(text) => ValueKind::String(text.clone()),
        toml::Value::Integer(number) => ValueKind::I64(*number),
        toml::Value::Float(number) => ValueKind::Float(*number),
        toml::Value::Boolean(flag) => ValueKind::Boolean(*flag),
        toml::Value::Datetime(time) => ValueKind::String(time.to_string()),
        toml::Value::Array(items) => ValueKind::Array(items.iter().map(convert).collect()),
        toml::Value::Table(members) => ValueKind::Table(
            members.iter().map(|(key, member)| (key.clone(), convert(member))).collect(),
        ),
    };

    config::Value::new(origin, kind)
}

/// Turns the failure of a single entry into a message for the user.
fn explain(
    schema: &Schema,
    section: Option<&str>,
    entry: Entry,
    error: &config::ConfigError,
) -> ConfigError {
    let reason = precise_reason(schema, &entry, error.to_string());
    let entry = section.into_iter().fold(entry, Entry::in_section);
    if reason.contains("unknown field") {
        return unknown_key(&entry, &keys_of(&(schema.defaults)(), section));
    }

    // The message starts with the whole key, so drop the part of it that the library appends.
    let reason = reason.split(" for key `").next().unwrap_or(&reason);

    // A value in the wrong place may be a credential, such as a proxy URL in place of a table.
    let reason = match entry.value.as_str() {
        Some(text) if text.contains('@') || reason.contains("expected struct") => {
            reason.replace(&format!(" \"{text}\""), "")
        }
        _ => reason.to_owned(),
    };
    let message = format!("invalid value for {}: {reason}", entry.key());
    ConfigError::Entry { origin: entry.source, message }
}

/// Replaces those messages of the `config` crate that do not help to correct the value.
fn precise_reason(schema: &Schema, entry: &Entry, reason: String) -> String {
    // Unlike `config`, the `toml` crate lists the valid words.
    if reason.starts_with("enum ") || reason.starts_with("value of enum ") {
        let word = entry.value.as_str().map_or_else(|| entry.value.to_string(), str::to_owned);
        let alone = merge(&[Entry { value: word.into(), ..entry.clone() }]).unwrap_or_default();
        return (schema.check_toml)(alone).err().map_or(reason, |error| error.message().to_owned());
    }

    // The text of a flag may stand for a list, so the fault is in one of its items.
    if reason.contains("expected a sequence") {
        let list = entry.interpretations().into_iter().find(|list| list.value.is_array());
        let error = list.and_then(|list| check_alone(schema, &list).err());
        return error.map_or(reason, |error| error.to_string());
    }

    reason
}

/// Returns the dotted keys of `T`, each below `section` if one is given.
#[must_use]
pub fn known_keys<T: Serialize + Default>(section: Option<&str>) -> Vec<String> {
    keys_of(&defaults_of::<T>(), section)
}

fn defaults_of<T: Serialize + Default>() -> toml::Table {
    toml::Table::try_from(T::default()).unwrap_or_default()
}

fn keys_of(defaults: &toml::Table, section: Option<&str>) -> Vec<String> {
    let prefix = section.map(|section| format!("{section}.")).unwrap_or_default();

    leaves(defaults).iter().map(|leaf| format!("{prefix}{}", join_key(&leaf.path))).collect()
}

/// Returns the error for an unknown key, which suggests the nearest of the `known` keys.
#[must_use]
pub fn unknown_key(entry: &Entry, known: &[String]) -> ConfigError {
    let key = entry.key();
    let last_level = |key: &'_ str| key.rsplit('.').next().unwrap_or_default().replace('-', "_");

    // The last level matters most: it also finds a key that is in the wrong section.
    let similarity = |candidate: &&String| {
        let whole = strsim::normalized_damerau_levenshtein(&key, candidate);
        let last = strsim::sorensen_dice(&last_level(&key), &last_level(candidate))
            .max(strsim::normalized_damerau_levenshtein(&last_level(&key), &last_level(candidate)));
        (whole + 3.0 * last) / 4.0
    };

    let nearest = known.iter().max_by(|a, b| similarity(a).total_cmp(&similarity(b)));
    let message = match nearest.filter(|nearest| similarity(nearest) >= MIN_SUGGESTION_SIMILARITY) {
        Some(nearest) => format!("unknown key {key}. Did you mean {nearest}?"),
        None => format!("unknown key {key}. 'ironclad config show' lists the valid keys."),
    };

    ConfigError::Entry { origin: entry.source.clone(), message }
}

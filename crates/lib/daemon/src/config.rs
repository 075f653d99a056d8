//! Loads a daemon's configuration. In increasing precedence, the sources are the defaults, the
//! daemon's TOML file, its section in shared files, environment variables and `--set` flags.

pub mod entry;
pub mod value;

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::net::connection_limit::ConnectionLimits;
use crate::net::tls_policy::TlsPolicy;
use crate::telemetry::LogConfig;
use entry::{Entry, Source};

/// A daemon's settings. Use `serde(default, deny_unknown_fields)`, so that a misspelled key is
/// reported by name.
pub trait Config: Serialize + DeserializeOwned + Default + Send + 'static {
    /// Validates and normalizes the settings after loading.
    ///
    /// # Errors
    /// If a value is invalid. The message must name the key and its allowed values.
    fn validate(&mut self) -> anyhow::Result<()> {
        Ok(())
    }
}

/// Checks that the value of the setting `key` is within `range`.
///
/// # Errors
/// If it is not. The message names the key and the range.
pub fn ensure_in_range<T>(key: &str, value: T, range: RangeInclusive<T>) -> anyhow::Result<()>
where
    T: PartialOrd + Display,
{
    let (min, max) = (range.start(), range.end());
    anyhow::ensure!(range.contains(&value), "{key}: must be from {min} to {max}");
    Ok(())
}

/// The command-line arguments common to all daemons.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Args {
    /// The path given with `--config`.
    pub file: Option<PathBuf>,
    /// The paths given with `--shared-config`: optional files with one section per daemon.
    pub shared_files: Vec<PathBuf>,
    /// The `--set key=value` overrides, in order.
    pub set: Vec<(String, String)>,
    /// Whether to run the daemon or only print something.
    pub action: Action,
}

/// The action selected on the command line.
#[derive(Debug, Default, PartialEq, Eq)]
pub enum Action {
    /// Run the daemon.
    #[default]
    Run,
    /// Print the effective configuration and exit.
    Print,
    /// Validate the configuration and exit.
    Check,
    /// Print the version and exit.
    Version,
    /// Print the help and exit.
    Help,
}

/// An invalid command line or configuration. The message names the source and key.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The command line is invalid.
    #[error("{0}; see --help")]
    Usage(String),
    /// A configuration file cannot be read.
    #[error("cannot read {path}: {error}")]
    Read {
        /// The path of the file.
        path: PathBuf,
        /// The I/O error.
        error: std::io::Error,
    },
    /// One setting is malformed, unknown or has a value of the wrong type.
    #[error("{origin}: {message}")]
    Entry {
        /// Where the setting was given.
        origin: Source,
        /// What is wrong with it.
        message: String,
    },
    /// The settings are valid one by one, but incomplete together.
    #[error("configuration: {0}")]
    Source(#[from] config::ConfigError),
    /// A value has the right type but failed validation.
    #[error("configuration: {0:#}")]
    Value(anyhow::Error),
}

/// Parses the command-line arguments, excluding the binary name.
///
/// # Errors
/// If a flag is unknown or its value is missing or malformed.
pub fn parse_args(args: impl IntoIterator<Item = String>) -> Result<Args, ConfigError> {
    let mut parsed = Args::default();
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        let (flag, inline) = match arg.split_once('=') {
            Some((flag, value)) if flag.starts_with("--") => {
                (flag.to_owned(), Some(value.to_owned()))
            }
            _ => (arg, None),
        };

        let mut value = || {
            inline
                .clone()
                .or_else(|| args.next())
                .ok_or(ConfigError::Usage(format!("{flag} needs a value")))
        };

        match flag.as_str() {
            "--config" => parsed.file = Some(value()?.into()),
            "--shared-config" => parsed.shared_files.push(value()?.into()),
            "--set" => {
                let text = value()?;
                let Some((key, value)) = text.split_once('=') else {
                    return Err(ConfigError::Usage(format!("--set takes key=value, not {text:?}")));
                };
                parsed.set.push((key.to_owned(), value.to_owned()));
            }
            "--print-config" => parsed.action = Action::Print,
            "--check" => parsed.action = Action::Check,
            "--version" | "-V" => parsed.action = Action::Version,
            "--help" | "-h" => parsed.action = Action::Help,
            other => return Err(ConfigError::Usage(format!("unknown argument {other:?}"))),
        }
    }

    Ok(parsed)
}

/// A daemon's own settings together with those common to all daemons.
#[derive(Debug, Default, Serialize)]
pub struct FullConfig<C> {
    /// Logging settings.
    pub log: LogConfig,
    /// Health and metrics endpoint settings.
    pub health: HealthListen,
    /// The TLS versions and cipher suites of all listeners.
    pub tls_policy: TlsPolicy,
    /// The limits on the connections to all listeners.
    pub connections: ConnectionLimits,
    /// The daemon's own settings, at the top level of the file.
    #[serde(flatten)]
    pub daemon: C,
}

/// Settings for the health and metrics endpoints.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HealthListen {
    /// Loopback address on which to serve `/healthz`, `/readyz` and `/metrics` for the whole
    /// process. Empty disables them.
    pub listen: String,
    /// Seconds, at most 60, for which the process keeps serving after SIGTERM while `/readyz` fails,
    /// so that load balancers can drain it. kube-apiserver: `--shutdown-delay-duration`.
    pub shutdown_delay_s: u32,
}

impl HealthListen {
    /// systemd kills a service that takes 90 seconds to stop.
    const MAX_SHUTDOWN_DELAY_SECONDS: u32 = 60;

    /// Returns how long the process drains before it shuts down.
    #[must_use]
    pub fn shutdown_delay(&self) -> std::time::Duration {
        let seconds = self.shutdown_delay_s.min(Self::MAX_SHUTDOWN_DELAY_SECONDS);
        std::time::Duration::from_secs(seconds.into())
    }
}

/// Loads the configuration of the daemon `name` from all sources.
///
/// # Errors
/// If a key is unknown, has the wrong type or fails validation.
pub fn load<C: Config>(name: &str, args: &Args) -> Result<FullConfig<C>, ConfigError> {
    load_with(name, args, &entry::environment())
}

/// Like `load`, but reads `variables` instead of the process environment.
fn load_with<C: Config>(
    name: &str,
    args: &Args,
    variables: &[(String, String)],
) -> Result<FullConfig<C>, ConfigError> {
    let mut entries = Vec::new();
    if let Some(file) = &args.file {
        entries.extend(entry::read_file(file)?);
    }
    for file in args.shared_files.iter().filter(|file| file.exists()) {
        entries.extend(entry::read_file(file)?.iter().filter_map(|entry| entry.within(name)));
    }

    entries.extend(entry::from_environment(name, variables));
    for (key, value) in &args.set {
        entries.push(Entry::new(key, value.as_str(), Source::Flag("--set".to_owned())));
    }

    let mut config = build_full::<C>(&entries)?;
    config
        .tls_policy
        .validate()
        .map_err(|error| ConfigError::Value(error.context("tls_policy")))?;
    config
        .connections
        .validate()
        .map_err(|error| ConfigError::Value(error.context("connections")))?;
    config.daemon.validate().map_err(ConfigError::Value)?;
    Ok(config)
}

/// Builds a daemon's settings from entries, without validating them.
fn build_full<C: Config>(entries: &[Entry]) -> Result<FullConfig<C>, ConfigError> {
    // Split the entries manually: with `serde(flatten)`, unknown keys would be accepted and numbers
    // would not be parsed from strings.
    let is_common = |entry: &&Entry| {
        let section = entry.path.first().map(String::as_str);
        matches!(section, Some("log" | "health" | "tls_policy" | "connections"))
    };
    let own_entries: Vec<Entry> = entries.iter().filter(|e| !is_common(e)).cloned().collect();

    // None of these sections is a value.
    let is_scalar = |entry: &&Entry| entry.path.len() == 1 && !entry.value.is_table();
    if let Some(scalar) = entries.iter().filter(is_common).find(is_scalar) {
        let message = format!("{} is a section, not a setting", scalar.key());
        return Err(ConfigError::Entry { origin: scalar.source.clone(), message });
    }

    Ok(FullConfig {
        log: entry::build(Some("log"), entries)?,
        health: entry::build(Some("health"), entries)?,
        tls_policy: entry::build(Some("tls_policy"), entries)?,
        connections: entry::build(Some("connections"), entries)?,
        daemon: entry::build(None, &own_entries)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Serialize, serde::Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Sample {
        data_dir: String,
        client: Client,
    }

    #[derive(Debug, Serialize, serde::Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Client {
        listen: String,
        streams_max: u32,
        peers: Vec<String>,
        labels: std::collections::BTreeMap<String, String>,
    }

    impl Default for Sample {
        fn default() -> Self {
            Self { data_dir: "/var/lib/x".into(), client: Client::default() }
        }
    }
    impl Default for Client {
        fn default() -> Self {
            Self {
                listen: "127.0.0.1:1".into(),
                streams_max: 7,
                peers: Vec::new(),
                labels: [].into(),
            }
        }
    }
    impl Config for Sample {}

    fn args(words: &[&str]) -> Args {
        parse_args(words.iter().map(ToString::to_string)).unwrap()
    }

    #[test]
    fn set_flag_overrides_only_given_key() {
        let args = args(&["--set", "client.streams_max=9"]);
        let sample = load::<Sample>("sample", &args).unwrap().daemon;
        assert_eq!((sample.client.streams_max, sample.client.listen.as_str()), (9, "127.0.0.1:1"));
        assert_eq!(sample.data_dir, "/var/lib/x");
    }

    #[test]
    fn environment_variables_set_nested_keys() {
        let set = [
            ("IRONCLAD_A_DAEMON__DATA_DIR", "/y"),
            ("IRONCLAD_A_DAEMON__CLIENT__STREAMS_MAX", "8"),
        ];

        let set = set.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let sample = load_with::<Sample>("a-daemon", &Args::default(), &set).unwrap().daemon;
        assert_eq!((sample.data_dir.as_str(), sample.client.streams_max), ("/y", 8));
    }

    #[test]
    fn set_flag_accepts_lists_and_map_keys_with_dots() {
        for list in ["client.peers=a, b", r#"client.peers=["a", "b"]"#] {
            let args = args(&["--set", list, "--set", "client.labels.example.com/Rack=1,2"]);
            let client = load::<Sample>("sample", &args).unwrap().daemon.client;

            assert_eq!(client.peers, ["a", "b"]);
            assert_eq!(client.labels["example.com/Rack"], "1,2");
        }
    }

    #[test]
    fn unknown_key_error_suggests_nearest_key() {
        let error = load::<Sample>("sample", &args(&["--set", "client.listne=x"])).unwrap_err();
        assert_eq!(
            error.to_string(),
            "flag --set: unknown key client.listne. Did you mean client.listen?"
        );
    }

    #[test]
    fn wrong_type_error_names_key() {
        let error =
            load::<Sample>("sample", &args(&["--set=client.streams_max=many"])).unwrap_err();
        assert!(error.to_string().contains("streams_max"), "{error}");
    }

    #[test]
    fn unknown_flags_are_rejected() {
        assert!(parse_args(["--frobnicate".to_owned()]).is_err());
    }
}

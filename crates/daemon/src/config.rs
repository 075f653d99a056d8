//! Loads a daemon's configuration. In increasing precedence, the sources are the defaults, a TOML
//! file, environment variables and `--set` flags.

use std::collections::HashMap;
use std::path::PathBuf;

use config::{Environment, File, FileFormat};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::telemetry::LogConfig;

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

/// The command-line arguments common to all daemons.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Args {
    /// The path given with `--config`.
    pub file: Option<PathBuf>,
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
    /// A source holds an unknown key or a value of the wrong type.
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
    /// The daemon's own settings, at the top level of the file.
    #[serde(flatten)]
    pub daemon: C,
}

/// Settings for the health and metrics endpoints.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HealthListen {
    /// Loopback address on which to serve `/healthz`, `/readyz` and `/metrics`. Empty disables
    /// them.
    pub listen: String,
}

/// Loads the configuration of the daemon `name` from all sources.
///
/// # Errors
/// If a key is unknown, has the wrong type or fails validation.
pub fn load<C: Config>(name: &str, args: &Args) -> Result<FullConfig<C>, ConfigError> {
    load_with(name, args, None)
}

/// Like `load`, but reads `variables`, if given, instead of the process environment.
fn load_with<C: Config>(
    name: &str,
    args: &Args,
    variables: Option<HashMap<String, String>>,
) -> Result<FullConfig<C>, ConfigError> {
    let prefix = format!("IRONCLAD_{}", name.to_uppercase().replace('-', "_"));
    let mut builder = config::Config::builder();
    if let Some(file) = &args.file {
        builder = builder.add_source(File::from(file.as_path()).format(FileFormat::Toml));
    }

    builder = builder.add_source(
        Environment::with_prefix(&prefix)
            .prefix_separator("__")
            .separator("__")
            .ignore_empty(true)
            .source(variables),
    );

    for (key, value) in &args.set {
        builder = builder.set_override(key, value.as_str())?;
    }

    // Split the table manually: with `serde(flatten)`, unknown keys would be accepted and numbers
    // would not be parsed from environment strings.
    let mut table = builder.build()?.cache.into_table()?;
    let log = table.remove("log").map(config::Value::try_deserialize).transpose()?;
    let health = table.remove("health").map(config::Value::try_deserialize).transpose()?;
    let rest = config::Value::new(None, config::ValueKind::Table(table));
    let mut daemon: C = rest.try_deserialize()?;

    daemon.validate().map_err(ConfigError::Value)?;
    Ok(FullConfig { log: log.unwrap_or_default(), health: health.unwrap_or_default(), daemon })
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
    }

    impl Default for Sample {
        fn default() -> Self {
            Self { data_dir: "/var/lib/x".into(), client: Client::default() }
        }
    }
    impl Default for Client {
        fn default() -> Self {
            Self { listen: "127.0.0.1:1".into(), streams_max: 7 }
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

        let set = set.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let sample = load_with::<Sample>("a-daemon", &Args::default(), Some(set)).unwrap().daemon;
        assert_eq!((sample.data_dir.as_str(), sample.client.streams_max), ("/y", 8));
    }

    #[test]
    fn unknown_key_error_names_key() {
        let error = load::<Sample>("sample", &args(&["--set", "client.listne=x"])).unwrap_err();
        assert!(error.to_string().contains("listne"), "{error}");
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

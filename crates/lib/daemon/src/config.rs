//! Loads a daemon's configuration. In increasing precedence, the sources are the defaults, a file in
//! the format of `ironclad.toml`, environment variables and `--set` flags.

pub mod entry;

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::PermanentError;
use crate::net::connection_limit::ConnectionLimits;
use crate::net::host_port::HostPort;
use crate::net::tls_policy::TlsPolicy;
use crate::telemetry::LogConfig;
pub use crate::value;
use entry::{Entry, Source};
use value::optional;

/// The sections of `ironclad.toml` that each belong to one daemon.
pub const DAEMON_SECTIONS: [&str; 8] = [
    "store",
    "apiserver",
    "scheduler",
    "controller-manager",
    "proxy",
    "dns",
    "node-agent",
    "ingress",
];

/// The sections that apply to every process.
const PROCESS_SECTIONS: [&str; 4] = ["log", "health", "tls_policy", "connections"];

/// The sections that only the `ironclad` command can apply.
const HOST_SECTIONS: [&str; 2] = ["cluster", "backup"];

/// A daemon's settings. Use `serde(default, deny_unknown_fields)`, so that a misspelled key is
/// reported by name.
pub trait Config: Serialize + DeserializeOwned + Default + Send + 'static {
    /// Whether the daemon opens its sockets through `Context::sockets`, as `--handover` requires.
    const SUPPORTS_HANDOVER: bool = false;

    /// Validates and normalizes the settings after loading.
    ///
    /// # Errors
    /// If a value is invalid. The message must name the key and its allowed values.
    fn validate(&mut self) -> anyhow::Result<()> {
        Ok(())
    }

    /// Reads the files that the settings name, as the daemon does when it starts. It skips unset
    /// paths and files that may appear later, uses no network, and changes nothing.
    ///
    /// # Errors
    /// If a file is unreadable or invalid. The message must name the setting.
    fn check_files(&self) -> anyhow::Result<()> {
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

/// The flag of [`Action::Background`].
pub(crate) const BACKGROUND_FLAG: &str = "--background";

/// The flag of [`Action::Detach`].
pub(crate) const DETACH_FLAG: &str = "--internal-detach";

/// The command-line arguments common to all daemons.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Args {
    /// The path given with `--config`.
    pub file: Option<PathBuf>,
    /// The path given with `--plan`: the final settings, which the environment does not change.
    pub plan: Option<PathBuf>,
    /// The `--set key=value` overrides, in order.
    pub set: Vec<(String, String)>,
    /// The abstract Unix socket given with `--handover`.
    pub handover: Option<String>,
    /// Whether to run the daemon or only print something.
    pub action: Action,
}

/// The action selected on the command line.
#[derive(Debug, Default, PartialEq, Eq)]
pub enum Action {
    /// Run the daemon.
    #[default]
    Run,
    /// Start a copy of this process, and exit once it has taken over from the running instance.
    Background,
    /// Start a copy of this process and print its PID. This is one step of `Background`.
    Detach,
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
    /// The file of `--plan` does not exist.
    #[error("{path} is missing")]
    MissingPlan {
        /// The path of the file.
        path: PathBuf,
        /// The cause, which keeps the supervisor from restarting the daemon.
        source: PermanentError,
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
            "--plan" => parsed.plan = Some(value()?.into()),
            "--set" => {
                let text = value()?;
                let Some((key, value)) = text.split_once('=') else {
                    return Err(ConfigError::Usage(format!("--set takes key=value, not {text:?}")));
                };
                parsed.set.push((key.to_owned(), value.to_owned()));
            }
            "--handover" => parsed.handover = Some(value()?),
            BACKGROUND_FLAG => parsed.action = Action::Background,
            DETACH_FLAG => parsed.action = Action::Detach,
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
#[derive(Debug, Clone, Default)]
pub struct FullConfig<C> {
    /// Logging settings.
    pub log: LogConfig,
    /// Health and metrics endpoint settings.
    pub health: HealthListen,
    /// The TLS versions and cipher suites of all listeners.
    pub tls_policy: TlsPolicy,
    /// The limits on the connections to all listeners.
    pub connections: ConnectionLimits,
    /// The daemon's own settings.
    pub daemon: C,
}

impl<C: Serialize> FullConfig<C> {
    /// Writes the settings in the format of `ironclad.toml`, with the daemon's own in the section
    /// `name`. `--config` and `--plan` read it.
    ///
    /// # Errors
    /// If TOML cannot represent a value, such as a path that is not UTF-8.
    pub fn to_toml(&self, name: &str) -> Result<String, toml::ser::Error> {
        let mut sections = toml::Table::new();
        sections.insert(name.into(), toml::Value::try_from(&self.daemon)?);
        sections.insert("log".into(), toml::Value::try_from(&self.log)?);
        sections.insert("health".into(), toml::Value::try_from(&self.health)?);
        sections.insert("tls_policy".into(), toml::Value::try_from(&self.tls_policy)?);
        sections.insert("connections".into(), toml::Value::try_from(&self.connections)?);

        toml::to_string_pretty(&sections)
    }
}

/// Settings for the health and metrics endpoints.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HealthListen {
    /// Loopback address on which to serve `/healthz`, `/readyz` and `/metrics` for the whole
    /// process. Empty disables them.
    #[serde(with = "optional")]
    pub listen: Option<HostPort>,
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
    let mut entries = match (&args.plan, &args.file) {
        (Some(_), Some(_)) => {
            return Err(ConfigError::Usage("give either --config or --plan".to_owned()));
        }
        (Some(plan), None) => read_plan::<C>(name, plan)?,
        (None, Some(file)) => select_entries::<C>(name, entry::read_file(file)?)?,
        (None, None) => Vec::new(),
    };

    if args.plan.is_none() {
        entries.extend(entry::from_environment(name, variables));
    }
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

/// Reads the file that the service's preparation step writes.
fn read_plan<C: Config>(name: &str, path: &Path) -> Result<Vec<Entry>, ConfigError> {
    if matches!(path.try_exists(), Ok(false)) {
        let cause = "the preparation step that writes it failed. See the log above for the reason";
        let source = PermanentError(cause.to_owned());
        return Err(ConfigError::MissingPlan { path: path.to_owned(), source });
    }

    select_entries::<C>(name, entry::read_file(path)?)
}

/// Returns the entries of a file that apply to the daemon `name`, without the level of its section.
///
/// A file without that section may instead have the daemon's keys at its top level.
fn select_entries<C: Config>(name: &str, entries: Vec<Entry>) -> Result<Vec<Entry>, ConfigError> {
    // The key counts as well as the section, because the API server has a `store` table of its own.
    let own_keys = entry::known_keys::<C>(None);
    let is_top_level = |entry: &Entry| {
        let is_in_section = entry.is_in_any(&[name])
            || entry.is_in_any(&DAEMON_SECTIONS)
            || entry.is_in_any(&PROCESS_SECTIONS);
        !is_in_section || own_keys.contains(&entry.key())
    };

    if let Some(entry) = entries.iter().find(|entry| entry.is_in_any(&HOST_SECTIONS)) {
        let message = format!(
            "a daemon that runs alone cannot apply {}. Set the matching keys in [{name}] instead, \
             or run the host with 'ironclad up' or 'ironclad install'.",
            entry.key()
        );
        return Err(ConfigError::Entry { origin: entry.source.clone(), message });
    }

    if let Some(stray) = entries.iter().find(|entry| is_top_level(entry)) {
        if entries.iter().any(|entry| entry.is_in_any(&[name])) {
            return Err(entry::unknown_key(stray, &entry::known_keys::<C>(Some(name))));
        }
        return Ok(entries);
    }

    // The daemon's section comes last, so that `[dns.log]` overrides `[log]`.
    let common = entries.iter().filter(|entry| entry.is_in_any(&PROCESS_SECTIONS)).cloned();
    Ok(common.chain(entries.iter().filter_map(|entry| entry.within(name))).collect())
}

/// Builds a daemon's settings from entries, without validating them.
fn build_full<C: Config>(entries: &[Entry]) -> Result<FullConfig<C>, ConfigError> {
    let FullConfig { log, health, tls_policy, connections, daemon } = build_common(entries)?;
    Ok(FullConfig { log, health, tls_policy, connections, daemon: entry::build(None, &daemon)? })
}

/// Builds the sections that all daemons have, and leaves the other entries as they are.
fn build_common(entries: &[Entry]) -> Result<FullConfig<Vec<Entry>>, ConfigError> {
    // Split the entries manually: with `serde(flatten)`, unknown keys would be accepted and numbers
    // would not be parsed from strings.
    let is_common = |entry: &&Entry| {
        entry.path.first().is_some_and(|section| PROCESS_SECTIONS.contains(&section.as_str()))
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
        daemon: own_entries,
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
        store: Client,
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
            Self {
                data_dir: "/var/lib/x".into(),
                client: Client::default(),
                store: Client::default(),
            }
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
    fn each_merged_value_has_the_origin_of_its_last_layer() {
        let variables = [("IRONCLAD_X__CLIENT__STREAMS_MAX".to_owned(), "8".to_owned())];
        let flag = |key, value| Entry::new(key, value, Source::Flag("--set".to_owned()));
        let mut entries = vec![flag("client.streams_max", "1"), flag("client.labels.old", "1")];
        entries.extend(entry::from_environment("x", &variables));
        entries.extend([flag("client.peers", "a,b"), flag("client.labels", "{ new = '2' }")]);

        let layers = entry::Layers::of::<Sample>(None, &entries).unwrap();
        for (key, expected) in [
            ("client.listen", None),
            ("client.streams_max", Some("environment IRONCLAD_X__CLIENT__STREAMS_MAX")),
            ("client.peers", Some("flag --set")),
            ("client.labels.new", Some("flag --set")),
            ("client.labels.old", None),
        ] {
            let source = layers.source(&flag(key, "").path).map(Source::to_string);
            assert_eq!(source.as_deref(), expected, "{key}");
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

    /// Loads `text` as the file of `flag`, in an environment that sets `client.streams_max` to 8.
    fn load_text(flag: &str, text: &str) -> Result<FullConfig<Sample>, ConfigError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();

        let variables = [("IRONCLAD_DNS__CLIENT__STREAMS_MAX".to_owned(), "8".to_owned())];
        load_with("dns", &args(&[flag, file.path().to_str().unwrap()]), &variables)
    }

    #[test]
    fn daemon_reads_its_own_section_and_those_of_the_process() {
        let text = "dns.data_dir = '/dns'\ndns.log.filter = 'warn'\nstore.data_dir = '/store'\n\
                    log = { filter = 'debug', format = 'json' }";
        let config = load_text("--config", text).unwrap();

        assert_eq!(config.daemon.data_dir, "/dns");
        assert_eq!(config.daemon.client.streams_max, 8);
        assert_eq!(config.log.filter, "warn");
        assert_eq!(config.log.format, crate::telemetry::Format::Json);
    }

    #[test]
    fn flat_file_is_read_even_if_its_only_table_has_the_name_of_a_daemon() {
        assert_eq!(load_text("--config", "data_dir = '/y'").unwrap().daemon.data_dir, "/y");
        assert_eq!(load_text("--config", "store.listen = 'a'").unwrap().daemon.store.listen, "a");
    }

    #[test]
    fn settings_that_the_daemon_would_ignore_are_rejected() {
        for (text, expected) in [
            ("cluster.pod_cidr = 'x'", "cannot apply cluster.pod_cidr"),
            ("data_dir = '/y'\n[dns]", "unknown key data_dir. Did you mean dns.data_dir?"),
            ("data_dir = '/y'\nstore.listne = 'a'", "unknown key store.listne"),
            ("log.format = 'xml'", "unknown variant `xml`, expected `text` or `json`"),
        ] {
            let error = load_text("--config", text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn plan_is_read_as_written_without_the_environment() {
        let mut plan = FullConfig::<Sample>::default();
        plan.health.listen = "localhost:1".parse().ok();
        plan.daemon.client.labels.insert("example.com/rack".into(), "7".into());

        let text = plan.to_toml("dns").unwrap();
        assert_eq!(load_text("--plan", &text).unwrap().to_toml("dns").unwrap(), text);
    }

    #[test]
    fn missing_plan_is_a_permanent_error() {
        let error = load::<Sample>("dns", &args(&["--plan", "/no/such/plan"])).unwrap_err();
        assert!(PermanentError::is_cause_of(&error.into()));
    }

    #[test]
    fn unknown_flags_are_rejected() {
        assert!(parse_args(["--frobnicate".to_owned()]).is_err());
    }
}

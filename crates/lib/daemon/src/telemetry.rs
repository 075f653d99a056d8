//! Logging with `tracing`, to standard error or a file, as text or JSON.

use std::io::IsTerminal as _;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// Logging settings.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogConfig {
    /// A `tracing` filter, such as `info` or `info,apiserver=debug`. `info,hickory_server=info`
    /// logs each DNS query.
    pub filter: String,
    /// Log format: `text` or `json`.
    pub format: Format,
    /// File to append logs to. Empty logs to standard error.
    pub file: String,
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// Human-readable text.
    Text,
    /// One JSON object per line, for log collectors.
    Json,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { filter: "info".into(), format: Format::Text, file: String::new() }
    }
}

/// Checks a log filter without applying it.
///
/// # Errors
/// If the filter is invalid.
pub fn check_filter(filter: &str) -> anyhow::Result<()> {
    // A bare word is valid as the name of a module, so a misspelled level would hide all logs.
    for directive in filter.split(',').map(str::trim).filter(|word| !word.contains('=')) {
        anyhow::ensure!(
            directive.parse::<tracing::level_filters::LevelFilter>().is_ok(),
            "log.filter {filter:?}: {directive:?} is not a level. Use error, warn, info, debug or \
             trace, or MODULE=LEVEL"
        );
    }

    parse_filter(filter).map(drop)
}

fn parse_filter(filter: &str) -> anyhow::Result<EnvFilter> {
    let parse = |text: &str| {
        EnvFilter::try_new(text).map_err(|error| anyhow::anyhow!("log.filter {filter:?}: {error}"))
    };
    let parsed = parse(filter)?;

    // The DNS library logs each query at `info`, and some malformed ones at `warn`, so any pod could
    // fill the disk. It is quiet unless the filter names it, or enables `debug` for everything.
    let wants_queries = filter.split(',').map(str::trim).any(|directive| {
        directive.starts_with("hickory") || matches!(directive, "debug" | "trace" | "off")
    });
    if wants_queries { Ok(parsed) } else { parse(&format!("{filter},hickory_server=error")) }
}

/// Initializes logging for the process. Only the first call has an effect.
///
/// # Errors
/// If the filter is invalid or the log file cannot be opened.
pub fn init(log: &LogConfig) -> anyhow::Result<()> {
    let filter = parse_filter(&log.filter)?;
    let writer = match log.file.as_str() {
        "" => BoxMakeWriter::new(std::io::stderr),
        path => {
            let file = crate::private_files::append(path.as_ref());
            BoxMakeWriter::new(file.with_context(|| format!("log.file {path:?}"))?)
        }
    };

    let use_ansi = log.file.is_empty() && std::io::stderr().is_terminal();
    let layer = tracing_subscriber::fmt::layer().with_ansi(use_ansi).with_writer(writer);
    let registry = tracing_subscriber::registry().with(filter);

    // Several daemons can share a process, so the subscriber may already be set.
    let _already_set = match log.format {
        Format::Text => registry.with(layer).try_init(),
        Format::Json => registry.with(layer.json()).try_init(),
    };
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_queries_are_logged_only_on_request() {
        for (filter, expected) in [
            ("info", false),
            ("info,apiserver=debug", false),
            ("info,hickory_server=info", true),
            ("debug", true),
        ] {
            let subscriber = tracing_subscriber::registry().with(parse_filter(filter).unwrap());
            let is_logged = tracing::subscriber::with_default(
                subscriber,
                || tracing::enabled!(target: "hickory_server::server", tracing::Level::INFO),
            );
            assert_eq!(is_logged, expected, "{filter}");
        }
    }
}

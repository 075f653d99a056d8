//! Logging with `tracing`, to standard error, the journal or a file, as text or JSON.

use std::io::{self, IsTerminal as _, Write};
use std::path::PathBuf;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use tracing::{Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::value::optional;
use crate::version::RELEASE;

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
    #[serde(with = "optional")]
    pub file: Option<PathBuf>,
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
        Self { filter: "info".into(), format: Format::Text, file: None }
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
    let is_journal = log.file.is_none() && is_stderr_the_journal();
    let writer = match &log.file {
        Some(path) => {
            let file = crate::private_files::append(path);
            BoxMakeWriter::new(file.with_context(|| format!("log.file {}", path.display()))?)
        }
        None if is_journal => BoxMakeWriter::new(JournalWriter(Level::INFO)),
        None => BoxMakeWriter::new(io::stderr),
    };

    let use_ansi = log.file.is_none() && io::stderr().is_terminal();
    let layer = tracing_subscriber::fmt::layer().with_ansi(use_ansi).with_writer(writer);
    let registry = tracing_subscriber::registry().with(filter);

    // Several daemons can share a process, so the subscriber may already be set.
    let _already_set = match log.format {
        // The journal adds its own timestamp.
        Format::Text if is_journal => registry.with(layer.without_time()).try_init(),
        Format::Text => registry.with(layer).try_init(),
        Format::Json => registry.with(layer.json()).try_init(),
    };
    Ok(())
}

/// Logs the name and release of a process. Call it right after [`init`].
pub fn log_release(name: &str) {
    tracing::info!(daemon = name, release = RELEASE, "starting");
}

/// Prints the error with which the process exits. In the journal, it has the priority `err`.
pub fn print_fatal_error(message: &str) {
    if is_stderr_the_journal() {
        eprint!("{}", with_priority(Level::ERROR, message));
    } else {
        eprintln!("{message}");
    }
}

/// Returns whether systemd has connected standard error to the journal. A child with another
/// standard error inherits the variable too, so its value counts. See systemd.exec(5).
fn is_stderr_the_journal() -> bool {
    let Ok(journal) = std::env::var("JOURNAL_STREAM") else { return false };
    let stderr = rustix::fs::fstat(io::stderr());
    stderr.is_ok_and(|stderr| journal == format!("{}:{}", stderr.st_dev, stderr.st_ino))
}

/// Prefixes each line with the syslog priority of `level`. See sd-daemon(3).
fn with_priority(level: Level, text: &str) -> String {
    let prefix = match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    };
    text.lines().flat_map(|line| [prefix, line, "\n"]).collect()
}

/// Writes events of one level to standard error, in the journal's format.
#[derive(Clone, Copy)]
struct JournalWriter(Level);

impl Write for JournalWriter {
    /// The formatter passes each event in one call.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let lines = with_priority(self.0, &String::from_utf8_lossy(event));
        io::stderr().write_all(lines.as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

impl MakeWriter<'_> for JournalWriter {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        *self
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        Self(*event.level())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_journal_line_has_the_priority_of_its_event() {
        assert_eq!(with_priority(Level::WARN, "one\ntwo\n"), "<4>one\n<4>two\n");
        assert_eq!(with_priority(Level::ERROR, "failed"), "<3>failed\n");
    }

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

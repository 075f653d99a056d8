//! The entry point `ironclad-installer DATA_DIR`, for this host's step of a cluster upgrade.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Context as _;
use host::data_dir::DataDir;
use upgrades::installer::WAIT_ARGUMENT;

use crate::readiness;

pub(crate) fn main() -> ExitCode {
    daemon::net::tls::install_provider();
    let _best_effort = daemon::telemetry::init(&daemon::telemetry::LogConfig::default());

    let Err(error) = run() else { return ExitCode::SUCCESS };
    daemon::telemetry::print_fatal_error(&format!("error: {error:#}"));
    ExitCode::FAILURE
}

fn run() -> anyhow::Result<()> {
    let mut arguments = std::env::args_os().skip(1);
    let dir = arguments.next().context("expected the data directory")?;
    let data_dir = DataDir::new(Some(Path::new(&dir)));

    if arguments.next().is_none_or(|argument| argument != WAIT_ARGUMENT) {
        return upgrades::installer::run(&data_dir);
    }
    let ready = readiness::wait_until_ready(&data_dir, readiness::DETACH_TIMEOUT);
    daemon::block_on(readiness::unless_crash_loop(&data_dir, ready))
}

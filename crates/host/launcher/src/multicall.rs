//! Makes `ironclad` a multi-call binary: under the name `ironclad-apiserver` it is the API server,
//! and so on. `ironclad install` therefore needs no other binary.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context as _;

/// A program's name without the `ironclad-` prefix, and its `main` function.
struct Program {
    name: &'static str,
    main: fn() -> ExitCode,
}

macro_rules! daemon {
    ($name:literal, $run:path) => {
        Program { name: $name, main: || daemon::start($name, $run) }
    };
}

const PROGRAMS: &[Program] = &[
    Program { name: "store", main: store::cmd::main },
    daemon!("apiserver", apiserver::run),
    daemon!("scheduler", scheduler::run),
    daemon!("controller-manager", controller_manager::run),
    daemon!("proxy", proxy::run),
    daemon!("dns", dns::run),
    daemon!("node-agent", node_agent::run),
    daemon!("ingress", ingress::run),
    daemon!("host-agent", crate::systemd::host_agent::run),
    Program { name: "prepare", main: crate::systemd::prepare::main },
    Program { name: "pki", main: auth::pki_command::main },
];

/// Returns the names of the programs, without the `ironclad-` prefix.
pub fn names() -> impl Iterator<Item = &'static str> {
    PROGRAMS.iter().map(|program| program.name)
}

/// Runs the watchdog if this process was started as one, or the program that it is named after.
/// Returns `None` for any other name, such as `ironclad` or `ironclad-0.1.0`.
#[must_use]
pub fn run_if_requested() -> Option<ExitCode> {
    crate::process::watchdog::run_if_requested().or_else(run_by_process_name)
}

fn run_by_process_name() -> Option<ExitCode> {
    let path = std::env::args_os().next()?;
    let name = Path::new(&path).file_name()?.to_str()?.strip_prefix("ironclad-")?;
    let program = PROGRAMS.iter().find(|program| program.name == name)?;
    Some((program.main)())
}

/// Replaces this process with the program `name`, one of [`names`].
///
/// # Errors
///
/// Returns only if this binary cannot be executed.
pub fn exec(name: &str, arguments: &[OsString]) -> anyhow::Result<()> {
    let mut command = host::process::self_command();
    let error = command.arg0(format!("ironclad-{name}")).args(arguments).exec();
    Err(error).with_context(|| format!("cannot run ironclad-{name}"))
}

//! Makes `ironclad` a multi-call binary: under the name `ironclad-apiserver` it is the API server,
//! and so on. `ironclad install` therefore needs no other binary.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context as _;

/// One binary that `ironclad` stands in for: its name without the `ironclad-` prefix, and its
/// `main` function.
struct EntryPoint {
    name: &'static str,
    main: fn() -> ExitCode,
}

const ENTRY_POINTS: &[EntryPoint] = &[
    EntryPoint { name: "store", main: store::cmd::main },
    EntryPoint { name: "apiserver", main: apiserver::main },
    EntryPoint { name: "scheduler", main: scheduler::main },
    EntryPoint { name: "controller-manager", main: controller_manager::main },
    EntryPoint { name: "proxy", main: proxy::main },
    EntryPoint { name: "dns", main: dns::main },
    EntryPoint { name: "node-agent", main: node_agent::main },
    EntryPoint { name: "ingress", main: ingress::main },
    EntryPoint {
        name: "host-agent",
        main: || daemon::start("host-agent", crate::systemd::host_agent::run),
    },
    EntryPoint { name: "prepare", main: crate::systemd::prepare::main },
    EntryPoint { name: "installer", main: crate::installer::main },
    EntryPoint { name: "pki", main: auth::pki_command::main },
];

/// Returns the names of the entry points, without the `ironclad-` prefix.
pub fn names() -> impl Iterator<Item = &'static str> {
    ENTRY_POINTS.iter().map(|entry| entry.name)
}

/// Runs the watchdog if this process was started as one, or the entry point that it is named after.
/// Returns `None` for any other name, such as `ironclad` or `ironclad-0.1.0`.
#[must_use]
pub fn run_if_requested() -> Option<ExitCode> {
    crate::process::watchdog::run_if_requested().or_else(run_by_process_name)
}

fn run_by_process_name() -> Option<ExitCode> {
    let path = std::env::args_os().next()?;
    let name = Path::new(&path).file_name()?.to_str()?.strip_prefix("ironclad-")?;
    let entry = ENTRY_POINTS.iter().find(|entry| entry.name == name)?;
    Some((entry.main)())
}

/// Replaces this process with the entry point `name`, one of [`names`].
///
/// # Errors
/// Returns only if this binary cannot be executed.
pub fn exec(name: &str, arguments: &[OsString]) -> anyhow::Result<()> {
    let mut command = host::process::self_command();
    let error = command.arg0(format!("ironclad-{name}")).args(arguments).exec();
    Err(error).with_context(|| format!("cannot run ironclad-{name}"))
}

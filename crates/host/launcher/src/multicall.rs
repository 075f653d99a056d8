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
    EntryPoint { name: "apiserver", main: || run_daemon("apiserver", apiserver::run) },
    EntryPoint { name: "scheduler", main: || run_daemon("scheduler", scheduler::run) },
    EntryPoint {
        name: "controller-manager",
        main: || run_daemon("controller-manager", controller_manager::run),
    },
    EntryPoint { name: "proxy", main: || run_daemon("proxy", proxy::run) },
    EntryPoint { name: "dns", main: || run_daemon("dns", dns::run) },
    EntryPoint { name: "node-agent", main: || run_daemon("node-agent", node_agent::run) },
    EntryPoint { name: "ingress", main: || run_daemon("ingress", ingress::run) },
    EntryPoint {
        name: "host-agent",
        main: || run_daemon("host-agent", crate::systemd::host_agent::run),
    },
    EntryPoint { name: "prepare", main: crate::systemd::prepare::main },
    EntryPoint { name: "installer", main: crate::installer::main },
    EntryPoint { name: "pki", main: auth::pki_command::main },
];

/// Runs a daemon as a process of its own, which the host agent can probe.
fn run_daemon<C: daemon::Config, R: Future<Output = anyhow::Result<()>>>(
    name: &'static str,
    run: fn(C, daemon::Context) -> R,
) -> ExitCode {
    daemon::start(name, |config, ctx| {
        crate::status::serve_readiness(&ctx);
        run(config, ctx)
    })
}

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

//! Stands in for the `etcd` and `kube-apiserver` that controller-runtime's envtest starts from `KUBEBUILDER_ASSETS`.
//!
//! That directory has links to this binary. Under each name, it translates the flags into its own settings, and runs
//! the store or the API server.

mod etcd;
mod flags;
mod kube_apiserver;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use daemon::Context;
use daemon::telemetry::{self, LogConfig};
use tokio_util::sync::CancellationToken;

pub use kube_apiserver::CONTROLLERS_VARIABLE;

const ETCD: &str = "etcd";
const KUBE_APISERVER: &str = "kube-apiserver";

/// Makes `dir` a directory for `KUBEBUILDER_ASSETS`. Several processes may do that at once.
///
/// # Errors
/// If a link cannot be created, or a file has its name.
pub fn create_assets(dir: &Path, ironclad: &Path, kubectl: Option<&Path>) -> anyhow::Result<()> {
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let kubectl = kubectl.filter(|path| path.parent() != Some(dir)).map(|path| ("kubectl", path));
    let links =
        Vec::from_iter([(ETCD, ironclad), (KUBE_APISERVER, ironclad)].into_iter().chain(kubectl));

    for path in links.iter().map(|(name, _)| dir.join(name)) {
        ensure!(
            path.is_symlink() || !path.exists(),
            "{} exists and is no link. Choose another directory",
            path.display()
        );
    }
    for (name, target) in links {
        let link =
            tempfile::Builder::new().make_in(dir, |path| std::os::unix::fs::symlink(target, path));
        link.and_then(|link| Ok(link.persist(dir.join(name))?))
            .with_context(|| format!("cannot create {}", dir.join(name).display()))?;
    }
    Ok(())
}

/// Runs the store or the API server, if this process has the name of one of envtest's binaries.
#[must_use]
pub fn run_if_requested() -> Option<ExitCode> {
    let mut arguments = std::env::args_os();
    let path = arguments.next()?;
    let name = Path::new(&path).file_name()?.to_str()?;
    let (table, run): (_, fn(&flags::Flags) -> anyhow::Result<()>) = match name {
        ETCD => (etcd::FLAGS, etcd::run),
        KUBE_APISERVER => (kube_apiserver::FLAGS, kube_apiserver::run),
        _ => return None,
    };

    let arguments =
        Vec::from_iter(arguments.map(|argument| argument.to_string_lossy().into_owned()));
    let has = |flag: &str| arguments.iter().any(|argument| argument == flag);
    if has("--help") || has("-h") {
        // envtest searches this list, and passes some flags only if they are in it.
        daemon::outln!(
            "Ironclad {} in place of {name}, for tests. It takes these flags:",
            daemon::version::RELEASE
        );
        table.iter().for_each(|(flag, _)| daemon::outln!("  --{flag}"));
        return Some(ExitCode::SUCCESS);
    }
    if has("--version") {
        match name {
            ETCD => daemon::outln!("Ironclad {} in place of etcd", daemon::version::RELEASE),
            _ => daemon::outln!("Kubernetes {}", daemon::version::GIT_VERSION),
        }
        return Some(ExitCode::SUCCESS);
    }

    match flags::Flags::parse(table, &arguments)
        .map_err(anyhow::Error::from)
        .and_then(|flags| run(&flags))
    {
        Ok(()) => Some(ExitCode::SUCCESS),
        Err(error) => {
            telemetry::print_fatal_error(&format!("{name} (Ironclad): {error:#}"));
            Some(ExitCode::FAILURE)
        }
    }
}

/// Runs a daemon until it fails or the process is asked to stop. Its state is disposable, so it gets no time to stop.
fn run_daemon(
    log_filter: &str,
    start: impl AsyncFnOnce(&Context) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    telemetry::init(&LogConfig { filter: log_filter.to_owned(), ..LogConfig::default() })?;
    daemon::net::tls::install_provider();

    let runtime = daemon::runtime()?;
    let result = runtime.block_on(async {
        let ctx = Context::new(CancellationToken::new());
        let serve = async {
            start(&ctx).await?;
            ctx.health.started();
            ctx.shutdown.cancelled().await;
            Ok(())
        };

        tokio::select! {
            result = serve => ctx.tasks.take_failure().map_or(result, Err),
            () = daemon::wait_for_shutdown_signal() => Ok(()),
        }
    });
    runtime.shutdown_background();
    result
}

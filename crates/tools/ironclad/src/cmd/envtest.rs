//! `ironclad envtest`: prints a directory for `KUBEBUILDER_ASSETS`.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;

/// Arguments of `envtest`.
#[derive(Debug, clap::Args)]
#[command(after_help = format!("The directory has links to this binary, named etcd and kube-apiserver.
With {}=true, the garbage collector and the namespace controller run too.

Example:
  KUBEBUILDER_ASSETS=$(ironclad envtest) go test ./...", sandbox::envtest::CONTROLLERS_VARIABLE))]
pub(crate) struct Args {
    /// The directory [default: one in ~/.cache/ironclad]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(crate) fn main(args: Args) -> anyhow::Result<()> {
    let ironclad = std::env::current_exe()?;
    let dir = std::path::absolute(args.dir.map_or_else(|| default_dir(&ironclad), Ok)?)?;

    let kubectl = ironctl::cmd::kubectl::find().map(std::path::absolute).transpose()?;
    sandbox::envtest::create_assets(&dir, &ironclad, kubectl.as_deref())?;
    daemon::outln!("{}", dir.display());
    Ok(())
}

/// Each binary has its own directory, so that two releases can run tests at once.
fn default_dir(ironclad: &Path) -> anyhow::Result<PathBuf> {
    let configured =
        std::env::var_os("XDG_CACHE_HOME").filter(|dir| !dir.is_empty()).map(PathBuf::from);
    let cache = configured.or_else(|| Some(std::env::home_dir()?.join(".cache")));

    let mut hasher = DefaultHasher::new();
    ironclad.hash(&mut hasher);
    Ok(cache
        .context("this user has no home directory. Pass --dir")?
        .join(format!("ironclad/envtest-{:x}", hasher.finish())))
}

//! `ironclad kubeconfig`: prints the administrator's credentials, or merges them into a user's
//! kubeconfig.

use std::ffi::CString;
use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use daemon::outln;
use host::data_dir::DataDir;
use host::kubeconfig::export::{AdminExport, OnConflict};
use host::settings::Settings;
use nix::unistd::{self, User};
use shell::command;

/// Arguments of `kubeconfig`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  sudo ironclad kubeconfig --merge
  sudo ironclad kubeconfig --server k8s.example.com > cluster.kubeconfig

The credentials give full access to the cluster. 'ironclad certificate revoke-admin' revokes them.")]
pub(crate) struct Args {
    /// Data directory of the cluster [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Address or DNS name at which the client reaches the API server [default: the virtual IP, or
    /// loopback]
    #[arg(long, value_name = "HOST[:PORT]")]
    server: Option<String>,
    /// Name of the context and the cluster in the kubeconfig
    #[arg(long, default_value = "ironclad", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: String,
    /// Add the credentials to a kubeconfig file instead of printing them
    #[arg(long)]
    merge: bool,
    /// With --merge, the file to change [default: the first in KUBECONFIG, or ~/.kube/config]
    #[arg(long, value_name = "FILE", requires = "merge")]
    kubeconfig: Option<PathBuf>,
    /// With --merge, the user who owns the file [default: the user who ran sudo]
    #[arg(long, value_name = "NAME", requires = "merge")]
    user: Option<String>,
    /// With --merge, replace entries of the same name that belong to another cluster
    #[arg(long, requires = "merge")]
    overwrite: bool,
}

/// Runs the command.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    let data_dir = DataDir::new(args.data_dir.as_deref());
    let admin_file = host::connection::kubeconfig_path(&data_dir)?;
    let settings = Settings::load(&data_dir);
    let virtual_ip = settings.ok().and_then(|settings| settings.cluster.api_vip);
    let server = args.server.clone().or(virtual_ip.map(|address| match address {
        IpAddr::V4(_) => address.to_string(),
        IpAddr::V6(_) => format!("[{address}]"),
    }));
    let export = AdminExport::new(&data_dir, &args.name, server.as_deref())?;

    if let Some(host) = export.uncovered_host() {
        eprintln!(
            "note: the API server's certificate does not cover {host}, so the kubeconfig sets \
             tls-server-name. To cover it, restart the cluster with '--tls-san {host}'."
        );
    }
    if !args.merge {
        daemon::print_stdout(&export.to_yaml());
        return Ok(());
    }

    let owner = other_owner(args)?;
    let path = match &args.kubeconfig {
        Some(path) => path.clone(),
        // KUBECONFIG often names the file that the credentials come from.
        None => host::connection::kubeconfig_variable()
            .into_iter()
            .find(|path| *path != admin_file)
            .map_or_else(|| default_file(owner.as_ref()), Ok)?,
    };

    if let Some(owner) = &owner {
        become_user(owner).with_context(|| format!("cannot act as user {}", owner.name))?;
    }

    let on_conflict = if args.overwrite { OnConflict::Overwrite } else { OnConflict::Fail };
    let current_context = export.merge_into(&path, on_conflict).with_context(|| {
        let as_user = owner.map(|owner| format!(" as user {}", owner.name)).unwrap_or_default();
        format!("cannot update {}{as_user}", path.display())
    })?;

    outln!("Merged the context {:?} into {}.", args.name, path.display());
    if current_context != args.name {
        outln!("The current context is still {current_context:?}. To switch:");
        outln!("  {}", command!("kubectl config use-context {}", args.name));
    }
    Ok(())
}

/// Returns the user for whom root merges the credentials, or `None` for the current user.
fn other_owner(args: &Args) -> anyhow::Result<Option<User>> {
    if !unistd::geteuid().is_root() {
        ensure!(args.user.is_none(), "--user requires root. Run this command with sudo");
        return Ok(None);
    }

    let sudo_user = std::env::var("SUDO_USER").ok().filter(|name| !name.is_empty());
    let Some(name) = args.user.clone().or(sudo_user) else { return Ok(None) };

    let user = User::from_name(&name).with_context(|| format!("cannot look up user {name}"))?;
    user.map(Some).with_context(|| format!("user {name} does not exist. Check --user"))
}

/// Returns `~/.kube/config` of `owner`, or of the current user.
fn default_file(owner: Option<&User>) -> anyhow::Result<PathBuf> {
    let home = owner.map(|owner| owner.dir.clone()).or_else(std::env::home_dir);
    let home = home.context("cannot find the home directory. Pass --kubeconfig FILE")?;
    Ok(home.join(host::connection::HOME_KUBECONFIG))
}

/// Drops root privileges for good. New files then belong to the user, and a symlink in their home
/// directory cannot make root read or overwrite another file.
fn become_user(user: &User) -> anyhow::Result<()> {
    unistd::initgroups(&CString::new(user.name.as_str())?, user.gid)?;
    unistd::setgid(user.gid)?;
    Ok(unistd::setuid(user.uid)?)
}

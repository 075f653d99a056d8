//! `ironclad up`: starts a cluster with all daemons in one process.

use std::path::PathBuf;

use anyhow::bail;
use daemon::{PermanentError, outln};

use backup::upgrade::back_up_if_upgrading;
use crate::control_plane::{self, StartOptions};
use pki::credentials::NodeCredentials;
use host::data_dir::{DataDir, write_if_changed};
use membership::identity::{self, StoreLocation};
use host::node_address::AddressDetector;
use crate::preflight::{self, Intent};
use backup::recovery;
use host::settings::{Layout, Overrides, Settings};
use crate::readiness;
use crate::supervisor;

/// The arguments of `ironclad up`.
#[derive(Debug, Clone)]
pub struct UpOptions {
    /// Data directory of the cluster. Default: /var/lib/ironclad for root.
    pub data_dir: Option<PathBuf>,
    /// Run in the background and return once the node is ready.
    pub detach: bool,
    /// Start even if the store has lost acknowledged writes, and continue with the remaining data.
    pub accept_data_loss: bool,
    /// The settings on the command line.
    pub overrides: Overrides,
}

/// Starts a cluster, and returns when it stops or, with `detach`, when it is ready.
pub fn start(args: &UpOptions) -> anyhow::Result<()> {
    let data_dir = DataDir::new(args.data_dir.as_deref());
    if !data_dir.is_default() {
        data_dir.check_visible()?;
    }
    recovery::finish_interrupted(&data_dir)?;
    reject_joined_host(&data_dir)?;

    // The single service runs this command itself, without `--detach`.
    let services = data_dir.installed_services();
    if services.iter().any(|service| args.detach || service != "ironclad") {
        bail!("systemd runs this cluster. Start it, or change its flags, with 'ironclad install'.");
    }

    // Reject invalid settings before creating anything.
    let settings = Settings::load_for(Layout::SingleProcess, &data_dir, &args.overrides)?;
    supervisor::cancel_pending_restart(&data_dir)?;
    if let Some(pid) = data_dir.running_pid() {
        let dir = data_dir.dir().display();
        if settings.has_new_flags(&data_dir)? {
            bail!(
                "the cluster in {dir} is already running (process {pid}) with other flags. Stop it \
                 with 'ironclad down', then repeat this command. Pods keep running."
            );
        }
        if !args.detach {
            bail!(
                "the cluster in {dir} is already running (process {pid}). Stop it with 'ironclad down{}'.",
                data_dir.flag()
            );
        }

        outln!("The cluster in {dir} is already running (process {pid}).");

        // The watchdog may have restarted it a moment ago.
        return daemon::block_on(readiness::wait_until_started(&data_dir, pid));
    }

    settings.print_notices();
    AddressDetector::new(&settings.cluster, &[]).initial()?;
    host_agent::api_vip::check(&settings.cluster)?;
    let has_external_store = !settings.cluster.store_endpoints.is_empty();
    let store = if has_external_store { StoreLocation::External } else { StoreLocation::Local };
    identity::check_local_state(&data_dir, store)?;
    if !supervisor::is_continuation() {
        recovery::check_not_left_behind(&data_dir)?;
    }
    preflight::run(&settings, &data_dir, Intent::Start)?;

    data_dir.prepare()?;
    back_up_if_upgrading(&data_dir, &settings)?;
    let previous_flags = std::fs::read_to_string(data_dir.flags_file());
    let has_new_flags = settings.save_flags(&data_dir)? && data_dir.has_cluster();
    settings.record_cidrs(&data_dir)?;
    if !args.detach {
        return run(args, &settings, &data_dir);
    }

    // Flags with which the process exits at once must not break the next start.
    let outcome = detach(&data_dir);
    if outcome.is_err() && has_new_flags && data_dir.running_pid().is_none() {
        write_if_changed(&data_dir.flags_file(), previous_flags.as_deref().unwrap_or("{}"))?;
        eprintln!("warning: the start failed, so the new flags were not saved");
    }
    outcome
}

/// Stops `up` from bootstrapping a new cluster on a host that has joined one.
fn reject_joined_host(data_dir: &DataDir) -> anyhow::Result<()> {
    if let Some(credentials) = NodeCredentials::open(data_dir)?
        && !store::has_data(&data_dir.store_dir())
    {
        bail!(PermanentError(format!(
            "{} belongs to node {} of the cluster at {}. Start it with 'ironclad join', or use \
             another --data-dir for a new cluster.",
            data_dir.dir().display(),
            credentials.config.node,
            credentials.config.servers.join(", ")
        )));
    }

    Ok(())
}

fn run(args: &UpOptions, settings: &Settings, data_dir: &DataDir) -> anyhow::Result<()> {
    supervisor::run(data_dir, settings, async |ctx| {
        let progress = readiness::track_progress(data_dir, &ctx);
        let options = StartOptions { joined: None, accept_data_loss: args.accept_data_loss };
        control_plane::run(settings, options, data_dir, &progress, ctx).await
    })
}

fn detach(data_dir: &DataDir) -> anyhow::Result<()> {
    supervisor::detach(data_dir, readiness::wait_until_ready(data_dir, readiness::DETACH_TIMEOUT))?;
    outln!("The cluster is ready. Try:\n  export KUBECONFIG={}", data_dir.kubeconfig().display());
    outln!("  ironclad get nodes");
    Ok(())
}

//! `ironclad cluster upgrade`: creates, follows and aborts the `ClusterUpgrade`, which does not need
//! the command. The control plane does all checks.

mod download;
mod source;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use client::client::DeleteOptions;
use client::{Cache, Client, InformerSpec, Patch};
use daemon::{Context, outln};
use futures::{StreamExt as _, TryStreamExt as _};
use kinds::cluster_upgrade::{
    AFTER_FAILURE, ClusterUpgrade, ClusterUpgradeSpec, NAME, PACKAGE_STORE, Package, PlannedHost,
    UpgradePhase,
};
use kinds::condition::printable;
use kinds::host::{Host, HostRole};
use oci::blob_store::{BlobStore, CHUNK_BYTES};
use tokio::time::Instant;
use tokio_util::io::ReaderStream;
use tokio_util::sync::CancellationToken;

use super::cluster_health::list_hosts;
use crate::context::{ClusterFlags, Session};
use source::Source;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long the control plane may take to check an upgrade.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the command prints nothing before it names a host that it waits for.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// Arguments of `cluster upgrade`.
#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("plan").args(["release", "rollback"]),
    after_help = "The upgrade continues if you stop the command. Without arguments, it follows a \
         running upgrade, or shows the release of each host."
)]
pub struct Args {
    /// Directory or URL of a signed release, which has the file SHA256SUMS
    release: Option<String>,
    /// Return the hosts of the last upgrade to the release that they had
    #[arg(long)]
    rollback: bool,
    /// Start no further host, or dismiss a failed upgrade
    #[arg(long, conflicts_with = "plan")]
    abort: bool,
    /// Check the release and the hosts, and show the order, but change nothing
    #[arg(long, requires = "plan")]
    dry_run: bool,
    /// Install the release also on hosts that run a newer one
    #[arg(long, requires = "release")]
    allow_downgrade: bool,
    /// Leave this host alone (repeatable)
    #[arg(long, value_name = "HOST", requires = "plan")]
    skip: Vec<String>,
    /// How many workers upgrade at once [default: a tenth of them]
    #[arg(long, value_name = "COUNT", requires = "plan")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    batch_size: Option<u16>,
    /// How long a host may take to become ready before it rolls back
    #[arg(long, value_name = "DURATION", default_value = "5m", requires = "plan")]
    #[arg(value_parser = crate::parse_duration)]
    host_timeout: Duration,
    #[command(flatten)]
    target: ClusterFlags,
}

/// Runs the command.
pub fn main(args: &Args) -> anyhow::Result<()> {
    daemon::net::tls::install_provider();

    daemon::block_on(async {
        let session = Session::open(&args.target).await?;
        let client = &session.client;
        let last = match client.get::<ClusterUpgrade>("", NAME).await {
            Err(error) if error.is_not_found() => None,
            found => Some(found?),
        };

        if args.abort {
            return abort(client, last.as_ref()).await;
        }
        if args.release.is_none() && !args.rollback {
            return show(client, last.as_ref()).await;
        }

        let source = args.release.as_deref().map(Source::new).transpose()?;
        let mut spec = ClusterUpgradeSpec {
            allow_downgrade: args.allow_downgrade,
            skip: args.skip.clone(),
            batch_size: args.batch_size,
            host_timeout_seconds: args.host_timeout.as_secs().try_into().unwrap_or(u32::MAX),
            dry_run: args.dry_run,
            ..ClusterUpgradeSpec::default()
        };
        match &source {
            Some(source) => spec.release = Some(source.release().await?),
            None => spec.rollback_from = Some(last_installed(client, last.as_ref()).await?),
        }
        start(&session, spec, source.as_ref(), last.as_ref()).await
    })
}

/// Returns the version that the last upgrade has installed. Its object may have been deleted.
async fn last_installed(client: &Client, last: Option<&ClusterUpgrade>) -> anyhow::Result<String> {
    if let Some(last) = last.filter(|last| !last.status.version.is_empty()) {
        return Ok(last.status.version.clone());
    }

    let control_plane = list_hosts(client).await?.into_iter().filter(Host::is_control_plane);
    let mut releases = control_plane.filter_map(|host| host.status.release);
    let upgraded = releases.find(|release| release.previous.is_some());
    Ok(upgraded.context("there is no upgrade to roll back")?.version)
}

async fn start(
    session: &Session,
    spec: ClusterUpgradeSpec,
    source: Option<&Source>,
    last: Option<&ClusterUpgrade>,
) -> anyhow::Result<()> {
    let client = &session.client;
    if let Some(running) = last.filter(|last| !last.is_finished()) {
        let goal = running.goal();
        let is_same = running.spec.release == spec.release
            && running.spec.rollback_from == spec.rollback_from;
        ensure!(
            is_same && !spec.dry_run,
            "the {goal} is running. Wait for it, or stop it with --abort."
        );

        outln!("The {goal} is already running, with the flags that started it.");
        return follow(client, running).await;
    }

    let checked = check(client, &spec).await?;
    let goal = checked.goal();
    if checked.status.hosts.is_empty() {
        outln!("No host needs the {goal}.");
        return if spec.dry_run { Ok(()) } else { dismiss_failure(client, last).await };
    }
    for PlannedHost { name, role, step, from, to, .. } in &checked.status.hosts {
        outln!("step {step}: {name} ({}), {} to {to}", noun(*role), printable(from));
    }

    let mut files = Vec::new();
    if let Some(source) = source {
        for package in &checked.status.packages {
            files.push((package, source.package(package).await?));
        }
    }
    if spec.dry_run {
        outln!("All checks have passed. This was a dry run, so nothing was changed.");
        return Ok(());
    }

    for (package, path) in files {
        outln!("Uploading {}.", package.name);
        let uploaded = upload(session, package, &path).await;
        uploaded.with_context(|| format!("cannot upload {}", package.name))?;
    }

    let started = match replace(client, last, spec).await {
        Err(error) if error.is_conflict() || error.is_already_exists() => {
            bail!("another upgrade has begun meanwhile. Repeat this command.")
        }
        created => created.context("cannot create the ClusterUpgrade")?,
    };
    outln!("Started the {goal}. It continues if you stop this command.");
    follow(client, &started).await
}

/// Has the control plane check `spec` in a dry run, and returns the plan.
async fn check(client: &Client, spec: &ClusterUpgradeSpec) -> anyhow::Result<ClusterUpgrade> {
    let spec = ClusterUpgradeSpec { dry_run: true, ..spec.clone() };
    let mut request = ClusterUpgrade { spec, ..ClusterUpgrade::default() };
    request.metadata.generate_name = Some("dry-run-".to_owned());
    let name = client.create(&request).await?.metadata.name.unwrap_or_default();

    let finished = async {
        loop {
            let current = client.get::<ClusterUpgrade>("", &name).await?;
            if current.is_finished() {
                return anyhow::Ok(current);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let outcome = tokio::time::timeout(CHECK_TIMEOUT, finished).await.ok();
    let _best_effort = client.delete::<ClusterUpgrade>("", &name, DeleteOptions::default()).await;
    let checked =
        outcome.context("no control-plane host checks the upgrade. See 'ironclad status'")??;

    if checked.status.phase != UpgradePhase::Succeeded {
        let mut problems = checked.status.problems.join("\n  ");
        if problems.is_empty() {
            checked.message().clone_into(&mut problems);
        }
        bail!(
            "cannot start the {}:\n  {problems}\nNothing was changed. To leave a host out, pass --skip.",
            checked.goal()
        );
    }
    Ok(checked)
}

/// Uploads a package to an API server, unless that has it. The server verifies the digest.
async fn upload(session: &Session, package: &Package, path: &Path) -> anyhow::Result<()> {
    let store = BlobStore::new(session.channel(), "", PACKAGE_STORE);
    if store.stat(&package.digest).await.is_ok() {
        return Ok(());
    }

    let chunks = ReaderStream::with_capacity(tokio::fs::File::open(path).await?, CHUNK_BYTES);
    let stored = store.put_copy(&package.digest, chunks.map_err(tonic::Status::from).boxed()).await;
    stored.map_err(|status| anyhow!("{}", status.message()))
}

/// Creates the upgrade in place of the `last` one, unless another has taken that place.
async fn replace(
    client: &Client,
    last: Option<&ClusterUpgrade>,
    spec: ClusterUpgradeSpec,
) -> Result<ClusterUpgrade, client::Error> {
    if let Some(last) = last {
        let options = DeleteOptions { uid: last.uid().to_owned(), ..DeleteOptions::default() };
        client.delete::<ClusterUpgrade>("", NAME, options).await?;
    }

    let mut upgrade = ClusterUpgrade { spec, ..ClusterUpgrade::default() };
    upgrade.metadata.name = Some(NAME.to_owned());
    client.create(&upgrade).await
}

async fn set_abort(client: &Client, upgrade: &ClusterUpgrade) -> anyhow::Result<()> {
    let patch = serde_json::json!({"metadata": {"uid": upgrade.uid()}, "spec": {"abort": true}});
    client.patch::<ClusterUpgrade>("", NAME, Patch::Merge(patch)).await?;
    Ok(())
}

async fn abort(client: &Client, last: Option<&ClusterUpgrade>) -> anyhow::Result<()> {
    let Some(running) = last.filter(|last| !last.is_finished()) else {
        outln!("No upgrade is running. The hosts stay as they are.");
        return dismiss_failure(client, last).await;
    };

    set_abort(client, running).await?;
    outln!("Aborted the {}. A host that is installing it will finish.", running.goal());
    Ok(())
}

async fn dismiss_failure(client: &Client, last: Option<&ClusterUpgrade>) -> anyhow::Result<()> {
    if let Some(failed) = last.filter(|last| last.has_failed()) {
        set_abort(client, failed).await?;
        outln!("Dismissed the failure of the {}.", failed.goal());
    }
    Ok(())
}

async fn show(client: &Client, last: Option<&ClusterUpgrade>) -> anyhow::Result<()> {
    if let Some(running) = last.filter(|last| !last.is_finished()) {
        outln!("The {} is running.", running.goal());
        return follow(client, running).await;
    }

    for host in list_hosts(client).await? {
        let mut text = "has not reported its release".to_owned();
        if let Some(release) = &host.status.release {
            text.clone_from(&release.version);
            text.extend(release.previous.iter().map(|old| format!(", before {}", old.version)));
        }
        outln!("{} ({}): {}", host.name(), noun(host.spec.role), printable(&text));
    }
    last.filter(|last| last.has_failed()).map_or(Ok(()), outcome)
}

/// Prints what the hosts do, until the upgrade is over. The informers outlast a restart.
async fn follow(client: &Client, started: &ClusterUpgrade) -> anyhow::Result<()> {
    let ctx = Context::new(CancellationToken::new());
    let cache = Cache::builder(client.clone())
        .kind(InformerSpec::<ClusterUpgrade>::all())
        .kind(InformerSpec::<Host>::all())
        .start(&ctx);
    cache.wait_for_sync().await;

    let mut printed = BTreeMap::new();
    let mut printed_at = Instant::now();
    loop {
        let current = cache.get::<ClusterUpgrade>("", NAME);
        let current: Arc<ClusterUpgrade> = current
            .filter(|current| current.uid() == started.uid())
            .context("the upgrade was deleted or replaced")?;
        let awaited = current.active_hosts();

        for host in cache.list::<Host>() {
            let message = match host.progress_with(started.uid()) {
                Some(progress) => printable(&progress.message),
                None if awaited.contains(&host.name()) && printed_at.elapsed() > SILENCE_MAX => {
                    "waiting for it to respond".to_owned()
                }
                None => continue,
            };

            if printed.insert(host.name().to_owned(), message.clone()).as_ref() != Some(&message) {
                outln!("{}: {message}", host.name());
                printed_at = Instant::now();
            }
        }

        if current.is_finished() {
            return outcome(&current);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn noun(role: HostRole) -> &'static str {
    if role == HostRole::Worker { "worker" } else { "control plane" }
}

fn outcome(upgrade: &ClusterUpgrade) -> anyhow::Result<()> {
    let goal = upgrade.goal();
    match upgrade.status.phase {
        UpgradePhase::Failed => {
            bail!("the {goal} has failed: {}. {AFTER_FAILURE}.", upgrade.message())
        }
        UpgradePhase::Aborted => bail!("the {goal} was aborted."),
        _ => outln!("The {goal} is complete."),
    }
    Ok(())
}

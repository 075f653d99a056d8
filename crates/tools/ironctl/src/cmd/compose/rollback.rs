//! `ironclad compose rollback`. It takes no lock, so it never waits for the release that it repairs.

use anyhow::Context as _;
use daemon::outln;
use kinds::compose_release::ComposeReleaseSpec;
use kinds::{ComposeRelease, RecoveryPoint};
use releases::data::{DataReturn, Files};
use releases::history::{History, application_of};

use super::deployed::Deployed;
use super::requests::Request;
use super::state::ProjectState;
use super::{MonitorFlag, ProjectFlags, addresses};
use crate::cmd::history::ask_to_continue;
use crate::cmd::restore::age;

#[derive(Debug, clap::Args)]
#[command(mut_arg("file", |arg| arg.short('f')))]
pub(super) struct RollbackArgs {
    #[command(flatten)]
    pub(super) project: ProjectFlags,
    /// The number from 'ironclad compose releases' [default: the last other one that succeeded]
    #[arg(value_name = "RELEASE")]
    release: Option<u32>,
    /// Also return the volumes to the snapshot from the end of that release
    #[arg(long)]
    with_data: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    monitor: MonitorFlag,
}

/// Says which writes a rollback with data sets aside.
async fn describe_loss(
    deployed: &Deployed,
    history: &History,
    target: &ComposeRelease,
) -> anyhow::Result<()> {
    let name = history.recovery_point_after(target.spec.number)?;
    let point = deployed.api.find::<RecoveryPoint>(name).await?;
    let point = point.ok_or_else(|| releases::Error::SnapshotExpired(name.to_owned()))?;

    let is_linked = ProjectState::load(deployed).await?.folder.is_some();
    let files = if is_linked { Files::Linked } else { Files::Uploaded };
    let application = application_of(&target.spec)?;
    let data = DataReturn::plan(&deployed.project, history, &application, &point, files)?;

    let time = point.status.time.context("the snapshot has no time")?.0;
    outln!(
        "All writes after the snapshot, which began at {time:.0}, {} ago, are set aside in these volumes: {}.",
        age(time),
        data.claims.join(", ")
    );
    outln!(
        "Today's data goes to the trash ('ironclad volume trash'). In the project's folder, only what that release mounts is restored, and today's files there are renamed to NAME.replaced-TIME."
    );
    for unsaved in data.unsaved {
        outln!("{unsaved} is not in the snapshot, and keeps today's data.");
    }
    Ok(())
}

pub(super) async fn run(deployed: &Deployed, args: &RollbackArgs) -> anyhow::Result<()> {
    let history = deployed.history().await?;
    let target = args
        .release
        .map_or_else(|| history.rollback_target(), |number| history.succeeded(number))?;
    let number = target.spec.number;
    outln!("Returning to release {number}");

    let files = compose::Project::files_claim(&deployed.project);
    if args.with_data {
        describe_loss(deployed, &history, target).await?;
        if !args.yes {
            ask_to_continue()?;
        }
    } else if application_of(&target.spec)?.claims().any(|claim| claim.name() == files) {
        outln!("The bind mounts keep today's files.");
    }

    let spec = ComposeReleaseSpec {
        rollback_to: Some(number),
        with_data: args.with_data,
        monitor_seconds: args.monitor.seconds(),
        ..ComposeReleaseSpec::default()
    };
    Request::release(deployed, &history, spec).await?.follow().await?;

    super::interruption::until_signal(addresses::wait(deployed)).await?;
    outln!(
        "{} runs release {number} again. The next 'up' deploys the folder as it is.",
        deployed.project
    );
    Ok(())
}

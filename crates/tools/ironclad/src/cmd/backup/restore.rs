//! `ironclad backup restore`: chooses the backup, restores the cluster from it, and says how to go on.

use std::path::Path;

use anyhow::{Context as _, ensure};
use daemon::{block_on, outln};
use host::data_dir::DataDir;
use host::recorded_members::recorded_members;
use host::settings::BackupConfig;
use ironctl::cmd::backup as remote;
use ironctl::cmd::restore::RestoreFlags;
use ironctl::printers::escape_terminal;
use store_backup::archive::Manifest;
use store_backup::name::{StoredBackup, Trigger};
use store_backup::recovery::Recovered;
use store_backup::recovery::restore::{self, RestoreOptions};
use store_backup::recovery::revocations::Revocations;
use store_backup::recovery::volumes::RecoveryOptions;
use store_backup::s3;

use super::{
    KeyFlags, find_archives, namespace, print_archives, print_manifest, read, recovery_settings,
    target_of, volumes_beside,
};

/// Arguments of `backup restore`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Without -n, stop Ironclad on all control-plane hosts first. The old data is kept \
    aside.\nEach volume then gets its newest surviving data, or with --at its backup from that time."
)]
pub(crate) struct RestoreArgs {
    /// A file, a name from 'ironclad backup list', or an s3:// URL
    #[arg(value_name = "FILE", required_unless_present_any = ["namespace", "at"])]
    source: Option<String>,
    #[command(flatten)]
    keys: KeyFlags,
    #[command(flatten)]
    shared: remote::NamespaceArgs,
    /// Go on backing up to the same target, because the original cluster is gone for good
    #[arg(long, conflicts_with = "namespace")]
    take_over: bool,
    /// Restore FILE although the cluster has, or may have, newer backups
    #[arg(long, conflicts_with = "namespace")]
    allow_older: bool,
    /// Trust all keys, kubeconfigs, tokens and workers that were valid at the time of the backup
    #[arg(long, conflicts_with = "namespace")]
    keep_credentials: bool,
    /// Confirm that the other control-plane hosts did not go on without this one, so that it knows
    /// all revocations
    #[arg(long, conflicts_with_all = ["namespace", "keep_credentials"])]
    stopped_last: bool,
}

/// Runs the command.
pub(crate) fn main(args: &RestoreArgs) -> anyhow::Result<()> {
    let remote::NamespaceArgs { target, flags, .. } = &args.shared;
    if target.namespace.is_some() && args.source.is_none() {
        return block_on(remote::restore_namespace(&args.shared));
    }

    let selection = target.selection();
    ensure!(
        selection.kubeconfig.is_none() && selection.context.is_none(),
        "a backup file is restored on a control-plane host. Leave out --kubeconfig and --context"
    );
    let data_dir = DataDir::new(selection.data_dir.as_deref());

    if let (Some(_), Some(source)) = (&target.namespace, &args.source) {
        let config = recovery_settings(&data_dir)?.backup;
        let archive = read(source, &args.keys, &data_dir)?;
        return block_on(async {
            let target = target_of(source, &config)?;
            namespace::restore(&data_dir, &target, &archive, args.shared.spec()?).await
        });
    }

    let of_cluster = RestoreFlags {
        at: flags.at,
        decline_newer: flags.decline_newer,
        skip_bindings: flags.skip_bindings,
        ..RestoreFlags::default()
    };
    ensure!(
        *flags == of_cluster,
        "only --at and --decline-newer choose the data of a whole cluster. The other flags need --namespace"
    );
    restore::check_host(&data_dir)?;

    let mut known = Vec::new();
    let listed = recovery_settings(&data_dir)
        .and_then(|settings| find_all(args.source.as_deref(), settings.backup, &mut known));
    let source = match &args.source {
        Some(source) if args.allow_older => source.clone(),
        Some(source) => {
            listed.context("cannot look for newer backups. Pass --allow-older to go on without")?;
            source.clone()
        }
        None => listed.and_then(|()| archive_at(&known, flags.at.unwrap_or_default()))?,
    };
    restore_cluster(args, &data_dir, &source, known)
}

/// Adds the backups in the host's target, and those beside `source`, to `backups`, oldest first.
fn find_all(
    source: Option<&str>,
    mut config: BackupConfig,
    backups: &mut Vec<StoredBackup>,
) -> anyhow::Result<()> {
    let in_target = find_archives(&config, backups);
    let Some(source) = source else { return in_target };

    config.s3.url.clear();
    if s3::is_url(source) {
        source.rsplit_once('/').unwrap_or_default().0.clone_into(&mut config.s3.url);
    } else if let Some(dir) =
        Path::new(source).canonicalize().ok().as_deref().and_then(Path::parent)
    {
        dir.clone_into(&mut config.dir);
    }
    let beside = find_archives(&config, backups);

    backups.dedup_by_key(|backup| backup.name.clone());
    in_target.and(beside)
}

/// Returns the location of the last backup of the cluster's state that is not after `time`.
fn archive_at(backups: &[StoredBackup], time: jiff::Timestamp) -> anyhow::Result<String> {
    let last = backups.iter().rfind(|backup| is_before(backup, time));
    let last = last.with_context(|| {
        format!("no backup is from before {time:.0}. See 'ironclad backup list'")
    })?;
    ensure!(
        backups.iter().all(|backup| backup.name.cluster == last.name.cluster),
        "the backups are of several clusters. Name one from 'ironclad backup list'"
    );
    Ok(last.location.clone())
}

/// A host that had not got the time yet may have taken its backup at any time.
fn is_before(backup: &StoredBackup, time: jiff::Timestamp) -> bool {
    backup.name.created_at <= time && daemon::clock::is_plausible(backup.name.created_at)
}

/// Keeps those of `backups` that are of the same cluster as `restored`, and newer.
fn keep_newer(backups: &mut Vec<StoredBackup>, restored: &Manifest) {
    // A name has the time in milliseconds.
    backups.retain(|other| {
        restored.cluster_id.starts_with(&other.name.cluster)
            && (other.name.epoch, other.name.created_at.as_millisecond())
                > (restored.epoch, restored.created_at.as_millisecond())
    });
}

/// Replaces the state of the cluster. `known` are all backups that could be found.
fn restore_cluster(
    args: &RestoreArgs,
    data_dir: &DataDir,
    source: &str,
    mut known: Vec<StoredBackup>,
) -> anyhow::Result<()> {
    let flags = &args.shared.flags;
    let backup = read(source, &args.keys, data_dir)?;
    let manifest = backup.manifest.clone();
    let is_new_host = !data_dir.has_cluster();
    outln!("Restoring {source}");
    print_manifest(&manifest);

    keep_newer(&mut known, &manifest);
    let rotation = known.iter().rfind(|newer| newer.name.trigger == Trigger::Rotation);
    let rotation = rotation.map(|newer| newer.location.clone());

    known.retain(|newer| flags.at.is_none_or(|time| is_before(newer, time)));
    if !known.is_empty() && !args.allow_older {
        print_archives(&known);
        anyhow::bail!(
            "the backups above are newer. Restore the last of them, or pass --allow-older. Nothing \
             was changed"
        );
    }

    // Any other host has the current keys itself.
    let may_have_been_down = recorded_members(data_dir).len() > 1 && !args.stopped_last;
    let mut rotated = None;
    if let Some(location) = rotation
        && (is_new_host || may_have_been_down)
        && !args.keep_credentials
    {
        rotated = Some(read(&location, &args.keys, data_dir).context(
            "cannot get the keys of a later rotation. To trust the retired ones, pass --keep-credentials",
        )?);
    }

    let options = RestoreOptions {
        force: args.shared.force,
        take_over: args.take_over,
        keep_credentials: args.keep_credentials,
        stopped_last: args.stopped_last,
        skip_bindings: flags.skip_bindings,
        rotated,
        volumes: RecoveryOptions {
            directory: volumes_beside(source),
            time: flags.at,
            decline_newer: flags.decline_newer,
            replaced_node: None,
            objects_revision: Some(manifest.revision),
        },
    };
    let recovered = restore::run(data_dir, backup, options)?;

    outln!("Restored {} keys.", recovered.keys);
    print_data(source, is_new_host, &recovered);
    if is_new_host && !args.take_over {
        print_copy_limits(&recovered);
    }
    print_credentials(data_dir, &recovered);
    print_next_steps(data_dir, &recovered);

    if let Some(address) = &manifest.address
        && is_new_host
        && args.keep_credentials
    {
        outln!(
            "Workers reconnect by themselves if this host has the address {address}, or the DNS name \
             or virtual IP that they joined.\nOtherwise, run the command from 'ironclad token create' \
             on each worker. Their pods keep running."
        );
    }
    Ok(())
}

fn print_data(source: &str, is_new_host: bool, recovered: &Recovered) {
    outln!(
        "Once the cluster runs, it looks for all copies of each volume. Where the choice is in doubt, \
         the pods wait for you. Follow that with 'ironclad volume list'."
    );
    if !is_new_host {
        outln!("This host keeps its own settings and manifests directory.");
    } else if let Some(dir) = volumes_beside(source) {
        outln!(
            "Keep {} until then. To get pushed images back, and to go on using the backups there, make it backup.dir.",
            dir.display()
        );
    }
    if is_new_host && s3::is_url(source) && source.ends_with(".tar.gz") {
        outln!(
            "This backup is not encrypted, and new ones reach a bucket only with a recovery key. Once \
             the cluster runs, create one with 'ironclad config set --new-recovery-key'."
        );
    }
    if let Some(path) = &recovered.encryption_config {
        outln!(
            "The backup's EncryptionConfiguration is in {}. If you have removed keys since, add them \
             to your own file again.",
            path.display()
        );
    }
}

fn print_copy_limits(recovered: &Recovered) {
    host::warning!(
        "this is a copy, which does NOT back up to the target of the original cluster. If that is \
         gone for good, run 'ironclad backup create --take-over' once this one runs."
    );
    if recovered.notifies_as_copy {
        outln!(
            "This copy pings no heartbeat URL, and does not notify under the original's name. If it \
             replaces the original, repeat 'ironclad notify set' with the URL, --name and --heartbeat."
        );
    }
}

fn print_credentials(data_dir: &DataDir, recovered: &Recovered) {
    match &recovered.revocations {
        None => {}
        Some(Revocations::CarriedOver { lost_rights }) => {
            outln!("The keys, kubeconfigs, tokens and nodes that were revoked since stay revoked.");
            for object in lost_rights {
                outln!("{} stays as it is now", escape_terminal(object));
            }
        }
        Some(Revocations::Unknown { workers, suspended_bindings }) => {
            outln!(
                "This host cannot tell what was revoked since the backup. So all admin kubeconfigs \
                 and tokens are revoked. Export or create them again. Pods get new tokens."
            );
            if !suspended_bindings.is_empty() {
                let file = data_dir.suspended_bindings_file().display().to_string();
                outln!(
                    "Users and groups have lost their rights in {} bindings. The file below has one on \
                     each line. Delete those that you had revoked, check the roles of the others, and \
                     once the cluster runs:\n  {}",
                    suspended_bindings.len(),
                    shell::command!("ironclad apply -f {}", file)
                );
            }
            if !workers.is_empty() {
                outln!(
                    "These workers must join again, with the command from 'ironclad token create': {}. \
                     Their pods keep running.",
                    workers.join(", ")
                );
            }
            outln!(
                "If nothing was revoked, you can repeat this restore with --keep-credentials instead."
            );
        }
    }

    if !recovered.revoked_grants.is_empty() {
        outln!(
            "Also, the access of {} is revoked. 'ironclad access list' shows their roles. Run \
             'ironclad access grant' for those who still need it.",
            recovered.revoked_grants.join(", ")
        );
    }
}

/// Says how to go on after a restore or reset.
pub(crate) fn print_next_steps(data_dir: &DataDir, recovered: &Recovered) {
    for dir in &recovered.old_data {
        outln!("The old data is in {}. Delete it once the cluster works.", dir.display());
    }

    outln!("\nStart the cluster with '{}'.", host::layout::start_command(data_dir));
    if !recovered.former_members.is_empty() {
        outln!(
            "Do not start the former members ({}) as they are. To add one again, run the command \
             from 'ironclad token create --control-plane' on it.",
            recovered.former_members.join(", ")
        );
    }
}

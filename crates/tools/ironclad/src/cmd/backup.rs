//! `ironclad backup`: creates, lists, verifies and restores backups.

mod namespace;
pub(crate) mod restore;
pub(crate) mod volumes;

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use daemon::{block_on, outln};
use host::data_dir::DataDir;
use host::settings::shared::{self, ClusterLayer};
use host::settings::{BackupConfig, Overrides, Settings};
use ironctl::cmd::backup as remote;
use ironctl::cmd::restore::age;
use ironctl::context::ClusterFlags;
use ironctl::printers::Table;
use store_backup::archive::{self, Backup, Manifest};
use store_backup::encryption::{Decryption, Encryption};
use store_backup::name::{StoredBackup, Trigger};
use store_backup::target::Target;
use store_backup::{self, CreateOptions, s3, schedule};

/// The `backup` commands.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up the cluster's objects, keys, settings and local volumes, or with -n one namespace
    Create(CreateArgs),
    /// List the backups in the backup directory and the S3 bucket
    List(ClusterFlags),
    /// Check that a backup is intact, and read the backups of all volumes
    Verify(VerifyArgs),
    /// Restore the cluster on this or a new host, or with -n what a namespace has lost
    Restore(Box<restore::RestoreArgs>),
    /// Restore a namespace into an isolated scratch one, start it, and delete it
    Rehearse(remote::RehearseArgs),
}

/// Arguments of `backup create`.
#[derive(Debug, clap::Args)]
#[command(after_help = "A backup contains the cluster's CA key and all Secrets.")]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    shared: remote::CreateArgs,
    /// Write only this new file, without volumes, and upload nothing [default: a file in the backup directory]
    #[arg(long, short, value_name = "FILE", conflicts_with = "take_over")]
    output: Option<PathBuf>,
    /// Encrypt with the passphrase in this file
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// Encrypt to this age public key (repeatable)
    #[arg(long, value_name = "KEY", conflicts_with = "passphrase_file")]
    recipient: Vec<String>,
    /// Save only what this host's files have, as while the cluster is stopped or has no quorum
    #[arg(long)]
    offline: bool,
    /// Take the scheduled backup, if it is due. The host agent runs this.
    #[arg(long, hide = true, conflicts_with_all = ["output", "passphrase_file", "recipient"])]
    scheduled: bool,
    /// Take no recovery points. The volume controller runs this after it has taken them.
    #[arg(long, hide = true)]
    state_only: bool,
}

/// The flags that open an encrypted backup.
#[derive(Debug, clap::Args)]
struct KeyFlags {
    /// Decrypt with the passphrase in this file [default: backup.passphrase_file]
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// Decrypt with the age private key in this file
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
}

/// Arguments of `backup verify`.
#[derive(Debug, clap::Args)]
pub(crate) struct VerifyArgs {
    /// A file, a name from 'ironclad backup list', or an s3:// URL
    #[arg(value_name = "FILE")]
    source: String,
    /// Data directory of the cluster [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    keys: KeyFlags,
}

/// Returns the directory of a backup file, if that also has backups of volumes or images.
fn volumes_beside(source: &str) -> Option<PathBuf> {
    let dir = std::fs::canonicalize(source).ok()?.parent()?.to_owned();
    ["recovery-points", "volume-index", "images"]
        .iter()
        .any(|name| dir.join(name).is_dir())
        .then_some(dir)
}

/// Returns where the volumes of a backup file are. With a bucket, `backup.dir` has only old ones.
fn target_of(source: &str, config: &BackupConfig) -> anyhow::Result<Target> {
    let is_configured =
        |dir: &Path| config.dir.canonicalize().is_ok_and(|configured| configured == dir);
    match volumes_beside(source) {
        Some(dir) if !is_configured(&dir) => Target::in_directory(&dir),
        _ => Target::open(config),
    }
}

/// Loads the settings, but a bucket or passphrase that is given on this host wins. The cluster's
/// may be outdated, and cannot be changed without an API server.
fn recovery_settings(data_dir: &DataDir) -> anyhow::Result<Settings> {
    let settings = Settings::load(data_dir)?;
    if !settings.ignored_keys.iter().any(|key| shared::is_target_key(key)) {
        return Ok(settings);
    }

    host::warning!("using the [backup] settings of this host, which differ from the cluster's");
    let own = Overrides { cluster_layer: ClusterLayer::Omitted, ..Overrides::default() };
    Settings::load_with(data_dir, &own, Vec::new(), daemon::config::entry::environment())
}

/// Returns the data directory whose backups a command means, or `None` for a cluster elsewhere.
fn backup_host(target: &ClusterFlags) -> anyhow::Result<Option<DataDir>> {
    let selection = target.selection();
    let has_flag = selection.kubeconfig.is_some() || selection.context.is_some();
    let own = DataDir::new(selection.data_dir.as_deref());
    if selection.data_dir.is_some() && !has_flag {
        return Ok(Some(own));
    }

    // After a disaster, the kubeconfig names the lost cluster, and the new host knows only the target.
    let selected = crate::host_selection::local_data_dir(target)?;
    let has_target = || {
        Settings::load(&own).is_ok_and(|settings| {
            !settings.backup.s3.url.is_empty() || settings.backup.dir.is_dir()
        })
    };
    if selected.is_none() && !has_flag && (own.has_cluster() || has_target()) {
        eprintln!(
            "note: acting on {} on this host. For another cluster, pass --kubeconfig.",
            own.dir().display()
        );
        return Ok(Some(own));
    }
    Ok(selected)
}

/// Runs a `backup` command.
pub(crate) fn main(command: BackupCommand) -> anyhow::Result<()> {
    match command {
        BackupCommand::Create(args) => create(args),
        BackupCommand::List(target) => list(&target),
        BackupCommand::Restore(args) => restore::main(&args),
        BackupCommand::Rehearse(args) => block_on(remote::rehearse(&args)),
        BackupCommand::Verify(args) => {
            let data_dir = DataDir::new(args.data_dir.as_deref());
            let backup = read(&args.source, &args.keys, &data_dir)?;
            outln!("{} is intact.", args.source);
            print_manifest(&backup.manifest);

            // A user who may not read the host's settings can check a file and what is beside it.
            let target = match (Settings::load(&data_dir), volumes_beside(&args.source)) {
                (Ok(settings), _) => target_of(&args.source, &settings.backup)?,
                (Err(_), Some(dir)) => Target::in_directory(&dir)?,
                (Err(_), None) if !backup.has_volumes() => return Ok(()),
                (Err(error), None) => return Err(error.context("cannot check the volumes")),
            };
            block_on(volumes::verify(&backup, &target))
        }
    }
}

fn create(args: CreateArgs) -> anyhow::Result<()> {
    let target = &args.shared.target;
    let host = if target.namespace.is_some() { None } else { backup_host(target)? };
    let Some(data_dir) = host else {
        ensure!(
            args.output.is_none() && args.passphrase_file.is_none() && args.recipient.is_empty(),
            "--output, --passphrase-file and --recipient are for a whole cluster, on a control-plane host"
        );
        return block_on(remote::create(&args.shared));
    };

    data_dir.check_visible()?;
    let settings = Settings::load(&data_dir)?;
    if args.scheduled {
        return schedule::run_once(&data_dir, &settings);
    }

    if args.shared.take_over {
        block_on(async {
            store_backup::writer::take_over(&Target::open(&settings.backup)?, &data_dir).await
        })?;
    }

    // The state comes last, so that it has the points and their password. It is saved even if they fail.
    let wants_volumes = args.output.is_none() && !args.state_only && !args.offline;
    let points = if wants_volumes { block_on(volumes::create(&data_dir)) } else { Ok(None) };

    let encryption = match args.passphrase_file {
        Some(file) => Encryption::PassphraseFile(file),
        None if args.recipient.is_empty() => Encryption::from_config(&settings.backup),
        None => Encryption::Recipients(args.recipient),
    };
    let options = CreateOptions { trigger: Trigger::Manual, output: args.output, encryption };
    let created = store_backup::create(&settings, &options)?;

    outln!("Wrote {}", created.path.display());
    print_manifest(&created.manifest);
    if !options.encryption.is_enabled() {
        outln!("The file is not encrypted, and contains the cluster's CA key and all Secrets.");
    }

    if options.output.is_some() {
        outln!("The contents of volumes are not included.");
    } else {
        if !settings.backup.s3.url.is_empty() {
            outln!("Uploading to {}", settings.backup.s3.url);
        }
        let location = store_backup::publish::publish(&created.path, &settings.backup, &data_dir)?;
        if s3::is_url(&location) {
            outln!("Uploaded {location}");
        }
    }

    match points? {
        Some(points) => remote::report(&points)?,
        None => ensure!(
            !wants_volumes || !created.has_volumes,
            "no volume or pushed image was backed up, because the API server does not respond. \
             Start the cluster, or pass --offline to do without them"
        ),
    }
    ensure!(
        created.is_up_to_date || args.offline,
        "the backup may lack writes that other control-plane hosts have, because this host cannot \
         reach a quorum. Pass --offline to accept that"
    );
    if let Some(key) = &created.missing_key {
        bail!(
            "the backup lacks the key {key}, so the values that need it cannot be read. See \
             'ironclad secrets-encrypt status'"
        );
    }
    Ok(())
}

fn list(target: &ClusterFlags) -> anyhow::Result<()> {
    let Some(data_dir) = backup_host(target)? else { return block_on(remote::list(target)) };
    data_dir.check_visible()?;
    let config = Settings::load(&data_dir)?.backup;

    // The local backups are shown even if the bucket fails.
    let mut backups = Vec::new();
    let outcome = find_archives(&config, &mut backups);
    if !backups.is_empty() {
        print_archives(&backups);
    } else if outcome.is_ok() {
        outln!(
            "No backups found of the whole cluster in {}. Take one with 'ironclad backup create'.",
            config.dir.display()
        );
    }

    outcome?;
    block_on(volumes::list(&config, &data_dir, target.namespace.as_deref()))
}

/// Adds the backups in the directory and the bucket to `backups`, oldest first.
fn find_archives(config: &BackupConfig, backups: &mut Vec<StoredBackup>) -> anyhow::Result<()> {
    backups.extend(store_backup::list_local(config)?);
    let uploaded = if config.s3.url.is_empty() { Ok(Vec::new()) } else { s3::list(&config.s3) };
    let outcome = uploaded.map(|uploaded| backups.extend(uploaded));

    backups.sort_by_key(|backup| backup.name.order());
    outcome
}

fn print_archives(backups: &[StoredBackup]) {
    let heading = ["AGE", "NODE", "TRIGGER", "SIZE", "LOCATION"].map(str::to_owned).to_vec();
    let rows: Vec<Vec<String>> = std::iter::once(heading).chain(backups.iter().map(row)).collect();
    daemon::print_stdout(&Table::default().format_rows(&rows));
}

fn row(backup: &StoredBackup) -> Vec<String> {
    vec![
        age(backup.name.created_at),
        backup.name.node.clone(),
        backup.name.trigger.as_str().to_owned(),
        format!("{}Ki", backup.bytes.div_ceil(1024)),
        backup.location.clone(),
    ]
}

/// Reads and verifies a backup.
fn read(source: &str, keys: &KeyFlags, data_dir: &DataDir) -> anyhow::Result<Backup> {
    // A file can be verified by a user who may not read the host's settings.
    let config = match recovery_settings(data_dir) {
        Ok(settings) => settings.backup,
        Err(error) if s3::is_url(source) => return Err(error),
        Err(_) => BackupConfig::default(),
    };

    let file = if s3::is_url(source) {
        outln!("Downloading {source}");
        s3::download(source, &config.s3)?
    } else {
        let opened = File::open(source);
        let in_backup_dir = |error| File::open(config.dir.join(source)).or(Err(error));
        opened.or_else(in_backup_dir).with_context(|| format!("cannot open {source}"))?
    };

    let decryption = Decryption {
        passphrase_file: keys.passphrase_file.clone().or(config.passphrase_file),
        identity_file: keys.identity.clone(),
    };
    archive::read(file, &decryption).with_context(|| format!("cannot use {source}"))
}

fn print_manifest(manifest: &Manifest) {
    let created_at = manifest.created_at;
    let address = manifest.address.as_ref().map(|address| format!(" ({address})"));

    outln!("  taken     {} ({} ago)", created_at.strftime("%F %T UTC"), age(created_at));
    outln!("  cluster   {}", manifest.cluster_id);
    outln!("  node      {}{}", manifest.node, address.unwrap_or_default());
    outln!("  release   {}", manifest.release);
    outln!("  contents  {} keys at revision {}", manifest.keys, manifest.revision);
}

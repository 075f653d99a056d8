//! `ironclad backup`: creates, lists, verifies and restores backups.

pub(crate) mod volumes;

use std::fs::File;
use std::path::PathBuf;

use anyhow::Context as _;
use apimachinery::time::human_duration;
use backup::archive::{self, Backup, Manifest};
use backup::encryption::{Decryption, Encryption};
use backup::name::{StoredBackup, Trigger};
use backup::recovery::Recovered;
use backup::recovery::restore::{self, RestoreOptions};
use backup::{self, CreateOptions, s3, schedule};
use commands::printers::Table;
use daemon::outln;
use host::data_dir::DataDir;
use host::settings::shared::{self, ClusterLayer};
use host::settings::{Overrides, Settings};
use volume_controller::repository::Target;

/// The `backup` commands.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up the cluster's objects, keys and settings, and its local volumes
    Create(CreateArgs),
    /// List the backups in the backup directory and the S3 bucket
    List(HostArgs),
    /// Check that a backup is intact, and read the backups of all volumes
    Verify(SourceArgs),
    /// Restore the cluster on this or a new host, or restore one namespace
    Restore(RestoreArgs),
}

/// Selects the host's data directory.
#[derive(Debug, clap::Args)]
pub(crate) struct HostArgs {
    /// Data directory of the cluster [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

/// Arguments of `backup create`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "A backup works while the cluster runs, is stopped, or has no quorum. Volumes need a running cluster.\n\
    It contains the cluster's CA key and all Secrets."
)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    host: HostArgs,
    /// Write only this new file, without volumes, and upload nothing [default: a file in the backup directory]
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Encrypt with the passphrase in this file
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// Encrypt to this age public key (repeatable)
    #[arg(long, value_name = "KEY", conflicts_with = "passphrase_file")]
    recipient: Vec<String>,
    /// Become the writer of a backup target whose cluster is gone for good
    #[arg(long, conflicts_with = "output")]
    take_over: bool,
    /// Take the scheduled backup, if it is due. The host agent runs this.
    #[arg(long, hide = true, conflicts_with_all = ["output", "passphrase_file", "recipient"])]
    scheduled: bool,
}

/// Selects and opens a backup.
#[derive(Debug, clap::Args)]
pub(crate) struct SourceArgs {
    /// A file, a name from 'ironclad backup list', or an s3:// URL
    #[arg(value_name = "FILE")]
    source: String,
    #[command(flatten)]
    host: HostArgs,
    /// Decrypt with the passphrase in this file [default: backup.passphrase_file]
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// Decrypt with the age private key in this file
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
}

/// Arguments of `backup restore`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Stop Ironclad on all control-plane hosts first. The old data is kept \
    aside.\nA new host also gets the data of its volumes back. On other hosts, volumes are not changed.")]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Restore even if other control-plane hosts are running
    #[arg(long)]
    force: bool,
    /// Go on backing up to the same target, because the original cluster is gone for good
    #[arg(long, conflicts_with = "namespace")]
    take_over: bool,
    /// Instead, recreate what is missing of this namespace in the running cluster, with its volumes
    #[arg(long, short, conflicts_with = "force")]
    namespace: Option<String>,
}

impl SourceArgs {
    /// Returns the directory of the backup file, if it was given as a path.
    fn dir(&self) -> Option<PathBuf> {
        Some(std::fs::canonicalize(&self.source).ok()?.parent()?.to_owned())
    }
}

impl HostArgs {
    fn data_dir(&self) -> DataDir {
        DataDir::new(self.data_dir.as_deref())
    }

    fn settings(&self) -> anyhow::Result<Settings> {
        Settings::load(&self.data_dir())
    }

    /// Like [`Self::settings`], but a bucket or passphrase that is given on this host wins. The
    /// cluster's may be outdated, and cannot be changed without an API server.
    fn recovery_settings(&self) -> anyhow::Result<Settings> {
        let settings = self.settings()?;
        if !settings.ignored_keys.iter().any(|key| shared::is_target_key(key)) {
            return Ok(settings);
        }

        host::warning!("using the [backup] settings of this host, which differ from the cluster's");
        let own = Overrides { cluster_layer: ClusterLayer::Omitted, ..Overrides::default() };
        Settings::load_with(
            &self.data_dir(),
            &own,
            Vec::new(),
            daemon::config::entry::environment(),
        )
    }
}

/// Runs a `backup` command.
pub(crate) fn main(command: BackupCommand) -> anyhow::Result<()> {
    match command {
        BackupCommand::Create(args) => create(args),
        BackupCommand::List(host) => list(&host),
        BackupCommand::Restore(args) => restore(&args),
        BackupCommand::Verify(args) => {
            let backup = read(&args)?;
            outln!("{} is intact.", args.source);
            print_manifest(&backup.manifest);

            // A user who may not read the host's settings can verify only the file.
            let Ok(settings) = args.host.settings() else { return Ok(()) };
            volumes::verify(&backup, &Target::beside(args.dir().as_deref(), &settings.backup)?)
        }
    }
}

fn create(args: CreateArgs) -> anyhow::Result<()> {
    let data_dir = args.host.data_dir();
    data_dir.check_visible()?;
    let settings = args.host.settings()?;
    if args.scheduled {
        return schedule::run_once(&data_dir, &settings);
    }

    if args.take_over {
        daemon::block_on(async {
            backup::writer::take_over(&backup::target::Target::open(&settings.backup)?, &data_dir)
                .await
        })?;
    }

    let encryption = match args.passphrase_file {
        Some(file) => Encryption::PassphraseFile(file),
        None if args.recipient.is_empty() => Encryption::from_config(&settings.backup),
        None => Encryption::Recipients(args.recipient),
    };
    let options = CreateOptions { trigger: Trigger::Manual, output: args.output, encryption };
    let created = backup::create(&settings, &options)?;

    outln!("Wrote {}", created.path.display());
    print_manifest(&created.manifest);
    if !options.encryption.is_enabled() {
        outln!("The file is not encrypted, and contains the cluster's CA key and all Secrets.");
    }
    if !created.is_up_to_date {
        eprintln!(
            "warning: this host cannot reach a quorum, so other control-plane hosts may have \
             later writes."
        );
    }

    if options.output.is_some() {
        outln!("The contents of volumes are not included.");
        return Ok(());
    }

    if !settings.backup.s3.url.is_empty() {
        outln!("Uploading to {}", settings.backup.s3.url);
    }
    let location = backup::publish::publish(&created.path, &settings.backup, &data_dir)?;
    if s3::is_url(&location) {
        outln!("Uploaded {location}");
    }
    volumes::create(&data_dir, &settings.backup)
}

fn list(host: &HostArgs) -> anyhow::Result<()> {
    host.data_dir().check_visible()?;
    let config = host.settings()?.backup;
    let mut backups = backup::list_local(&config)?;

    // The local backups are shown even if the bucket fails.
    let mut outcome = Ok(());
    if !config.s3.url.is_empty() {
        outcome = s3::list(&config.s3).map(|uploaded| backups.extend(uploaded));
    }

    if backups.is_empty() {
        outln!(
            "No backups found in {}. Take one with 'ironclad backup create'.",
            config.dir.display()
        );
        return outcome.and_then(|()| volumes::list(&config));
    }

    backups.sort_by_key(|backup| backup.name.created_at);
    let heading = ["AGE", "NODE", "TRIGGER", "SIZE", "LOCATION"].map(str::to_owned).to_vec();
    let rows: Vec<Vec<String>> = std::iter::once(heading).chain(backups.iter().map(row)).collect();
    daemon::print_stdout(&Table::default().format_rows(&rows));
    outcome.and_then(|()| volumes::list(&config))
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

fn age(time: jiff::Timestamp) -> String {
    human_duration((daemon::Clock::system().now().as_second() - time.as_second()).max(0))
}

/// Reads and verifies a backup.
fn read(args: &SourceArgs) -> anyhow::Result<Backup> {
    // A file can be verified by a user who may not read the host's settings.
    let source = &args.source;
    let config = match args.host.recovery_settings() {
        Ok(settings) => settings.backup,
        Err(error) if s3::is_url(source) => return Err(error),
        Err(_) => host::settings::BackupConfig::default(),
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
        passphrase_file: args.passphrase_file.clone().or(config.passphrase_file),
        identity_file: args.identity.clone(),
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

/// Runs `backup restore`.
pub(crate) fn restore(args: &RestoreArgs) -> anyhow::Result<()> {
    let data_dir = args.source.host.data_dir();
    if let Some(namespace) = &args.namespace {
        let config = args.source.host.settings()?.backup;
        let target = Target::beside(args.source.dir().as_deref(), &config)?;
        return volumes::restore(&data_dir, &config, &target, &read(&args.source)?, namespace);
    }
    restore::check_host(&data_dir)?;

    let backup = read(&args.source)?;
    let manifest = backup.manifest.clone();
    let is_new_host = !data_dir.has_cluster();
    outln!("Restoring {}", args.source.source);
    print_manifest(&manifest);

    let warnings = restore::rotation_warnings(&data_dir, &backup);
    let options = RestoreOptions {
        force: args.force,
        take_over: args.take_over,
        backup_dir: args.source.dir(),
    };
    let recovered = restore::run(&data_dir, backup, options)?;
    outln!("Restored {} keys.", recovered.keys);
    if is_new_host {
        outln!(
            "Once the cluster runs, it restores this host's volumes from their last backups. Follow \
             that with 'ironclad volume list'."
        );
    } else {
        outln!(
            "This host keeps its own settings and manifests directory. Volumes are not changed."
        );
    }
    if let Some(dir) = args.source.dir().filter(|dir| is_new_host && Target::exists_in(dir)) {
        outln!(
            "Keep {} until then. To go on using the backups there, make it backup.dir.",
            dir.display()
        );
    }
    if let Some(path) = &recovered.encryption_config {
        outln!(
            "The backup's EncryptionConfiguration is in {}. If you have removed keys since, add them \
             to your own file again.",
            path.display()
        );
    }
    if is_new_host && !args.take_over {
        outln!(
            "Warning: this is a copy, which does NOT back up to the target of the original cluster. If \
             that is gone for good, run 'ironclad backup create --take-over' once this one runs."
        );
    }
    for warning in warnings {
        outln!("Warning: {warning}");
    }
    print_next_steps(&data_dir, &recovered);

    if let Some(address) = manifest.address.filter(|_| is_new_host) {
        outln!(
            "Workers reconnect by themselves if this host has the address {address}, or the DNS name \
             or virtual IP that they joined.\nOtherwise, or if the CA was rotated after this backup, \
             run the command from 'ironclad token create' on each worker. Their pods keep running."
        );
    }
    Ok(())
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

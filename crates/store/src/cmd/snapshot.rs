//! `ironclad-store snapshot`: saves, verifies, inspects and restores backups. Also initializes the
//! data directory for `import`.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use daemon::config::{Args, load, parse_args};
use daemon::{Disk as _, DiskFile as _, SystemDisk};
use wire::etcdserverpb::SnapshotRequest;
use wire::etcdserverpb::maintenance_client::MaintenanceClient;

use crate::api::VERSION;
use crate::apply::StateMachine;
use crate::config::{Config, TlsMode};
use crate::entry::EntryId;
use crate::server::join;
use crate::server::join::RESTORE_REVISION_BUMP;
use crate::storage::{backup, snapshot};

const HELP: &str = "usage: ironclad-store snapshot save FILE [SETTINGS]      Back up the running member at \
     client.listen\n       ironclad-store snapshot verify FILE               Check a backup's \
     integrity and summarize it\n       ironclad-store snapshot status FILE [-o \
     table|json]\n                                                         Show hash, revision, \
     keys and size, as etcdutl does\n       ironclad-store snapshot restore FILE [--raise N] \
     [SETTINGS]\n                                                         Create a new store in \
     data_dir from a backup\n\nSETTINGS are --config FILE and --set KEY=VALUE, as for the \
     daemon. `etcdctl snapshot save` writes the same format.\nA restored store is a new \
     cluster. Its revision is raised by N (default 1000000000) and earlier history is \
     compacted, so\nthat clients relist. For several members, restore the same file on each \
     with its own settings (name, initial_cluster,\npeer.listen) before starting any of them.";

/// Runs the `snapshot` subcommand.
///
/// # Errors
/// Fails if the arguments are invalid or the operation fails.
pub fn run(args: &[String]) -> anyhow::Result<()> {
    let (Some(subcommand), Some(file)) = (args.first(), args.get(1)) else { bail!("{HELP}") };
    let file = PathBuf::from(file);
    let rest = &args[2..];

    match subcommand.as_str() {
        "save" => {
            let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
            runtime.block_on(save(&file, &load_config(rest)?))
        }
        "verify" => verify(&file),
        "status" => status(&file, rest),
        "restore" => match rest {
            [flag, bump, rest @ ..] if flag == "--raise" => {
                let bump = bump.parse().with_context(|| format!("--raise {bump}"))?;
                restore(&file, &load_config(rest)?, bump)
            }
            rest => restore(&file, &load_config(rest)?, RESTORE_REVISION_BUMP),
        },
        _ => bail!("{HELP}"),
    }
}

/// Loads the configuration from `--config` and `--set` arguments.
pub(crate) fn load_config(raw_args: &[String]) -> anyhow::Result<Config> {
    let args: Args = parse_args(raw_args.iter().cloned())?;
    Ok(load::<Config>("store", &args)?.daemon)
}

async fn save(file: &Path, config: &Config) -> anyhow::Result<()> {
    let url = config.client.local_url();
    let tls =
        if config.client.tls == TlsMode::Files { config.client.files.client()? } else { None };
    let channel = daemon::net::channel::connect(&url, tls.as_ref())?;
    let mut client = MaintenanceClient::new(channel);
    let response = client.snapshot(SnapshotRequest {}).await;
    let mut chunks = response.map_err(|s| anyhow::anyhow!("{url}: {}", s.message()))?.into_inner();
    let temp_path = file.with_extension("unfinished");
    let mut out = File::create(&temp_path).with_context(|| temp_path.display().to_string())?;

    while let Some(chunk) = chunks.message().await? {
        out.write_all(&chunk.blob)?;
    }

    out.sync_all()?;
    backup::read(&temp_path).context("the downloaded backup is incomplete or corrupt")?;
    std::fs::rename(&temp_path, file)?;
    println!("saved {}", file.display());

    Ok(())
}

fn verify(file: &Path) -> anyhow::Result<()> {
    let applied = backup::read(file).with_context(|| file.display().to_string())?;
    println!("{} is valid", file.display());
    println!("  revision {}", applied.mvcc.revision());
    println!("  keys     {}", applied.mvcc.index().iter().count());
    println!("  bytes    {}", applied.mvcc.bytes());
    println!("  leases   {}", applied.mvcc.leases().iter().count());
    println!("  members  {}", applied.members.members.len());

    Ok(())
}

fn status(file: &Path, args: &[String]) -> anyhow::Result<()> {
    let json = match args {
        [] => false,
        [flag, format] if flag == "-o" || flag == "-w" => match format.as_str() {
            "json" => true,
            "table" => false,
            other => bail!("unknown output format {other}: use table or json"),
        },
        _ => bail!("{HELP}"),
    };

    let applied = backup::read(file).with_context(|| file.display().to_string())?;
    let mut crc = crc32fast::Hasher::new();
    let mut input = File::open(file)?;
    let mut chunk = vec![0; 1 << 16];
    let mut size = 0_u64;

    loop {
        let read = input.read(&mut chunk)?;
        if read == 0 {
            break;
        }

        crc.update(&chunk[..read]);
        size += read as u64;
    }

    let hash = crc.finalize();
    let revision = applied.mvcc.revision();
    let keys = applied.mvcc.index().len();

    if json {
        println!(
            "{{\"hash\":{hash},\"revision\":{revision},\"totalKey\":{keys},\"totalSize\":{size},\"version\":\"{VERSION}\"}}"
        );
    } else {
        println!(
            "{:>8}  {:>12}  {:>10}  {:>12}  VERSION",
            "HASH", "REVISION", "TOTAL KEYS", "BYTES"
        );
        println!("{hash:08x}  {revision:>12}  {keys:>10}  {size:>12}  {VERSION}");
    }

    Ok(())
}

fn restore(file: &Path, config: &Config, bump: i64) -> anyhow::Result<()> {
    let dir = config.data_dir.as_path();
    let mut backup_state = backup::read(file).with_context(|| file.display().to_string())?;
    prepare_data_dir(dir)?;

    // Member IDs derive from the settings here, so they may be those of an earlier cluster.
    backup_state.members.replaced.clear();

    let revision = create_store(config, backup_state.entry_id, backup_state, bump)?;
    println!("restored {} at revision {revision}", dir.display());
    Ok(())
}

/// Claims a directory that is empty or left over from an interrupted attempt. No member starts in
/// it until `create_store` finishes.
pub(crate) fn prepare_data_dir(dir: &Path) -> anyhow::Result<()> {
    let incomplete_marker = dir.join(join::INCOMPLETE_MARKER);
    let existing_paths = SystemDisk.list(dir)?;
    ensure!(
        existing_paths.is_empty() || existing_paths.contains(&incomplete_marker),
        "{} is not empty: a new store needs a directory of its own",
        dir.display()
    );

    SystemDisk.create_dir(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    SystemDisk.create(&incomplete_marker)?.sync()?;
    SystemDisk.sync_dir(dir)?;

    for path in existing_paths.into_iter().filter(|path| *path != incomplete_marker) {
        let path = path.as_path();
        if path.is_dir() { std::fs::remove_dir_all(path)? } else { SystemDisk.remove(path)? }
    }

    Ok(())
}

/// Creates a store in a prepared directory and returns its revision. The cluster ID is derived from
/// `source`.
pub(crate) fn create_store(
    config: &Config,
    source: EntryId,
    state: StateMachine,
    bump: i64,
) -> anyhow::Result<i64> {
    let dir = config.data_dir.as_path();
    let mut members = join::init_restored_member(config, source, state.mvcc.revision())?;
    members.replaced.clone_from(&state.members.replaced);

    let mut new_state = StateMachine { members, entry_id: EntryId { index: 1, term: 1 }, ..state };
    new_state.mvcc.bump_revision(bump);
    snapshot::save(&SystemDisk, &dir.join("snapshots"), &new_state, &())?;
    SystemDisk.remove(&dir.join(join::INCOMPLETE_MARKER))?;
    SystemDisk.sync_dir(dir)?;

    Ok(new_state.mvcc.revision())
}

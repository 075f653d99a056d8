//! `ironclad migrate`: copies a kubeadm-style Kubernetes cluster into a new data directory.
//!
//! The source's etcd is read at one revision and never written. `objects` converts its values,
//! `source_config` derives the settings that must stay the same, `replaced` leaves out what
//! Ironclad has built in, and `source_pki` reads the CA and the service account key. Nothing is
//! written until all of them have succeeded.

mod encryption;
mod objects;
mod replaced;
mod report;
mod source_config;
mod source_pki;

use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use auth::cert_dir::write_file;
use daemon::net::tls::TlsFiles;
use host::data_dir::DataDir;
use host::settings::{FlagSetting, Overrides, Settings};
use store::cmd::import::KeySnapshot;

use objects::Objects;
use report::{Report, Section};
use source_config::SourceConfig;
use source_pki::SourcePki;

/// How far the new store starts ahead of the source. Clients that saw later writes of the source
/// then relist too.
const REVISION_BUMP: i64 = 1_000_000_000;

/// The TTL of the copied Events in seconds. It is Kubernetes' default.
const EVENT_TTL_SECONDS: i64 = 3600;

/// The arguments of `ironclad migrate`.
#[derive(Debug, Clone)]
pub struct MigrateOptions {
    /// The client URLs of the source's etcd members. The first that responds is used.
    pub etcd_urls: Vec<String>,
    /// The CA and client certificate for etcd. A missing path stands for kubeadm's file in `pki`.
    pub etcd_tls: TlsFiles,
    /// The source's PKI directory, such as `/etc/kubernetes/pki`.
    pub pki: PathBuf,
    /// The source's `EncryptionConfiguration`, if it encrypts values at rest.
    pub encryption_config: Option<PathBuf>,
    /// Data directory of the new cluster. Default: /var/lib/ironclad for root.
    pub data_dir: Option<PathBuf>,
    /// Only report what would be copied.
    pub dry_run: bool,
    /// The settings on the command line.
    pub overrides: Overrides,
}

/// Copies the cluster and reports the findings. The new cluster is not started.
///
/// # Errors
/// Fails without writing anything if the source cannot be read or migrated completely, or if the
/// data directory already holds a cluster.
pub fn run(options: &MigrateOptions) -> anyhow::Result<()> {
    let data_dir = DataDir::new(options.data_dir.as_deref());
    check_unused(&data_dir)?;
    let load = |overrides: &Overrides| {
        Settings::load_with(&data_dir, overrides, Vec::new(), daemon::config::entry::environment())
    };
    let given = load(&options.overrides)?;
    ensure!(
        given.store_dir() == Some(data_dir.store_dir()),
        "migrate fills the built-in store in the data directory, so it cannot be used with \
         --store-endpoints or store.data_dir"
    );

    let pki = SourcePki::read(&options.pki)?;
    let mut snapshot = read_source(options)?;

    let mut report = Report::default();
    if let Some(config_file) = &options.encryption_config {
        encryption::decrypt(&mut snapshot.records, config_file, &mut report)?;
        if encryption::provider_config(&given)?.is_none() {
            let finding = "The new cluster encrypts only Secrets, with a new key. To keep the \
                           source's providers, pass --set apiserver.encryption.provider_config=FILE";
            report.add(Section::Warnings, finding);
        }
    }

    let mut objects = Objects::decode(std::mem::take(&mut snapshot.records), &mut report)?;
    pki.check_belongs_to(&objects, &mut report);

    let source = SourceConfig::read(&objects);
    let mut overrides = options.overrides.clone();
    for (key, value) in source.settings(&pki.server_names, &given, &mut report) {
        overrides.set.push(FlagSetting { flag: "--set".to_owned(), key: key.to_owned(), value });
    }
    let settings = load(&overrides)?;
    replaced::remove_replaced(&mut objects, &settings.cluster, &mut report);

    report.copied = objects.count_by_resource();
    host::progress!("Read the source at revision {}.\n{report}", snapshot.revision);
    if report.has_blockers() {
        bail!(
            "the cluster cannot be migrated until the problems above are fixed. Nothing was written"
        );
    }
    if options.dry_run {
        host::progress!("This was a dry run. Nothing was written.");
        return Ok(());
    }

    snapshot.records = objects.into_records();
    write_data_dir(&data_dir, &settings, &pki, snapshot)?;
    host::progress!("The cluster is copied to {}. Start it with:", data_dir.dir().display());
    host::progress!("  {}", host::layout::start_command(&data_dir));
    if data_dir.dir() == std::path::Path::new(host::data_dir::ROOT_DATA_DIR) {
        host::progress!("or, with one systemd service per daemon:\n  ironclad install");
    }
    Ok(())
}

/// Checks that the directory holds no keys or data, except those of an interrupted migration.
fn check_unused(data_dir: &DataDir) -> anyhow::Result<()> {
    let has_files = |dir: PathBuf| dir.read_dir().is_ok_and(|mut files| files.next().is_some());
    let is_used =
        data_dir.has_cluster() || has_files(data_dir.pki()) || has_files(data_dir.store_dir());

    ensure!(
        !is_used || data_dir.migration_marker().exists(),
        "{} already contains a cluster or its keys. Use another --data-dir",
        data_dir.dir().display()
    );
    Ok(())
}

fn read_source(options: &MigrateOptions) -> anyhow::Result<KeySnapshot> {
    let or_kubeadm = |given: &Option<PathBuf>, name: &str| {
        Some(given.clone().unwrap_or_else(|| options.pki.join(name)))
    };
    let files = TlsFiles {
        ca: or_kubeadm(&options.etcd_tls.ca, "etcd/ca.crt"),
        cert: or_kubeadm(&options.etcd_tls.cert, "apiserver-etcd-client.crt"),
        key: or_kubeadm(&options.etcd_tls.key, "apiserver-etcd-client.key"),
    };

    daemon::net::tls::install_provider();
    let uses_tls = options.etcd_urls.iter().any(|url| url.starts_with("https://"));
    let tls = if uses_tls { files.client() } else { Ok(None) };
    let tls = tls.context(
        "cannot read the credentials for etcd. Pass --etcd-cacert, --etcd-cert and --etcd-key",
    )?;

    daemon::block_on(KeySnapshot::fetch(&options.etcd_urls, tls.as_ref()))
}

/// Writes the keys, the flags and the store. Until it has finished, no cluster starts from them.
fn write_data_dir(
    data_dir: &DataDir,
    settings: &Settings,
    pki: &SourcePki,
    mut snapshot: KeySnapshot,
) -> anyhow::Result<()> {
    data_dir.prepare()?;
    daemon::private_files::create_dir(&data_dir.pki())
        .with_context(|| format!("cannot create {}", data_dir.pki().display()))?;
    let in_progress = data_dir.migration_marker();
    write_file(&in_progress, "")?;

    pki.write(&data_dir.pki())?;
    encryption::encrypt(&mut snapshot.records, data_dir, settings)?;
    settings.save_flags()?;
    settings.record_cidrs()?;

    // Anything in the store's directory comes from an interrupted migration.
    let store_dir = data_dir.store_dir();
    for entry in store_dir.read_dir().into_iter().flatten() {
        let path = entry?.path();
        let removed = if path.is_dir() {
            std::fs::remove_dir_all(&path)
        } else {
            std::fs::remove_file(&path)
        };
        removed.with_context(|| format!("cannot remove {}", path.display()))?;
    }

    let config = store::Config { data_dir: store_dir, ..settings.daemon("store")? };
    snapshot
        .create_store(&config, EVENT_TTL_SECONDS, REVISION_BUMP)
        .context("cannot write the store")?;

    std::fs::remove_file(&in_progress)
        .with_context(|| format!("cannot remove {}", in_progress.display()))
}

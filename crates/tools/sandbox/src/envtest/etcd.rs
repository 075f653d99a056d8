//! Runs the store under etcd's name. Its files are in a sandbox's directory, which is in memory and ends with it.

use std::path::Path;

use anyhow::{Context as _, ensure};

use super::flags::{Effect, FlagTable, Flags};
use crate::cleanup::SandboxDirectory;
use crate::control_plane::STORE_QUOTA_BYTES;

pub(super) const FLAGS: FlagTable = &[
    ("advertise-client-urls", Effect::Ignored),
    ("data-dir", Effect::Custom),
    ("initial-advertise-peer-urls", Effect::Ignored),
    ("listen-client-urls", Effect::Custom),
    ("listen-peer-urls", Effect::Ignored),
    ("log-level", Effect::Ignored),
    ("logger", Effect::Ignored),
    ("name", Effect::Ignored),
    ("quota-backend-bytes", Effect::Number("quota_bytes")),
    ("unsafe-no-fsync", Effect::IgnoredSwitch),
];

pub(super) fn run(flags: &Flags) -> anyhow::Result<()> {
    ensure!(
        !flags.value("data-dir").is_some_and(|dir| Path::new(dir).join("member").exists()),
        "--data-dir has the data of etcd, which this store does not read. Pass an empty directory"
    );
    let address = match flags.values("listen-client-urls") {
        [] => Some("127.0.0.1:2379"),
        [url] => url.strip_prefix("http://"),
        _ => None,
    };
    let address =
        address.context("--listen-client-urls must be one URL that starts with http://")?;

    let directory = SandboxDirectory::create()?;
    let mut config = store::Config {
        data_dir: directory.path().join("store"),
        quota_bytes: flags.settings["quota_bytes"].as_u64().unwrap_or(STORE_QUOTA_BYTES),
        disk_reserve_bytes: 0,
        ..store::Config::default()
    };
    config.client.listen =
        Some(address.trim_end_matches('/').parse().context("--listen-client-urls")?);

    super::run_daemon("warn", async |ctx| {
        let store = store::open(&config, ctx).await?;
        store::serve(&store, &config.client, ctx).await
    })
}

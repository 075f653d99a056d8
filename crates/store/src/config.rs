//! Store configuration and its validation.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use daemon::config::value::{CommaList, optional};
use daemon::net::tls::TlsFiles;
use daemon::{HostPort, ListenAddress};
use serde::{Deserialize, Serialize};

use crate::compactor::Retention;
use crate::membership::bootstrap::{self, InitialMember};

/// Settings of one member.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Member name, as used in `initial_cluster` and member lists. etcd: `--name`.
    pub name: String,
    /// Directory for the WAL, snapshots and backend. etcd: `--data-dir`.
    pub data_dir: PathBuf,
    /// If this file exists, the host has been a member before, and the store does not start with an empty `data_dir`.
    #[serde(with = "optional")]
    pub cluster_id_file: Option<PathBuf>,
    /// Members of the new cluster or of the cluster to join, as `a=https://host:2380,b=…`. Empty
    /// for a single member. etcd: `--initial-cluster`.
    #[serde(with = "optional")]
    pub initial_cluster: Option<String>,
    /// `new`, or `existing` for a member added to a running cluster. Ignored once `data_dir` has
    /// data. etcd: `--initial-cluster-state`.
    pub initial_cluster_state: InitialClusterState,
    /// Token from which IDs are derived, to distinguish clusters that reuse addresses. etcd:
    /// `--initial-cluster-token`.
    pub initial_cluster_token: String,
    /// Client listener settings.
    pub client: Client,
    /// Peer listener settings.
    pub peer: Peer,
    /// Address on which to serve metrics and health checks, without TLS or authentication. Empty
    /// disables it. `ironclad up` and `install` default to `127.0.0.1:2381`. etcd:
    /// `--listen-metrics-urls`.
    pub metrics_listen: ListenAddress,
    /// Size limit for keys and values, in bytes. Writes are rejected above it. etcd:
    /// `--quota-backend-bytes`.
    pub quota_bytes: u64,
    /// Automatic history compaction.
    pub auto_compaction: AutoCompaction,
    /// Defragment a store whose files are much larger than its data.
    pub auto_defragment: bool,
    /// Minimum free disk space, in bytes. Below it, the disk counts as full, and only small
    /// writes are accepted.
    pub disk_reserve_bytes: u64,
    /// Number of entries between snapshots. 64 MiB of WAL also triggers one. etcd:
    /// `--snapshot-count`.
    pub snapshot_entries: u64,
    /// Interval between progress notifications to idle watchers that request them, in seconds.
    pub watch_progress_s: u64,
    /// Lifetime of an auth token after its last use, in seconds. etcd: `--auth-token-ttl`.
    pub auth_token_ttl_s: u64,
    /// Start even if acknowledged writes are missing from `data_dir`, and continue with the remaining data. Works only for a cluster's sole member. Set it for one start only.
    pub accept_data_loss: bool,
}

/// Whether a member founds its cluster or joins it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum InitialClusterState {
    /// The members of `initial_cluster` bootstrap together.
    New,
    /// The member has been added to a running cluster.
    Existing,
}

/// Whether a listener uses TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// Plain text, which is allowed only on loopback.
    None,
    /// TLS with the listener's `files`.
    Files,
}

impl TlsMode {
    fn scheme(self) -> &'static str {
        match self {
            Self::None => "http",
            Self::Files => "https",
        }
    }
}

/// What automatic compaction retains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CompactionMode {
    /// All history.
    Off,
    /// The history of a number of seconds.
    Periodic,
    /// A number of revisions.
    Revision,
}

/// Client listener settings.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Client {
    /// Address and port to listen on. Empty disables the listener, for an embedded store.
    #[serde(with = "optional")]
    pub listen: Option<HostPort>,
    /// Comma-separated client URLs to advertise. Defaults to `listen`. etcd:
    /// `--advertise-client-urls`.
    pub advertise: CommaList<String>,
    /// `none` (on loopback only) or `files`.
    pub tls: TlsMode,
    /// Server certificate, key, and the CA that must have signed client certificates.
    pub files: TlsFiles,
}

/// Automatic history compaction settings.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AutoCompaction {
    /// `off`, `periodic` or `revision`.
    pub mode: CompactionMode,
    /// History to retain: seconds in `periodic` mode, revisions in `revision` mode.
    pub retention: u64,
}

/// Peer listener settings.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Peer {
    /// Address and port to listen on. Empty for a single-member cluster.
    #[serde(with = "optional")]
    pub listen: Option<HostPort>,
    /// Comma-separated peer URLs to advertise. Defaults to `listen`. etcd:
    /// `--initial-advertise-peer-urls`.
    pub advertise: CommaList<String>,
    /// `none` (on loopback only) or `files`.
    pub tls: TlsMode,
    /// Peer certificate, key, and the CA that must have signed other members' certificates.
    pub files: TlsFiles,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            name: "default".into(),
            data_dir: "/var/lib/ironclad/store".into(),
            cluster_id_file: None,
            initial_cluster: None,
            initial_cluster_state: InitialClusterState::New,
            initial_cluster_token: "etcd-cluster".into(),
            client: Client::default(),
            peer: Peer::default(),
            metrics_listen: ListenAddress::NONE,
            quota_bytes: 8 << 30,
            auto_compaction: AutoCompaction::default(),
            auto_defragment: true,
            disk_reserve_bytes: 64 << 20,
            snapshot_entries: 100_000,
            watch_progress_s: 600,
            auth_token_ttl_s: 300,
            accept_data_loss: false,
        }
    }
}

impl Default for AutoCompaction {
    fn default() -> Self {
        Self { mode: CompactionMode::Off, retention: 3600 }
    }
}

impl AutoCompaction {
    /// Returns the retention policy.
    ///
    /// # Errors
    /// Fails if the retention is zero.
    pub fn retention_policy(&self) -> anyhow::Result<Retention> {
        if self.mode == CompactionMode::Off {
            return Ok(Retention::All);
        }

        ensure!(self.retention > 0, "auto_compaction.retention must be greater than 0");
        if self.mode == CompactionMode::Periodic {
            return Ok(Retention::Time(Duration::from_secs(self.retention)));
        }

        Ok(Retention::Revisions(
            i64::try_from(self.retention).context("auto_compaction.retention")?,
        ))
    }
}

impl Default for Client {
    fn default() -> Self {
        Self {
            listen: Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 2379)).into()),
            advertise: CommaList::default(),
            tls: TlsMode::None,
            files: TlsFiles::default(),
        }
    }
}

impl Default for Peer {
    fn default() -> Self {
        Self {
            listen: None,
            advertise: CommaList::default(),
            tls: TlsMode::None,
            files: TlsFiles::default(),
        }
    }
}

impl Client {
    /// Returns the advertised client URLs.
    ///
    /// # Errors
    /// Fails if a URL is invalid.
    pub fn urls(&self) -> anyhow::Result<Vec<String>> {
        advertised_urls(&self.advertise, self.tls, self.listen.as_ref()).context("client.advertise")
    }

    /// Returns the client URL for tools on the same host.
    #[must_use]
    pub fn local_url(&self) -> String {
        let scheme = self.tls.scheme();
        let Some(listen) = &self.listen else { return format!("{scheme}://") };

        // Certificates are never issued for the unspecified address.
        if listen.socket_addr().is_some_and(|address| address.ip().is_unspecified()) {
            return format!("{scheme}://127.0.0.1:{}", listen.port());
        }
        format!("{scheme}://{listen}")
    }
}

impl Peer {
    /// Returns the advertised peer URLs.
    ///
    /// # Errors
    /// Fails if a URL is invalid.
    pub fn urls(&self) -> anyhow::Result<Vec<String>> {
        advertised_urls(&self.advertise, self.tls, self.listen.as_ref()).context("peer.advertise")
    }
}

impl Config {
    /// Returns the members of the new cluster or of the cluster to join.
    ///
    /// # Errors
    /// Fails if `initial_cluster` is malformed or disagrees with this member's name or peer URLs.
    pub fn initial_members(&self) -> anyhow::Result<Vec<InitialMember>> {
        let local = InitialMember { name: self.name.clone(), urls: self.peer.urls()? };
        let Some(initial_cluster) = &self.initial_cluster else { return Ok(vec![local]) };

        let members = bootstrap::parse(initial_cluster).context("initial_cluster")?;
        let Some(listed) = members.iter().find(|listed| listed.name == self.name) else {
            bail!("initial_cluster does not name this member, {:?}", self.name);
        };

        ensure!(
            listed.urls == local.urls,
            "initial_cluster has {} at {}, but peer.advertise is {}",
            self.name,
            listed.urls.join(","),
            local.urls.join(",")
        );

        Ok(members)
    }
}

impl daemon::Config for Config {
    fn validate(&mut self) -> anyhow::Result<()> {
        ensure!(!self.data_dir.as_os_str().is_empty(), "data_dir is empty");
        self.auto_compaction.retention_policy()?;
        check_tls("client", self.client.tls, &self.client.files)?;
        check_tls("peer", self.peer.tls, &self.peer.files)?;

        if self.peer.tls == TlsMode::Files {
            ensure!(
                self.peer.files.ca.is_some(),
                "peer.tls is files, so peer.files.ca is required to authenticate members"
            );
        }

        ensure!(
            self.initial_cluster_state == InitialClusterState::New
                || self.initial_cluster.is_some(),
            "initial_cluster_state is existing, so initial_cluster is needed"
        );

        self.client.urls()?;
        if self.peer.listen.is_none() {
            ensure!(self.initial_cluster.is_none(), "initial_cluster is set, but not peer.listen");
            return Ok(());
        }

        self.initial_members().map(drop)
    }

    fn check_files(&self) -> anyhow::Result<()> {
        if self.client.tls == TlsMode::Files {
            self.client.files.check("client.files")?;
        }
        if self.peer.tls == TlsMode::Files {
            self.peer.files.check("peer.files")?;
        }
        Ok(())
    }
}

fn advertised_urls(
    advertise: &CommaList<String>,
    tls: TlsMode,
    listen: Option<&HostPort>,
) -> anyhow::Result<Vec<String>> {
    if advertise.is_empty() {
        return Ok(Vec::from_iter(listen.map(|listen| format!("{}://{listen}", tls.scheme()))));
    }

    Ok(bootstrap::parse_urls(&advertise.to_string())?)
}

fn check_tls(section: &str, tls: TlsMode, files: &TlsFiles) -> anyhow::Result<()> {
    ensure!(
        tls == TlsMode::None || (files.cert.is_some() && files.key.is_some()),
        "{section}.tls is files, so {section}.files needs cert and key"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use daemon::Config as _;

    use super::*;

    fn validation_error(change: impl FnOnce(&mut Config)) -> String {
        let mut config = Config::default();
        change(&mut config);
        config.validate().map_or_else(|error| format!("{error:#}"), |()| "none".to_owned())
    }

    #[test]
    fn validation_names_conflicting_settings() {
        assert_eq!(validation_error(|_| {}), "none");
        assert_eq!(
            validation_error(|c| c.initial_cluster = Some("default=http://127.0.0.1:2380".into())),
            "initial_cluster is set, but not peer.listen"
        );

        let listening = |c: &mut Config| c.peer.listen = "127.0.0.1:2380".parse().ok();
        assert_eq!(validation_error(listening), "none");
        assert_eq!(
            validation_error(|c| {
                listening(c);
                c.initial_cluster = Some("a=http://127.0.0.1:1".into());
            }),
            "initial_cluster does not name this member, \"default\""
        );

        assert_eq!(
            validation_error(|c| {
                listening(c);
                c.initial_cluster = Some("default=http://127.0.0.1:1".into());
            }),
            "initial_cluster has default at http://127.0.0.1:1, but peer.advertise is \
             http://127.0.0.1:2380"
        );

        assert_eq!(
            validation_error(|c| c.initial_cluster_state = InitialClusterState::Existing),
            "initial_cluster_state is existing, so initial_cluster is needed"
        );

        assert_eq!(
            validation_error(|c| {
                c.peer.tls = TlsMode::Files;
                (c.peer.files.cert, c.peer.files.key) = (Some("c".into()), Some("k".into()));
            }),
            "peer.tls is files, so peer.files.ca is required to authenticate members"
        );

        assert_eq!(
            validation_error(|c| c.client.advertise = "host".parse().unwrap()),
            "client.advertise: \"host\" is not a URL of the form https://host:port"
        );
    }
}

//! `ironclad secrets-encrypt`: enables encryption at rest and rotates its key on all API servers.
//!
//! The command keeps no state and takes no lock. It sends each step to every server before it
//! begins the next, and the steps are idempotent, so it can be killed, repeated and run twice at
//! once. See `docs/adr/0025-encryption-key-distribution.md`.

mod servers;

use std::collections::BTreeSet;

use anyhow::{Context as _, bail, ensure};
use collect_btree::CollectBTree as _;
use host::data_dir::DataDir;
pub use servers::ServerReport;
use servers::{ApiServer, ControlPlane};
use storage_format::encryption::offline::OfflineEncryption;
use storage_format::encryption::protocol::{Command, KeySource, ScanPage, ServerStatus};
use storage_format::encryption::{Key, write_key_file};

/// A progress line is printed after this many values.
const VALUES_PER_PROGRESS_LINE: u64 = 5000;

/// Maximum number of unreadable values that a scan keeps for its error message.
const MAX_REPORTED_VALUES: usize = 10;

/// The state of encryption at rest in the whole cluster.
#[derive(Debug)]
pub struct EncryptionStatus {
    /// The state of each API server.
    pub servers: Vec<ServerReport>,
    /// The stored values.
    pub values: ScanPage,
}

/// The conclusion from an [`EncryptionStatus`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Summary {
    /// No API server has any key.
    Disabled,
    /// All servers have the same keys, and all values use the current one.
    Enabled,
    /// The servers or the values are between two keys.
    Incomplete,
}

impl EncryptionStatus {
    /// Summarizes the state of the servers that responded.
    #[must_use]
    pub fn summary(&self) -> Summary {
        let statuses = Vec::from_iter(self.servers.iter().flat_map(|server| server.status.clone()));

        if statuses.iter().all(|status| status.write_keys.is_empty()) {
            Summary::Disabled
        } else if is_settled(&statuses) && self.values.stale == 0 {
            Summary::Enabled
        } else {
            Summary::Incomplete
        }
    }
}

/// Which command changes the keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// Secrets are encrypted with any key.
    Enable,
    /// Secrets are encrypted with a new key.
    Rotate,
}

/// Asks every API server for its keys, and counts the stored values by key.
///
/// # Errors
/// Fails if this is not a control-plane host, or its API server does not respond.
pub async fn status(data_dir: &DataDir) -> anyhow::Result<EncryptionStatus> {
    let control_plane = ControlPlane::open(data_dir)?;
    let servers = control_plane.reports().await?;
    let values = scan(&control_plane.local, |from| Command::Scan { from }, |_| {}).await?;

    Ok(EncryptionStatus { servers, values })
}

/// Encrypts all Secrets with a new key, or finishes an earlier attempt, and reports its progress.
///
/// With the administrator's own `EncryptionConfiguration`, it re-encrypts with the first provider.
///
/// # Errors
/// Fails if an API server is down. The cluster keeps working, and the command can be repeated.
pub async fn run(data_dir: &DataDir, goal: Goal) -> anyhow::Result<()> {
    let control_plane = ControlPlane::open(data_dir)?;
    let (servers, statuses) = control_plane.all_working().await?;
    let first = statuses.first().context("the cluster lists no API server")?;
    let rotation = Rotation {
        control_plane,
        servers,
        members: first.store_members.keys().copied().collect_set(),
    };

    ensure!(
        statuses.iter().all(|status| status.source == first.source),
        "only some API servers have apiserver.encryption.provider_config. Set it on all \
         control-plane hosts or on none"
    );

    match first.source {
        KeySource::None => {
            bail!("the API server has no key file. Set apiserver.encryption.key_file")
        }
        KeySource::Managed if goal == Goal::Enable && is_settled(&statuses) => {
            host::progress!(
                "Secrets are already encrypted. To replace the key, run 'ironclad secrets-encrypt rotate'."
            );
            return Ok(());
        }
        KeySource::Managed => rotation.rotate_managed_key(&statuses).await?,
        KeySource::ProviderConfig => rotation.apply_provider_config(&statuses).await?,
    }

    host::progress!(
        "Earlier backups still hold the old values, with their keys. Take a new backup, and delete them."
    );
    Ok(())
}

/// Returns whether all servers have the same configuration, without an unfinished rotation.
fn is_settled(statuses: &[ServerStatus]) -> bool {
    statuses.iter().all(|status| {
        status.digest == statuses[0].digest
            && status.write_keys == statuses[0].write_keys
            && status.managed_keys.len() <= 1
            && !status.accepts_plaintext
    })
}

/// Returns the name of the newest managed key on any server.
fn newest_key(statuses: &[ServerStatus]) -> Option<&String> {
    statuses.iter().flat_map(|status| &status.managed_keys).max()
}

/// Returns the key of an unfinished rotation, if it has reached every server.
fn resumable_key(statuses: &[ServerStatus]) -> Option<&String> {
    let is_everywhere =
        |name: &&String| statuses.iter().all(|status| status.managed_keys.contains(name));
    newest_key(statuses).filter(is_everywhere).filter(|_| !is_settled(statuses))
}

/// One run of `enable` or `rotate`, on the control plane as it was at the start.
struct Rotation {
    control_plane: ControlPlane,
    servers: Vec<ApiServer>,
    /// The IDs of the store's members.
    members: BTreeSet<u64>,
}

impl Rotation {
    async fn rotate_managed_key(&self, statuses: &[ServerStatus]) -> anyhow::Result<()> {
        let name = match resumable_key(statuses) {
            Some(name) => {
                host::progress!("[1/5] Resuming the unfinished rotation to {name}");
                name.clone()
            }
            None => {
                let key = Key::generate(newest_key(statuses).map(String::as_str))?;
                let name = key.name.clone();
                host::progress!("[1/5] Adding {name} to {} API server(s)", self.servers.len());
                self.send_to_all(&Command::AddKey { key }).await?;
                name
            }
        };

        self.check_same_servers().await?;
        host::progress!("[2/5] Switching writes to the new key");
        self.send_to_all(&Command::PromoteKey { name: name.clone() }).await?;

        self.check_same_servers().await?;
        host::progress!("[3/5] Re-encrypting Secrets");
        self.reencrypt().await?;

        host::progress!("[4/5] Erasing the old values from the store's files");
        self.erase_history().await?;

        // This is last, so that the old key marks the rotation as unfinished until now.
        self.check_same_servers().await?;
        host::progress!("[5/5] Removing the old keys");
        self.send_to_all(&Command::RetireKeys { before: name.clone() }).await?;

        host::progress!("All Secrets are encrypted, and no key before {name} remains.");
        Ok(())
    }

    async fn apply_provider_config(&self, statuses: &[ServerStatus]) -> anyhow::Result<()> {
        ensure!(
            is_settled(statuses),
            "the API servers have different EncryptionConfigurations or KMS keys. Compare them with \
             'ironclad secrets-encrypt status', and give all hosts the same file"
        );

        host::progress!(
            "[1/2] Re-encrypting with your EncryptionConfiguration, which is not changed"
        );
        self.reencrypt().await?;

        let remaining = scan(&self.control_plane.local, |from| Command::Scan { from }, |_| {});
        let stale = remaining.await?.stale;
        ensure!(
            stale == 0,
            "{stale} values were written with an old key meanwhile. Run the command again"
        );

        host::progress!("[2/2] Erasing the old values from the store's files");
        self.erase_history().await?;

        host::progress!(
            "All values use the first key of their resource. You can remove the others from the file."
        );
        Ok(())
    }

    async fn send_to_all(&self, command: &Command) -> anyhow::Result<()> {
        for server in &self.servers {
            server.send_with_retries::<()>(command).await?;
        }
        Ok(())
    }

    /// Fails if a host has joined or left. A new one may have copied the keys before the last step.
    async fn check_same_servers(&self) -> anyhow::Result<()> {
        let (servers, _) = self.control_plane.all_working().await?;
        let urls =
            |servers: &[ApiServer]| Vec::from_iter(servers.iter().map(|server| server.url.clone()));

        ensure!(
            urls(&servers) == urls(&self.servers),
            "a control-plane host has joined or left. Run the command again"
        );
        Ok(())
    }

    async fn reencrypt(&self) -> anyhow::Result<()> {
        let mut printed_lines = 0;
        let print_progress = |count: u64| {
            if count / VALUES_PER_PROGRESS_LINE > printed_lines {
                printed_lines = count / VALUES_PER_PROGRESS_LINE;
                host::progress!("      {count} so far");
            }
        };

        let command = |from| Command::Reencrypt { from };
        let values = scan(&self.control_plane.local, command, print_progress).await?;
        ensure!(
            values.unreadable.is_empty(),
            "{}. These values were not changed, and no key was removed",
            values.unreadable.join("; ")
        );

        host::progress!(
            "      rewrote {} of {}",
            values.stale,
            values.counts.values().sum::<u64>()
        );
        Ok(())
    }

    /// Compacts the store, and defragments one member after the other.
    async fn erase_history(&self) -> anyhow::Result<()> {
        let revision = self.control_plane.local.send_with_retries(&Command::Compact {}).await?;
        let command = Command::Defragment { revision };
        let mut remaining = self.members.clone();

        for server in &self.servers {
            // The server holds each request for a while, so this loop does not spin.
            let member = loop {
                if let Some(member) = server.send_with_retries::<Option<u64>>(&command).await? {
                    break member;
                }
            };

            remaining.remove(&member);
            host::progress!("      {}: done", server.url);
        }

        if self.control_plane.has_external_store {
            host::warning!(
                "the store is external. Run 'etcdctl defrag --cluster'. etcd keeps old \
                 values in its WAL until it recycles those files."
            );
            return Ok(());
        }

        ensure!(remaining.is_empty(), "a store member was not reached. Run the command again");
        Ok(())
    }
}

/// Sends the `command` for each page, and adds up the results. `on_page` gets the count so far.
async fn scan(
    server: &ApiServer,
    command: impl Fn(Option<String>) -> Command,
    mut on_page: impl FnMut(u64),
) -> anyhow::Result<ScanPage> {
    let mut total = ScanPage::default();
    loop {
        let page: ScanPage = server.send_with_retries(&command(total.next.take())).await?;
        for (key, count) in page.counts {
            *total.counts.entry(key).or_default() += count;
        }

        total.stale += page.stale;
        total.unreadable.extend(page.unreadable);
        total.unreadable.truncate(MAX_REPORTED_VALUES);
        total.next = page.next;

        if total.next.is_none() {
            return Ok(total);
        }
        on_page(total.counts.values().sum());
    }
}

/// Checks that a joining control-plane host has the same `EncryptionConfiguration` as the API server
/// at `url`, or that neither has one. Otherwise each would write values that the other cannot read.
pub(crate) async fn check_provider_config(
    data_dir: &DataDir,
    url: &str,
    provider_config: Option<&std::path::Path>,
) -> anyhow::Result<()> {
    const SETTING: &str = "apiserver.encryption.provider_config";

    let server = ApiServer::connect(data_dir, url)?;
    let status = server.send_with_retries::<ServerStatus>(&Command::Status {}).await;
    let status = status.context("cannot read the cluster's encryption settings")?;

    let own_config = Some(status).filter(|status| status.source == KeySource::ProviderConfig);
    match (own_config, provider_config) {
        (None, None) => {}
        (None, _) => bail!(
            "this host sets {SETTING}, but the API server at {url} does not, and could not read \
             what this host writes. Join without the setting, and then set it on all hosts"
        ),
        (Some(_), None) => bail!(
            "the cluster has its own EncryptionConfiguration, which is not copied. Copy the file \
             from a control-plane host, and repeat this command with '--set {SETTING}=FILE'"
        ),
        (Some(status), Some(path)) => ensure!(
            OfflineEncryption::load(path).await?.digest() == status.digest,
            "{} differs from the EncryptionConfiguration of the API server at {url}. Copy the \
             file from that host, and repeat this command",
            path.display()
        ),
    }

    Ok(())
}

/// Copies the managed keys from the API server at `url` to a joining control-plane host.
///
/// The host must already be a member of the store, so that any later rotation includes it.
pub(crate) async fn download_keys(data_dir: &DataDir, url: &str) -> anyhow::Result<()> {
    let server = ApiServer::connect(data_dir, url)?;
    let keys = server.send_with_retries::<Option<String>>(&Command::ExportKeys {}).await;
    let keys = keys.context("cannot download the encryption keys")?;

    keys.map_or(Ok(()), |keys| write_key_file(&data_dir.encryption_key_file(), &keys))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status of a server with these keys. `identity` stands for plaintext.
    fn server(keys: &str) -> ServerStatus {
        ServerStatus {
            source: KeySource::Managed,
            write_keys: Vec::new(),
            digest: keys.to_owned(),
            managed_keys: keys
                .split(' ')
                .filter(|key| *key != "identity")
                .map(Into::into)
                .collect(),
            accepts_plaintext: keys.contains("identity"),
            error: None,
            store_members: Default::default(),
            api_servers: Vec::new(),
        }
    }

    #[test]
    fn rotation_resumes_only_with_a_key_that_every_server_has() {
        for (servers, settled, resumed) in [
            (["identity", "identity"], false, None),
            (["identity k1", "identity"], false, None),
            (["identity k1", "identity k1"], false, Some("k1")),
            (["k1", "identity k1"], false, Some("k1")),
            (["k1", "k1"], true, None),
            (["k1 k2", "k1"], false, None),
            (["k2", "k1 k2"], false, Some("k2")),
            (["k1 k2 k3", "k1 k2"], false, None),
        ] {
            let statuses = servers.map(server);

            assert_eq!(is_settled(&statuses), settled, "{servers:?}");
            assert_eq!(resumable_key(&statuses).map(String::as_str), resumed, "{servers:?}");
        }
    }
}

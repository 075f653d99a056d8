//! Rejects the state of releases that are too old to upgrade from directly.

use std::time::Duration;

use anyhow::ensure;
use daemon::PermanentError;
use daemon::config::DAEMON_SECTIONS;
use daemon::net::http_client::HttpEndpoint;
use daemon::net::tls::ClientTls;
use semver::Version;

use crate::data_dir::DataDir;
use crate::data_dir::join_config::JoinConfig;
use crate::{apiserver_endpoints, layout};

/// The oldest release whose data directories, settings and backups this one reads.
pub const OLDEST_SUPPORTED: Version = Version::new(0, 2, 0);

/// The oldest release that can run in one cluster with this one.
const OLDEST_PEER: Version = Version::new(0, 3, 0);

/// How long an API server gets to report its release.
const VERSION_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns whether `release`, such as `0.1.0`, is a version before [`OLDEST_SUPPORTED`].
#[must_use]
pub fn is_too_old(release: &str) -> bool {
    Version::parse(release).is_ok_and(|version| version < OLDEST_SUPPORTED)
}

/// Checks the release that last ran in `data_dir`. Call this before changing anything.
///
/// A directory without a record passes: a restore, a migration and a disk image have none.
///
/// # Errors
/// Returns a [`PermanentError`] that says how to upgrade.
pub fn check_release(data_dir: &DataDir) -> anyhow::Result<()> {
    let release = last_release(data_dir);
    ensure!(
        !is_too_old(&release),
        PermanentError(format!(
            "cannot use {}: it was last run by Ironclad {release}, which is too old. Upgrade every \
             host to {OLDEST_SUPPORTED} first, and then to this release. Nothing was changed.",
            data_dir.dir().display()
        ))
    );
    Ok(())
}

fn last_release(data_dir: &DataDir) -> String {
    let build = std::fs::read_to_string(data_dir.release_file()).unwrap_or_default();
    build.split_whitespace().next().unwrap_or_default().to_owned()
}

fn is_too_old_for_peer(release: &str) -> bool {
    Version::parse(release).is_ok_and(|version| version < OLDEST_PEER)
}

fn still_running(what: &str, release: &str) -> String {
    format!(
        "{what} runs Ironclad {release}, which cannot run beside this release. Upgrade the cluster \
         to {OLDEST_PEER} first, or run 'ironclad down' on every host before you upgrade any."
    )
}

/// Checks that this release can take over from the daemons that may be running in `data_dir`.
///
/// # Errors
/// If they, or an API server of the cluster, are too old for an upgrade without downtime.
pub fn check_takeover(data_dir: &DataDir) -> anyhow::Result<()> {
    let release = last_release(data_dir);
    if is_too_old_for_peer(&release) {
        let is_stopped =
            data_dir.running_pid().is_none() && layout::active_services(data_dir).is_empty();
        ensure!(is_stopped, still_running("this host", &release));
    }
    check_peers(data_dir)
}

/// Checks the cluster's API servers, if `data_dir` was last used by a release that must be stopped.
///
/// # Errors
/// If one of them still runs such a release.
pub fn check_peers(data_dir: &DataDir) -> anyhow::Result<()> {
    if !is_too_old_for_peer(&last_release(data_dir)) {
        return Ok(());
    }

    let mut urls = apiserver_endpoints::saved_urls(data_dir);
    urls.extend(JoinConfig::read(data_dir)?.into_iter().flat_map(|joined| joined.servers));
    urls.sort();
    urls.dedup();

    daemon::net::tls::install_provider();
    daemon::block_on(async {
        for url in &urls {
            check_server(url).await?;
        }
        Ok(())
    })
}

/// Checks the release of the API server at `url`. One that does not report it passes.
///
/// # Errors
/// If it cannot run in one cluster with this release.
pub async fn check_server(url: &str) -> anyhow::Result<()> {
    let release = server_release(url).await.unwrap_or_default();
    ensure!(!is_too_old_for_peer(&release), still_running(url, &release));
    Ok(())
}

/// Sends no credentials, and the response can only stop a start, so the server is not verified.
async fn server_release(url: &str) -> Option<String> {
    let url = format!("{url}/version");
    let tls = ClientTls::default();
    let endpoint =
        HttpEndpoint { url: &url, dialer: None, tls: Some(&tls), insecure_skip_verify: true };
    let response = endpoint.request(http::Method::GET, &[], Vec::new(), VERSION_TIMEOUT).await;

    let version: serde_json::Value = serde_json::from_slice(&response.ok()?.1).ok()?;
    Some(version["gitVersion"].as_str()?.split_once("+ironclad-")?.1.to_owned())
}

/// Rejects per-daemon settings files such as `apiserver.toml`, which would otherwise be ignored.
/// They remain if an upgrade to 0.2.0 has recorded its release, but did not finish.
pub(crate) fn check_no_daemon_files(data_dir: &DataDir) -> anyhow::Result<()> {
    for dir in data_dir.config_dir().into_iter().chain([data_dir.dir().to_owned()]) {
        for section in DAEMON_SECTIONS {
            let file = dir.join(format!("{section}.toml"));
            ensure!(
                !file.exists(),
                "cannot use {}: per-daemon files are no longer read. Upgrade this host to 0.2.0 \
                 first, which converts them. If you have added the file since, move its settings \
                 to [{section}] in ironclad.toml, and delete it.",
                file.display()
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_versions_before_the_oldest_supported_are_too_old() {
        assert!(is_too_old("0.1.0"));
        for release in ["0.2.0", "0.10.0", "1.0.0-rc.1", "", env!("CARGO_PKG_VERSION")] {
            assert!(!is_too_old(release), "{release}");
        }
    }
}

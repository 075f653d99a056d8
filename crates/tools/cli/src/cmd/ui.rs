//! `ironclad ui`: serves the web console on this host.

use std::io::Write as _;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use backup::history::{self, History};
use console::{Connection, Console, Host, HostBackup, HostBackups, HostCertificate, HostError};
use daemon::{Tasks, outln};
use futures::{Stream, StreamExt as _};
use host::data_dir::DataDir;
use host::settings::Settings;
use tokio_util::sync::CancellationToken;

use crate::context::ClusterFlags;

/// Arguments of `ui`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  ironclad ui
  ironclad ui -n shop
  ironclad ui --port 8001 --no-open    Reach it with: ssh -L 8001:127.0.0.1:8001 HOST")]
#[command(mut_arg("namespace", |arg| arg.help("Namespace to show first [default: all]")))]
pub(crate) struct Args {
    #[command(flatten)]
    target: ClusterFlags,
    /// Port to listen on, at 127.0.0.1 [default: a free port]
    #[arg(long)]
    port: Option<u16>,
    /// Print the link without opening a browser
    #[arg(long)]
    no_open: bool,
}

/// Runs the console until it is interrupted.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    let cluster = args.target.selection().resolve()?;

    daemon::runtime()?.block_on(async {
        let (channel, resources) = cluster.open().await?;
        let server = cluster.connection.server;
        let namespace = args.target.namespace.clone().or(cluster.connection.namespace);
        let namespace = namespace.unwrap_or_else(|| "default".to_owned());
        let host = cluster.local.map(|data_dir| Arc::new(LocalHost(data_dir)) as Arc<dyn Host>);
        let connection = Connection { channel, server: server.clone(), namespace, resources, host };

        let tasks = Tasks::new(CancellationToken::new());
        let console = Console::bind(args.port.unwrap_or(0), connection, tasks).await?;
        let links = console.sign_in_links(args.target.namespace.as_deref().unwrap_or_default());
        outln!("Serving the console for {server}. Press Ctrl-C to stop.");

        tokio::select! {
            biased;
            () = daemon::wait_for_shutdown_signal() => {}
            () = announce_links(args, links) => {}
            () = console.serve() => {}
        }
        Ok(())
    })
}

/// Reads what `ironclad backup list` and `ironclad certificate list` show.
struct LocalHost(DataDir);

impl Host for LocalHost {
    fn backups(&self) -> Result<HostBackups, HostError> {
        let config = Settings::load(&self.0)?.backup;
        let now = daemon::Clock::system().now();
        let status = History::read(&self.0).status(&config, history::host_age(&self.0, now), now);
        let mut is_healthy = status.is_healthy();
        let mut summary = status.detail;

        // The local backups are shown even if the bucket fails.
        let mut stored = backup::list_local(&config)?;
        match (!config.s3.url.is_empty()).then(|| backup::s3::list(&config.s3)) {
            None => summary += "; backups stay on this host, because [backup.s3] is not set",
            Some(Ok(uploaded)) => stored.extend(uploaded),
            Some(Err(error)) => {
                summary = format!("{summary}; {}", crate::describe_error(&error));
                is_healthy = false;
            }
        }

        stored.sort_by_key(|backup| backup.name.created_at);
        let files = stored.into_iter().rev().map(|backup| HostBackup {
            created_at: backup.name.created_at,
            trigger: backup.name.trigger.as_str(),
            bytes: backup.bytes,
            is_encrypted: backup.name.is_encrypted,
            location: backup.location,
        });
        Ok(HostBackups { summary, is_healthy, files: files.collect() })
    }

    fn certificates(&self) -> Result<Vec<HostCertificate>, HostError> {
        let certificates = pki::certificates::list(&self.0)?.into_iter().map(|info| {
            HostCertificate { file: info.file, subject: info.subject, expires: info.expires }
        });
        Ok(certificates.collect())
    }
}

/// Prints each sign-in link, and opens the first in a browser.
async fn announce_links(args: &Args, links: impl Stream<Item = String>) {
    let mut links = std::pin::pin!(links);
    let Some(first) = links.next().await else { return };
    outln!("Open this link. It works once, and gives access with your credentials:\n\n  {first}\n");

    let mut next = tokio::select! {
        Err(error) = open_browser(&first), if !args.no_open && has_desktop() => {
            let cause = crate::describe_error(&error);
            eprintln!("Cannot open a browser: {cause}. Use the link above.");
            links.next().await
        }
        link = links.next() => link,
    };

    while let Some(link) = next {
        outln!("A browser signed in. To sign in another, open:\n\n  {link}\n");
        next = links.next().await;
    }
}

/// Returns whether a browser can be opened. Under sudo, it would run as root.
fn has_desktop() -> bool {
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    !is_set("SUDO_USER") && ["DISPLAY", "WAYLAND_DISPLAY", "BROWSER"].into_iter().any(is_set)
}

/// Opens a private file that redirects to `link`, because other users can read command lines.
///
/// Returns only on failure. Dropping the future deletes the file.
async fn open_browser(link: &str) -> anyhow::Result<()> {
    let mut file = tempfile::Builder::new().prefix("ironclad-ui-").suffix(".html").tempfile()?;
    write!(file, r#"<!doctype html><meta http-equiv="refresh" content="0;url={link}">"#)?;

    // In its own process group, the browser survives Ctrl-C.
    let status = tokio::process::Command::new("xdg-open")
        .arg(file.path())
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .await
        .context("cannot run xdg-open")?;
    ensure!(status.success(), "xdg-open failed ({status})");

    std::future::pending().await
}

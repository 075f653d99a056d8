//! `ironclad ui`: serves the web console on this host.

use std::io::Write as _;
use std::process::Stdio;

use anyhow::{Context as _, ensure};
use console::{Connection, Console};
use daemon::{Tasks, outln};
use futures::{Stream, StreamExt as _};
use tokio_util::sync::CancellationToken;

use crate::context::ClusterFlags;
use crate::host_support::HostSupport;

/// Arguments of `ui`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  ironclad ui
  ironclad ui -n shop
  ironclad ui --port 8001 --no-open    Reach it with: ssh -L 8001:127.0.0.1:8001 HOST")]
#[command(mut_arg("namespace", |arg| arg.help("Namespace to show first [default: all]")))]
pub struct Args {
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
pub(crate) fn main(args: &Args, support: &dyn HostSupport) -> anyhow::Result<()> {
    let cluster = args.target.selection().resolve()?;

    daemon::runtime()?.block_on(async {
        let (_, resources) = cluster.open().await?;
        let channel = cluster.lasting_channel()?;
        let server = cluster.connection.server;
        let namespace = args.target.namespace.clone().or(cluster.connection.namespace);
        let namespace = namespace.unwrap_or_else(|| "default".to_owned());
        let host = cluster.local.and_then(|data_dir| support.console_host(data_dir));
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
    let has_display = ["DISPLAY", "WAYLAND_DISPLAY", "BROWSER"].into_iter().any(is_set);
    !is_set("SUDO_USER") && (has_display || cfg!(target_os = "macos"))
}

/// Opens a private file that redirects to `link`, because other users can read command lines.
///
/// Returns only on failure. Dropping the future deletes the file.
async fn open_browser(link: &str) -> anyhow::Result<()> {
    let mut file = tempfile::Builder::new().prefix("ironclad-ui-").suffix(".html").tempfile()?;
    write!(file, r#"<!doctype html><meta http-equiv="refresh" content="0;url={link}">"#)?;

    // In its own process group, the browser survives Ctrl-C.
    let opener = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let status = tokio::process::Command::new(opener)
        .arg(file.path())
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .await
        .with_context(|| format!("cannot run {opener}"))?;
    ensure!(status.success(), "{opener} failed ({status})");

    std::future::pending().await
}

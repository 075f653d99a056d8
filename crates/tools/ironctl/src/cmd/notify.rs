//! `ironclad notify`: sets where the cluster sends its Problems, and tests that.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use client::client::DeleteOptions;
use client::{Client, Patch};
use daemon::{Clock, outln};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kinds::NotificationReport;
use kinds::condition::printable;
use kinds::notification_report::{
    CA_KEY, CLUSTER_NAME_KEY, FORMAT_KEY, FORMATS, HEARTBEAT_KEY, NAME, SECRET_NAME,
    SECRET_NAMESPACE, URL_KEY,
};
use serde_json::json;

use super::restore::{age, poll};
use crate::context::{ClusterFlags, Session};

/// How long `test` waits for a host to send the message. That allows for a failover.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

const NOT_SET_UP: &str = "Set them up with 'ironclad notify set URL'.";

/// The subcommands of `notify`.
#[derive(Debug, clap::Subcommand)]
pub enum NotifyCommand {
    /// Send problems to a webhook as they open and close
    #[command(after_help = "Examples:
  ironclad notify set --format ntfy https://ntfy.example/my-topic
  ironclad notify set --format alertmanager http://alertmanager.example:9093
  ironclad notify set --heartbeat https://monitor.example/ping/1234

Settings that are left out stay as they are. An empty value removes one.")]
    Set(SetArgs),
    /// Have the cluster send a test message and a heartbeat
    Test(ClusterFlags),
    /// Show where notifications go, and whether they arrive
    Show(ClusterFlags),
    /// Stop sending notifications and heartbeats
    Off(ClusterFlags),
}

/// Arguments of `notify set`.
#[derive(Debug, clap::Args)]
pub struct SetArgs {
    /// The webhook. A user and password in it are sent as basic authentication
    #[arg(value_parser = parse_url)]
    url: Option<String>,
    /// The format of the messages [default: json]
    #[arg(long, value_parser = FORMATS)]
    format: Option<String>,
    /// A URL to request twice a minute while the checks run, so that a dead cluster is noticed
    #[arg(long, value_name = "URL", value_parser = parse_url)]
    heartbeat: Option<String>,
    /// What the messages call this cluster [default: Ironclad]
    #[arg(long)]
    name: Option<String>,
    /// A PEM file with the CAs of both URLs [default: those of the hosts]
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    #[command(flatten)]
    target: ClusterFlags,
}

fn parse_url(text: &str) -> anyhow::Result<String> {
    ensure!(text.is_empty() || server_of(text).is_some(), "it must be an http or https URL");
    Ok(text.to_owned())
}

/// Returns a URL's scheme and host. The rest is often a credential.
fn server_of(url: &str) -> Option<String> {
    let url: http::Uri = url.parse().ok()?;
    let scheme = url.scheme_str().filter(|scheme| ["http", "https"].contains(scheme))?;
    Some(format!("{scheme}://{}", url.host()?))
}

/// Runs `notify`.
pub(crate) fn main(command: &NotifyCommand) -> anyhow::Result<()> {
    let connect = async |target| Session::open(target).await.map(|session| session.client);

    daemon::block_on(async {
        match command {
            NotifyCommand::Set(args) => set(&connect(&args.target).await?, args).await,
            NotifyCommand::Test(target) => test(&connect(target).await?).await,
            NotifyCommand::Show(target) => show(&connect(target).await?).await,
            NotifyCommand::Off(target) => turn_off(&connect(target).await?).await,
        }
    })
}

async fn read_settings(client: &Client) -> anyhow::Result<BTreeMap<String, ByteString>> {
    match client.get::<Secret>(SECRET_NAMESPACE, SECRET_NAME).await {
        Err(error) if error.is_not_found() => Ok(BTreeMap::new()),
        found => Ok(found?.data.unwrap_or_default()),
    }
}

async fn set(client: &Client, args: &SetArgs) -> anyhow::Result<()> {
    let read = |file: &PathBuf| {
        std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))
    };
    let ca = args.ca_file.as_ref().map(read).transpose()?;

    let mut secret = match client.get::<Secret>(SECRET_NAMESPACE, SECRET_NAME).await {
        Err(error) if error.is_not_found() => Secret::default(),
        found => found?,
    };
    let data = secret.data.get_or_insert_default();
    for (key, value) in [
        (URL_KEY, &args.url),
        (FORMAT_KEY, &args.format),
        (HEARTBEAT_KEY, &args.heartbeat),
        (CLUSTER_NAME_KEY, &args.name),
        (CA_KEY, &ca),
    ] {
        data.extend(value.clone().map(|value| (key.to_owned(), ByteString(value.into_bytes()))));
    }
    data.retain(|_, value| !value.0.is_empty());
    ensure!(
        data.contains_key(URL_KEY) || data.contains_key(HEARTBEAT_KEY),
        "give the URL of a webhook, or --heartbeat. To stop notifications, run 'ironclad notify off'"
    );

    if secret.metadata.name.is_some() {
        client.update(&secret).await?;
    } else {
        secret.metadata.namespace = Some(SECRET_NAMESPACE.to_owned());
        secret.metadata.name = Some(SECRET_NAME.to_owned());
        client.create(&secret).await?;
    }
    outln!("Saved. Check that messages arrive with 'ironclad notify test'.");
    Ok(())
}

async fn test(client: &Client) -> anyhow::Result<()> {
    let settings = read_settings(client).await?;
    ensure!(!settings.is_empty(), "notifications are off. {NOT_SET_UP}");

    let request = Clock::system().now().to_string();
    let body = json!({
        "apiVersion": format!("{}/{}", kinds::GROUP, kinds::VERSION), "kind": "NotificationReport",
        "metadata": {"name": NAME}, "spec": {"testRequest": request},
    });
    client.patch::<NotificationReport>("", NAME, Patch::Apply { body, force: true }).await?;

    // A later request replaces this one, and tests the same.
    let tested = async {
        loop {
            let report: NotificationReport = poll(async || client.get("", NAME).await).await?;
            if report.status.tested == report.spec.test_request {
                return anyhow::Ok(report.status.test_error);
            }
        }
    };
    let result = tokio::time::timeout(TEST_TIMEOUT, tested).await.ok();
    if let Some(error) =
        result.context("no host agent has sent the message. See 'ironclad status'")??
    {
        bail!("{}. Correct that with 'ironclad notify set'.", printable(&error));
    }

    if settings.contains_key(URL_KEY) {
        outln!("The webhook has accepted a test message.");
    }
    if settings.contains_key(HEARTBEAT_KEY) {
        outln!("The heartbeat URL has accepted a request.");
    }
    Ok(())
}

async fn show(client: &Client) -> anyhow::Result<()> {
    let settings = match read_settings(client).await {
        Err(error) if error.downcast_ref().is_some_and(client::Error::is_forbidden) => {
            outln!("Your permissions do not cover the settings, which are in a Secret.");
            return show_delivery(client).await;
        }
        settings => settings?,
    };
    if settings.is_empty() {
        outln!("Notifications are off. {NOT_SET_UP}");
        return Ok(());
    }

    let text =
        |key: &str| settings.get(key).map(|value| printable(&String::from_utf8_lossy(&value.0)));
    let server = |key| {
        text(key).map_or("none".to_owned(), |url| server_of(&url).unwrap_or("invalid".to_owned()))
    };
    outln!("Webhook:       {}", server(URL_KEY));
    outln!("Format:        {}", text(FORMAT_KEY).as_deref().unwrap_or(FORMATS[0]));
    outln!("Heartbeat:     {}", server(HEARTBEAT_KEY));
    show_delivery(client).await
}

async fn show_delivery(client: &Client) -> anyhow::Result<()> {
    let status = match client.get::<NotificationReport>("", NAME).await {
        Err(error) if error.is_not_found() => return Ok(()),
        Err(error) if error.is_forbidden() => {
            outln!("Your permissions do not cover the deliveries.");
            return Ok(());
        }
        found => found?.status,
    };
    outln!(
        "Last message:  {}",
        status.delivery_time.map_or("none".to_owned(), |time| format!("{} ago", age(time.0)))
    );
    match status.error {
        Some(error) => bail!("{}.", printable(&error)),
        None => Ok(()),
    }
}

async fn turn_off(client: &Client) -> anyhow::Result<()> {
    match client.delete::<Secret>(SECRET_NAMESPACE, SECRET_NAME, DeleteOptions::default()).await {
        Err(error) if !error.is_not_found() => return Err(error.into()),
        _ => outln!("Notifications are off."),
    }
    Ok(())
}

//! The console on a control-plane host: a bucket, an ACME certificate, and the loss of its API server.

use std::fs;
use std::path::Path;

use integration_tests::netns::{NetnsHost, command_with_pdeathsig};
use integration_tests::{Cluster, binary_path, host};
use serde_json::json;

use super::ConsoleProcess;
use super::session::Session;
use crate::cluster::backup::{S3Server, s3_settings};
use crate::cluster::multi_node::JoinedHost;

const S3_ADDRESS: &str = "127.0.0.1:9000";
const ACME_ADDRESS: &str = "127.0.0.1:14000";

pub(super) async fn run() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let dir = scratch.path();
    fs::create_dir(dir.join("bucket"))?;
    let _bucket = S3Server::start(dir, S3_ADDRESS)?;
    let _ca = start_pebble(dir)?;

    host::output("ip", &["link", "add", "switch", "up", "type", "bridge"])?;
    host::output("ip", &["addr", "add", "10.77.0.1/24", "dev", "switch"])?;
    let cluster = Cluster::with_node()?;
    fs::write(cluster.dir().join("ironclad.toml"), settings(dir))?;
    let session = Session::start(cluster).await?;

    // Only with the data directory does the console know the host's files and the other servers.
    let mut command = command_with_pdeathsig(&binary_path("ironclad")?.to_string_lossy());
    command.args(["ui", "--no-open", "--data-dir"]).arg(session.cluster.dir());
    let mut console = ConsoleProcess::spawn(&mut command)?;
    session.browser.open(&console.next_link()?).await?;
    let _others = [join(&session, 2)?, join(&session, 3)?];

    backup_is_listed_with_its_bucket(&session).await?;
    missing_certificate_is_replaced_by_an_issued_one(&session).await?;
    open_page_follows_another_api_server(&session).await?;
    session.browser.check_faults().await
}

fn join(session: &Session, number: u8) -> anyhow::Result<JoinedHost> {
    let port = format!("port{number}");
    let namespace = NetnsHost::new(&port, &format!("10.77.0.{number}/24"))?;
    host::output("ip", &["link", "set", &port, "master", "switch"])?;
    JoinedHost::new(&format!("n{number}"), namespace, &session.cli("token create --control-plane")?)
}

fn settings(dir: &Path) -> String {
    let recipient = ::host::settings::RecoveryKey::generate().recipient;
    format!(
        "[backup]\nrecipients = ['{recipient}']\n{}\n[ingress.acme]\nemail = 'admin@shop.test'\n\
         directory = 'https://{ACME_ADDRESS}/dir'\nca_file = '{}/tls.crt'\nself_check = false\n",
        s3_settings(S3_ADDRESS),
        dir.display()
    )
}

/// Starts an ACME CA that validates nothing. It exits with the test.
fn start_pebble(dir: &Path) -> anyhow::Result<std::process::Child> {
    let script = "cd $0 && openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=pebble \
                  -addext subjectAltName=IP:127.0.0.1 -keyout tls.key -out tls.crt";
    host::output("sh", &["-c", script, &dir.to_string_lossy()])?;

    let config =
        json!({"listenAddress": ACME_ADDRESS, "certificate": "tls.crt", "privateKey": "tls.key"});
    fs::write(dir.join("pebble.json"), json!({"pebble": config}).to_string())?;

    let mut command = command_with_pdeathsig("pebble");
    command.args(["-config", "pebble.json"]).current_dir(dir);
    command.envs([("PEBBLE_VA_ALWAYS_VALID", "1"), ("PEBBLE_VA_NOSLEEP", "1")]);
    Ok(command.env("PEBBLE_WFE_NONCEREJECT", "0").spawn()?)
}

async fn backup_is_listed_with_its_bucket(session: &Session) -> anyhow::Result<()> {
    session.cli("backup create")?;
    session.browser.open("/backups").await?;
    session.browser.sees("#cluster-backups tr", "s3://bucket/lab").await?;
    session.browser.check_layout("backups").await
}

async fn missing_certificate_is_replaced_by_an_issued_one(session: &Session) -> anyhow::Result<()> {
    session.apply(
        "{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: shop},
          spec: {tls: [{hosts: [shop.localhost], secretName: shop-tls}], rules: [{host: shop.localhost,
            http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: shop, port: {number: 80}}}}]}}]}}",
    )?;

    let browser = &session.browser;
    browser.open("/certificates").await?;
    browser.sees("tr:has(.badge.failing)", "shop.localhost").await?;

    session.cli("annotate ingress shop kubernetes.io/tls-acme=true")?;
    browser.sees("tr:has(.badge.healthy)", "Pebble").await?;
    browser.counts(".badge.failing", "", 0).await?;
    browser.check_layout("certificates").await
}

async fn open_page_follows_another_api_server(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    browser.open("/resources/namespaces").await?;
    browser.sees("td", "kube-system").await?;
    session.cluster.kill()?;

    testkit::wait::eventually("another host accepts a write", async || {
        session.apply("{apiVersion: v1, kind: Namespace, metadata: {name: later}}")
    })
    .await?;
    browser.sees("td", "later").await?;
    browser.counts("#outage", "Reconnecting", 0).await
}

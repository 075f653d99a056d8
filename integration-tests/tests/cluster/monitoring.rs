//! The monitoring ports of a control plane, and the alert rules in `deploy/monitoring`.
//! `multi_node::prometheus` tests both with a Prometheus server.

use std::net::TcpListener;

use anyhow::{Context as _, ensure};
use client::Subresource;
use integration_tests::host::Trial;
use integration_tests::processes::repo_path;
use integration_tests::{Cluster, host};
use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use serde_json::json;
use testkit::wait::eventually;

pub(crate) fn trials() -> Vec<Trial> {
    let no_promtool = missing_prometheus();
    let no_netns = host::missing_among(&["root", "iproute2 and nftables"]);

    vec![
        host::trial("alerts_have_runbooks_and_unit_tests", alerts_have_runbooks_and_unit_tests),
        host::trial("alerts_pass_promtool_tests", alerts_pass_promtool_tests)
            .requires("Prometheus", no_promtool.is_none()),
        host::trial_unless_missing(&no_netns, "root_metrics_ports_delegate_authorization", || {
            host::block_on(metrics_ports_delegate_authorization())
        }),
    ]
}

/// Returns Prometheus as a missing prerequisite if it is not installed.
pub(crate) fn missing_prometheus() -> Option<&'static str> {
    (!host::command_succeeds("promtool", &["--version"])).then_some("Prometheus")
}

const RULE_TESTS: &str = "integration-tests/tests/cluster/monitoring/alerts_test.yml";

fn alerts_have_runbooks_and_unit_tests() -> anyhow::Result<()> {
    let read = |path: &str| std::fs::read_to_string(repo_path(path));
    let rules = read("deploy/monitoring/alerts.yml")?;
    let runbooks = read("docs/operations/monitoring.md")?;
    let tests = read(RULE_TESTS)?;

    for rule in rules.split("- alert: ").skip(1) {
        let name = rule.lines().next().context("an alert has no name")?;
        ensure!(runbooks.contains(&format!("\n### {name}\n")), "{name} has no runbook");
        ensure!(rule.contains(&format!("#{}\n", name.to_lowercase())), "{name} links elsewhere");
        ensure!(tests.contains(&format!("alertname={name:?}")), "{name} fires in no test");
    }

    Ok(())
}

fn alerts_pass_promtool_tests() -> anyhow::Result<()> {
    host::output("promtool", &["test", "rules", &repo_path(RULE_TESTS).display().to_string()])
        .map(drop)
}

/// Returns the status code and the body. The code is 0 if the connection fails.
fn get(url: &str, credentials: &[&str]) -> anyhow::Result<(u16, String)> {
    let arguments =
        [&["-sk", "--max-time", "5", "-w", "\n%{http_code}", url], credentials].concat();
    let output = std::process::Command::new("curl").args(arguments).output()?;

    let text = String::from_utf8(output.stdout)?;
    let (body, code) = text.rsplit_once('\n').context("no status code")?;
    Ok((code.parse()?, body.to_owned()))
}

/// A cluster on loopback opens only the ports that are configured. One of them is taken at first.
async fn metrics_ports_delegate_authorization() -> anyhow::Result<()> {
    let holder = TcpListener::bind("127.0.0.1:10259")?;
    let cluster = Cluster::new()?.with_args(&["--set", "scheduler.metrics_listen=127.0.0.1:10259"]);
    cluster.up()?;

    eventually("the taken port is logged", async || {
        let log = cluster.log()?;
        ensure!(
            log.lines()
                .any(|l| l.contains("cannot listen") && l.contains("scheduler.metrics_listen"))
        );
        Ok(())
    })
    .await?;
    for port in [2381, 10257] {
        TcpListener::bind(("127.0.0.1", port)).with_context(|| format!("port {port} is open"))?;
    }

    drop(holder);
    eventually("the scheduler gets its port", async || {
        ensure!(get("https://127.0.0.1:10259/healthz", &[])? == (200, "ok".to_owned()));
        Ok(())
    })
    .await?;

    let rbac = repo_path("deploy/monitoring/rbac.yaml").display().to_string();
    cluster.run_cli(&["apply", "-f", &rbac])?;
    let client = cluster.client()?;
    let allowed_token = eventually("the token is issued", async || {
        let secret = client.get::<Secret>("kube-system", "prometheus-token").await?;
        let token = secret.data.and_then(|mut data| data.remove("token")).context("no token")?;
        Ok(String::from_utf8(token.0)?)
    })
    .await?;
    let other_token = eventually("the default account exists", async || {
        let account = client::Key::new("default", "default");
        let request: TokenRequest = client
            .post::<ServiceAccount, _, _>(&account, Subresource::Token, &json!({"spec": {}}))
            .await?;
        request.status.and_then(|status| status.token).context("no token")
    })
    .await?;

    let certificate = |name: &str| {
        let path = cluster.dir().join("pki").join(name).display().to_string();
        vec!["--cert".to_owned(), format!("{path}.crt"), "--key".to_owned(), format!("{path}.key")]
    };
    let bearer = |token: &str| vec!["--oauth2-bearer".to_owned(), token.to_owned()];

    for (caller, credentials, expected) in [
        ("anonymous", Vec::new(), 403),
        ("invalid token", bearer("invalid"), 401),
        ("token without the role", bearer(&other_token), 403),
        ("certificate without the role", certificate("proxy"), 403),
        ("token with the role", bearer(&allowed_token), 200),
        ("administrator", certificate("admin"), 200),
    ] {
        let credentials = Vec::from_iter(credentials.iter().map(String::as_str));
        let (code, body) = get("https://127.0.0.1:10259/metrics", &credentials)?;

        ensure!(code == expected, "{caller}: {code} {body}");
        ensure!(body.contains("scheduler_pending_pods") == (code == 200), "{caller}: {body}");
    }

    Ok(())
}

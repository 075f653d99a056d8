//! The addresses at which a project is reached from outside the cluster.

use std::time::Duration;

use anyhow::ensure;
use client::Key;
use daemon::outln;
use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::api::networking::v1::Ingress;
use tokio::time::Instant;
use wire::apiserver::{Finding, Health};

use super::deployed::{Deployed, LiveObject, id};
use crate::findings;
use crate::printers::Table;

/// How long `up` waits for certificates and published ports.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// How long the controllers may take to notice what `up` has changed.
const SETTLE_TIME: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The causes that waiting does not help with: something else has the port or the host name.
const FINAL_REASONS: [&str; 4] =
    ["HostPortConflict", "LoadBalancerPending", "PathConflict", "PortTaken"];

/// Returns the URLs of an Ingress, or the public addresses of a Service.
fn addresses(object: &LiveObject) -> Vec<String> {
    if let Ok(ingress) = client::json::from_value::<Ingress>(object.json.clone()) {
        let rules = ingress.spec.into_iter().flat_map(|spec| spec.rules).flatten();
        return rules.filter_map(|rule| Some(format!("https://{}", rule.host?))).collect();
    }

    let Ok(Service { spec: Some(spec), status, .. }) =
        client::json::from_value(object.json.clone())
    else {
        return Vec::new();
    };
    let first =
        status.and_then(|load_balancer| load_balancer.load_balancer?.ingress?.into_iter().next());
    let host = match first.and_then(|entry| entry.ip.or(entry.hostname)) {
        Some(ip) if ip.contains(':') => format!("[{ip}]"),
        None if spec.type_.as_deref() == Some("LoadBalancer") => "<pending>".to_owned(),
        host => host.unwrap_or("<any node>".to_owned()),
    };

    let address = |port: &k8s_openapi::api::core::v1::ServicePort| {
        let number =
            if spec.type_.as_deref() == Some("LoadBalancer") { port.port } else { port.node_port? };
        let protocol = if port.protocol.as_deref() == Some("UDP") { "/udp" } else { "" };
        Some(format!("{host}:{number}{protocol}"))
    };
    spec.ports.iter().flatten().filter_map(address).collect()
}

/// Prints a line for each address.
pub(super) fn print(objects: &[LiveObject]) {
    let rows = objects.iter().flat_map(|object| {
        let service = format!("  {}", object.service().unwrap_or_default());
        addresses(object).into_iter().map(move |address| vec![service.clone(), address])
    });
    daemon::print_stdout(&Table::default().format_rows(&Vec::from_iter(rows)));
}

/// Returns whether an Ingress has its certificate, or a published Service its address.
async fn is_reachable(deployed: &Deployed, object: &LiveObject) -> anyhow::Result<bool> {
    if let Some(name) = object.json["spec"]["tls"][0]["secretName"].as_str() {
        return Ok(deployed
            .session
            .client
            .get::<Secret>(&deployed.session.namespace, name)
            .await
            .is_ok());
    }

    let current = deployed.get(&object.json).await?;
    Ok(current.is_some_and(|ingress| ingress.json["status"]["loadBalancer"]["ingress"].is_array()))
}

/// Waits for certificates and published ports. Fails with the cause if one does not work.
pub(super) async fn wait(deployed: &Deployed, timeout: Duration) -> anyhow::Result<()> {
    let started_at = Instant::now();
    let mut failures = String::new();

    for object in deployed.list().await? {
        if object.json["kind"] != "Ingress" && object.json["spec"]["type"] != "LoadBalancer" {
            continue;
        }
        let key = Key::new(&deployed.session.namespace, object.name());
        let key = findings::key_of(&object.resource, &key);

        for attempt in 0.. {
            let diagnosis = findings::diagnose(&deployed.session, key.clone()).await;
            let mut diagnosis = diagnosis.map_err(findings::call_error)?;
            let has_failed = matches!(diagnosis.health(), Health::Degraded | Health::Failing);
            if !has_failed && is_reachable(deployed, &object).await? {
                break;
            }

            let is_final = |finding: &Finding| {
                FINAL_REASONS.contains(&finding.reason.as_str())
                    && finding.severity() >= Health::Degraded
            };
            let has_settled = started_at.elapsed() > SETTLE_TIME;
            if has_settled && diagnosis.findings.iter().any(is_final) {
                diagnosis.findings.retain(is_final);
            } else if has_settled
                && diagnosis.findings.iter().any(|finding| finding.cause.contains("--acme-email"))
            {
                eprintln!(
                    "warning: browsers will not trust {}. For a certificate, run 'ironclad \
                     install --acme-email ADDRESS' on the server",
                    addresses(&object).join(", ")
                );
                break;
            } else if started_at.elapsed() < timeout.min(MAX_WAIT) {
                if attempt == 2 {
                    outln!("Waiting for {}", id(&object.json));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }

            failures += &findings::format_diagnosis(&diagnosis);
            break;
        }
    }

    eprint!("{failures}");
    ensure!(
        failures.is_empty(),
        "the services run, but not every address works. The cluster keeps trying"
    );
    Ok(())
}

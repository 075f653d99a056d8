//! The addresses at which a project is reached from outside the cluster.

use std::time::Duration;

use anyhow::ensure;
use client::Key;
use daemon::outln;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::Ingress;
use tokio::time::Instant;
use wire::apiserver::{Finding, Health, HostPort};

use super::checks::published_ports;
use super::deployed::{Deployed, LiveObject, id};
use crate::findings;
use crate::printers::Table;

/// How long `up` waits for certificates and published ports.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// How long the controllers may take to notice what `up` has changed.
const SETTLE_TIME: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The causes that waiting does not help with: something else has the port or the host name.
const FINAL_REASONS: [&str; 5] =
    ["HostPortConflict", "HostPortUnavailable", "LoadBalancerPending", "PathConflict", "PortTaken"];

/// Returns the URLs of an Ingress, or the public addresses of a Service.
fn addresses(object: &LiveObject) -> Vec<String> {
    if let Ok(ingress) = client::json::from_value::<Ingress>(object.json.clone()) {
        let rules = ingress.spec.into_iter().flat_map(|spec| spec.rules).flatten();
        let urls = rules.flat_map(|rule| {
            let host = rule.host.unwrap_or_default();
            let paths =
                rule.http.into_iter().flat_map(|http| http.paths).filter_map(|path| path.path);
            paths.map(move |path| format!("https://{host}{}", path.trim_end_matches('/')))
        });
        return urls.collect();
    }

    let node_address =
        object.json["status"]["loadBalancer"]["ingress"][0]["ip"].as_str().unwrap_or("<pending>");
    let address = |port: HostPort| {
        let protocol = if port.protocol == "UDP" { "/udp" } else { "" };
        format!("{}{protocol}", socket_address(&port, node_address))
    };
    published_ports(&object.json).into_iter().map(address).collect()
}

/// Formats a port, with `any_address` if it is not limited to one.
pub(super) fn socket_address(port: &HostPort, any_address: &str) -> String {
    let address = if port.address.is_empty() { any_address } else { &port.address };
    if address.contains(':') {
        format!("[{address}]:{}", port.port)
    } else {
        format!("{address}:{}", port.port)
    }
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
pub(super) async fn wait(deployed: &Deployed) -> anyhow::Result<()> {
    let started_at = Instant::now();
    let mut failures = String::new();

    let objects = deployed.list().await?;
    let is_running = |service: Option<&str>| {
        objects.iter().any(|object| {
            object.is_workload()
                && object.service() == service
                && object.json["kind"] != "Job"
                && object.json["spec"]["replicas"] != 0
        })
    };

    for object in objects.iter().filter(|object| is_running(object.service())) {
        if object.json["kind"] != "Ingress" && object.json["spec"]["type"] != "LoadBalancer" {
            continue;
        }
        let key = Key::new(&deployed.session.namespace, object.name());
        let key = findings::key_of(&object.resource, &key);

        for attempt in 0.. {
            let diagnosis = findings::diagnose(&deployed.session, key.clone()).await;
            let mut diagnosis = diagnosis.map_err(findings::call_error)?;
            let has_failed = matches!(diagnosis.health(), Health::Degraded | Health::Failing);
            if !has_failed && is_reachable(deployed, object).await? {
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
                    addresses(object).join(", ")
                );
                break;
            } else if started_at.elapsed() < deployed.timeout.min(MAX_WAIT) {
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

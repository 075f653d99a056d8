//! The addresses at which a project is reached from outside the cluster.

use std::time::Duration;

use anyhow::ensure;
use client::Key;
use compose::{Manifest, ManifestKind};
use daemon::outln;
use k8s_openapi::api::core::v1::Secret;
use releases::ports::published_ports;
use releases::project::resource_of;
use tokio::time::Instant;
use wire::apiserver::{Finding, Health, HostPort};

use super::deployed::Deployed;
use crate::findings;
use crate::printers::Table;

/// How long `up` waits for certificates and published ports.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// How long the controllers may take to notice what `up` has changed.
const SETTLE_TIME: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The causes that waiting does not help with: something else has the port or the host name.
const FINAL_REASONS: [&str; 6] = [
    "HostPortConflict",
    "HostPortUnavailable",
    "HostReserved",
    "LoadBalancerPending",
    "PathConflict",
    "PortTaken",
];

/// Returns the IP addresses in the status of an Ingress or a Service, once it has any.
fn assigned_addresses(object: &Manifest) -> Option<Vec<Option<&str>>> {
    match object {
        Manifest::Ingress(ingress) => {
            let entries = ingress.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?;
            Some(entries.iter().map(|entry| entry.ip.as_deref()).collect())
        }
        Manifest::Service(service) => {
            let entries = service.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?;
            Some(entries.iter().map(|entry| entry.ip.as_deref()).collect())
        }
        _ => None,
    }
}

/// Returns the URLs of an Ingress, or the public addresses of a Service.
fn addresses(object: &Manifest) -> Vec<String> {
    if let Manifest::Ingress(ingress) = object {
        let rules = ingress.spec.clone().into_iter().flat_map(|spec| spec.rules).flatten();
        let urls = rules.flat_map(|rule| {
            let host = rule.host.unwrap_or_default();
            let paths =
                rule.http.into_iter().flat_map(|http| http.paths).filter_map(|path| path.path);
            paths.map(move |path| format!("https://{host}{}", path.trim_end_matches('/')))
        });
        return urls.collect();
    }

    let node_address =
        assigned_addresses(object).and_then(|own| own.into_iter().next()?).unwrap_or("<pending>");
    let address = |port: HostPort| {
        let protocol = if port.protocol == "UDP" { "/udp" } else { "" };
        format!("{}{protocol}", socket_address(&port, node_address))
    };
    published_ports(object).into_iter().map(address).collect()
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
pub(super) fn print(objects: &[Manifest]) {
    let rows = objects.iter().flat_map(|object| {
        let service = format!("  {}", object.service().unwrap_or_default());
        addresses(object).into_iter().map(move |address| vec![service.clone(), address])
    });
    daemon::print_stdout(&Table::default().format_rows(&Vec::from_iter(rows)));
}

/// Returns whether an Ingress has its certificate, or a published Service its address.
async fn is_reachable(deployed: &Deployed, object: &Manifest) -> anyhow::Result<bool> {
    if let Manifest::Ingress(ingress) = object
        && let Some(name) =
            ingress.spec.as_ref().and_then(|spec| spec.tls.as_ref()?.first()?.secret_name.as_ref())
    {
        return Ok(deployed.client().get::<Secret>(deployed.namespace(), name).await.is_ok());
    }
    Ok(deployed.api.get(object).await?.as_ref().and_then(assigned_addresses).is_some())
}

/// Waits for certificates and published ports. Fails with the cause if one does not work.
pub(super) async fn wait(deployed: &Deployed) -> anyhow::Result<()> {
    let started_at = Instant::now();
    let mut failures = String::new();

    let objects = deployed.api.list_public().await?;
    let is_running = |service: Option<&str>| {
        objects.iter().any(|object| {
            object.is_workload()
                && object.service() == service
                && object.kind() != ManifestKind::Job
                && !object.is_stopped()
        })
    };

    for object in objects.iter().filter(|object| is_running(object.service())) {
        if object.kind() != ManifestKind::Ingress && !object.is_published() {
            continue;
        }
        let key = Key::new(&deployed.session.namespace, object.name());
        let key = findings::key_of(&resource_of(object.kind()), &key);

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
                    outln!("Waiting for {}", object.id());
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

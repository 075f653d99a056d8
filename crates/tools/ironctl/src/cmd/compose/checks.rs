//! Whatever can be rejected is, before anything changes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{bail, ensure};
use client::Kind;
use compose::{Application, Service};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use well_known::annotations::HOST_PORTS;
use wire::apiserver::host_ports_client::HostPortsClient;
use wire::apiserver::{CheckHostPortsReply, CheckHostPortsRequest, HostPort};

use super::deployed::{Deployed, LiveObject, writable_mounts};
use crate::context::kind_of;
use crate::printers::escape_terminal;

/// A proxy gets five seconds to close the ports of a Service that `down` or `stop` has just deleted.
const MAX_PORT_POLLS: u32 = 10;
const PORT_POLL_INTERVAL: Duration = Duration::from_millis(500);

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the ports of the nodes that a Service publishes.
pub(super) fn published_ports(service: &Value) -> Vec<HostPort> {
    if service["spec"]["type"] != "LoadBalancer" {
        return Vec::new();
    }
    let limits = service["metadata"]["annotations"][HOST_PORTS.name].as_str().unwrap_or_default();

    let mut published = Vec::new();
    for port in items(&service["spec"]["ports"]) {
        let own = limits
            .split(',')
            .filter_map(|limit| limit.split_once('='))
            .filter(|(name, _)| port["name"] == *name);
        let mut addresses = Vec::from_iter(own.map(|(_, address)| address));
        if addresses.is_empty() {
            addresses.push("");
        }
        published.extend(addresses.into_iter().map(|address| host_port(port, "port", address)));
    }
    published
}

fn host_port(port: &Value, field: &str, address: &str) -> HostPort {
    HostPort {
        protocol: port["protocol"].as_str().unwrap_or("TCP").to_owned(),
        port: port[field].as_u64().and_then(|number| number.try_into().ok()).unwrap_or_default(),
        address: address.to_owned(),
    }
}

/// Fails if a port is in use. Processes will give up the `freed` ones.
pub(super) async fn check_ports(
    deployed: &Deployed,
    application: &Application,
    freed: &BTreeSet<u32>,
) -> anyhow::Result<()> {
    let mut ports = Vec::from_iter(application.objects().flat_map(published_ports));
    let of_containers = application
        .services
        .iter()
        .flat_map(|service| items(&service.pod_spec()["containers"][0]["ports"]));
    ports.extend(
        of_containers.map(|port| host_port(port, "hostPort", "")).filter(|port| port.port > 0),
    );
    if ports.is_empty() {
        return Ok(());
    }

    let request = CheckHostPortsRequest { namespace: deployed.namespace().to_owned(), ports };
    let check = async || {
        let reply = HostPortsClient::new(deployed.session.channel()).check(request.clone()).await;
        Ok(reply.map_err(client::Error::from)?.into_inner())
    };
    let reply = lasting_conflicts(check, freed, PORT_POLL_INTERVAL).await?;
    if !reply.unchecked_nodes.is_empty() {
        eprintln!(
            "warning: cannot tell whether the ports are free on {}",
            reply.unchecked_nodes.join(", ")
        );
    }

    if let Some(conflict) = reply.conflicts.into_iter().next() {
        bail!(
            "port {} cannot be published, because {}. Free it or choose another. No service was changed",
            conflict.port.unwrap_or_default().port,
            escape_terminal(conflict.reason.trim_end_matches('.'))
        );
    }
    Ok(())
}

/// Repeats `check` while only sockets on the nodes conflict, which may be those of the proxies.
async fn lasting_conflicts(
    check: impl AsyncFn() -> anyhow::Result<CheckHostPortsReply>,
    freed: &BTreeSet<u32>,
    interval: Duration,
) -> anyhow::Result<CheckHostPortsReply> {
    let mut polls = 0;
    loop {
        let mut reply = check().await?;
        reply.conflicts.retain(|conflict| {
            let is_freed = conflict.port.as_ref().is_some_and(|port| freed.contains(&port.port));
            conflict.node.is_empty() || !is_freed
        });

        let is_final = reply.conflicts.is_empty()
            || reply.conflicts.iter().any(|conflict| conflict.node.is_empty());
        if is_final || polls == MAX_PORT_POLLS {
            return Ok(reply);
        }
        polls += 1;
        tokio::time::sleep(interval).await;
    }
}

/// Fails if Pod Security would reject a service's pods. Its workload would be accepted, and stall.
pub(super) async fn check_pod_security(
    deployed: &Deployed,
    service: &Service,
) -> anyhow::Result<()> {
    let mut pod = service.workload["spec"]["template"].clone();
    pod["apiVersion"] = json!("v1");
    pod["kind"] = json!("Pod");
    pod["metadata"]["generateName"] = json!(format!("{}-", service.name));

    // A quota may have room only when the old pod is gone, so other errors prove nothing.
    match deployed
        .client()
        .dry_run()
        .create_raw(&Kind::of::<Pod>(), deployed.namespace(), pod.to_string().into())
        .await
    {
        Err(error)
            if error.is_forbidden() && error.to_string().contains("violates PodSecurity") =>
        {
            bail!("the cluster rejects {}, so nothing was changed: {error}", service.name)
        }
        _ => Ok(()),
    }
}

/// Fails if a service that the file no longer has writes to a volume of this run, as after a rename.
pub(super) fn check_orphan(orphan: &LiveObject, application: &Application) -> anyhow::Result<()> {
    let name = orphan.name();
    let is_running = orphan.json["kind"] != "Job" && orphan.json["spec"]["replicas"] != 0;
    let held = writable_mounts(&orphan.json["spec"]["template"]["spec"]);

    for volume in application
        .services
        .iter()
        .flat_map(|service| writable_mounts(service.pod_spec()).into_keys())
    {
        ensure!(
            !is_running || !held.contains_key(&volume),
            "{name} is no longer in the file, but still uses the volume {volume}. Pass \
             --remove-orphans to delete that service first"
        );
    }
    eprintln!("warning: {name} is no longer in the file. Pass --remove-orphans to delete it");
    Ok(())
}

/// Fails if a volume, secret or config that the file calls `external` does not exist.
pub(super) async fn check_external_objects(
    deployed: &Deployed,
    application: &Application,
) -> anyhow::Result<()> {
    const REFERENCES: [(&str, &str); 3] = [
        ("PersistentVolumeClaim", "/persistentVolumeClaim/claimName"),
        ("Secret", "/secret/secretName"),
        ("ConfigMap", "/configMap/name"),
    ];
    let session = &deployed.session;
    let volumes = application
        .services
        .iter()
        .filter_map(|service| service.workload["spec"]["template"]["spec"]["volumes"].as_array());

    for volume in volumes.flatten() {
        let Some((kind, name)) = REFERENCES
            .iter()
            .find_map(|(kind, path)| Some((kind, volume.pointer(path)?.as_str()?)))
        else {
            continue;
        };
        if application
            .objects()
            .any(|manifest| manifest["kind"] == *kind && manifest["metadata"]["name"] == name)
        {
            continue;
        }

        let resource = kind_of(&session.resolve_resource(kind).await?);
        let found = session.client.get_raw(&resource, &session.namespace, name).await;
        if found.is_err_and(|error| error.is_not_found()) {
            bail!(
                "the external {kind} {name} does not exist in namespace {}. Create it first, or copy it from Docker with --adopt",
                session.namespace
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use wire::apiserver::check_host_ports_reply::Conflict;

    use super::*;

    #[tokio::test]
    async fn port_check_waits_only_for_a_socket_that_is_about_to_close() {
        for (node, held_for_checks, conflicts) in [("n1", 2, 0), ("n1", 100, 1), ("", 1, 1)] {
            let checks = std::cell::Cell::new(0);
            let check = async || {
                let mut reply = CheckHostPortsReply::default();
                if checks.replace(checks.get() + 1) < held_for_checks {
                    reply.conflicts.push(Conflict { node: node.to_owned(), ..Conflict::default() });
                }
                Ok(reply)
            };

            let reply = lasting_conflicts(check, &BTreeSet::new(), Duration::ZERO).await.unwrap();
            assert_eq!(reply.conflicts.len(), conflicts, "{node:?}, {held_for_checks}");
        }
    }
}

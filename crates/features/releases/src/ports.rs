//! The ports of the nodes that a project needs.

use std::collections::BTreeSet;
use std::time::Duration;

use compose::{Application, Manifest};
use well_known::annotations::HOST_PORTS;
use wire::apiserver::host_ports_client::HostPortsClient;
use wire::apiserver::{CheckHostPortsReply, CheckHostPortsRequest, HostPort};

use crate::error::{Error, Result};
use crate::project::ProjectClient;

/// A proxy gets five seconds to close the ports of a Service that `down` or `stop` has just deleted.
const MAX_POLLS: u32 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

fn host_port(protocol: Option<&str>, number: i32, address: &str) -> HostPort {
    let protocol = protocol.unwrap_or("TCP").to_owned();
    HostPort { protocol, port: number.unsigned_abs(), address: address.to_owned() }
}

/// Returns the ports of the nodes that a Service publishes.
#[must_use]
pub fn published_ports(object: &Manifest) -> Vec<HostPort> {
    let Manifest::Service(service) = object else { return Vec::new() };
    if !object.is_published() {
        return Vec::new();
    }
    let limits = object.annotation(HOST_PORTS.name).unwrap_or_default();

    let mut published = Vec::new();
    for port in service.spec.iter().flat_map(|spec| spec.ports.iter().flatten()) {
        let limits = limits.split(',').filter_map(|limit| limit.split_once('='));
        let own = limits.filter(|(name, _)| port.name.as_deref() == Some(name));
        let mut addresses = Vec::from_iter(own.map(|(_, address)| address));
        if addresses.is_empty() {
            addresses.push("");
        }
        let protocol = port.protocol.as_deref();
        published
            .extend(addresses.into_iter().map(|address| host_port(protocol, port.port, address)));
    }
    published
}

/// Fails if a port is in use. Processes will give up the `freed` ones.
///
/// # Errors
/// Also if the check itself fails.
pub async fn check(
    project: &ProjectClient,
    application: &Application,
    freed: &BTreeSet<u32>,
) -> Result<()> {
    let mut ports = Vec::from_iter(application.objects().flat_map(published_ports));
    for container in application.services.iter().filter_map(|service| service.workload.container())
    {
        for port in container.ports.iter().flatten() {
            ports.extend(
                port.host_port.map(|number| host_port(port.protocol.as_deref(), number, "")),
            );
        }
    }
    if ports.is_empty() {
        return Ok(());
    }

    let request = CheckHostPortsRequest { namespace: project.namespace.clone(), ports };
    let mut polls = 0;
    loop {
        let reply = HostPortsClient::new(project.channel.clone()).check(request.clone()).await;
        match judge(reply.map_err(client::Error::from)?.into_inner(), freed, polls) {
            Some(result) => return result,
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
        polls += 1;
    }
}

/// Returns `None` while only sockets on the nodes conflict, which may be those of the proxies.
fn judge(mut reply: CheckHostPortsReply, freed: &BTreeSet<u32>, polls: u32) -> Option<Result<()>> {
    reply.conflicts.retain(|conflict| {
        conflict.node.is_empty()
            || !conflict.port.as_ref().is_some_and(|own| freed.contains(&own.port))
    });
    let is_final =
        polls >= MAX_POLLS || reply.conflicts.iter().any(|conflict| conflict.node.is_empty());

    let Some(conflict) = reply.conflicts.into_iter().next() else { return Some(Ok(())) };
    let reason = kinds::condition::printable(conflict.reason.trim_end_matches('.'));
    is_final.then(|| Err(Error::PortTaken { port: conflict.port.unwrap_or_default().port, reason }))
}

#[cfg(test)]
mod tests {
    use wire::apiserver::check_host_ports_reply::Conflict;

    use super::*;

    #[test]
    fn port_check_waits_only_for_a_socket_that_is_about_to_close() {
        for (node, polls, waits) in [("n1", 2, true), ("n1", MAX_POLLS, false), ("", 0, false)] {
            let conflicts = vec![Conflict { node: node.to_owned(), ..Conflict::default() }];
            let reply = CheckHostPortsReply { conflicts, ..CheckHostPortsReply::default() };

            let verdict = judge(reply, &BTreeSet::new(), polls);
            assert_eq!(
                verdict.map(|result| result.is_err()),
                (!waits).then_some(true),
                "{node:?} {polls}"
            );
        }
    }
}

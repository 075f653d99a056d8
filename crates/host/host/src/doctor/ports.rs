//! Checks that the ports of enabled components are free, and names the process that holds one.

use std::fmt;
use std::io::ErrorKind;
use std::net::TcpListener;

use super::{Finding, Listener, Phase, Requirements};

const CHECK: &str = "ports";
const DNS_PORT: u16 = 53;

/// The socket states in `/proc/net/tcp` and `/proc/net/udp` of a server.
const TCP_LISTEN: &str = "0A";
const UDP_UNCONNECTED: &str = "07";

/// The process that has a socket open.
struct Owner {
    name: String,
    pid: u32,
}

impl fmt::Display for Owner {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} (process {})", self.name, self.pid)
    }
}

/// Returns a finding for each listener that cannot be opened, or one that says that all can.
#[must_use]
pub fn check(requirements: &Requirements) -> Vec<Finding> {
    let problems = requirements
        .listeners
        .iter()
        .filter_map(|listener| check_listener(listener, requirements.phase));
    let mut findings: Vec<Finding> = problems.collect();

    if findings.is_empty() && !requirements.listeners.is_empty() {
        let ports: Vec<_> =
            requirements.listeners.iter().map(|l| l.address.port().to_string()).collect();
        let state =
            if requirements.phase == Phase::Running { "free or used by Ironclad" } else { "free" };
        findings.push(Finding::ok(CHECK, format!("TCP {}: {state}", ports.join(", "))));
    }

    if requirements.node.as_ref().is_some_and(|node| node.has_dns)
        && let Some(owner) = find_owner("udp", UDP_UNCONNECTED, DNS_PORT)
        && !owner.name.starts_with("ironclad")
    {
        let message = format!("{owner} uses port {DNS_PORT}; cluster DNS works beside it");
        findings.push(Finding::info(CHECK, message));
    }
    findings
}

/// Returns the problem with a listener's address, if it has one.
fn check_listener(listener: &Listener, phase: Phase) -> Option<Finding> {
    let Listener { component, address, is_required, alternative } = listener;
    let error = TcpListener::bind(address).err()?;
    let port = address.port();

    let (cause, fix) = match error.kind() {
        ErrorKind::AddrInUse => match find_owner("tcp", TCP_LISTEN, port) {
            Some(owner) if phase == Phase::Running && owner.name.starts_with("ironclad") => {
                return None;
            }
            Some(owner) => (format!("{owner} uses the port"), "Stop that process".to_owned()),
            None if phase == Phase::Running => return None,
            None => (
                "the port is in use".to_owned(),
                format!("Stop the process that 'sudo ss -ltnp sport = {port}' shows"),
            ),
        },
        ErrorKind::AddrNotAvailable => {
            ("this host does not have the address".to_owned(), "Add the address".to_owned())
        }
        kind => (kind.to_string(), "Run this command with sudo".to_owned()),
    };

    let message = format!("the {component} cannot listen on {address}: {cause}");
    let fix =
        format!("{fix}{}.", alternative.map(|text| format!(", or {text}")).unwrap_or_default());
    Some(if *is_required {
        Finding::failure(CHECK, message, fix).blocking_only_first_start(phase)
    } else {
        Finding::warning(CHECK, message, fix)
    })
}

/// Finds a process with a socket of `protocol` in `state` on `port`. Only root sees the sockets of
/// other users.
fn find_owner(protocol: &str, state: &str, port: u16) -> Option<Owner> {
    let read =
        |suffix| std::fs::read_to_string(format!("/proc/thread-self/net/{protocol}{suffix}"));
    let table = ["", "6"].map(|suffix| read(suffix).unwrap_or_default()).concat();

    // The columns are described in proc_net(5).
    let local_port = format!(":{port:04X}");
    let socket_link = |line: &str| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let is_match = columns.get(1)?.ends_with(&local_port) && *columns.get(3)? == state;
        is_match.then_some(format!("socket:[{}]", columns.get(9)?))
    };
    let links: Vec<String> = table.lines().filter_map(socket_link).collect();
    if links.is_empty() {
        return None;
    }

    std::fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let pid = process.file_name().to_str()?.parse().ok()?;
        let descriptors = std::fs::read_dir(process.path().join("fd")).ok()?.flatten();
        let mut targets = descriptors.filter_map(|entry| entry.path().read_link().ok());
        targets.find(|target| links.iter().any(|link| target.as_os_str() == link.as_str()))?;

        let name = std::fs::read_to_string(process.path().join("comm")).ok()?;
        Some(Owner { name: name.trim().to_owned(), pid })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_in_use_names_its_process() {
        let holder = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = holder.local_addr().unwrap();
        let listener =
            Listener { component: "API server", address, is_required: true, alternative: None };

        let finding = check_listener(&listener, Phase::FirstStart).unwrap();

        let process = format!("(process {}) uses the port", std::process::id());
        assert!(finding.message.ends_with(&process), "{finding}");
    }
}

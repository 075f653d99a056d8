//! Checks that the ports of enabled components are free, and names the process that holds one.

use std::fmt;
use std::io::ErrorKind;
use std::net::TcpListener;

use procfs::net::{TcpNetEntries, TcpState, UdpNetEntries, UdpState};
use procfs::process::{FDTarget, all_processes};
use procfs::{FromReadSI, current_system_info};

use super::{Finding, Listener, Phase, Requirements};

const CHECK: &str = "ports";
const DNS_PORT: u16 = 53;

/// The process that has a socket open.
struct Owner {
    name: String,
    pid: i32,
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
        && let Some(owner) = find_owner(&udp_server_inodes(DNS_PORT))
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
        ErrorKind::AddrInUse => match find_owner(&tcp_listener_inodes(port)) {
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

/// Reads a socket table of this thread's network namespace.
fn socket_table<T: FromReadSI>(name: &str) -> Option<T> {
    T::from_file(format!("/proc/thread-self/net/{name}"), current_system_info()).ok()
}

fn tcp_listener_inodes(port: u16) -> Vec<u64> {
    ["tcp", "tcp6"]
        .into_iter()
        .filter_map(socket_table)
        .flat_map(|TcpNetEntries(sockets)| sockets)
        .filter(|socket| socket.local_address.port() == port && socket.state == TcpState::Listen)
        .map(|socket| socket.inode)
        .collect()
}

fn udp_server_inodes(port: u16) -> Vec<u64> {
    // The kernel reports an unconnected socket as closed.
    ["udp", "udp6"]
        .into_iter()
        .filter_map(socket_table)
        .flat_map(|UdpNetEntries(sockets)| sockets)
        .filter(|socket| socket.local_address.port() == port && socket.state == UdpState::Close)
        .map(|socket| socket.inode)
        .collect()
}

/// Finds a process that has one of these sockets open. Only root sees the sockets of other users.
fn find_owner(inodes: &[u64]) -> Option<Owner> {
    if inodes.is_empty() {
        return None;
    }

    all_processes().ok()?.flatten().find_map(|process| {
        let mut targets = process.fd().ok()?.flatten().map(|descriptor| descriptor.target);
        targets
            .find(|target| matches!(target, FDTarget::Socket(inode) if inodes.contains(inode)))?;

        Some(Owner { name: process.stat().ok()?.comm, pid: process.pid })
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

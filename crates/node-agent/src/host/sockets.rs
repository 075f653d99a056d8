//! Lists the TCP sockets on which a pod listens, from `/proc/PID/net` of its sandbox.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;

use procfs::net::{TcpNetEntries, TcpState};
use procfs::{FromReadSI as _, current_system_info};

const MAX_SOCKETS: usize = 1000;

/// Returns the listening sockets of a table in the format of `/proc/net/tcp`.
fn read_listeners(table: impl io::Read) -> io::Result<Vec<SocketAddr>> {
    // The kernel prints a header and then the listeners, so a pod's many connections are not read.
    let lines = BufReader::new(table).lines().take(1 + MAX_SOCKETS);
    let head = lines.collect::<io::Result<Vec<_>>>()?.join("\n");
    let TcpNetEntries(sockets) = TcpNetEntries::from_read(head.as_bytes(), current_system_info())
        .map_err(io::Error::other)?;

    let listeners = sockets.iter().filter(|socket| socket.state == TcpState::Listen);
    Ok(listeners.map(|socket| socket.local_address).collect())
}

/// Returns the listening sockets in the network namespace of a process, unless that is the node's.
pub(crate) fn listening(pid: u32) -> io::Result<Vec<SocketAddr>> {
    if fs::metadata(format!("/proc/{pid}/ns/net"))?.ino()
        == fs::metadata("/proc/thread-self/ns/net")?.ino()
    {
        return Err(io::Error::other("the pod uses the node's network"));
    }

    let mut sockets = Vec::new();
    for table in ["tcp", "tcp6"] {
        let file = match File::open(format!("/proc/{pid}/net/{table}")) {
            Err(_) if table == "tcp6" => continue,
            file => file?,
        };

        sockets.extend(read_listeners(file)?);
    }
    Ok(sockets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_of_both_families_are_parsed() {
        for (columns, expected) in [
            ("0100007F:1F90 00000000:0000 0A", Some("127.0.0.1:8080")),
            ("00000000000000000000000001000000:0050 00000000:0000 0A", Some("[::1]:80")),
            ("0100007F:1F90 0100007F:9000 01", None),
        ] {
            let table = format!("header\n 0: {columns} 0:0 0:0 0 0 0 1\n");
            let listener = read_listeners(table.as_bytes()).unwrap().pop();
            assert_eq!(listener, expected.map(|address| address.parse().unwrap()));
        }
    }
}

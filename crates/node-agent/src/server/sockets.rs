//! Lists the TCP sockets on which a pod listens, from `/proc/PID/net` of its sandbox.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;

/// The `st` column of a listening socket.
const LISTEN_STATE: &str = "0A";

const MAX_SOCKETS: usize = 1000;

/// Parses a line such as `0: 0100007F:1F90 00000000:0000 0A`. Each 32 bits of an address are in
/// the host's byte order.
fn parse_listener(line: &str) -> Option<SocketAddr> {
    let [_, local, _, LISTEN_STATE, ..] = Vec::from_iter(line.split_whitespace())[..] else {
        return None;
    };
    let (address, port) = local.split_once(':')?;

    let mut octets = Vec::new();
    for start in (0..address.len()).step_by(8) {
        octets.extend(u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = <[u8; 4]>::try_from(&*octets)
        .map(IpAddr::from)
        .or(<[u8; 16]>::try_from(&*octets).map(IpAddr::from));
    Some(SocketAddr::new(ip.ok()?, u16::from_str_radix(port, 16).ok()?))
}

/// Returns the listening sockets in the network namespace of a process, unless that is the node's.
pub(super) fn listening(pid: u32) -> io::Result<Vec<SocketAddr>> {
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

        // The kernel prints the listeners first, so a pod's many connections are not read.
        let lines = BufReader::new(file).lines().skip(1).map_while(Result::ok);
        sockets.extend(lines.map_while(|line| parse_listener(&line)).take(MAX_SOCKETS));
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
            ("00000000000000000000000001000000:0050 0:0000 0A", Some("[::1]:80")),
            ("0100007F:1F90 0100007F:9000 01", None),
        ] {
            assert_eq!(
                parse_listener(&format!(" 0: {columns} 0:0")),
                expected.map(|it| it.parse().unwrap())
            );
        }
    }
}

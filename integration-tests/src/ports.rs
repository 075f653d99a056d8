//! Loopback ports for the daemons that a test starts.

use std::io;
use std::net::Ipv4Addr;

use tokio::net::TcpSocket;

/// Returns a loopback port that the kernel assigns to no other socket until this process exits, even
/// while the daemon that listens on it is stopped.
///
/// # Errors
///
/// Fails if no port is free.
pub fn reserve() -> io::Result<u16> {
    // A socket that does not listen shares its port only with one that asks for it by number.
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;

    let port = socket.local_addr()?.port();
    std::mem::forget(socket);
    Ok(port)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn reserved_ports_are_closed_usable_and_never_assigned() -> io::Result<()> {
        let reserved = (0..100).map(|_| reserve()).collect::<io::Result<Vec<_>>>()?;
        assert!(TcpStream::connect((Ipv4Addr::LOCALHOST, reserved[0])).is_err());
        TcpListener::bind((Ipv4Addr::LOCALHOST, reserved[0]))?;

        for _ in 0..2000 {
            let assigned = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
            assert!(!reserved.contains(&assigned));
        }
        Ok(())
    }
}

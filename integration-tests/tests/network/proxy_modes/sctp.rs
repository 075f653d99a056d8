//! SCTP through a Service, where the kernel has it.

use std::io::Read as _;
use std::net::{SocketAddrV4, TcpListener, TcpStream};
use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::sys::socket::{
    self, AddressFamily, Backlog, SockFlag, SockProtocol, SockType, SockaddrIn,
};

use super::netns::converse;
use super::{Backend, CLIENT, CLUSTER, Front, Mode, Model, NODE, Protocol, Served, Space, Target};

/// One that is used as those of TCP are (RFC 6458, 4).
fn open() -> OwnedFd {
    socket::socket(AddressFamily::Inet, SockType::Stream, SockFlag::empty(), SockProtocol::Sctp)
        .unwrap()
}

pub(super) fn reach(mode: Mode) {
    let (pod, client) = (Space::new([10, 244, 0, 5].into()), Space::new(CLIENT));
    let at = |address, port| SockaddrIn::from(SocketAddrV4::new(address, port));
    let listener = pod.run(open);
    socket::bind(listener.as_raw_fd(), &at(pod.address, 8080)).unwrap();
    socket::listen(&listener, Backlog::MAXCONN).unwrap();
    let listener = TcpListener::from(listener);
    std::thread::spawn(move || {
        listener.incoming().filter_map(|stream| converse(stream.ok()?, 5)).count()
    });

    let backend = Backend {
        targets: vec![Target { address: pod.address, port: 8080 }],
        ..Backend::default()
    };
    let fronts =
        [Front::Address(CLUSTER, Protocol::Sctp, 80), Front::NodePort(Protocol::Sctp, 30080)];
    let mut served = Served::new(mode);
    served.set(Model {
        fronts: fronts.map(|front| (front, backend.clone())).into(),
        ..Model::default()
    });
    for front in [at(CLUSTER, 80), at(NODE, 30080)] {
        let (mut stream, mut greeting) = (TcpStream::from(client.run(open)), [0; 5]);
        stream.set_write_timeout(Some(super::TIMEOUT * 5)).unwrap();
        socket::connect(stream.as_raw_fd(), &front).unwrap();
        stream.read_exact(&mut greeting).unwrap();
        assert_eq!(greeting[0], 5);
    }
    println!("{mode:?}: SCTP passes");
}

//! SCTP through a Service. Needs kernel SCTP support.

use std::io::Read as _;
use std::net::{SocketAddrV4, TcpListener, TcpStream};
use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::sys::socket::{
    self, AddressFamily, Backlog, SockFlag, SockProtocol, SockType, SockaddrIn,
};

use super::netns::greet_and_echo;
use super::{
    Backend, CLIENT, CLUSTER_IP, Frontend, NODE, Netns, Protocol, ProxyMode, ServiceEndpoint,
    ServiceModel, TestProxy,
};

/// Opens a one-to-one style SCTP socket (RFC 6458, section 4).
fn sctp_socket() -> OwnedFd {
    socket::socket(AddressFamily::Inet, SockType::Stream, SockFlag::empty(), SockProtocol::Sctp)
        .unwrap()
}

pub(super) fn service_reaches_endpoint(mode: ProxyMode) {
    let pod = Netns::new([10, 244, 0, 5].into());
    let client = Netns::new(CLIENT);
    let socket_address = |address, port| SockaddrIn::from(SocketAddrV4::new(address, port));
    let listener = pod.run(sctp_socket);
    socket::bind(listener.as_raw_fd(), &socket_address(pod.address, 8080)).unwrap();
    socket::listen(&listener, Backlog::MAXCONN).unwrap();
    let listener = TcpListener::from(listener);
    std::thread::spawn(move || {
        listener.incoming().filter_map(|stream| greet_and_echo(stream.ok()?, 5)).count()
    });

    let backend = Backend {
        endpoints: vec![ServiceEndpoint { address: pod.address, port: 8080 }],
        ..Backend::default()
    };
    let frontends = [
        Frontend::Address(CLUSTER_IP, Protocol::Sctp, 80),
        Frontend::NodePort(Protocol::Sctp, 30080),
    ];
    let mut test_proxy = TestProxy::new(mode);
    test_proxy.set(ServiceModel {
        frontends: frontends.map(|frontend| (frontend, backend.clone())).into(),
        ..ServiceModel::default()
    });
    for frontend in [socket_address(CLUSTER_IP, 80), socket_address(NODE, 30080)] {
        let mut stream = TcpStream::from(client.run(sctp_socket));
        let mut greeting = [0; 5];
        stream.set_write_timeout(Some(super::TIMEOUT * 5)).unwrap();
        socket::connect(stream.as_raw_fd(), &frontend).unwrap();
        stream.read_exact(&mut greeting).unwrap();
        assert_eq!(greeting[0], 5);
    }
    println!("{mode:?}: SCTP passes");
}

//! Simulates hosts and pods as threads in their own network namespaces, with a small echo protocol.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use proxy::model::ServiceEndpoint;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);

/// MAC address prefix. The last byte is the last octet of the IP address.
pub(crate) const MAC: &str = "02:00:00:00:00:";

pub(crate) fn ip(arguments: &str) {
    let status = Command::new("ip").args(arguments.split(' ')).status().unwrap();
    assert!(status.success(), "ip {arguments}");
}

pub(crate) type Job = Box<dyn FnOnce() + Send>;

/// A network namespace that lives as long as its thread.
pub(crate) struct Netns {
    jobs: Sender<Job>,
    pub(crate) address: Ipv4Addr,
}

impl Netns {
    /// Creates a namespace connected by a veth pair whose local end is `port`.
    pub(crate) fn with_veth(port: &str, address: Ipv4Addr) -> Self {
        let (jobs, job_queue) = channel::<Job>();
        let (sender, receiver) = channel();
        std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            sender.send(nix::unistd::gettid()).unwrap();
            for job in job_queue {
                job();
            }
        });

        let thread = receiver.recv().unwrap();
        let last = address.octets()[3];
        let end = format!("name eth0 address {MAC}{last:02x} netns {thread}");
        ip(&format!("link add {port} type veth peer {end}"));
        ip(&format!("link set {port} up"));

        let netns = Self { jobs, address };
        netns.run(|| {
            ip("link set lo up");
            ip("link set eth0 up");
        });

        netns
    }

    /// Creates a pod or client with `address`, routed through the caller's namespace.
    pub(crate) fn new(address: Ipv4Addr) -> Self {
        let link = format!("to-{}", address.octets()[3]);
        let netns = Self::with_veth(&link, address);
        ip(&format!("addr add 169.254.1.1/32 dev {link}"));
        ip(&format!("route add {address}/32 dev {link}"));

        netns.run(move || {
            ip(&format!("addr add {address}/32 dev eth0"));
            ip("route add 169.254.1.1 dev eth0");
            ip("route add default via 169.254.1.1 dev eth0");
        });

        netns
    }

    /// Creates a host on the shared bridge network.
    pub(crate) fn on_bridge(last: u8) -> Self {
        let port = format!("port-{last}");
        let netns = Self::with_veth(&port, Ipv4Addr::new(192, 168, 77, last));
        ip(&format!("link set {port} master switch"));

        netns.run(move || {
            ip(&format!("addr add 192.168.77.{last}/24 dev eth0"));
            ip(&format!("addr add fd00:77::{last}/64 dev eth0 nodad"));
        });

        netns
    }

    /// Runs `job` in the namespace.
    pub(crate) fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> T {
        let (sender, receiver) = channel();
        self.jobs.send(Box::new(move || sender.send(job()).unwrap())).unwrap();
        receiver.recv().unwrap()
    }

    /// Starts TCP and UDP servers that reply with the last octet of the address. TCP replies also
    /// carry the client's address.
    pub(crate) fn serve(&self) -> ServiceEndpoint {
        let address = self.address;
        self.run(move || serve(address, 8080, address.octets()[3]));
        ServiceEndpoint { address, port: 8080 }
    }
}

/// Starts TCP and UDP servers in the caller's namespace that reply with `id`.
pub(crate) fn serve(address: Ipv4Addr, port: u16, id: u8) {
    let listener = TcpListener::bind((address, port)).unwrap();
    let socket = UdpSocket::bind((address, port)).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            std::thread::spawn(move || greet_and_echo(stream.unwrap(), id));
        }
    });

    std::thread::spawn(move || {
        let mut datagram = [0; 9];
        while let Ok((_, client)) = socket.recv_from(&mut datagram) {
            socket.send_to(&[id], client).unwrap();
        }
    });
}

/// Sends a datagram and returns the ID of the server that replies from that address.
pub(crate) fn probe_udp(address: Ipv4Addr, port: u16) -> std::io::Result<u8> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.connect((address, port))?;
    socket.send(b"?")?;

    let mut id = [0];
    socket.recv(&mut id).map(|_| id[0])
}

/// Sends the pod's ID and the client's address, then echoes. Returns `None` if the client
/// disconnects early.
pub(crate) fn greet_and_echo(mut stream: TcpStream, pod_id: u8) -> Option<()> {
    let SocketAddr::V4(peer) = stream.peer_addr().ok()? else { return None };
    let [a, b, c, d] = peer.ip().octets();
    stream.write_all(&[pod_id, a, b, c, d]).ok()?;

    let mut byte = [0];
    while stream.read(&mut byte).ok()? > 0 {
        stream.write_all(&byte).ok()?;
    }

    Some(())
}

/// Connects and returns the responding pod's ID and the source address that it saw.
pub(crate) fn probe(address: Ipv4Addr, port: u16) -> std::io::Result<(u8, Ipv4Addr)> {
    connect(address, port).map(|(_, greeting)| greeting)
}

/// Connects and returns the stream with the server's greeting.
pub(crate) fn connect(
    address: Ipv4Addr,
    port: u16,
) -> std::io::Result<(TcpStream, (u8, Ipv4Addr))> {
    let mut stream = TcpStream::connect_timeout(&(address, port).into(), TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;

    let mut greeting = [0; 5];
    stream.read_exact(&mut greeting)?;

    let [pod, a, b, c, d] = greeting;
    Ok((stream, (pod, Ipv4Addr::new(a, b, c, d))))
}

pub(crate) fn probe_many(address: Ipv4Addr, port: u16) -> Vec<(u8, Ipv4Addr)> {
    (0..30).map(|_| probe(address, port).unwrap()).collect()
}

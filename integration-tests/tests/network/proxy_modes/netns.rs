//! Machines and pods as threads, each in a network namespace of its own, and what they say to each other.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use proxy::model::Target;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);
/// What the hardware addresses of our machines begin with; the last byte is that of their IP address.
pub(crate) const MAC: &str = "02:00:00:00:00:";

pub(crate) fn ip(arguments: &str) {
    let status = Command::new("ip").args(arguments.split(' ')).status().unwrap();
    assert!(status.success(), "ip {arguments}");
}

pub(crate) type Job = Box<dyn FnOnce() + Send>;

/// A network namespace that lives as long as its thread.
pub(crate) struct Space {
    jobs: Sender<Job>,
    pub(crate) address: Ipv4Addr,
}

impl Space {
    /// Makes one that has `address`, at the end of a cable from `port` here.
    pub(crate) fn plug(port: &str, address: Ipv4Addr) -> Self {
        let (jobs, todo) = channel::<Job>();
        let (tell, told) = channel();
        std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            tell.send(nix::unistd::gettid()).unwrap();
            for job in todo {
                job();
            }
        });
        let (thread, last) = (told.recv().unwrap(), address.octets()[3]);
        let end = format!("name eth0 address {MAC}{last:02x} netns {thread}");
        ip(&format!("link add {port} type veth peer {end}"));
        ip(&format!("link set {port} up"));
        let space = Self { jobs, address };
        space.run(|| {
            ip("link set lo up");
            ip("link set eth0 up");
        });
        space
    }

    /// Makes a pod or client with `address`, which the caller's node routes to.
    pub(crate) fn new(address: Ipv4Addr) -> Self {
        let link = format!("to-{}", address.octets()[3]);
        let space = Self::plug(&link, address);
        ip(&format!("addr add 169.254.1.1/32 dev {link}"));
        ip(&format!("route add {address}/32 dev {link}"));
        space.run(move || {
            ip(&format!("addr add {address}/32 dev eth0"));
            ip("route add 169.254.1.1 dev eth0");
            ip("route add default via 169.254.1.1 dev eth0");
        });
        space
    }

    /// Makes a machine on a network that it shares with others like it.
    pub(crate) fn neighbour(last: u8) -> Self {
        let port = format!("port-{last}");
        let space = Self::plug(&port, Ipv4Addr::new(192, 168, 77, last));
        ip(&format!("link set {port} master switch"));
        space.run(move || {
            ip(&format!("addr add 192.168.77.{last}/24 dev eth0"));
            ip(&format!("addr add fd00:77::{last}/64 dev eth0 nodad"));
        });
        space
    }

    /// Does something in there.
    pub(crate) fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> T {
        let (tell, told) = channel();
        self.jobs.send(Box::new(move || tell.send(job()).unwrap())).unwrap();
        told.recv().unwrap()
    }

    /// Serves TCP and UDP; each answer says which pod it is and who asked.
    pub(crate) fn serve(&self) -> Target {
        let address = self.address;
        let own = address.octets()[3];
        self.run(move || {
            let listener = TcpListener::bind((address, 8080)).unwrap();
            let socket = UdpSocket::bind((address, 8080)).unwrap();
            std::thread::spawn(move || {
                for stream in listener.incoming() {
                    std::thread::spawn(move || converse(stream.unwrap(), own));
                }
            });
            std::thread::spawn(move || {
                let mut question = [0; 9];
                while let Ok((_, client)) = socket.recv_from(&mut question) {
                    socket.send_to(&[own], client).unwrap();
                }
            });
        });
        Target { address, port: 8080 }
    }
}

/// Says which pod this is and who asks, then whatever the client says. One that goes early is none of our business.
pub(crate) fn converse(mut stream: TcpStream, own: u8) -> Option<()> {
    let SocketAddr::V4(peer) = stream.peer_addr().ok()? else { return None };
    let [a, b, c, d] = peer.ip().octets();
    stream.write_all(&[own, a, b, c, d]).ok()?;
    let mut heard = [0];
    while stream.read(&mut heard).ok()? > 0 {
        stream.write_all(&heard).ok()?;
    }
    Some(())
}

/// Which pod answers, and whom it sees.
pub(crate) fn ask(address: Ipv4Addr, port: u16) -> std::io::Result<(u8, Ipv4Addr)> {
    begin(address, port).map(|(_, answer)| answer)
}

/// A connection, and what it was greeted with.
pub(crate) fn begin(address: Ipv4Addr, port: u16) -> std::io::Result<(TcpStream, (u8, Ipv4Addr))> {
    let mut stream = TcpStream::connect_timeout(&(address, port).into(), TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut answer = [0; 5];
    stream.read_exact(&mut answer)?;
    let [pod, a, b, c, d] = answer;
    Ok((stream, (pod, Ipv4Addr::new(a, b, c, d))))
}

pub(crate) fn ask_often(address: Ipv4Addr, port: u16) -> Vec<(u8, Ipv4Addr)> {
    (0..30).map(|_| ask(address, port).unwrap()).collect()
}

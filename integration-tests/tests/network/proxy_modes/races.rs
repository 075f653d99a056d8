//! Clients who come at a bad moment: before their node has heard of a new Service, or of the end of a pod.

use std::io::{ErrorKind, Read as _, Result, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::mpsc::{TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use proxy::model::{Cidr, Front, Masquerade, Model, Protocol, Target};
use proxy::proxier::Mode;

use super::netns::{Space, TIMEOUT, ask, ip};
use super::{CLIENT, CLUSTER, NODE, Served, model, rules};

/// In which the first packets of all clients are on their way.
const MOMENT: Duration = Duration::from_millis(100);

/// Ten clients at once, where the caller is.
fn crowd(address: Ipv4Addr, port: u16) -> Vec<JoinHandle<Result<(u8, Ipv4Addr)>>> {
    (0..10).map(|_| std::thread::spawn(move || ask(address, port))).collect()
}

fn all_answered<T>(asking: impl IntoIterator<Item = JoinHandle<Result<T>>>) {
    for client in asking {
        client.join().unwrap().unwrap_or_else(|error| panic!("{error}\n{}", rules()));
    }
}

/// They wait until the Service is known.
pub(super) fn new_service(mode: Mode) {
    // Where this machine has the whole range, it refuses them.
    if mode == Mode::Userspace {
        return;
    }
    let (five, pod) = (Space::new([10, 244, 0, 5].into()), Space::new([10, 244, 0, 8].into()));
    let (target, mut served) = (five.serve(), Served::new(mode));
    served.set(Model::default());
    let begin = || {
        let ask = || TcpStream::connect_timeout(&(CLUSTER, 80).into(), 10 * TIMEOUT).map(drop);
        std::thread::spawn(ask)
    };
    let asking = [begin(), pod.run(begin)];
    std::thread::sleep(MOMENT);
    served.set(model(&[&target], None, Masquerade::Always));
    all_answered(asking);
}

/// While a node begins to serve its first Service, whoever gets through stays connected, and no stranger does.
pub(super) fn first_service(mode: Mode) {
    let (five, stranger) = (Space::new([10, 244, 0, 5].into()), Space::new(CLIENT));
    let (target, mut served) = (five.serve(), Served::new(mode));
    let mut limited = model(&[&target], None, Masquerade::Always);
    let port = limited.fronts.get_mut(&Front::NodePort(Protocol::Tcp, 30080)).unwrap();
    port.sources = vec![Cidr { base: NODE, prefix: 32 }];
    let knock = || {
        let (stop, stopped) = channel::<()>();
        let knocking = std::thread::spawn(move || {
            let goes_on = || stopped.try_recv() == Err(TryRecvError::Empty);
            let connect = || TcpStream::connect_timeout(&(NODE, 30080).into(), MOMENT).ok();
            let tries = std::iter::from_fn(|| goes_on().then(connect));
            tries.flatten().take(20).collect::<Vec<_>>()
        });
        (stop, knocking)
    };
    let clients = [knock(), stranger.run(knock)];
    served.set(limited);
    std::thread::sleep(MOMENT);
    let talk = |mut stream: TcpStream| {
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(b"x")?;
        stream.read_exact(&mut [0; 6])
    };
    let [own, strange] = clients.map(|(stop, knocking)| {
        drop(stop);
        knocking.join().unwrap().into_iter().map(talk).collect::<Vec<_>>()
    });
    assert!(own.iter().all(Result::is_ok), "{own:?}");
    // What copies has to take a connection to see whose it is.
    let is_closed = |talked: &Result<()>| talked.is_err() && mode == Mode::Userspace;
    assert!(strange.iter().all(is_closed), "{strange:?}");
}

/// Nobody listens in a pod any more: clients get another one.
pub(super) fn dead_pod(mode: Mode) {
    // IPVS passes a refusal on.
    if mode == Mode::Ipvs {
        return;
    }
    let (five, six) = (Space::new([10, 244, 0, 5].into()), Space::new([10, 244, 0, 6].into()));
    let (client, pod) = (Space::new(CLIENT), Space::new([10, 244, 0, 8].into()));
    let (alive, dead) = (five.serve(), Target { address: six.address, port: 8080 });
    let mut served = Served::new(mode);
    served.set(model(&[&alive, &dead], None, Masquerade::Always));
    let mut asking = crowd(CLUSTER, 80);
    asking.extend(pod.run(|| crowd(CLUSTER, 80)));
    asking.extend(client.run(|| crowd(NODE, 30080)));
    std::thread::sleep(MOMENT);
    served.set(model(&[&alive], None, Masquerade::Always));
    all_answered(asking);
}

/// An error of ICMP is forgiven once as well; a refusal that lasts is told, and at once where there is no other pod.
pub(super) fn limits() {
    let (six, client) = (Space::new([10, 244, 0, 6].into()), Space::new(CLIENT));
    let dead = Target { address: six.address, port: 8080 };
    let mut served = Served::new(Mode::Nftables);
    for (pods, is_late) in [(&[&dead, &dead][..], true), (&[&dead], false)] {
        served.set(model(pods, None, Masquerade::Always));
        let begun = Instant::now();
        assert_eq!(ask(CLUSTER, 80).unwrap_err().kind(), ErrorKind::ConnectionRefused);
        assert_eq!(begun.elapsed() > Duration::from_millis(900), is_late, "{}", rules());
    }

    let alive = six.serve();
    served.set(model(&[&alive, &alive], None, Masquerade::Always));
    let nft = |words: &'static str| {
        six.run(move || std::process::Command::new("nft").arg(words).status().unwrap());
    };
    nft(
        "add table ip t; add chain ip t c { type filter hook input priority 0; }; add rule ip t c reject with icmp type net-unreachable",
    );
    let asking = client.run(|| vec![std::thread::spawn(|| ask(NODE, 30080))]);
    std::thread::sleep(MOMENT);
    nft("delete table ip t");
    all_answered(asking);
}

/// A pod that says nothing leaves its Service: those who wait for it get another one.
pub(super) fn silent_pod() {
    let (five, six) = (Space::new([10, 244, 0, 5].into()), Space::new([10, 244, 0, 6].into()));
    let (alive, silent) = (five.serve(), six.serve());
    six.run(|| ip("route del default"));
    let mut served = Served::new(Mode::Nftables);
    served.set(model(&[&silent], None, Masquerade::Never));
    let asking = Space::new(CLIENT).run(|| crowd(NODE, 30080));
    std::thread::sleep(MOMENT);
    served.set(model(&[&alive], None, Masquerade::Never));
    all_answered(asking);
}

//! Packets that are on their way through the rules at the instant when a proxy that has started again replaces them.

use std::net::{Ipv4Addr, UdpSocket};
use std::process::Command;
use std::sync::mpsc::{TrySendError, sync_channel};

use proxy::model::{Cidr, Masquerade};
use proxy::proxier::Mode;
use proxy::proxier::nftables::Networks;

use super::netns::{Space, TIMEOUT, ask};
use super::{CLUSTER, Served, five_hears_six, model, rules};

/// With rules that look only once, one in some dozens meets a packet at the wrong instant.
const REPLACEMENTS: usize = 400;
const PODS: Cidr = Cidr { base: Ipv4Addr::new(10, 244, 0, 0), prefix: 16 };

/// No new flow misses its pod.
pub(super) fn services() {
    let five = Space::new([10, 244, 0, 5].into());
    let model = model(&[&five.serve()], None, Masquerade::Always);
    Served::new(Mode::Nftables).set(model.clone());
    let rules = proxy::model::ruleset::ruleset(&model, true);
    let services = Cidr { base: CLUSTER, prefix: 16 };
    meanwhile(
        || proxy::proxier::nftables::rebuild(&rules, Networks { pods: PODS, services }),
        || {
            let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
            socket.send_to(b"?", (CLUSTER, 53)).unwrap();
            socket.recv(&mut [0]).expect("every flow is answered");
        },
    );
}

/// What others have put into our table goes, even if it is in the way.
pub(super) fn strange() {
    let five = Space::new([10, 244, 0, 5].into());
    let model = model(&[&five.serve()], None, Masquerade::Always);
    Served::new(Mode::Nftables).set(model.clone());
    let ours = rules();
    for added in [
        "add chain ip ironclad theirs { type filter hook output priority 5; policy drop; }",
        "add rule ip ironclad output tcp dport { 80, 81 } drop",
    ] {
        assert!(Command::new("nft").arg(added).status().unwrap().success(), "{added}");
        Served::new(Mode::Nftables).set(model.clone());
        assert_eq!(ask(CLUSTER, 80).unwrap().0, 5);
        assert_eq!(rules().lines().count(), ours.lines().count(), "{}", rules());
    }
}

/// No packet slips past a policy.
pub(super) fn policies() {
    let spaces = [5, 6, 7].map(|last| Space::new([10, 244, 0, last].into()));
    let policies = five_hears_six(&spaces);
    let replace =
        || proxy::proxier::nftables::network_policy::rebuild(&policies, Some(PODS), Mode::Nftables);
    replace().unwrap();
    let [five, six, seven] =
        spaces.each_ref().map(|space| space.run(|| UdpSocket::bind("0.0.0.0:9").unwrap()));
    let to = (spaces[0].address, 9);
    meanwhile(replace, || assert_eq!(seven.send_to(b"?", to).unwrap(), 1));
    six.send_to(b"?", to).unwrap();
    five.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(
        five.recv_from(&mut [0]).unwrap().1.ip(),
        spaces[1].address,
        "the first to be heard"
    );
}

/// Sends for as long as another thread replaces. No packet meets two replacements, as none meets two starts of a proxy.
fn meanwhile(replace: impl Fn() -> anyhow::Result<()> + Send, send: impl Fn()) {
    std::thread::scope(|threads| {
        let (sent, between) = sync_channel(0);
        threads.spawn(move || between.iter().take(REPLACEMENTS).for_each(|()| replace().unwrap()));
        while sent.try_send(()) != Err(TrySendError::Disconnected(())) {
            send();
        }
    });
}

//! Packets in flight while a restarted proxy replaces its nftables rules.

use std::net::{Ipv4Addr, UdpSocket};
use std::process::Command;
use std::sync::mpsc::{TrySendError, sync_channel};

use proxy::ProxyMode;
use proxy::model::ruleset::{Balancer, build_ruleset};
use proxy::model::{Cidr, Masquerade};
use proxy::proxier::nftables::network_policy::LocalPods;
use proxy::proxier::nftables::{self, ClusterCidrs, NodeSets};

use super::netns::{Netns, TIMEOUT, probe};
use super::{CLUSTER_IP, TestProxy, allow_six_to_five, model, rules};

/// With single-lookup rules, about one replacement in a few dozen loses a packet.
const REPLACEMENTS: usize = 400;
const PODS: Cidr = Cidr { base: Ipv4Addr::new(10, 244, 0, 0), prefix: 16 };

/// No new connection misses its endpoint.
pub(super) fn no_connection_is_lost() {
    let five = Netns::new([10, 244, 0, 5].into());
    let model = model(&[&five.serve()], None, Masquerade::Always);
    TestProxy::new(ProxyMode::Nftables).set(model.clone());

    let rules = build_ruleset(&model, Balancer::Nftables);
    let services = Cidr { base: CLUSTER_IP, prefix: 16 };
    send_while_replacing(
        || nftables::rebuild(&rules, &ClusterCidrs::new(PODS, services), &NodeSets::default()),
        || {
            let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
            socket.send_to(b"?", (CLUSTER_IP, 53)).unwrap();
            socket.recv(&mut [0]).expect("every datagram gets a reply");
        },
    );
}

/// A full resync removes foreign chains and rules from the proxy's table.
pub(super) fn foreign_rules_are_removed() {
    let five = Netns::new([10, 244, 0, 5].into());
    let model = model(&[&five.serve()], None, Masquerade::Always);
    TestProxy::new(ProxyMode::Nftables).set(model.clone());

    let original_rules = rules();
    for added in [
        "add chain ip ironclad theirs { type filter hook output priority 5; policy drop; }",
        "add rule ip ironclad output tcp dport { 80, 81 } drop",
    ] {
        assert!(Command::new("nft").arg(added).status().unwrap().success(), "{added}");
        TestProxy::new(ProxyMode::Nftables).set(model.clone());
        assert_eq!(probe(CLUSTER_IP, 80).unwrap().0, 5);
        assert_eq!(rules().lines().count(), original_rules.lines().count(), "{}", rules());
    }
}

/// No packet bypasses a NetworkPolicy.
pub(super) fn no_packet_bypasses_policy() {
    let namespaces = [5, 6, 7].map(|last| Netns::new([10, 244, 0, last].into()));
    let policies = allow_six_to_five(&namespaces);
    let replace = || {
        proxy::proxier::nftables::network_policy::rebuild(
            &policies,
            Some(LocalPods::NodeCidr(PODS)),
            ProxyMode::Nftables,
            53,
        )
    };
    replace().unwrap();

    let [five, six, seven] =
        namespaces.each_ref().map(|netns| netns.run(|| UdpSocket::bind("0.0.0.0:9").unwrap()));
    let to = (namespaces[0].address, 9);
    send_while_replacing(replace, || assert_eq!(seven.send_to(b"?", to).unwrap(), 1));
    six.send_to(b"?", to).unwrap();
    five.set_read_timeout(Some(TIMEOUT)).unwrap();

    assert_eq!(
        five.recv_from(&mut [0]).unwrap().1.ip(),
        namespaces[1].address,
        "the first datagram received must be the allowed one"
    );
}

/// Calls `send` repeatedly while another thread calls `replace`. Each packet overlaps at most one
/// replacement, as with real proxy restarts.
fn send_while_replacing(replace: impl Fn() -> Result<(), proxy::Error> + Send, send: impl Fn()) {
    std::thread::scope(|threads| {
        let (trigger, triggers) = sync_channel(0);
        threads.spawn(move || triggers.iter().take(REPLACEMENTS).for_each(|()| replace().unwrap()));
        while trigger.try_send(()) != Err(TrySendError::Disconnected(())) {
            send();
        }
    });
}

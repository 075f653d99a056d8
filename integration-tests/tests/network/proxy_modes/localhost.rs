//! NodePorts on 127.0.0.1, and the cluster DNS address beside a DNS server of the host.

use std::net::Ipv4Addr;

use anyhow::ensure;
use proxy::ProxyMode;

use super::netns::{Netns, ip, probe, probe_udp, serve};
use super::node::{DNS, DNS_PORT, NODE_PORT, TestNode, command, set_sysctl, wait_for_proxy};
use super::{CLIENT, NODE, config};

const LOCALHOST: Ipv4Addr = Ipv4Addr::LOCALHOST;

/// The IDs that the host's own server and the cluster DNS reply with.
const HOST: u8 = 1;
const CLUSTER_DNS: u8 = 2;

pub(crate) fn node_ports(mode: ProxyMode) {
    let neighbor = Netns::new(CLIENT);
    let mut node = TestNode::start(config(mode));
    assert_eq!(probe(LOCALHOST, NODE_PORT).unwrap().0, 5);
    assert_eq!(probe_udp(LOCALHOST, NODE_PORT).unwrap(), 5);

    // CVE-2020-8558: a host on the same link routes 127.0.0.1 to the node.
    serve(LOCALHOST, 9000, HOST);
    neighbor.run(|| {
        ip("addr flush dev lo");
        ip("route add 127.0.0.1 via 169.254.1.1 dev eth0");
        set_sysctl("conf/all/route_localnet", "1");
    });
    let attack_succeeds = || neighbor.run(|| probe(LOCALHOST, 9000)).is_ok();
    assert!(!attack_succeeds());

    node.api.remove("", "services", "ns", "web");
    wait_for_proxy("the port is closed", || {
        ensure!(probe(LOCALHOST, NODE_PORT).is_err());
        Ok(())
    });

    // The protection must not depend on any rule.
    node.stop_proxy();
    command("nft flush ruleset").unwrap();
    assert!(!attack_succeeds());

    set_sysctl("conf/all/route_localnet", "1");
    assert!(attack_succeeds(), "the attack works with the sysctl that kube-proxy sets");
}

pub(crate) fn dns_beside_host_server(mode: ProxyMode) {
    let node = TestNode::start(config(mode));

    // Both binds fail if the proxy has taken port 53.
    serve(DNS, DNS_PORT, CLUSTER_DNS);
    serve(Ipv4Addr::UNSPECIFIED, 53, HOST);

    for (address, id) in [(DNS, CLUSTER_DNS), (NODE, HOST)] {
        assert_eq!(probe(address, 53).unwrap().0, id);
        assert_eq!(node.client.run(move || probe(address, 53)).unwrap().0, id);
    }
    assert_eq!(probe_udp(DNS, 53).unwrap(), CLUSTER_DNS);
    assert_eq!(node.client.run(|| probe_udp(DNS, 53)).unwrap(), CLUSTER_DNS);
}

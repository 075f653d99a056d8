//! Other software removes or changes what the proxy has configured on the host.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::ensure;
use proxy::ProxyMode;
use serde_json::json;

use super::netns::{Netns, ip, probe, probe_udp, serve};
use super::node::{
    DNS, DNS_PORT, TestNode, command, put_service, set_sysctl, shell, wait_for_proxy,
};
use super::{CLIENT, CLUSTER_IP, NODE, config, rules};

/// Far below the interval of the periodic check, so that only a notification can meet it.
const NOTIFIED_REPAIR_MAX: Duration = Duration::from_secs(3);

/// Longer than the interval at which routes and addresses are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(6);

const KINDS: [&str; 7] = ["nftables", "firewall", "route", "address", "link", "sysctl", "ipvs"];

/// Returns the words of the ruleset, sorted because the order of tables and elements can vary.
fn sorted_rules() -> Vec<String> {
    let mut words: Vec<String> = rules().split([' ', ',', '\n', '\t']).map(String::from).collect();
    words.sort();
    words
}

pub(crate) fn tables_are_restored(mode: ProxyMode) {
    let node = TestNode::start(config(mode));

    // The proxy's own changes are not repairs.
    put_service(&node.api, "other", ([10, 96, 0, 8].into(), 80), None, (node.web.address, 8080));
    wait_for_proxy("the new Service works", || {
        ensure!(node.client_reaches([10, 96, 0, 8].into(), 80));
        Ok(())
    });
    shell("nft add table ip unrelated; nft delete table ip unrelated");
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!(node.repairs("nftables"), 0);

    let intact = sorted_rules();
    for change in [
        "flush ruleset",
        "delete table ip ironclad-policies",
        "flush table ip ironclad",
        "flush chain ip ironclad hook.postrouting.100",
        "delete chain ip ironclad-policies hook.forward.10",
        "delete element ip ironclad-policies isolated-in { 10.244.0.6 }",
        "insert rule ip ironclad-policies forward accept",
        "add chain ip ironclad hook.forward.0 { policy drop; }",
        "add table ip ironclad-policies { flags dormant; }",
    ] {
        let before = node.repairs("nftables");
        shell(&format!("nft '{change}'"));

        let elapsed = wait_for_proxy(change, || {
            let found = sorted_rules();
            ensure!(found == intact, "{found:#?}");
            Ok(())
        });
        assert!(elapsed < NOTIFIED_REPAIR_MAX, "{change}: {elapsed:?}");
        assert!(node.repairs("nftables") > before, "{change}");
    }

    let repairs = node.repairs("nftables");
    assert!(node.client_reaches(CLUSTER_IP, 80));
    assert!(!node.client_reaches(node.isolated.address, 8080));
    assert_eq!(node.repairs("nftables"), repairs, "a repair causes no further repair");
}

/// Returns the host's network configuration. Addresses appear as routes of the local table.
fn network_state() -> Vec<String> {
    let mut state = String::new();
    for object in ["route show table all", "rule", "neigh show nud permanent"] {
        state += &command(&format!("ip -4 {object}")).unwrap();
    }

    for name in ["ip_forward", "conf/uplink/forwarding", "conf/ironclad.vxlan/rp_filter"] {
        let value = std::fs::read_to_string(format!("/proc/sys/net/ipv4/{name}"));
        state += &format!("{name} {:?}\n", value.ok());
    }

    // Routes differ in their protocol, depending on who added them.
    let line = |line: &str| line.replace("proto static", "").split_whitespace().collect::<String>();
    let mut lines: Vec<String> = state.lines().map(line).collect();
    lines.sort();
    lines
}

pub(crate) fn network_state_is_restored(mode: ProxyMode) {
    // Move the node's address to a link with one neighbor. Another node is behind a router.
    ip(&format!("addr del {NODE}/32 dev lo"));
    let _switch = Netns::with_veth("uplink", CLIENT);
    ip(&format!("addr add {NODE}/24 dev uplink"));

    let node = TestNode::start(config(mode));
    for (name, cidr, address) in
        [("near", "10.244.1.0/24", "192.168.77.2"), ("far", "10.244.2.0/24", "198.51.100.1")]
    {
        node.api.put(
            "",
            "nodes",
            json!({
                "metadata": {"name": name},
                "spec": {"podCIDR": cidr},
                "status": {"addresses": [{"type": "InternalIP", "address": address}]},
            }),
        );
    }

    std::thread::sleep(CHECK_INTERVAL);
    assert_eq!(KINDS.map(|kind| node.repairs(kind)), [0; 7], "nothing was changed yet");
    let intact = network_state();

    let restored = |change: &str| {
        wait_for_proxy(change, || {
            let found = network_state();
            ensure!(found == intact, "{found:#?}");
            Ok(())
        })
    };

    for arguments in ["route del 10.96.0.0/16", "route del 10.244.0.5", "route del 10.244.1.0/24"] {
        ip(arguments);
    }
    ip(&format!("addr del {DNS}/32 dev lo"));
    ip("addr flush dev veth7");
    set_sysctl("ip_forward", "0");
    if mode == ProxyMode::Ipvs {
        ip("addr flush dev kube-ipvs0");
    }
    restored("routes, addresses and forwarding");

    if mode == ProxyMode::Ipvs {
        // This is the state after a sync that ran while the DNS address was missing.
        ip(&format!("addr add {DNS}/32 dev kube-ipvs0"));
        ip(&format!("addr del {DNS}/32 dev lo"));
        restored("the DNS address on the loopback interface");
    }

    ip("link del ironclad.vxlan");
    ip("link set veth5 down");
    match mode {
        ProxyMode::Nftables => {}
        ProxyMode::Userspace => ip("link del ironclad.svc"),
        ProxyMode::Ipvs => ip("link del kube-ipvs0"),
    }
    restored("links");

    ip("rule del priority 8472");
    set_sysctl("conf/uplink/forwarding", "0");
    restored("the routing rule and the uplink's forwarding");

    ip("neigh flush dev ironclad.vxlan nud permanent");
    restored("VXLAN neighbors");

    assert!(node.client_reaches(CLUSTER_IP, 80));
    for kind in ["route", "address", "link", "sysctl"] {
        assert!(node.repairs(kind) > 0, "{kind}");
    }
}

/// With `services = false`, everything but Services keeps working.
pub(crate) fn services_can_be_disabled() {
    let outside = Netns::new(CLIENT);
    outside.serve();
    let node = TestNode::start(proxy::Config { services: false, ..config(ProxyMode::Nftables) });
    serve(DNS, DNS_PORT, 2);

    assert!(!rules().contains(&CLUSTER_IP.to_string()), "{}", rules());
    assert!(!shell("ip route").contains("10.96.0.0/16"));

    assert!(node.client_reaches(node.web.address, 8080));
    assert!(!node.client_reaches(node.isolated.address, 8080));
    assert_eq!(node.client.run(|| probe_udp(DNS, 53)).unwrap(), 2);

    let (_, source) = node.client.run(|| probe(CLIENT, 8080)).unwrap();
    assert_eq!(source, Ipv4Addr::new(169, 254, 1, 1), "pod egress is masqueraded");
}

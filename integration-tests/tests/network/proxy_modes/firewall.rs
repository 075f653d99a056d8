//! Host firewalls that drop forwarded and incoming packets by default.

use std::net::Ipv4Addr;

use anyhow::ensure;
use proxy::ProxyMode;
use tokio_util::sync::CancellationToken;

use super::netns::{Netns, probe, probe_udp, serve};
use super::node::{DNS, DNS_PORT, NODE_PORT, TestNode, put_service, shell, wait_for_proxy};
use super::perimeter::NEIGHBOR;
use super::{CLIENT, CLUSTER_IP, NODE, config, rules};

/// The cluster IP of a Service whose endpoint is the host, like the API server's.
const API_IP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 1);

fn own_rule_count() -> usize {
    rules().matches("added by ironclad").count()
}

/// Starts a dual-stack node whose host serves DNS, the API and SSH.
fn start_node() -> TestNode {
    let node = TestNode::start(proxy::Config {
        pod_cidr: "10.244.0.0/16,fd00:244::/56".parse().unwrap(),
        service_cidr: "10.96.0.0/16,fd00:96::/112".parse().unwrap(),
        ..config(ProxyMode::Nftables)
    });

    serve(DNS, DNS_PORT, 2);
    serve(Ipv4Addr::UNSPECIFIED, 6443, 1);
    serve(Ipv4Addr::UNSPECIFIED, 22, 1);
    put_service(&node.api, "api", (API_IP, 443), None, (NODE, 6443));
    node
}

/// Cluster traffic passes, while policies and the firewall still stop the rest.
fn assert_only_cluster_traffic_passes(node: &TestNode) {
    wait_for_proxy("a pod reaches the API server", || {
        ensure!(node.client_reaches(API_IP, 443));
        Ok(())
    });
    assert!(node.client_reaches(node.web.address, 8080), "{}", rules());
    assert!(node.client_reaches(CLUSTER_IP, 80));
    assert_eq!(node.client.run(|| probe_udp(DNS, 53)).unwrap(), 2);

    let outside = Netns::new(CLIENT);
    assert_eq!(outside.run(|| probe(NODE, NODE_PORT)).unwrap().0, 5);

    let web = node.web.address;
    assert!(outside.run(move || probe(web, 8080)).is_ok(), "its network is trusted");
    let neighbor = Netns::new(NEIGHBOR);
    assert_eq!(neighbor.run(|| probe(NODE, NODE_PORT)).unwrap().0, 5);
    assert!(neighbor.run(move || probe(web, 8080)).is_err());

    assert!(!node.client_reaches(node.isolated.address, 8080));
    assert!(!node.client_reaches(NODE, 22));
    assert!(!node.client_reaches(DNS, 22));
}

fn purge(mut node: TestNode) {
    node.stop_proxy();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let ctx = daemon::Context::new(CancellationToken::new());
    runtime.block_on(proxy::proxier::cleanup(&ctx)).unwrap();
}

/// An `inet` table that exists before the proxy starts.
pub(crate) fn native_nftables() {
    const LOAD: &str = "nft 'flush ruleset; table inet filter {
        chain input { type filter hook input priority 0; ct state established accept; counter reject; }
        chain forward { type filter hook forward priority 0; policy drop; tcp dport 23 drop; }; }'";

    shell(LOAD);
    let firewall = rules();
    let node = start_node();
    assert_only_cluster_traffic_passes(&node);
    assert_eq!(node.repairs("firewall"), 0);

    // The proxy adds nothing to the table of firewalld's panic mode.
    shell(
        "nft 'table inet firewalld_policy_drop {
            chain input { type filter hook input priority 9; policy drop; }; }'",
    );
    std::thread::sleep(std::time::Duration::from_secs(1));
    assert_eq!(own_rule_count(), 6, "{}", rules());

    // A reload, as by `systemctl reload nftables`.
    shell(LOAD);
    wait_for_proxy("the accept rules are back", || {
        let found = own_rule_count();
        ensure!(found == 6, "{found} rules");
        Ok(())
    });
    wait_for_proxy("the repair is counted", || {
        ensure!(node.repairs("firewall") > 0);
        Ok(())
    });

    purge(node);
    assert_eq!(rules(), firewall);
}

/// Docker or ufw starts after the proxy.
pub(crate) fn iptables() {
    let node = start_node();
    shell(
        "for tool in iptables-nft ip6tables-nft; do
             $tool -P FORWARD DROP; $tool -P INPUT DROP
             $tool -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT
         done",
    );
    assert_only_cluster_traffic_passes(&node);

    // iptables can still read its table, and write it back.
    let list = || shell("iptables-nft -S; ip6tables-nft -S");
    let listed = list();
    assert!(
        listed.contains("-A INPUT -s 10.244.0.0/16 -m conntrack --ctorigdst 10.96.0.0/16"),
        "{listed}"
    );
    assert!(listed.contains("-A FORWARD -d 10.244.0.0/16 -m mark --mark 0x40/0x40"), "{listed}");
    assert!(listed.contains("--ctorigdst fd00:96::/112"), "{listed}");
    shell("iptables-nft-save | iptables-nft-restore");

    // A rule that the administrator appends still takes effect.
    shell("iptables-nft -A FORWARD -s 10.244.0.7 -j DROP; iptables-nft -A FORWARD -j REJECT");
    wait_for_proxy("the administrator's rule applies", || {
        ensure!(!node.client_reaches(node.web.address, 8080));
        Ok(())
    });
    assert!(node.web.run(|| probe(CLUSTER_IP, 80)).is_ok());
    assert_eq!(list().matches("added by ironclad").count(), 6, "{}", list());

    purge(node);
    assert!(!list().contains("ironclad"), "{}", list());
    assert!(list().contains("-A FORWARD -j REJECT"));
}

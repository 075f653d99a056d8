//! Tests of path selection, against a simulated interface.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};
use well_known::annotations::WIREGUARD;
use well_known::wireguard::RELAY_LABEL;

use super::*;

const LOCAL: u8 = 9;

fn key(id: u8) -> PublicKey {
    PublicKey([id; 32])
}

/// Returns the node `nID`, which has the key, pod CIDR and address with that number. IDs 1 and 2
/// are relays. `state` overrides fields of its annotation.
fn node(id: u8, state: Value) -> Node {
    let mut annotation =
        json!({"key": key(id).to_base64(), "port": 51871, "mtu": 1420, "relays": ["n1", "n2"]});
    for (field, value) in state.as_object().into_iter().flatten() {
        annotation[field] = value.clone();
    }

    let node = json!({
        "metadata": {
            "name": format!("n{id}"),
            "labels": {RELAY_LABEL: (id <= 2).to_string()},
            "annotations": {WIREGUARD: annotation.to_string()},
        },
        "spec": {"podCIDR": format!("10.244.{id}.0/24")},
        "status": {"addresses": [{"type": "InternalIP", "address": format!("192.0.2.{id}")}]},
    });
    client::json::from_value(node).unwrap()
}

fn plain(ids: &[u8]) -> Vec<Node> {
    ids.iter().map(|id| node(*id, Value::Null)).collect()
}

fn members(others: Vec<Node>) -> Members {
    let nodes = Vec::from_iter(others.into_iter().chain(plain(&[LOCAL])).map(Arc::new));
    Members::new(&nodes, "n9", &["10.244.0.0/16".parse().unwrap()])
}

/// The mesh of the local node, with a simulated interface.
struct Simulation {
    members: Members,
    mesh: Mesh,
    peers: BTreeMap<PublicKey, PeerState>,
    is_enforced: bool,
    now: Now,
}

impl Simulation {
    fn new(others: Vec<Node>) -> Self {
        let mut simulation = Self {
            members: members(others),
            mesh: Mesh::default(),
            peers: BTreeMap::new(),
            is_enforced: true,
            now: Now::default(),
        };
        simulation.after(1);
        simulation
    }

    /// Lets time pass, and then applies and returns the plan.
    fn after(&mut self, seconds: u32) -> Plan {
        self.now.monotonic += Duration::from_secs(seconds.into());
        self.now.unix_s += i64::from(seconds);
        self.mesh.observe(&self.members, &self.peers, self.now);
        let plan = self.mesh.plan(&self.members, &self.peers, 1420, self.is_enforced, self.now);

        self.peers.retain(|key, _| plan.peers.contains_key(key));
        for (key, config) in &plan.peers {
            let peer = self.peers.entry(*key).or_default();
            peer.endpoint = config.endpoint.or(peer.endpoint);
            peer.allowed_ips.clone_from(&config.allowed_ips);
        }
        plan
    }

    fn handshake(&mut self, id: u8, source: &str) {
        let peer = self.peers.get_mut(&key(id)).unwrap();
        peer.endpoint = Some(SocketAddr::new(source.parse().unwrap(), 51871));
        peer.handshake_s = self.now.unix_s;
        peer.received_bytes += 148;
    }

    /// Lets time pass, pings the silent nodes, and has the nodes `responding` respond.
    fn probe_for(&mut self, seconds: u32, responding: &[u8]) {
        for _ in 0..seconds {
            self.after(1);
            for name in self.mesh.silent_nodes(self.now) {
                self.mesh.record_probe(&name, self.now);
                for id in responding.iter().filter(|id| name == format!("n{id}")) {
                    self.peers.get_mut(&key(*id)).unwrap().received_bytes += 32;
                }
            }
        }
    }

    /// Returns the key that may send from `cidr`.
    fn sender_of(&mut self, cidr: &str) -> Option<u8> {
        self.after(1);
        let cidr: IpNet = cidr.parse().unwrap();
        self.peers
            .iter()
            .find(|(_, peer)| peer.allowed_ips.contains(&cidr))
            .map(|(key, _)| key.0[0])
    }
}

#[test]
fn node_without_a_handshake_is_reached_through_the_first_relay_that_works() {
    let mut simulation = Simulation::new(plain(&[1, 2, 3]));
    simulation.handshake(1, "192.0.2.1");
    simulation.handshake(2, "192.0.2.2");
    assert_eq!(simulation.sender_of("10.244.3.0/24"), Some(1));

    (0..RELAY_MISSES_MAX).for_each(|_| simulation.mesh.record_ping("n1", false));
    assert_eq!(simulation.sender_of("10.244.3.0/24"), Some(2));

    simulation.handshake(3, "198.51.100.7");
    assert_eq!(simulation.sender_of("10.244.3.0/24"), Some(3));

    simulation.after(210);
    simulation.handshake(2, "192.0.2.2");
    assert_eq!(simulation.sender_of("10.244.3.0/24"), Some(2));
}

#[test]
fn direct_path_that_stays_silent_moves_to_a_relay_until_the_next_handshake() {
    let mut simulation = Simulation::new(plain(&[1, 3]));
    simulation.handshake(1, "192.0.2.1");
    simulation.handshake(3, "192.0.2.3");

    simulation.probe_for(28, &[1]);
    assert_eq!(simulation.sender_of("10.244.3.0/24"), Some(3));
    simulation.probe_for(2, &[1]);
    assert_eq!(simulation.sender_of("10.244.3.0/24"), Some(1));

    // The other node does not know of a packet that arrives, so that must not change the path.
    simulation.peers.get_mut(&key(3)).unwrap().received_bytes += 32;
    assert_eq!(simulation.sender_of("10.244.3.0/24"), Some(1));

    simulation.handshake(3, "192.0.2.3");
    assert_eq!(simulation.sender_of("10.244.3.0/24"), Some(3));
}

#[test]
fn direct_path_survives_idleness_and_short_interruptions() {
    let mut simulation = Simulation::new(plain(&[1, 3]));
    simulation.handshake(1, "192.0.2.1");
    simulation.handshake(3, "192.0.2.3");

    // No pings are sent, as with `ping_nodes = false`.
    simulation.after(1);
    simulation.after(60);
    assert_eq!(simulation.sender_of("10.244.3.0/24"), Some(3));

    for _ in 0..4 {
        simulation.probe_for(15, &[1]);
        simulation.probe_for(12, &[1, 3]);
        assert_eq!(simulation.sender_of("10.244.3.0/24"), Some(3));
    }
}

#[test]
fn only_a_labelled_relay_that_both_nodes_reach_is_used() {
    let mut others = plain(&[1, 2, 4]);
    others.push(node(3, json!({"relays": ["n4", "n2"]})));
    let mut simulation = Simulation::new(others);

    simulation.handshake(1, "192.0.2.1");
    simulation.handshake(4, "192.0.2.4");
    assert_eq!(simulation.sender_of("10.244.3.0/24"), Some(3));

    simulation.handshake(2, "192.0.2.2");
    assert_eq!(simulation.sender_of("10.244.3.0/24"), Some(2));
}

#[test]
fn node_without_a_path_keeps_plaintext_only_during_the_switch_over() {
    let mut simulation = Simulation::new(vec![node(3, Value::Null), node(4, json!({"key": "?"}))]);
    simulation.is_enforced = false;
    assert!(simulation.after(1).unreachable.is_empty());

    let plan = simulation.after(15);
    assert_eq!((plan.unreachable, plan.without_key), (vec!["n3".into()], vec!["n4".into()]));
    assert!(plan.encrypted_nodes.is_empty() && !plan.reaches_all);

    simulation.is_enforced = true;
    assert_eq!(simulation.sender_of("10.244.3.0/24"), Some(3));
    assert_eq!(simulation.sender_of("10.244.4.0/24"), None);
}

#[test]
fn switch_over_finishes_when_all_nodes_are_ready_but_not_on_one_workers_word() {
    let relay = 2;
    let worker = 3;

    for (first_id, phases, reaches_all, is_finished) in [
        (worker, &["Ready", "Ready"][..], true, true),
        (worker, &["Ready", "Ready"], false, false),
        (worker, &["Ready", "Pending"], true, false),
        (worker, &["Ready", "Leaving"], true, false),
        (worker, &["Enforced", "Ready"], true, true),
        (worker, &["Enforced"], false, false),
        (worker, &["Enforced", "Pending"], true, false),
        (worker, &["Enforced", "Enforced", "Pending", "Pending"], false, false),
        (worker, &["Enforced", "Enforced", "Pending"], false, true),
        (relay, &["Enforced", "Pending"], false, true),
    ] {
        let others = (first_id..).zip(phases).map(|(id, phase)| node(id, json!({"phase": phase})));
        let members = members(others.collect());
        assert_eq!(members.is_switched_over(reaches_all), is_finished, "{first_id} {phases:?}");
    }
}

#[test]
fn next_key_takes_over_at_its_first_handshake() {
    let mut simulation = Simulation::new(vec![node(3, json!({"nextKey": key(33).to_base64()}))]);
    simulation.handshake(3, "192.0.2.3");
    assert_eq!(simulation.sender_of("10.244.3.0/24"), Some(3));
    assert!(simulation.after(1).awaits_key_change);
    assert!(!simulation.after(20).awaits_key_change, "a node can make its peers poll forever");

    simulation.handshake(33, "192.0.2.3");
    assert_eq!(simulation.sender_of("10.244.3.0/24"), Some(33));
    assert!(!simulation.peers.contains_key(&key(3)));
}

#[test]
fn workers_address_is_routed_only_while_its_packets_come_from_there() {
    let mut simulation = Simulation::new(plain(&[3]));
    simulation.after(1);
    assert_eq!(simulation.sender_of("192.0.2.3/32"), None);

    for (source, sender) in [("198.51.100.7", None), ("192.0.2.3", Some(3)), ("198.51.100.7", None)]
    {
        simulation.handshake(3, source);
        assert_eq!(simulation.sender_of("192.0.2.3/32"), sender, "{source}");
    }

    // Publishing an address moves the endpoint there, but proves nothing.
    simulation.members = members(vec![node(3, json!({"port": 1}))]);
    simulation.after(1);
    simulation.peers.get_mut(&key(3)).unwrap().received_bytes += 1;
    assert_eq!(simulation.sender_of("192.0.2.3/32"), None);
}

#[test]
fn counter_of_another_key_proves_no_address() {
    let endpoint: SocketAddr = "192.0.2.3:51871".parse().unwrap();
    let mut history = History::default();

    for (id, received_bytes, is_proven) in [(3, 0, false), (33, 148, false), (33, 180, true)] {
        let peer = PeerState { endpoint: Some(endpoint), received_bytes, ..PeerState::default() };
        history.observe(key(id), &peer, Now::default());
        assert_eq!(history.proven_address.is_some(), is_proven, "{received_bytes}");
    }
}

#[test]
fn proof_of_one_address_does_not_cover_the_other_ip_family() {
    let mut worker = node(3, Value::Null);
    let addresses =
        ["192.0.2.3", "2001:db8::3"].map(|ip| json!({"type": "InternalIP", "address": ip}));
    worker.status = Some(client::json::from_value(json!({"addresses": addresses})).unwrap());

    let nodes = [worker, node(LOCAL, Value::Null)].map(Arc::new);
    let cidrs: [IpNet; 2] = ["10.244.0.0/16", "fd00:244::/56"].map(|cidr| cidr.parse().unwrap());
    let mut simulation = Simulation::new(Vec::new());
    simulation.members = Members::new(&nodes, "n9", &cidrs);
    assert_eq!(simulation.members.others["n3"].addresses.len(), 2);

    simulation.after(1);
    simulation.after(1);
    simulation.handshake(3, "192.0.2.3");
    assert_eq!(simulation.sender_of("192.0.2.3/32"), Some(3));
    assert_eq!(simulation.sender_of("2001:db8::3/128"), None);
}

#[test]
fn copied_key_address_or_foreign_cidr_is_ignored() {
    let mut thief = node(0, json!({"nextKey": key(3).to_base64()}));
    thief.metadata.labels = None;
    thief.status = node(1, Value::Null).status;
    let mut outsider = node(5, Value::Null);
    outsider.spec.as_mut().unwrap().pod_cidr = Some("0.0.0.0/1".into());

    let copy = node(4, json!({"key": key(1).to_base64()}));
    let mut simulation = Simulation::new([vec![thief, outsider, copy], plain(&[1, 3])].concat());
    simulation.after(1);
    simulation.handshake(0, "192.0.2.1");
    simulation.handshake(3, "192.0.2.3");

    assert_eq!(simulation.sender_of("192.0.2.1/32"), Some(1));
    assert_eq!(simulation.sender_of("10.244.0.0/24"), Some(0));
    assert_eq!(simulation.sender_of("10.244.4.0/24"), None);
    assert_eq!(simulation.sender_of("0.0.0.0/1"), None);
}

#[test]
fn published_endpoints_take_turns_until_one_works() {
    let mut simulation = Simulation::new(vec![node(3, json!({"endpoint": "198.51.100.7:1"}))]);
    let mut endpoint_after = |seconds| {
        simulation.after(seconds);
        simulation.peers[&key(3)].endpoint.unwrap().to_string()
    };
    assert_eq!(
        [1, 6, 6].map(&mut endpoint_after),
        ["192.0.2.3:51871", "198.51.100.7:1", "192.0.2.3:51871"]
    );

    // The address of a NAT is kept, also for an interface that was recreated.
    simulation.handshake(3, "203.0.113.5");
    simulation.after(60);
    simulation.peers.clear();
    simulation.after(1);
    assert_eq!(simulation.peers[&key(3)].endpoint, "203.0.113.5:51871".parse().ok());
}

#[test]
fn route_has_the_smaller_mtu_of_both_nodes() {
    let others = [(3, 1340), (4, 8920), (5, 1)].map(|(id, mtu)| node(id, json!({"mtu": mtu})));
    let plan = Simulation::new(others.into()).after(1);
    assert_eq!(Vec::from_iter(plan.pod_routes.into_values()), [1340, 1420, 1280]);
}

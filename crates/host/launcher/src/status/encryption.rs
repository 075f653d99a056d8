//! The state of pod traffic encryption on this node, from what the nodes have published.

use host::cluster_summary::NodeSummary;
use host::component_status::{ComponentStatus, State};
use host::data_dir::DataDir;
use k8s_openapi::api::core::v1::Node;
use proxy::pod_network::wireguard_state;
use proxy::wireguard::{self, Phase, PodEncryption};

const COMPONENT: &str = "pod encryption";

/// Limit of the node names in a message.
const NAMES_MAX: usize = 8;

/// Returns the row for the node `name`, or `None` if no node uses encryption.
pub(super) fn status(
    data_dir: &DataDir,
    name: &str,
    nodes: &[Node],
    setting: PodEncryption,
) -> Option<ComponentStatus> {
    let degraded = |detail: String| Some(ComponentStatus::new(COMPONENT, State::Degraded, detail));
    let find = |name: &str| nodes.iter().find(|node| node.metadata.name.as_deref() == Some(name));
    let others_in = |is_wanted: fn(Option<Phase>) -> bool| {
        let matching =
            nodes.iter().filter(|node| is_wanted(wireguard_state(node).map(|state| state.phase)));
        let names = matching.filter_map(|node| node.metadata.name.as_deref());
        Vec::from_iter(names.filter(|other| *other != name).take(NAMES_MAX)).join(", ")
    };

    let published = find(name).and_then(wireguard_state);
    if setting == PodEncryption::None {
        let others = others_in(|phase| phase.is_some_and(|phase| phase != Phase::Leaving));
        return match published {
            _ if others.is_empty() => None,
            Some(_) => {
                degraded(format!("off here, but WireGuard stays until it is off on {others}"))
            }
            None => degraded(format!("off here, but on for {others}. Set cluster.pod_encryption")),
        };
    }

    let Some(mut state) = published else {
        return degraded("this node has not published its WireGuard key; see the log".to_owned());
    };

    // A node that is down is no problem of this one, unless it holds up the switch-over.
    if state.phase == Phase::Enforced {
        let is_ready = |name: &String| find(name).is_some_and(|node| NodeSummary::from(node).ready);
        state.unreachable.retain(is_ready);
        state.without_key.retain(is_ready);
    }
    if let Some(problem) = state.problems().first() {
        return degraded(format!("{}. {}", problem.cause, problem.advice));
    }
    if state.phase != Phase::Enforced {
        let others = others_in(|phase| !matches!(phase, Some(Phase::Ready | Phase::Enforced)));
        let cause =
            if others.is_empty() { String::new() } else { format!(", waiting for {others}") };
        return degraded(format!("switching over and still accepting plaintext{cause}"));
    }

    // Only root can read the report.
    let report = wireguard::read_report(&data_dir.wireguard_dir()).unwrap_or_default();
    let mut detail = "WireGuard, plaintext is rejected".to_owned();
    if report.userspace_interface.is_some() {
        detail += "; uses wireguard-go";
    }
    match report.relayed_nodes {
        0 => {}
        1 => detail += "; reaches 1 node through a relay",
        count => detail += &format!("; reaches {count} nodes through a relay"),
    }
    Some(ComponentStatus::new(COMPONENT, State::Ok, detail))
}

//! One-line summaries of the nodes and pods of a cluster.

use k8s_openapi::api::core::v1::{Node, Pod};

/// Maximum number of restarted pods named in the summary.
const MAX_NAMED_PODS: usize = 3;

/// The summary of a node.
#[derive(Debug, Default)]
pub struct NodeSummary {
    /// Its name.
    pub name: String,
    /// Whether its Ready condition is true.
    pub ready: bool,
}

/// The summary of a pod.
#[derive(Debug, Default)]
pub struct PodSummary {
    /// Its name.
    pub name: String,
    /// Its phase, such as `Running`.
    pub phase: String,
    /// The restarts of all its containers.
    pub restarts: i32,
}

impl From<&Node> for NodeSummary {
    fn from(node: &Node) -> Self {
        let conditions = node.status.iter().flat_map(|s| s.conditions.iter().flatten());
        let ready = conditions.into_iter().any(|c| c.type_ == "Ready" && c.status == "True");
        Self { name: node.metadata.name.clone().unwrap_or_default(), ready }
    }
}

impl From<&Pod> for PodSummary {
    fn from(pod: &Pod) -> Self {
        let status = pod.status.clone().unwrap_or_default();
        let containers = status.container_statuses.unwrap_or_default();
        Self {
            name: pod.metadata.name.clone().unwrap_or_default(),
            phase: status.phase.unwrap_or_default(),
            restarts: containers.iter().map(|c| c.restart_count).sum(),
        }
    }
}

/// Formats how many nodes are Ready.
#[must_use]
pub fn nodes_line(nodes: &[NodeSummary]) -> String {
    match nodes {
        [] => "no nodes".to_owned(),
        [only] => format!("node {} {}", only.name, if only.ready { "Ready" } else { "NotReady" }),
        all_nodes => {
            let ready = all_nodes.iter().filter(|n| n.ready).count();
            format!("{ready} of {} nodes Ready", all_nodes.len())
        }
    }
}

/// Formats the number of pods in each state.
#[must_use]
pub fn pods_line(pods: &[PodSummary]) -> String {
    let mut counts = Vec::new();
    for phase in ["Running", "Pending", "Failed", "Unknown", "Succeeded"] {
        let count = pods.iter().filter(|p| p.phase == phase).count();
        if count > 0 || phase == "Running" {
            counts.push(format!("{count} {}", phase.to_lowercase()));
        }
    }

    format!("pods {}", counts.join(", "))
}

/// Names the pods with the most container restarts.
#[must_use]
pub fn restarts_line(pods: &[PodSummary]) -> Option<String> {
    let mut restarted: Vec<&PodSummary> = pods.iter().filter(|p| p.restarts > 0).collect();
    restarted.sort_by_key(|p| (std::cmp::Reverse(p.restarts), &p.name));

    let named: Vec<String> = restarted
        .iter()
        .take(MAX_NAMED_PODS)
        .map(|p| format!("{} ×{}", p.name, p.restarts))
        .collect();

    let more = restarted.len().saturating_sub(MAX_NAMED_PODS);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    (!named.is_empty()).then(|| format!("restarted {}{more}", named.join(", ")))
}

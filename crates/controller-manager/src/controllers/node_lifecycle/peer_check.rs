//! Decides from the reports of other nodes that a silent node is down, long before its grace period
//! has passed. Kubernetes has no equivalent. See ADR 44.
//!
//! A missing heartbeat alone proves little: the node may be busy, or the control plane may be cut
//! off. The kernel of a busy node still replies to its peers' pings, and a control plane that is cut
//! off hears from too few nodes.

use std::time::Duration;

use client::peer_report::PeerReport;

/// How long the controller must itself have missed a node's heartbeats.
pub(super) const MIN_SILENCE: Duration = Duration::from_secs(5);

/// The age up to which a heartbeat makes its report current. It is less than `MIN_SILENCE`, so that
/// every such report was sent after the suspect's last heartbeat.
const MAX_REPORT_AGE: Duration = Duration::from_secs(4);

/// The number of nodes that must have lost the suspect.
const MIN_WITNESSES: usize = 2;

/// What the controller has heard from a node other than the suspect.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) heartbeat_age: Duration,
    pub(super) report: Option<PeerReport>,
}

/// Returns whether the node `suspect`, whose last heartbeat was `silence` ago, is down. `peers` are
/// all other nodes of the cluster.
pub(super) fn is_down(suspect: &str, silence: Duration, peers: &[Peer]) -> bool {
    let responsive: Vec<&Peer> =
        peers.iter().filter(|peer| peer.heartbeat_age <= MAX_REPORT_AGE).collect();
    let hears_two_thirds = responsive.len() * 3 >= (peers.len() + 1) * 2;

    let reports = responsive.iter().filter_map(|peer| peer.report.as_ref());
    let witnesses: Vec<&PeerReport> =
        reports.filter(|report| !report.unknown.contains(suspect)).collect();

    silence >= MIN_SILENCE
        && hears_two_thirds
        && witnesses.len() >= MIN_WITNESSES
        && witnesses.iter().all(|report| report.lost.contains(suspect))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a peer that has (l)ost the suspect, (r)eaches it, has never reached it (u), sends no
    /// report (n), or lost it and is now (s)ilent itself.
    fn peer(code: char) -> Peer {
        let suspect_if = |is_listed: bool| is_listed.then(|| "x".to_owned()).into_iter().collect();
        let report =
            PeerReport { lost: suspect_if("ls".contains(code)), unknown: suspect_if(code == 'u') };
        let heartbeat_age = Duration::from_secs(if code == 's' { 5 } else { 1 });
        Peer { heartbeat_age, report: (code != 'n').then_some(report) }
    }

    #[test]
    fn node_is_down_only_if_its_peers_agree() {
        for (case, silence_s, peers, expected) in [
            ("power cut", 5, "ll", true),
            ("power cut, some peers behind NAT or old", 5, "llun", true),
            ("one of six was already down", 5, "lllls", true),
            ("still sends heartbeats", 4, "ll", false),
            ("busy, but replies to pings", 40, "rr", false),
            ("one peer still reaches it", 40, "lllr", false),
            ("one witness", 40, "l", false),
            ("one witness among several", 40, "lun", false),
            ("control plane paused", 40, "ss", false),
            ("control plane cut off from both workers", 40, "llls", false),
        ] {
            let peers: Vec<Peer> = peers.chars().map(peer).collect();
            assert_eq!(is_down("x", Duration::from_secs(silence_s), &peers), expected, "{case}");
        }
    }
}

//! Picks the host that keeps the Problems: the first control-plane host, by name, whose heartbeats
//! arrive. Unlike a Lease, that needs no writes of its own. Two leaders for a moment do no harm.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kinds::host::{DaemonState, DaemonStatus};
use kinds::problem::{ObjectName, ProblemSpec, Severity};
use kinds::{ConditionStatus, Host, Time};

/// The time without a heartbeat after which the next host takes over.
const FAILOVER_AFTER: Duration = Duration::from_secs(35);

/// The time without a heartbeat of its own after which a host reports that by itself.
const OUTAGE_AFTER: Duration = Duration::from_secs(60);

/// A longer time between two updates means that this process was paused.
const MAX_UPDATE_GAP: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Leader,
    Standby,
    /// The host cannot write to the API, and perhaps no host can.
    CutOff,
}

/// A heartbeat, and when it arrived on the monotonic clock. The hosts' clocks may differ.
struct Heartbeat {
    time: Time,
    seen_at: Duration,
}

pub(crate) struct Election {
    own_name: String,
    heartbeats: BTreeMap<String, Heartbeat>,
    updated_at: Duration,
}

impl Election {
    pub(crate) fn new(own_name: String) -> Self {
        Self { own_name, heartbeats: BTreeMap::new(), updated_at: Duration::ZERO }
    }

    /// Returns this host's role. `hosts` are sorted by name.
    pub(crate) fn update(&mut self, hosts: &[Arc<Host>], now: Duration) -> Role {
        let mut previous = std::mem::take(&mut self.heartbeats);
        if now.saturating_sub(self.updated_at) > MAX_UPDATE_GAP {
            previous.clear();
        }
        self.updated_at = now;

        for host in hosts.iter().filter(|host| host.is_control_plane() && !host.spec.removed) {
            let Some(time) = host.status.heartbeat_time else { continue };
            let unchanged = previous.remove(host.name()).filter(|heartbeat| heartbeat.time == time);
            self.heartbeats.insert(
                host.name().to_owned(),
                unchanged.unwrap_or(Heartbeat { time, seen_at: now }),
            );
        }

        let silence = |name: &str| {
            self.heartbeats.get(name).map(|heartbeat| now.saturating_sub(heartbeat.seen_at))
        };
        let leader = hosts.iter().find(|host| {
            silence(host.name()).is_some_and(|silence| silence < FAILOVER_AFTER)
                && host.ready() != ConditionStatus::Unknown
                && host.status.shutdown_time.is_none()
        });

        if leader.is_some_and(|leader| leader.name() == self.own_name) {
            Role::Leader
        } else if silence(&self.own_name).is_some_and(|silence| silence >= OUTAGE_AFTER) {
            Role::CutOff
        } else {
            Role::Standby
        }
    }
}

/// What a host knows without the API.
pub struct LocalState {
    /// The last probe of each daemon.
    pub daemons: Vec<DaemonStatus>,
    /// Which disk is nearly full or slow, if one is.
    pub disk_fault: Option<String>,
}

/// Describes why a host is [`Role::CutOff`], from the probes of its own daemons.
pub(crate) fn outage(host_name: &str, state: &LocalState) -> ProblemSpec {
    let LocalState { daemons, disk_fault } = state;
    let failing = |name: &str| {
        daemons.iter().find(|daemon| daemon.name == name && daemon.state != DaemonState::Healthy)
    };

    let (reason, detail) = match (failing("store"), failing("apiserver")) {
        (Some(store), _) if store.state == DaemonState::Failed => {
            ("QuorumLost", format!("its store is down or has lost its quorum ({})", store.message))
        }
        (Some(store), _) => {
            ("ControlPlaneUnavailable", format!("its store reports: {}", store.message))
        }
        (None, Some(server)) => {
            ("ControlPlaneUnavailable", format!("its API server has failed ({})", server.message))
        }
        (None, None) => (
            "ControlPlaneUnavailable",
            "the store may be full, or a webhook may reject writes".to_owned(),
        ),
    };

    let detail = match disk_fault {
        Some(fault) => format!("{fault}, and {detail}"),
        None => detail,
    };

    ProblemSpec {
        reason: reason.to_owned(),
        severity: Severity::Failing,
        cause: format!(
            "Host {host_name:?} cannot write to the cluster: {detail}. Other problems may go unreported."
        ),
        root: ObjectName {
            group: kinds::GROUP.to_owned(),
            kind: "Host".to_owned(),
            name: host_name.to_owned(),
            ..ObjectName::default()
        },
        ..ProblemSpec::default()
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use serde_json::json;

    use super::*;

    fn host(name: &str, role: &str, second: u64) -> Arc<Host> {
        let time = Timestamp::UNIX_EPOCH + Duration::from_secs(second - second % 20);
        let ready =
            json!({"type": "Ready", "status": "True", "reason": "", "lastTransitionTime": time});
        let host = json!({"metadata": {"name": name}, "spec": {"role": role}, "status": {"heartbeatTime": time, "conditions": [ready]}});
        Arc::new(serde_json::from_value(host).unwrap())
    }

    #[test]
    fn next_host_takes_over_and_then_reports_that_it_is_cut_off() {
        let mut election = Election::new("c".to_owned());

        let mut roles = Vec::from_iter((0..300).map(|second| {
            let hosts = [
                host("a", "Worker", second),
                host("b", "ControlPlane", second.min(100)),
                host("c", "ControlPlane", second.min(200)),
            ];
            (second, election.update(&hosts, Duration::from_secs(second)))
        }));

        roles.dedup_by_key(|(_, role)| *role);
        assert_eq!(
            roles,
            [(0, Role::Standby), (135, Role::Leader), (235, Role::Standby), (260, Role::CutOff)]
        );
    }

    #[test]
    fn outage_names_the_full_disk_behind_it() {
        let store = DaemonStatus {
            name: "store".into(),
            state: DaemonState::Degraded,
            message: "NOSPACE".into(),
        };
        let state =
            LocalState { daemons: vec![store], disk_fault: Some("the disk is full".into()) };

        assert!(
            outage("n1", &state).cause.contains("the disk is full, and its store reports: NOSPACE")
        );
    }

    #[test]
    fn paused_process_reports_no_outage() {
        let mut election = Election::new("a".to_owned());
        for second in [0, 3600] {
            assert_eq!(
                election.update(&[host("a", "ControlPlane", 0)], Duration::from_secs(second)),
                Role::Leader
            );
        }
    }
}

//! Assesses what the hosts and the cluster's own controllers report: daemons, the quorum, the pod
//! network, disks, certificates, backups and notifications.

use k8s_openapi::api::core::v1::Node;
use kinds::backup_report::{self, BackupReport};
use kinds::host::{self, DaemonState, Host, REVOKED_CREDENTIAL_ID, StoreRole};
use kinds::notification_report::NotificationReportStatus;
use kinds::{ClusterConfig, ConditionStatus, cluster_config};
use shell::command;

use crate::cluster::CachedCluster;
use crate::finding::{Assessment, Finding, Health};
use crate::object::{GroupKind, Object, ObjectRef};
use crate::text;

/// How long a host may be away after it has announced a shutdown.
const REBOOT_SECONDS: i64 = 300;

/// A host whose report is older than this has missed a heartbeat, and may be down.
const MISSED_HEARTBEAT_SECONDS: i64 = 25;

/// How a condition of a Host is reported when it is false.
struct ConditionRule {
    condition: &'static str,
    reason: &'static str,
    severity: Health,
    /// What follows the host's name in the cause.
    predicate: &'static str,
    advice: &'static str,
}

const DISK_RULE: ConditionRule = ConditionRule {
    condition: host::DISK_SPACE_AVAILABLE,
    reason: "DiskFillingUp",
    severity: Health::Degraded,
    predicate: "is running out of disk space",
    advice: "Enlarge the disk, delete data from a volume, or run 'ironclad image prune'",
};

const CONDITION_RULES: [ConditionRule; 7] = [
    DISK_RULE,
    ConditionRule {
        condition: host::CERTIFICATES_VALID,
        reason: "CertificateExpiring",
        severity: Health::Degraded,
        predicate: "has a certificate that was not renewed",
        advice: "See docs/operations/certificates.md",
    },
    ConditionRule {
        condition: host::SERVICES_REACHABLE,
        reason: "ServicesUnreachable",
        severity: Health::Failing,
        predicate: "cannot connect to Services",
        advice: "Check the host's firewall, and run 'ironclad doctor' there",
    },
    ConditionRule {
        condition: host::MANIFESTS_APPLIED,
        reason: "ManifestsFailed",
        severity: Health::Degraded,
        predicate: "cannot apply its manifests directory",
        advice: "Correct the file",
    },
    ConditionRule {
        condition: host::OBJECTS_READABLE,
        reason: "ObjectsUnreadable",
        severity: Health::Failing,
        predicate: "cannot read all stored objects",
        advice: "Restore the key, or see 'Delete an unreadable object' in docs/troubleshooting.md",
    },
    ConditionRule {
        condition: host::HISTORY_RECORDED,
        reason: "HistoryNotRecorded",
        severity: Health::Degraded,
        predicate: "does not record changes",
        advice: "See docs/operations/history.md",
    },
    ConditionRule {
        condition: host::IMAGES_AVAILABLE,
        reason: "PushedImageLost",
        severity: Health::Degraded,
        predicate: "misses a pushed image",
        advice: "See docs/operations/registry.md",
    },
];

fn typed(object: &Object) -> Host {
    Host { status: object.status(), ..Host::new(object.name(), object.spec()) }
}

/// Returns the cluster's hosts, if the user may read them.
fn all(cluster: &CachedCluster) -> Vec<Host> {
    let objects = cluster.list_if_allowed(&GroupKind::of::<Host>(), "");
    objects.iter().map(|object| typed(object)).filter(|host| !host.has_left()).collect()
}

fn find(cluster: &CachedCluster, name: &str) -> Option<Host> {
    let objects = cluster.list_if_allowed(&GroupKind::of::<Host>(), "");
    objects.iter().find(|object| object.name() == name).map(|object| typed(object))
}

fn report_age_seconds(cluster: &CachedCluster, host: &Host) -> Option<i64> {
    host.status.heartbeat_time.map(|time| cluster.seconds_since(time.0))
}

fn is_silent(cluster: &CachedCluster, host: &Host) -> bool {
    host.stale_report_age(cluster.now()).is_some()
        || (host.status.heartbeat_time.is_some() && host.ready() == ConditionStatus::Unknown)
}

/// Returns whether a host has recently announced a shutdown, and has not reported since.
pub(super) fn is_rebooting(cluster: &CachedCluster, name: &str) -> bool {
    let announced = find(cluster, name).and_then(|host| host.status.shutdown_time);
    announced.is_some_and(|time| cluster.seconds_since(time.0).abs() < REBOOT_SECONDS)
}

/// Returns what a host last said about its lack of disk space, if its store member suffered too.
fn store_disk_shortage(host: &Host) -> Option<&str> {
    host.daemon("store").filter(|store| store.state != DaemonState::Healthy)?;
    let disk = kinds::condition::find(&host.status.conditions, host::DISK_SPACE_AVAILABLE)?;
    (disk.status == ConditionStatus::False).then(|| text::clause(&disk.message))
}

/// Reports a full disk under a store member. It explains what else fails on that host, which may
/// since have stopped.
pub(super) fn full_store_disk(cluster: &CachedCluster, name: &str) -> Option<Finding> {
    let host = find(cluster, name)?;
    let shortage = store_disk_shortage(&host)?;

    let this = ObjectRef::new::<Host>("", name);
    let effect = if is_silent(cluster, &host) {
        "It has stopped reporting"
    } else {
        "Its store member is not healthy"
    };
    let ConditionRule { reason, predicate, advice, .. } = DISK_RULE;
    let cause =
        format!("{this} {predicate}: {shortage}. {effect}.{}", quorum_margin(cluster, name));
    Some(on_host(Finding::new(reason, &this, cause).advice(advice)))
}

/// Reports a disk that holds up the writes of the host `name`. It explains why that host falls silent.
///
/// The disk of the only control-plane host holds up the writes of all.
pub(super) fn slow_disk(cluster: &CachedCluster, name: &str) -> Option<Finding> {
    let mut control_planes = all(cluster);
    control_planes.retain(Host::is_control_plane);
    let only_store = control_planes
        .pop()
        .filter(|host| control_planes.is_empty() && host.daemon("store").is_some());

    let reported = |host: &Host| {
        let disk = kinds::condition::find(&host.status.conditions, host::DISK_RESPONSIVE)?;
        let detail = text::clause(&disk.message).to_owned();
        (disk.status == ConditionStatus::False).then(|| (host.name().to_owned(), detail))
    };
    let (culprit, detail) = match &only_store {
        Some(host) if cluster.are_writes_stalled() => {
            (host.name().to_owned(), "its store cannot sync writes in time".to_owned())
        }
        _ => only_store.iter().chain(&find(cluster, name)).find_map(reported)?,
    };

    let this = ObjectRef::new::<Host>("", &culprit);
    let finding = Finding::new("DiskSlow", &this, format!("{this} has a slow disk: {detail}."));
    Some(finding.degraded().advice(
        "Look for a busy writer or a failing disk, with 'iostat -x' and 'dmesg'. See docs/requirements.md",
    ))
}

fn has_working_member(cluster: &CachedCluster, host: &Host) -> bool {
    !is_silent(cluster, host)
        && store_disk_shortage(host).is_none()
        && host.daemon("store").is_none_or(|store| store.state != DaemonState::Failed)
}

/// Returns a space and a sentence about the quorum if the store member of `name` may be down.
pub(super) fn quorum_margin(cluster: &CachedCluster, name: &str) -> String {
    let is_voter = |host: &Host| {
        host.is_control_plane()
            && host.daemon("store").is_some()
            && host.status.store_role != Some(StoreRole::Learner)
    };
    if !find(cluster, name)
        .is_some_and(|host| is_voter(&host) && !has_working_member(cluster, &host))
    {
        return String::new();
    }

    let voters = Vec::from_iter(all(cluster).into_iter().filter(is_voter));
    let working = voters.iter().filter(|host| has_working_member(cluster, host)).count();
    let members = format!(" {working} of {} store members are known to work", voters.len());
    match working.checked_sub(voters.len() / 2 + 1) {
        None => String::new(),
        Some(0) => format!("{members}, so the next failure loses the quorum."),
        Some(margin) => {
            format!("{members}, and the quorum survives {}.", text::count(margin, "more failure"))
        }
    }
}

/// Returns the finding for a node that is silent because none of its certificates is valid.
pub(super) fn revoked_certificates(cluster: &CachedCluster, node: &ObjectRef) -> Option<Finding> {
    let host = find(cluster, &node.name)?;
    let has_own_certificate = host.is_control_plane() && host.spec.has_node;
    if host.spec.credential_id != REVOKED_CREDENTIAL_ID || has_own_certificate {
        return None;
    }

    let cause = format!(
        "{node} cannot connect: a restore of the cluster, or its removal, has revoked its certificates."
    );
    let finding = Finding::new("NodeNotReady", node, cause)
        .fix(
            "If you still trust the host, run the join command there. Its pods keep running",
            command!("sudo ironclad token create"),
        )
        .fix("Otherwise remove the node", command!("sudo ironclad node delete {}", node.name));
    Some(finding)
}

pub(super) fn assess(cluster: &CachedCluster, object: &Object) -> Assessment {
    let this = &object.reference;
    let host = typed(object);
    if host.has_left() {
        return Assessment::healthy("removed");
    }
    if host.status.heartbeat_time.is_none() {
        return Assessment::unknown("its host agent has not reported");
    }
    if is_rebooting(cluster, host.name()) {
        return Assessment::progressing("rebooting");
    }
    if let Some(finding) = full_store_disk(cluster, host.name()) {
        return Assessment::new("out of disk space", [finding]);
    }
    let slow_disk = slow_disk(cluster, host.name());

    // A dead host is one problem, which its Node reports.
    let node = ObjectRef::new::<Node>("", host.name());
    let is_node_down =
        host.spec.has_node && cluster.get(&node).found().is_some_and(|node| !node.is_ready());
    if is_silent(cluster, &host) {
        let findings = match slow_disk {
            Some(finding) => vec![finding],
            None if is_node_down => cluster.follow(&node),
            None => vec![silent(cluster, this)],
        };
        return Assessment::new("not reporting", findings);
    }

    // Daemons fail their probes, and backups time out, while they wait for their own disk.
    let slow_disk = slow_disk.filter(|finding| finding.root == *this);
    let mut conditions = failing_conditions(this, &host);
    conditions.retain(|finding| finding.root == *this || slow_disk.is_none());

    let mut findings = Vec::from_iter(slow_disk.or_else(|| failing_daemons(cluster, &host)));
    findings.extend(rejected_settings(this, &host));
    findings.extend(conditions);
    findings.extend(unreachable_from(cluster, &host));
    Assessment::new(format!("daemons: {}", host.status.daemon_summary), findings)
}

fn on_host(finding: Finding) -> Finding {
    finding.fix("Check its components, on the host", command!("sudo ironclad status"))
}

fn silent(cluster: &CachedCluster, this: &ObjectRef) -> Finding {
    let cause = format!(
        "{this} is not reporting: its host agent is down, or cannot write to the API.{}",
        quorum_margin(cluster, &this.name)
    );
    on_host(Finding::new("HostNotReporting", this, cause))
}

/// Returns the failure of a host's node agent, which explains why its Node is not ready.
pub(super) fn failed_node_agent(cluster: &CachedCluster, name: &str) -> Option<Finding> {
    let host = find(cluster, name).filter(|host| !is_silent(cluster, host))?;
    host.daemon("node-agent").filter(|daemon| daemon.state != DaemonState::Healthy)?;
    failing_daemons(cluster, &host)
}

fn failing_daemons(cluster: &CachedCluster, host: &Host) -> Option<Finding> {
    let this = ObjectRef::new::<Host>("", host.name());
    let daemons = host.status.daemons.iter();
    let failing = Vec::from_iter(daemons.filter(|daemon| daemon.state != DaemonState::Healthy));
    if failing.is_empty() {
        return None;
    }

    let descriptions = failing.iter().map(|daemon| {
        let state = match daemon.state {
            DaemonState::Starting => "has not started",
            DaemonState::Degraded => "is degraded",
            _ => "has failed",
        };
        match text::clause(&daemon.message) {
            "" => format!("{} {state}", daemon.name),
            message => format!("{} {state} ({message})", daemon.name),
        }
    });
    let cause =
        format!("On {this}, {}.{}", text::list(descriptions), quorum_margin(cluster, host.name()));

    let has_failed = failing.iter().any(|daemon| daemon.state == DaemonState::Failed);
    let finding = on_host(Finding::new("DaemonUnhealthy", &this, cause));
    Some(if has_failed { finding } else { finding.degraded() })
}

fn rejected_settings(this: &ObjectRef, host: &Host) -> Option<Finding> {
    let config =
        host.status.config.as_ref().filter(|config| !config.rejected_revision.is_empty())?;
    let cause =
        format!("{this} cannot use the cluster's settings: {}.", text::clause(&config.message));
    Some(
        Finding::new(
            "SettingsRejected",
            &ObjectRef::new::<ClusterConfig>("", cluster_config::NAME),
            cause,
        )
        .degraded()
        .advice("Repair the host, or change the setting with 'ironclad config set'"),
    )
}

fn failing_conditions(this: &ObjectRef, host: &Host) -> Vec<Finding> {
    let failing = host
        .status
        .conditions
        .iter()
        .filter(|condition| condition.status == ConditionStatus::False);

    let findings = failing.filter_map(|condition| {
        let detail = text::clause(&condition.message);
        if condition.type_ == host::BACKUPS_HEALTHY && host.is_control_plane() {
            return Some(backups_failing(format!(
                "{this} does not back up the cluster: {detail}."
            )));
        }

        let rule = CONDITION_RULES.iter().find(|rule| rule.condition == condition.type_)?;
        let cause = format!("{this} {}: {detail}.", rule.predicate);
        Some(Finding::new(rule.reason, this, cause).severity(rule.severity).advice(rule.advice))
    });
    findings.collect()
}

/// Reports the nodes that `host` cannot reach, although they are up.
fn unreachable_from(cluster: &CachedCluster, host: &Host) -> Option<Finding> {
    let is_up = |host: &Host| {
        host.status.shutdown_time.is_none()
            && report_age_seconds(cluster, host).is_some_and(|age| age <= MISSED_HEARTBEAT_SECONDS)
    };
    if host.status.unreachable_nodes.is_empty() || !host.is_control_plane() || !is_up(host) {
        return None;
    }

    let hosts = Vec::from_iter(all(cluster).into_iter().filter(is_up));
    let misses = |from: &Host, to: &Host| {
        from.is_control_plane()
            && from.status.unreachable_nodes.iter().any(|name| name == to.name())
    };
    let cut_off_from = |one: &Host| {
        Vec::from_iter(hosts.iter().filter(|other| misses(one, other) || misses(other, one)))
    };

    // The end with the most broken links is at fault. Each observer names the same one.
    let peers = Some(cut_off_from(host)).filter(|peers| !peers.is_empty())?;
    let ends = peers.into_iter().chain([host]);
    let culprit = ends.max_by_key(|end| (cut_off_from(end).len(), end.name()))?;

    let node = ObjectRef::new::<Node>("", culprit.name());
    let others = text::list(cut_off_from(culprit).into_iter().map(Host::name));
    let cause = format!("The pod network between {node} and {others} is broken.");
    let finding = Finding::new("PodNetworkBroken", &node, cause);
    Some(
        on_host(finding)
            .advice("Check the firewalls between them; see docs/operations/firewalls.md"),
    )
}

/// Reports a host that has just missed its heartbeats. Its Node stays Ready for about a minute longer.
pub(super) fn just_fallen_silent(cluster: &CachedCluster) -> Option<Finding> {
    all(cluster).iter().find_map(|host| {
        let age = report_age_seconds(cluster, host)?;
        if age <= MISSED_HEARTBEAT_SECONDS || host.stale_report_age(cluster.now()).is_some() {
            return None;
        }

        let node = ObjectRef::new::<Node>("", host.name());
        let cause = format!("{node} is not reporting: its host or its network is down.");
        let is_ready = cluster.get(&node).found()?.is_ready();
        let down = || on_host(Finding::new("NodeNotReady", &node, cause));
        is_ready.then(|| slow_disk(cluster, host.name()).unwrap_or_else(down))
    })
}

/// Returns the broken links of the pod network.
pub(super) fn pod_network(cluster: &CachedCluster) -> Vec<Finding> {
    all(cluster).iter().filter_map(|host| unreachable_from(cluster, host)).collect()
}

/// All hosts share a target, so their failures have one root.
pub(super) fn backups_failing(cause: String) -> Finding {
    Finding::new("BackupsFailing", &ObjectRef::new::<BackupReport>("", backup_report::NAME), cause)
        .fix("Check the target and each kind of backup", command!("ironclad status"))
        .fix("After the repair, take a backup", command!("ironclad backup create"))
}

pub(super) fn assess_notifications(_: &CachedCluster, report: &Object) -> Assessment {
    let Some(error) = report.status::<NotificationReportStatus>().error else {
        return Assessment::healthy("no delivery has failed");
    };

    let cause = format!("Notifications are not delivered: {}.", text::clause(&error));
    let finding = Finding::new("NotificationsFailing", &report.reference, cause).degraded().fix(
        "Correct the settings with 'ironclad notify set', and test them",
        command!("ironclad notify test"),
    );
    Assessment::new("not delivered", [finding])
}

//! Tests of the checks, and of the order of the hosts.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kinds::host::{DaemonState, DaemonStatus, HostSpec, PreviousRelease, UpgradeProgress};

use super::*;
use crate::release::testing::{running, signed};

/// Returns a new upgrade from 0.9.0 to 0.10.0 of the hosts c1 to c3 and w1 to w3.
pub(crate) fn cluster() -> Observed {
    let (release, key) = signed(&["ironclad_0.10.0_amd64.deb"]);
    let mut upgrade = ClusterUpgrade::default();
    upgrade.metadata.uid = Some("uid".into());
    upgrade.metadata.creation_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
    upgrade.spec.release = Some(release);
    upgrade.spec.batch_size = Some(2);

    let mut hosts = BTreeMap::new();
    let mut voters = Voters::default();
    for number in 1..=3 {
        let address = format!("10.0.0.{number}");
        let member_address = address.parse().ok();
        voters.up.push(address);

        let member =
            HostSpec { role: HostRole::ControlPlane, member_address, ..HostSpec::default() };
        for (name, spec) in
            [(format!("c{number}"), member), (format!("w{number}"), HostSpec::default())]
        {
            let mut host = Host::new(&name, spec);
            host.status.release = Some(running("0.9.0", &key));
            let state = DaemonState::Healthy;
            host.status.daemons =
                vec![DaemonStatus { name: "dns".into(), state, message: String::new() }];
            hosts.insert(name, Arc::new(host));
        }
    }

    Observed {
        upgrade: Arc::new(upgrade),
        hosts,
        voters,
        store_id: Some("store".into()),
        elapsed: Duration::ZERO,
        now: Timestamp::UNIX_EPOCH + SETTLE_TIME,
    }
}

impl Observed {
    fn host(&mut self, name: &str) -> &mut Host {
        Arc::make_mut(self.hosts.get_mut(name).unwrap())
    }

    fn upgrade(&mut self) -> &mut ClusterUpgrade {
        Arc::make_mut(&mut self.upgrade)
    }

    /// Writes the next status, and returns it.
    fn step(&mut self) -> &ClusterUpgradeStatus {
        let Next::Step(status) = next_status(self) else { panic!("no step") };
        self.upgrade().status = status;
        &self.upgrade.status
    }

    fn lose_member(&mut self) {
        self.voters.down.extend(self.voters.up.pop());
    }

    fn ask_for_rollback(&mut self, has_upgrade_api: bool) {
        self.upgrade().spec.release = None;
        self.upgrade().spec.rollback_from = Some("0.9.0".into());
        for host in self.hosts.values_mut() {
            let release = Arc::make_mut(host).status.release.as_mut().unwrap();
            let store_format = release.store_format.clone();
            release.previous =
                Some(PreviousRelease { version: "0.8.0".into(), store_format, has_upgrade_api });
        }
    }
}

type Edit = fn(&mut Observed);

#[test]
fn plan_orders_the_hosts_that_need_a_change() {
    let cases: [(Edit, &str); 4] = [
        (|_| {}, "1:c1 2:c2 3:c3 4:w1 4:w2 5:w3"),
        (|cluster| cluster.ask_for_rollback(true), "1:w1 1:w2 2:w3 3:c1 4:c2 5:c3"),
        (|cluster| cluster.host("w1").spec.removed = true, "1:c1 2:c2 3:c3 4:w2 4:w3"),
        (
            |cluster| {
                cluster.upgrade().spec.skip = vec!["w2".into()];
                cluster.host("c1").status.release.as_mut().unwrap().version = "0.10.0".into();
            },
            "1:c2 2:c3 3:w1 3:w3",
        ),
    ];

    for (edit, expected) in cases {
        let mut cluster = cluster();
        edit(&mut cluster);

        let status = cluster.step();
        let steps = status.hosts.iter().map(|host| format!("{}:{}", host.step, host.name));
        assert_eq!(Vec::from_iter(steps).join(" "), expected);
        assert_eq!(status.phase, UpgradePhase::Preparing, "{:?}", status.problems);
    }
}

#[test]
fn each_failed_check_keeps_the_upgrade_from_starting() {
    let cases: [(Edit, &str); 7] = [
        (|cluster| cluster.host("w1").status.release = None, "w1: it has not reported"),
        (
            |cluster| cluster.host("w1").status.daemons[0].state = DaemonState::Unknown,
            "w1: not all",
        ),
        (|cluster| drop(cluster.hosts.remove("c3")), "10.0.0.3: it has not reported"),
        (|cluster| cluster.upgrade().spec.skip = vec!["w9".into()], "w9: --skip names no"),
        (|cluster| cluster.ask_for_rollback(false), "c1: its previous release"),
        (
            |cluster| {
                cluster.upgrade().spec.release = Some(signed(&["ironclad_1.0.0_amd64.deb"]).0)
            },
            "c1: the release is not signed",
        ),
        (
            |cluster| {
                cluster.lose_member();
                cluster.upgrade().spec.skip = vec!["c3".into()];
            },
            "c1: its restart would cost the quorum",
        ),
    ];

    for (edit, expected) in cases {
        let mut cluster = cluster();
        edit(&mut cluster);

        let status = cluster.step();
        assert_eq!(status.phase, UpgradePhase::Failed, "{expected}");
        assert!(status.problems[0].starts_with(expected), "{:?}", status.problems);
    }
}

#[test]
fn upgrade_from_a_backup_does_not_run() {
    let mut unstarted = cluster();
    unstarted.now += START_DEADLINE;
    assert_eq!(unstarted.step().conditions[0].reason, UpgradeReason::Outdated);

    let mut started = cluster();
    started.step();
    assert!(plan::Assignment::of(&started.upgrade, "c1", Some("store")).is_some());
    assert_eq!(plan::Assignment::of(&started.upgrade, "c1", Some("restored")), None);

    started.store_id = Some("restored".into());
    assert_eq!(started.step().conditions[0].reason, UpgradeReason::Outdated);
}

#[test]
fn only_a_failure_of_this_upgrade_at_the_hosts_step_stops_it() {
    let failure = |uid: &str| {
        let message = "no\x1b disk".into();
        Some(UpgradeProgress { uid: uid.into(), phase: HostUpgradePhase::Failed, message })
    };
    let mut cluster = cluster();
    cluster.step();

    cluster.host("w1").status.upgrade = failure("uid");
    cluster.host("c1").status.upgrade = failure("earlier");
    assert_eq!(next_status(&cluster), Next::Wait(POLL_INTERVAL));

    cluster.host("c1").status.upgrade = failure("uid");
    assert_eq!(cluster.step().phase, UpgradePhase::Failed);
    assert_eq!(cluster.upgrade.message(), "c1: no  disk");

    cluster.upgrade().spec.abort = true;
    assert_eq!(cluster.step().phase, UpgradePhase::Aborted);
}

#[test]
fn allowing_a_downgrade_does_not_upgrade_workers_first() {
    let mut cluster = cluster();
    cluster.upgrade().spec.allow_downgrade = true;
    assert_eq!(cluster.step().hosts[0].name, "c1");
}

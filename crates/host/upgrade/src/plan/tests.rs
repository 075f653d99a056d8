//! Tests of the order of an upgrade, and of what a host accepts.

use super::*;
use crate::release::{Format, PackageType, ReleaseKey, testing};
use crate::report::Progress;

const PACKAGES: [&str; 2] = ["ironclad_0.10.0_amd64.deb", "ironclad-0.10.0-linux-arm64.tar.gz"];

fn info(version: &str) -> ReleaseInfo {
    ReleaseInfo { version: version.parse().unwrap(), store_format: "4.4".into() }
}

fn report(version: &str, key: &ReleaseKey) -> HostReport {
    HostReport {
        current: info(version),
        previous: None,
        package: PackageType { format: Format::Deb, architecture: "amd64".into() },
        keys: vec![key.clone()],
        obstacle: None,
        has_node: true,
        member_address: None,
        progress: None,
    }
}

fn install(version: &str, release: &Release, allow_downgrade: bool) -> Goal {
    let version = version.parse().unwrap();
    Goal::Install { version, release: release.clone(), files: BTreeSet::new(), allow_downgrade }
}

/// Returns an upgrade to 0.10.0 of the control-plane hosts c1 and c2 and the workers w1 to w3.
fn cluster() -> (Plan, Vec<Host>) {
    let (release, key) = testing::signed(&PACKAGES);
    let hosts = ["w1", "w2", "w3", "c1", "c2"].map(|name| Host {
        name: name.into(),
        role: if name.starts_with('c') { Role::ControlPlane } else { Role::Worker },
        report: report("0.9.0", &key),
    });
    let plan = Plan {
        id: "plan".into(),
        goal: install("0.10.0", &release, false),
        stage: Stage::Distributing,
        control_plane: ["c1".into(), "c2".into()].into(),
        members: Vec::new(),
        skipped: BTreeSet::new(),
        batch_size: 2,
        host_timeout_s: 300,
    };
    (plan, hosts.into())
}

/// Lets every host succeed at its turn, and returns the turns.
fn run(mut plan: Plan, mut hosts: Vec<Host>) -> Vec<String> {
    let mut turns = Vec::new();
    while plan.is_running() {
        assert_eq!(plan.next_stage(&hosts, Duration::ZERO), None, "it did not wait");

        let phase = if plan.stage == Stage::Distributing { Phase::Prepared } else { Phase::Done };
        for host in hosts.iter_mut().filter(|host| plan.involves(host.role, &host.name)) {
            host.report.progress = Some(Progress::new(&plan.id, phase, ""));
        }

        plan.stage = plan.next_stage(&hosts, Duration::ZERO).unwrap();
        if let Stage::Turn { hosts, .. } = &plan.stage {
            turns.push(Vec::from_iter(hosts.iter().cloned()).join(" "));
        }
    }
    assert_eq!(plan.stage, Stage::Done);
    turns
}

#[test]
fn control_plane_hosts_go_one_at_a_time_and_then_workers_in_batches() {
    let (plan, hosts) = cluster();
    assert_eq!(run(plan, hosts), ["c1", "c2", "w1 w2", "w3"]);
}

#[test]
fn rollback_starts_with_the_workers() {
    let (mut plan, hosts) = cluster();
    plan.goal = Goal::RollBack { from: "0.9.0".parse().unwrap() };
    assert_eq!(run(plan, hosts), ["w1 w2", "w3", "c1", "c2"]);
}

#[test]
fn upgraded_and_skipped_hosts_get_no_turn() {
    let (mut plan, mut hosts) = cluster();
    plan.skipped.insert("w2".into());
    hosts[3].report.current = info("0.10.0");
    assert_eq!(run(plan, hosts), ["c2", "w1 w3"]);
}

#[test]
fn host_that_runs_the_new_release_keeps_its_turn_until_it_is_done() {
    let (mut plan, mut hosts) = cluster();
    plan.stage = Stage::Turn { role: Role::ControlPlane, hosts: ["c1".into()].into() };
    hosts[3].report.current = info("0.10.0");
    hosts[3].report.progress = Some(Progress::new("plan", Phase::Installing, "waiting"));
    assert_eq!(plan.next_stage(&hosts, Duration::ZERO), None);

    let reason = "waited 30 minutes for c1 (waiting)".to_owned();
    assert_eq!(plan.next_stage(&hosts, Duration::from_secs(1801)), Some(Stage::Failed { reason }));
}

#[test]
fn host_that_does_not_begin_its_turn_stops_the_plan() {
    let (mut plan, hosts) = cluster();
    assert_eq!(plan.next_stage(&hosts, Duration::from_secs(301)), None, "copying takes longer");

    plan.stage = Stage::Turn { role: Role::Worker, hosts: ["w1".into()].into() };
    assert_eq!(plan.next_stage(&hosts, Duration::from_secs(299)), None);

    let reason = "w1 has not responded for 300s. If it is down, leave it out with --skip".into();
    assert_eq!(plan.next_stage(&hosts, Duration::from_secs(301)), Some(Stage::Failed { reason }));
}

#[test]
fn only_a_failure_of_this_plan_at_the_hosts_turn_stops_it() {
    let (mut plan, mut hosts) = cluster();
    plan.stage = Stage::Turn { role: Role::ControlPlane, hosts: ["c1".into()].into() };

    // A worker can take any name, but not the role.
    hosts[0].name = "c1".into();
    hosts[0].report.progress = Some(Progress::new("plan", Phase::Failed, "forged"));
    hosts[3].report.progress = Some(Progress::new("earlier", Phase::Failed, "old"));
    assert_eq!(plan.next_stage(&hosts, Duration::ZERO), None);

    hosts[3].report.progress = Some(Progress::new("plan", Phase::Failed, "no\x1b disk"));
    let reason = "c1: no  disk".to_owned();
    assert_eq!(plan.next_stage(&hosts, Duration::ZERO), Some(Stage::Failed { reason }));
}

#[test]
fn each_host_gets_the_package_for_its_architecture_and_format() {
    let (release, key) = testing::signed(&PACKAGES);
    let package_for = |format, architecture: &str| {
        let package = PackageType { format, architecture: architecture.into() };
        let host = HostReport { package, ..report("0.9.0", &key) };
        match install("0.10.0", &release, false).change_for(Role::Worker, &host) {
            Ok(Change::Install(_, package)) => package.name,
            other => other.unwrap_err().to_string(),
        }
    };

    assert_eq!(package_for(Format::Deb, "amd64"), PACKAGES[0]);
    assert_eq!(package_for(Format::Tarball, "arm64"), PACKAGES[1]);
    assert_eq!(package_for(Format::Deb, "arm64"), "the release has no ironclad_0.10.0_arm64.deb");
}

#[test]
fn host_rejects_foreign_keys_and_replayed_releases() {
    let (release, key) = testing::signed(&PACKAGES);
    let (_, other_key) = testing::signed(&[]);
    let decide = |version, allow_downgrade, host: &HostReport| {
        install(version, &release, allow_downgrade).change_for(Role::Worker, host)
    };

    let foreign = decide("0.10.0", true, &report("0.9.0", &other_key));
    assert_eq!(foreign, Err(ReleaseError::Untrusted.into()));

    let newer = report("0.11.0", &key);
    let replayed = decide("0.10.0", false, &newer);
    assert!(matches!(replayed, Err(Rejection::Release(ReleaseError::Downgrade { .. }))));
    let relabelled = decide("0.12.0", false, &newer);
    assert!(matches!(relabelled, Err(Rejection::Release(ReleaseError::NoPackage(_)))));
    assert!(decide("0.10.0", true, &newer).is_ok());
}

#[test]
fn control_plane_rolls_back_only_to_the_same_store_format() {
    let goal = Goal::RollBack { from: "0.10.0".parse().unwrap() };
    let mut host = report("0.10.0", &testing::signed(&[]).1);
    assert_eq!(goal.change_for(Role::Worker, &host), Err(Rejection::NoPrevious));

    host.previous = Some(info("0.9.0"));
    assert!(goal.change_for(Role::ControlPlane, &host).is_ok());

    host.current.store_format = "5.4".into();
    assert!(matches!(goal.change_for(Role::ControlPlane, &host), Err(Rejection::StoreFormat(_))));
    assert!(goal.change_for(Role::Worker, &host).is_ok());
}

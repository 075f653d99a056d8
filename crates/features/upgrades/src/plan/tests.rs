//! Tests of what a host accepts, and of the end of a step.

use kinds::host::{PackageFormat, PreviousRelease};

use super::*;
use crate::release::testing::{running, signed};

const PACKAGES: [&str; 2] = ["ironclad_0.10.0_amd64.deb", "ironclad-0.10.0-linux-arm64.tar.gz"];

fn install(version: &str, release: &SignedRelease, allow_downgrade: bool) -> Goal {
    Goal::Install { version: version.parse().unwrap(), release: release.clone(), allow_downgrade }
}

#[test]
fn step_ends_with_its_hosts_reports_or_its_time_limit() {
    use HostUpgradePhase::{Done, Failed, Installing, Prepared};
    let failed = |reason: &str| Some(StepOutcome::Failed(reason.to_owned()));
    let silent = "c1 has not responded for 300s. If it is down, leave it out with --skip";

    for (wanted, reported, seconds, expected) in [
        (Prepared, Some(Prepared), 0, Some(StepOutcome::Complete)),
        (Prepared, None, 301, None),
        (Done, Some(Prepared), 0, None),
        (Done, Some(Done), 0, Some(StepOutcome::Complete)),
        (Done, Some(Failed), 0, failed("c1: why")),
        (Done, None, 299, None),
        (Done, None, 301, failed(silent)),
        (Done, Some(Installing), 1799, None),
        (Done, Some(Installing), 1801, failed("waited 30 minutes for c1 (why)")),
    ] {
        let progress =
            reported.map(|phase| UpgradeProgress { uid: "a".into(), phase, message: "why".into() });
        let step = StepState {
            wanted,
            reports: vec![("c1", progress.as_ref())],
            elapsed: Duration::from_secs(seconds),
            host_timeout_s: 300,
        };
        assert_eq!(step.outcome(), expected, "{step:?}");
    }
}

#[test]
fn each_host_gets_the_package_for_its_architecture_and_format() {
    let (release, key) = signed(&PACKAGES);
    let package_for = |package_format, architecture: &str| {
        let host = HostRelease {
            package_format,
            architecture: architecture.into(),
            ..running("0.9.0", &key)
        };
        match install("0.10.0", &release, false).change_for(HostRole::Worker, &host) {
            Ok(Change::Install(_, package)) => package.name,
            other => other.unwrap_err().to_string(),
        }
    };

    assert_eq!(package_for(PackageFormat::Deb, "amd64"), PACKAGES[0]);
    assert_eq!(package_for(PackageFormat::Tarball, "arm64"), PACKAGES[1]);
    let missing = "the release has no ironclad_0.10.0_arm64.deb";
    assert_eq!(package_for(PackageFormat::Deb, "arm64"), missing);
}

#[test]
fn host_rejects_foreign_keys_and_replayed_releases() {
    let (release, key) = signed(&PACKAGES);
    let (_, other_key) = signed(&[]);
    let decide = |version, allow_downgrade, host: &HostRelease| {
        install(version, &release, allow_downgrade).change_for(HostRole::Worker, host)
    };

    let foreign = decide("0.10.0", true, &running("0.9.0", &other_key));
    assert_eq!(foreign, Err(ReleaseError::Untrusted.into()));

    let newer = running("0.11.0", &key);
    let replayed = decide("0.10.0", false, &newer);
    assert!(matches!(replayed, Err(Rejection::Release(ReleaseError::Downgrade { .. }))));
    let relabelled = decide("0.12.0", false, &newer);
    assert!(matches!(relabelled, Err(Rejection::Release(ReleaseError::NoPackage(_)))));
    assert!(decide("0.10.0", true, &newer).is_ok());
}

#[test]
fn control_plane_rolls_back_only_to_the_same_store_format() {
    let goal = Goal::RollBack { from: "0.10.0".parse().unwrap() };
    let mut host = running("0.10.0", "");
    assert_eq!(goal.change_for(HostRole::Worker, &host), Err(Rejection::NoPrevious));

    let store_format = host.store_format.clone();
    host.previous =
        Some(PreviousRelease { version: "0.9.0".into(), store_format, has_upgrade_api: true });
    assert!(goal.change_for(HostRole::ControlPlane, &host).is_ok());

    host.store_format = "5.4".into();
    let rejection = goal.change_for(HostRole::ControlPlane, &host);
    assert!(matches!(rejection, Err(Rejection::StoreFormat(_))));
    assert!(goal.change_for(HostRole::Worker, &host).is_ok());
}

//! Deterministic simulation of whole clusters under crashes, torn writes, partitions, lossy
//! networks, slow disks and clock skew, while clients read, write, hold leases and watch.
//!
//! A second scenario covers startup, recovery and joining.
//!
//! `SEED=n` runs one seed and prints its violations. `SEEDS=n` runs that many, starting at `FIRST`.
//! Injected bugs prove that the checks can fail.

#![allow(unreachable_pub)] // These modules are private to one test binary.

mod checks;
mod clients;
mod cluster;
mod coverage;
mod member;
mod startup;

use cluster::{Scenario, SimulatedCluster};
use coverage::{Coverage, LifecycleCoverage};
use member::Bug;

/// Number of seeds that CI runs.
const SEEDS: u64 = 200;

/// Number of parallel tests that the seeds are split across.
const SHARDS: u64 = 4;

fn run(scenario: Scenario, seed: u64, bug: Option<Bug>) -> (SimulatedCluster, Vec<String>) {
    let mut cluster = SimulatedCluster::new(scenario, seed, bug);
    cluster.run();
    let violations = checks::violations(&cluster);
    (cluster, violations)
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Returns the seeds to run.
fn seeds() -> std::ops::Range<u64> {
    let first = env_number("FIRST").unwrap_or(0);
    match env_number("SEED") {
        Some(seed) => seed..seed + 1,
        None => first..first + env_number("SEEDS").unwrap_or(SEEDS),
    }
}

/// Runs one seed, and asserts that it violates no invariant.
fn run_checked(scenario: Scenario, seed: u64) -> SimulatedCluster {
    let (cluster, violations) = run(scenario, seed, None);
    let describe =
        |(id, member): (u64, &member::SimMember)| format!("{id}: {}\n", member.describe());
    let members: String = cluster.members().map(describe).collect();

    assert!(violations.is_empty(), "{scenario:?} SEED={seed}\n{members}{}", violations.join("\n"));
    cluster
}

/// Runs one shard of the seeds and returns its coverage counters.
fn run_shard(shard: u64) -> Coverage {
    let mut coverage = Coverage::default();
    for seed in seeds().filter(|seed| seed % SHARDS == shard) {
        coverage.add(&run_checked(Scenario::Replication, seed).coverage);
    }

    println!("{coverage:?}");
    coverage
}

/// Asserts that the shard exercised every scenario. Otherwise it proves nothing.
fn assert_coverage(coverage: &Coverage) {
    if env_number("SEED").is_none() {
        assert!(coverage.min_count() > 0, "some of these never happened: {coverage:?}");
    }
}

#[test]
fn invariants_hold_shard_0() {
    assert_coverage(&run_shard(0));
}

#[test]
fn invariants_hold_shard_1() {
    assert_coverage(&run_shard(1));
}

#[test]
fn invariants_hold_shard_2() {
    assert_coverage(&run_shard(2));
}

#[test]
fn invariants_hold_shard_3() {
    assert_coverage(&run_shard(3));
}

#[test]
fn invariants_hold_across_startup_recovery_and_joining() {
    let mut coverage = LifecycleCoverage::default();
    for seed in seeds() {
        coverage.add(run_checked(Scenario::Lifecycle, seed).lifecycle_coverage);
    }

    println!("{coverage:?}");
    if env_number("SEED").is_none() {
        assert!(coverage.min_count() > 0, "some of these never happened: {coverage:?}");
    }
}

#[test]
fn simulation_is_deterministic() {
    for scenario in [Scenario::Replication, Scenario::Lifecycle] {
        let trace = |seed| run(scenario, seed, None).0.trace;
        for seed in 0..5 {
            assert_eq!(trace(seed), trace(seed), "{scenario:?} SEED={seed}");
        }

        assert_ne!(trace(1), trace(2));
    }
}

/// Asserts that some CI seed detects `bug` with a violation containing one of `patterns`.
fn assert_bug_detected(bug: Bug, patterns: &[&str]) {
    let is_lifecycle = bug == Bug::RejoinAfterDataLoss;
    let scenario = if is_lifecycle { Scenario::Lifecycle } else { Scenario::Replication };

    let detection = (0..env_number("SEEDS").unwrap_or(SEEDS)).find_map(|seed| {
        let (_, detection) = run(scenario, seed, Some(bug));
        let matches_pattern =
            |text: &String| patterns.iter().any(|patterns| text.contains(patterns));
        detection.into_iter().find(matches_pattern).map(|text| (seed, text))
    });

    let (seed, text) =
        detection.unwrap_or_else(|| panic!("{bug:?} was not found in {SEEDS} seeds"));
    println!("{bug:?} found at seed {seed}: {text}");
}

#[test]
fn detects_acknowledgement_before_sync() {
    assert_bug_detected(
        Bug::EarlyAcknowledgement,
        &["cannot start", "applied", "impossible after"],
    );
}

#[test]
fn detects_stale_read_after_leader_change() {
    assert_bug_detected(Bug::StaleRead, &["impossible after", "came after"]);
}

#[test]
fn detects_watch_event_lost_at_compaction() {
    assert_bug_detected(Bug::LostWatchEvent, &["a watcher received"]);
}

#[test]
fn detects_lease_expired_by_follower() {
    assert_bug_detected(Bug::FollowerExpiry, &["too early"]);
}

#[test]
fn detects_snapshot_missing_last_entry() {
    assert_bug_detected(Bug::ShortSnapshot, &["changed", "has", "applied"]);
}

#[test]
fn detects_joint_change_with_single_quorum() {
    assert_bug_detected(Bug::SingleQuorum, &["no write"]);
}

/// A duplicated proposal becomes two entries, so the transport must deliver each message at most
/// once.
#[test]
fn detects_duplicated_proposal() {
    assert_bug_detected(Bug::RepeatedProposal, &["impossible after"]);
}

#[test]
fn detects_member_that_rejoins_after_data_loss() {
    assert_bug_detected(Bug::RejoinAfterDataLoss, &["forgot data"]);
}

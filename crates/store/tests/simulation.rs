//! Whole clusters under a seed: crashes, torn writes, partitions, bad weather, slow disks and
//! clocks that disagree, while clients write, read, swap, hold leases and watch.
//!
//! `SEED=n` runs that one world and prints what it finds; `SEEDS=n` runs so many, from `FIRST` on.
//! Planted bugs show that the checks can fail.

#![allow(unreachable_pub)] // modules of one test

#[path = "simulation/checks.rs"]
mod checks;
#[path = "simulation/clients.rs"]
mod clients;
#[path = "simulation/coverage.rs"]
mod coverage;
#[path = "simulation/member.rs"]
mod member;
#[path = "simulation/world.rs"]
mod world;

use coverage::Counts;
use member::Bug;
use world::World;

/// Worlds in CI.
const SEEDS: u64 = 200;
/// Seeds that once found something, each with what it was.
const FOUND: [u64; 1] = [
    206_008_544, // a leader that had let itself go wrote on, and the core looked for its own progress
];
/// Tests that share them, to run beside each other.
const SHARES: u64 = 4;

fn run(seed: u64, bug: Option<Bug>) -> (World, Vec<String>) {
    let mut world = World::new(seed, bug);
    world.run();
    let found = checks::violations(&world);
    (world, found)
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Runs this share of the seeds and returns how often the things happened that they are for.
fn share(number_of_share: u64) -> Counts {
    let first = number("FIRST").unwrap_or(0);
    let seeds = match number("SEED") {
        Some(seed) => seed..seed + 1,
        None => first..first + number("SEEDS").unwrap_or(SEEDS),
    };
    let mut sum = Counts::default();
    for seed in seeds.filter(|seed| seed % SHARES == number_of_share) {
        let (world, found) = run(seed, None);
        let members = world.members().map(|(id, member)| format!("{id}: {}\n", member.describe()));
        let text = || [members.collect::<String>(), found.join("\n")].concat();
        assert!(found.is_empty(), "SEED={seed}\n{}", text());
        sum.add(&world.counts);
    }
    println!("{sum:?}");
    sum
}

/// A share in which nothing ever went wrong would show nothing.
fn check(sum: &Counts) {
    if number("SEED").is_none() {
        assert!(sum.least() > 0, "some of these never happened: {sum:?}");
    }
}

#[test]
fn what_was_found_once_stays_mended() {
    for seed in FOUND {
        let (_, found) = run(seed, None);
        assert!(found.is_empty(), "SEED={seed}\n{}", found.join("\n"));
    }
}

#[test]
fn seeds_keep_all_promises_first_share() {
    check(&share(0));
}

#[test]
fn seeds_keep_all_promises_second_share() {
    check(&share(1));
}

#[test]
fn seeds_keep_all_promises_third_share() {
    check(&share(2));
}

#[test]
fn seeds_keep_all_promises_fourth_share() {
    check(&share(3));
}

#[test]
fn a_seed_replays_exactly() {
    for seed in 0..5 {
        let ((one, _), (two, _)) = (run(seed, None), run(seed, None));
        assert_eq!(one.trace, two.trace, "SEED={seed}");
    }
    assert_ne!(run(1, None).0.trace, run(2, None).0.trace);
}

/// Finds a planted bug within the seeds of CI, by what it must break.
fn caught(bug: Bug, by: &[&str]) {
    let found = (0..number("SEEDS").unwrap_or(SEEDS)).find_map(|seed| {
        let (_, found) = run(seed, Some(bug));
        let fits = |text: &String| by.iter().any(|by| text.contains(by));
        found.into_iter().find(fits).map(|text| (seed, text))
    });
    let (seed, text) = found.unwrap_or_else(|| panic!("{bug:?} was not found in {SEEDS} seeds"));
    println!("{bug:?} found at seed {seed}: {text}");
}

#[test]
fn an_acknowledgement_before_the_sync_is_caught() {
    caught(Bug::EarlyAcknowledgement, &["cannot start", "applied", "impossible after"]);
}

#[test]
fn a_stale_read_after_a_change_of_leaders_is_caught() {
    caught(Bug::StaleRead, &["impossible after", "came after"]);
}

#[test]
fn a_watch_event_lost_at_a_compaction_is_caught() {
    caught(Bug::LostWatchEvent, &["a watcher heard"]);
}

#[test]
fn a_lease_ended_by_a_follower_is_caught() {
    caught(Bug::FollowerExpiry, &["too early"]);
}

#[test]
fn a_snapshot_without_its_last_entry_is_caught() {
    caught(Bug::ShortSnapshot, &["changed", "has", "applied"]);
}

#[test]
fn a_joint_change_that_counts_one_majority_is_caught() {
    caught(Bug::OneMajority, &["no write"]);
}

/// A proposal that comes twice is two entries: the transport has to send each message at most once.
#[test]
fn a_proposal_that_comes_twice_is_caught() {
    caught(Bug::RepeatedProposal, &["impossible after"]);
}

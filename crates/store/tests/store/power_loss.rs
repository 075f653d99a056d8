//! Power loss tests: acknowledged writes must survive a power cut at any disk operation of the WAL
//! or snapshots, including during recovery.

use std::io;
use std::path::Path;

use bytes::Bytes;
use daemon::Disk as _;
use store::apply::StateMachine;
use store::entry::EntryId;
use store::mvcc::{MvccStore, Op, Revision};
use store::storage::snapshot;
use store::storage::wal::{Entry, EntryKind, RaftHardState, RecoveredWal, Wal, WalError, WalSizes};
use testkit::sim::{PowerLoss, Rng, SimDisk};
use wire::etcdserverpb::{CompactionRequest, PutRequest};

const SIZES: WalSizes = WalSizes { segment_bytes: 4 << 10, preallocate_bytes: 1 << 10 };
const ENTRIES: u64 = 60;
const LOG: &str = "/member/log";
const SNAPSHOTS: &str = "/member/snapshots";

/// Returns the deterministic entry at `index`.
fn entry(index: u64) -> Entry {
    let revision = i64::try_from(index).unwrap() / 2;
    let op = if index.is_multiple_of(11) {
        Op::Compact(CompactionRequest { revision, physical: false })
    } else {
        let key = format!("k{}", index % 5).into();

        // Most values are incompressible. Every third resembles its predecessor, to exercise
        // back-references.
        let mut rng = Rng::new(index - u64::from(index.is_multiple_of(3)));
        let value = (0..index * 11 % 400).map(|_| rng.next_u64().to_le_bytes()[0]).collect();
        Op::Put(PutRequest { key, value, ..Default::default() })
    };

    let term = 1 + index / 20;
    let data = op.encode().into();
    Entry { term, index, kind: EntryKind::Operation, data }
}

fn hard_state_for_term(term: u64) -> RaftHardState {
    RaftHardState { term, vote: term % 3, commit: 0 }
}

/// The index and term that the member has acknowledged and must never lose.
#[derive(Debug, Clone, Copy, Default)]
struct Acknowledged {
    index: u64,
    term: u64,
}

/// A single member, reduced to its disk operations.
struct Member {
    wal: Wal<SimDisk>,
    applied: StateMachine,
    hard_state: RaftHardState,
}

impl Member {
    fn apply(&mut self, entry: &Entry) {
        let op = Op::decode(entry.data.clone()).unwrap();
        self.applied.mvcc.apply(&op, &());
        self.applied.entry_id = EntryId { index: entry.index, term: entry.term };
    }

    fn recover(disk: &SimDisk) -> io::Result<Self> {
        let applied = snapshot::load_newest(disk, Path::new(SNAPSHOTS), snapshot::LoadValues::All)?;
        let opened = Wal::open(disk, Path::new(LOG), SIZES).map_err(io::Error::other)?;
        let (wal, RecoveredWal { entries, hard_state: vote, .. }) = opened;
        let snapshot_id = applied.entry_id;
        let mut member = Self { wal, applied, hard_state: vote };

        for entry in entries.iter().filter(|entry| entry.index > snapshot_id.index) {
            assert_eq!(entry.index, member.applied.entry_id.index + 1, "gap in the WAL");
            member.apply(entry);
        }

        Ok(member)
    }

    /// Writes the remaining entries, stopping if the disk fails.
    fn write_entries(&mut self, disk: &SimDisk, acked: &mut Acknowledged) -> io::Result<()> {
        while self.applied.entry_id.index < ENTRIES {
            let first = self.applied.entry_id.index + 1;
            let last = ENTRIES.min(first + first % 3);
            for index in first..=last {
                self.wal.append(&entry(index));
            }

            let term = entry(last).term;
            if term > self.hard_state.term {
                self.hard_state = hard_state_for_term(term);
                self.wal.save_hard_state(self.hard_state);
            }

            self.wal.sync().map_err(io::Error::other)?;
            *acked = Acknowledged { index: last, term };

            for index in first..=last {
                self.apply(&entry(index));
            }

            if last.is_multiple_of(4) {
                let dir = Path::new(SNAPSHOTS);
                snapshot::save(disk, dir, &self.applied, &())?;
                // Keep the WAL back to the second newest snapshot.
                if let [_, (older, _), ..] = snapshot::list(disk, dir)?[..] {
                    self.wal.release(older.index).map_err(io::Error::other)?;
                }
            }
        }

        Ok(())
    }
}

fn records(mvcc: &MvccStore) -> Vec<(Revision, wire::mvccpb::Event)> {
    let mut stored = Vec::new();
    let push = |at, event: &wire::mvccpb::Event| {
        stored.push((at, event.clone()));
        Ok(())
    };
    mvcc.for_each_record(&(), push).unwrap();

    stored
}

/// Asserts that the state equals a prefix of the entries that includes all acknowledged ones.
fn assert_recovered(member: &Member, acked: Acknowledged, case: &str) {
    let index = member.applied.entry_id.index;
    assert!(index >= acked.index, "{case}: {acked:?} was acknowledged, but {index} is the last");
    assert!(member.hard_state.term >= acked.term, "{case}: a vote of {acked:?} is forgotten");

    assert_eq!(
        member.hard_state,
        if member.hard_state.term == 0 {
            RaftHardState::default()
        } else {
            hard_state_for_term(member.hard_state.term)
        }
    );

    let mut expected = MvccStore::default();
    for index in 1..=index {
        expected.apply(&Op::decode(entry(index).data).unwrap(), &());
    }

    assert_eq!(records(&member.applied.mvcc), records(&expected), "{case}");
    assert_eq!(member.applied.mvcc.metadata(), expected.metadata(), "{case}");
}

fn recover_and_write(disk: &SimDisk, acked: &mut Acknowledged) -> io::Result<()> {
    Member::recover(disk)?.write_entries(disk, acked)
}

/// Returns the fates of unsynced writes to test: all lost, all persisted, and torn in two random
/// ways.
fn power_loss_modes(seed: u64) -> [PowerLoss; 4] {
    let mut rng = Rng::new(seed);
    [
        PowerLoss::Lost,
        PowerLoss::Persisted,
        PowerLoss::Torn(rng.fork()),
        PowerLoss::Torn(rng.fork()),
    ]
}

#[test]
fn acknowledged_writes_survive_power_loss_at_every_step() {
    // A run without faults counts the disk operations.
    let disk = SimDisk::default();
    recover_and_write(&disk, &mut Acknowledged::default()).unwrap();

    let steps = disk.steps();
    let syncs = disk.syncs();
    assert!(
        syncs > 40 && steps > 3 * syncs,
        "{syncs} syncs and {steps} steps are too few for a meaningful test"
    );

    for step in 0..=steps {
        for (i, cut) in power_loss_modes(step).into_iter().enumerate() {
            let case = format!("cut {i} after step {step}");
            let disk = SimDisk::default();
            let mut acked = Acknowledged::default();
            // Cut the power after this step, and check what recovery finds.
            disk.cut_after(step);
            assert_eq!(recover_and_write(&disk, &mut acked).is_err(), step < steps, "{case}");
            disk.restart(cut);
            assert_recovered(&Member::recover(&disk).expect(&case), acked, &case);
            // The recovered member must be able to finish the workload.
            recover_and_write(&disk, &mut acked).expect(&case);
            disk.restart(PowerLoss::Lost);
            acked.index = ENTRIES;
            assert_recovered(&Member::recover(&disk).expect(&case), acked, &case);
        }
    }
}

#[test]
fn power_loss_during_recovery_loses_nothing() {
    let disk = SimDisk::default();
    recover_and_write(&disk, &mut Acknowledged::default()).unwrap();

    for step in (0..=disk.steps()).step_by(5) {
        for steps_later in 1..12 {
            let case = format!("cut after step {step}, then {steps_later} later");
            let disk = SimDisk::default();
            let mut acked = Acknowledged::default();
            disk.cut_after(step);

            // Whether this fails does not matter: the power is cut in any case.
            drop(recover_and_write(&disk, &mut acked));
            let [.., first_loss, second_loss] = power_loss_modes(step + steps_later);
            disk.restart(first_loss);
            disk.cut_after(disk.steps() + steps_later);
            drop(recover_and_write(&disk, &mut acked));
            disk.restart(second_loss);
            assert_recovered(&Member::recover(&disk).expect(&case), acked, &case);
        }
    }
}

#[test]
fn corruption_of_synced_data_is_rejected() {
    let disk = SimDisk::default();
    let dir = Path::new(LOG);
    let (mut wal, _) = Wal::open(&disk, dir, SIZES).unwrap();

    for index in 1..=8 {
        wal.append(&entry(index));
        wal.sync().unwrap();
    }

    let path = disk.list(dir).unwrap()[0].clone();
    let bytes = disk.read(&path).unwrap();
    let end = bytes.iter().rposition(|b| *b != 0).unwrap();
    let expected: Vec<Entry> = (1..=8).map(entry).collect();
    let mut rejected = Vec::new();
    let mut truncated = Vec::new();

    // Flip one bit in each byte in turn.
    for byte in 0..=end {
        let copy = SimDisk::default();
        copy.create_dir(dir).unwrap();
        copy.replace(&path, &bytes).unwrap();
        copy.flip_bit(&path, byte, u32::try_from(byte).unwrap()).unwrap();

        match Wal::open(&copy, dir, SIZES) {
            Err(WalError::Corrupt { .. } | WalError::Format { .. }) => rejected.push(byte),
            Err(other) => panic!("byte {byte}: {other}"),
            // Only the last sync can be mistaken for a torn write.
            Ok((_, recovered)) if recovered.entries == expected[..7] => truncated.push(byte),
            // Padding bytes carry no data.
            Ok((_, recovered)) => assert_eq!(recovered.entries, expected, "byte {byte}"),
        }
    }

    assert!(
        rejected.len() > 400 && !truncated.is_empty(),
        "{rejected:?} refused, {truncated:?} cut off"
    );
    assert!(rejected.last() < truncated.first());
}

#[test]
fn full_disk_is_reported_early_and_loses_nothing() {
    for free in (4_000..60_000).step_by(500) {
        let case = format!("{free} bytes");
        let disk = SimDisk::default();
        let mut acked = Acknowledged::default();
        disk.set_free(free);

        let result = Member::recover(&disk).and_then(|mut member| {
            let result = member.write_entries(&disk, &mut acked);

            // A snapshot that does not fit must leave the WAL writable.
            if result.is_err() && !member.wal.is_full() {
                member.wal.append(&entry(acked.index + 1));
                member.wal.sync().expect(&case);
                acked.index += 1;
            }

            result
        });
        disk.restart(PowerLoss::Torn(Rng::new(free)));
        disk.set_free(1 << 20);
        assert_recovered(&Member::recover(&disk).expect(&case), acked, &case);
        recover_and_write(&disk, &mut acked).expect(&case);
        assert!(result.is_err() || free > 8_000, "{case}: was enough");
    }
}

#[test]
fn preallocated_space_accepts_writes_on_full_disk() {
    let disk = SimDisk::default();
    let (mut wal, _) = Wal::open(&disk, Path::new(LOG), SIZES).unwrap();
    disk.set_free(0);

    let mut index = 0;
    let mut accepted = 0;
    loop {
        index += 1;
        wal.append(&Entry { data: Bytes::from_static(b"alarm"), ..entry(index) });

        if wal.sync().is_err() {
            break;
        }

        accepted += usize::from(wal.is_full());
    }

    assert!(accepted >= 8, "only {accepted} small entries fit after the disk was full");
    disk.restart(PowerLoss::Persisted);
    disk.set_free(1 << 20);

    let (mut wal, recovered) = Wal::open(&disk, Path::new(LOG), SIZES).unwrap();
    assert!(recovered.entries.len() >= accepted);
    wal.append(&entry(recovered.entries.len() as u64 + 1));
    wal.sync().unwrap();
    assert!(!wal.is_full());
}

#[test]
fn file_replace_is_atomic() {
    let path = Path::new("/member/identity");
    let start = || {
        let disk = SimDisk::default();
        disk.create_dir(Path::new("/member")).unwrap();
        disk.replace(path, b"old").unwrap();
        disk
    };

    let disk = start();
    let before = disk.steps();
    disk.replace(path, b"new").unwrap();

    for step in before..disk.steps() {
        for cut in power_loss_modes(step) {
            let disk = start();
            disk.cut_after(step);
            disk.replace(path, b"new").unwrap_err();
            disk.restart(cut);

            let contents = disk.read(path).unwrap();
            assert!(contents == b"old" || contents == b"new", "{contents:?} after step {step}");
        }
    }
}

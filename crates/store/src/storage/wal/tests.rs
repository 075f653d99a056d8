//! Tests of WAL recovery from torn writes and corruption, and of segment rotation.

use super::*;

fn open(dir: &Path) -> Result<(Wal, RecoveredWal), WalError> {
    Wal::open(&SystemDisk, dir, WalSizes::default())
}

fn entry(index: u64) -> Entry {
    let data = Bytes::from(vec![u8::try_from(index % 251).unwrap(); 100]);
    Entry { term: 1, index, kind: EntryKind::Operation, data }
}

/// Writes `count` entries. Returns the segment path and the offset of each entry.
fn write_entries(dir: &Path, count: u64) -> (PathBuf, Vec<usize>) {
    let (mut log, _) = open(dir).unwrap();
    let mut offsets = Vec::new();
    for index in 1..=count {
        offsets.push(log.offset);
        log.append(&entry(index));
        log.sync().unwrap();
    }

    (log.path.clone(), offsets)
}

fn indices(dir: &Path) -> Vec<u64> {
    let (_, recovered) = open(dir).unwrap();
    recovered.entries.iter().map(|e| e.index).collect()
}

#[test]
fn synced_records_survive_reopen() {
    let dir = tempfile::tempdir().unwrap();
    write_entries(dir.path(), 5);

    let (mut log, recovered) = open(dir.path()).unwrap();
    assert_eq!(recovered.entries, (1..=5).map(entry).collect::<Vec<_>>());
    log.append(&entry(6));
    log.save_hard_state(RaftHardState { term: 3, vote: 1, commit: 6 });
    log.sync().unwrap();
    drop(log);

    let (_, recovered) = open(dir.path()).unwrap();
    assert_eq!(recovered.entries.len(), 6);
    assert_eq!(recovered.hard_state, RaftHardState { term: 3, vote: 1, commit: 6 });
}

#[test]
fn torn_tail_is_truncated_at_any_offset() {
    let intact = tempfile::tempdir().unwrap();
    let (path, offsets) = write_entries(intact.path(), 5);
    let bytes = std::fs::read(&path).unwrap();
    let end = bytes.iter().rposition(|b| *b != 0).unwrap() + 1;
    assert!(end > offsets[4] + RECORD_HEADER_BYTES);

    for cut in (offsets[4]..end).step_by(3) {
        let dir = tempfile::tempdir().unwrap();
        let mut torn = bytes.clone();
        torn[cut..].fill(0);
        std::fs::write(dir.path().join(path.file_name().unwrap()), &torn).unwrap();
        assert_eq!(indices(dir.path()), vec![1, 2, 3, 4], "torn at {cut}");
        assert_eq!(indices(dir.path()), vec![1, 2, 3, 4], "opened again, torn at {cut}");
    }
}

#[test]
fn corruption_is_reported_with_its_offset() {
    let dir = tempfile::tempdir().unwrap();
    let (path, offsets) = write_entries(dir.path(), 5);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[offsets[1] + 50] ^= 1;
    std::fs::write(&path, bytes).unwrap();

    let error = open(dir.path()).unwrap_err();
    assert!(matches!(error, WalError::Corrupt { offset, .. } if offset == offsets[1]), "{error}");
}

#[test]
fn torn_batch_is_not_mistaken_for_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = open(dir.path()).unwrap();
    log.append(&entry(1));
    log.sync().unwrap();

    let torn_at = log.offset;
    log.append(&entry(2));
    log.append(&entry(3));
    log.sync().unwrap();

    let mut bytes = std::fs::read(&log.path).unwrap();
    bytes[torn_at + 20] ^= 1;
    std::fs::write(&log.path, bytes).unwrap();
    assert_eq!(indices(dir.path()), vec![1]);
}

#[test]
fn unknown_format_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let (path, _) = write_entries(dir.path(), 1);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[6] = 9;
    std::fs::write(&path, bytes).unwrap();

    let error = open(dir.path()).unwrap_err().to_string();
    assert!(error.contains("log format 9"), "{error}");
}

#[test]
fn segments_rotate_and_are_released_after_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = open(dir.path()).unwrap();
    let data = Bytes::from(vec![7; 1 << 20]);

    for index in 1..=140 {
        log.append(&Entry { data: data.clone(), ..entry(index) });
        if index % 10 == 0 {
            log.sync().unwrap();
        }
    }

    assert_eq!(log.sealed_segment_count(), 3);
    log.release(70).unwrap();
    assert_eq!(log.sealed_segment_count(), 2);
    drop(log);

    let (_, recovered) = open(dir.path()).unwrap();
    let kept: Vec<u64> = recovered.entries.iter().map(|e| e.index).collect();
    assert_eq!(kept, (41..=140).collect::<Vec<_>>());
}

#[test]
fn new_leader_entries_overwrite_conflicts() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = open(dir.path()).unwrap();
    for index in 1..=4 {
        log.append(&entry(index));
    }

    log.append(&Entry { term: 2, ..entry(3) });
    log.sync().unwrap();
    drop(log);

    let (_, recovered) = open(dir.path()).unwrap();
    let terms: Vec<(u64, u64)> = recovered.entries.iter().map(|e| (e.index, e.term)).collect();
    assert_eq!(terms, vec![(1, 1), (2, 1), (3, 2)]);
}

#[test]
fn unneeded_segments_are_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let small = WalSizes { segment_bytes: 1000, preallocate_bytes: 4096 };
    let open_from = |needed| Wal::open_from(&SystemDisk, dir.path(), small, needed);
    let (mut log, _) = open_from(0).unwrap();

    // Later segments replace the last entries of earlier ones.
    for (index, term) in (1..=60).zip(1..).chain((50..=90).zip(100..)) {
        log.append(&Entry { data: vec![7; 100].into(), term, ..entry(index) });
        log.sync().unwrap();
    }

    drop(log);
    let indices = |needed| -> Vec<u64> {
        open_from(needed).unwrap().1.entries.iter().map(|e| e.index).collect()
    };

    // Recovery starts at or before the needed index, but not much earlier.
    for needed in 0..=95 {
        let recovered_indices = indices(needed);
        assert_eq!(recovered_indices, (recovered_indices[0]..=90).collect::<Vec<_>>());
        assert!(recovered_indices[0] <= needed.max(1), "{needed}: from {}", recovered_indices[0]);
        assert!(
            recovered_indices.len() < 101 - usize::try_from(needed).unwrap() || needed < 10,
            "{needed}"
        );
    }

    // Corruption in the first segment matters only if that segment is needed.
    let first = list_segments(&SystemDisk, dir.path()).unwrap().remove(0).1;
    let mut bytes = std::fs::read(&first).unwrap();
    bytes[100] ^= 1;
    std::fs::write(&first, bytes).unwrap();
    assert!(matches!(open_from(0).unwrap_err(), WalError::Corrupt { .. }));

    let (mut log, recovered) = open_from(80).unwrap();
    assert_eq!(recovered.hard_state, log.hard_state);

    // A skipped segment can still be released.
    let before = log.sealed_segment_count();
    log.release(10).unwrap();
    assert!(log.sealed_segment_count() < before && !first.exists());
    assert_eq!(indices(0).last(), Some(&90));
}

#[test]
fn wal_works_when_preallocation_is_not_a_multiple_of_the_block_size() {
    let dir = tempfile::tempdir().unwrap();
    let unaligned = WalSizes { segment_bytes: 1 << 20, preallocate_bytes: 1001 };
    let (mut log, _) = Wal::open(&SystemDisk, dir.path(), unaligned).unwrap();

    for index in 1..=200 {
        log.append(&entry(index));
        log.sync().unwrap();
    }

    drop(log);
    assert_eq!(open(dir.path()).unwrap().1.entries, (1..=200).map(entry).collect::<Vec<_>>());
}

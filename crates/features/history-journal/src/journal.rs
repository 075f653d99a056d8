//! The journal's file: a redb database of changes, bounded by age and size.
//!
//! Changes are kept in partitions, two for each namespace. When the journal is full, the largest
//! partition shrinks, so neither a busy tenant nor a busy controller displaces the history of
//! another. It loses old versions of objects before the records of who did what, so that a tenant
//! does not erase those by writing large objects. All methods block.

use std::collections::{BTreeMap, BinaryHeap};
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use redb::backends::InMemoryBackend;
use redb::{Database, ReadableDatabase as _, ReadableTable as _, Table, TableDefinition};
use wire::apiserver::change::Operation;
use wire::apiserver::{Gap, gap};

use super::record::Record;

const FILE_NAME: &str = "journal";

/// The file that [`Journal::rewrite`] fills before it replaces the journal.
const NEW_FILE_NAME: &str = "journal.new";

/// The last file that could not be opened.
const DAMAGED_FILE_NAME: &str = "journal.old";

const CACHE_BYTES: usize = 2 << 20;

/// A full journal is trimmed by this fraction of its limit, so that not every append has to.
const TRIM_DIVISOR: u64 = 32;

/// Each kind of [`Content`] keeps this fraction of a full partition. Otherwise old records would
/// leave no room for the versions that undo the newest changes.
const RESERVE_DIVISOR: u64 = 8;

/// The namespace, whether the change is routine, and its ID.
type ChangeKey<'a> = (&'a str, bool, i64);

const RECORDS: TableDefinition<ChangeKey, &[u8]> = TableDefinition::new("records");
const VERSIONS: TableDefinition<ChangeKey, &[u8]> = TableDefinition::new("versions");

/// The start of each gap, by its end and cause. Times are in Unix milliseconds.
const GAPS: TableDefinition<(i64, i32), i64> = TableDefinition::new("gaps");

/// The time of the newest change that the size limit dropped, by namespace.
const TRIMMED: TableDefinition<&str, i64> = TableDefinition::new("trimmed");

const CHECKPOINT: TableDefinition<(), (i64, i64, i64)> = TableDefinition::new("checkpoint");

/// Why the journal cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// redb failed.
    #[error(transparent)]
    Database(Box<redb::Error>),
    /// A stored [`Record`] is not valid protobuf.
    #[error("a record is damaged: {0}")]
    Decode(#[from] prost::DecodeError),
    /// An operation on the directory or its files failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

macro_rules! from_redb_errors {
    ($($error:ident),*) => {$(
        impl From<redb::$error> for JournalError {
            fn from(error: redb::$error) -> Self {
                Self::Database(Box::new(error.into()))
            }
        }
    )*};
}
from_redb_errors!(CommitError, DatabaseError, StorageError, TableError, TransactionError);

impl JournalError {
    /// Returns whether the file's contents are at fault, and not the disk or another process.
    fn is_damage(&self) -> bool {
        match self {
            Self::Database(error) => match &**error {
                redb::Error::Io(error) => {
                    matches!(
                        error.kind(),
                        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof
                    )
                }
                redb::Error::Corrupted(_) | redb::Error::UpgradeRequired(_) => true,
                _ => false,
            },
            Self::Decode(_) => true,
            Self::Io(_) => false,
        }
    }
}

type Result<T> = std::result::Result<T, JournalError>;

/// The last marker that the journal has seen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Checkpoint {
    /// The store's revision of the marker.
    pub revision: i64,
    /// The number of times that the marker has been written.
    pub version: i64,
    /// The time of the marker's change, in Unix milliseconds.
    pub time_millis: i64,
}

/// What one transaction adds to the journal.
#[derive(Debug, Default)]
pub struct Batch {
    /// Each record with its sealed versions, which may be empty.
    pub changes: Vec<(Record, Bytes)>,
    /// The periods in which changes were not recorded.
    pub gaps: Vec<Gap>,
    /// The last marker that the batch covers.
    pub checkpoint: Checkpoint,
}

/// The bounds of a scan.
#[derive(Debug, Clone)]
pub struct Scan {
    /// `None` selects all namespaces and the cluster-scoped objects.
    pub namespace: Option<String>,
    /// The IDs of the changes, which are their revisions.
    pub ids: std::ops::Range<i64>,
    /// The earliest time, in Unix milliseconds.
    pub since_millis: i64,
    /// Maximum number of records.
    pub limit: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Partition {
    namespace: String,
    is_routine: bool,
}

impl Partition {
    fn of(record: &Record) -> Self {
        Self { namespace: record.scope().to_owned(), is_routine: record.is_routine() }
    }

    fn key(&self, id: i64) -> ChangeKey<'_> {
        (&self.namespace, self.is_routine, id)
    }
}

/// What a partition holds, in the order in which a full journal drops it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Content {
    /// The objects before and after the changes.
    Versions,
    /// The records of creations and updates.
    Edits,
    /// The records of deletions, of which no object is left to tell.
    Deletions,
}

impl Content {
    const ALL: [Self; 3] = [Self::Versions, Self::Edits, Self::Deletions];

    /// Returns how many bytes of a change are of this kind.
    fn bytes_of(self, record: &Record) -> u64 {
        match (self, record.change.operation() == Operation::Delete) {
            (Self::Versions, _) => record.versions_bytes,
            (Self::Edits, false) | (Self::Deletions, true) => record.encoded_len() as u64,
            (Self::Edits, true) | (Self::Deletions, false) => 0,
        }
    }
}

/// The bytes of each [`Content`] of a partition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct PartitionSize([u64; Content::ALL.len()]);

impl PartitionSize {
    fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    fn add(&mut self, record: &Record) {
        for (bytes, content) in self.0.iter_mut().zip(Content::ALL) {
            *bytes += content.bytes_of(record);
        }
    }

    fn subtract(&mut self, record: &Record) {
        for (bytes, content) in self.0.iter_mut().zip(Content::ALL) {
            *bytes = bytes.saturating_sub(content.bytes_of(record));
        }
    }

    /// Returns the first kind of content that exceeds its reserve.
    fn least_valuable(&self) -> Content {
        let reserve = self.total() / RESERVE_DIVISOR;
        let mut sizes = Content::ALL.into_iter().zip(self.0);
        sizes.find(|(_, bytes)| *bytes > reserve).map_or(Content::Deletions, |(content, _)| content)
    }
}

/// The size of each partition that has changes.
type Usage = BTreeMap<Partition, PartitionSize>;

/// An open journal. One task writes to it, and any number read.
#[derive(Debug)]
pub struct Journal {
    database: Database,
    /// `None` if the journal is in memory.
    dir: Option<PathBuf>,
    usage: Mutex<Usage>,
}

impl Journal {
    /// Opens the journal, or creates it. A damaged file is renamed, and a new one is created.
    pub fn open(dir: Option<&Path>) -> Result<Self> {
        let Some(dir) = dir else { return Self::load(None, FILE_NAME) };
        daemon::private_files::create_dir(dir)?;
        remove_file(&dir.join(NEW_FILE_NAME))?;

        match Self::load(Some(dir), FILE_NAME) {
            Err(error) if error.is_damage() => {
                let kept = dir.join(DAMAGED_FILE_NAME);
                let file = kept.display();
                tracing::error!(%error, %file, "the history is damaged, creating a new one");
                fs::rename(dir.join(FILE_NAME), kept)?;
                Self::load(Some(dir), FILE_NAME)
            }
            result => result,
        }
    }

    /// Deletes the journal's files.
    pub fn delete(dir: &Path) -> io::Result<()> {
        let names = [FILE_NAME, NEW_FILE_NAME, DAMAGED_FILE_NAME];
        names.iter().try_for_each(|name| remove_file(&dir.join(name)))
    }

    fn load(dir: Option<&Path>, file_name: &str) -> Result<Self> {
        let mut builder = Database::builder();
        builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
        let database = match dir {
            Some(dir) => {
                drop(daemon::private_files::append(&dir.join(file_name))?);
                builder.create(dir.join(file_name))?
            }
            None => builder.create_with_backend(InMemoryBackend::new())?,
        };

        // This creates the tables, which readers expect.
        let mut usage = Usage::new();
        let transaction = database.begin_write()?;
        for entry in Tables::open(&transaction, &mut Usage::new())?.records.iter()? {
            let record = Record::decode(entry?.1.value())?;
            usage.entry(Partition::of(&record)).or_default().add(&record);
        }
        transaction.commit()?;

        Ok(Self { database, dir: dir.map(Path::to_owned), usage: Mutex::new(usage) })
    }

    /// Runs `work` in a durable transaction. After an error, the journal must be opened again.
    fn write(&self, work: impl FnOnce(&mut Tables<'_>) -> Result<()>) -> Result<()> {
        let transaction = self.database.begin_write()?;
        work(&mut Tables::open(&transaction, &mut self.usage.lock())?)?;
        Ok(transaction.commit()?)
    }

    /// Returns `None` if the journal is new.
    pub fn checkpoint(&self) -> Result<Option<Checkpoint>> {
        let table = self.database.begin_read()?.open_table(CHECKPOINT)?;
        let stored = table.get(())?.map(|stored| stored.value());
        Ok(stored.map(|(revision, version, time_millis)| Checkpoint {
            revision,
            version,
            time_millis,
        }))
    }

    /// Adds a batch, and trims the journal to `max_bytes`.
    pub fn append(&self, batch: Batch, max_bytes: u64) -> Result<()> {
        self.write(|tables| {
            for (mut record, versions) in batch.changes {
                // The versions cannot be decrypted without the whole name.
                let versions = if record.cut_long_name() { Bytes::new() } else { versions };
                tables.insert(record, &versions)?;
            }
            for gap in batch.gaps {
                tables.gaps.insert((gap.until_millis, gap.cause), gap.from_millis)?;
            }

            let Checkpoint { revision, version, time_millis } = batch.checkpoint;
            tables.checkpoint.insert((), (revision, version, time_millis))?;
            tables.trim(max_bytes)
        })
    }

    /// Drops what is older than `oldest_millis`. It writes nothing if there is no such change.
    pub fn expire(&self, oldest_millis: i64) -> Result<()> {
        let is_expired = |record: &Record| record.change.time_millis < oldest_millis;

        let mut expired = self.partitions(None);
        let records = self.database.begin_read()?.open_table(RECORDS)?;
        expired.retain(|partition| {
            oldest(&records, partition).is_ok_and(|record| record.as_ref().is_some_and(is_expired))
        });
        drop(records);
        if expired.is_empty() {
            return Ok(());
        }

        self.write(|tables| {
            for partition in &expired {
                while let Some(record) = oldest(&tables.records, partition)?.filter(is_expired) {
                    tables.remove(&record)?;
                }
            }

            tables.gaps.retain(|(until_millis, _), _| until_millis >= oldest_millis)?;
            Ok(tables.trimmed.retain(|_, time_millis| time_millis >= oldest_millis)?)
        })
    }

    /// Copies the journal to a new file, which replaces it, so that no trace of the old contents
    /// remains. `convert` returns the versions to keep with a record, or `None` to drop both.
    pub fn rewrite<E: From<JournalError>>(
        &self,
        mut convert: impl FnMut(&Record, Bytes) -> std::result::Result<Option<Bytes>, E>,
    ) -> std::result::Result<Self, E> {
        let mut failure = None;
        let copy = self.copy(&mut |record, versions| {
            convert(record, versions).map_err(|error| {
                failure = Some(error);
                io::Error::from(io::ErrorKind::Interrupted).into()
            })
        });
        copy.map_err(|error| failure.unwrap_or_else(|| error.into()))
    }

    fn copy(
        &self,
        convert: &mut dyn FnMut(&Record, Bytes) -> Result<Option<Bytes>>,
    ) -> Result<Self> {
        if let Some(dir) = &self.dir {
            remove_file(&dir.join(NEW_FILE_NAME))?;
        }

        let copy = Self::load(self.dir.as_deref(), NEW_FILE_NAME)?;
        let source = self.database.begin_read()?;
        copy.write(|tables| {
            let versions = source.open_table(VERSIONS)?;
            for entry in source.open_table(RECORDS)?.iter()? {
                let (key, record) = entry?;
                let record = Record::decode(record.value())?;
                let sealed = versions.get(key.value())?.map(|stored| stored.value().to_vec());

                if let Some(sealed) = convert(&record, sealed.unwrap_or_default().into())? {
                    tables.insert(record, &sealed)?;
                }
            }

            copy_table(&source.open_table(GAPS)?, &mut tables.gaps)?;
            copy_table(&source.open_table(TRIMMED)?, &mut tables.trimmed)?;
            copy_table(&source.open_table(CHECKPOINT)?, &mut tables.checkpoint)
        })?;

        if let Some(dir) = &self.dir {
            fs::rename(dir.join(NEW_FILE_NAME), dir.join(FILE_NAME))?;
            remove_file(&dir.join(DAMAGED_FILE_NAME))?;
            fs::File::open(dir)?.sync_all()?;
        }
        Ok(copy)
    }

    fn partitions(&self, namespace: Option<&str>) -> Vec<Partition> {
        let usage = self.usage.lock();
        let is_selected =
            |partition: &&Partition| namespace.is_none_or(|name| name == partition.namespace);
        usage.keys().filter(is_selected).cloned().collect()
    }

    /// Returns the newest records within `scan` that `accept` selects, newest first.
    pub fn scan(
        &self,
        scan: &Scan,
        accept: &mut dyn FnMut(&Record) -> bool,
    ) -> Result<Vec<Record>> {
        let records = self.database.begin_read()?.open_table(RECORDS)?;
        let mut found = BTreeMap::new();

        for partition in self.partitions(scan.namespace.as_deref()) {
            let keys =
                partition.key(scan.ids.start)..partition.key(scan.ids.end.max(scan.ids.start));
            for entry in records.range(keys)?.rev() {
                let record = Record::decode(entry?.1.value())?;
                let id = record.change.id;
                let is_full = found.len() >= scan.limit;
                let is_displaced = is_full && found.keys().next().is_none_or(|oldest| id < *oldest);
                if is_displaced || record.change.time_millis < scan.since_millis {
                    break;
                }

                if accept(&record) && found.insert(id, record).is_none() && is_full {
                    found.pop_first();
                }
            }
        }

        Ok(found.into_values().rev().collect())
    }

    /// Returns the sealed versions of a record, unless it has none or was dropped meanwhile.
    pub fn versions(&self, record: &Record) -> Result<Option<Bytes>> {
        let versions = self.database.begin_read()?.open_table(VERSIONS)?;
        let sealed = versions.get(Partition::of(record).key(record.change.id))?;
        Ok(sealed.map(|sealed| Bytes::copy_from_slice(sealed.value())))
    }

    /// Returns the gaps that may hide changes within `scan`.
    pub fn gaps(&self, scan: &Scan) -> Result<Vec<Gap>> {
        let transaction = self.database.begin_read()?;
        let mut gaps = Vec::new();
        for entry in transaction.open_table(GAPS)?.iter()? {
            let (key, from) = entry?;
            let (until_millis, cause) = key.value();
            gaps.push(Gap { from_millis: from.value(), until_millis, cause });
        }

        let mut trimmed_until = None;
        for entry in transaction.open_table(TRIMMED)?.iter()? {
            let (namespace, time) = entry?;
            if scan.namespace.as_deref().is_none_or(|name| name == namespace.value()) {
                trimmed_until = trimmed_until.max(Some(time.value()));
            }
        }

        let cause = gap::Cause::SizeLimit.into();
        gaps.extend(trimmed_until.map(|until_millis| Gap { from_millis: 0, until_millis, cause }));
        gaps.retain(|gap| gap.until_millis >= scan.since_millis);
        Ok(gaps)
    }
}

/// The tables within a write transaction.
struct Tables<'a> {
    records: Table<'a, ChangeKey<'static>, &'static [u8]>,
    versions: Table<'a, ChangeKey<'static>, &'static [u8]>,
    gaps: Table<'a, (i64, i32), i64>,
    trimmed: Table<'a, &'static str, i64>,
    checkpoint: Table<'a, (), (i64, i64, i64)>,
    usage: &'a mut Usage,
}

impl<'a> Tables<'a> {
    fn open(transaction: &'a redb::WriteTransaction, usage: &'a mut Usage) -> Result<Self> {
        Ok(Self {
            records: transaction.open_table(RECORDS)?,
            versions: transaction.open_table(VERSIONS)?,
            gaps: transaction.open_table(GAPS)?,
            trimmed: transaction.open_table(TRIMMED)?,
            checkpoint: transaction.open_table(CHECKPOINT)?,
            usage,
        })
    }

    fn insert(&mut self, mut record: Record, versions: &[u8]) -> Result<()> {
        record.versions_bytes = versions.len() as u64;
        let partition = Partition::of(&record);
        let key = partition.key(record.change.id);

        self.records.insert(key, record.encode_to_vec().as_slice())?;
        if !versions.is_empty() {
            self.versions.insert(key, versions)?;
        }

        self.usage.entry(partition).or_default().add(&record);
        Ok(())
    }

    fn remove(&mut self, record: &Record) -> Result<()> {
        let partition = Partition::of(record);
        self.records.remove(partition.key(record.change.id))?;
        if record.versions_bytes > 0 {
            self.versions.remove(partition.key(record.change.id))?;
        }

        let mut size = self.usage.remove(&partition).unwrap_or_default();
        size.subtract(record);
        if size.total() > 0 {
            self.usage.insert(partition, size);
        }
        Ok(())
    }

    /// Drops the least valuable contents of the largest partitions, if all exceed `max_bytes`.
    fn trim(&mut self, max_bytes: u64) -> Result<()> {
        let mut total: u64 = self.usage.values().map(PartitionSize::total).sum();
        if total <= max_bytes {
            return Ok(());
        }

        let sizes = self.usage.iter().map(|(partition, size)| (size.total(), partition.clone()));
        let mut largest: BinaryHeap<_> = sizes.collect();
        let mut cursors = BTreeMap::new();
        while total > max_bytes - max_bytes / TRIM_DIVISOR
            && let Some((bytes_before, partition)) = largest.pop()
        {
            let Some(size) = self.usage.get(&partition) else { continue };
            let content = (!partition.is_routine).then(|| size.least_valuable());

            // The cursor saves reading again the older records that have been passed over.
            let cursor = cursors.entry((partition.clone(), content)).or_insert(0);
            let Some(record) = self.oldest_with(&partition, content, *cursor)? else { continue };
            *cursor = record.change.id;
            self.drop_content(record, content)?;

            let bytes = self.usage.get(&partition).map_or(0, PartitionSize::total);
            total = total.saturating_sub(bytes_before.saturating_sub(bytes));
            largest.push((bytes, partition));
        }
        Ok(())
    }

    /// Returns the oldest record from `first_id` on that has `content`. `None` selects any record.
    fn oldest_with(
        &self,
        partition: &Partition,
        content: Option<Content>,
        first_id: i64,
    ) -> Result<Option<Record>> {
        for entry in self.records.range(partition.key(first_id)..partition.key(i64::MAX))? {
            let record = Record::decode(entry?.1.value())?;
            if content.is_none_or(|content| content.bytes_of(&record) > 0) {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// Drops a record's versions, or all of it. The loss of a routine change is no gap.
    fn drop_content(&mut self, record: Record, content: Option<Content>) -> Result<()> {
        self.remove(&record)?;

        match content {
            None => {}
            Some(Content::Versions) => self.insert(record, &[])?,
            Some(Content::Edits | Content::Deletions) => {
                let earlier = self.trimmed.get(record.scope())?.map_or(0, |time| time.value());
                self.trimmed.insert(record.scope(), earlier.max(record.change.time_millis))?;
            }
        }
        Ok(())
    }
}

fn oldest(
    records: &impl redb::ReadableTable<ChangeKey<'static>, &'static [u8]>,
    partition: &Partition,
) -> Result<Option<Record>> {
    let Some(entry) = records.range(partition.key(0)..partition.key(i64::MAX))?.next() else {
        return Ok(None);
    };
    Ok(Some(Record::decode(entry?.1.value())?))
}

fn copy_table<K: redb::Key + 'static, V: redb::Value + 'static>(
    source: &impl redb::ReadableTable<K, V>,
    target: &mut Table<'_, K, V>,
) -> Result<()> {
    for entry in source.iter()? {
        let (key, value) = entry?;
        target.insert(key.value(), value.value())?;
    }
    Ok(())
}

fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use wire::apiserver::{Change, ObjectKey};

    use super::*;

    /// Returns changes whose IDs are also their times.
    fn batch(namespace: &str, ids: std::ops::Range<i64>, versions: &'static [u8]) -> Batch {
        let object = ObjectKey { namespace: namespace.to_owned(), ..ObjectKey::default() };
        let changes = ids.map(|id| {
            let object = Some(object.clone());
            let change = Change { id, time_millis: id, object, ..Change::default() };
            (Record { change, ..Record::default() }, Bytes::from_static(versions))
        });
        Batch { changes: changes.collect(), ..Batch::default() }
    }

    fn scan(namespace: Option<&str>, limit: usize) -> Scan {
        Scan { namespace: namespace.map(str::to_owned), ids: 0..i64::MAX, since_millis: 0, limit }
    }

    fn ids(journal: &Journal, scan: &Scan) -> Vec<i64> {
        journal.scan(scan, &mut |_| true).unwrap().iter().map(|record| record.change.id).collect()
    }

    #[test]
    fn busy_namespace_displaces_only_its_own_changes() {
        let dir = tempfile::tempdir().unwrap();
        let max_bytes = 1 << 16;
        let journal = Journal::open(Some(dir.path())).unwrap();

        journal.append(batch("quiet", 1..4, &[0; 1000]), max_bytes).unwrap();
        for start in (100..5000).step_by(100) {
            journal.append(batch("busy", start..start + 100, &[0; 1000]), max_bytes).unwrap();
        }

        assert_eq!(ids(&journal, &scan(Some("quiet"), 10)), [3, 2, 1]);
        assert_eq!(journal.gaps(&scan(Some("quiet"), 10)).unwrap(), []);
        assert_eq!(ids(&journal, &scan(None, 2)), [4999, 4998]);

        let kept = ids(&journal, &scan(Some("busy"), 10_000));
        assert!((2000..4900).contains(&kept.len()), "{}", kept.len());
        let gaps = journal.gaps(&scan(Some("busy"), 10)).unwrap();
        assert_eq!(gaps[0].until_millis, kept.last().unwrap() - 1);

        // The sizes are the same after a restart.
        let usage = journal.usage.lock().clone();
        drop(journal);
        assert_eq!(*Journal::open(Some(dir.path())).unwrap().usage.lock(), usage);
    }

    #[test]
    fn flood_of_updates_leaves_the_record_of_a_deletion() {
        static LARGE: [u8; 20_000] = [0; 20_000];
        let max_bytes = 1 << 16;

        // Large updates displace only versions. Small ones displace each other too.
        for (versions, count, keeps_all_records) in [(&LARGE[..], 20, true), (b"x", 9000, false)] {
            let journal = Journal::open(None).unwrap();
            let mut deletion = batch("a", 1..2, b"precious");
            deletion.changes[0].0.change.set_operation(Operation::Delete);
            journal.append(deletion, max_bytes).unwrap();
            for start in (10..count + 10).step_by(10) {
                journal.append(batch("a", start..start + 10, versions), max_bytes).unwrap();
            }

            let all = scan(Some("a"), usize::MAX);
            let records = journal.scan(&all, &mut |_| true).unwrap();
            assert_eq!(records.last().unwrap().change.id, 1);
            assert_eq!(records.len() > count as usize, keeps_all_records);
            assert_eq!(journal.gaps(&all).unwrap().is_empty(), keeps_all_records);

            let newest = journal.versions(&records[0]).unwrap();
            assert_eq!(newest.as_deref(), Some(versions), "the newest change can still be undone");
            assert!(
                journal.usage.lock().values().map(PartitionSize::total).sum::<u64>() <= max_bytes
            );
        }
    }

    #[test]
    fn long_names_displace_no_records() {
        let journal = Journal::open(None).unwrap();
        journal.append(batch("a", 1..2, b""), 1 << 16).unwrap();

        let mut flood = batch("a", 2..20, b"x");
        for (record, _) in &mut flood.changes {
            let name = "n".repeat(20_000);
            record.storage_key = name.clone().into();
            record.change.object.as_mut().unwrap().name = name;
        }
        journal.append(flood, 1 << 16).unwrap();

        assert_eq!(ids(&journal, &scan(Some("a"), 100)).len(), 19);
    }

    #[test]
    fn expiry_drops_old_changes_and_otherwise_writes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal::open(Some(dir.path())).unwrap();
        journal.append(batch("a", 1..5, b"x"), u64::MAX).unwrap();

        journal.expire(3).unwrap();
        assert_eq!(ids(&journal, &scan(None, 10)), [4, 3]);

        let contents = fs::read(dir.path().join(FILE_NAME)).unwrap();
        journal.expire(3).unwrap();
        assert!(fs::read(dir.path().join(FILE_NAME)).unwrap() == contents);
    }

    #[test]
    fn rewrite_leaves_no_trace_of_dropped_changes() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal::open(Some(dir.path())).unwrap();
        journal.append(batch("a", 1..2, b"hunter2"), u64::MAX).unwrap();
        journal.append(batch("b", 2..3, b"public"), u64::MAX).unwrap();

        let keep_b = |record: &Record, versions| Ok((record.scope() == "b").then_some(versions));
        drop(journal.rewrite::<JournalError>(keep_b).unwrap());

        let contents = fs::read(dir.path().join(FILE_NAME)).unwrap();
        assert!(memchr::memmem::find(&contents, b"hunter2").is_none());
        assert_eq!(ids(&Journal::open(Some(dir.path())).unwrap(), &scan(None, 10)), [2]);
    }

    #[test]
    fn damaged_file_is_set_aside() {
        let damages: [fn(&mut Vec<u8>); 3] =
            [|file| file.fill(7), |file| file.truncate(5000), |file| file[4096..].fill(7)];

        for damage in damages {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join(FILE_NAME);
            Journal::open(Some(dir.path())).unwrap().append(batch("a", 1..9, b"x"), 9999).unwrap();

            let mut contents = fs::read(&file).unwrap();
            damage(&mut contents);
            fs::write(&file, contents).unwrap();

            assert_eq!(Journal::open(Some(dir.path())).unwrap().checkpoint().unwrap(), None);
            assert!(dir.path().join(DAMAGED_FILE_NAME).exists());
        }
    }
}

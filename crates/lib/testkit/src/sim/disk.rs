//! A simulated disk for crash testing. After a power loss, unsynced data is lost or partly present.
//!
//! Unsynced writes persist sector by sector in any combination, including older versions of a
//! rewritten sector. Unsynced directory operations persist in order, as with a journal: some prefix
//! of them survives.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use daemon::{Disk, DiskFile};
use parking_lot::Mutex;

use super::Rng;

const SECTOR_BYTES: usize = 512;

/// What a power loss does to unsynced data.
#[derive(Debug, Clone)]
pub enum PowerLoss {
    /// All of it is lost.
    Lost,
    /// All of it persists.
    Persisted,
    /// A random part of it persists.
    Torn(Rng),
}

/// An in-memory disk. Clones share their state.
#[derive(Debug, Clone)]
pub struct SimDisk(Arc<Mutex<DiskState>>);

#[derive(Debug)]
struct DiskState {
    files: BTreeMap<u64, Content>,
    dirs: BTreeMap<PathBuf, Dir>,
    next_file: u64,
    /// Number of restarts. Files opened before a restart are invalid after it.
    generation: u64,
    steps: u64,
    cut_at: u64,
    free_bytes: u64,
    sync_delay: Duration,
    sync_time: Duration,
    syncs: u64,
    ignore_syncs: bool,
}

#[derive(Debug, Clone, Default)]
struct Content {
    bytes: Vec<u8>,
    durable_len: usize,
    /// For each sector written since the last sync: its durable content, then each superseded
    /// write.
    dirty: BTreeMap<usize, Vec<Vec<u8>>>,
}

#[derive(Debug, Default)]
struct Dir {
    names: BTreeMap<PathBuf, u64>,
    durable: BTreeMap<PathBuf, u64>,
    pending: Vec<DirOp>,
}

#[derive(Debug)]
enum DirOp {
    Add(PathBuf, u64),
    Remove(PathBuf),
    Rename(PathBuf, PathBuf, u64),
}

impl DirOp {
    fn apply(&self, names: &mut BTreeMap<PathBuf, u64>) {
        match self {
            Self::Add(path, file) => drop(names.insert(path.clone(), *file)),
            Self::Remove(path) => drop(names.remove(path)),
            Self::Rename(from, to, file) => {
                names.remove(from);
                names.insert(to.clone(), *file);
            }
        }
    }
}

impl Default for SimDisk {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(DiskState {
            files: BTreeMap::new(),
            dirs: BTreeMap::new(),
            next_file: 0,
            generation: 0,
            steps: 0,
            cut_at: u64::MAX,
            free_bytes: u64::MAX,
            sync_delay: Duration::ZERO,
            sync_time: Duration::ZERO,
            syncs: 0,
            ignore_syncs: false,
        })))
    }
}

impl SimDisk {
    /// Returns the number of writes, syncs and directory operations so far.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.0.lock().steps
    }

    /// Returns the number of file syncs so far.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.0.lock().syncs
    }

    /// Cuts the power once the step count reaches `steps`. Every later write fails.
    pub fn cut_after(&self, steps: u64) {
        self.0.lock().cut_at = steps;
    }

    /// Whether the power is off.
    #[must_use]
    pub fn is_cut(&self) -> bool {
        let state = self.0.lock();
        state.steps >= state.cut_at
    }

    /// Simulates a power loss and reboot. Files must be reopened.
    pub fn restart(&self, power_loss: PowerLoss) {
        let mut state = self.0.lock();
        state.cut_at = u64::MAX;
        state.generation += 1;
        state.discard_unsynced(power_loss);
    }

    /// Sets the free space in bytes.
    pub fn set_free(&self, bytes: u64) {
        self.0.lock().free_bytes = bytes;
    }

    /// Sets the simulated duration of each sync.
    pub fn set_delay(&self, sync_delay: Duration) {
        self.0.lock().sync_delay = sync_delay;
    }

    /// Makes later file syncs report success without making anything durable.
    pub fn ignore_syncs(&self) {
        self.0.lock().ignore_syncs = true;
    }

    /// Returns and resets the time spent in syncs.
    #[must_use]
    pub fn take_busy(&self) -> Duration {
        std::mem::take(&mut self.0.lock().sync_time)
    }

    /// Flips one bit of a file.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing or too short.
    pub fn flip_bit(&self, path: &Path, byte: usize, bit: u32) -> io::Result<()> {
        let mut state = self.0.lock();
        let file = state.find(path)?;
        let content = state.files.get_mut(&file).ok_or(ErrorKind::NotFound)?;
        *content.bytes.get_mut(byte).ok_or(ErrorKind::UnexpectedEof)? ^= 1 << (bit % 8);
        Ok(())
    }

    fn create_file(&self, path: &Path) -> io::Result<SimFile> {
        let mut state = self.0.lock();
        state.step()?;

        let file = state.next_file;
        state.next_file += 1;
        state.files.insert(file, Content::default());
        state.apply_dir_op(DirOp::Add(path.to_owned(), file), path)?;

        Ok(SimFile { disk: self.clone(), file, offset: 0, generation: state.generation })
    }

    fn open_file(&self, path: &Path) -> io::Result<SimFile> {
        let state = self.0.lock();
        let file = state.find(path)?;
        Ok(SimFile { disk: self.clone(), file, offset: 0, generation: state.generation })
    }
}

impl DiskState {
    /// Counts a step, unless the power is off.
    fn step(&mut self) -> io::Result<()> {
        if self.steps >= self.cut_at {
            return Err(io::Error::other("the power is cut"));
        }
        self.steps += 1;
        Ok(())
    }

    fn dir(&mut self, path: &Path) -> io::Result<&mut Dir> {
        let parent = path.parent().ok_or(ErrorKind::NotFound)?;
        Ok(self.dirs.get_mut(parent).ok_or(ErrorKind::NotFound)?)
    }

    fn find(&self, path: &Path) -> io::Result<u64> {
        let dir = path.parent().and_then(|parent| self.dirs.get(parent));
        let file = dir.and_then(|dir| dir.names.get(path));
        Ok(*file.ok_or(ErrorKind::NotFound)?)
    }

    fn apply_dir_op(&mut self, op: DirOp, path: &Path) -> io::Result<()> {
        let dir = self.dir(path)?;
        op.apply(&mut dir.names);
        dir.pending.push(op);

        let files = &mut self.files;
        let dirs = &self.dirs;

        // Free the files that no current, durable or pending directory entry refers to.
        let is_referenced = |file: &u64| {
            dirs.values().any(|dir| {
                let mut entries = dir.names.values().chain(dir.durable.values());
                entries.any(|is_referenced| is_referenced == file)
                    || dir.pending.iter().any(|n| n.refers_to(*file))
            })
        };

        let mut freed = 0;
        files.retain(|file, content| {
            let keep = is_referenced(file);
            freed += if keep { 0 } else { content.bytes.len() as u64 };
            keep
        });

        self.free_bytes = self.free_bytes.saturating_add(freed);
        Ok(())
    }

    fn write(&mut self, file: u64, bytes: &[u8], offset: usize) -> io::Result<()> {
        self.step()?;
        let content = self.files.get_mut(&file).ok_or(ErrorKind::NotFound)?;
        let growth = (offset + bytes.len()).saturating_sub(content.bytes.len()) as u64;
        let writable =
            bytes.len() - usize::try_from(growth.saturating_sub(self.free_bytes)).unwrap_or(0);
        self.free_bytes = self.free_bytes.saturating_sub(growth);
        content.write(&bytes[..writable], offset);

        if writable < bytes.len() {
            return Err(ErrorKind::StorageFull.into());
        }

        Ok(())
    }

    /// Discards unsynced data according to `power_loss`.
    fn discard_unsynced(&mut self, mut power_loss: PowerLoss) {
        for dir in self.dirs.values_mut() {
            let persisted = match &mut power_loss {
                PowerLoss::Lost => 0,
                PowerLoss::Persisted => dir.pending.len(),
                PowerLoss::Torn(rng) => rng.index(dir.pending.len() + 1),
            };

            for op in dir.pending.drain(..).take(persisted) {
                op.apply(&mut dir.durable);
            }
            dir.names = dir.durable.clone();
        }

        let live_files: Vec<u64> =
            self.dirs.values().flat_map(|dir| dir.names.values().copied()).collect();
        self.files.retain(|file, _| live_files.contains(file));

        for content in self.files.values_mut() {
            content.discard_unsynced(&mut power_loss);
        }
    }
}

impl DirOp {
    fn refers_to(&self, file: u64) -> bool {
        match self {
            Self::Add(_, target) | Self::Rename(_, _, target) => *target == file,
            Self::Remove(_) => false,
        }
    }
}

impl Content {
    fn sector(&self, number: usize) -> Vec<u8> {
        let start = (number * SECTOR_BYTES).min(self.bytes.len());
        let end = (start + SECTOR_BYTES).min(self.bytes.len());
        self.bytes[start..end].to_vec()
    }

    fn write(&mut self, bytes: &[u8], offset: usize) {
        let end = offset + bytes.len();
        if bytes.is_empty() {
            return;
        }

        for number in offset / SECTOR_BYTES..=(end - 1) / SECTOR_BYTES {
            let before = self.sector(number);
            self.dirty.entry(number).or_default().push(before);
        }

        if self.bytes.len() < end {
            self.bytes.resize(end, 0);
        }

        self.bytes[offset..end].copy_from_slice(bytes);
    }

    fn sync(&mut self) {
        self.durable_len = self.bytes.len();
        self.dirty.clear();
    }

    fn discard_unsynced(&mut self, power_loss: &mut PowerLoss) {
        let mut len = self.durable_len;
        for (number, versions) in std::mem::take(&mut self.dirty) {
            let newest = self.sector(number);
            let persisted = match power_loss {
                PowerLoss::Lost => 0,
                PowerLoss::Persisted => versions.len(),
                PowerLoss::Torn(rng) => rng.index(versions.len() + 1),
            };

            let surviving = versions.get(persisted).unwrap_or(&newest);
            let start = number * SECTOR_BYTES;
            if persisted > 0 {
                len = len.max(start + surviving.len());
            }

            let end = (start + SECTOR_BYTES).min(self.bytes.len());
            let sector = &mut self.bytes[start..end];
            sector.fill(0);
            sector[..surviving.len()].copy_from_slice(surviving);
        }

        self.bytes.truncate(len);
        self.durable_len = len;
    }
}

impl Disk for SimDisk {
    type File = SimFile;

    fn create(&self, path: &Path) -> io::Result<SimFile> {
        self.create_file(path)
    }

    fn open(&self, path: &Path) -> io::Result<SimFile> {
        self.open_file(path)
    }

    fn open_read_write(&self, path: &Path) -> io::Result<SimFile> {
        self.open_file(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        state.step()?;
        let file = state.find(from)?;
        state.apply_dir_op(DirOp::Rename(from.to_owned(), to.to_owned(), file), from)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        state.step()?;
        state.find(path)?;
        state.apply_dir_op(DirOp::Remove(path.to_owned()), path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let state = self.0.lock();
        let names = state.dirs.get(dir).into_iter().flat_map(|dir| dir.names.keys());
        Ok(names.cloned().collect())
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        if !state.dirs.contains_key(dir) {
            state.step()?;
            state.dirs.insert(dir.to_owned(), Dir::default());
        }

        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        state.step()?;

        let dir = state.dirs.get_mut(dir).ok_or(ErrorKind::NotFound)?;
        dir.pending.clear();
        dir.durable = dir.names.clone();
        Ok(())
    }

    fn free_bytes(&self, _dir: &Path) -> io::Result<u64> {
        Ok(self.0.lock().free_bytes)
    }
}

/// A file of a [`SimDisk`].
#[derive(Debug)]
pub struct SimFile {
    disk: SimDisk,
    file: u64,
    offset: usize,
    generation: u64,
}

impl SimFile {
    fn with_state<T>(&self, action: impl FnOnce(&mut DiskState) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.disk.0.lock();
        if state.generation != self.generation {
            return Err(io::Error::other("opened before the power was cut"));
        }
        action(&mut state)
    }
}

impl Read for SimFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let offset = self.offset;
        let count = self.with_state(|state| {
            let content = state.files.get(&self.file).ok_or(ErrorKind::NotFound)?;
            let rest = content.bytes.get(offset..).unwrap_or_default();
            let count = rest.len().min(buffer.len());
            buffer[..count].copy_from_slice(&rest[..count]);
            Ok(count)
        })?;
        self.offset += count;

        Ok(count)
    }
}

impl Write for SimFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.with_state(|state| state.write(self.file, bytes, self.offset))?;
        self.offset += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl DiskFile for SimFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        self.with_state(|state| state.write(self.file, bytes, offset))
    }

    fn sync(&self) -> io::Result<()> {
        self.with_state(|state| {
            state.step()?;
            state.syncs += 1;
            state.sync_time += state.sync_delay;

            let ignore_syncs = state.ignore_syncs;
            let content = state.files.get_mut(&self.file).ok_or(ErrorKind::NotFound)?;
            if !ignore_syncs {
                content.sync();
            }

            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk() -> (SimDisk, PathBuf) {
        let disk = SimDisk::default();
        disk.create_dir(Path::new("/d")).unwrap();
        (disk, PathBuf::from("/d/f"))
    }

    #[test]
    fn unsynced_data_and_dir_entries_are_lost() {
        let (disk, path) = disk();
        let file = disk.create(&path).unwrap();
        file.write_at(b"one", 0).unwrap();
        file.sync().unwrap();
        disk.restart(PowerLoss::Lost);
        assert!(disk.read(&path).is_err(), "the name was not synced");

        let file = disk.create(&path).unwrap();
        file.write_at(b"one", 0).unwrap();
        file.sync().unwrap();
        disk.sync_dir(Path::new("/d")).unwrap();
        file.write_at(b"two and more", 0).unwrap();
        disk.restart(PowerLoss::Lost);
        assert_eq!(disk.read(&path).unwrap(), b"one");
        assert!(file.sync().is_err(), "opened before the cut");
    }

    #[test]
    fn torn_write_persists_whole_sectors() {
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..64 {
            let (disk, path) = disk();
            let file = disk.create(&path).unwrap();
            file.write_at(&[1; 3 * SECTOR_BYTES], 0).unwrap();
            file.sync().unwrap();
            disk.sync_dir(Path::new("/d")).unwrap();
            file.write_at(&[2; 2 * SECTOR_BYTES], 0).unwrap();
            file.write_at(&[3; SECTOR_BYTES], 0).unwrap();
            disk.restart(PowerLoss::Torn(Rng::new(seed)));

            let bytes = disk.read(&path).unwrap();
            assert_eq!(bytes.len(), 3 * SECTOR_BYTES);
            assert!(bytes.chunks(SECTOR_BYTES).all(|s| s.iter().all(|b| *b == s[0])));
            seen.insert((bytes[0], bytes[SECTOR_BYTES], bytes[2 * SECTOR_BYTES]));
        }

        let entries = [(1, 1), (2, 1), (3, 1), (1, 2), (2, 2), (3, 2)].map(|(a, b)| (a, b, 1));
        assert_eq!(seen, entries.into());
    }

    #[test]
    fn full_disk_writes_partially_and_remove_frees_space() {
        let (disk, path) = disk();
        disk.set_free(1000);

        let file = disk.create(&path).unwrap();
        let error = file.write_at(&[1; 1500], 0).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StorageFull);
        assert_eq!(disk.read(&path).unwrap().len(), 1000);
        disk.remove(&path).unwrap();
        disk.sync_dir(Path::new("/d")).unwrap();

        let other = disk.create(Path::new("/d/g")).unwrap();
        other.write_at(&[1; 900], 0).unwrap();
    }

    #[test]
    fn operations_fail_after_power_loss() {
        let (disk, path) = disk();
        let file = disk.create(&path).unwrap();
        disk.cut_after(disk.steps() + 1);
        file.write_at(b"one", 0).unwrap();
        assert!(file.sync().is_err());
        assert!(disk.rename(&path, Path::new("/d/g")).is_err());
        disk.restart(PowerLoss::Persisted);
        assert_eq!(disk.read(&path).unwrap(), b"one");
    }
}

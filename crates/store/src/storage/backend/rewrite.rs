//! Copies the backend into new files, because sled keeps deleted values until it reuses their space.
//!
//! The copy is made in steps, while the old files serve reads and every write goes to both. sled
//! addresses its files by path, so the copy stays in a subdirectory until the backend is closed.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use daemon::{Disk as _, SystemDisk};

use super::{BackendError, DiskBackend, close_database, open_database};

/// The outcome of a rewrite after which the backend is intact.
#[derive(Debug)]
pub enum Rewrite {
    /// The files hold only live entries.
    Done,
    /// Nothing changed, because a read guard keeps compacted values alive.
    Busy,
    /// The entries could not be copied, or the old files could not be deleted.
    Failed(io::Error),
}

/// The state of a backend's rewrites.
#[derive(Debug, Default)]
pub(super) struct RewriteState {
    /// The number of rewrites that were started.
    count: u64,
    copy: Option<PartialCopy>,
    /// The subdirectory with the files in use, once a rewrite has finished.
    active_dir: Option<PathBuf>,
}

#[derive(Debug)]
struct PartialCopy {
    db: sled::Db,
    dir: PathBuf,
    /// The keys before this one have been copied.
    next_key: Vec<u8>,
    /// Set if a write did not reach the copy.
    error: Option<sled::Error>,
}

impl PartialCopy {
    /// Copies about `bytes_max` of entries. Returns whether the copy is complete.
    fn extend(&mut self, source: &sled::Db, bytes_max: usize) -> sled::Result<bool> {
        self.error.take().map_or(Ok(()), Err)?;
        let mut batch = sled::Batch::default();
        let mut bytes = 0;

        for item in source.range(self.next_key.clone()..) {
            let (key, value) = item?;
            if bytes >= bytes_max {
                self.next_key = key.to_vec();
                return self.db.apply_batch(batch).map(|()| false);
            }

            bytes += key.len() + value.len();
            batch.insert(key, value);
        }

        // A full disk must show while the old files still exist.
        self.db.apply_batch(batch)?;
        self.db.flush().map(|_| true)
    }
}

impl RewriteState {
    /// Returns the subdirectory with the files in use, once a rewrite has finished.
    pub(super) fn active_dir(&self) -> Option<&Path> {
        self.active_dir.as_deref()
    }

    /// Repeats a write in the copy, if there is one.
    pub(super) fn mirror(&mut self, batch: &sled::Batch) {
        if let Some(copy) = self.copy.as_mut().filter(|copy| copy.error.is_none()) {
            copy.error = copy.db.apply_batch(batch.clone()).err();
        }
    }

    /// Deletes an unfinished copy.
    pub(super) fn discard_copy(&mut self) -> io::Result<()> {
        let Some(PartialCopy { db, dir, .. }) = self.copy.take() else { return Ok(()) };
        close_database(db, &dir)?;
        std::fs::remove_dir_all(dir)
    }

    /// Moves the files of a closed database up to `state_dir`, where the next start opens them.
    pub(super) fn move_into_place(&mut self, state_dir: &Path) -> io::Result<()> {
        self.discard_copy()?;
        let Some(dir) = self.active_dir.take() else { return Ok(()) };

        delete_all_except(state_dir, &dir)?;
        for path in SystemDisk.list(&dir)? {
            std::fs::rename(&path, state_dir.join(path.file_name().unwrap_or_default()))?;
        }
        std::fs::remove_dir(dir)
    }
}

impl DiskBackend {
    /// Starts or continues replacing the files with new ones that hold the same entries. Copies about
    /// `bytes_max`, and returns `None` if more remains. Only the thread that writes the backend may
    /// call this.
    ///
    /// # Errors
    /// Fails on disk errors in the files that are in use.
    pub fn continue_rewrite(&self, bytes_max: usize) -> Result<Option<Rewrite>, BackendError> {
        let is_starting = self.rewrite.lock().copy.is_none();
        if is_starting {
            self.delete_revisions(BTreeSet::new())?;
            if !self.deferred.lock().removed.is_empty() {
                return Ok(Some(Rewrite::Busy));
            }
        }

        let mut state = self.rewrite.lock();
        Ok(match self.copy_more(&mut state, bytes_max) {
            Ok(is_complete) => is_complete.then_some(Rewrite::Done),
            Err(error) => Some(Rewrite::Failed(state.discard_copy().err().unwrap_or(error))),
        })
    }

    /// Extends the copy, and switches to it once it is complete. Returns whether it did.
    fn copy_more(&self, state: &mut RewriteState, bytes_max: usize) -> io::Result<bool> {
        let copy = match &mut state.copy {
            Some(copy) => copy,
            none => {
                state.count += 1;
                let dir = self.dir.join(format!("rewrite-{}", state.count));
                let db = open_database(&dir)?;
                none.insert(PartialCopy { db, dir, next_key: Vec::new(), error: None })
            }
        };

        let is_complete = copy.extend(&*self.db()?, bytes_max)?;
        let Some(copy) = state.copy.take_if(|_| is_complete) else { return Ok(false) };

        // Closing the old database flushes it, which readers need not wait for.
        let old = self.db.write().replace(copy.db);
        let old_dir = state.active_dir.replace(copy.dir.clone());
        if let Some(old) = old {
            close_database(old, old_dir.as_ref().unwrap_or(&self.dir))?;
        }

        delete_all_except(&self.dir, &copy.dir)?;
        Ok(true)
    }
}

fn delete_all_except(dir: &Path, kept: &Path) -> io::Result<()> {
    for path in SystemDisk.list(dir)?.into_iter().filter(|path| path != kept) {
        if path.is_dir() {
            std::fs::remove_dir_all(path)?;
        } else {
            std::fs::remove_file(path)?;
        }
    }

    Ok(())
}

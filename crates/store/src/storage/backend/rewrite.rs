//! Copies the backend into new files, because sled keeps deleted values until it reuses their space.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Read, Seek as _, Write as _};

use super::{BATCH_BYTES, BackendError, DiskBackend, open_database};

/// The file that holds the entries during a rewrite. It is unlinked before anything is written.
const EXPORT_FILE: &str = "state.export";

/// The outcome of a rewrite after which the backend is intact.
#[derive(Debug)]
pub enum Rewrite {
    /// The files hold only live entries.
    Done,
    /// Nothing changed, because a read guard keeps compacted values alive.
    Busy,
    /// Nothing changed, because the entries could not be copied.
    Failed(io::Error),
}

impl DiskBackend {
    /// Replaces the files with new ones that hold the same entries. Reads wait while the new files
    /// are filled. Only the thread that writes the backend may call this.
    ///
    /// # Errors
    /// Fails on disk errors after the old files are gone. The next start then rebuilds the backend.
    pub fn rewrite(&self) -> Result<Rewrite, BackendError> {
        self.delete_revisions(BTreeSet::new())?;
        if !self.deferred.lock().removed.is_empty() {
            return Ok(Rewrite::Busy);
        }

        // sled addresses its files by path, so two databases cannot be swapped while they are open.
        let export = match self.export() {
            Ok(export) => export,
            Err(error) => return Ok(Rewrite::Failed(error)),
        };

        let mut db = self.db.write();
        *db = None;
        std::fs::remove_dir_all(&self.dir)?;

        let rewritten = open_database(&self.dir)?;
        import(export, &rewritten)?;
        *db = Some(rewritten);

        Ok(Rewrite::Done)
    }

    /// Writes all keys and values to an unnamed file, each after its length.
    fn export(&self) -> io::Result<File> {
        let path = self.dir.with_file_name(EXPORT_FILE);
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).truncate(true).open(&path)?;
        std::fs::remove_file(&path)?;

        let mut out = BufWriter::new(file);
        for item in self.db()?.iter() {
            let (key, value) = item?;
            for field in [key, value] {
                out.write_all(&field.len().to_le_bytes())?;
                out.write_all(&field)?;
            }
        }

        let mut file = out.into_inner()?;
        file.rewind()?;
        Ok(file)
    }
}

fn import(export: File, db: &sled::Db) -> Result<(), BackendError> {
    let mut input = BufReader::new(export);
    let mut batch = sled::Batch::default();
    let mut batch_bytes = 0;

    while !input.fill_buf()?.is_empty() {
        let key = read_field(&mut input)?;
        let value = read_field(&mut input)?;
        batch_bytes += value.len();
        batch.insert(key, value);

        if batch_bytes >= BATCH_BYTES {
            db.apply_batch(std::mem::take(&mut batch))?;
            batch_bytes = 0;
        }
    }

    Ok(db.apply_batch(batch)?)
}

fn read_field(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; size_of::<usize>()];
    input.read_exact(&mut length)?;

    let mut field = vec![0; usize::from_le_bytes(length)];
    input.read_exact(&mut field)?;
    Ok(field)
}

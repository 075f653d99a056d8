//! Keeps some disk space and inodes in files, and gives them up so that a host can start on a full disk.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::OpenOptionsExt as _;

use daemon::{Disk as _, DiskFile as _, SystemDisk};

use super::DataDir;

const SPARE_BYTES: u64 = 32 << 20;

/// What one start gets for its PID files, plans and logs, and for the store to open its state.
const START_BYTES: u64 = 4 << 20;

/// The file grows only on a disk with this much room.
const AMPLE_BYTES: u64 = 16 * SPARE_BYTES;

const SPARE_INODES: u64 = 256;
const START_INODES: u64 = 64;
const AMPLE_INODES: u64 = 16 * SPARE_INODES;

impl DataDir {
    /// Frees a part of the spare space if the disk is full, and otherwise replenishes it. A failure only leaves the
    /// start with less room.
    pub fn make_room_to_start(&self) {
        let _best_effort = self.resize_spare_file();
        let _best_effort = self.adjust_spare_inodes();
    }

    fn adjust_spare_inodes(&self) -> std::io::Result<()> {
        let free_inodes = nix::sys::statvfs::statvfs(self.dir())?.files_available();
        let dir = self.dir().join("spare/inodes");

        if free_inodes > AMPLE_INODES {
            daemon::private_files::create_dir(&self.dir().join("spare"))?;
            daemon::private_files::create_dir(&dir)?;
            let files = (0..SPARE_INODES).map(|number| dir.join(number.to_string()));
            for file in files.filter(|file| !file.exists()) {
                OpenOptions::new()
                    .append(true)
                    .create(true)
                    .mode(daemon::private_files::FILE_MODE)
                    .open(file)?;
            }
        } else {
            for (entry, _) in fs::read_dir(dir)?.zip(free_inodes..START_INODES) {
                fs::remove_file(entry?.path())?;
            }
        }
        Ok(())
    }

    fn resize_spare_file(&self) -> std::io::Result<()> {
        let free_bytes = SystemDisk.free_bytes(self.dir())?;
        let is_ample = free_bytes > AMPLE_BYTES;

        let mut options = OpenOptions::new();
        options.write(true).create(is_ample).mode(daemon::private_files::FILE_MODE);
        let file = options.open(self.dir().join("spare-space"))?;

        if is_ample {
            file.reserve(0..SPARE_BYTES)?;
            file.set_len(SPARE_BYTES)?;
        } else if free_bytes < START_BYTES / 2 {
            file.set_len(file.metadata()?.len().saturating_sub(START_BYTES))?;
        }
        Ok(())
    }
}

//! Reads and writes directory trees as the `FileChunk` streams of `containers.proto`. The CLI and the
//! node agent are the two sides of a copy.
//!
//! Neither the peer nor the tree is trusted. [`walk`] and [`Receiver`] take one path component at a
//! time, relative to an open directory, so a link that appears meanwhile cannot lead out of the
//! root. All functions block.

mod file_system;
mod receiver;
mod sender;
#[cfg(test)]
mod tests;

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use wire::apiserver::FileEntry;

#[cfg(target_os = "linux")]
pub use file_system::{descriptor_path, reopen_regular, sync_file_system};
pub use receiver::{Owners, Receiver, SpaceCheck};
pub use sender::{FoundFile, Mounts, list, send, walk};

/// How deeply directories can be nested. Each level takes a file descriptor.
const MAX_DEPTH: usize = 128;

/// Returns the path of an entry, which is relative to the root of its transfer.
#[must_use]
pub fn path_of(entry: &FileEntry) -> &Path {
    Path::new(OsStr::from_bytes(&entry.path))
}

/// Adds the name of a file to an error, and keeps its kind.
fn with_path(path: &Path, error: io::Error) -> io::Error {
    if path.as_os_str().is_empty() {
        return error;
    }
    io::Error::new(error.kind(), format!("{}: {error}", path.to_string_lossy().escape_debug()))
}

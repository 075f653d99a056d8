//! The sandbox's private directory, and the process that removes it.
//!
//! The cleanup process creates the directory, prints its path and reads its standard input. The
//! kernel closes that pipe however the sandbox exits, even on SIGKILL. If both processes are killed,
//! their locks are released, and the user's next sandbox removes the directory.

use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};

use anyhow::Context as _;
use nix::unistd::{AccessFlags, Pid};

use crate::environment::SANDBOX_VARIABLE;
use crate::processes::{self, Process, ProcessId};

/// The name of the cleanup process. It lacks "ironclad" so that it survives `pkill -9 ironclad`.
const PROCESS_NAME: &std::ffi::CStr = c"sandbox-cleanup";

const DIRECTORY_PREFIX: &str = "ironclad-sandbox-";

/// Marks a directory as a sandbox. Both processes hold a shared lock on it.
const LOCK_FILE: &str = "ironclad-sandbox.lock";

/// A tmpfs, on which the store's fsync calls cost nothing.
const SHARED_MEMORY_DIR: &str = "/dev/shm";

/// The free space that [`SHARED_MEMORY_DIR`] must have. Containers often get only 64 MiB.
const MIN_SHARED_MEMORY_BYTES: u64 = 1 << 30;

/// The directory of a running sandbox. Dropping it removes the directory.
pub(crate) struct SandboxDirectory {
    path: PathBuf,
    cleanup: Child,
    command: Option<ProcessId>,
    _lock: File,
}

impl SandboxDirectory {
    /// Starts the cleanup process, and waits until it has created the directory.
    pub(crate) fn create() -> anyhow::Result<Self> {
        let mut cleanup = Command::new("/proc/self/exe")
            .arg0(OsStr::from_bytes(PROCESS_NAME.to_bytes()))
            .env_remove(SANDBOX_VARIABLE)
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start the sandbox's cleanup process")?;

        let mut reply = Vec::new();
        let stdout = cleanup.stdout.take().context("the cleanup process has no output")?;
        BufReader::new(stdout).read_until(0, &mut reply)?;
        let path = reply.strip_suffix(b"\0").with_context(|| {
            format!(
                "cannot create the sandbox in {}: {}. Set TMPDIR to a writable directory",
                parent_directory().display(),
                String::from_utf8_lossy(&reply)
            )
        })?;

        let path = PathBuf::from(OsStr::from_bytes(path));
        let lock = File::open(path.join(LOCK_FILE))?;
        lock.lock_shared()?;
        Ok(Self { path, cleanup, command: None, _lock: lock })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Records the command's process, which may clear the environment that would identify it.
    pub(crate) fn track_command(&mut self, pid: Pid) {
        self.command = Process::read(pid.as_raw()).map(|process| process.id);
        if let Some(Err(error)) = self.cleanup.stdin.as_mut().map(|pipe| writeln!(pipe, "{pid}")) {
            tracing::warn!(%error, "failed to reach the cleanup process");
        }
    }

    /// Stops the command and everything that it started.
    pub(crate) fn stop_processes(&self) {
        processes::stop(&self.path, self.command);
    }
}

impl Drop for SandboxDirectory {
    fn drop(&mut self) {
        // `wait` closes the pipe first.
        let _status = self.cleanup.wait();

        // The cleanup process may have failed or been killed.
        remove(&self.path);
    }
}

/// Runs the cleanup process, if this process was started as one.
#[must_use]
pub fn run_if_requested() -> Option<ExitCode> {
    if std::env::args_os().next()?.as_bytes() != PROCESS_NAME.to_bytes() {
        return None;
    }

    Some(match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let reason = match error.kind() {
                std::io::ErrorKind::NotFound => "no such directory".to_owned(),
                kind => kind.to_string(),
            };
            daemon::print_stdout(&reason);
            ExitCode::FAILURE
        }
    })
}

fn run() -> std::io::Result<()> {
    crate::command::forwarded_signals().thread_block()?;
    nix::sys::prctl::set_name(PROCESS_NAME)?;

    let parent = parent_directory();
    let dir = tempfile::Builder::new()
        .prefix(DIRECTORY_PREFIX)
        .permissions(Permissions::from_mode(daemon::private_files::DIRECTORY_MODE))
        .tempdir_in(&parent)?;

    // Lock the file before it gets its name, so that the directory never looks abandoned.
    let lock = tempfile::NamedTempFile::new_in(&dir)?;
    lock.as_file().lock_shared()?;
    let lock = lock.persist(dir.path().join(LOCK_FILE))?;

    let mut stdout = std::io::stdout();
    stdout.write_all(&[dir.path().as_os_str().as_bytes(), b"\0"].concat())?;
    stdout.flush()?;
    remove_abandoned(&parent);

    let mut command = None;
    for line in std::io::stdin().lines().map_while(Result::ok) {
        command = line.parse().ok().and_then(Process::read).map(|process| process.id);
    }

    processes::stop(dir.path(), command);
    drop(lock);
    dir.close()
}

fn parent_directory() -> PathBuf {
    if let Some(dir) = std::env::var_os("TMPDIR").filter(|dir| !dir.is_empty()) {
        return dir.into();
    }

    let free_bytes = daemon::Disk::free_bytes(&daemon::SystemDisk, SHARED_MEMORY_DIR.as_ref());
    let is_usable = free_bytes.is_ok_and(|bytes| bytes >= MIN_SHARED_MEMORY_BYTES)
        && nix::unistd::access(SHARED_MEMORY_DIR, AccessFlags::W_OK).is_ok();
    if is_usable { SHARED_MEMORY_DIR } else { "/tmp" }.into()
}

/// Removes this user's sandboxes in `parent` whose processes have both been killed.
fn remove_abandoned(parent: &Path) {
    let user = nix::unistd::geteuid().as_raw();

    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        // `DirEntry::metadata` does not follow symbolic links.
        if entry.file_name().as_bytes().starts_with(DIRECTORY_PREFIX.as_bytes())
            && entry.metadata().is_ok_and(|metadata| metadata.is_dir() && metadata.uid() == user)
            && File::open(entry.path().join(LOCK_FILE)).is_ok_and(|lock| lock.try_lock().is_ok())
        {
            remove(&entry.path());
        }
    }
}

fn remove(dir: &Path) {
    if let Err(error) = std::fs::remove_dir_all(dir)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        eprintln!("warning: cannot remove {}: {error}", dir.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unlocked_sandboxes_are_removed() {
        let parent = tempfile::tempdir().unwrap();
        let path = |name: &str| parent.path().join(name);
        let create = |name: &str, file: &str| {
            std::fs::create_dir(path(name)).unwrap();
            File::create(path(name).join(file)).unwrap()
        };

        create("ironclad-sandbox-abandoned", LOCK_FILE);
        create("ironclad-sandbox-notes", "notes.txt");
        create("copy", LOCK_FILE);
        std::os::unix::fs::symlink(path("copy"), path("ironclad-sandbox-link")).unwrap();
        let running = create("ironclad-sandbox-running", LOCK_FILE);
        running.lock_shared().unwrap();

        remove_abandoned(parent.path());

        assert!(!path("ironclad-sandbox-abandoned").exists());
        assert_eq!(std::fs::read_dir(&parent).unwrap().count(), 4);
    }
}

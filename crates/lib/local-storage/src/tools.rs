//! Runs rsync and restic, and connects them to their peer through a byte stream.
//!
//! Neither tool opens a network connection. Each starts a helper, which it takes for ssh or rclone,
//! and which copies between two FIFOs and its standard streams.
//!
//! A tool sees the volume as `data`, on a mount where the kernel follows no symlinks and opens no
//! devices. So no content and no race can lead it outside.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use daemon::pacing::WritePacer;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, killpg};
use nix::sys::stat::Mode;
use nix::unistd::{Pid, mkfifo};
use rustix::fs::syncfs;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::task::spawn_blocking;

use crate::error::{Error, Result};
use crate::store::Contents;
use crate::{holes, host, supplement};

/// A backup gets a tenth of the default CPU weight. A move gets the default, because pods wait for it.
const RESTIC_NICE: i32 = 10;

/// The name under which a tool sees the volume, and so the top directory of a backup.
const DATA_DIR: &str = "data";

/// The directory that holds it has room only for the [`supplement`].
const TOP_DIR_BYTES: usize = supplement::MAX_BYTES + (1 << 20);

/// The helpers. The tools run in a subdirectory of the one with the FIFOs. rsync waits for its helper
/// to exit when the peer has finished, and restic when it has finished itself. restic takes the end
/// of the error output for the helper's exit.
///
/// rsync gives its helper a socket. The `cat` of uutils would splice that to a FIFO, and the kernel keeps
/// a FIFO locked while a splice waits. That blocks even our non-blocking reads.
const RSYNC_BRIDGE: &str =
    "exec 3<../in 4>../out 5<&0 2>/dev/null; dd bs=256K <&5 >&4 & exec dd bs=256K <&3";
const RESTIC_BRIDGE: &str = "exec 3<../in 4>../out; cat <&3 2>&- 4>&- & exec cat >&4";
const BRIDGE_COMMAND: &str = "sh ../bridge";

const RSYNC_DAEMON_CONFIG: &str = "log file = /dev/stderr\nreverse lookup = no\n[volume]\npath = data\n\
    use chroot = yes\nread only = yes\nuid = 0\ngid = 0\nnumeric ids = yes\n";

/// `MS_NOSYMFOLLOW` and `ST_NOSYMFOLLOW`, since Linux 5.10.
const MOUNT_NO_SYMLINKS: MsFlags = MsFlags::from_bits_retain(0x100);
const STATVFS_NO_SYMLINKS: u64 = 0x2000;

/// How long a tool may run on after its peer has finished.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
const BUFFER_BYTES: usize = 256 << 10;
const MAX_OUTPUT_BYTES: u64 = 1 << 20;
/// A volume with less free space counts as full.
const FULL_VOLUME_BYTES: u64 = 1 << 20;

/// The exit code of `setsid` and `sh` for a binary that does not exist.
const NOT_FOUND_CODE: i32 = 127;
/// rsync's exit code if files were deleted while it ran.
const RSYNC_VANISHED_CODE: i32 = 24;
/// The exit code of a Go binary that has crashed, as for lack of memory.
const RESTIC_CRASHED_CODE: i32 = 2;
/// restic's exit code if a backup lacks files that it could not read.
const RESTIC_INCOMPLETE_CODE: i32 = 3;
/// restic's exit code after SIGINT, and since 0.17 after SIGTERM.
const RESTIC_CANCELLED_CODE: i32 = 130;

/// How many files restic transfers at once. Its peer has each in memory.
const RESTIC_CONNECTIONS: u32 = 2;

/// Bounds the memory of restic, whose buffers grow with its threads and with its files of `RESTIC_PACK_SIZE` MiB.
const RESTIC_ENVIRONMENT: [(&str, &str); 3] =
    [("GOMAXPROCS", "2"), ("GOGC", "20"), ("RESTIC_PACK_SIZE", "4")];

/// Whether a tool changes the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

/// How rsync decides which files to receive. It always compares the contents of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Comparison {
    /// By size and modification time.
    Quick,
    /// By the checksums of all files. The source must not change meanwhile.
    Checksum,
}

/// The options of `restic restore` that this host's version has.
#[derive(Debug, Default)]
pub struct RestoreOptions(Vec<&'static str>);

impl RestoreOptions {
    /// Asks restic, and empties `contents` unless it can continue an interrupted restore. It blocks.
    ///
    /// # Errors
    /// If restic is not installed.
    pub fn prepare(contents: &Contents) -> Result<Self> {
        // restic has these since 0.15, 0.17 and 0.18. SELinux forbids removing the label that a new file gets.
        let help = host::run("restic", &["restore", "--help"], &[])?;
        let mut options = vec!["--sparse", "--delete", "--exclude-xattr=security.selinux"];
        options.retain(|option| help.contains(option.split('=').next().unwrap_or(option)));

        if !options.contains(&"--delete") {
            contents.clear()?;
        }
        Ok(Self(options))
    }
}

/// What a restic command needs besides its arguments, for a restore to be exact.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExtraStep {
    None,
    SaveSupplement,
    ApplySupplement,
    ApplySupplementAndPunchHoles,
}

/// A command to run.
#[derive(Debug)]
pub struct Tool<'a> {
    name: &'static str,
    command: Vec<String>,
    /// Files to write beside the FIFOs.
    files: Vec<(&'static str, String)>,
    volume: Option<(&'a Contents, Access)>,
    /// An exit code besides 0 that means success.
    accepted_code: Option<i32>,
    extra_step: ExtraStep,
    nice: i32,
}

impl<'a> Tool<'a> {
    fn new(name: &'static str, command: &[&str]) -> Self {
        let command = command.iter().map(ToString::to_string).collect();
        let bridge = if name == "rsync" { RSYNC_BRIDGE } else { RESTIC_BRIDGE };
        let files = vec![("bridge", bridge.to_owned())];
        let extra_step = ExtraStep::None;
        Self { name, command, files, volume: None, accepted_code: None, extra_step, nice: 0 }
    }

    /// Returns an rsync daemon that sends `contents` to one peer.
    #[must_use]
    pub fn rsync_sender(contents: &'a Contents) -> Self {
        let script = "exec rsync --server --daemon --config=../rsyncd.conf . <../in >../out";
        let mut tool = Self::new("rsync", &["sh", "-c", script]);
        tool.files.push(("rsyncd.conf", RSYNC_DAEMON_CONFIG.to_owned()));
        Self {
            volume: Some((contents, Access::Read)),
            accepted_code: Some(RSYNC_VANISHED_CODE),
            ..tool
        }
    }

    /// Returns an rsync client that makes `contents` equal to what its peer sends.
    #[must_use]
    pub fn rsync_receiver(contents: &'a Contents, comparison: Comparison) -> Self {
        let mut command = vec![
            "rsync",
            "--rsh",
            BRIDGE_COMMAND,
            "--blocking-io",
            "--archive",
            "--hard-links",
            "--acls",
            "--xattrs",
            // A label belongs to its host. Any such filter replaces the default one, for `system.*`.
            "--filter=-x security.selinux",
            "--filter=-x system.*",
            "--sparse",
            "--numeric-ids",
            "--delete",
        ];

        if contents.is_image() {
            // A second copy of an image may not fit. Other files may be hard links, which this
            // would break.
            command.push("--inplace");
            // The target's new, empty image has the size of the source's, and may have its
            // modification time. rsync verifies every file that it updates.
            command.push("--ignore-times");
        } else if comparison == Comparison::Checksum {
            command.push("--checksum");
        }

        // Without this, the holes of sparse files would travel as zeros.
        command.extend(["--compress", "--compress-level=1"]);
        command.extend(["peer::volume/", DATA_DIR]);

        let accepted_code = (comparison == Comparison::Quick).then_some(RSYNC_VANISHED_CODE);
        Self {
            volume: Some((contents, Access::Write)),
            accepted_code,
            ..Self::new("rsync", &command)
        }
    }

    /// Returns a restic command. Its peer must serve the repository with restic's REST protocol
    /// over HTTP/2, as `rclone serve restic --stdio` does.
    #[must_use]
    pub fn restic(password: &str, arguments: &[&str]) -> Self {
        let program = format!("rclone.program={BRIDGE_COMMAND}");
        let connections = format!("rclone.connections={RESTIC_CONNECTIONS}");
        let options = [
            "restic",
            "--repo",
            "rclone:volume",
            "--option",
            &program,
            "--option",
            &connections,
            "--password-file",
            "../password",
            "--no-cache",
            "--quiet",
        ];

        let mut tool = Self::new("restic", &[&options, arguments].concat());
        tool.files.push(("password", password.to_owned()));
        tool.nice = RESTIC_NICE;
        tool
    }

    /// Returns a restic command that adds a password to the repository.
    #[must_use]
    pub fn restic_add_key(password: &str, new_password: &str) -> Self {
        let mut tool =
            Self::restic(password, &["key", "add", "--new-password-file", "../new-password"]);
        tool.files.push(("new-password", new_password.to_owned()));
        tool
    }

    /// Returns a restic command that backs up `contents`.
    #[must_use]
    pub fn restic_backup(password: &str, contents: &'a Contents) -> Self {
        // Every snapshot has new inodes, so comparing with the previous backup saves nothing.
        let paths = contents.entries().map_or(vec![DATA_DIR.to_owned()], |entries| {
            entries.iter().map(|entry| format!("{DATA_DIR}/{}", entry.display())).collect()
        });
        let arguments = ["backup", "--force"].into_iter().chain(paths.iter().map(String::as_str));
        let tool = Self::restic(password, &Vec::from_iter(arguments));
        Self {
            volume: Some((contents, Access::Read)),
            extra_step: ExtraStep::SaveSupplement,
            ..tool
        }
    }

    /// Returns a restic command that restores a snapshot into `contents`.
    #[must_use]
    pub fn restic_restore(
        password: &str,
        snapshot: &str,
        contents: &'a Contents,
        options: &RestoreOptions,
    ) -> Self {
        let command = ["restore", "--no-lock", "--verify", "--target", "."];
        let arguments = [&command[..], &options.0, &["--", snapshot]].concat();
        let extra_step = match options.0.contains(&"--sparse") {
            true => ExtraStep::ApplySupplement,
            false => ExtraStep::ApplySupplementAndPunchHoles,
        };
        let tool = Self::restic(password, &arguments);
        Self { volume: Some((contents, Access::Write)), extra_step, ..tool }
    }

    /// Runs the tool with a temporary directory in `scratch`. Dropping the future kills it.
    ///
    /// # Errors
    /// If the tool fails, or would fill the host's disk.
    pub async fn run(self, scratch: &Path, peer: impl AsyncRead + AsyncWrite) -> Result<()> {
        fs::create_dir_all(scratch)?;
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        let dir = tempfile::Builder::new()
            .prefix("ironclad-")
            .permissions(private)
            .tempdir_in(scratch)?;
        for (name, contents) in &self.files {
            fs::write(dir.path().join(name), contents)?;
        }

        // Each FIFO has both ends open until the tool is done, so neither side sees an early end.
        let [input, output] = ["in", "out"].map(|name| dir.path().join(name));
        mkfifo(&input, Mode::S_IRWXU)?;
        mkfifo(&output, Mode::S_IRWXU)?;
        let mut to_tool = pipe::OpenOptions::new().read_write(true).open_sender(&input)?;
        let from_tool = pipe::OpenOptions::new().open_receiver(&output)?;
        let output_writer = pipe::OpenOptions::new().open_sender(&output)?;

        let supplement = self.create_supplement().await?;
        let (mut child, top_dir) = self.spawn(dir.path(), supplement)?;
        let group = ProcessGroup(child.id().map(|pid| Pid::from_raw(pid.cast_signed())));
        let (mut from_peer, mut to_peer) = tokio::io::split(peer);

        let receive = async {
            let _peer_is_gone = self.feed(&mut from_peer, &mut to_tool).await;
            drop(to_tool);
            tokio::time::sleep(EXIT_TIMEOUT).await;
        };
        let send = async {
            let mut from_tool = tokio::io::BufReader::with_capacity(BUFFER_BYTES, from_tool);
            let _peer_is_gone = tokio::io::copy_buf(&mut from_tool, &mut to_peer).await;
            let _peer_is_gone = to_peer.shutdown().await;
        };
        let exit = async {
            let result = self.wait(&mut child, dir.path()).await;
            group.disarm();
            drop(output_writer);
            result
        };

        tokio::select! {
            (result, ()) = async { tokio::join!(exit, send) } => result,
            () = receive => Err(Error::Interrupted),
            error = self.wait_for_full_disk() => Err(error),
        }?;
        self.repair(top_dir).await
    }

    /// Passes on what the peer sends, and no faster than the disk takes what the tool makes of it.
    async fn feed(
        &self,
        peer: &mut (impl AsyncRead + Unpin),
        tool: &mut pipe::Sender,
    ) -> io::Result<()> {
        let mut pacer = WritePacer::default();
        let mut buffer = vec![0; BUFFER_BYTES];

        while let count @ 1.. = peer.read(&mut buffer).await? {
            tool.write_all(&buffer[..count]).await?;
            if let Some((contents, Access::Write)) = self.volume
                && pacer.count(count)
            {
                let volume = File::open(contents.path())?;
                let flush = move || pacer.flush(|| Ok(syncfs(volume)?)).map(|()| pacer);
                pacer = spawn_blocking(flush).await??;
            }
        }
        Ok(())
    }

    async fn create_supplement(&self) -> Result<Option<Vec<u8>>> {
        let (Some((contents, _)), ExtraStep::SaveSupplement) = (self.volume, self.extra_step)
        else {
            return Ok(None);
        };

        let root = contents.path().to_owned();
        let entries = contents.entries().map(<[_]>::to_vec);
        let create = move || supplement::create(&root, entries.as_deref());
        spawn_blocking(create).await.unwrap_or(Err(Error::Interrupted))
    }

    /// Completes a restore. `top_dir` is where restic has put what the backup has besides the volume.
    async fn repair(&self, top_dir: File) -> Result<()> {
        let extra_step = self.extra_step;
        let (
            Some((contents, _)),
            ExtraStep::ApplySupplement | ExtraStep::ApplySupplementAndPunchHoles,
        ) = (self.volume, extra_step)
        else {
            return Ok(());
        };

        let root = contents.path().to_owned();
        let repair = move || {
            supplement::apply(&top_dir, &root)?;
            if extra_step == ExtraStep::ApplySupplementAndPunchHoles {
                holes::punch_holes(&root)?;
            }
            Ok(())
        };
        spawn_blocking(repair).await.unwrap_or(Err(Error::Interrupted))
    }

    /// Returns the tool's process, and its working directory as it sees that.
    fn spawn(&self, dir: &Path, supplement: Option<Vec<u8>>) -> Result<(Child, File)> {
        let working_dir = dir.join("work");
        fs::create_dir(&working_dir)?;

        // Without a session of its own, restic would take over the terminal.
        let mut command = Command::new("setsid");
        command.args(&self.command).current_dir(&working_dir).env_clear().env("TMPDIR", dir);
        command.args(supplement.is_some().then_some(supplement::FILE_NAME));
        command.envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.envs(RESTIC_ENVIRONMENT);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());

        // The thread's nice value and mount namespace live on in the tool, and disappear with it.
        let runtime = tokio::runtime::Handle::current();
        std::thread::scope(|scope| {
            let spawn = scope.spawn(|| {
                // This fails only if the operator has chosen an even lower priority.
                let _best_effort = rustix::process::setpriority_process(None, self.nice);
                if let Some((contents, access)) = self.volume {
                    confine(&working_dir, contents.path(), access)?;
                }
                if let Some(bytes) = &supplement {
                    fs::write(working_dir.join(supplement::FILE_NAME), bytes)?;
                }

                let _guard = runtime.enter();
                Ok((command.spawn()?, File::open(&working_dir)?))
            });
            spawn.join().unwrap_or(Err(Error::Interrupted))
        })
    }

    async fn wait(&self, child: &mut Child, dir: &Path) -> Result<()> {
        let mut output = Vec::new();
        let mut stderr = child.stderr.take().ok_or(Error::Interrupted)?;
        (&mut stderr).take(MAX_OUTPUT_BYTES).read_to_end(&mut output).await?;
        tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await?;

        // The directory's name is random, and would make each repeated failure look new.
        let output =
            String::from_utf8_lossy(&output).replace(&format!("{}/work/", dir.display()), "");
        self.judge(child.wait().await?.code(), &output)
    }

    /// restic's other codes come with a message that says what to do: 1, and since 0.17 also 10 for a
    /// missing repository, 11 for a lock and 12 for a wrong password.
    fn judge(&self, code: Option<i32>, output: &str) -> Result<()> {
        match (self.name, code) {
            (_, Some(code)) if code == 0 || Some(code) == self.accepted_code => Ok(()),
            (_, Some(NOT_FOUND_CODE)) => Err(Error::ToolMissing(self.name)),
            ("restic", Some(RESTIC_INCOMPLETE_CODE)) if lacks_only_deleted_files(output) => Ok(()),
            (_, None) | ("restic", Some(RESTIC_CRASHED_CODE | RESTIC_CANCELLED_CODE)) => {
                Err(Error::ToolKilled(self.name))
            }
            // `restic check` goes on, and says that the repository contains errors.
            ("restic", _) if output.contains("stdio connection already closed") => {
                Err(Error::Interrupted)
            }
            _ if self.has_filled_volume() => Err(Error::VolumeFull),
            _ => Err(Error::ToolFailed {
                tool: self.name,
                output: host::one_line(output.as_bytes()),
            }),
        }
    }

    /// Returns whether the tool writes to a file system of the volume's own, and has left no room there.
    fn has_filled_volume(&self) -> bool {
        let Some((contents, Access::Write)) = self.volume else { return false };
        let space = rustix::fs::statvfs(contents.path());
        contents.has_own_file_system()
            && space.is_ok_and(|space| space.f_bavail * space.f_frsize < FULL_VOLUME_BYTES)
    }

    async fn wait_for_full_disk(&self) -> Error {
        loop {
            if let Some((contents, Access::Write)) = self.volume
                && let Err(error) = contents.check_free_space()
            {
                return error;
            }
            tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
        }
    }
}

/// Returns whether restic has missed only files that a pod deleted during a live backup.
fn lacks_only_deleted_files(output: &str) -> bool {
    let mut lines = output.lines().filter(|line| !line.is_empty());

    // Without its last line, the output is truncated.
    lines
        .next_back()
        .is_some_and(|last| last.contains("at least one source file could not be read"))
        && lines.all(|line| line.ends_with("no such file or directory"))
}

/// Kills a tool and its children when it is dropped.
struct ProcessGroup(Option<Pid>);

impl ProcessGroup {
    /// The tool has exited, and its ID may be reused.
    fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            let _exited = killpg(group, Signal::SIGKILL);
        }
    }
}

/// Gives this thread a mount namespace in which `dir` is a small tmpfs with only the volume in it.
fn confine(dir: &Path, volume: &Path, access: Access) -> Result<()> {
    let none = None::<&str>;
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(none, "/", none, MsFlags::MS_SLAVE | MsFlags::MS_REC, none)?;

    let data = dir.join(DATA_DIR);
    let mut flags = MOUNT_NO_SYMLINKS | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC | MsFlags::MS_NOSUID;
    let options = format!("size={TOP_DIR_BYTES},nr_inodes=8");
    mount(Some("tmpfs"), dir, Some("tmpfs"), flags, Some(options.as_str()))?;
    fs::create_dir(&data)?;
    mount(Some(volume), &data, none, MsFlags::MS_BIND, none)?;

    flags.set(MsFlags::MS_RDONLY, access == Access::Read);
    mount(none, &data, none, MsFlags::MS_REMOUNT | MsFlags::MS_BIND | flags, none)?;

    // An older kernel ignores the flag.
    if rustix::fs::statvfs(&data)?.f_flag.bits() & STATVFS_NO_SYMLINKS == 0 {
        return Err(Error::Invalid("copying a volume safely needs Linux 5.10 or later"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use crate::record::{Format, Record};
    use crate::store::storage_of;

    #[test]
    fn first_copy_of_an_image_is_not_skipped_for_its_size_and_time() {
        let dir = tempfile::tempdir().unwrap();
        let create_image = |volume: &str, contents: &str| {
            let image = dir.path().join(volume).join("image");
            fs::create_dir(dir.path().join(volume)).unwrap();
            fs::write(&image, contents).unwrap();
            fs::File::open(&image).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
            image
        };
        create_image("source", "rows");
        let target_image = create_image("target", "\0\0\0\0");

        // The receiver's options, with two local directories in place of the peer and the mount.
        let target = storage_of(&Record::new("pvc-1", dir.path().join("target"), Format::Block, 4));
        let command = Tool::rsync_receiver(&target, Comparison::Quick).command;
        let mut rsync = std::process::Command::new("rsync");
        rsync.args(&command[1..command.len() - 2]).args(["source/", "target"]);

        assert!(rsync.current_dir(&dir).status().unwrap().success());
        assert_eq!(fs::read(target_image).unwrap(), b"rows");
    }

    #[test]
    fn restic_may_miss_deleted_files_but_no_unreadable_ones() {
        let tool = Tool::restic("password", &[]);
        let deleted = "error: open data/a: no such file or directory\n";
        let unreadable = "error: read data/b: input/output error\n";
        let warning = "Warning: at least one source file could not be read\n";

        assert!(tool.judge(Some(3), &[deleted, warning].concat()).is_ok());
        for (code, output) in [
            (3, [deleted, unreadable, warning].concat()),
            (3, deleted.to_owned()),
            (12, warning.to_owned()),
        ] {
            assert!(
                matches!(tool.judge(Some(code), &output), Err(Error::ToolFailed { .. })),
                "{output}"
            );
        }
        for code in [None, Some(2), Some(130)] {
            assert!(matches!(tool.judge(code, "signal received"), Err(Error::ToolKilled(_))));
        }

        let dropped = "rclone stdio connection already closed\nFatal: repository contains errors";
        assert!(matches!(tool.judge(Some(1), dropped), Err(Error::Interrupted)));
    }

    #[tokio::test]
    async fn restic_runs_with_a_low_cpu_weight() {
        let mut tool = Tool::restic("password", &[]);
        tool.command = ["sh", "-c", "nice >&2"].map(str::to_owned).into();

        let dir = tempfile::tempdir().unwrap();
        let (child, _) = tool.spawn(dir.path(), None).unwrap();
        let output = child.wait_with_output().await.unwrap();
        let nice: i32 = String::from_utf8_lossy(&output.stderr).trim().parse().unwrap();
        assert!(nice >= RESTIC_NICE, "{nice}");
    }
}

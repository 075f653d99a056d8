//! How Ironclad is installed on this host: finds its files, saves them, and replaces them.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use daemon::{Disk as _, SystemDisk};
use host::data_dir::{DataDir, write_if_changed};
use host::layout::Layout;
use host::process::THIS_EXECUTABLE;
use kinds::host::{MAX_TRUSTED_KEYS, PackageFormat};
use nix::unistd::{AccessFlags, access, getppid};
use serde::{Deserialize, Serialize};

use crate::release::{self, Version};
use crate::subprocess;

/// Exists while the Debian package is installed.
pub const PACKAGE_FILE_LIST: &str = "/var/lib/dpkg/info/ironclad.list";

const BINARY: &str = "bin/ironclad";

/// Has the version of the package, and the size of its binary.
const RELEASE_FILE: &str = "share/ironclad/release";
const PACKAGED_KEY: &str = "share/ironclad/release.pub";

/// The directory, in the configuration directory, whose keys replace the packaged one.
const KEYS_DIR: &str = "release-keys";

/// The files and directories of a tarball, apart from the man pages. `share/ironclad` is not ours
/// as a whole: with the prefix `~/.local`, it is also the data directory.
const TARBALL_PATHS: [&str; 11] = [
    BINARY,
    RELEASE_FILE,
    PACKAGED_KEY,
    "libexec/ironclad",
    "share/ironclad/gateway-api",
    "share/ironclad/proto",
    "share/ironclad/snapshot-api",
    "share/doc/ironclad",
    "share/bash-completion/completions/ironclad",
    "share/fish/vendor_completions.d/ironclad.fish",
    "share/zsh/site-functions/_ironclad",
];
const MAN_PAGES: &str = "share/man/man1";

/// The time limit of tar, dpkg and apt, which may wait for another user of dpkg.
const TOOL_TIMEOUT: Duration = Duration::from_secs(600);

/// Where the files of the running release came from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Installation {
    Deb,
    /// A tarball or a single binary, below this prefix.
    Tarball(PathBuf),
}

/// Remembers the prefix of the running binary. systemd's services run a copy in `/usr/bin`.
///
/// # Errors
/// If the data directory cannot be written.
pub fn record_prefix(data_dir: &DataDir) -> anyhow::Result<()> {
    let Some(prefix) = own_prefix().filter(|prefix| prefix != Path::new("/usr")) else {
        return Ok(());
    };
    daemon::private_files::create_dir(&data_dir.upgrade_dir())?;
    write_if_changed(&prefix_file(data_dir), &prefix.to_string_lossy()).map(drop)
}

fn prefix_file(data_dir: &DataDir) -> PathBuf {
    data_dir.upgrade_dir().join("prefix")
}

/// Returns the prefix if this process was started as `PREFIX/bin/ironclad`.
fn own_prefix() -> Option<PathBuf> {
    let path = fs::read_link(THIS_EXECUTABLE).ok()?;
    let path = path.to_str()?.trim_end_matches(" (deleted)");
    Some(path.strip_suffix(BINARY)?.strip_suffix('/')?.into())
}

/// Returns whether no other user could replace the binary below `prefix`, which root will run.
fn is_protected(prefix: &Path) -> bool {
    const WORLD_WRITABLE: u32 = 0o002;

    prefix.join(BINARY).ancestors().all(|path| {
        path.metadata().is_ok_and(|file| file.uid() == 0 && file.mode() & WORLD_WRITABLE == 0)
    })
}

/// Returns whether two files are the same build. As for backups, the size tells builds apart.
pub(crate) fn is_same_build(first: &Path, second: &Path) -> bool {
    let size = |path: &Path| path.metadata().map(|file| file.len()).ok();
    size(first).is_some() && size(first) == size(second)
}

/// Returns Debian's name of this host's architecture.
pub(crate) fn architecture() -> String {
    std::env::consts::ARCH.replace("x86_64", "amd64").replace("aarch64", "arm64")
}

impl Installation {
    /// Finds the installation. Fails with the next step if the host cannot replace it.
    pub(crate) fn detect(data_dir: &DataDir) -> anyhow::Result<Self> {
        let has_deb = Path::new(PACKAGE_FILE_LIST).exists();
        let recorded = fs::read_to_string(prefix_file(data_dir)).ok().map(PathBuf::from);

        if Layout::of(data_dir).uses_systemd() {
            let prefix =
                recorded.into_iter().chain(["/usr/local".into()]).find(|p| is_protected(p));
            let prefix = prefix.unwrap_or_else(|| "/usr".into());
            return Ok(if has_deb { Self::Deb } else { Self::Tarball(prefix) });
        }

        let watchdog = fs::read_to_string(data_dir.watchdog_pid_file()).unwrap_or_default();
        ensure!(
            watchdog.trim() == getppid().to_string(),
            "it runs in the foreground or in a container. Upgrade it there, and pass --skip"
        );
        let Some(prefix) = own_prefix().or(recorded) else {
            bail!("it does not run an installed binary. Install a release, and restart it")
        };
        ensure!(
            access(&prefix.join("bin"), AccessFlags::W_OK).is_ok(),
            "its user may not write to {}. Upgrade it by hand, and pass --skip",
            prefix.display()
        );
        Ok(if has_deb && prefix == Path::new("/usr") { Self::Deb } else { Self::Tarball(prefix) })
    }

    fn prefix(&self) -> &Path {
        match self {
            Self::Deb => Path::new("/usr"),
            Self::Tarball(prefix) => prefix,
        }
    }

    pub(crate) fn binary(&self) -> PathBuf {
        self.prefix().join(BINARY)
    }

    pub(crate) fn package_format(&self) -> PackageFormat {
        if *self == Self::Deb { PackageFormat::Deb } else { PackageFormat::Tarball }
    }

    /// Returns the version under which the running binary was packaged, or else its own.
    pub(crate) fn running_version(&self) -> anyhow::Result<Version> {
        let size = format!(" {}", fs::metadata(THIS_EXECUTABLE)?.len());
        let packaged = fs::read_to_string(self.prefix().join(RELEASE_FILE)).unwrap_or_default();
        Ok(packaged.trim().strip_suffix(&size).unwrap_or(daemon::version::RELEASE).parse()?)
    }

    /// Returns the operator's keys or, if there are none, the key of the installed release.
    pub(crate) fn trusted_keys(&self, data_dir: &DataDir) -> anyhow::Result<Vec<String>> {
        let dir = data_dir.config_dir().unwrap_or_else(|| data_dir.dir().to_owned()).join(KEYS_DIR);
        let listed = SystemDisk.list(&dir);
        let mut files = listed.with_context(|| format!("cannot list {}", dir.display()))?;
        ensure!(
            files.len() <= MAX_TRUSTED_KEYS,
            "{} has more than {MAX_TRUSTED_KEYS} files",
            dir.display()
        );
        if files.is_empty() {
            files.extend(Some(self.prefix().join(PACKAGED_KEY)).filter(|file| file.exists()));
        }

        let read = |file: &PathBuf| {
            let key = fs::read_to_string(file).ok().and_then(|pem| release::key_from_pem(&pem));
            key.with_context(|| format!("{} is not an ECDSA P-256 public key", file.display()))
        };
        files.iter().map(read).collect()
    }

    /// Returns the name under which [`Self::save`] writes the installed files into a directory.
    pub(crate) fn saved_name(&self) -> &'static str {
        if *self == Self::Deb { "ironclad.deb" } else { "files" }
    }

    /// Writes the installed files into `dir`, in a form that [`Self::install`] accepts.
    pub(crate) fn save(&self, dir: &Path) -> anyhow::Result<()> {
        let destination = dir.join(self.saved_name());
        match self {
            Self::Deb => repack_deb(&dir.join("root"), &destination),
            Self::Tarball(prefix) => {
                fs::create_dir_all(&destination)?;
                copy_files(prefix, &destination, &tarball_files(prefix)?)
            }
        }
    }

    /// Installs a release's package, or what [`Self::save`] has written. Restarts nothing.
    pub(crate) fn install(&self, package: &Path) -> anyhow::Result<()> {
        let Self::Tarball(prefix) = self else { return install_deb(package) };
        if package.is_dir() {
            return replace_files(package, prefix);
        }

        let unpacked = package.with_file_name("unpacked");
        fs::create_dir_all(&unpacked)?;
        let mut tar = Command::new("tar");
        tar.arg("-xzof").arg(package).arg("-C").arg(&unpacked).arg("--strip-components=1");
        subprocess::run(&mut tar, TOOL_TIMEOUT)?;

        ensure!(unpacked.join(BINARY).is_file(), "the tarball has no {BINARY}");
        replace_files(&unpacked, prefix)
    }
}

/// Adds the files at or below `root/path` to `files`, relative to `root`.
fn list_files(root: &Path, path: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    match root.join(path).symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Ok(metadata) if metadata.is_dir() => {
            for entry in fs::read_dir(root.join(path))? {
                list_files(root, &path.join(entry?.file_name()), files)?;
            }
        }
        found => files.extend(found?.is_file().then(|| path.to_owned())),
    }
    Ok(())
}

/// Returns the files below `prefix` that belong to Ironclad.
fn tarball_files(prefix: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    list_files(prefix, Path::new(MAN_PAGES), &mut files)?;
    files.retain(|page| {
        let name = page.file_name().unwrap_or_default().to_string_lossy();
        name == "ironclad.1.gz" || (name.starts_with("ironclad-") && name.ends_with(".1.gz"))
    });

    for path in TARBALL_PATHS {
        list_files(prefix, Path::new(path), &mut files)?;
    }
    Ok(files)
}

/// Copies each of `files` atomically. A running binary can be replaced only by a rename.
fn copy_files(from: &Path, to: &Path, files: &[PathBuf]) -> anyhow::Result<()> {
    for file in files {
        let destination = to.join(file);
        let dir = destination.parent().unwrap_or(to);
        let temporary = dir.join(".ironclad-upgrade");

        let copy = || {
            fs::create_dir_all(dir)?;
            fs::copy(from.join(file), &temporary)?;
            fs::File::open(&temporary)?.sync_all()?;
            fs::rename(&temporary, &destination)
        };
        let copied = copy().inspect_err(|_| drop(fs::remove_file(&temporary)));
        copied.with_context(|| format!("cannot write {}", destination.display()))?;
    }
    Ok(nix::unistd::syncfs(fs::File::open(to)?)?)
}

/// Makes Ironclad's files below `prefix` those in `source`.
fn replace_files(source: &Path, prefix: &Path) -> anyhow::Result<()> {
    let mut files = Vec::new();
    list_files(source, Path::new(""), &mut files)?;

    for old in tarball_files(prefix)?.into_iter().filter(|old| !files.contains(old)) {
        let path = prefix.join(old);
        fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    copy_files(source, prefix, &files)
}

fn dpkg_query(option: &str, more: Option<&str>) -> anyhow::Result<String> {
    subprocess::run(Command::new("dpkg-query").args([option, "ironclad"]).args(more), TOOL_TIMEOUT)
}

/// Rebuilds the installed package in `root`, as `dpkg-repack` does. apt may have no copy of it.
fn repack_deb(root: &Path, package: &Path) -> anyhow::Result<()> {
    let control_dir = root.join("DEBIAN");
    fs::create_dir_all(&control_dir)?;

    // Slim systems tell dpkg to leave out the documentation.
    for path in dpkg_query("--listfiles", None)?.lines().map(Path::new) {
        if let (Ok(relative), true) = (path.strip_prefix("/"), path.is_file()) {
            fs::create_dir_all(root.join(relative.parent().unwrap_or(relative)))?;
            fs::copy(path, root.join(relative))?;
        }
    }

    let status = dpkg_query("--status", None)?;
    let is_state = |line: &&str| line.starts_with("Status:") || line.starts_with("Config-Version:");
    let control = Vec::from_iter(status.lines().filter(|line| !is_state(line)));
    fs::write(control_dir.join("control"), control.join("\n") + "\n")?;

    for name in dpkg_query("--control-list", None)?.lines() {
        let contents = dpkg_query("--control-show", Some(name))?;
        let mode = if contents.starts_with("#!") { 0o755 } else { 0o644 };
        fs::write(control_dir.join(name), contents)?;
        fs::set_permissions(control_dir.join(name), fs::Permissions::from_mode(mode))?;
    }

    let mut build = Command::new("dpkg-deb");
    build.args(["--root-owner-group", "-Znone", "--build"]).arg(root).arg(package);
    subprocess::run(&mut build, TOOL_TIMEOUT)?;
    Ok(fs::remove_dir_all(root)?)
}

fn install_deb(package: &Path) -> anyhow::Result<()> {
    let status = dpkg_query("--status", None)?;
    let status = status.lines().find_map(|line| line.strip_prefix("Status: ")).unwrap_or_default();

    // apt waits for dpkg's lock and adds new dependencies, but rejects an interrupted installation.
    let is_intact = status.ends_with(" ok installed")
        && SystemDisk.list(Path::new("/var/lib/dpkg/updates"))?.is_empty();
    let mut command = Command::new(if is_intact { "apt-get" } else { "dpkg" });
    if is_intact {
        command.args(["install", "--yes", "--reinstall", "--no-remove", "--no-install-recommends"]);
        command.args(["--allow-downgrades", "--allow-change-held-packages"]);
        command.args(["-o", "DPkg::Lock::Timeout=300", "-o", "APT::Sandbox::User=root"]);
    } else {
        command.arg("--install");
    }
    subprocess::run(command.arg(package).env("DEBIAN_FRONTEND", "noninteractive"), TOOL_TIMEOUT)?;

    if status.starts_with("hold ") {
        subprocess::run(Command::new("apt-mark").args(["hold", "ironclad"]), TOOL_TIMEOUT)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(root: &Path, files: &[&str], contents: &str) {
        for file in files.iter().map(|file| root.join(file)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, contents).unwrap();
        }
    }

    fn contents(root: &Path) -> Vec<String> {
        let mut files = Vec::new();
        list_files(root, Path::new(""), &mut files).unwrap();
        files.sort();
        let describe = |file: &PathBuf| {
            format!("{} {}", file.display(), fs::read_to_string(root.join(file)).unwrap())
        };
        files.iter().map(describe).collect()
    }

    #[test]
    fn saved_files_undo_an_installation_and_other_files_stay() {
        let [prefix, new, saved] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        write(prefix.path(), &[BINARY, "share/man/man1/ironclad-old.1.gz"], "old");
        write(prefix.path(), &["bin/other", "share/man/man1/other.1.gz"], "foreign");
        write(prefix.path(), &["share/ironclad/store/member"], "data");
        write(new.path(), &[BINARY, "share/ironclad/proto/added"], "new");
        let before = contents(prefix.path());

        let installation = Installation::Tarball(prefix.path().to_owned());
        installation.save(saved.path()).unwrap();
        installation.install(new.path()).unwrap();
        let expected = [
            "bin/ironclad new",
            "bin/other foreign",
            "share/ironclad/proto/added new",
            "share/ironclad/store/member data",
            "share/man/man1/other.1.gz foreign",
        ];
        assert_eq!(contents(prefix.path()), expected);

        installation.install(&saved.path().join(installation.saved_name())).unwrap();
        assert_eq!(contents(prefix.path()), before);
    }
}

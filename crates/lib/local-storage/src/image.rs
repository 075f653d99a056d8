//! Volumes of a fixed size: an image file on a loop device, which works on any host file system.
//!
//! The image's space is allocated in advance, so that a full host disk does not become an I/O error
//! inside the volume.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, OFlags};
use rustix::io::Errno;

use crate::directory::{LOST_AND_FOUND, VOLUME_MODE};
use crate::error::{Error, Result};
use crate::host::{self, if_exists, run};
use crate::record::{Format, Record, Records};
use crate::trash::Trash;

/// Sizes are multiples of this, so that any sector and block size fits.
const ALIGNMENT_BYTES: u64 = 4096;
const MIN_EXT4_BYTES: u64 = 16 << 20;
const MIN_XFS_BYTES: u64 = 300 << 20;

/// Held while attaching. Two loop devices for one image would corrupt its file system.
static ATTACH_LOCK: Mutex<()> = Mutex::new(());

/// Returns the size of the image of a volume with this capacity, in bytes.
pub(crate) fn image_bytes(format: Format, capacity_bytes: u64) -> u64 {
    let minimum = match format {
        Format::Ext4 => MIN_EXT4_BYTES,
        Format::Xfs => MIN_XFS_BYTES,
        Format::Directory | Format::Block => ALIGNMENT_BYTES,
    };
    capacity_bytes.max(minimum).next_multiple_of(ALIGNMENT_BYTES)
}

/// Returns whether the volume has an image. A symlink that another node has sent is not one.
pub(crate) fn exists(record: &Record) -> Result<bool> {
    Ok(if_exists(record.image_file().symlink_metadata())?.is_some_and(|file| file.is_file()))
}

/// Creates an empty image. It gets its name only when it is complete.
pub(crate) fn create(record: &Record, mounts_dir: &Path, trash: &Trash) -> Result<()> {
    let bytes = image_bytes(record.format, record.capacity_bytes);
    let partial = record.image_file().with_extension("new");
    host::remove_tree(&partial)?;
    trash.ensure_free_space(record.root(), bytes)?;

    daemon::private_files::create_dir(&record.path)?;
    File::options().write(true).create_new(true).mode(0o600).open(&partial)?.set_len(bytes)?;
    match record.format {
        Format::Ext4 => run("mkfs.ext4", &["-q", "-F", "-m", "0", "-b", "4096"], &[&partial])?,
        Format::Xfs => run("mkfs.xfs", &["-q", "-f"], &[&partial])?,
        Format::Directory | Format::Block => String::new(),
    };

    if record.format.fs_type().is_some() {
        // Like a plain directory, a new volume is empty and any user can write to it.
        let mount = TemporaryMount::new(&partial, record.format, mounts_dir)?;
        if_exists(fs::remove_dir(mount.0.join(LOST_AND_FOUND)))?;
        fs::set_permissions(&mount.0, fs::Permissions::from_mode(VOLUME_MODE))?;
    }

    allocate(&partial, bytes, trash)?;
    fs::rename(&partial, record.image_file())?;
    host::sync_parent(&record.image_file())?;
    Ok(host::sync_parent(&record.path)?)
}

/// Grows an image to at least `bytes`, and reserves the space of its holes.
pub(crate) fn allocate(image: &Path, bytes: u64, trash: &Trash) -> Result<()> {
    let no_follow = OFlags::NOFOLLOW.bits().cast_signed();
    let file = File::options().write(true).custom_flags(no_follow).open(image)?;
    let metadata = file.metadata()?;

    let bytes = bytes.max(metadata.len());
    let missing_bytes = bytes.saturating_sub(metadata.blocks() * 512);
    if missing_bytes > 0 {
        trash.ensure_free_space(image, missing_bytes)?;
    }

    match rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes) {
        // Some file systems, such as ZFS and NFS, cannot reserve space.
        Err(Errno::OPNOTSUPP) => file.set_len(bytes)?,
        result => result?,
    }
    Ok(file.sync_all()?)
}

/// Returns the loop device of an image.
pub(crate) fn device(image: &Path) -> Result<Option<PathBuf>> {
    let options = ["--list", "--noheadings", "--output", "NAME", "--associated"];
    Ok(run("losetup", &options, &[image])?.lines().next().map(PathBuf::from))
}

/// Returns the loop device of an image, and sets one up if it has none.
pub(crate) fn attach(image: &Path) -> Result<PathBuf> {
    let _guard = ATTACH_LOCK.lock();
    let device = run("losetup", &["--find", "--show", "--nooverlap"], &[image])?;
    bypass_host_cache(Path::new(&device));
    Ok(device.into())
}

/// Avoids caching the data twice, where the host's file system allows that.
fn bypass_host_cache(device: &Path) {
    let _unsupported = run("losetup", &["--direct-io=on"], &[device]);
}

/// Frees the loop device of a block volume once nothing has it open.
pub(crate) fn detach(image: &Path) -> Result<()> {
    device(image)?.map_or(Ok(()), |device| run("losetup", &["--detach"], &[&device]).map(drop))
}

/// Frees the loop devices of all block volumes of the stopped node agent with this data directory.
///
/// # Errors
/// If `losetup` fails.
pub fn detach_all(data_dir: &Path) -> Result<()> {
    let volumes = Records(crate::record::volume_records_dir(data_dir)).list();
    let mut block_volumes = volumes.iter().filter(|record| record.format == Format::Block);
    block_volumes.try_for_each(|record| detach(&record.image_file()))
}

/// Mounts an image. `mount` reuses its loop device, which the last unmount frees.
pub(crate) fn mount(image: &Path, format: Format, target: &Path, flags: &[String]) -> Result<()> {
    let fs_type = format.fs_type().ok_or(Error::Invalid("the volume has no file system"))?;

    // A snapshot has the UUID of its volume. Initializing inode tables would punch holes.
    let own_flags = if format == Format::Xfs { "loop,nouuid" } else { "loop,noinit_itable" };
    let flags = flags.iter().fold(own_flags.to_owned(), |all, flag| format!("{all},{flag}"));

    let _guard = ATTACH_LOCK.lock();
    run("mount", &["-t", fs_type, "-o", &flags], &[image, target])?;
    device(image)?.inspect(|device| bypass_host_cache(device));
    Ok(())
}

/// Grows the file system of an image that is mounted at `mount_point`.
pub(crate) fn grow_online(record: &Record, mount_point: &Path) -> Result<()> {
    let Some(device) = device(&record.image_file())? else { return Ok(()) };
    run("losetup", &["--set-capacity"], &[&device])?;

    match record.format {
        Format::Ext4 => run("resize2fs", &[], &[&device]).map(drop),
        Format::Xfs => run("xfs_growfs", &[], &[mount_point]).map(drop),
        Format::Directory | Format::Block => Ok(()),
    }
}

/// Grows an ext4 file system that is not mounted. Unlike online growth, this needs no
/// `CAP_SYS_RESOURCE`.
pub(crate) fn grow_offline(record: &Record) -> Result<()> {
    let image = record.image_file();
    let _guard = ATTACH_LOCK.lock();
    if record.format != Format::Ext4 || device(&image)?.is_some() {
        return Ok(());
    }

    // It also fails after a harmless repair. resize2fs rejects a file system that is still damaged.
    let _repaired = run("e2fsck", &["-f", "-p"], &[&image]);
    run("resize2fs", &[], &[&image]).map(drop)
}

/// An additional mount of an image, which is removed when this is dropped.
#[derive(Debug)]
pub(crate) struct TemporaryMount(pub(crate) PathBuf);

impl TemporaryMount {
    pub(crate) fn new(image: &Path, format: Format, mounts_dir: &Path) -> Result<Self> {
        let mount_point = Self(mounts_dir.join(format!("{:016x}", rand::random::<u64>())));
        fs::create_dir_all(&mount_point.0)?;
        mount(image, format, &mount_point.0, &[])?;
        Ok(mount_point)
    }
}

impl Drop for TemporaryMount {
    fn drop(&mut self) {
        let _not_mounted = nix::mount::umount2(&self.0, nix::mount::MntFlags::MNT_DETACH);
        let _retried_at_next_start = fs::remove_dir(&self.0);
    }
}

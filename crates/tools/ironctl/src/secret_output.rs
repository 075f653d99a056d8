//! Prepares standard output for a credential that is printed once.

use anyhow::{Context as _, ensure};
use rustix::fs::{FileType, Mode, fchmod, fstat, stat};

/// Makes the file of a redirection private. The shell creates it with the user's umask, which usually
/// lets others read it.
///
/// # Errors
/// If that fails.
pub(crate) fn prepare() -> anyhow::Result<()> {
    let stdout = std::io::stdout();
    let file = fstat(&stdout).context("cannot inspect standard output")?;

    if FileType::from_raw_mode(file.st_mode) == FileType::RegularFile {
        fchmod(&stdout, Mode::RUSR | Mode::WUSR)
            .context("cannot make the output file private. Write to another one")?;
    }
    Ok(())
}

/// Fails if standard output is `/dev/null`.
pub(crate) fn ensure_is_kept() -> anyhow::Result<()> {
    let file = fstat(std::io::stdout()).context("cannot inspect standard output")?;
    let is_discarded = FileType::from_raw_mode(file.st_mode) == FileType::CharacterDevice
        && stat("/dev/null").is_ok_and(|null| null.st_rdev == file.st_rdev);

    ensure!(!is_discarded, "standard output is /dev/null, so the key would be lost");
    Ok(())
}

//! The file with the saved objects, which include the sites' private keys.
//!
//! Only its owner can read it. It holds a nonce and AES-256-GCM ciphertext, whose key is derived from
//! the controller's client key and the boot ID. Reading a copy thus takes a credential that can read
//! the same Secrets from the API. A reboot, which ends the saved endpoints on this host, voids it.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};

use crate::config::Config;

const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";
const KEY_PURPOSE: &[u8] = b"ironclad-ingress saved state v1";

/// Maximum size of the contents, which may be kept in `/run`.
pub(super) const CONTENT_BYTES_MAX: usize = 32 << 20;

#[derive(Debug, thiserror::Error)]
pub(super) enum StateError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("the file is damaged, or from before a reboot or a change of the client key")]
    Cipher(#[from] aws_lc_rs::error::Unspecified),
    #[error("the routes take {0} bytes, and the limit is {CONTENT_BYTES_MAX}")]
    TooLarge(usize),
}

#[derive(Clone)]
pub(super) struct StateFile {
    path: PathBuf,
    client_key_file: PathBuf,
    boot_id_file: PathBuf,
}

impl StateFile {
    /// Returns `None` if saving is turned off.
    pub(super) fn new(config: &Config) -> Option<Self> {
        Some(Self {
            path: config.state_file.clone()?,
            client_key_file: config.tls.key.clone()?,
            boot_id_file: BOOT_ID_FILE.into(),
        })
    }

    /// Returns the time since the last [`Self::write`], or `None` if there is no file.
    pub(super) fn age(&self) -> Option<Duration> {
        let modified = self.path.metadata().ok()?.modified().ok()?;
        Some(modified.elapsed().unwrap_or_default())
    }

    pub(super) fn read(&self) -> Result<Vec<u8>, StateError> {
        let mut contents = std::fs::read(&self.path)?;
        let nonce_length = NONCE_LEN.min(contents.len());
        let (nonce, ciphertext) = contents.split_at_mut(nonce_length);

        let nonce = Nonce::try_assume_unique_for_key(nonce)?;
        Ok(self.key()?.open_in_place(nonce, Aad::empty(), ciphertext)?.to_vec())
    }

    /// Replaces the contents atomically. They are not synced, because a reboot voids them anyway.
    pub(super) fn write(&self, mut contents: Vec<u8>) -> Result<(), StateError> {
        if contents.len() > CONTENT_BYTES_MAX {
            return Err(StateError::TooLarge(contents.len()));
        }

        if self.read().is_ok_and(|current| current == contents) {
            #[expect(clippy::disallowed_methods, reason = "file times follow the real clock")]
            return Ok(daemon::private_files::append(&self.path)?.set_modified(SystemTime::now())?);
        }

        let mut nonce = [0; NONCE_LEN];
        aws_lc_rs::rand::fill(&mut nonce)?;
        let unique = Nonce::assume_unique_for_key(nonce);
        self.key()?.seal_in_place_append_tag(unique, Aad::empty(), &mut contents)?;

        let mut writer = daemon::private_files::append(&self.temporary_path())?;
        writer.set_len(0)?;
        writer.write_all(&nonce)?;
        writer.write_all(&contents)?;
        Ok(std::fs::rename(self.temporary_path(), &self.path)?)
    }

    pub(super) fn delete(&self) {
        for path in [&self.path, &self.temporary_path()] {
            if let Err(error) = std::fs::remove_file(path)
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(%error, file = %path.display(), "failed to delete the saved routes");
            }
        }
    }

    fn temporary_path(&self) -> PathBuf {
        self.path.with_extension("new")
    }

    /// The client key is read each time, because a renewal replaces it.
    fn key(&self) -> Result<LessSafeKey, StateError> {
        let salt = Salt::new(HKDF_SHA256, &std::fs::read(&self.boot_id_file)?);
        let secret = salt.extract(&std::fs::read(&self.client_key_file)?);
        Ok(LessSafeKey::new(secret.expand(&[KEY_PURPOSE], &AES_256_GCM)?.into()))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const CONTENTS: &[u8] = b"BEGIN PRIVATE KEY";

    fn written_file(dir: &tempfile::TempDir) -> StateFile {
        let file = StateFile {
            path: dir.path().join("state"),
            client_key_file: dir.path().join("key"),
            boot_id_file: dir.path().join("boot"),
        };
        std::fs::write(&file.client_key_file, "first key").unwrap();
        std::fs::write(&file.boot_id_file, "first boot").unwrap();
        file.write(CONTENTS.to_vec()).unwrap();
        file
    }

    #[test]
    fn state_file_is_private_and_encrypted() {
        let dir = tempfile::tempdir().unwrap();
        let file = written_file(&dir);

        assert_eq!(file.read().unwrap(), CONTENTS);
        assert_eq!(file.path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert!(!String::from_utf8_lossy(&std::fs::read(&file.path).unwrap()).contains("PRIVATE"));
    }

    #[test]
    fn oversized_state_is_refused() {
        let dir = tempfile::tempdir().unwrap();

        let result = written_file(&dir).write(vec![0; CONTENT_BYTES_MAX + 1]);

        assert!(matches!(result, Err(StateError::TooLarge(_))));
    }

    #[test]
    fn state_file_is_void_after_damage_a_reboot_or_a_new_key_until_it_is_rewritten() {
        for changed in ["state", "boot", "key"] {
            let dir = tempfile::tempdir().unwrap();
            let file = written_file(&dir);

            std::fs::write(dir.path().join(changed), "other").unwrap();
            assert!(matches!(file.read(), Err(StateError::Cipher(_))), "{changed}");

            file.write(CONTENTS.to_vec()).unwrap();
            assert_eq!(file.read().unwrap(), CONTENTS, "{changed}");
        }
    }
}

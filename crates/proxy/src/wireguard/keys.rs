//! WireGuard keys, and the files in which a node keeps its state across restarts.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use aws_lc_rs::agreement;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use well_known::wireguard::{REPORT_FILE, Report};

use crate::error::{Error, Result, ResultExt as _};

const KEY_FILE: &str = "keys.json";

/// Exists from the end of the switch-over until encryption is turned off.
const ENFORCED_FILE: &str = "enforced.mark";
const FILE_MODE: u32 = 0o600;

/// A Curve25519 public key, by which WireGuard identifies a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PublicKey(pub(super) [u8; 32]);

impl PublicKey {
    pub(super) fn from_base64(text: &str) -> Option<Self> {
        BASE64.decode(text).ok()?.try_into().ok().map(Self)
    }

    pub(super) fn to_base64(self) -> String {
        BASE64.encode(self.0)
    }
}

/// A Curve25519 private key. It has no `Debug`, so that it cannot be logged.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PrivateKey(pub(super) [u8; 32]);

impl PrivateKey {
    /// Generates a key in the clamped form (RFC 7748, section 5) in which WireGuard returns it.
    pub(super) fn generate() -> Result<Self> {
        let mut bytes = [0; 32];
        aws_lc_rs::rand::fill(&mut bytes).map_err(|_| Error::NoRandomBytes)?;
        bytes[0] &= 0b1111_1000;
        bytes[31] = bytes[31] & 0b0111_1111 | 0b0100_0000;
        Ok(Self(bytes))
    }

    pub(super) fn public_key(self) -> Result<PublicKey> {
        let key = agreement::PrivateKey::from_private_key(&agreement::X25519, &self.0).ok();
        let public = key.and_then(|key| key.compute_public_key().ok());
        let bytes = public.and_then(|public| public.as_ref().try_into().ok());
        bytes.map(PublicKey).ok_or(Error::InvalidKey)
    }
}

/// The keys of this node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NodeKeys {
    pub(super) current: PrivateKey,
    pub(super) current_since: Timestamp,
    /// The key that is announced to the peers during a rotation.
    pub(super) next: Option<PrivateKey>,
    /// The last value of `ROTATE_WIREGUARD_KEY` that was acted on.
    pub(super) rotation_request: Option<String>,
}

/// The directory of `proxy.wireguard_dir`.
#[derive(Debug, Clone)]
pub(super) struct StateDir(pub(super) PathBuf);

impl StateDir {
    pub(super) fn has_keys(&self) -> bool {
        self.0.join(KEY_FILE).exists()
    }

    /// Returns the saved keys. Damaged ones are reported and count as missing: a key protects no
    /// stored data, and the peers accept a new one.
    pub(super) fn read_keys(&self) -> Result<Option<NodeKeys>> {
        let file = self.0.join(KEY_FILE);
        let bytes = match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("cannot read {}", file.display()))?,
        };

        let keys = serde_json::from_slice(&bytes).ok();
        if keys.is_none() {
            tracing::warn!(file = %file.display(), "the WireGuard key is damaged, replacing it");
        }
        Ok(keys)
    }

    pub(super) fn write_keys(&self, keys: &NodeKeys) -> Result<()> {
        self.write(KEY_FILE, &serde_json::to_vec(keys)?)
    }

    /// Returns whether the switch-over has finished. If in doubt, it has.
    pub(super) fn is_enforced(&self) -> bool {
        self.0.join(ENFORCED_FILE).try_exists().unwrap_or(true)
    }

    pub(super) fn mark_enforced(&self) -> Result<()> {
        self.write(ENFORCED_FILE, &[])
    }

    pub(super) fn clear_enforced(&self) -> Result<()> {
        self.remove(ENFORCED_FILE)
    }

    pub(super) fn read_report(&self) -> Option<Report> {
        serde_json::from_slice(&fs::read(self.0.join(REPORT_FILE)).ok()?).ok()
    }

    pub(super) fn write_report(&self, report: &Report) -> Result<()> {
        self.write(REPORT_FILE, &serde_json::to_vec(report)?)
    }

    pub(super) fn remove_report(&self) -> Result<()> {
        self.remove(REPORT_FILE)
    }

    pub(super) fn remove_keys(&self) -> Result<()> {
        self.remove(KEY_FILE)
    }

    /// Replaces a file atomically and durably, unless it has these `contents`.
    fn write(&self, name: &str, contents: &[u8]) -> Result<()> {
        let file = self.0.join(name);
        if fs::read(&file).is_ok_and(|existing| existing == contents) {
            return Ok(());
        }

        let write = || {
            daemon::private_files::create_dir(&self.0)?;
            let temporary = file.with_extension("new");
            let mut options = File::options();
            let mut new =
                options.write(true).create(true).truncate(true).mode(FILE_MODE).open(&temporary)?;

            new.write_all(contents)?;
            new.sync_all()?;
            fs::rename(temporary, &file)?;
            File::open(&self.0)?.sync_all()
        };
        write().with_context(|| format!("cannot write {}", file.display()))
    }

    fn remove(&self, name: &str) -> Result<()> {
        let file = self.0.join(name);
        match fs::remove_file(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| format!("cannot remove {}", file.display())),
        }
    }
}

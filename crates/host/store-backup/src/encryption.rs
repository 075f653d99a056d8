//! Encrypts and decrypts backups in the age format (<https://age-encryption.org/v1>), so the `age`
//! command can decrypt them too.

use std::io::{self, BufRead, Read, Write};
use std::path::{Path, PathBuf};

use age::secrecy::SecretString;
use age::{DecryptError, Decryptor, Encryptor, IdentityFile, scrypt};
use anyhow::{Context as _, anyhow, ensure};
use host::settings::{BackupConfig, parse_recipient};

/// The first bytes of an age file.
const AGE_MAGIC: &[u8] = b"age-encryption.org/";

/// The base-2 logarithm of scrypt's cost, as the `age` command uses it. It takes 256 MiB. A fixed
/// value lets a slow host decrypt what a fast one encrypted.
const SCRYPT_WORK_FACTOR: u8 = 18;
const SCRYPT_MAX_WORK_FACTOR: u8 = 20;

/// How a new backup is protected.
#[derive(Debug)]
pub enum Encryption {
    /// Only by its file mode.
    None,
    /// With the passphrase in this file.
    PassphraseFile(PathBuf),
    /// To these age public keys.
    Recipients(Vec<String>),
}

/// The secrets that may open a backup. An unencrypted backup needs none.
#[derive(Debug, Default)]
pub struct Decryption {
    /// A file that holds the passphrase.
    pub passphrase_file: Option<PathBuf>,
    /// A file of age private keys, as `age-keygen` writes it.
    pub identity_file: Option<PathBuf>,
}

impl Encryption {
    /// Returns the encryption that the `[backup]` section asks for.
    #[must_use]
    pub fn from_config(config: &BackupConfig) -> Self {
        if let Some(file) = &config.passphrase_file {
            Self::PassphraseFile(file.clone())
        } else if !config.recipients.is_empty() {
            Self::Recipients(config.recipients.clone())
        } else {
            Self::None
        }
    }

    /// Returns whether backups are encrypted.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        !matches!(self, Self::None)
    }

    /// Sends what `write` produces to `output`, encrypted if that is enabled.
    pub(super) fn write_to(
        &self,
        output: &mut dyn Write,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> anyhow::Result<()> {
        let recipients: Vec<Box<dyn age::Recipient>> = match self {
            Self::None => return Ok(write(output)?),
            Self::PassphraseFile(path) => {
                let mut recipient = scrypt::Recipient::new(read_passphrase(path)?);
                recipient.set_work_factor(SCRYPT_WORK_FACTOR);
                vec![Box::new(recipient)]
            }
            Self::Recipients(keys) => {
                keys.iter().map(|key| parse_recipient(key)).collect::<anyhow::Result<_>>()?
            }
        };

        let encryptor = Encryptor::with_recipients(recipients.iter().map(AsRef::as_ref))?;
        let mut encrypted = encryptor.wrap_output(output)?;
        write(&mut encrypted)?;
        encrypted.finish()?;
        Ok(())
    }
}

impl Decryption {
    /// Returns the plaintext of `input`, which need not be encrypted.
    pub(super) fn open(&self, mut input: impl BufRead + 'static) -> anyhow::Result<Box<dyn Read>> {
        if !input.fill_buf()?.starts_with(AGE_MAGIC) {
            return Ok(Box::new(input));
        }

        let decryptor = Decryptor::new_buffered(input).map_err(explain_failure)?;
        let identities: Vec<Box<dyn age::Identity + Send + Sync>> = if decryptor.is_scrypt() {
            let path = self.passphrase_file.as_deref();
            let path = path.context("it is encrypted with a passphrase. Pass --passphrase-file")?;

            let mut identity = scrypt::Identity::new(read_passphrase(path)?);
            identity.set_max_work_factor(SCRYPT_MAX_WORK_FACTOR);
            vec![Box::new(identity)]
        } else {
            let path = self.identity_file.as_deref();
            let path =
                path.context("it is encrypted. Pass the file of the recovery key with --identity")?;

            let file = apimachinery::text::read_file(path)
                .and_then(|text| IdentityFile::from_buffer(text.trim().as_bytes()));
            file.with_context(|| format!("cannot read {}", path.display()))?.into_identities()?
        };

        let identities = identities.iter().map(|identity| identity.as_ref() as &dyn age::Identity);
        Ok(Box::new(decryptor.decrypt(identities).map_err(explain_failure)?))
    }
}

/// Reads a passphrase. A final line break is not part of it.
fn read_passphrase(path: &Path) -> anyhow::Result<SecretString> {
    let text = std::fs::read_to_string(path)
        .with_context(|| format!("cannot read the passphrase from {}", path.display()))?;

    let passphrase = text.trim_end_matches(['\r', '\n']);
    ensure!(!passphrase.is_empty(), "the passphrase in {} is empty", path.display());
    Ok(passphrase.into())
}

fn explain_failure(error: DecryptError) -> anyhow::Error {
    match error {
        DecryptError::DecryptionFailed | DecryptError::KeyDecryptionFailed => {
            anyhow!("the passphrase is wrong, or the file is damaged")
        }
        DecryptError::NoMatchingKeys => anyhow!("it was encrypted to another key"),
        error => anyhow!("the file is damaged or truncated: {error}"),
    }
}

//! The CA and ServiceAccount keys that all control-plane hosts share.
//!
//! A joining host downloads them from a Secret, encrypted with a key that is part of its join
//! token. kubeadm does the same with `--upload-certs`.

use anyhow::Context as _;
use auth::bootstrap::{seal, unseal};
use auth::cert_dir::{CROSS_SIGNED_CA_FILE, write_file};
use host::data_dir::DataDir;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};

/// The parts of a printed join token.
pub(crate) struct JoinToken<'a> {
    /// The bearer token, `ID.SECRET`.
    pub(crate) token: &'a str,
    /// The decryption key of a control-plane token. It is never sent to the cluster.
    pub(crate) key: Option<&'a str>,
}

/// Splits a printed token into its parts.
pub(crate) fn split_token(join_token: &str) -> JoinToken<'_> {
    match join_token.rsplit_once('.') {
        Some((token, key)) if token.contains('.') => JoinToken { token, key: Some(key) },
        _ => JoinToken { token: join_token, key: None },
    }
}

/// Name prefix of the Secret with the encrypted control-plane keys. The token ID follows it.
pub const KEYS_PREFIX: &str = "ironclad-keys-";

pub(crate) const KEYS_NAMESPACE: &str = "kube-system";

/// The keys that control-plane hosts share, by path relative to the PKI directory.
#[derive(Debug)]
pub struct ControlPlaneKeys(Vec<(&'static str, String)>);

/// The cluster CA key, the service account signing key and the store's CA, in the order they are
/// written.
const SHARED_KEY_FILES: [&str; 4] = ["ca.key", "sa.key", "store/ca.crt", "store/ca.key"];

/// The file that tells a restored copy of a cluster from its original.
pub const RESTORE_FILE: &str = "restore.json";

/// Returns the shared files. Two of them exist only after a rotation of the CA, or a restore.
fn shared_files(exists: impl Fn(&str) -> bool) -> impl Iterator<Item = &'static str> {
    let optional =
        [CROSS_SIGNED_CA_FILE, RESTORE_FILE].into_iter().filter(move |file| exists(file));
    SHARED_KEY_FILES.into_iter().chain(optional)
}

impl ControlPlaneKeys {
    /// Reads the keys from the PKI of a control-plane host.
    ///
    /// # Errors
    /// If other hosts cannot reach the store, or a key cannot be read.
    pub fn open(data_dir: &DataDir) -> anyhow::Result<Self> {
        anyhow::ensure!(
            host::recorded_members::own_address(data_dir).is_some(),
            "control-plane hosts can join only a cluster whose built-in store is reachable from \
             other hosts"
        );

        let read = |file| Ok((file, crate::key_rotation::read_pki_file(&data_dir.pki(), file)?));
        shared_files(|file| data_dir.pki().join(file).exists())
            .map(read)
            .collect::<anyhow::Result<_>>()
            .map(Self)
    }

    /// Encrypts the keys as Secret data, because components that read all Secrets, such as Ingress
    /// controllers, must not get them.
    ///
    /// # Errors
    /// If encryption with `key` fails.
    pub fn seal(&self, key: &str) -> anyhow::Result<Value> {
        let mut data = json!({});
        for (file, text) in &self.0 {
            data[file.replace('/', "-")] = json!(ByteString(seal(text, key)?));
        }
        Ok(data)
    }

    /// Decrypts the keys from the Secret that `seal` produced.
    pub(crate) fn unseal(secret: &Secret, key: &str) -> anyhow::Result<Self> {
        let data = secret.data.clone().unwrap_or_default();
        let read = |file: &'static str| {
            let bytes = data
                .get(&file.replace('/', "-"))
                .with_context(|| format!("the Secret has no {file}"))?;

            Ok((
                file,
                unseal(&bytes.0, key)
                    .context("cannot decrypt the control-plane keys with the token")?,
            ))
        };
        shared_files(|file| data.contains_key(file))
            .map(read)
            .collect::<anyhow::Result<_>>()
            .map(Self)
    }

    /// Writes the keys and the CA certificate to the PKI directory.
    pub(crate) fn write(&self, data_dir: &DataDir, ca: &str) -> anyhow::Result<()> {
        for dir in [data_dir.pki(), data_dir.store_pki()] {
            daemon::private_files::create_dir(&dir)
                .with_context(|| format!("cannot create {}", dir.display()))?;
        }

        // This host may have been part of another copy of the cluster.
        let _usually_missing = std::fs::remove_file(data_dir.pki().join(RESTORE_FILE));

        let ca = ("ca.crt", ca.to_owned());
        for (file, text) in std::iter::once(&ca).chain(&self.0) {
            write_file(&data_dir.pki().join(file), text)?;
        }
        Ok(())
    }
}

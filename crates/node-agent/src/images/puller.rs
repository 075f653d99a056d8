//! The image puller. It limits concurrent pulls and records which credentials pulled each image.
//!
//! A pod may use a private image that is already on the node only if it has credentials that could
//! have pulled it (KEP-2535). Images that arrived any other way are available to all pods.
//!
//! Upstream: `pkg/kubelet/images/pullmanager`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use base64::Engine as _;
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;

use crate::images::credentials::RegistryCredentials;
use crate::images::import::normalize_reference;
use crate::runtime::{Image, Runtime};

/// Pulls images and keeps the pull records of one node.
pub(crate) struct ImagePuller {
    /// Holds `<image ID>/<credentials>` for each successful pull, and `<image name>` during an
    /// image's first pull. All names are hashed.
    dir: PathBuf,
    pull_slots: Semaphore,
    /// Serializes pulls of the same image name, so that a hanging registry cannot occupy every pull
    /// slot.
    image_locks: [tokio::sync::Mutex<()>; 32],
}

/// The on-disk record of a pull in progress. It remains only after a crash or a failure to record
/// the credentials, and then keeps the image from being treated as preloaded.
struct PullIntent(PathBuf);

impl Drop for PullIntent {
    fn drop(&mut self) {
        let _ignored = fs::remove_dir(&self.0);
    }
}

fn hash_name(text: &str) -> String {
    base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(Sha256::digest(text))
}

/// Durably creates the directory that represents a record.
fn write_record(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::DirBuilderExt as _;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    path.ancestors().skip(1).take(2).try_for_each(|dir| fs::File::open(dir)?.sync_all())
}

impl ImagePuller {
    pub(crate) fn new(data_dir: &Path, max_parallel: usize) -> Self {
        Self {
            dir: data_dir.join("pulls"),
            pull_slots: Semaphore::new(max_parallel),
            image_locks: Default::default(),
        }
    }

    /// Returns the record that shows that `credential` pulled the image with this ID. `None` is an
    /// anonymous pull.
    fn record_path(&self, id: &str, credential: Option<&RegistryCredentials>) -> PathBuf {
        let identity = credential.map(|RegistryCredentials { username, password }| {
            format!("{id} {username:?} {password}")
        });
        self.dir.join(hash_name(id)).join(hash_name(&identity.unwrap_or_default()))
    }

    /// Returns whether a pod with these credentials may use an image without contacting the
    /// registry.
    pub(crate) fn may_use_image(&self, image: &Image, credentials: &[RegistryCredentials]) -> bool {
        let pulled = image
            .names
            .iter()
            .chain([&image.id])
            .any(|name| self.dir.join(hash_name(name)).exists());

        !pulled
            || credentials
                .iter()
                .map(Some)
                .chain([None])
                .any(|credential| self.record_path(&image.id, credential).exists())
    }

    /// Pulls an image, trying each of the credentials in turn, or anonymously if there are none.
    ///
    /// # Errors
    /// The error of the last attempt, or an I/O error from writing the record.
    pub(crate) async fn pull(
        &self,
        runtime: &Runtime,
        name: &str,
        credentials: &[RegistryCredentials],
    ) -> anyhow::Result<()> {
        let _image_guard = self.image_locks
            [usize::from(Sha256::digest(name)[0]) % self.image_locks.len()]
        .lock()
        .await;

        let _permit = self.pull_slots.acquire().await?;
        let is_first_pull = !credentials.is_empty() && runtime.image(name).await?.is_none();
        let intent =
            is_first_pull.then(|| PullIntent(self.dir.join(hash_name(&normalize_reference(name)))));
        intent.iter().try_for_each(|intent| write_record(&intent.0))?;

        let mut remaining = credentials.iter();
        loop {
            let credential = remaining.next();
            match runtime.pull(name, credential.cloned()).await {
                Ok(id) => {
                    return Ok(write_record(&self.record_path(&id, credential))
                        .inspect_err(|_| std::mem::forget(intent))?);
                }
                Err(error) if remaining.len() == 0 => anyhow::bail!("{}", error.description()),
                Err(error) => {
                    tracing::debug!(%error, name, "image pull failed, trying next credentials")
                }
            }
        }
    }
}

//! Pulls images, few at a time, and remembers with whose credentials: a pod gets a private image that the node has only if it
//! could have pulled it (KEP-2535). Images that came any other way are for all.

use std::path::{Path, PathBuf};
use std::{fs, io};

use base64::Engine as _;
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;

use crate::images::credentials::Login;
use crate::images::import::full_name;
use crate::runtime::{Image, Runtime};

/// The pulls of one node.
pub(crate) struct Pulls {
    /// Has `<image's id>/<login>` for each pull that succeeded, and `<image's name>` while its first is under way; all hashed.
    dir: PathBuf,
    running: Semaphore,
    /// Pulls of one name wait in the same line, so that a registry that hangs does not take all turns.
    lines: [tokio::sync::Mutex<()>; 32],
}

/// The note of a pull under way. It stays only if we are killed or cannot note the login: the image would be for all.
struct Intent(PathBuf);

impl Drop for Intent {
    fn drop(&mut self) {
        let _may_be_gone = fs::remove_dir(&self.0);
    }
}

fn hashed(text: &str) -> String {
    base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(Sha256::digest(text))
}

fn note(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::DirBuilderExt as _;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    path.ancestors().skip(1).take(2).try_for_each(|dir| fs::File::open(dir)?.sync_all())
}

impl Pulls {
    pub(crate) fn new(data_dir: &Path, at_once: usize) -> Self {
        Self {
            dir: data_dir.join("pulls"),
            running: Semaphore::new(at_once),
            lines: Default::default(),
        }
    }

    fn proof(&self, id: &str, login: Option<&Login>) -> PathBuf {
        let who = login.map(|(user, password)| format!("{id} {user:?} {password}"));
        self.dir.join(hashed(id)).join(hashed(&who.unwrap_or_default()))
    }

    /// Whether who has one of `logins` may use an image without asking its registry.
    pub(crate) fn allows(&self, image: &Image, logins: &[Login]) -> bool {
        let pulled =
            image.names.iter().chain([&image.id]).any(|name| self.dir.join(hashed(name)).exists());
        !pulled
            || logins
                .iter()
                .map(Some)
                .chain([None])
                .any(|login| self.proof(&image.id, login).exists())
    }

    /// Pulls an image with the first of `logins` that its registry takes, or with none if there is none.
    ///
    /// # Errors
    /// What was said to the last try, or that the disk refuses.
    pub(crate) async fn pull(
        &self,
        runtime: &Runtime,
        name: &str,
        logins: &[Login],
    ) -> anyhow::Result<()> {
        let _line =
            self.lines[usize::from(Sha256::digest(name)[0]) % self.lines.len()].lock().await;
        let _turn = self.running.acquire().await?;
        let is_first = !logins.is_empty() && runtime.image(name).await?.is_none();
        let intent = is_first.then(|| Intent(self.dir.join(hashed(&full_name(name)))));
        intent.iter().try_for_each(|intent| note(&intent.0))?;
        let mut rest = logins.iter();
        loop {
            let login = rest.next();
            match runtime.pull(name, login.cloned()).await {
                Ok(id) => {
                    return Ok(
                        note(&self.proof(&id, login)).inspect_err(|_| std::mem::forget(intent))?
                    );
                }
                Err(error) if rest.len() == 0 => anyhow::bail!("{}", error.plain()),
                Err(error) => tracing::debug!(%error, name, "the next login is tried"),
            }
        }
    }
}

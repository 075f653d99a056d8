//! The image puller. It limits concurrent pulls and records which credentials pulled each image.
//!
//! A pod may use a private image that is already on the node only if it has credentials that could
//! have pulled it (KEP-2535). Images that arrived any other way are available to all pods.
//!
//! Before a pull, the puller copies the image's blobs from a peer, without naming the image. The
//! runtime then asks the registry for the manifest with the pod's credentials, and finds the layers
//! present. See ADR 37.
//!
//! Upstream: `pkg/kubelet/images/pullmanager`.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context as _, anyhow, bail, ensure};
use base64::Engine as _;
use daemon::KeyedMutex;
use oci::Descriptor;
use oci::credentials::RegistryCredentials;
use oci::reference::{canonical_reference, normalize_reference, repository_of};
use oci::registry::{HOST, PushedImage};
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use wire::apiserver::image_sources_client::ImageSourcesClient;
use wire::apiserver::{ImageLocation, PodImage, ReadImageRequest};

use crate::images::content::{self, with_lease};
use crate::images::transfer::{ImageContents, Source};
use crate::images::unpack;
use crate::runtime::containerd::snapshots::Snapshots;
use crate::runtime::{Image, Runtime};

/// How long the API server may take to resolve a pushed image.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a node waits for a peer to start its pull of the same image, and to finish it.
const PEER_START_TIMEOUT: Duration = Duration::from_secs(5);
const PEER_PULL_TIMEOUT: Duration = Duration::from_secs(300);

/// How long a copy from a peer may take. The registry then sends the rest.
const PEER_COPY_TIMEOUT: Duration = Duration::from_secs(300);

/// How long CRI may take to learn of an image that was named through containerd's own API.
const CRI_SYNC_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Fragments of containerd's errors that mean that a registry gave no answer. Others may be a denial.
const OUTAGE_FRAGMENTS: [&str; 7] = [
    "failed to do request",
    "dial tcp",
    "429 Too Many",
    "500 Internal",
    "502 Bad Gateway",
    "503 Service",
    "504 Gateway",
];

/// What a pull does if the registry is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RegistryOutage {
    /// The pod needs the latest image of its tag.
    Fail,
    /// Take the image that another pod of the namespace runs.
    UsePeer,
}

/// A pod's request for an image.
pub(crate) struct Pull {
    pub(crate) pod_image: PodImage,
    pub(crate) pod_dir: PathBuf,
    pub(crate) credentials: Vec<RegistryCredentials>,
    pub(crate) on_outage: RegistryOutage,
}

/// The settings of an [`ImagePuller`].
pub(crate) struct PullSettings {
    pub(crate) records_dir: PathBuf,
    pub(crate) max_parallel: usize,
    pub(crate) from_peers: bool,
}

/// Pulls images and keeps the pull records of one node.
pub(crate) struct ImagePuller {
    runtime: Runtime,
    sources: ImageSourcesClient<daemon::Channel>,
    pulls_from_peers: bool,
    /// Holds `<image ID>/<credentials>` for each successful pull, and `<image name>` during a pull
    /// with credentials. All names are hashed.
    dir: PathBuf,
    pull_slots: Semaphore,
    /// Serializes pulls of the same image name, so that a hanging registry cannot occupy every pull
    /// slot.
    image_locks: KeyedMutex,
}

/// The on-disk record of a pull in progress. It remains only after a crash or a failure to record
/// the credentials, and then keeps the image from being treated as preloaded.
struct PullIntent(PathBuf);

impl Drop for PullIntent {
    fn drop(&mut self) {
        let _ignored = fs::remove_dir(&self.0);
    }
}

/// An image whose blobs have been copied from a peer.
struct PeerCopy<'a> {
    contents: ImageContents,
    /// The credentials with which the peer had pulled it.
    credential: Option<&'a RegistryCredentials>,
}

fn hash_name(text: &str) -> String {
    base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(Sha256::digest(text))
}

/// Returns the name of the record that `credential` pulled the image `id`. `None` is anonymous.
fn record_name(id: &str, credential: Option<&RegistryCredentials>) -> String {
    let identity = credential
        .map(|credential| format!("{id} {:?} {}", credential.username, credential.password));
    hash_name(&identity.unwrap_or_default())
}

/// Returns the record that a pushed image was resolved for a pod. It is deleted with the pod.
fn pod_record(pod_dir: &Path, id_or_name: &str) -> PathBuf {
    pod_dir.join("images").join(hash_name(id_or_name))
}

/// Durably creates the directory that represents a record.
fn write_record(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::DirBuilderExt as _;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    path.ancestors().skip(1).take(2).try_for_each(|dir| fs::File::open(dir)?.sync_all())
}

fn root_of(location: &ImageLocation) -> anyhow::Result<Descriptor> {
    Ok(Descriptor::new(&location.media_type, location.digest.parse()?, location.bytes))
}

impl ImagePuller {
    pub(crate) fn new(
        settings: PullSettings,
        runtime: Runtime,
        api_server: daemon::Channel,
    ) -> Self {
        Self {
            pulls_from_peers: settings.from_peers && runtime.is_containerd(),
            runtime,
            sources: ImageSourcesClient::new(api_server),
            dir: settings.records_dir,
            pull_slots: Semaphore::new(settings.max_parallel),
            image_locks: KeyedMutex::default(),
        }
    }

    fn records_dir(&self, id_or_name: &str) -> PathBuf {
        self.dir.join(hash_name(id_or_name))
    }

    fn record_path(&self, id: &str, credential: Option<&RegistryCredentials>) -> PathBuf {
        self.records_dir(id).join(record_name(id, credential))
    }

    /// Returns whether a pod with these credentials may use an image without contacting the
    /// registry.
    pub(crate) fn may_use_image(&self, image: &Image, credentials: &[RegistryCredentials]) -> bool {
        let pulled =
            image.names.iter().chain([&image.id]).any(|name| self.records_dir(name).exists());
        let mut credentials = credentials.iter().map(Some).chain([None]);

        !pulled || credentials.any(|credential| self.record_path(&image.id, credential).exists())
    }

    /// Returns whether an administrator has loaded the image under this name.
    pub(crate) fn is_loaded(&self, image: &Image, name: &str) -> bool {
        // A pull adds the tag before the digest.
        let is_being_pulled = self.records_dir(&normalize_reference(name)).exists();
        image.is_loaded_as(name) && !is_being_pulled && !PushedImage::has_host(name)
    }

    /// Returns whether the control plane has allowed the pod in `pod_dir` to use a pushed image.
    pub(crate) fn was_resolved_for(pod_dir: &Path, image: &Image) -> bool {
        pod_record(pod_dir, &image.id).exists()
    }

    /// Returns the digest to which the control plane has resolved a pod's pushed image.
    pub(crate) fn resolved_digest(pod_dir: &Path, name: &str) -> Option<String> {
        fs::read_to_string(pod_record(pod_dir, name)).ok()
    }

    /// Makes sure that a container of `image` gets layers that survive a power cut.
    pub(crate) async fn ensure_unpacked(&self, image: &Image) -> anyhow::Result<()> {
        if self.runtime.is_containerd() {
            let snapshots = Snapshots::open(self.runtime.channel()).await?;
            unpack::ensure_unpacked(&snapshots, &image.id.parse()?).await?;
        }
        Ok(())
    }

    /// Makes an image available, and returns the name under which the runtime has it.
    ///
    /// # Errors
    /// The error of the last attempt, or an I/O error from writing the record.
    pub(crate) async fn pull(&self, pull: &Pull) -> anyhow::Result<String> {
        let name = &pull.pod_image.image;
        if PushedImage::has_host(name) {
            let _image_guard = self.image_locks.lock(&canonical_reference(name)).await;
            return self.pull_pushed(pull).await.map(|()| name.clone());
        }

        // This may wait for a peer that waits for this node, so it must hold no lock or pull slot.
        let location = self.locate_peer(pull).await;
        let _image_guard = self.image_locks.lock(&canonical_reference(name)).await;
        let _permit = self.pull_slots.acquire().await?;

        match location {
            Some(location) => self.pull_with_peer(pull, &location).await,
            None => self.pull_from_registry(pull).await.map(|()| name.clone()),
        }
    }

    /// Tries each of the credentials in turn, or pulls anonymously if there are none.
    async fn pull_from_registry(&self, pull: &Pull) -> anyhow::Result<()> {
        let name = &pull.pod_image.image;
        let intent = (!pull.credentials.is_empty())
            .then(|| PullIntent(self.records_dir(&normalize_reference(name))));
        intent.iter().try_for_each(|intent| write_record(&intent.0))?;

        let mut remaining = pull.credentials.iter();
        loop {
            let credential = remaining.next();
            match self.runtime.pull(name, credential.cloned()).await {
                Ok(id) => {
                    return Ok(write_record(&self.record_path(&id, credential))
                        .inspect_err(|_| std::mem::forget(intent))?);
                }
                Err(error) if remaining.len() == 0 => bail!("{}", error.description()),
                Err(error) => {
                    tracing::debug!(%error, name, "image pull failed, trying next credentials")
                }
            }
        }
    }

    async fn locate_peer(&self, pull: &Pull) -> Option<ImageLocation> {
        if !self.pulls_from_peers || self.runtime.image(&pull.pod_image.image).await.ok()?.is_some()
        {
            return None;
        }

        let mut sources = self.sources.clone();
        let located = timeout(PEER_PULL_TIMEOUT, sources.locate(pull.pod_image.clone())).await;
        Some(located.ok()?.ok()?.into_inner())
    }

    async fn pull_with_peer(
        &self,
        pull: &Pull,
        location: &ImageLocation,
    ) -> anyhow::Result<String> {
        let image = pull.pod_image.image.as_str();
        let peer = location.peer.as_str();

        with_lease(self.runtime.channel(), async |lease| {
            let copy = timeout(PEER_COPY_TIMEOUT, self.copy_from_peer(pull, location, lease)).await;
            let copy =
                copy.unwrap_or_else(|_| bail!("the peer is too slow")).inspect_err(|error| {
                    tracing::info!(
                        image,
                        peer,
                        error = format!("{error:#}"),
                        "failed to copy image from peer"
                    );
                });
            let Err(error) = self.pull_from_registry(pull).await else {
                return Ok(image.to_owned());
            };

            // Only the registry or a sibling can say what a tag means.
            let is_known = location.is_sibling || image.contains('@');
            let is_outage = OUTAGE_FRAGMENTS.iter().any(|text| error.to_string().contains(text));
            let may_use_copy = is_known && is_outage && pull.on_outage == RegistryOutage::UsePeer;
            let Some(copy) = copy.ok().filter(|_| may_use_copy) else { return Err(error) };

            tracing::info!(image, peer, %error, "registry is unavailable, using the peer's image");
            self.verify(&copy.contents, lease).await?;
            let id = copy.contents.id.as_str();
            if image.contains('@') {
                write_record(&self.record_path(id, copy.credential))?;
            } else {
                self.restrict(id).await?;
            }

            // The tag is not stored, because other namespaces have no reason to trust that peer.
            let by_digest =
                format!("{}@{}", repository_of(&canonical_reference(image)), location.digest);
            self.name_image(&[&by_digest], &copy.contents, lease).await?;
            Ok(by_digest)
        })
        .await
    }

    async fn copy_from_peer<'a>(
        &self,
        pull: &'a Pull,
        location: &ImageLocation,
        lease: &str,
    ) -> anyhow::Result<PeerCopy<'a>> {
        let image = pull.pod_image.image.as_str();
        let root = root_of(location)?;
        let pinned = image.split_once('@').map(|(_, digest)| digest);
        ensure!(
            pinned.is_none_or(|digest| digest == location.digest),
            "the peer has another image"
        );

        // A weak password can be guessed from its hash, so only the namespace's nodes see one.
        let usable = if location.is_sibling { pull.credentials.as_slice() } else { &[] };
        let mut remaining = usable.iter();
        let mut credential = None;
        let (source, contents) = loop {
            let proof =
                credential.map(|credential| record_name(&location.image_id, Some(credential)));
            let source = self.remote(pull, &location.peer, proof.unwrap_or_default());

            match ImageContents::read(&source, &root).await {
                Ok(contents) => break (source, contents),
                Err(error) => credential = Some(remaining.next().ok_or(error)?),
            }
        };

        local_storage::check_free_space(self.dir.parent().unwrap_or(&self.dir), contents.bytes())?;
        let bytes = contents.copy(&source, self.runtime.channel(), lease).await?;
        tracing::info!(image, peer = location.peer, bytes, "copied image from peer");
        Ok(PeerCopy { contents, credential })
    }

    fn remote(&self, pull: &Pull, peer: &str, proof: String) -> Source {
        let pod_image = Some(pull.pod_image.clone());
        let request =
            ReadImageRequest { pod_image, peer: peer.to_owned(), proof, ..Default::default() };
        Source::Remote(self.sources.clone(), Box::new(request))
    }

    /// Fetches an image from the cluster's registry.
    async fn pull_pushed(&self, pull: &Pull) -> anyhow::Result<()> {
        ensure!(self.runtime.is_containerd(), "images of {HOST} need containerd");
        let name = &pull.pod_image.image;
        let cached = self.runtime.image(name).await?;

        let mut sources = self.sources.clone();
        let located = timeout(RESOLVE_TIMEOUT, sources.locate(pull.pod_image.clone())).await;
        let location = match located.unwrap_or(Err(tonic::Status::unavailable("timed out"))) {
            Ok(location) => location.into_inner(),
            Err(status)
                if matches!(
                    status.code(),
                    Code::NotFound | Code::PermissionDenied | Code::InvalidArgument
                ) =>
            {
                bail!("{}", status.message())
            }
            // A container can restart while the control plane is down.
            Err(_)
                if cached
                    .as_ref()
                    .is_some_and(|image| Self::was_resolved_for(&pull.pod_dir, image)) =>
            {
                return Ok(());
            }
            Err(status) => bail!("cannot ask the API server for the image: {}", status.message()),
        };

        let root = root_of(&location)?;
        let by_digest = format!("{}@{}", repository_of(name), root.digest);
        let id = match cached.filter(|image| image.names.contains(&by_digest)) {
            Some(image) if self.is_intact(&by_digest).await => image.id,
            _ => self.fetch_pushed(pull, &root, &by_digest).await?,
        };
        write_record(&pod_record(&pull.pod_dir, &id))?;
        Ok(fs::write(pod_record(&pull.pod_dir, name), root.digest.as_str())?)
    }

    /// Returns whether a fetched image passes verification. Release 0.2.0 named them without it.
    async fn is_intact(&self, name: &str) -> bool {
        let channel = self.runtime.channel();
        let verified = with_lease(channel, async |lease| {
            self.verify(&ImageContents::read_named(channel, name).await?, lease).await
        });
        verified.await.is_ok()
    }

    async fn verify(&self, contents: &ImageContents, lease: &str) -> anyhow::Result<()> {
        unpack::verify(&Snapshots::open(self.runtime.channel()).await?, contents, lease).await
    }

    /// Returns the image's ID.
    async fn fetch_pushed(
        &self,
        pull: &Pull,
        root: &Descriptor,
        by_digest: &str,
    ) -> anyhow::Result<String> {
        let _permit = self.pull_slots.acquire().await?;
        let name = canonical_reference(&pull.pod_image.image);
        let source = self.remote(pull, "", String::new());
        let contents = ImageContents::read(&source, root).await?;

        with_lease(self.runtime.channel(), async |lease| {
            let bytes = contents.copy(&source, self.runtime.channel(), lease).await?;
            self.verify(&contents, lease).await?;
            tracing::info!(image = name, bytes, "fetched pushed image");
            self.restrict(contents.id.as_str()).await?;

            // The digest is first, because a tag alone would look like a loaded image.
            self.name_image(&[by_digest, &name], &contents, lease).await
        })
        .await?;
        Ok(contents.id.to_string())
    }

    /// Keeps other pods from using a new image by its ID, unless they could already.
    async fn restrict(&self, id: &str) -> anyhow::Result<()> {
        let same_image = self.runtime.image(id).await?;
        let is_public = same_image.is_some_and(|image| self.may_use_image(&image, &[]));
        Ok(write_record(&if is_public {
            self.record_path(id, None)
        } else {
            self.records_dir(id)
        })?)
    }

    /// Names a verified image, and waits until CRI knows it. A name that CRI rejects is removed.
    async fn name_image(
        &self,
        names: &[&str],
        contents: &ImageContents,
        lease: &str,
    ) -> anyhow::Result<()> {
        let deadline = Instant::now() + CRI_SYNC_TIMEOUT;

        for name in names {
            content::name_image(self.runtime.channel(), lease, name, &contents.manifest()).await?;

            while self
                .runtime
                .image(name)
                .await?
                .is_none_or(|image| image.id != contents.id.as_str())
            {
                if Instant::now() > deadline {
                    content::delete_name(self.runtime.channel(), name).await?;
                    bail!("containerd does not accept it as a container image");
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Returns an image that this node has pulled from another registry, for a peer.
    pub(crate) async fn find_for_peer(&self, name: &str) -> anyhow::Result<(Image, Descriptor)> {
        let name = canonical_reference(name);
        let missing = || anyhow!("this node has not pulled {name}");
        let image = self.runtime.image(&name).await?.ok_or_else(missing)?;

        // The pull has finished once its record exists.
        let is_pulled = self.records_dir(&image.id).exists() && !image.is_loaded_as(&name);
        if !self.pulls_from_peers || !is_pulled || PushedImage::has_host(&name) {
            return Err(missing());
        }

        let root =
            content::image_target(self.runtime.channel(), &name).await?.ok_or_else(missing)?;
        Ok((image, root))
    }

    /// Waits for a pull of `name` that is running, or that starts within seconds.
    pub(crate) async fn wait_for_pull(&self, name: &str) {
        let name = canonical_reference(name);
        let deadline = Instant::now() + PEER_START_TIMEOUT;

        while !self.image_locks.is_locked(&name) && Instant::now() < deadline {
            if self.runtime.image(&name).await.is_ok_and(|image| image.is_some()) {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        let _finished_or_not = timeout(PEER_PULL_TIMEOUT, self.image_locks.lock(&name)).await;
    }

    /// Streams a part of an image to a peer that could have pulled it.
    pub(crate) async fn read_for_peer(
        &self,
        request: &ReadImageRequest,
    ) -> anyhow::Result<oci::blob_store::BlobStream> {
        let name = &request.pod_image.as_ref().context("the request names no image")?.image;
        let (image, root) = self.find_for_peer(name).await?;

        let mut records = fs::read_dir(self.records_dir(&image.id))?.flatten();
        let has_credentials = records.any(|record| record.file_name() == *request.proof);
        ensure!(has_credentials || self.may_use_image(&image, &[]), "the image needs credentials");

        let digest = request.digest.parse()?;
        let channel = self.runtime.channel();
        let contents = ImageContents::read(&Source::Local(channel.clone()), &root).await?;
        ensure!(contents.contains(&digest), "{digest} is not part of the image");

        if request.check_only {
            return Ok(Box::pin(futures::stream::empty()));
        }
        Ok(content::read(channel, &digest).await?)
    }
}

//! A client of the cluster's registry. It uses the session's connection, so it needs no login.

use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use daemon::Channel;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{Method, Request, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, Limited, StreamBody};
use oci::archive::{Archive, Blob};
use oci::manifest::{MANIFEST_TYPE, MAX_MANIFEST_BYTES};
use oci::registry::{PushedImage, Repository, Version};
use oci::{Descriptor, Digest, Manifest};
use tonic::body::Body;
use tower::ServiceExt as _;

use super::{format_size, transfer_bar};

/// One repository in the registry.
pub(crate) struct RepositoryClient {
    channel: Channel,
    repository: Repository,
}

/// The result of a push.
pub(crate) struct Pushed {
    /// The image, named by its digest.
    pub(crate) image: PushedImage,
    manifest: Bytes,
    /// What was sent, after compression. It is zero if the cluster had every blob.
    sent_bytes: u64,
    total_bytes: u64,
}

impl std::fmt::Display for Pushed {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let total = format_size(self.total_bytes);
        match self.sent_bytes {
            0 => write!(formatter, "the cluster had all of its {total}"),
            sent => write!(formatter, "sent {} for an image of {total}", format_size(sent)),
        }
    }
}

/// The manifest of one platform in an archive.
struct LocalManifest {
    descriptor: Descriptor,
    json: Vec<u8>,
    manifest: Manifest,
}

/// Finds the image below `descriptor`. An engine exports a whole index, but only its own platform's layers.
fn find_manifest(archive: &Archive, descriptor: &Descriptor) -> Option<LocalManifest> {
    let json =
        archive.blobs.get(descriptor.digest.as_str())?.read_at(0, MAX_MANIFEST_BYTES).ok()?;
    let manifest: Manifest = serde_json::from_slice(&json).ok()?;

    if manifest.config.is_some() {
        let is_complete =
            manifest.blobs().all(|blob| archive.blobs.contains_key(blob.digest.as_str()));
        return is_complete.then(|| LocalManifest {
            descriptor: descriptor.clone(),
            json,
            manifest,
        });
    }

    let is_image =
        |child: &&Descriptor| child.platform.as_ref().is_none_or(|platform| platform.os == "linux");
    let candidates =
        manifest.child_for_host().into_iter().chain(manifest.children().iter().filter(is_image));
    Vec::from_iter(candidates).into_iter().find_map(|child| find_manifest(archive, child))
}

/// Returns the data of a blob for an upload. Counts it in `sent_bytes`, and shows progress on a terminal.
fn upload_body(blob: &Blob, compress: bool, sent_bytes: Arc<AtomicU64>) -> Body {
    let total = blob.size();
    let bar = transfer_bar("Pushing a layer");
    bar.set_length(total);

    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let mut done = 0;

    let frames = blob.chunks().map(move |chunk| {
        let mut data = chunk?;
        done += data.len() as u64;

        if compress {
            encoder.write_all(&data)?;
            if done == total {
                encoder.try_finish()?;
            }
            data = std::mem::take(encoder.get_mut());
        }

        bar.set_position(done);
        if done == total {
            bar.finish_and_clear();
        }
        sent_bytes.fetch_add(data.len() as u64, Relaxed);
        Ok::<_, std::io::Error>(Frame::data(Bytes::from(data)))
    });

    // An HTTP/2 server limits the number of empty frames.
    let has_data = |frame: &std::io::Result<Frame<Bytes>>| {
        !frame.as_ref().is_ok_and(|frame| frame.data_ref().is_some_and(Bytes::is_empty))
    };
    Body::new(StreamBody::new(futures::stream::iter(frames.filter(has_data))))
}

impl RepositoryClient {
    pub(crate) fn new(channel: Channel, repository: Repository) -> Self {
        Self { channel, repository }
    }

    fn request(&self, method: Method, path: std::fmt::Arguments<'_>) -> http::request::Builder {
        Request::builder().method(method).uri(format!("/v2/{}/{path}", self.repository))
    }

    /// Sends a request, and returns the response's body. A read or a delete returns `None` for 404.
    async fn send(&self, request: Request<Body>) -> anyhow::Result<Option<Bytes>> {
        let is_write = matches!(*request.method(), Method::POST | Method::PUT);
        let response =
            self.channel.clone().oneshot(request).await.context("cannot reach the API server")?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_MANIFEST_BYTES).collect().await;
        let body = body.map(|body| body.to_bytes());

        if status.is_success() {
            return Ok(Some(body.map_err(anyhow::Error::from_boxed)?));
        }
        if status == StatusCode::NOT_FOUND && !is_write {
            return Ok(None);
        }

        let errors: serde_json::Value =
            serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default();
        match errors["errors"][0]["message"].as_str() {
            Some(message) => bail!(crate::printers::escape_terminal(message)),
            None => bail!("the registry responded with {status}"),
        }
    }

    async fn has_blob(&self, digest: &Digest) -> anyhow::Result<bool> {
        let request = self.request(Method::HEAD, format_args!("blobs/{digest}"));
        Ok(self.send(request.body(Body::empty())?).await?.is_some())
    }

    async fn get_manifest(&self, version: &Version) -> anyhow::Result<Option<Bytes>> {
        let request = self.request(Method::GET, format_args!("manifests/{version}"));
        self.send(request.body(Body::empty())?).await
    }

    fn name_of(&self, manifest: &[u8]) -> PushedImage {
        PushedImage {
            repository: self.repository.clone(),
            version: Version::Digest(Digest::of(manifest)),
        }
    }

    async fn put_manifest(&self, tag: &Version, json: Bytes) -> anyhow::Result<()> {
        // The manifest's own media type takes precedence.
        let request = self.request(Method::PUT, format_args!("manifests/{tag}"));
        let request = request.header(header::CONTENT_TYPE, MANIFEST_TYPE);
        self.send(request.body(Body::new(Full::new(json)))?).await.map(drop)
    }

    /// Adds an image of another repository of the namespace to this one.
    pub(crate) async fn copy(&self, pushed: &Pushed, tag: &Version) -> anyhow::Result<PushedImage> {
        self.put_manifest(tag, pushed.manifest.clone()).await?;
        Ok(self.name_of(&pushed.manifest))
    }

    fn pushed(&self, json: Bytes, manifest: &Manifest, sent_bytes: u64) -> Pushed {
        let total_bytes = manifest.blobs().map(|blob| blob.size).sum();
        Pushed { image: self.name_of(&json), manifest: json, sent_bytes, total_bytes }
    }

    /// Returns the image at `tag` if it has this ID and is complete, so that it need not be exported.
    pub(crate) async fn find(&self, tag: &Version, id: &Digest) -> anyhow::Result<Option<Pushed>> {
        // A push reports what is wrong, and replaces a manifest that was lost.
        let Ok(Some(json)) = self.get_manifest(tag).await else { return Ok(None) };
        let manifest = serde_json::from_slice::<Manifest>(&json).ok();
        let Some(manifest) = manifest
            .filter(|manifest| manifest.config.as_ref().is_some_and(|config| config.digest == *id))
        else {
            return Ok(None);
        };

        for blob in manifest.blobs() {
            if !self.has_blob(&blob.digest).await? {
                return Ok(None);
            }
        }
        Ok(Some(self.pushed(json, &manifest, 0)))
    }

    /// Pushes the first image of an archive as `tag`. It sends only the blobs that the namespace lacks.
    pub(super) async fn push(&self, archive: &Archive, tag: &Version) -> anyhow::Result<Pushed> {
        let (_, root) = archive.roots.first().context("the image has no name. Tag it first")?;
        let local = find_manifest(archive, &archive.descriptor(root)?);
        let LocalManifest { descriptor, json, manifest } =
            local.context("the exported image lacks layers")?;

        // The response to a `HEAD` has no message, so let a `GET` explain a denial.
        if let Err(error) = self.has_blob(&descriptor.digest).await {
            return Err(self.get_manifest(tag).await.err().unwrap_or(error));
        }

        let sent_bytes = Arc::new(AtomicU64::new(0));
        for Descriptor { digest, media_type, size, .. } in manifest.blobs() {
            if self.has_blob(digest).await? {
                continue;
            }

            let compress = media_type.ends_with(".tar") && *size > 0;
            let body = upload_body(&archive.blobs[digest.as_str()], compress, sent_bytes.clone());
            let request =
                self.request(Method::POST, format_args!("blobs/uploads/?digest={digest}"));
            let request = request
                .header(header::CONTENT_ENCODING, if compress { "gzip" } else { "identity" });
            self.send(request.body(body)?).await?;
        }

        let json = Bytes::from(json);
        self.put_manifest(tag, json.clone()).await?;
        Ok(self.pushed(json, &manifest, sent_bytes.load(Relaxed)))
    }

    /// Deletes a tag, or a manifest with its tags. Returns whether it existed.
    pub(super) async fn delete(&self, version: &Version) -> anyhow::Result<bool> {
        let request = self.request(Method::DELETE, format_args!("manifests/{version}"));
        Ok(self.send(request.body(Body::empty())?).await?.is_some())
    }
}

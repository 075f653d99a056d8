//! Manifests, tags and referrers.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};
use http::{Method, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited};
use kinds::image::{ImageSpec, Referrer};
use oci::manifest::{INDEX_TYPE, MAX_MANIFEST_BYTES};
use oci::registry::Version;
use oci::{Descriptor, Digest, Manifest};
use serde_json::json;
use tonic::body::Body as HttpBody;
use wire::apiserver::WriteBlobOptions;

use super::{
    DIGEST_HEADER, HttpResponse, RepositoryRequest, Result, json_response, response, set_header,
};
use crate::error::{ErrorCode, RegistryError};

/// Limits the size of an `Image` object: the blobs or entries of a manifest, and a referrer's
/// annotations.
const MAX_DESCRIPTORS: usize = 256;
const MAX_SPEC_BYTES: usize = 48 << 10;

impl RepositoryRequest<'_> {
    fn unknown_manifest(&self, version: &str) -> RegistryError {
        ErrorCode::ManifestUnknown
            .with(format!("{} has no manifest {version:.160}", self.repository))
    }

    fn find_image(&self, version: &str) -> Result<ImageSpec> {
        let found = Version::parse(version)
            .and_then(|version| self.registry.find(self.repository, &version));
        found.ok_or_else(|| self.unknown_manifest(version))
    }

    pub(super) async fn get_manifest(&self, version: &str) -> Result<HttpResponse> {
        let Descriptor { media_type, digest, .. } = self.find_image(version)?.manifest;

        // A `HEAD` reads it too. If it is lost, clients must not skip pushing it again.
        let json = self.blobs.read_manifest(&digest).await?;
        let length = json.len().to_string();
        let headers = [
            ("content-type", &*media_type),
            ("content-length", &length),
            (DIGEST_HEADER, digest.as_str()),
        ];

        let body = if self.parts.method == Method::HEAD {
            HttpBody::empty()
        } else {
            HttpBody::new(Full::new(json))
        };
        Ok(response(StatusCode::OK, &headers).map(|_| body))
    }

    pub(super) async fn put_manifest(
        &self,
        version: &str,
        body: &mut HttpBody,
    ) -> Result<HttpResponse> {
        let json = Limited::new(std::mem::take(body), MAX_MANIFEST_BYTES).collect().boxed().await;
        let json =
            json.map_err(|error| ErrorCode::ManifestTooLarge.with(error.to_string()))?.to_bytes();

        let (digest, tag) = match Version::parse(version) {
            Some(Version::Tag(tag)) => (Digest::of(&json), Some(tag)),
            Some(Version::Digest(digest)) if digest.matches(&json) => (digest, None),
            _ => {
                return Err(ErrorCode::DigestInvalid
                    .with("the reference is no tag, and not the manifest's digest"));
            }
        };
        let spec = self.describe_manifest(&json, digest.clone()).await?;

        // The objects are last, so that they never name what is not stored.
        if self.blobs.on_usual_nodes().find(&digest).await.is_err() {
            let options =
                WriteBlobOptions { commit_digest: digest.to_string(), ..Default::default() };
            let upload = self.blobs.start_upload().await?;
            self.blobs.write(&upload, options, futures::stream::iter([Ok(json)]).boxed()).await?;
        }
        self.registry.put(self.repository, &spec).await?;
        if tag.is_some() {
            self.registry.put(self.repository, &ImageSpec { tag, ..spec.clone() }).await?;
        }

        let location = self.location(format_args!("manifests/{digest}"));
        let mut response = response(
            StatusCode::CREATED,
            &[("location", &location), (DIGEST_HEADER, digest.as_str())],
        );
        if let Some(referrer) = &spec.referrer {
            set_header(&mut response, "oci-subject", referrer.subject.as_str());
        }
        Ok(response)
    }

    /// Validates a manifest, and checks that the namespace has everything that it names.
    async fn describe_manifest(&self, json: &Bytes, digest: Digest) -> Result<ImageSpec> {
        let invalid =
            |reason: &str| ErrorCode::ManifestInvalid.with(format!("invalid manifest: {reason}"));
        let manifest = Manifest::parse(json).map_err(|error| invalid(&error.to_string()))?;
        let media_type = manifest.media_type.as_deref().or(self.header(header::CONTENT_TYPE));
        let media_type = media_type.ok_or_else(|| invalid("it has no media type"))?;

        if manifest.schema_version != 2 {
            return Err(invalid("schemaVersion must be 2"));
        }
        if manifest.blobs().count() + manifest.children().len() > MAX_DESCRIPTORS {
            return Err(invalid(&format!("it has more than {MAX_DESCRIPTORS} layers or entries")));
        }

        let mut bytes = 0;
        for blob in Vec::from_iter(manifest.blobs()) {
            let found = self.blobs.find(&blob.digest).await;
            let found =
                found.map_err(|error| ErrorCode::ManifestBlobUnknown.with(error.message))?;
            if found.bytes != blob.size {
                return Err(invalid(&format!(
                    "the blob {} has {} bytes",
                    blob.digest, found.bytes
                )));
            }
            bytes += found.bytes;
        }
        for child in manifest.children() {
            let found = self.find_image(child.digest.as_str());
            let found =
                found.map_err(|error| ErrorCode::ManifestBlobUnknown.with(error.message))?;
            bytes = found.bytes.saturating_add(bytes);
        }

        let config_type = manifest.config.as_ref().map(|config| config.media_type.clone());
        let spec = ImageSpec {
            repository: self.repository.name.clone(),
            tag: None,
            manifest: Descriptor::new(media_type, digest, json.len() as u64),
            blobs: manifest.blobs().map(|blob| blob.digest.clone()).collect(),
            children: manifest.children().iter().map(|child| child.digest.clone()).collect(),
            bytes,
            pushed_at: self.registry.now(),
            referrer: manifest.subject.map(|subject| Referrer {
                subject: subject.digest,
                artifact_type: manifest.artifact_type.or(config_type),
                annotations: manifest.annotations.unwrap_or_default(),
            }),
        };

        if json!(spec).to_string().len() > MAX_SPEC_BYTES {
            return Err(invalid("its annotations are too large"));
        }
        Ok(spec)
    }

    /// Deletes a tag, or a manifest with its tags.
    pub(super) async fn delete_manifest(&self, version: &str) -> Result<HttpResponse> {
        let image = self.find_image(version)?;
        let mut versions = Vec::from_iter(image.tag.clone().map(Version::Tag));

        if image.tag.is_none() {
            let same = self
                .registry
                .list(self.repository)
                .into_iter()
                .filter(|other| other.manifest.digest == image.manifest.digest);
            versions.extend(same.filter_map(|other| other.tag).map(Version::Tag));
            versions.push(Version::Digest(image.manifest.digest));
        }

        for version in &versions {
            self.registry.delete(self.repository, version).await?;
        }
        Ok(response(StatusCode::ACCEPTED, &[]))
    }

    pub(super) fn list_tags(&self) -> Result<HttpResponse> {
        let mut images = self.registry.list(self.repository).into_iter().peekable();
        if images.peek().is_none() {
            return Err(ErrorCode::NameUnknown.with(format!("{} has no images", self.repository)));
        }

        let last = self.parameter("last").unwrap_or_default();
        let tags: BTreeSet<String> =
            images.filter_map(|image| image.tag).filter(|tag| **tag > *last).collect();
        let limit = self.parameter("n").and_then(|n| n.parse().ok()).unwrap_or(usize::MAX);
        let page = Vec::from_iter(tags.iter().take(limit));

        let mut response = json_response(
            "application/json",
            &json!({"name": self.repository.to_string(), "tags": page}),
        );
        if let Some(last) = page.last().filter(|_| tags.len() > limit) {
            let next = self.location(format_args!("tags/list?n={limit}&last={last}"));
            set_header(&mut response, "link", &format!("<{next}>; rel=\"next\""));
        }
        Ok(response)
    }

    pub(super) fn list_referrers(&self, subject: &str) -> Result<HttpResponse> {
        let subject: Digest = subject.parse()?;
        let wanted_type = self.parameter("artifactType");

        let describe = |image: ImageSpec| {
            let referrer = image
                .referrer
                .filter(|referrer| referrer.subject == subject && image.tag.is_none())?;
            let is_wanted =
                wanted_type.is_none() || referrer.artifact_type.as_deref() == wanted_type;

            let mut descriptor = json!(image.manifest);
            if let Some(artifact_type) = referrer.artifact_type {
                descriptor["artifactType"] = artifact_type.into();
            }
            if !referrer.annotations.is_empty() {
                descriptor["annotations"] = json!(referrer.annotations);
            }
            is_wanted.then_some(descriptor)
        };
        let manifests =
            Vec::from_iter(self.registry.list(self.repository).into_iter().filter_map(describe));

        let index = json!({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": manifests});
        let mut response = json_response(INDEX_TYPE, &index);
        if wanted_type.is_some() {
            set_header(&mut response, "oci-filters-applied", "artifactType");
        }
        Ok(response)
    }
}

//! Downloads and uploads of blobs.

use std::ops::Range;
use std::time::Duration;

use daemon::keyed_limiter::Permit;
use futures::{StreamExt as _, TryStreamExt as _};
use http::{Method, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use oci::Digest;
use tonic::Status;
use tonic::body::Body as HttpBody;
use wire::apiserver::WriteBlobOptions;

use super::{DIGEST_HEADER, HttpResponse, RepositoryRequest, Result, response, set_header};
use crate::error::ErrorCode;

/// How long a client may send nothing during an upload.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Parses a `Range` header with one range, for a blob of `size` bytes (RFC 9110, 14.1.2).
fn parse_range(header: &str, size: u64) -> Option<Range<u64>> {
    let range = match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", suffix) => size.saturating_sub(suffix.parse().ok()?)..size,
        (first, "") => first.parse().ok()?..size,
        (first, last) => first.parse().ok()?..size.min(last.parse::<u64>().ok()?.saturating_add(1)),
    };
    (!range.is_empty()).then_some(range)
}

impl RepositoryRequest<'_> {
    pub(super) async fn get_blob(&self, digest: &str, permit: Permit) -> Result<HttpResponse> {
        // With `HEAD`, a client asks whether it can skip an upload.
        let blob = match self.parts.method {
            Method::HEAD => self.blobs.on_usual_nodes().find(&digest.parse()?).await?,
            _ => self.blobs.find(&digest.parse()?).await?,
        };
        let headers = [
            (DIGEST_HEADER, digest),
            ("content-type", "application/octet-stream"),
            ("content-length", &blob.bytes.to_string()),
            ("accept-ranges", "bytes"),
        ];
        let mut response = response(StatusCode::OK, &headers);
        if self.parts.method == Method::HEAD {
            return Ok(response);
        }

        let mut range = 0..0;
        if let Some(requested) = self.header(header::RANGE) {
            let invalid =
                || ErrorCode::RangeInvalid.with(format!("the blob has {} bytes", blob.bytes));
            range = parse_range(requested, blob.bytes).ok_or_else(invalid)?;

            let sent = format!("bytes {}-{}/{}", range.start, range.end - 1, blob.bytes);
            set_header(&mut response, "content-range", &sent);
            set_header(&mut response, "content-length", &(range.end - range.start).to_string());
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }

        let chunks = self.blobs.read(&blob, range.start, range.end - range.start).await?;
        let frames = chunks.map_ok(move |data| {
            let _permit = &permit;
            Frame::data(data)
        });
        Ok(response.map(|_| HttpBody::new(StreamBody::new(frames))))
    }

    fn blob_created(&self, digest: &Digest) -> HttpResponse {
        let location = self.location(format_args!("blobs/{digest}"));
        response(StatusCode::CREATED, &[("location", &location), (DIGEST_HEADER, digest.as_str())])
    }

    pub(super) async fn start_upload(&self, body: &mut HttpBody) -> Result<HttpResponse> {
        // Only the namespace's own blobs can be mounted, so `from` does not matter.
        if let Some(digest) = self.parameter("mount").map(str::parse).transpose()?
            && self.blobs.on_usual_nodes().find(&digest).await.is_ok()
        {
            return Ok(self.blob_created(&digest));
        }

        let id = self.blobs.start_upload().await?;
        self.continue_upload(&id, body).await
    }

    /// Appends the body to an upload, and commits that if a `POST` or `PUT` names a digest.
    pub(super) async fn continue_upload(
        &self,
        id: &str,
        body: &mut HttpBody,
    ) -> Result<HttpResponse> {
        let may_commit = matches!(self.parts.method, Method::POST | Method::PUT);
        let digest = self.parameter("digest").filter(|_| may_commit);
        let digest: Option<Digest> = digest.map(str::parse).transpose()?;
        if self.parts.method == Method::PUT && digest.is_none() {
            return Err(ErrorCode::DigestInvalid.with("the parameter digest is required"));
        }

        let offset = self.header(header::CONTENT_RANGE).map(|range| {
            let first = range
                .trim_start_matches("bytes ")
                .split('-')
                .next()
                .and_then(|offset| offset.parse().ok());
            first.ok_or_else(|| ErrorCode::UploadInvalid.with("Content-Range must be FIRST-LAST"))
        });
        let options = WriteBlobOptions {
            offset: offset.transpose()?,
            commit_digest: digest.as_ref().map(Digest::to_string).unwrap_or_default(),
            gzip: self.header(header::CONTENT_ENCODING) == Some("gzip"),
            ..Default::default()
        };

        let data = std::mem::take(body).into_data_stream();
        let data = tokio_stream::StreamExt::timeout(data, UPLOAD_IDLE_TIMEOUT);
        let data =
            data.map(|chunk| chunk.unwrap_or(Err(Status::aborted("the client sends no data"))));
        let bytes = self.blobs.write(id, options, data.boxed()).await?;

        if let Some(digest) = digest {
            return Ok(self.blob_created(&digest));
        }
        let is_query = self.parts.method == Method::GET;
        let status = if is_query { StatusCode::NO_CONTENT } else { StatusCode::ACCEPTED };
        let location = self.location(format_args!("blobs/uploads/{id}"));
        let range = format!("0-{}", bytes.saturating_sub(1));
        Ok(response(
            status,
            &[("location", &location), ("range", &range), ("docker-upload-uuid", id)],
        ))
    }
}

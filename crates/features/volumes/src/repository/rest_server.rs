//! Serves one repository to one restic process, with restic's REST protocol.
//!
//! This is all the access that a node gets to the backup target: its own volume's repository, for
//! the length of one backup or restore, without the right to delete or replace anything.
//!
//! See <https://restic.readthedocs.io/en/stable/100_references.html#rest-backend>.

use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Body as _;
use hyper_util::rt::{TokioExecutor, TokioIo};
use object_store::{GetOptions, GetRange, ObjectMeta, ObjectStoreExt as _};
use parking_lot::Mutex;
use serde_json::json;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;

use super::{Repository, check_free_space};
use crate::catalog::{is_digest, sha256};
use crate::error::{Error, Result};

/// restic aims for files of 4 MiB, and did for 16 MiB in earlier backups. The index of one huge directory can be larger.
pub(crate) const MAX_FILE_BYTES: usize = 128 << 20;
/// Each request holds a file in memory. restic has only a few at once, but also counts those that have just
/// ended. At the limit it does not wait: it tries to open a second connection, and fails.
const MAX_CONCURRENT_REQUESTS: u32 = 32;
const LIST_CONTENT_TYPE: &str = "application/vnd.x.restic.rest.v2";

/// Held from the check for free space in a backup directory until the file is written.
static DIRECTORY_WRITE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// What a restic process may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    /// Add data and snapshots, and take locks.
    Append,
    Full,
}

/// What a request names.
#[derive(Debug, PartialEq, Eq)]
enum Resource<'a> {
    Root,
    Config,
    Directory(&'a str),
    /// A file's name is the SHA-256 digest of its contents.
    File {
        directory: &'a str,
        name: &'a str,
    },
}

impl<'a> Resource<'a> {
    fn parse(path: &'a str) -> Option<Self> {
        let path = path.strip_prefix('/')?;
        match path.split_once('/') {
            None if path.is_empty() => Some(Self::Root),
            None if path == "config" => Some(Self::Config),
            Some((directory @ ("data" | "index" | "keys" | "locks" | "snapshots"), name)) => {
                match name {
                    "" => Some(Self::Directory(directory)),
                    _ => is_digest(name).then_some(Self::File { directory, name }),
                }
            }
            _ => None,
        }
    }

    /// Returns the path in restic's default layout.
    fn path(&self) -> String {
        match self {
            Self::Root => String::new(),
            Self::Config => "config".to_owned(),
            Self::Directory(directory) => (*directory).to_owned(),
            Self::File { directory: "data", name } => format!("data/{}/{name}", &name[..2]),
            Self::File { directory, name } => format!("{directory}/{name}"),
        }
    }
}

impl Access {
    fn allows(self, method: &Method, resource: &Resource<'_>) -> bool {
        match (self, resource) {
            _ if method == Method::GET || method == Method::HEAD => true,
            (Self::Full, _) | (Self::Append, Resource::File { directory: "locks", .. }) => true,
            (Self::Append, Resource::File { directory, .. }) => {
                method == Method::POST && *directory != "keys"
            }
            _ => false,
        }
    }
}

struct Session {
    repository: Repository,
    access: Access,
    /// The last snapshot that the client has added.
    snapshot: Mutex<Option<String>>,
}

/// Serves `stream` until `client` completes, and returns the ID of the snapshot that it added.
///
/// # Errors
/// The error of `client`, or the first failure of the backup target. restic would retry that for
/// many minutes, and hide its cause.
pub(crate) async fn serve(
    repository: &Repository,
    access: Access,
    stream: DuplexStream,
    client: impl Future<Output = Result<()>>,
) -> Result<Option<String>> {
    let session =
        Arc::new(Session { repository: repository.clone(), access, snapshot: Mutex::default() });
    let (failure_tx, mut failures) = mpsc::channel::<Error>(1);

    let service = hyper::service::service_fn(|request| {
        let session = session.clone();
        let failure_tx = failure_tx.clone();
        async move {
            let response = session.handle(request).await.unwrap_or_else(|error| {
                let _not_the_first = failure_tx.try_send(error);
                empty(StatusCode::INTERNAL_SERVER_ERROR)
            });
            Ok::<_, std::convert::Infallible>(response)
        }
    });

    let mut builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    builder.max_concurrent_streams(MAX_CONCURRENT_REQUESTS);
    let connection = async {
        let _client_reports_it = builder.serve_connection(TokioIo::new(stream), service).await;
        std::future::pending().await
    };

    tokio::select! {
        biased;
        Some(error) = failures.recv() => match error {
            Error::LostFile(_) => Err(error),
            _ => Err(repository.target.explain(&error.into()).into()),
        },
        result = client => result.map(|()| session.snapshot.lock().take()),
        never = connection => never,
    }
}

/// Reads a file into one buffer of its size. Collecting the frames first would take twice that.
async fn receive(body: hyper::body::Incoming) -> Option<Bytes> {
    let announced = usize::try_from(body.size_hint().lower()).ok()?;
    let mut file = Vec::with_capacity(announced.min(MAX_FILE_BYTES));

    let mut frames = Limited::new(body, MAX_FILE_BYTES).into_data_stream();
    while let Some(frame) = frames.try_next().await.ok()? {
        file.extend_from_slice(&frame);
    }
    Some(file.into())
}

fn empty(status: StatusCode) -> Response<Full<Bytes>> {
    let mut response = Response::default();
    *response.status_mut() = status;
    response
}

impl Session {
    async fn handle(
        &self,
        request: Request<hyper::body::Incoming>,
    ) -> Result<Response<Full<Bytes>>> {
        let (parts, body) = request.into_parts();
        let Some(resource) = Resource::parse(parts.uri.path()) else {
            return Ok(empty(StatusCode::NOT_FOUND));
        };
        if !self.access.allows(&parts.method, &resource) {
            return Ok(empty(StatusCode::FORBIDDEN));
        }

        let store = &self.repository.target.store;
        let path = self.repository.path(&resource.path()).into();
        let result = match (parts.method, &resource) {
            (_, Resource::Root) => Ok(empty(StatusCode::OK)),
            (_, Resource::Directory(_)) => {
                let files = store.list(Some(&path)).try_filter(|file| {
                    std::future::ready(file.location.filename().is_some_and(is_digest))
                });
                let mut files: Vec<_> = files.try_collect().await?;

                // restic tries the keys in this order, for half a second each. That of the nodes is the newer.
                files.sort_by_key(|file| file.last_modified);
                if self.access != Access::Full {
                    files.reverse();
                }
                let entry = |file: &ObjectMeta| json!({"name": file.location.filename(), "size": file.size});
                let files = Vec::from_iter(files.iter().map(entry));
                let response = Response::builder().header(header::CONTENT_TYPE, LIST_CONTENT_TYPE);
                return Ok(response.body(json!(files).to_string().into())?);
            }
            (Method::POST, _) => {
                let Some(file) = receive(body).await else {
                    return Ok(empty(StatusCode::BAD_REQUEST));
                };
                return self.save(&resource, file).await;
            }
            (Method::DELETE, _) => {
                self.repository.cache.remove(&resource.path());
                store.delete(&path).await.map(|()| empty(StatusCode::OK))
            }
            (Method::HEAD, _) => store.head(&path).await.map(|file| {
                let mut response = empty(StatusCode::OK);
                response.headers_mut().insert(header::CONTENT_LENGTH, file.size.into());
                response
            }),
            _ => {
                self.load(&resource.path(), parts.headers.get(header::RANGE).and_then(parse_range))
                    .await
            }
        };

        match result {
            Err(object_store::Error::NotFound { .. }) if self.access == Access::Read => {
                Err(Error::LostFile(resource.path()))
            }
            Err(object_store::Error::NotFound { .. }) => Ok(empty(StatusCode::NOT_FOUND)),
            result => Ok(result?),
        }
    }

    async fn load(
        &self,
        file: &str,
        range: Option<GetRange>,
    ) -> object_store::Result<Response<Full<Bytes>>> {
        let Repository { target, cache, .. } = &self.repository;
        let path = self.repository.path(file).into();
        let partial = |data: Bytes| empty(StatusCode::PARTIAL_CONTENT).map(|_| data.into());
        let cached = cache.get(file);

        // Some S3 servers, such as rclone's, send a range with a status that `object_store` rejects.
        if cached.is_none() && range.as_ref().is_some_and(|range| *range != GetRange::Offset(0)) {
            let options = GetOptions { range: range.clone(), ..GetOptions::default() };
            if let Ok(part) = target.store.get_opts(&path, options).await {
                return Ok(partial(part.bytes().await?));
            }
        }

        let data = match cached {
            Some(data) => data,
            None => {
                let data = target.store.get(&path).await?.bytes().await?;
                cache.insert(file, &data);
                data
            }
        };
        let Some(range) = range else { return Ok(Response::new(data.into())) };
        let range = range.as_range(data.len() as u64).map_err(|error| {
            object_store::Error::Generic { store: "restic", source: error.into() }
        })?;
        Ok(partial(data.slice(range.start as usize..range.end as usize)))
    }

    async fn save(&self, resource: &Resource<'_>, data: Bytes) -> Result<Response<Full<Bytes>>> {
        // So a file can only be replaced by itself.
        if let Resource::File { name, .. } = resource
            && sha256(&data) != *name
        {
            return Ok(empty(StatusCode::BAD_REQUEST));
        }

        // Files that arrive together would each find room, and then fill the disk.
        let target = &self.repository.target;
        let _alone = match target.dir {
            Some(_) => Some(DIRECTORY_WRITE.lock().await),
            None => None,
        };

        // Freeing space with `restic prune` must work on a disk that is too full for backups.
        if self.access != Access::Full {
            check_free_space(target, data.len())?;
        }

        target.write(&self.repository.path(&resource.path()), data).await?;
        if let Resource::File { directory: "snapshots", name } = resource {
            *self.snapshot.lock() = Some((*name).to_owned());
        }
        Ok(empty(StatusCode::OK))
    }
}

fn parse_range(value: &http::HeaderValue) -> Option<GetRange> {
    let (first, last) = value.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
    let first = first.parse().ok()?;
    Some(match last.parse::<u64>() {
        Ok(last) => GetRange::Bounded(first..last.checked_add(1)?),
        Err(_) => GetRange::Offset(first),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_can_only_add_to_its_own_repository() {
        let digest = "a".repeat(64);
        let allows = |access: Access, method: Method, path: &str| {
            Resource::parse(&path.replace("ID", &digest))
                .is_some_and(|resource| access.allows(&method, &resource))
        };

        for path in ["/data/ID", "/index/ID", "/snapshots/ID"] {
            assert!(allows(Access::Append, Method::POST, path), "{path}");
            assert!(!allows(Access::Append, Method::DELETE, path), "{path}");
            assert!(!allows(Access::Read, Method::POST, path), "{path}");
        }
        for path in ["/config", "/keys/ID", "/"] {
            assert!(!allows(Access::Append, Method::POST, path), "{path}");
        }
        for path in ["/../other/config", "/data/../../other/data/ID", "/data/%2e%2e", "//config"] {
            assert!(!allows(Access::Full, Method::GET, path), "{path}");
        }
        assert!(allows(Access::Append, Method::DELETE, "/locks/ID"));
    }
}

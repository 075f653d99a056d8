//! Connects to an S3-compatible bucket, and downloads backups from it.

use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use daemon::net::http_client::system_roots;
use futures::TryStreamExt as _;
use host::settings::S3Config;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::path::Path as ObjectPath;
use object_store::prefix::PrefixStore;
use object_store::{Certificate, ClientOptions, ObjectStore, ObjectStoreExt as _, RetryConfig};

use super::name::{BackupName, StoredBackup};
use super::s3_retries::RetryingConnector;

const SCHEME: &str = "s3://";

/// Time limit of one request, which may transfer a part of 10 MiB or a whole backup.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1800);
const MAX_RETRIES: usize = 3;
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// A bucket, and a prefix or object in it.
struct Location {
    bucket: String,
    client: Arc<dyn ObjectStore>,
    path: ObjectPath,
}

impl Location {
    fn connect(url: &str, config: &S3Config) -> anyhow::Result<Self> {
        daemon::net::tls::install_provider();
        let rest = url.strip_prefix(SCHEME).context("it is not an s3:// URL")?;
        let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));

        let mut builder = AmazonS3Builder::from_env().with_bucket_name(bucket);
        for (key, value) in [
            (AmazonS3ConfigKey::Endpoint, &config.endpoint),
            (AmazonS3ConfigKey::Region, &config.region),
            (AmazonS3ConfigKey::AccessKeyId, &config.access_key_id),
            (AmazonS3ConfigKey::SecretAccessKey, &config.secret_access_key),
        ] {
            if !value.is_empty() {
                builder = builder.with_config(key, value);
            }
        }

        // The endpoint's scheme decides whether TLS is used.
        let mut options = ClientOptions::new().with_allow_http(true).with_timeout(REQUEST_TIMEOUT);

        // The system's verifier does not start without CA certificates, which plain HTTP does not need.
        options = options.with_no_system_certificates(system_roots().is_empty());
        if let Some(file) = &config.ca_file {
            let pem =
                std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
            for certificate in Certificate::from_pem_bundle(&pem)? {
                options = options.with_root_certificate(certificate);
            }
        }

        let retry = RetryConfig { max_retries: MAX_RETRIES, ..RetryConfig::default() };
        let builder = builder.with_client_options(options).with_retry(retry);

        // A bucket with Object Lock needs checksums. Not every server implements `DeleteObjects`.
        let builder =
            builder.with_checksum_algorithm(Checksum::SHA256).with_disable_bulk_delete(true);
        let client = builder.with_http_connector(RetryingConnector).build()?;

        Ok(Self { bucket: bucket.to_owned(), client: Arc::new(client), path: path.into() })
    }

    fn url(&self, object: &ObjectPath) -> String {
        format!("{SCHEME}{}/{object}", self.bucket)
    }

    async fn list(&self) -> anyhow::Result<Vec<StoredBackup>> {
        let listing = self.client.list_with_delimiter(Some(&self.path)).await?;
        let backups = listing.objects.into_iter().filter_map(|object| {
            let name = BackupName::parse(object.location.filename()?)?;
            Some(StoredBackup { name, location: self.url(&object.location), bytes: object.size })
        });

        Ok(backups.collect())
    }
}

/// Returns whether `location` is an `s3://` URL and not a path.
#[must_use]
pub fn is_url(location: &str) -> bool {
    location.starts_with(SCHEME)
}

/// Returns a client whose paths are relative to the configured URL.
///
/// # Errors
/// If the settings are invalid.
pub fn open_bucket(config: &S3Config) -> anyhow::Result<Arc<dyn ObjectStore>> {
    let Location { client, path, .. } = Location::connect(&config.url, config)?;
    Ok(Arc::new(PrefixStore::new(client, path)))
}

/// Lists the backups in the configured bucket.
///
/// # Errors
/// If the bucket cannot be reached or rejects the request.
pub fn list(config: &S3Config) -> anyhow::Result<Vec<StoredBackup>> {
    run(&format!("list {}", config.url), async {
        Location::connect(&config.url, config)?.list().await
    })
}

/// Checks that the configured bucket can be listed.
///
/// # Errors
/// If it does not respond in time, or rejects the request.
pub async fn check(config: &S3Config) -> anyhow::Result<()> {
    let listed = list_quickly(config).await;
    listed.map(drop).map_err(|error| anyhow!("cannot list {}: {}", config.url, root_cause(&error)))
}

pub(crate) async fn list_quickly(config: &S3Config) -> anyhow::Result<Vec<StoredBackup>> {
    let location = Location::connect(&config.url, config)?;
    tokio::time::timeout(CHECK_TIMEOUT, location.list()).await?
}

/// Downloads the object at `url` into a file that has no name.
///
/// # Errors
/// If the object does not exist, or the bucket cannot be reached or rejects the request.
pub fn download(url: &str, config: &S3Config) -> anyhow::Result<File> {
    run(&format!("download {url}"), async {
        let location = Location::connect(url, config)?;
        let mut chunks = location.client.get(&location.path).await?.into_stream();

        let mut file = tempfile::tempfile()?;
        while let Some(chunk) = chunks.try_next().await? {
            file.write_all(&chunk)?;
        }

        file.rewind()?;
        Ok(file)
    })
}

/// Runs requests, and describes a failure of `action` in one line.
fn run<T>(action: &str, requests: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    daemon::block_on(requests).map_err(|error| {
        anyhow!("cannot {action}: {}. Check the settings in [backup.s3]", root_cause(&error))
    })
}

/// Each of `object_store`'s errors repeats its causes.
pub(crate) fn root_cause(error: &anyhow::Error) -> String {
    error.root_cause().to_string().split_whitespace().collect::<Vec<_>>().join(" ")
}

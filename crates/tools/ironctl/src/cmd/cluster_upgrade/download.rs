//! Downloads a file of a release, with the host's proxies and CAs.
//!
//! The limits and retries are those of `curl --location --retry 3`, which the installer runs.

use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use daemon::net::http_client::{ServerVerification, client_tls_config, system_roots};
use daemon::net::tls::ClientTls;
use reqwest::{Client, ClientBuilder};

/// The time limit for one file, including retries.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(3600);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(300);
const RETRY_DELAYS_SECONDS: [u64; 3] = [1, 2, 4];
const MAX_REDIRECTS: usize = 50;

/// Downloads `url` to `path`, and retries after transient failures.
pub(super) async fn download(client: &Client, url: &str, path: &Path) -> anyhow::Result<()> {
    let attempts = async {
        for seconds in RETRY_DELAYS_SECONDS {
            match download_once(client, url, path).await {
                Err(error) if error.downcast_ref().is_some_and(is_transient) => {
                    tokio::time::sleep(Duration::from_secs(seconds)).await;
                }
                result => return result,
            }
        }
        download_once(client, url, path).await
    };

    let result = tokio::time::timeout(DOWNLOAD_TIMEOUT, attempts).await.ok();
    let result = result.context("the download timed out")?;

    // The outer messages only name the layers of the HTTP client.
    result.map_err(|error| anyhow::anyhow!("{}", error.root_cause()))
}

/// Configures a client that obeys the proxy variables, `SSL_CERT_FILE`, `SSL_CERT_DIR` and `CURL_CA_BUNDLE`.
pub(super) fn client_builder() -> anyhow::Result<ClientBuilder> {
    let mut tls = ClientTls::default();
    if let Some(path) = std::env::var_os("CURL_CA_BUNDLE").filter(|path| !path.is_empty()) {
        tls.ca = std::fs::read_to_string(path).context("cannot read CURL_CA_BUNDLE")?;
    }

    let builder = Client::builder()
        .user_agent(concat!("ironclad/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_TIMEOUT)
        .redirect(reqwest::redirect::Policy::limited(MAX_REDIRECTS))
        .referer(false);

    // A host without CA certificates can still download over HTTP.
    if tls.ca.is_empty() && system_roots().is_empty() {
        return Ok(builder.tls_certs_only([]));
    }

    let config = client_tls_config(&tls, ServerVerification::Verify)?;
    Ok(builder.tls_backend_preconfigured(config))
}

async fn download_once(client: &Client, url: &str, path: &Path) -> anyhow::Result<()> {
    let response = client.get(url).send().await?;
    let mut response = response.error_for_status().map_err(reqwest::Error::without_url)?;
    ensure!(response.status().is_success(), "the server responds with {}", response.status());

    let mut file = std::fs::File::create(path)?;
    while let Some(chunk) = response.chunk().await? {
        file.write_all(&chunk)?;
    }
    Ok(())
}

fn is_transient(error: &reqwest::Error) -> bool {
    match error.status() {
        Some(status) => matches!(status.as_u16(), 408 | 429 | 500 | 502..=504),
        None => error.is_timeout() || error.is_dns(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Downloads from a server that sends each response once, and returns the file's contents.
    async fn download_from(responses: &[&str]) -> anyhow::Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}/SHA256SUMS", listener.local_addr()?);
        let file = tempfile::NamedTempFile::new()?;
        let client = client_builder()?.no_proxy().build()?;

        let serve = async move {
            for response in responses {
                let (mut stream, _) = listener.accept().await?;
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    ensure!(stream.read_buf(&mut request).await? > 0);
                }
                stream.write_all(format!("HTTP/1.0 {response}").as_bytes()).await?;
            }
            Ok(())
        };

        tokio::try_join!(serve, download(&client, &url, file.path()))?;
        Ok(std::fs::read_to_string(file)?)
    }

    #[tokio::test]
    async fn download_retries_and_follows_redirects() {
        let responses = [
            "503 Service Unavailable\r\n\r\nbusy",
            "302 Found\r\nLocation: /mirror\r\n\r\n",
            "200 OK\r\n\r\nchecksums",
        ];

        assert_eq!(download_from(&responses).await.unwrap(), "checksums");
    }

    #[tokio::test]
    async fn download_of_missing_or_truncated_file_fails() {
        let missing = download_from(&["404 Not Found\r\n\r\n"]).await.unwrap_err();
        assert!(missing.to_string().contains("404"), "{missing}");

        assert!(download_from(&["200 OK\r\nContent-Length: 9\r\n\r\ncheck"]).await.is_err());
    }
}

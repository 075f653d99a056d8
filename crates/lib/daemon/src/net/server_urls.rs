//! The setting that lists the servers of a client.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use http::Uri;
use serde::{Deserialize, Serialize};

const FILE_PREFIX: &str = "file:";

/// Stands for a comma in the path of a file, where it would end the item.
const ESCAPED_COMMA: &str = "%2C";

/// The URLs of interchangeable servers, written with commas, in the order in which they are tried.
///
/// An item `file:/path` names a file with further URLs, one per line. The file may be missing or
/// empty. It is read again at every failover, so that a daemon follows hosts that join later.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ServerUrls {
    items: Vec<String>,
}

/// An item that is neither a server's URL nor a file.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is neither a URL such as https://192.0.2.1:6443 nor file:/PATH")]
pub struct InvalidServerUrl(String);

impl ServerUrls {
    /// Creates a list of `urls`.
    #[must_use]
    pub fn new(urls: Vec<String>) -> Self {
        Self { items: urls }
    }

    /// Returns the URL of an API server on this host's default port.
    #[must_use]
    pub fn local_api_server() -> Self {
        Self::new(vec!["https://127.0.0.1:6443".to_owned()])
    }

    /// Appends the URLs in the file at `path`.
    #[must_use]
    pub fn with_file(mut self, path: &Path) -> Self {
        let path = path.to_string_lossy().replace(',', ESCAPED_COMMA);
        self.items.push(format!("{FILE_PREFIX}{path}"));
        self
    }

    /// Returns whether the list has neither a URL nor a file.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Returns the URLs without duplicates, including those that the files have now.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        let expand = |item: &String| match item.strip_prefix(FILE_PREFIX) {
            Some(path) => read_urls(&path.replace(ESCAPED_COMMA, ",")),
            None => vec![item.clone()],
        };

        let mut urls = Vec::new();
        for url in self.items.iter().flat_map(expand) {
            if !urls.contains(&url) {
                urls.push(url);
            }
        }
        urls
    }

    /// Returns whether the list names a file, so that it can grow.
    pub(super) fn has_file(&self) -> bool {
        self.items.iter().any(|item| item.starts_with(FILE_PREFIX))
    }
}

/// Reads the URLs in a file. A damaged file must not keep a client from its other servers.
fn read_urls(path: &str) -> Vec<String> {
    let text = std::fs::read_to_string(path).unwrap_or_else(|error| {
        if error.kind() != std::io::ErrorKind::NotFound {
            tracing::warn!(%error, path, "failed to read a list of servers");
        }
        String::new()
    });

    let mut urls = Vec::new();
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
        if is_server_url(line) {
            urls.push(line.to_owned());
        } else {
            tracing::warn!(path, line, "skipping an invalid URL in a list of servers");
        }
    }
    urls
}

fn is_server_url(text: &str) -> bool {
    text.parse::<Uri>().is_ok_and(|url| matches!(url.scheme_str(), Some("https" | "http")))
}

impl FromStr for ServerUrls {
    type Err = InvalidServerUrl;

    fn from_str(text: &str) -> Result<Self, InvalidServerUrl> {
        let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
        let items: Vec<String> = items.map(str::to_owned).collect();

        match items.iter().find(|item| !item.starts_with(FILE_PREFIX) && !is_server_url(item)) {
            Some(invalid) => Err(InvalidServerUrl(invalid.clone())),
            None => Ok(Self { items }),
        }
    }
}

impl fmt::Display for ServerUrls {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.items.join(","))
    }
}

impl TryFrom<String> for ServerUrls {
    type Error = InvalidServerUrl;

    fn try_from(text: String) -> Result<Self, InvalidServerUrl> {
        text.parse()
    }
}

impl From<ServerUrls> for String {
    fn from(urls: ServerUrls) -> Self {
        urls.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_urls_include_the_valid_lines_of_their_file_once() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a,b");
        let servers = ServerUrls::new(vec!["https://a:1".into()]).with_file(&file);
        assert_eq!(servers.to_string().parse::<ServerUrls>().unwrap(), servers);
        assert_eq!(servers.urls(), ["https://a:1"]);

        std::fs::write(&file, "https://b:1\n\nb:2\nhttps://a:1\nhttps://b:1\n").unwrap();
        assert_eq!(servers.urls(), ["https://a:1", "https://b:1"]);

        assert!("https://a:1,b:1".parse::<ServerUrls>().is_err());
    }
}

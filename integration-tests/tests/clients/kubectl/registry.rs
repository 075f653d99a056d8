//! A minimal OCI registry on loopback that serves one image.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use node_agent::images::builtin::DEMO;
use node_agent::images::import::pack;
use oci::archive::Archive;

/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 0x16;

/// Serves the demo binary as image `web:1` until the test ends, and returns the full
/// image name.
///
/// # Errors
///
/// Fails if the image cannot be built or no port is free.
pub(crate) fn serve(user: &str, password: &str) -> anyhow::Result<String> {
    let authorization = format!("Basic {}", STANDARD.encode(format!("{user}:{password}")));
    listen(pack("web:1", &DEMO.binary()?, "web")?, Some(authorization), |_| ())
}

/// Like [`serve`], for any image and without a login. It calls `before_response` with each path.
pub(crate) fn serve_public(
    archive: Archive,
    before_response: impl Fn(&str) + Send + Sync + 'static,
) -> anyhow::Result<String> {
    listen(archive, None, before_response)
}

struct Registry {
    archive: Archive,
    /// The value that the `Authorization` header must have.
    authorization: Option<String>,
    before_response: Box<dyn Fn(&str) + Send + Sync>,
}

fn listen(
    archive: Archive,
    authorization: Option<String>,
    before_response: impl Fn(&str) + Send + Sync + 'static,
) -> anyhow::Result<String> {
    let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0)))?;
    let name = format!("{}/web:1", listener.local_addr()?);
    let before_response = Box::new(before_response);
    let registry = Arc::new(Registry { archive, authorization, before_response });

    std::thread::Builder::new().name("registry".to_owned()).spawn(move || {
        for stream in listener.incoming().flatten() {
            let registry = registry.clone();
            std::thread::spawn(move || {
                // The client may have disconnected.
                let _gone = handle_request(&stream, &registry);
            });
        }
    })?;

    Ok(name)
}

/// Handles one request.
fn handle_request(mut stream: &TcpStream, registry: &Registry) -> anyhow::Result<()> {
    let Registry { archive, authorization, before_response } = registry;

    // containerd 2 tries TLS first, and falls back only if it gets an HTTP response.
    let mut first_bytes = [0; 4096];
    if stream.peek(&mut first_bytes)? > 0 && first_bytes[0] == TLS_HANDSHAKE {
        let _client_hello = stream.read(&mut first_bytes)?;
        return Ok(stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")?);
    }

    let mut lines = BufReader::new(stream).lines();
    let request_line = lines.next().context("no request")??;
    let mut words = request_line.split([' ', '?']);
    let method = words.next().unwrap_or_default();
    let path = words.next().unwrap_or_default();
    let mut authorized = authorization.is_none();

    for line in lines {
        let line = line?;
        authorized |= line.split_once(": ").is_some_and(|(key, value)| {
            key.eq_ignore_ascii_case("authorization") && Some(value) == authorization.as_deref()
        });

        if line.is_empty() {
            break;
        }
    }

    before_response(path);
    let (status, head, body) = if authorized { route(path, archive) } else { unauthorized() };
    let length = body.len();
    write!(
        stream,
        "HTTP/1.1 {status}\r\n{head}Connection: close\r\nContent-Length: {length}\r\n\r\n"
    )?;

    if method != "HEAD" {
        stream.write_all(&body)?;
    }

    Ok(())
}

/// The HTTP status, extra header lines and body.
type Response = (&'static str, String, Vec<u8>);

fn unauthorized() -> Response {
    ("401 Unauthorized", "WWW-Authenticate: Basic realm=\"test\"\r\n".to_owned(), "{}".into())
}

fn route(path: &str, archive: &Archive) -> Response {
    let Some((_, root)) = archive.roots.first() else {
        return ("404 Not Found", String::new(), Vec::new());
    };

    let reference = path.rsplit('/').next().unwrap_or_default();
    let digest = if path.ends_with("/manifests/1") { &root.digest } else { reference };
    match archive.blobs.get(digest).map(|blob| blob.read_at(0, usize::MAX)) {
        Some(Ok(bytes)) => {
            let kind =
                if *digest == root.digest { &root.media_type } else { "application/octet-stream" };
            let head = format!("Content-Type: {kind}\r\nDocker-Content-Digest: {digest}\r\n");
            ("200 OK", head, bytes)
        }
        _ if path == "/v2/" => ("200 OK", String::new(), "{}".into()),
        _ => ("404 Not Found", String::new(), "{}".into()),
    }
}

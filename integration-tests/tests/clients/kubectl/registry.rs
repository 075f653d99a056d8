//! A minimal OCI registry on loopback that serves one image to one user.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use node_agent::images::builtin::DEMO;
use node_agent::images::import::{Archive, pack};

/// Serves the demo binary as image `web:1` until the test ends, and returns the full
/// image name.
///
/// # Errors
///
/// Fails if the image cannot be built or no port is free.
pub(crate) fn serve(user: &str, password: &str) -> anyhow::Result<String> {
    let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0)))?;
    let name = format!("{}/web:1", listener.local_addr()?);
    let archive = Arc::new(pack(&name, &DEMO.binary()?, "web")?);
    let expected_authorization = format!("Basic {}", STANDARD.encode(format!("{user}:{password}")));

    std::thread::Builder::new().name("registry".to_owned()).spawn(move || {
        for stream in listener.incoming().flatten() {
            let archive = archive.clone();
            let expected_authorization = expected_authorization.clone();
            std::thread::spawn(move || {
                // The client may have disconnected.
                let _gone = handle_request(&stream, &archive, &expected_authorization);
            });
        }
    })?;

    Ok(name)
}

/// Handles one request.
fn handle_request(
    mut stream: &TcpStream,
    archive: &Archive,
    expected_authorization: &str,
) -> anyhow::Result<()> {
    let mut lines = BufReader::new(stream).lines();
    let request_line = lines.next().context("no request")??;
    let mut words = request_line.split([' ', '?']);
    let method = words.next().unwrap_or_default();
    let path = words.next().unwrap_or_default();
    let mut authorized = false;

    for line in lines {
        let line = line?;
        authorized |= line.split_once(": ").is_some_and(|(key, value)| {
            key.eq_ignore_ascii_case("authorization") && value == expected_authorization
        });

        if line.is_empty() {
            break;
        }
    }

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

//! A registry of images on loopback, for one image and one user: as much of the OCI distribution protocol as a pull needs.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use node_agent::images::import::{Archive, pack};

/// Serves the static program at `path` as image `web:1`, until the test ends; returns the image's full name.
///
/// # Errors
/// When the program cannot be packed or no port is free.
pub(crate) fn serve(path: &Path, user: &str, password: &str) -> anyhow::Result<String> {
    let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0)))?;
    let name = format!("{}/web:1", listener.local_addr()?);
    let archive = Arc::new(pack(&name, path, "web")?);
    let wanted = format!("Basic {}", STANDARD.encode(format!("{user}:{password}")));
    std::thread::Builder::new().name("registry".to_owned()).spawn(move || {
        for stream in listener.incoming().flatten() {
            let (archive, wanted) = (archive.clone(), wanted.clone());
            std::thread::spawn(move || {
                // A client that goes away has its reasons.
                let _gone = answer(&stream, &archive, &wanted);
            });
        }
    })?;
    Ok(name)
}

/// Answers one request.
fn answer(mut stream: &TcpStream, archive: &Archive, wanted: &str) -> anyhow::Result<()> {
    let mut lines = BufReader::new(stream).lines();
    let first = lines.next().context("no request")??;
    let mut words = first.split([' ', '?']);
    let (verb, path) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    let mut known = false;
    for line in lines {
        let line = line?;
        known |= line.split_once(": ").is_some_and(|(key, value)| {
            key.eq_ignore_ascii_case("authorization") && value == wanted
        });
        if line.is_empty() {
            break;
        }
    }
    let (state, head, body) = if known { page(path, archive) } else { stranger() };
    let length = body.len();
    write!(
        stream,
        "HTTP/1.1 {state}\r\n{head}Connection: close\r\nContent-Length: {length}\r\n\r\n"
    )?;
    if verb != "HEAD" {
        stream.write_all(&body)?;
    }
    Ok(())
}

type Page = (&'static str, String, Vec<u8>);

fn stranger() -> Page {
    ("401 Unauthorized", "WWW-Authenticate: Basic realm=\"test\"\r\n".to_owned(), "{}".into())
}

fn page(path: &str, archive: &Archive) -> Page {
    let Some((_, root)) = archive.roots.first() else {
        return ("404 Not Found", String::new(), Vec::new());
    };
    let wanted = path.rsplit('/').next().unwrap_or_default();
    let digest = if path.ends_with("/manifests/1") { &root.digest } else { wanted };
    match archive.blobs.get(digest).map(|blob| blob.piece(0, usize::MAX)) {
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

//! Sends the console the requests that another local user or a website could send.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use integration_tests::host::Trial;
use integration_tests::{Cluster, host};
use serde_json::json;
use testkit::wait::eventually;
use tokio_tungstenite::tungstenite::{self, ClientRequestBuilder, Message};

use super::ConsoleProcess;

const READ_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn trials() -> Vec<Trial> {
    vec![
        host::trial("console_rejects_other_users_and_websites", foreign_requests_are_rejected),
        host::trial("console_keeps_its_link_off_command_lines", link_is_opened_privately),
    ]
}

/// A client that can forge any header.
#[derive(Clone, Copy)]
struct Caller<'a> {
    address: &'a str,
    host: &'a str,
    origin: &'a str,
    token: &'a str,
}

impl<'a> Caller<'a> {
    /// Returns a well-behaved caller whose token is the link's sign-in code.
    fn from_link(link: &'a str) -> anyhow::Result<Self> {
        let (origin, token) = link.split_once("/#code=").context("malformed link")?;
        let address = origin.trim_start_matches("http://");
        Ok(Self { address, host: address, origin, token })
    }

    fn connect(self) -> anyhow::Result<TcpStream> {
        let stream = TcpStream::connect(self.address)?;
        stream.set_read_timeout(Some(READ_TIMEOUT))?;
        Ok(stream)
    }

    /// Sends a request without a body, checks the status and headers, and returns the body.
    fn expect(self, request_line: &str, status: u16) -> anyhow::Result<String> {
        let Self { host, origin, token, .. } = self;
        let mut stream = self.connect()?;
        write!(
            stream,
            "{request_line} HTTP/1.1\r\nHost: {host}\r\nOrigin: {origin}\r\n\
             Authorization: Bearer {token}\r\nConnection: close\r\n\r\n"
        )?;

        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").context("malformed response")?;

        ensure!(head.starts_with(&format!("HTTP/1.1 {status}")), "{request_line}: {head}");
        ensure!(head.contains("content-security-policy: default-src 'none'"), "{head}");
        for unwanted in ["unsafe-", "set-cookie", "access-control-allow"] {
            ensure!(!head.contains(unwanted), "{head}");
        }
        Ok(body.to_owned())
    }

    /// Opens the WebSocket of the overview or of a shell, and returns the first message.
    fn subscribe(self, path: &str) -> anyhow::Result<String> {
        let url = format!("ws://{}/api/{path}", self.host).parse()?;
        let request = ClientRequestBuilder::new(url).with_header("Origin", self.origin);
        let (mut socket, _) =
            tungstenite::client(request, self.connect()?).map_err(|error| anyhow!("{error}"))?;

        let request = json!({
            "token": self.token, "url": "/", "namespace": "default", "pod": "a", "container": "a",
        });
        socket.send(Message::text(request.to_string()))?;
        let reply = socket.read()?.to_string();

        // No shell can start, so that was the last message.
        ensure!(path != "shell" || socket.read()?.is_close(), "no closing handshake");
        Ok(reply)
    }
}

fn foreign_requests_are_rejected() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;
    let mut console = ConsoleProcess::start(&cluster.dir().join("admin.kubeconfig"))?;

    let link = console.next_link()?;
    let with_code = Caller::from_link(&link)?;
    let token = with_code.expect("POST /api/session", 200)?;
    let user = Caller { token: &token, ..with_code };

    // The user passes the checks, so the missing body is the first error.
    user.expect("POST /api/action", 415)?;
    ensure!(user.subscribe("live")?.contains("Overview"));
    ensure!(user.subscribe("shell")?.contains("not found"));

    for stranger in [with_code, Caller { token: "", ..user }, Caller { token: &token[1..], ..user }]
    {
        stranger.expect("POST /api/session", 401)?;
        stranger.expect("POST /api/action", 401)?;
        stranger.expect("POST /api/search", 401)?;
        stranger.expect("GET /assets/../Cargo.toml", 404)?;
        for path in ["live", "shell"] {
            ensure!(stranger.subscribe(path)? == r#"{"type":"unauthorized"}"#);
        }
        ensure!(!stranger.expect("GET /resources/namespaces", 200)?.contains("kube-system"));
    }

    // Websites are rejected even if they know the token.
    for website in [
        Caller { origin: "http://attacker.example", ..user },
        Caller { origin: "http://127.0.0.1:1", ..user },
        Caller { host: "attacker.example", origin: "http://attacker.example", ..user },
    ] {
        for request_line in
            ["GET /", "POST /api/session", "POST /api/action", "OPTIONS /api/action"]
        {
            website.expect(request_line, 403)?;
        }
        ensure!(website.subscribe("shell").is_err_and(|error| error.to_string().contains("403")));
    }

    Caller::from_link(&console.next_link()?)?.expect("POST /api/session", 200)?;
    let other_address = user.address.replace("127.0.0.1", "127.0.0.2");
    ensure!(TcpStream::connect(other_address).is_err(), "the console listens on all addresses");
    Ok(())
}

fn link_is_opened_privately() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;

    let bin = tempfile::tempdir()?;
    let opener = bin.path().join("xdg-open");
    std::fs::write(&opener, "#!/bin/sh\nprintf %s \"$*\" > \"$0.arguments\"\n")?;
    std::fs::set_permissions(&opener, std::fs::Permissions::from_mode(0o700))?;

    let mut command = ConsoleProcess::command(&cluster.dir().join("admin.kubeconfig"))?;
    let path = format!("{}:{}", bin.path().display(), std::env::var("PATH")?);
    command.env("PATH", path).env("DISPLAY", ":0").env_remove("SUDO_USER");
    let mut console = ConsoleProcess::spawn(&mut command)?;
    let link = console.next_link()?;

    host::block_on(async {
        let file = eventually("the only argument is a file with the link", async || {
            let file = std::fs::read_to_string(opener.with_extension("arguments"))?;
            ensure!(std::fs::read_to_string(&file)?.contains(&link));
            Ok(file)
        })
        .await?;
        ensure!(std::fs::metadata(&file)?.permissions().mode() & 0o777 == 0o600);

        Caller::from_link(&link)?.expect("POST /api/session", 200)?;
        console.next_link()?;
        ensure!(!std::fs::exists(&file)?, "the file remains after the sign-in");
        Ok(())
    })
}

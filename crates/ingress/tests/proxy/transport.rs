//! The edge's HTTP profile: framing, buffering, retries and the life of connections.

use std::convert::Infallible;

use bytes::Bytes;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::*;

const HEAD_END: &str = "\r\n\r\n";
const GET: &str = "GET / HTTP/1.1\nhost: plain.example\n";
const POST: &str = "POST / HTTP/1.1\nhost: plain.example\n";

/// Exceeds the buffers of all sockets on the way.
const LARGE_BYTES: usize = 24 << 20;

fn nginx(name: &str, value: &str) -> Value {
    json!({format!("nginx.ingress.kubernetes.io/{name}"): value})
}

fn with_timeouts(stream: TcpStream) -> TcpStream {
    stream.set_read_timeout(Some(DEFAULT_TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(DEFAULT_TIMEOUT)).unwrap();
    stream
}

fn connect(proxy: SocketAddr) -> TcpStream {
    with_timeouts(TcpStream::connect(proxy).unwrap())
}

/// Sends `text` with CRLF for each `\n`.
fn send(mut stream: &TcpStream, text: &str) {
    stream.write_all(text.replace('\n', "\r\n").as_bytes()).unwrap();
}

/// Lets one thread play both the client and the backend.
struct Peers {
    proxy: SocketAddr,
    backend: TcpListener,
}

impl Peers {
    fn request(&self, text: &str) -> TcpStream {
        let client = connect(self.proxy);
        send(&client, text);
        client
    }

    fn accept(&self) -> TcpStream {
        let accept = || Ok(self.backend.accept()?.0);
        with_timeouts(eventually_blocking(DEFAULT_TIMEOUT, "the proxy connects", accept).unwrap())
    }
}

fn with_peers(annotations: Value, test: impl FnOnce(Peers) + Send + 'static) {
    let backend = TcpListener::bind("127.0.0.1:0").unwrap();
    backend.set_nonblocking(true).unwrap();
    let api = fake_cluster(&[backend.local_addr().unwrap().port()], annotations);
    with_controller(&api, |proxy, _| test(Peers { proxy, backend }));
}

/// Reads up to `expected`, in which `\n` stands for CRLF.
#[track_caller]
fn expect(stream: &TcpStream, expected: &str) -> String {
    let expected = expected.replace('\n', "\r\n");
    let received = exchange_verbatim(stream, "", &expected);
    assert!(received.ends_with(&expected), "{expected}: {received}");
    received
}

#[test]
fn request_reaches_the_backend_as_through_nginx() {
    with_peers(json!({}), |peers| {
        for (request, forwarded) in [
            (format!("{GET}transfer-encoding: chunked\n\n5\nquery\n0\n\n"), "\n5\nquery\n0\n\n"),
            (GET.replace(" / ", " /?up{job=\"a\"} ") + "\n", "/?up{job=%22a%22} "),
            (format!("{GET}{}Request-Id: 1\n\n", "a: b\n".repeat(200)), "Request-Id: 1"),
            (format!("{GET}upgrade: websocket\nSec-WebSocket-Key: 1\n\n"), "Sec-WebSocket-Key: 1"),
            (format!("{POST}\n"), "Content-Length: 0"),
        ] {
            let _client = peers.request(&request);
            expect(&peers.accept(), forwarded);
        }
    });
}

#[test]
fn response_reaches_the_client_as_through_nginx() {
    with_peers(json!({}), |peers| {
        let many_headers = format!("HTTP/1.0 200 OK\n{}Request-Id: 1\n\n", "a: b\n".repeat(200));
        for (response, forwarded) in [
            (&*many_headers, "Request-Id: 1"),
            ("HTTP/1.0 200 OK\n\nok", "\n2\nok\n0\n\n"),
            ("HTTP/1.1 101 Unasked\n\n", "HTTP/1.1 502"),
            (
                "HTTP/1.1 200 OK\ncontent-length: 1\ntransfer-encoding: chunked\n\n2\nok\n0\n\n",
                "ok",
            ),
        ] {
            let client = peers.request(&format!("{GET}\n"));
            let backend = peers.accept();
            expect(&backend, "\n\n");
            send(&backend, response);
            drop(backend);
            expect(&client, forwarded);
        }
    });
}

#[test]
fn ambiguous_request_is_rejected() {
    with_peers(json!({}), |peers| {
        for (request, status) in [
            ("GET / HTTP/1.1\n\n".to_owned(), 400),
            ("CONNECT plain.example:80 HTTP/1.1\nhost: plain.example\n\n".to_owned(), 405),
            (format!("{GET}host: other\n\n"), 400),
            (format!("{POST}transfer-encoding: gzip, chunked\n\n0\n\n"), 501),
            (format!("{POST}transfer-encoding: chunked\n\nxyz\n"), 400),
        ] {
            expect(&peers.request(&request), &format!("HTTP/1.1 {status}"));
        }
    });
}

#[test]
fn buffered_request_arrives_whole_and_with_a_length() {
    with_peers(nginx("client-body-buffer-size", "16k"), |peers| {
        let _slow_upload = peers.request(&format!("{POST}content-length: 1000\n\nstart"));

        for length in [5, 300_000] {
            let body = String::from_iter(('a'..='w').cycle().take(length));
            let request = format!("{POST}transfer-encoding: chunked\n\n{length:x}\n{body}\n0\n\n");
            let _client = peers.request(&request);

            let mut backend = peers.accept();
            assert!(expect(&backend, "\n\n").contains(&format!("Content-Length: {length}\r")));
            let mut received = vec![0; length];
            backend.read_exact(&mut received).unwrap();
            assert!(received == body.as_bytes());
        }
    });
}

#[test]
fn no_request_header_turns_buffering_off() {
    with_peers(nginx("proxy-request-buffering", "on"), |peers| {
        for header in [
            "connection: upgrade\nupgrade: websocket",
            "content-type: application/grpc",
            "content-type: application/grpc-web",
        ] {
            let request = format!("{POST}{header}\ntransfer-encoding: chunked\n\n2\nok\n0\n\n");
            let _client = peers.request(&request);

            // The proxy knows the length only if it has waited for the whole body.
            let head = expect(&peers.accept(), "\n\n").to_ascii_lowercase();
            assert!(head.contains("content-length: 2\r"), "{head}");
        }
    });
}

#[test]
fn request_is_streamed_without_buffering() {
    for annotations in [json!({}), nginx("proxy-request-buffering", "off")] {
        with_peers(annotations, |peers| {
            let _client = peers.request(&format!("{POST}content-length: 1000\n\nstart"));
            expect(&peers.accept(), "start");
        });
    }
}

#[test]
fn buffered_response_frees_the_backend_before_the_client_reads() {
    with_peers(nginx("proxy-buffering", "on"), |peers| {
        let body = b"abc".repeat(LARGE_BYTES / 3);
        let mut client = peers.request(&format!("{GET}\n"));
        let mut backend = peers.accept();
        expect(&backend, "\n\n");
        send(&backend, &format!("HTTP/1.1 200 OK\ncontent-length: {LARGE_BYTES}\n\n"));
        backend.write_all(&body).unwrap();

        expect(&client, "\n\n");
        let mut received = vec![0; LARGE_BYTES];
        client.read_exact(&mut received).unwrap();
        assert!(received == body);
    });
}

#[test]
fn client_can_finish_a_rejected_upload() {
    with_peers(json!({}), |peers| {
        let mut client = connect(peers.proxy);
        for length in [100_000, LARGE_BYTES] {
            send(&client, &format!("PUT / HTTP/1.1\nhost: x\ncontent-length: {length}\n\n"));
            client.write_all(&vec![0; length]).unwrap();
            expect(&client, "HTTP/1.1 404");
        }
    });
}

#[test]
fn response_arrives_from_a_backend_that_closes_during_the_upload() {
    with_peers(json!({}), |peers| {
        for _ in 0..10 {
            let client = peers.request(&format!("{POST}content-length: {LARGE_BYTES}\n\n"));
            std::thread::scope(|scope| {
                scope.spawn(|| (&client).write_all(&vec![0; LARGE_BYTES]).unwrap());

                let mut backend = peers.accept();
                backend.read_exact(&mut vec![0; 1 << 20]).unwrap();
                send(&backend, "HTTP/1.1 413 Too Large\ncontent-length: 2\n\nno");
            });
            assert!(expect(&client, "\n\nno").starts_with("HTTP/1.1 413"));
        }
    });
}

#[test]
fn read_timeout_closes_a_silent_stream_or_websocket() {
    with_peers(nginx("proxy-read-timeout", "2"), |peers| {
        for response in ["200 OK", "101 OK\nupgrade: websocket"] {
            let mut client = peers.request(&format!("{GET}upgrade: websocket\n\n"));
            let backend = peers.accept();
            expect(&backend, "\n\n");
            send(&backend, &format!("HTTP/1.1 {response}\n\nstart"));

            expect(&client, "start");
            client.read_to_end(&mut Vec::new()).unwrap();
        }
    });
}

#[test]
fn send_timeout_ends_an_upload_that_the_backend_does_not_read() {
    with_peers(nginx("proxy-send-timeout", "1"), |peers| {
        let mut client = peers.request(&format!("{POST}content-length: {LARGE_BYTES}\n\n"));
        client.write_all(&vec![0; LARGE_BYTES]).unwrap();
        expect(&client, "HTTP/1.1 504");
    });
}

#[test]
fn http_version_is_that_of_the_annotation() {
    with_peers(nginx("proxy-http-version", "1.0"), |peers| {
        let _client = peers.request(&format!("{GET}\n"));
        expect(&peers.accept(), "GET / HTTP/1.0");
    });
}

#[test]
fn next_upstream_decides_which_requests_are_repeated() {
    const BUSY: &str = "HTTP/1.0 503 Busy\n\n";

    for (name, value, request, response, attempts) in [
        ("proxy-next-upstream", "error", GET, "", 3),
        ("proxy-next-upstream", "error", GET, BUSY, 1),
        ("proxy-next-upstream", "off", GET, "", 1),
        ("proxy-next-upstream", "http_503", GET, BUSY, 3),
        ("proxy-next-upstream", "http_503", POST, BUSY, 1),
        ("proxy-next-upstream", "http_503 non_idempotent", POST, BUSY, 3),
        ("proxy-next-upstream-tries", "2", GET, "", 2),
        ("proxy-next-upstream-tries", "0", GET, "", 4),
    ] {
        let (sender, received) = std::sync::mpsc::channel();
        let ports = [(); 4].map(|()| {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let port = listener.local_addr().unwrap().port();
            let sender = sender.clone();
            std::thread::spawn(move || {
                let (stream, _) = listener.accept().unwrap();
                sender.send(exchange(&stream, "", HEAD_END)).unwrap();
                send(&stream, response);
            });
            port
        });

        with_controller(&fake_cluster(&ports, nginx(name, value)), move |http, _| {
            exchange(connect(http), &format!("{request}\n"), HEAD_END);
            assert_eq!(received.try_iter().count(), attempts, "{name}: {value}: {request}");
        });
    }
}

#[test]
fn sockets_to_both_peers_have_a_keep_alive_timer() {
    const KEEP_ALIVE_TIMER: &str = "02:";

    with_peers(json!({}), |peers| {
        let client = peers.request(&format!("{GET}\n"));
        let backend = peers.accept();

        for peer in [&client, &backend] {
            let local = peer.peer_addr().unwrap().port();
            let remote = peer.local_addr().unwrap().port();
            let ports = format!(":{local:04X} 0100007F:{remote:04X} ");

            let has_timer = || {
                let sockets = std::fs::read_to_string("/proc/net/tcp")?;
                let line = sockets.lines().find(|line| line.contains(&ports)).unwrap_or_default();
                let timer = line.split_whitespace().nth(5).unwrap_or_default();
                anyhow::ensure!(timer.starts_with(KEEP_ALIVE_TIMER), "{line}");
                Ok(())
            };
            eventually_blocking(DEFAULT_TIMEOUT, "the socket has a timer", has_timer).unwrap();
        }
    });
}

#[test]
fn long_streams_do_not_block_an_http2_backend() {
    async fn serve_endless_responses(listener: TcpListener) {
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        let service = hyper::service::service_fn(|_| async {
            let frames = futures::stream::pending::<Result<Frame<Bytes>, Infallible>>();
            Ok::<_, Infallible>(http::Response::new(StreamBody::new(frames)))
        });

        let mut server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        server.max_concurrent_streams(2);
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
        }
    }

    with_peers(nginx("backend-protocol", "GRPC"), |peers| {
        tokio::spawn(serve_endless_responses(peers.backend.try_clone().unwrap()));

        let workers = std::thread::available_parallelism().unwrap().get();
        let clients = Vec::from_iter((0..workers * 3).map(|_| peers.request(&format!("{GET}\n"))));
        for client in &clients {
            expect(client, "HTTP/1.1 200");
        }
    });
}

#[test]
fn http2_head_with_large_headers_gets_an_error_without_a_body() {
    let call = async |proxy| {
        let io = TokioIo::new(tokio::net::TcpStream::connect(proxy).await.unwrap());
        let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), io);
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);

        let request = http::Request::head("http://x/").header("cookie", "a".repeat(30_000));
        let response = sender.send_request(request.body(String::new()).unwrap()).await.unwrap();
        assert_eq!(response.status(), 404);
        assert!(response.collect().await.unwrap().to_bytes().is_empty());
    };
    with_peers(json!({}), move |peers| {
        tokio::runtime::Handle::current().block_on(call(peers.proxy))
    });
}

#[test]
fn http2_upload_is_complete_only_with_the_end_of_its_stream() {
    const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    const POST_HEADERS: &[u8] = b"\0\0\x12\x01\x04\0\0\0\x01\x83\x86\x84\x01\x0dplain.example";
    const DATA: &[u8] = b"\0\0\x03\0\0\0\0\0\x01abc";
    const END_STREAM: &[u8] = b"\0\0\0\0\x01\0\0\0\x01";
    const RESET_WITH_NO_ERROR: &[u8] = b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\0";

    with_peers(json!({}), |peers| {
        for (last_frame, rest) in [(RESET_WITH_NO_ERROR, ""), (END_STREAM, "0\r\n\r\n")] {
            let mut client = connect(peers.proxy);
            client.write_all(&[PREFACE_AND_SETTINGS, POST_HEADERS, DATA].concat()).unwrap();
            let backend = peers.accept();
            expect(&backend, "abc\n");

            // After an early response, only the body tells the backend about a reset.
            send(&backend, "HTTP/1.1 200 OK\ncontent-length: 5\n\nearly");
            let mut received = Vec::new();
            while !received.ends_with(b"early") {
                let mut byte = [0];
                client.read_exact(&mut byte).unwrap();
                received.extend(byte);
            }

            client.write_all(last_frame).unwrap();
            assert_eq!(exchange_verbatim(&backend, "", HEAD_END), rest);
        }
    });
}

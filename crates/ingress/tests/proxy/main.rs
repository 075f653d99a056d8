//! End-to-end tests of the Ingress proxy, with real sockets and a fake API server.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // The entire file is test code.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use daemon::net::http_client::{ServerVerification, client_tls_config};
use daemon::net::tls::{ClientIdentity, ClientTls};
use daemon::telemetry::{Format, LogConfig};
use serde_json::{Value, json};
use testkit::fake_api::FakeApi;
use testkit::wait::{DEFAULT_TIMEOUT, eventually_blocking};
use tokio_util::sync::CancellationToken;

mod annotations;
mod gateway;
mod nginx_cases;
mod restart;
mod settings;
mod transport;

/// A certificate for `shop.example`, generated with openssl and valid for 100 years.
const CERT: &str = include_str!("../shop.crt");
const KEY: &str = include_str!("../shop.key");

/// Starts a backend that responds with the request it received. After an upgrade, it echoes all
/// data.
fn start_backend() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            std::thread::spawn(move || serve_backend_connection(&stream.unwrap()));
        }
    });

    port
}

fn serve_backend_connection(mut stream: &TcpStream) {
    let mut reader = BufReader::new(stream);
    loop {
        let mut head = String::new();
        let mut length = 0;
        while !head.ends_with("\r\n\r\n") {
            if reader.read_line(&mut head).unwrap_or(0) == 0 {
                return;
            }
        }

        let head = with_lower_case_names(&head);
        for line in head.lines() {
            if let Some(text) = line.strip_prefix("content-length: ") {
                length = text.parse().unwrap();
            }
        }

        let mut body = vec![0; length];
        reader.read_exact(&mut body).unwrap();

        if head.contains("upgrade: echo") {
            let switching =
                "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n";
            stream.write_all(switching.as_bytes()).unwrap();

            let mut received = [0; 64];
            while let Ok(n @ 1..) = reader.read(&mut received) {
                stream.write_all(&received[..n]).unwrap();
            }

            return;
        }

        let text = format!("{head}{}", String::from_utf8_lossy(&body));
        let port = stream.local_addr().unwrap().port();
        let response = format!(
            "HTTP/1.1 200 OK\r\nx-pod: {port}\r\ncontent-type: text/plain\r\ncontent-length: {}\r\n\r\n{text}",
            text.len()
        );
        stream.write_all(response.as_bytes()).unwrap();
    }
}

fn free_address() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

/// Creates a Service `web` with an endpoint on each of `ports`, and an Ingress for it.
fn fake_cluster(ports: &[u16], annotations: Value) -> FakeApi {
    let api = FakeApi::new();
    let spec = json!({"ports": [{"name": "http", "port": 80}]});
    api.put("", "services", json!({"metadata": {"namespace": "ns", "name": "web"}, "spec": spec}));

    for port in ports {
        api.put("discovery.k8s.io", "endpointslices", json!({
            "metadata": {"namespace": "ns", "name": format!("web-{port}"), "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4", "ports": [{"name": "http", "port": port}],
            "endpoints": [{"addresses": ["127.0.0.1"]}],
        }));
    }

    let bytes = |text: &str| k8s_openapi::ByteString(text.as_bytes().to_vec());
    api.put(
        "",
        "secrets",
        json!({
            "metadata": {"namespace": "ns", "name": "cert"}, "type": "kubernetes.io/tls",
            "data": {"tls.crt": bytes(CERT), "tls.key": bytes(KEY)},
        }),
    );

    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let path = json!({"pathType": "Prefix", "path": "/", "backend": backend});
    let rule = |host: &str| json!({"host": host, "http": {"paths": [path]}});

    api.put("networking.k8s.io", "ingresses", json!({
        "metadata": {"namespace": "ns", "name": "web", "annotations": annotations},
        "spec": {"tls": [{"hosts": ["shop.example"], "secretName": "cert"}], "rules": [rule("shop.example"), rule("plain.example")]},
    }));

    api
}

/// Runs the controller, gives its HTTP and HTTPS addresses to `test`, stops it, and returns its metrics.
fn with_controller(
    api: &FakeApi,
    test: impl FnOnce(SocketAddr, SocketAddr) + Send + 'static,
) -> String {
    with_config(api, ingress::Config::default(), test)
}

fn with_config(
    api: &FakeApi,
    config: ingress::Config,
    test: impl FnOnce(SocketAddr, SocketAddr) + Send + 'static,
) -> String {
    with_channel(api.channel(), config, test)
}

fn with_channel(
    channel: daemon::Channel,
    config: ingress::Config,
    test: impl FnOnce(SocketAddr, SocketAddr) + Send + 'static,
) -> String {
    let ctx = daemon::Context::new(CancellationToken::new());
    with_context(&ctx, channel, config, test);
    ctx.metrics.render()
}

fn with_context(
    ctx: &daemon::Context,
    channel: daemon::Channel,
    config: ingress::Config,
    test: impl FnOnce(SocketAddr, SocketAddr) + Send + 'static,
) {
    let http = free_address();
    let https = free_address();
    let config = ingress::Config {
        http,
        https,
        addresses: vec!["192.0.2.1".parse().unwrap()],
        access_log: true,
        ..config
    };

    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let task_ctx = ctx.clone();
        ctx.tasks.spawn_critical("ingress", async move {
            ingress::start(&config, channel, task_ctx).await
        });

        let done = tokio::task::spawn_blocking(move || {
            let connect = || Ok([TcpStream::connect(http)?, TcpStream::connect(https)?]);
            eventually_blocking(DEFAULT_TIMEOUT, "the controller listens", connect).unwrap();
            test(http, https);
        });
        done.await.unwrap();
        ctx.shutdown.cancel();
    });
}

/// Turns the names of headers to lower case.
fn with_lower_case_names(message: &str) -> String {
    let lines = message.split_inclusive('\n').map(|line| match line.split_once(": ") {
        Some((name, value)) if !name.contains(' ') => format!("{}: {value}", name.to_lowercase()),
        _ => line.to_owned(),
    });
    lines.collect()
}

/// Like [`exchange_verbatim`], with the names of headers in lower case.
fn exchange(
    stream: impl std::io::Read + std::io::Write,
    request: &str,
    terminator: &str,
) -> String {
    with_lower_case_names(&exchange_verbatim(stream, request, terminator))
}

/// Sends a request and reads until the connection closes or `terminator` arrives. Each `\n` is sent
/// as CRLF.
fn exchange_verbatim(
    mut stream: impl std::io::Read + std::io::Write,
    request: &str,
    terminator: &str,
) -> String {
    stream.write_all(request.replace('\n', "\r\n").as_bytes()).unwrap();
    let mut response = Vec::new();
    let mut byte = [0];

    while let Ok(1) = stream.read(&mut byte) {
        response.push(byte[0]);
        if !terminator.is_empty() && response.ends_with(terminator.as_bytes()) {
            break;
        }
    }

    String::from_utf8(response).unwrap()
}

#[test]
fn request_is_forwarded_with_client_headers() {
    // One endpoint is down, so requests must fail over to the other.
    let api = fake_cluster(&[start_backend(), free_address().port()], json!({}));
    with_controller(&api, |http, _| {
        for _ in 0..8 {
            let response = exchange(
                TcpStream::connect(http).unwrap(),
                "POST /a?b HTTP/1.1\nhost: plain.example\nx-forwarded-for: 1.2.3.4\nconnection: \
                 close, x-own\nx-own: 1\ncontent-length: 4\n\nbody",
                "",
            );
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");

            for received in [
                "POST /a?b ",
                "host: plain.example",
                "x-forwarded-for: 127.0.0.1",
                "x-forwarded-proto: http\r",
                "\r\n\r\nbody",
            ] {
                assert!(response.contains(received), "{received}: {response}");
            }

            assert!(!response.contains("x-own"), "{response}");
        }

        let unknown = exchange(
            TcpStream::connect(http).unwrap(),
            "GET / HTTP/1.1\nhost: x\nconnection: close\n\n",
            "",
        );
        assert!(unknown.starts_with("HTTP/1.1 404"), "{unknown}");
    });

    let ingress = api.get("networking.k8s.io", "ingresses", "ns", "web").unwrap();
    assert_eq!(ingress["status"]["loadBalancer"]["ingress"][0]["ip"], "192.0.2.1");
}

#[test]
fn only_idempotent_requests_retry_on_closed_connection() {
    // The backend responds to a connection's first request and closes on the second.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for (nth, stream) in listener.incoming().flatten().enumerate() {
            exchange(&stream, "", "\r\n\r\n");
            exchange(&stream, &format!("HTTP/1.1 200 OK\ncontent-length: 2\n\n{nth}!"), "\r\n\r\n");
        }
    });

    with_controller(&fake_cluster(&[port], json!({})), |http, _| {
        let client = TcpStream::connect(http).unwrap();
        for expected in ["0!", "1!"] {
            let response = exchange(&client, "GET / HTTP/1.1\nhost: plain.example\n\n", "!");
            assert!(response.ends_with(expected), "{response}");
        }

        let response = exchange(&client, "POST / HTTP/1.1\nhost: plain.example\n\n", "\r\n");
        assert!(response.starts_with("HTTP/1.1 502"), "{response}");
    });
}

/// Runs `backend` on the endpoint's listener and `test` as a client of the proxy.
fn with_backend(
    annotations: Value,
    backend: impl FnOnce(TcpListener) + Send + 'static,
    test: impl FnOnce(TcpStream) + Send + 'static,
) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let api = fake_cluster(&[listener.local_addr().unwrap().port()], annotations);
    let backend_thread = std::thread::spawn(move || backend(listener));

    with_controller(&api, |http, _| {
        let client = TcpStream::connect(http).unwrap();
        client.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        test(client);
    });

    backend_thread.join().unwrap();
}

#[test]
fn backend_connection_is_reused_and_replaced_after_close() {
    /// Columns: the backend's response, the suffix that ends it at the client.
    const RESPONSES: [(&str, &str); 4] = [
        ("200 OK\ncontent-length: 2\n\na!", "a!"),
        ("200 OK\ntransfer-encoding: chunked\n\n1\nb\n1\n!\n0\n\n", "0\r\n\r\n"),
        ("204 No Content\n\n", "\r\n\r\n"),
        ("200 OK\ncontent-length: 2\n\nc!", "c!"),
    ];

    let (closed_sender, closed) = std::sync::mpsc::channel();
    let backend = move |listener: TcpListener| {
        for _ in 0..2 {
            let (stream, _) = listener.accept().unwrap();
            for (response, _) in RESPONSES {
                assert!(exchange(&stream, "", "said").starts_with("POST"));
                (&stream)
                    .write_all(format!("HTTP/1.1 {response}").replace('\n', "\r\n").as_bytes())
                    .unwrap();
            }

            drop(stream);
            closed_sender.send(()).unwrap();
        }
    };

    with_backend(json!({}), backend, move |client| {
        for _ in 0..2 {
            for (_, terminator) in RESPONSES {
                let request = "POST / HTTP/1.1\nhost: plain.example\ncontent-length: 4\n\nsaid";
                let response = exchange(&client, request, terminator);
                assert!(
                    response.starts_with("HTTP/1.1 20") && response.ends_with(terminator),
                    "{response}"
                );
            }

            closed.recv().unwrap();

            // Let the proxy notice the close before the next request.
            std::thread::sleep(Duration::from_millis(200));
        }
    });
}

#[test]
fn upload_continues_while_response_is_unread() {
    /// Exceeds all buffers along the path.
    const BYTES: u64 = 64 << 20;
    let send = |mut to: &TcpStream| std::io::copy(&mut std::io::repeat(b'x').take(BYTES), &mut to);
    let count = |from: &TcpStream| std::io::copy(&mut from.take(BYTES), &mut std::io::sink());

    let backend = move |listener: TcpListener| {
        let (stream, _) = listener.accept().unwrap();
        exchange(&stream, "", "\r\n\r\n");
        write!(&stream, "HTTP/1.1 200 OK\r\ncontent-length: {BYTES}\r\n\r\n").unwrap();

        std::thread::scope(|scope| {
            scope.spawn(|| send(&stream).unwrap());
            assert_eq!(count(&stream).unwrap(), BYTES);
        });
    };

    with_backend(json!({}), backend, move |client| {
        client.set_write_timeout(Some(Duration::from_secs(20))).unwrap();
        write!(&client, "PUT / HTTP/1.1\r\nhost: plain.example\r\ncontent-length: {BYTES}\r\n\r\n")
            .unwrap();
        send(&client).unwrap();
        assert!(exchange(&client, "", "\r\n\r\n").starts_with("HTTP/1.1 200"));
        assert_eq!(count(&client).unwrap(), BYTES);
    });
}

#[test]
fn slow_upload_does_not_time_out() {
    const BYTES: usize = 16 << 20;
    let backend = |listener: TcpListener| {
        let (mut stream, _) = listener.accept().unwrap();
        exchange(&stream, "", "~~~~~~");
        write!(stream, "HTTP/1.1 200 OK\r\ncontent-length: {BYTES}\r\n\r\n").unwrap();
        stream.write_all(&vec![b'x'; BYTES]).unwrap();
    };

    with_backend(json!({"ironclad.io/timeout-seconds": "2"}), backend, |mut client| {
        write!(client, "PUT / HTTP/1.1\r\nhost: plain.example\r\ncontent-length: 6\r\n\r\n")
            .unwrap();

        for _ in 0..6 {
            std::thread::sleep(Duration::from_millis(500));
            client.write_all(b"~").unwrap();
        }

        assert!(exchange(&client, "", "\r\n\r\n").starts_with("HTTP/1.1 200"));
        client.read_exact(&mut vec![0; BYTES]).unwrap();
    });
}

#[test]
fn host_with_certificate_is_served_over_tls() {
    with_controller(&fake_cluster(&[start_backend()], json!({})), |http, https| {
        // Plain HTTP is redirected to HTTPS.
        let redirect = exchange(
            TcpStream::connect(http).unwrap(),
            "GET /a HTTP/1.1\nhost: shop.example\nconnection: close\n\n",
            "",
        );

        assert!(
            redirect.starts_with("HTTP/1.1 308")
                && redirect.contains("location: https://shop.example/a\r"),
            "{redirect}"
        );

        let redirect = exchange(
            TcpStream::connect(http).unwrap(),
            "GET / HTTP/1.0\nhost: shop.example:8080\n\n",
            "",
        );
        assert!(
            redirect.contains(&format!("location: https://shop.example:{}/\r", https.port())),
            "{redirect}"
        );

        let connect = |name| connect_tls(https, name, None);
        let response = exchange(
            connect("shop.example"),
            "GET / HTTP/1.1\nhost: shop.example\nconnection: close\n\n",
            "",
        );
        assert!(response.contains("x-forwarded-proto: https\r"), "{response}");

        // A host without a certificate gets the fallback certificate, which the client does not
        // trust.
        let rejected = connect("plain.example").write_all(b"GET / HTTP/1.1\r\n").unwrap_err();
        assert!(
            rejected.to_string().contains("UnknownIssuer"),
            "expected the fallback certificate: {rejected}"
        );
    });
}

#[test]
fn upgrades_and_rate_limits_work() {
    with_controller(
        &fake_cluster(&[start_backend()], json!({"ironclad.io/requests-per-second": "1"})),
        |http, _| {
            let mut stream = TcpStream::connect(http).unwrap();
            let upgrade =
                "GET / HTTP/1.1\nhost: plain.example\nconnection: upgrade\nupgrade: echo\n\n";
            let switching = exchange(&mut stream, upgrade, "\r\n\r\n");
            assert!(switching.starts_with("HTTP/1.1 101"), "{switching}");
            assert_eq!(exchange(&mut stream, "hello", "hello"), "hello");

            // The upgrade used up the limit of one request per second.
            let throttled = exchange(
                TcpStream::connect(http).unwrap(),
                "GET / HTTP/1.1\nhost: plain.example\nconnection: close\n\n",
                "",
            );
            assert!(throttled.starts_with("HTTP/1.1 429"), "{throttled}");
        },
    );
}

#[test]
fn restart_serves_open_connections_and_drains_long_lived_ones() {
    const REQUEST: &str = "GET / HTTP/1.1\nhost: plain.example\n\n";
    const UPGRADE: &str =
        "GET / HTTP/1.1\nhost: plain.example\nconnection: upgrade\nupgrade: echo\n\n";

    let api = fake_cluster(&[start_backend()], json!({}));
    let name = format!("ironclad-ingress-test-{:x}", rand::random::<u64>());
    let config = ingress::Config {
        http: free_address(),
        https: free_address(),
        metrics_listen: daemon::ListenAddress::NONE,
        drain_period_s: 4,
        ..ingress::Config::default()
    };

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let start_instance = || {
        let ctx = daemon::Context::new(CancellationToken::new());
        ctx.health.starting();
        runtime.block_on(daemon::handover::start(&name, &ctx));

        let config = config.clone();
        let channel = api.channel();
        let task_ctx = ctx.clone();
        runtime.spawn(async move { ingress::start(&config, channel, task_ctx).await });
        ctx
    };
    let connect = || {
        let stream = TcpStream::connect(config.http).unwrap();
        stream.set_read_timeout(Some(DEFAULT_TIMEOUT)).unwrap();
        stream
    };

    let old = start_instance();
    eventually_blocking(DEFAULT_TIMEOUT, "the first instance is ready", || {
        let current = runtime.block_on(daemon::handover::current_instance(&name));
        current.ok_or_else(|| anyhow::anyhow!("no instance"))
    })
    .unwrap();

    // Connections are accepted in order, so the old instance has the silent one too.
    let silent = connect();
    let kept_alive = connect();
    let tunnel = connect();
    exchange(&kept_alive, REQUEST, "HTTP/1.1 200");
    exchange(&tunnel, UPGRADE, "\r\n\r\n");

    let new = start_instance();
    let replaced = async { tokio::time::timeout(DEFAULT_TIMEOUT, old.shutdown.cancelled()).await };
    runtime.block_on(replaced).unwrap();

    for stream in [&silent, &kept_alive] {
        let response = exchange(stream, REQUEST, "");
        assert!(response.contains("HTTP/1.1 200"), "{response}");
        assert!(response.contains("connection: close"), "{response}");
    }
    assert_eq!(exchange(&tunnel, "hello", "hello"), "hello");

    // The end of the drain period closes the tunnel.
    let exited = async { tokio::time::timeout(DEFAULT_TIMEOUT, old.tasks.join()).await };
    runtime.block_on(exited).unwrap().unwrap();
    assert_eq!(exchange(&tunnel, "", ""), "");

    let response = exchange(connect(), REQUEST, "\r\n\r\n");
    assert!(response.starts_with("HTTP/1.1 200") && !response.contains("close"), "{response}");
    new.shutdown.cancel();
}

#[test]
fn ingress_with_unsupported_access_control_is_not_served() {
    let annotations = json!({"nginx.ingress.kubernetes.io/auth-type": "basic"});
    with_controller(&fake_cluster(&[start_backend()], annotations), |http, _| {
        let response = get(http, "/", "");
        assert!(response.starts_with("HTTP/1.1 403"), "{response}");
    });
}

#[test]
fn cookies_are_joined_and_rule_bypasses_are_blocked() {
    with_controller(&fake_cluster(&[start_backend()], json!({})), |http, _| {
        let get = |path: &str| {
            let headers = "connection: close\ncookie: a=1\ncookie: b=2\nupgrade: h2c";
            exchange(
                TcpStream::connect(http).unwrap(),
                &format!("GET {path} HTTP/1.1\nhost: plain.example\n{headers}\n\n"),
                "",
            )
        };

        let response = get("/a..b");
        assert!(response.contains("cookie: a=1; b=2") && !response.contains("h2c"), "{response}");
        assert!(get("/open/%2E.%2Fclosed").starts_with("HTTP/1.1 400"));
    });
}

/// Connects as a client that trusts only [`CERT`].
fn connect_tls(
    proxy: SocketAddr,
    name: &'static str,
    identity: Option<ClientIdentity>,
) -> impl std::io::Read + std::io::Write {
    let tls = ClientTls { ca: CERT.to_owned(), identity, server_name: None };
    let config = client_tls_config(&tls, ServerVerification::Verify).unwrap();
    let client = rustls::ClientConnection::new(Arc::new(config), name.try_into().unwrap()).unwrap();
    rustls::StreamOwned::new(client, TcpStream::connect(proxy).unwrap())
}

/// Sends a GET request for `plain.example`. Each line of `headers` ends with `\n`.
fn get(proxy: SocketAddr, target: &str, headers: &str) -> String {
    let request =
        format!("GET {target} HTTP/1.1\nhost: plain.example\nconnection: close\n{headers}\n");
    exchange(TcpStream::connect(proxy).unwrap(), &request, "")
}

#[test]
fn every_spelling_of_a_path_matches_its_rule_and_is_forwarded_normalized() {
    // Only `/admin` has a rule, so a request that misses it gets 404.
    let api = fake_cluster(&[start_backend()], json!({}));
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let path = json!({"pathType": "Prefix", "path": "/admin", "backend": backend});
    api.put(
        "networking.k8s.io",
        "ingresses",
        json!({
            "metadata": {"namespace": "ns", "name": "web"},
            "spec": {"rules": [{"host": "plain.example", "http": {"paths": [path]}}]},
        }),
    );

    with_controller(&api, |http, _| {
        for (target, forwarded) in [
            ("//admin", "/admin"),
            ("/./admin", "/admin"),
            ("/x/../admin", "/admin"),
            ("/x/%2e%2e/admin", "/admin"),
            ("/%61dmin", "/admin"),
            ("http://plain.example//admin", "/admin"),
            ("//admin/a%2fb?next=//x/../%61", "/admin/a%2fb?next=//x/../%61"),
        ] {
            let response = get(http, target, "");
            assert!(
                response.contains(&format!("GET {forwarded} HTTP/1.1")),
                "{target}: {response}"
            );
        }

        for (target, status) in
            [("/admin/../x", 404), ("/admin%2Fx", 400), ("/admin;x", 400), ("/admin/%zz", 400)]
        {
            let response = get(http, target, "");
            assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{target}: {response}");
        }
    });
}

#[test]
fn client_supplied_proxy_headers_do_not_reach_the_backend() {
    with_controller(&fake_cluster(&[start_backend()], json!({})), |http, _| {
        for name in [
            "Forwarded",
            "X-Forwarded-For",
            "X-Forwarded-Port",
            "X-Forwarded-Client-Cert",
            "X_Forwarded_For",
            "X-Forwarded_Proto",
            "X.Forwarded.Host",
            "X-Real-IP",
            "X_Real_IP",
            "Proxy",
            "X-Original-URL",
            "X-Rewrite-URL",
        ] {
            let response = get(http, "/", &format!("{name}: spoofed\n"));
            assert!(response.contains("x-forwarded-for: 127.0.0.1"), "{name}: {response}");
            assert!(!response.contains("spoofed"), "{name}: {response}");
        }

        for name in ["api_key", "proxy-status", "x-forward"] {
            let response = get(http, "/", &format!("{name}: kept\n"));
            assert!(response.contains(&format!("{name}: kept")), "{response}");
        }
    });
}

#[test]
fn slow_backend_returns_504() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = silent.local_addr().unwrap().port();
    with_controller(
        &fake_cluster(&[port], json!({"ironclad.io/timeout-seconds": "1"})),
        |http, _| {
            let response = exchange(
                TcpStream::connect(http).unwrap(),
                "GET / HTTP/1.1\nhost: plain.example\n\n",
                "\r\n",
            );
            assert!(response.starts_with("HTTP/1.1 504"), "{response}");
        },
    );
}

#[test]
fn no_request_fails_while_the_routes_change() {
    let backend_ports = [start_backend(), start_backend()];
    let api = fake_cluster(&backend_ports[..1], json!({}));
    let name = format!("web-{}", backend_ports[0]);
    let mut slice = api.get("discovery.k8s.io", "endpointslices", "ns", &name).unwrap();

    with_controller(&api.clone(), move |http, _| {
        let client = TcpStream::connect(http).unwrap();
        for port in backend_ports.iter().cycle().take(20) {
            slice["ports"][0]["port"] = json!(port);
            api.put("discovery.k8s.io", "endpointslices", slice.clone());

            let reaches_new_backend = |_| {
                let response = exchange(
                    &client,
                    "POST / HTTP/1.1\nhost: plain.example\ncontent-length: 1\n\n!",
                    "\r\n",
                );
                assert!(response.starts_with("HTTP/1.1 200"), "{response}");

                exchange(&client, "", "!").contains(&format!("x-pod: {port}\r"))
            };
            assert!((0..100_000).any(reaches_new_backend), "the change has no effect");
        }
    });
}

#[test]
fn grpc_passes_with_its_authority_streams_and_trailers() {
    use tonic_health::ServingStatus::{NotServing, Serving};
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_client::HealthClient;

    let backend_address = free_address();
    let api = fake_cluster(&[backend_address.port()], json!({}));
    let spec = json!({"ports": [{"name": "http", "port": 80, "appProtocol": "kubernetes.io/h2c"}]});
    api.put("", "services", json!({"metadata": {"namespace": "ns", "name": "web"}, "spec": spec}));
    let calls = async move |http| {
        let (reporter, health) = tonic_health::server::health_reporter();
        let service = tower::ServiceExt::map_request(
            health,
            |request: http::Request<hyper::body::Incoming>| {
                assert_eq!(request.uri().host(), Some("plain.example"));
                request
            },
        );

        let listener = tokio::net::TcpListener::bind(backend_address).await.unwrap();
        tokio::spawn(daemon::net::server::serve(
            listener,
            None,
            service,
            daemon::Context::new(CancellationToken::new()),
        ));

        let endpoint = tonic::transport::Endpoint::new(format!("http://{http}")).unwrap();
        let mut client = HealthClient::new(
            endpoint.origin("http://plain.example".parse().unwrap()).connect_lazy(),
        );
        let check_request = |service: &str| HealthCheckRequest { service: service.into() };

        // Unary calls keep their `grpc-status`, on success and on error.
        assert_eq!(
            client.check(check_request("")).await.unwrap().metadata().get("grpc-status").unwrap(),
            "0"
        );

        assert_eq!(
            client.check(check_request("other")).await.unwrap_err().code(),
            tonic::Code::NotFound
        );

        // Streamed messages arrive as they are sent.
        let mut updates = client.watch(check_request("")).await.unwrap().into_inner();
        assert_eq!(updates.message().await.unwrap().unwrap().status(), Serving.into());
        reporter.set_service_status("", NotServing).await;
        assert_eq!(updates.message().await.unwrap().unwrap().status(), NotServing.into());
    };
    with_controller(&api, move |http, _| tokio::runtime::Handle::current().block_on(calls(http)));
}

#[test]
fn requests_are_logged_without_their_queries_and_counted() {
    let file = format!("{}/access-{}.log", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    std::fs::create_dir_all(env!("CARGO_TARGET_TMPDIR")).unwrap();

    let log =
        LogConfig { format: Format::Json, file: Some(file.clone().into()), ..LogConfig::default() };
    daemon::telemetry::init(&log).unwrap();

    // Columns: host, matching Ingress, expected status.
    let served = ("plain.example", "ns/web", 200);
    let requests = [served, ("x", "", 404), served];
    let metrics = with_controller(&fake_cluster(&[start_backend()], json!({})), move |http, _| {
        // Use one connection, to exercise its cached counter.
        let client = TcpStream::connect(http).unwrap();
        client.set_read_timeout(Some(Duration::from_secs(10))).unwrap();

        for (host, _, status) in requests {
            let request = format!("GET /logged?secret HTTP/1.1\nhost: {host}\n\n");
            exchange(&client, &request, &format!("HTTP/1.1 {status}"));
        }
    });

    for count in [
        r#"{status="200",kind="Ingress",route="ns/web"} 2"#,
        r#"{status="404",kind="",route=""} 1"#,
    ] {
        assert!(metrics.contains(&format!("ingress_requests_total{count}\n")), "{metrics}");
    }

    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::remove_file(&file).unwrap();

    // Other tests of this process log there too.
    let lines: Vec<&str> = text.lines().filter(|line| line.contains("/logged")).collect();
    assert_eq!(lines.len(), requests.len(), "{text}");

    for (line, (host, ingress, status)) in lines.into_iter().zip(requests) {
        let fields = serde_json::from_str::<Value>(line).unwrap()["fields"].take();
        let received = ["method", "host", "path", "route", "status"].map(|key| &fields[key]);
        assert_eq!(json!(received), json!(["GET", host, "/logged", ingress, status]));
        assert!(fields["peer"].as_str().unwrap().starts_with("127.0.0.1"), "{line}");
        assert!(!fields["ms"].is_null(), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ingresses_that_cannot_be_served_get_events() {
    let annotations =
        json!({"haproxy.org/allow-list": "10.0.0.1", "haproxy.org/path-rewrite": "/"});
    let api = fake_cluster(&[start_backend()], annotations);
    let put_ingress = |name: &str, spec: Value| {
        let ingress = json!({"metadata": {"namespace": "ns", "name": name}, "spec": spec});
        api.put("networking.k8s.io", "ingresses", ingress);
    };
    let backend =
        |service: &str, port: u16| json!({"service": {"name": service, "port": {"number": port}}});

    let metadata = |name: &str| json!({"namespace": "ns", "name": name});
    api.put(
        "",
        "services",
        json!({"metadata": metadata("idle"), "spec": {"ports": [{"port": 80}]}}),
    );
    api.put("", "secrets", json!({"metadata": metadata("empty")}));
    api.put("networking.k8s.io", "ingressclasses", json!({"metadata": {"name": "traefik"}}));

    put_ingress("class", json!({"ingressClassName": "nginx"}));
    put_ingress(
        "elsewhere",
        json!({"ingressClassName": "traefik", "defaultBackend": backend("gone", 80)}),
    );
    put_ingress("service", json!({"defaultBackend": backend("gone", 80)}));
    put_ingress("port", json!({"defaultBackend": backend("web", 81)}));
    put_ingress("endpoints", json!({"defaultBackend": backend("idle", 80)}));
    put_ingress("secrets", json!({"tls": [{"secretName": "gone"}, {"secretName": "empty"}]}));

    let path = json!({"pathType": "Prefix", "path": "/", "backend": backend("web", 80)});
    put_ingress("web2", json!({"rules": [{"host": "plain.example", "http": {"paths": [path]}}]}));

    // Another program has the HTTPS port, which matters only to Ingresses with TLS.
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let config = ingress::Config {
        http: free_address(),
        https: taken.local_addr().unwrap(),
        ..ingress::Config::default()
    };
    let ctx = daemon::Context::new(CancellationToken::new());
    let channel = api.channel();
    let task_ctx = ctx.clone();
    ctx.tasks
        .spawn_critical("ingress", async move { ingress::start(&config, channel, task_ctx).await });

    let wanted = [
        "class IngressClassNotFound",
        "endpoints NoReadyEndpoints",
        "port ServicePortNotFound",
        "secrets InvalidCertificate",
        "secrets PortUnavailable",
        "secrets SecretNotFound",
        "service ServiceNotFound",
        "web AccessControlUnsupported",
        "web AnnotationsIgnored",
        "web PortUnavailable",
        "web2 AccessControlInvalid",
        "web2 PathConflict",
    ];
    let recorded = api.wait_for(|api| api.all("", "events").len() >= wanted.len());
    let _ = tokio::time::timeout(Duration::from_secs(20), recorded).await;

    let describe = |event: &Value| {
        format!("{} {}", event["involvedObject"]["name"], event["reason"]).replace('"', "")
    };
    let mut events: Vec<String> = api.all("", "events").iter().map(describe).collect();
    events.sort();
    assert_eq!(events, wanted);

    let class = api.get("networking.k8s.io", "ingressclasses", "", "ironclad").unwrap();
    assert_eq!(class["spec"]["controller"], "ironclad.io/ingress");
    assert_eq!(
        class["metadata"]["annotations"]["ingressclass.kubernetes.io/is-default-class"],
        "true"
    );
    ctx.shutdown.cancel();
}

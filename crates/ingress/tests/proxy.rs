//! Real requests through the controller to real servers, with a cluster that is only said to be there.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // a test as a whole

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use daemon::telemetry::{Format, Log};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use serde_json::{Value, json};
use testkit::fake_api::FakeApi;
use tokio_util::sync::CancellationToken;

/// A certificate for `shop.example`, made by openssl for a hundred years.
const CERT: &str = include_str!("shop.crt");
const KEY: &str = include_str!("shop.key");

/// A server that tells its clients what they have said: it answers with the head of the request. To an upgrade it agrees, and
/// then echoes.
fn pod() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            std::thread::spawn(move || serve(&stream.unwrap()));
        }
    });
    port
}

fn serve(mut stream: &TcpStream) {
    let mut reader = BufReader::new(stream);
    loop {
        let (mut head, mut length) = (String::new(), 0);
        while !head.ends_with("\r\n\r\n") {
            if reader.read_line(&mut head).unwrap_or(0) == 0 {
                return;
            }
        }
        for line in head.lines() {
            if let Some(text) = line.strip_prefix("content-length: ") {
                length = text.parse().unwrap();
            }
        }
        let mut body = vec![0; length];
        reader.read_exact(&mut body).unwrap();
        if head.contains("upgrade: echo") {
            let agreed =
                "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n";
            stream.write_all(agreed.as_bytes()).unwrap();
            let mut said = [0; 64];
            while let Ok(n @ 1..) = reader.read(&mut said) {
                stream.write_all(&said[..n]).unwrap();
            }
            return;
        }
        let text = format!("{head}{}", String::from_utf8_lossy(&body));
        let port = stream.local_addr().unwrap().port();
        let answer = format!(
            "HTTP/1.1 200 OK\r\nx-pod: {port}\r\ncontent-length: {}\r\n\r\n{text}",
            text.len()
        );
        stream.write_all(answer.as_bytes()).unwrap();
    }
}

fn free() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

/// A cluster with a Service `web` behind which these ports are, and an Ingress for it.
fn cluster(ports: &[u16], annotations: Value) -> FakeApi {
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
fn with(api: &FakeApi, test: impl FnOnce(SocketAddr, SocketAddr) + Send + 'static) -> String {
    let (http, https) = (free(), free());
    let config = ingress::Config {
        http: http.to_string(),
        https: https.to_string(),
        addresses: vec!["192.0.2.1".into()],
        access_log: true,
        ..ingress::Config::default()
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let ctx = daemon::Context::new(CancellationToken::new());
    runtime.block_on(async {
        let (channel, inner) = (api.channel(), ctx.clone());
        ctx.tasks.part("ingress", async move { ingress::start(&config, channel, inner).await });
        let done = tokio::task::spawn_blocking(move || {
            while TcpStream::connect(http).is_err() || TcpStream::connect(https).is_err() {
                std::thread::sleep(Duration::from_millis(5));
            }
            test(http, https);
        });
        done.await.unwrap();
        ctx.shutdown.cancel();
    });
    ctx.metrics.render()
}

/// Sends a request and returns all that is answered before the server closes or `end` is seen.
fn ask(mut stream: impl std::io::Read + std::io::Write, request: &str, end: &str) -> String {
    stream.write_all(request.replace('\n', "\r\n").as_bytes()).unwrap();
    let (mut answer, mut byte) = (Vec::new(), [0]);
    while let Ok(1) = stream.read(&mut byte) {
        answer.push(byte[0]);
        if !end.is_empty() && answer.ends_with(end.as_bytes()) {
            break;
        }
    }
    String::from_utf8(answer).unwrap()
}

#[test]
fn a_request_reaches_a_pod_and_says_who_asks() {
    // One of the pods is not there: it does not count as long as another is.
    let api = cluster(&[pod(), free().port()], json!({}));
    with(&api, |http, _| {
        for _ in 0..8 {
            let answer = ask(
                TcpStream::connect(http).unwrap(),
                "POST /a?b HTTP/1.1\nhost: plain.example\nx-forwarded-for: 1.2.3.4\nconnection: close, x-own\nx-own: 1\ncontent-length: 4\n\nbody",
                "",
            );
            assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
            for said in [
                "POST /a?b ",
                "host: plain.example",
                "x-forwarded-for: 127.0.0.1",
                "x-forwarded-proto: http\r",
                "\r\n\r\nbody",
            ] {
                assert!(answer.contains(said), "{said}: {answer}");
            }
            assert!(!answer.contains("x-own"), "{answer}");
        }
        let unknown = ask(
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
fn a_connection_that_a_pod_closes_costs_only_what_may_not_be_asked_twice() {
    // It answers the first request of a connection, and closes when it has read the second.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for (nth, stream) in listener.incoming().flatten().enumerate() {
            ask(&stream, "", "\r\n\r\n");
            ask(&stream, &format!("HTTP/1.1 200 OK\ncontent-length: 2\n\n{nth}!"), "\r\n\r\n");
        }
    });
    with(&cluster(&[port], json!({})), |http, _| {
        let client = TcpStream::connect(http).unwrap();
        for expected in ["0!", "1!"] {
            let answer = ask(&client, "GET / HTTP/1.1\nhost: plain.example\n\n", "!");
            assert!(answer.ends_with(expected), "{answer}");
        }
        let answer = ask(&client, "POST / HTTP/1.1\nhost: plain.example\n\n", "\r\n");
        assert!(answer.starts_with("HTTP/1.1 502"), "{answer}");
    });
}

/// A pod that does `work` with its connections, and behind it a client's connection for `test`.
fn between(
    annotations: Value,
    work: impl FnOnce(TcpListener) + Send + 'static,
    test: impl FnOnce(TcpStream) + Send + 'static,
) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let api = cluster(&[listener.local_addr().unwrap().port()], annotations);
    let pod = std::thread::spawn(move || work(listener));
    with(&api, |http, _| {
        let client = TcpStream::connect(http).unwrap();
        client.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        test(client);
    });
    pod.join().unwrap();
}

#[test]
fn one_connection_serves_answers_of_every_form_and_is_replaced_when_it_was_closed() {
    const ANSWERS: [(&str, &str); 4] = [
        ("200 OK\ncontent-length: 2\n\na!", "a!"),
        ("200 OK\ntransfer-encoding: chunked\n\n1\nb\n1\n!\n0\n\n", "0\r\n\r\n"),
        ("204 No Content\n\n", "\r\n\r\n"),
        ("200 OK\ncontent-length: 2\n\nc!", "c!"),
    ];
    let (tell, closed) = std::sync::mpsc::channel();
    let pod = move |listener: TcpListener| {
        for _ in 0..2 {
            let (stream, _) = listener.accept().unwrap();
            for (answer, _) in ANSWERS {
                assert!(ask(&stream, "", "said").starts_with("POST"));
                (&stream)
                    .write_all(format!("HTTP/1.1 {answer}").replace('\n', "\r\n").as_bytes())
                    .unwrap();
            }
            drop(stream);
            tell.send(()).unwrap();
        }
    };
    between(json!({}), pod, move |client| {
        for _ in 0..2 {
            for (_, end) in ANSWERS {
                let request = "POST / HTTP/1.1\nhost: plain.example\ncontent-length: 4\n\nsaid";
                let answer = ask(&client, request, end);
                assert!(answer.starts_with("HTTP/1.1 20") && answer.ends_with(end), "{answer}");
            }
            closed.recv().unwrap();
            // Or the next request could be on its way before the end of the connection is known.
            std::thread::sleep(Duration::from_millis(200));
        }
    });
}

#[test]
fn an_upload_goes_on_while_the_client_does_not_read_the_answer() {
    /// More than all buffers on the way hold.
    const BYTES: u64 = 64 << 20;
    let send = |mut to: &TcpStream| std::io::copy(&mut std::io::repeat(b'x').take(BYTES), &mut to);
    let count = |from: &TcpStream| std::io::copy(&mut from.take(BYTES), &mut std::io::sink());
    let pod = move |listener: TcpListener| {
        let (stream, _) = listener.accept().unwrap();
        ask(&stream, "", "\r\n\r\n");
        write!(&stream, "HTTP/1.1 200 OK\r\ncontent-length: {BYTES}\r\n\r\n").unwrap();
        std::thread::scope(|both| {
            both.spawn(|| send(&stream).unwrap());
            assert_eq!(count(&stream).unwrap(), BYTES);
        });
    };
    between(json!({}), pod, move |client| {
        client.set_write_timeout(Some(Duration::from_secs(20))).unwrap();
        write!(&client, "PUT / HTTP/1.1\r\nhost: plain.example\r\ncontent-length: {BYTES}\r\n\r\n")
            .unwrap();
        send(&client).unwrap();
        assert!(ask(&client, "", "\r\n\r\n").starts_with("HTTP/1.1 200"));
        assert_eq!(count(&client).unwrap(), BYTES);
    });
}

#[test]
fn a_slow_upload_is_not_a_slow_pod_and_a_long_answer_arrives() {
    const BYTES: usize = 16 << 20;
    let pod = |listener: TcpListener| {
        let (mut stream, _) = listener.accept().unwrap();
        ask(&stream, "", "~~~~~~");
        write!(stream, "HTTP/1.1 200 OK\r\ncontent-length: {BYTES}\r\n\r\n").unwrap();
        stream.write_all(&vec![b'x'; BYTES]).unwrap();
    };
    between(json!({"ironclad.io/timeout-seconds": "2"}), pod, |mut client| {
        write!(client, "PUT / HTTP/1.1\r\nhost: plain.example\r\ncontent-length: 6\r\n\r\n")
            .unwrap();
        for _ in 0..6 {
            std::thread::sleep(Duration::from_millis(500));
            client.write_all(b"~").unwrap();
        }
        assert!(ask(&client, "", "\r\n\r\n").starts_with("HTTP/1.1 200"));
        client.read_exact(&mut vec![0; BYTES]).unwrap();
    });
}

#[test]
fn a_host_with_a_certificate_is_served_over_tls() {
    with(&cluster(&[pod()], json!({})), |http, https| {
        let plain = ask(
            TcpStream::connect(http).unwrap(),
            "GET /a HTTP/1.1\nhost: shop.example\nconnection: close\n\n",
            "",
        );
        assert!(
            plain.starts_with("HTTP/1.1 308")
                && plain.contains("location: https://shop.example/a\r"),
            "{plain}"
        );
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(CERT.as_bytes()).unwrap()).unwrap();
        let config =
            rustls::ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
        let connect = |name: &'static str| {
            let name = ServerName::try_from(name).unwrap();
            let client = rustls::ClientConnection::new(Arc::new(config.clone()), name).unwrap();
            rustls::StreamOwned::new(client, TcpStream::connect(https).unwrap())
        };
        let answer = ask(
            connect("shop.example"),
            "GET / HTTP/1.1\nhost: shop.example\nconnection: close\n\n",
            "",
        );
        assert!(answer.contains("x-forwarded-proto: https\r"), "{answer}");
        let refused = connect("plain.example").write_all(b"GET / HTTP/1.1\r\n").unwrap_err();
        assert!(refused.to_string().contains("UnknownIssuer"), "a makeshift is shown: {refused}");
    });
}

#[test]
fn protocols_can_change_and_clients_are_limited() {
    with(&cluster(&[pod()], json!({"ironclad.io/requests-per-second": "1"})), |http, _| {
        let mut stream = TcpStream::connect(http).unwrap();
        let upgrade = "GET / HTTP/1.1\nhost: plain.example\nconnection: upgrade\nupgrade: echo\n\n";
        let agreed = ask(&mut stream, upgrade, "\r\n\r\n");
        assert!(agreed.starts_with("HTTP/1.1 101"), "{agreed}");
        assert_eq!(ask(&mut stream, "hello", "hello"), "hello");
        let more = ask(
            TcpStream::connect(http).unwrap(),
            "GET / HTTP/1.1\nhost: plain.example\nconnection: close\n\n",
            "",
        );
        assert!(more.starts_with("HTTP/1.1 429"), "{more}");
    });
}

#[test]
fn cookies_are_joined_and_no_way_leads_around_the_rules() {
    with(&cluster(&[pod()], json!({})), |http, _| {
        let get = |path: &str| {
            let more = "connection: close\ncookie: a=1\ncookie: b=2\nupgrade: h2c";
            ask(
                TcpStream::connect(http).unwrap(),
                &format!("GET {path} HTTP/1.1\nhost: plain.example\n{more}\n\n"),
                "",
            )
        };
        let answer = get("/a..b");
        assert!(answer.contains("cookie: a=1; b=2") && !answer.contains("h2c"), "{answer}");
        assert!(get("/open/%2E./closed").starts_with("HTTP/1.1 400"));
    });
}

#[test]
fn a_pod_that_takes_too_long_is_given_up() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = silent.local_addr().unwrap().port();
    with(&cluster(&[port], json!({"ironclad.io/timeout-seconds": "1"})), |http, _| {
        let answer = ask(
            TcpStream::connect(http).unwrap(),
            "GET / HTTP/1.1\nhost: plain.example\n\n",
            "\r\n",
        );
        assert!(answer.starts_with("HTTP/1.1 504"), "{answer}");
    });
}

#[test]
fn no_request_fails_while_the_routes_change() {
    let pods = [pod(), pod()];
    let api = cluster(&pods[..1], json!({}));
    let name = format!("web-{}", pods[0]);
    let mut slice = api.get("discovery.k8s.io", "endpointslices", "ns", &name).unwrap();
    with(&api.clone(), move |http, _| {
        let client = TcpStream::connect(http).unwrap();
        for port in pods.iter().cycle().take(20) {
            slice["ports"][0]["port"] = json!(port);
            api.put("discovery.k8s.io", "endpointslices", slice.clone());
            let reaches_it = |_| {
                let answer = ask(
                    &client,
                    "POST / HTTP/1.1\nhost: plain.example\ncontent-length: 1\n\n!",
                    "\r\n",
                );
                assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
                ask(&client, "", "!").contains(&format!("x-pod: {port}\r"))
            };
            assert!((0..100_000).any(reaches_it), "the change has no effect");
        }
    });
}

#[test]
fn grpc_passes_with_its_authority_streams_and_trailers() {
    use tonic_health::ServingStatus::{NotServing, Serving};
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_client::HealthClient;

    let pod = free();
    let api = cluster(&[pod.port()], json!({}));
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
        let listener = tokio::net::TcpListener::bind(pod).await.unwrap();
        tokio::spawn(daemon::net::server::serve(
            listener,
            None,
            service,
            daemon::Context::new(CancellationToken::new()),
        ));
        let edge = tonic::transport::Endpoint::new(format!("http://{http}")).unwrap();
        let mut client =
            HealthClient::new(edge.origin("http://plain.example".parse().unwrap()).connect_lazy());
        let of = |service: &str| HealthCheckRequest { service: service.into() };
        assert_eq!(client.check(of("")).await.unwrap().metadata().get("grpc-status").unwrap(), "0");
        assert_eq!(client.check(of("other")).await.unwrap_err().code(), tonic::Code::NotFound);
        let mut news = client.watch(of("")).await.unwrap().into_inner();
        assert_eq!(news.message().await.unwrap().unwrap().status(), Serving.into());
        reporter.set_service_status("", NotServing).await;
        assert_eq!(news.message().await.unwrap().unwrap().status(), NotServing.into());
    };
    with(&api, move |http, _| tokio::runtime::Handle::current().block_on(calls(http)));
}

#[test]
fn requests_are_logged_without_their_queries_and_counted() {
    let file = format!("{}/access-{}.log", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    std::fs::create_dir_all(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let log = Log { format: Format::Json, file: file.clone(), ..Log::default() };
    daemon::telemetry::start(&log).unwrap();
    let served = ("plain.example", "ns/web", 200);
    let requests = [served, ("x", "", 404), served];
    let metrics = with(&cluster(&[pod()], json!({})), move |http, _| {
        // One connection, which remembers the counter that it needed last.
        let client = TcpStream::connect(http).unwrap();
        client.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        for (host, _, status) in requests {
            let request = format!("GET /logged?secret HTTP/1.1\nhost: {host}\n\n");
            ask(&client, &request, &format!("HTTP/1.1 {status}"));
        }
    });
    for count in [r#"{ingress="ns/web",status="200"} 2"#, r#"{ingress="",status="404"} 1"#] {
        assert!(metrics.contains(&format!("ingress_requests_total{count}\n")), "{metrics}");
    }
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::remove_file(&file).unwrap();
    // Other tests of this process log there too.
    let lines: Vec<&str> = text.lines().filter(|line| line.contains("/logged")).collect();
    assert_eq!(lines.len(), requests.len(), "{text}");
    for (line, (host, ingress, status)) in lines.into_iter().zip(requests) {
        let fields = serde_json::from_str::<Value>(line).unwrap()["fields"].take();
        let said = ["method", "host", "path", "ingress", "status"].map(|key| &fields[key]);
        assert_eq!(json!(said), json!(["GET", host, "/logged", ingress, status]));
        assert!(fields["peer"].as_str().unwrap().starts_with("127.0.0.1"), "{line}");
        assert!(!fields["ms"].is_null(), "{line}");
    }
}

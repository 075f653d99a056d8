//! The data plane's settings, and its handling of failed endpoints.

use std::time::Instant;

use kinds::route_traffic::FailureKind;

use super::annotations::assert_response;
use super::*;

#[test]
fn client_address_comes_from_a_trusted_proxy() {
    let annotations =
        json!({"nginx.ingress.kubernetes.io/allowlist-source-range": "198.51.100.0/24"});
    let api = fake_cluster(&[start_backend()], annotations);
    let config = |trusted: &str, proxy_protocol| ingress::Config {
        trusted_proxies: trusted.parse().unwrap(),
        proxy_protocol,
        ..ingress::Config::default()
    };
    let forwarded = "x-forwarded-for: 198.51.100.7\n";

    with_config(&api, config("10.0.0.0/8", false), |http, _| {
        assert_response(&get(http, "/", forwarded), 403, &[])
    });
    with_config(&api, config("127.0.0.0/8", false), |http, _| {
        assert_response(&get(http, "/", forwarded), 200, &["x-real-ip: 198.51.100.7\r"]);
    });

    with_config(&api, config("127.0.0.0/8", true), move |http, _| {
        let send = |client: &str| {
            let request = format!(
                "PROXY TCP4 {client} 10.0.0.1 9 80\nGET / HTTP/1.0\nhost: plain.example\n{forwarded}\n"
            );
            exchange(TcpStream::connect(http).unwrap(), &request, "")
        };
        assert_response(&send("198.51.100.8"), 200, &["x-real-ip: 198.51.100.8\r"]);
        assert_response(&send("127.0.0.2"), 403, &[]);
        assert_eq!(get(http, "/", ""), "");
    });
}

#[test]
fn text_is_compressed_for_clients_that_accept_it() {
    let config = ingress::Config { compression: true, ..ingress::Config::default() };
    with_config(&fake_cluster(&[start_backend()], json!({})), config, |http, _| {
        let path = "/long".repeat(100);
        assert_response(&get(http, &path, "accept-encoding: gzip;q=0\n"), 200, &[&path]);

        let mut client = BufReader::new(TcpStream::connect(http).unwrap());
        write!(
            client.get_mut(),
            "GET {path} HTTP/1.0\r\nhost: plain.example\r\naccept-encoding: br, gzip\r\n\r\n"
        )
        .unwrap();
        let head = Vec::from_iter(
            client.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()),
        );
        assert!(head.contains(&"Content-Encoding: gzip".to_owned()), "{head:?}");
        assert!(
            std::io::read_to_string(flate2::read::GzDecoder::new(client)).unwrap().contains(&path)
        );
    });
}

#[test]
fn path_normalization_can_be_turned_off() {
    with_controller(
        &fake_cluster(&[start_backend()], json!({"ironclad.io/normalize-path": "false"})),
        |http, _| {
            assert_response(&get(http, "/bucket//a/../%62", ""), 200, &["GET /bucket//a/../%62 "]);
            assert_response(&get(http, "/admin%2Fy/../secret", ""), 400, &[]);
        },
    );
}

#[test]
fn endpoint_that_does_not_answer_delays_only_one_request() {
    // A listener with a full backlog drops connection attempts, as a dead node does.
    let dead = TcpListener::bind("127.0.0.1:0").unwrap();
    nix::sys::socket::listen(&dead, nix::sys::socket::Backlog::new(0).unwrap()).unwrap();
    let _queued = TcpStream::connect(dead.local_addr().unwrap()).unwrap();

    with_controller(
        &fake_cluster(&[start_backend(), dead.local_addr().unwrap().port()], json!({})),
        |http, _| {
            let is_delayed = |_: &u32| {
                let started = Instant::now();
                assert_response(&get(http, "/", ""), 200, &[]);
                started.elapsed() >= Duration::from_secs(2)
            };
            assert_eq!((0..40).filter(is_delayed).count(), 1);
        },
    );
}

#[test]
fn clients_outside_an_allowlist_are_no_failure_of_the_site() {
    let annotations =
        json!({"nginx.ingress.kubernetes.io/allowlist-source-range": "198.51.100.0/24"});
    let api = fake_cluster(&[start_backend()], annotations);
    let config = ingress::Config {
        trusted_proxies: "127.0.0.0/8".parse().unwrap(),
        ..ingress::Config::default()
    };
    let ctx = daemon::Context::new(CancellationToken::new());
    let traffic: ingress::Traffic = ctx.metrics.get_or_register();

    with_context(&ctx, api.channel(), config, move |http, _| {
        assert_response(&get(http, "/", "x-forwarded-for: 198.51.100.7\n"), 200, &[]);
        for _ in 0..20 {
            assert_response(&get(http, "/", ""), 403, &[]);
        }

        assert_eq!(counted_failure(&traffic, 21), None);
    });
}

/// Waits until the only route has had this many requests, and returns how they fail.
fn counted_failure(traffic: &ingress::Traffic, requests: u32) -> Option<FailureKind> {
    let route = eventually_blocking(DEFAULT_TIMEOUT, "all requests are counted", || {
        let counted = traffic.report().into_iter().find(|route| route.requests >= requests);
        counted.ok_or_else(|| anyhow::anyhow!("{:?}", traffic.report()))
    });
    route.unwrap().failure.map(|failure| failure.kind)
}

#[test]
fn truncated_responses_are_a_failure_of_the_site() {
    use std::io::{BufRead as _, Write as _};

    let backend = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let api = fake_cluster(&[backend.local_addr().unwrap().port()], json!({}));
    std::thread::spawn(move || {
        for mut stream in backend.incoming().flatten() {
            let mut lines = std::io::BufReader::new(&stream).lines().map_while(Result::ok);
            if lines.any(|line| line.is_empty()) {
                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 99\r\n\r\nshort").unwrap();
            }
        }
    });

    let ctx = daemon::Context::new(CancellationToken::new());
    let traffic: ingress::Traffic = ctx.metrics.get_or_register();
    with_context(&ctx, api.channel(), ingress::Config::default(), move |http, _| {
        for _ in 0..20 {
            get(http, "/", "");
        }
        assert_eq!(counted_failure(&traffic, 20), Some(FailureKind::Truncated));
    });
}

#[test]
fn abandoned_post_is_an_error_once_its_body_is_complete() {
    use std::io::{Read as _, Write as _};

    let silent_backend = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let api = fake_cluster(&[silent_backend.local_addr().unwrap().port()], json!({}));

    let ctx = daemon::Context::new(CancellationToken::new());
    let traffic: ingress::Traffic = ctx.metrics.get_or_register();
    with_context(&ctx, api.channel(), ingress::Config::default(), move |http, _| {
        for body in ["{", "{}"] {
            let mut client = std::net::TcpStream::connect(http).unwrap();
            write!(
                client,
                "POST / HTTP/1.1\r\nhost: plain.example\r\ncontent-length: 2\r\n\r\n{body}"
            )
            .unwrap();
            client.set_read_timeout(Some(std::time::Duration::from_secs(3))).unwrap();
            client.read(&mut [0]).unwrap_err();
        }

        let route = eventually_blocking(DEFAULT_TIMEOUT, "an error is counted", || {
            let counted = traffic.report().into_iter().find(|route| route.errors > 0);
            counted.ok_or_else(|| anyhow::anyhow!("{:?}", traffic.report()))
        });
        assert_eq!(route.unwrap().errors, 1);
    });
}

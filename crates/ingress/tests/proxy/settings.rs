//! The data plane's settings, and its handling of failed endpoints.

use std::time::Instant;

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

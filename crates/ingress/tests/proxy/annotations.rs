//! The annotations of ingress-nginx, as a client and a backend see them.

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use super::*;

/// Creates a cluster whose Ingress has these annotations of ingress-nginx.
fn cluster(ports: &[u16], annotations: &[(&str, &str)]) -> FakeApi {
    let qualified = annotations
        .iter()
        .map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), *value));
    fake_cluster(ports, qualified.collect())
}

fn put_secret(api: &FakeApi, name: &str, key: &str, text: &str) {
    let data = json!({key: k8s_openapi::ByteString(text.into())});
    api.put("", "secrets", json!({"metadata": {"namespace": "ns", "name": name}, "data": data}));
}

#[track_caller]
pub(super) fn assert_response(response: &str, status: u16, parts: &[&str]) {
    assert_eq!(response.split(' ').nth(1), Some(&*status.to_string()), "{response}");
    for part in parts {
        assert!(response.contains(part), "{part}: {response}");
    }
}

fn header<'a>(response: &'a str, name: &str) -> Option<&'a str> {
    response.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

#[test]
fn rewrite_cannot_leave_its_target_directory() {
    let api = cluster(
        &[start_backend()],
        &[("rewrite-target", "/files/$1"), ("upstream-vhost", "inner")],
    );
    let mut ingress = api.get("networking.k8s.io", "ingresses", "ns", "web").unwrap();
    ingress["spec"]["rules"][1]["http"]["paths"][0]["path"] = "/static/?(.*)".into();
    api.put("networking.k8s.io", "ingresses", ingress);

    with_controller(&api, |http, _| {
        assert_response(
            &get(http, "/Static/a%20b%3F?c", ""),
            200,
            &["GET /files/a%20b%3F?c ", "host: inner"],
        );
        assert_response(&get(http, "/static../secret", ""), 400, &[]);
        assert_response(&get(http, "/other", ""), 404, &[]);
    });
}

#[test]
fn basic_authentication_needs_the_password() {
    let api = cluster(
        &[start_backend()],
        &[("auth-type", "basic"), ("auth-secret", "users"), ("auth-realm", "Staff")],
    );
    put_secret(&api, "users", "auth", &format!("ann:{}", bcrypt::hash("secret", 4).unwrap()));

    with_controller(&api, |http, _| {
        assert_response(&get(http, "/", ""), 401, &["www-authenticate: Basic realm=\"Staff\""]);
        assert_response(&get(http, "/", "authorization: Basic YW5uOnNlY3JldA==\n"), 200, &[]);
        assert_response(&get(http, "/", "authorization: Basic YW5uOg==\n"), 401, &[]);
    });
}

#[test]
fn auth_url_decides_and_supplies_headers() {
    // The server responds with the status that the request's cookie names.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let request = exchange(&stream, "", "\r\n\r\n");
            let user = header(&request, "x-original-url").unwrap();
            let status = header(&request, "cookie").unwrap();
            write!(&stream, "HTTP/1.1 {status} X\r\nconnection: close\r\nx-user: {user}\r\n\r\n")
                .unwrap();
        }
    });

    let api = cluster(
        &[start_backend()],
        &[
            ("auth-url", "http://sso.ns.svc.cluster.local/check"),
            ("auth-signin", "https://$host/login"),
            ("auth-response-headers", "X-User,X-Groups"),
        ],
    );
    let metadata =
        json!({"namespace": "ns", "name": "sso", "labels": {"kubernetes.io/service-name": "sso"}});
    api.put("", "services", json!({"metadata": metadata, "spec": {"ports": [{"port": 80}]}}));
    let slice = json!({"metadata": metadata, "ports": [{"port": port}], "endpoints": [{"addresses": ["127.0.0.1"]}]});
    api.put("discovery.k8s.io", "endpointslices", slice);

    with_controller(&api, |http, _| {
        let allowed = get(http, "/a?b", "cookie: 202\nx-user: forged\nx_groups: forged\n");
        assert_response(&allowed, 200, &["x-user: http://plain.example/a?b\r"]);
        assert!(!allowed.contains("forged"), "{allowed}");

        let sign_in = "location: https://plain.example/login?rd=http://plain.example%2Fa\r";
        assert_response(&get(http, "/a", "cookie: 401\n"), 302, &[sign_in]);
        assert_response(&get(http, "/", "cookie: 403\n"), 403, &[]);
        assert_response(&get(http, "/", "cookie: 302\n"), 500, &[]);
    });
}

#[test]
fn auth_url_reaches_neither_the_host_nor_the_protected_backend() {
    let port = start_backend();
    for url in [
        format!("http://localhost.:{port}/"),
        format!("http://127.1:{port}/"),
        "http://$host/auth".to_owned(),
    ] {
        with_controller(&cluster(&[port], &[("auth-url", &url)]), move |http, _| {
            let response = get(http, "/", "");
            assert!(
                response.starts_with("HTTP/1.1 403") || response.starts_with("HTTP/1.1 500"),
                "{url}: {response}"
            );
        });
    }
}

/// Makes `namespace` answer every request for `host` with 200. An empty `host` stands for any.
fn put_open_site(api: &FakeApi, namespace: &str, host: &str, path: &str) {
    let labels = json!({"kubernetes.io/service-name": "sso"});
    let annotations = json!({"ironclad.io/auth-for-namespaces": "*"});
    let metadata = json!({"namespace": namespace, "name": "sso", "labels": labels, "annotations": annotations});
    api.put("", "services", json!({"metadata": metadata, "spec": {"ports": [{"port": 80}]}}));
    let slice = json!({"metadata": metadata, "ports": [{"port": start_backend()}], "endpoints": [{"addresses": ["127.0.0.1"]}]});
    api.put("discovery.k8s.io", "endpointslices", slice);

    let backend = json!({"service": {"name": "sso", "port": {"number": 80}}});
    let rule = json!({"host": host, "http": {"paths": [{"pathType": "Prefix", "path": path, "backend": backend}]}});
    api.put(
        "networking.k8s.io",
        "ingresses",
        json!({"metadata": metadata, "spec": {"rules": [rule]}}),
    );
}

#[test]
fn auth_url_is_answered_only_by_its_own_or_a_trusted_namespace() {
    // The name `sso.localhost` has no public address.
    for (host, sites, status) in [
        ("sso.localhost", &[("ns", "sso.localhost", "/check")][..], 200),
        ("sso.localhost", &[("trusted", "sso.localhost", "/check")], 200),
        ("sso.localhost", &[("tenant", "sso.localhost", "/check")], 500),
        ("sso.localhost", &[("tenant", "sso.localhost", "/other"), ("ns", "", "/check")], 500),
        ("sso.tenant.svc.localhost", &[("tenant", "own.example", "/")], 500),
    ] {
        let api = cluster(&[start_backend()], &[("auth-url", &format!("http://{host}/check"))]);
        for (namespace, host, path) in sites {
            put_open_site(&api, namespace, host, path);
        }

        let auth_namespaces = vec!["trusted".to_owned()];
        let config = ingress::Config { auth_namespaces, ..ingress::Config::default() };
        with_config(&api, config, move |http, _| assert_response(&get(http, "/", ""), status, &[]));
    }
}

#[test]
fn auth_request_that_returns_to_the_cluster_reaches_no_route() {
    let api = cluster(&[start_backend()], &[]);
    api.put("", "services", json!({"metadata": {"namespace": "default", "name": "kubernetes"}}));
    let service = api.get("", "services", "default", "kubernetes").unwrap();
    let marker =
        format!("x-ironclad-auth-from: {}\n", service["metadata"]["uid"].as_str().unwrap());

    with_controller(&api, move |http, _| {
        assert_response(&get(http, "/", &marker), 508, &[]);
        assert_response(&get(http, "/", "x-ironclad-auth-from: another-cluster\n"), 200, &[]);
    });
}

#[test]
fn affinity_cookie_keeps_a_client_on_its_pod() {
    let api =
        cluster(&[start_backend(), start_backend(), start_backend()], &[("affinity", "cookie")]);
    with_controller(&api, |http, _| {
        let first = get(http, "/", "cookie: INGRESSCOOKIE=dead\n");
        let (cookie, _) = header(&first, "set-cookie").unwrap().split_once(';').unwrap();

        for _ in 0..20 {
            let next = get(http, "/", &format!("cookie: a=b; {cookie}\n"));
            assert_eq!(
                (header(&next, "x-pod"), header(&next, "set-cookie")),
                (header(&first, "x-pod"), None)
            );
        }
    });
}

#[test]
fn hash_key_leads_to_the_same_pod_on_every_controller() {
    let api = cluster(
        &[start_backend(), start_backend(), start_backend()],
        &[("upstream-hash-by", "$arg_room")],
    );
    let (sender, results) = std::sync::mpsc::channel();
    for path in ["/a", "/b"] {
        let sender = sender.clone();
        with_controller(&api, move |http, _| {
            let pod = |room| {
                header(&get(http, &format!("{path}?room={room}"), ""), "x-pod").unwrap().to_owned()
            };
            sender.send(Vec::from_iter((0..30).map(pod))).unwrap();
        });
    }

    let pods = results.recv().unwrap();
    assert_eq!(pods, results.recv().unwrap());
    assert!(pods.iter().any(|pod| *pod != pods[0]));
}

#[test]
fn body_size_is_limited_with_and_without_a_length() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let api = cluster(&[listener.local_addr().unwrap().port()], &[("proxy-body-size", "4")]);

    with_controller(&api, |http, _| {
        for rest in ["content-length: 5\n\n", "transfer-encoding: chunked\n\n3\nabc\n2\nde\n"] {
            let request = format!("POST / HTTP/1.1\nhost: plain.example\n{rest}");
            assert_response(
                &exchange(TcpStream::connect(http).unwrap(), &request, "\r\n"),
                413,
                &[],
            );
        }
    });
}

#[test]
fn cors_is_granted_only_to_listed_origins() {
    let api = cluster(
        &[start_backend()],
        &[("enable-cors", "true"), ("cors-allow-origin", "https://*.shop.example")],
    );
    with_controller(&api, |http, _| {
        let preflight = "OPTIONS / HTTP/1.0\nhost: plain.example\norigin: https://a.shop.example\naccess-control-request-method: PUT\n\n";
        let granted = [
            "access-control-allow-origin: https://a.shop.example\r",
            "access-control-allow-methods: GET, PUT",
        ];
        assert_response(&exchange(TcpStream::connect(http).unwrap(), preflight, ""), 204, &granted);

        let foreign = get(http, "/", "origin: https://evil.example/.shop.example\n");
        assert_eq!(header(&foreign, "access-control-allow-origin"), None);
    });
}

#[test]
fn client_certificate_is_needed_on_every_way_to_the_host() {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(
        params,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    )
    .unwrap();

    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "ann,O=admins");
    let identity = ClientIdentity {
        cert: params.signed_by(&key, &ca).unwrap().pem(),
        key: key.serialize_pem(),
    };

    // The second Ingress offers a handshake without a client certificate.
    let api =
        cluster(&[start_backend()], &[("auth-tls-secret", "ns/ca"), ("ssl-redirect", "false")]);
    put_secret(&api, "ca", "ca.crt", &ca.pem());
    let open = json!({"metadata": {"namespace": "ns", "name": "open"}, "spec": {"tls": [{"secretName": "cert"}]}});
    api.put("networking.k8s.io", "ingresses", open);

    with_controller(&api, |http, https| {
        let request = "GET / HTTP/1.0\nhost: shop.example\nssl-client-subject-dn: forged\n\n";
        let allowed = exchange(connect_tls(https, "shop.example", Some(identity)), request, "");
        assert_response(&allowed, 200, &["ssl-client-subject-dn: CN=ann\\,O\\=admins\r"]);
        assert!(!allowed.contains("forged"), "{allowed}");

        assert_eq!(exchange(connect_tls(https, "shop.example", None), request, ""), "");
        assert_response(&exchange(TcpStream::connect(http).unwrap(), request, ""), 403, &[]);

        let tls = ClientTls { ca: String::new(), identity: None, server_name: None };
        let config = client_tls_config(&tls, ServerVerification::InsecureSkip).unwrap();
        let client =
            rustls::ClientConnection::new(config.into(), "other.example".try_into().unwrap());
        let misdirected =
            rustls::StreamOwned::new(client.unwrap(), TcpStream::connect(https).unwrap());
        assert_response(&exchange(misdirected, request, ""), 421, &[]);
    });
}

#[test]
fn revoked_or_too_deep_client_certificate_does_not_get_in() {
    let params = |name: &str, serial: u64, is_ca: bool| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.serial_number = Some(serial.into());
        if is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        params
    };
    let key = || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let root = CertifiedIssuer::self_signed(params("root", 1, true), key()).unwrap();
    let team = CertifiedIssuer::signed_by(params("team", 2, true), key(), &root).unwrap();

    let client_key = key();
    let leaf = params("ann", 3, false).signed_by(&client_key, &team).unwrap();
    let identity =
        ClientIdentity { cert: leaf.pem() + &team.pem(), key: client_key.serialize_pem() };

    let list = |issuer: &CertifiedIssuer<'_, KeyPair>, serial: u64, until: i32| {
        let revoked = rcgen::RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: rcgen::date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = rcgen::CertificateRevocationListParams {
            this_update: rcgen::date_time_ymd(2020, 1, 1),
            next_update: rcgen::date_time_ymd(until, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        list.signed_by(issuer).unwrap().pem().unwrap()
    };
    let harmless = list(&root, 9, 2999);
    let with_team = root.pem() + &team.pem();

    for (case, ca, crl, depth, gets_in) in [
        ("not revoked", root.pem(), harmless.clone() + &list(&team, 9, 2999), "1", true),
        ("revoked", root.pem(), harmless.clone() + &list(&team, 3, 2999), "1", false),
        ("revoked CA", with_team.clone(), list(&root, 2, 2999) + &list(&team, 9, 2999), "1", false),
        ("expired list", root.pem(), harmless.clone() + &list(&team, 9, 2021), "1", false),
        ("missing list", root.pem(), harmless.clone(), "1", false),
        ("invalid list", root.pem(), "text".to_owned(), "1", false),
        ("too deep", root.pem(), String::new(), "0", false),
        ("too deep in the bundle", with_team.clone(), String::new(), "0", false),
    ] {
        let api = cluster(
            &[start_backend()],
            &[("auth-tls-secret", "ca"), ("auth-tls-verify-depth", depth)],
        );
        let [ca, crl] = [ca, crl].map(|text| k8s_openapi::ByteString(text.into()));
        let data = json!({"ca.crt": ca, "ca.crl": crl});
        api.put(
            "",
            "secrets",
            json!({"metadata": {"namespace": "ns", "name": "ca"}, "data": data}),
        );

        let identity = identity.clone();
        with_controller(&api, move |_, https| {
            let request = "GET / HTTP/1.0\nhost: shop.example\n\n";
            let response =
                exchange(connect_tls(https, "shop.example", Some(identity)), request, "");
            assert_eq!(response.split(' ').nth(1) == Some("200"), gets_in, "{case}: {response}");
        });
    }
}

#[test]
fn backend_with_tls_is_reached_by_proxy_and_by_passthrough() {
    // Another controller's HTTPS port is the backend.
    with_controller(&fake_cluster(&[start_backend()], json!({})), |_, backend| {
        let request = "GET / HTTP/1.0\nhost: shop.example\n\n";
        for (annotations, status) in [
            (&[("backend-protocol", "HTTPS")][..], 200),
            (&[("ssl-passthrough", "true")], 200),
            (
                &[
                    ("backend-protocol", "HTTPS"),
                    ("proxy-ssl-secret", "ca"),
                    ("proxy-ssl-verify", "on"),
                ],
                502,
            ),
            (
                &[
                    ("backend-protocol", "HTTPS"),
                    ("proxy-ssl-secret", "ca"),
                    ("proxy-ssl-verify", "on"),
                    ("proxy-ssl-name", "shop.example"),
                ],
                200,
            ),
        ] {
            let api = cluster(&[backend.port()], annotations);
            put_secret(&api, "ca", "ca.crt", CERT);

            let test = move |_, https| {
                assert_response(
                    &exchange(connect_tls(https, "shop.example", None), request, ""),
                    status,
                    &[],
                )
            };
            std::thread::spawn(move || with_controller(&api, test)).join().unwrap();
        }
    });
}

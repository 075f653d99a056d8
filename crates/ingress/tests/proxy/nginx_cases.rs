//! Runs the table of ingress-nginx's behaviour through the proxy. The file describes its format.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use rustls::pki_types::CertificateDer;
use serde::Deserialize;

use super::*;

const CASES: &str =
    include_str!("../../../../integration-tests/ecosystem/nginx-annotations/cases.yaml");

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    ingresses: Vec<IngressShape>,
    checks: BTreeMap<String, Vec<String>>,
}

#[derive(Deserialize)]
#[serde(default, deny_unknown_fields)]
struct IngressShape {
    set: BTreeMap<String, String>,
    hosts: Vec<String>,
    paths: Vec<String>,
    tls: Vec<Value>,
    class: String,
}

impl Default for IngressShape {
    fn default() -> Self {
        Self {
            set: BTreeMap::new(),
            hosts: vec!["HOST".to_owned()],
            paths: vec!["Prefix / main".to_owned()],
            tls: Vec::new(),
            class: "nginx".to_owned(),
        }
    }
}

impl IngressShape {
    fn manifest(&self, name: &str) -> Value {
        let annotations = BTreeMap::from_iter(self.set.iter().map(|(name, value)| {
            let domain = if name.contains('/') { "" } else { "nginx.ingress.kubernetes.io/" };
            (format!("{domain}{name}"), value)
        }));
        let paths = Vec::from_iter(self.paths.iter().map(|path| {
            let [kind, path, service] = Vec::from_iter(path.split(' '))[..] else {
                panic!("{path}")
            };
            let backend = json!({"service": {"name": service, "port": {"number": 80}}});
            json!({"pathType": kind, "path": path, "backend": backend})
        }));
        let rules = self.hosts.iter().map(|host| json!({"host": host, "http": {"paths": paths}}));

        let mut spec = json!({"rules": Vec::from_iter(rules), "tls": self.tls});
        if !self.class.is_empty() {
            spec["ingressClassName"] = self.class.as_str().into();
        }
        json!({"metadata": {"namespace": "default", "name": name, "annotations": annotations}, "spec": spec})
    }
}

/// Responds with the lines that describe a request.
fn describe_request(service: &str, mut stream: &TcpStream) {
    let request = exchange(stream, "", "\r\n\r\n");
    let mut status = "200";
    let mut headers = String::new();
    let mut body =
        format!("service {service}\ntarget {}\n", request.split(' ').nth(1).unwrap_or_default());

    for line in request.lines().skip(1) {
        body.extend(["> ", line, "\n"]);
        let instruction = line.strip_prefix(service).unwrap_or_default();
        status = instruction.strip_prefix("-status: ").unwrap_or(status);
        if let Some(header) = instruction.strip_prefix("-reply-") {
            headers.extend([header, "\r\n"]);
        }
    }

    let response = format!("HTTP/1.1 {status} X\r\nconnection: close\r\n{headers}\r\n{body}");
    stream.write_all(response.as_bytes()).unwrap();
}

/// Creates the Services and Secrets that the cases name. Returns the certificate `site`.
fn put_fixtures(api: &FakeApi) -> CertificateDer<'static> {
    let metadata = |name: &str| json!({"namespace": "default", "name": name, "uid": name, "labels": {"kubernetes.io/service-name": name}});
    for service in ["main", "other", "auth", "idle"] {
        api.put(
            "",
            "services",
            json!({"metadata": metadata(service), "spec": {"ports": [{"port": 80}]}}),
        );
    }
    for service in ["main", "other", "auth"] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let ports = json!([{"port": listener.local_addr().unwrap().port()}]);
        let slice = json!({"metadata": metadata(service), "ports": ports, "endpoints": [{"addresses": ["127.0.0.1"]}]});
        api.put("discovery.k8s.io", "endpointslices", slice);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                describe_request(service, &stream);
            }
        });
    }

    let site = rcgen::generate_simple_self_signed(
        ["*.site.test", "www.www-tls.site.test"].map(String::from),
    )
    .unwrap();
    let bytes = |text: String| ByteString(text.into());
    let data = json!({"ca.crt": bytes(site.cert.pem()), "tls.crt": bytes(site.cert.pem()), "tls.key": bytes(site.signing_key.serialize_pem())});
    api.put("", "secrets", json!({"metadata": metadata("site"), "data": data}));

    let users = bytes(format!("ann:{}", bcrypt::hash("secret", 4).unwrap()));
    api.put("", "secrets", json!({"metadata": metadata("users"), "data": {"auth": users}}));
    site.cert.der().clone()
}

struct Proxy {
    http: SocketAddr,
    https: SocketAddr,
    site: CertificateDer<'static>,
}

impl Proxy {
    /// Sends the request of a check, and returns the lines that its patterns are for.
    fn observe(&self, check: &str) -> Vec<String> {
        let mut parts = check.split(" | ");
        let (method, url) = parts.next().unwrap().split_once(' ').unwrap();
        let (scheme, rest) = url.split_once("://").unwrap();
        let (host, target) = rest.split_once('/').unwrap();
        let headers = String::from_iter(parts.flat_map(|header| [header, "\n"]));
        let request = format!("{method} /{target} HTTP/1.0\nhost: {host}\n{headers}\n");

        let mut lines = Vec::new();
        let response = if scheme == "http" {
            exchange(TcpStream::connect(self.http).unwrap(), &request, "")
        } else {
            let tls = ClientTls { ca: String::new(), identity: None, server_name: None };
            let config = client_tls_config(&tls, ServerVerification::InsecureSkip).unwrap();
            let client =
                rustls::ClientConnection::new(config.into(), host.to_owned().try_into().unwrap());
            let mut stream =
                rustls::StreamOwned::new(client.unwrap(), TcpStream::connect(self.https).unwrap());

            let response = exchange(&mut stream, &request, "");
            if stream.conn.peer_certificates().unwrap()[0] == self.site {
                lines.push("certificate site".to_owned());
            }
            response
        };

        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        lines.push(format!("status {}", head.split(' ').nth(1).unwrap()));
        lines.extend(head.lines().skip(1).map(|header| format!("< {header}")));
        lines.extend(body.lines().map(str::to_owned));
        lines
    }
}

fn holds(pattern: &str, lines: &[String]) -> bool {
    let expression = regex::escape(pattern.trim_start_matches('!')).replace(r"\*", ".*");
    let expression = regex::Regex::new(&format!("^{expression}$")).unwrap();
    lines.iter().any(|line| expression.is_match(line)) != pattern.starts_with('!')
}

fn with_host(text: &str, case: &str) -> String {
    text.replace("HOST", &format!("{case}.site.test"))
}

/// Serves the cases of a table, runs their checks, and then `test`.
fn run_cases(table: &str, test: impl FnOnce(&Proxy) + Send + 'static) {
    let cases: BTreeMap<String, Case> = serde_saphyr::from_str(table).unwrap();
    let api = FakeApi::new();
    let site = put_fixtures(&api);
    for (name, case) in &cases {
        for (index, shape) in case.ingresses.iter().enumerate() {
            let manifest = with_host(&shape.manifest(&format!("{name}-{index}")).to_string(), name);
            api.put(
                "networking.k8s.io",
                "ingresses",
                serde_json::from_str::<Value>(&manifest).unwrap(),
            );
        }
    }

    let config = ingress::Config { nginx_class: true, ..ingress::Config::default() };
    with_config(&api, config, move |http, https| {
        let proxy = Proxy { http, https, site };
        let mut failures = Vec::new();
        for (name, case) in &cases {
            for (check, patterns) in &case.checks {
                let lines = proxy.observe(&with_host(check, name));
                if !patterns.iter().all(|pattern| holds(&with_host(pattern, name), &lines)) {
                    failures.push(format!("{name}: {check}: expected {patterns:?} in {lines:?}"));
                }
            }
        }

        assert!(failures.is_empty(), "{}", failures.join("\n"));
        test(&proxy);
    });
}

#[test]
fn ingresses_are_served_as_by_ingress_nginx() {
    run_cases(CASES, |_| {});
}

#[test]
fn session_stays_on_the_canary_unless_its_behavior_is_legacy() {
    for (behavior, expected) in [("sticky", "service other"), ("legacy", "service main")] {
        let canary = json!({"canary": "true", "canary-by-header": "beta", "affinity-canary-behavior": behavior});
        let ingresses =
            json!([{"set": {"affinity": "cookie"}}, {"set": canary, "paths": ["Prefix / other"]}]);
        let table = json!({"shop": {"ingresses": ingresses, "checks": {}}});

        run_cases(&table.to_string(), move |proxy| {
            let first = proxy.observe("GET http://shop.site.test/ | beta: always");
            let cookie = first.iter().find_map(|line| line.strip_prefix("< set-")).unwrap();
            let second = proxy.observe(&format!("GET http://shop.site.test/ | {cookie}"));
            assert!(holds(expected, &second), "{behavior}: {second:?}");
        });
    }
}

#[test]
fn combined_annotations_leave_no_way_around_access_control() {
    run_cases(include_str!("access_cases.yaml"), |_| {});
}

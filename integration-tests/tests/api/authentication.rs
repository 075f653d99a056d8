//! Authentication over REST and gRPC: OIDC, anonymous access, the token webhook, the front proxy,
//! certificate expiry and the TLS policy.
#![allow(clippy::disallowed_methods)] // Test code.

use std::sync::Arc;
use std::time::Duration;

use auth::pki::{CertKeyPair, CertificateAuthority, Subject};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use bytes::Bytes;
use daemon::net::tls::ClientIdentity;
use http_body_util::BodyExt as _;
use hyper::Request;
use integration_tests::apiservers::ApiServers;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use parking_lot::Mutex;
use rustls::CipherSuite;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::{Value, json};

use crate::api::auth_backend::{Backend, read_pki, start_with, wait_for_log, write_file};
use crate::api::frontends::{Call, Caller, Frontend};

const HOUR: Duration = Duration::from_secs(3600);

fn now() -> i64 {
    jiff::Timestamp::now().as_second()
}

/// Returns the caller's `UserInfo`, or the status code of a failure. Both front ends must agree.
async fn who_am_i(caller: &Caller) -> Result<Value, u16> {
    let call = Call::create("authentication.k8s.io/v1/selfsubjectreviews", "", &json!({}));

    let mut results = Vec::new();
    for frontend in Frontend::ALL {
        let reply = caller.send(frontend, &call).await;
        let user = reply.body["status"]["userInfo"].clone();
        results.push(if reply.code == 200 { Ok(user) } else { Err(reply.code) });
    }

    assert_eq!(results[0], results[1]);
    results.remove(0)
}

async fn token_user(servers: &ApiServers, token: &str) -> Result<Value, u16> {
    who_am_i(&Caller::with_token(servers, token).await).await
}

/// Returns the status of a TokenReview.
async fn review(admin: &Caller, frontend: Frontend, spec: Value) -> Value {
    let call = Call::create("authentication.k8s.io/v1/tokenreviews", "", &json!({"spec": spec}));
    admin.send(frontend, &call).await.ok()["status"].take()
}

async fn get_status(caller: &Caller, path: &str) -> u16 {
    caller.open(Request::get(path).body(Bytes::new()).unwrap()).await.status().as_u16()
}

/// A signing key of an issuer.
struct IssuerKey {
    header: Header,
    key: EncodingKey,
}

impl IssuerKey {
    fn new(id: &str, algorithm: Algorithm) -> Self {
        let key = if algorithm == Algorithm::ES256 {
            let ca = CertificateAuthority::generate(id, now()).unwrap();
            EncodingKey::from_ec_pem(ca.pair().key.as_bytes())
        } else {
            EncodingKey::from_rsa_pem(auth::token::TokenSigner::generate_key().unwrap().as_bytes())
        };
        Self {
            header: Header { kid: Some(id.into()), ..Header::new(algorithm) },
            key: key.unwrap(),
        }
    }

    fn jwk(&self) -> Value {
        let mut jwk = json!(Jwk::from_encoding_key(&self.key, self.header.alg).unwrap());
        jwk["kid"] = json!(self.header.kid);
        jwk
    }

    fn sign(&self, claims: &Value) -> String {
        jsonwebtoken::encode(&self.header, claims, &self.key).unwrap()
    }
}

/// An OIDC issuer. Its key set can be replaced, or set to null for an outage.
struct Issuer {
    backend: Backend,
    key_set: Arc<Mutex<Value>>,
}

impl Issuer {
    /// `name` is the issuer URL, if it is not the backend's own.
    async fn start(servers: &ApiServers, name: Option<&'static str>, key: &IssuerKey) -> Self {
        let key_set = Arc::new(Mutex::new(json!({"keys": [key.jwk()]})));
        let served = key_set.clone();

        let backend = Backend::start(servers, move |request| match request.path {
            "/keys" => served.lock().clone(),
            "/.well-known/openid-configuration" => json!({
                "issuer": name.unwrap_or(request.url), "jwks_uri": format!("{}/keys", request.url),
            }),
            _ => Value::Null,
        });
        Self { backend: backend.await, key_set }
    }

    /// Returns a `jwt` item that maps `sub` to a user name with this prefix.
    fn config(&self, servers: &ApiServers, prefix: &str) -> Value {
        json!({
            "issuer": {
                "url": self.backend.url, "audiences": ["cluster"],
                "certificateAuthority": read_pki(servers, "ca.crt"),
            },
            "claimMappings": {"username": {"claim": "sub", "prefix": prefix}},
        })
    }

    fn claims(&self) -> Value {
        json!({"iss": self.backend.url, "aud": "cluster", "sub": "ann", "exp": now() + 600})
    }
}

/// Writes an AuthenticationConfiguration, and returns the setting that names it.
fn write_config(servers: &ApiServers, mut config: Value) -> String {
    config["apiVersion"] = json!("apiserver.config.k8s.io/v1");
    config["kind"] = json!("AuthenticationConfiguration");
    format!("authentication.config_file={}", write_file(servers, "authn.yaml", &config.to_string()))
}

fn with(claims: &Value, key: &str, value: Value) -> Value {
    let mut claims = claims.clone();
    claims[key] = value;
    claims.as_object_mut().unwrap().retain(|_, value| !value.is_null());
    claims
}

#[tokio::test]
async fn oidc_accepts_only_valid_tokens_of_each_issuer() {
    let mut servers = ApiServers::prepare(1).unwrap();
    let rsa = IssuerKey::new("k", Algorithm::RS256);
    let ecdsa = IssuerKey::new("k", Algorithm::ES256);
    let first = Issuer::start(&servers, None, &rsa).await;
    let second = Issuer::start(&servers, Some("https://sso.example"), &ecdsa).await;

    let mut mapped = second.config(&servers, "");
    let issuer = &mut mapped["issuer"];
    issuer["url"] = json!("https://sso.example");
    issuer["discoveryURL"] =
        json!(format!("{}/.well-known/openid-configuration", second.backend.url));
    issuer["audiences"] = json!(["other", "cluster"]);
    issuer["audienceMatchPolicy"] = json!("MatchAny");
    mapped["claimMappings"] = json!({
        "username": {"expression": "'sso:' + claims.sub"},
        "groups": {"expression": "claims.roles.split(',')"},
        "uid": {"claim": "sub"},
        "extra": [{"key": "example.com/issuer", "valueExpression": "claims.iss"}],
    });
    mapped["userValidationRules"] = json!([{"expression": "user.groups.all(g, !g.startsWith('system:'))", "message": "reserved"}]);

    let setting = write_config(&servers, json!({"jwt": [first.config(&servers, "a:"), mapped]}));
    start_with(&mut servers, &[&setting]).await;

    let claims = first.claims();
    let ann = json!({"username": "a:ann", "groups": ["system:authenticated"]});
    assert_eq!(token_user(&servers, &rsa.sign(&claims)).await, Ok(ann.clone()));

    let sso_claims =
        with(&with(&claims, "iss", json!("https://sso.example")), "roles", json!("x,y"));
    let sso_user = json!({
        "username": "sso:ann", "uid": "ann", "groups": ["x", "y", "system:authenticated"],
        "extra": {"example.com/issuer": ["https://sso.example"]},
    });
    assert_eq!(token_user(&servers, &ecdsa.sign(&sso_claims)).await, Ok(sso_user));

    let encode = |part: &Value| BASE64_URL_SAFE_NO_PAD.encode(part.to_string());
    let modulus = BASE64_URL_SAFE_NO_PAD.decode(rsa.jwk()["n"].as_str().unwrap()).unwrap();
    let hmac = IssuerKey {
        header: Header { alg: Algorithm::HS256, ..rsa.header.clone() },
        key: EncodingKey::from_secret(&modulus).unwrap(),
    };
    let forged =
        rsa.sign(&claims).replace(&encode(&claims), &encode(&with(&claims, "sub", json!("b"))));

    let admin = Caller::admin(&servers).await;
    for (token, reason) in [
        (rsa.sign(&with(&claims, "exp", json!(now() - 5))), "expired"),
        (rsa.sign(&with(&claims, "exp", Value::Null)), "exp"),
        (rsa.sign(&with(&claims, "nbf", json!(now() + 3600))), "not valid yet"),
        (rsa.sign(&with(&claims, "aud", json!(["other"]))), "audiences"),
        (rsa.sign(&with(&claims, "aud", Value::Null)), "aud"),
        (rsa.sign(&with(&claims, "iss", json!("https://unknown"))), "invalid bearer token"),
        (forged, "signature"),
        (ecdsa.sign(&claims), "signature"),
        (rsa.sign(&sso_claims), "signature"),
        (hmac.sign(&claims), "unsupported signing algorithm"),
        (format!("{}.{}.", encode(&json!({"alg": "none"})), encode(&claims)), "invalid bearer"),
        (ecdsa.sign(&with(&sso_claims, "roles", json!("system:masters"))), "reserved"),
    ] {
        assert_eq!(token_user(&servers, &token).await, Err(401), "{reason}");
        let status = review(&admin, Frontend::Rest, json!({"token": token})).await;
        assert!(status["error"].as_str().unwrap().contains(reason), "{reason}: {status}");
    }

    // An ID token is valid for the API server's audience only.
    let token = rsa.sign(&claims);
    for frontend in Frontend::ALL {
        assert_eq!(review(&admin, frontend, json!({"token": token})).await["user"], ann);
        let status =
            review(&admin, frontend, json!({"token": token, "audiences": ["vault"]})).await;
        assert_ne!(status["authenticated"], true);
    }
}

#[tokio::test]
async fn oidc_follows_key_rotation_and_survives_issuer_outages() {
    let mut servers = ApiServers::prepare(1).unwrap();
    let old = IssuerKey::new("old", Algorithm::ES256);
    let new = IssuerKey::new("new", Algorithm::ES256);
    let issuer = Issuer::start(&servers, None, &old).await;
    let old_token = old.sign(&issuer.claims());
    let new_token = new.sign(&issuer.claims());

    // The API server starts without the issuer.
    let key_set = issuer.key_set.lock().take();
    let setting = write_config(&servers, json!({"jwt": [issuer.config(&servers, "")]}));
    start_with(&mut servers, &[&setting]).await;
    let admin = Caller::admin(&servers).await;
    let status = review(&admin, Frontend::Rest, json!({"token": old_token})).await;
    assert!(status["error"].as_str().unwrap().contains("HTTP status 500"), "{status}");

    *issuer.key_set.lock() = key_set;
    assert!(token_user(&servers, &old_token).await.is_ok());

    // Many tokens with an unknown key cause few fetches, and a failed fetch keeps the known keys.
    *issuer.key_set.lock() = Value::Null;
    let fetches = issuer.backend.received("/keys").len();
    let stranger = Caller::with_token(&servers, &new_token).await;
    let codes = futures::future::join_all((0..50).map(|_| get_status(&stranger, "/api"))).await;
    assert_eq!(codes, [401; 50]);
    assert!(issuer.backend.received("/keys").len() <= fetches + 3);
    assert!(token_user(&servers, &old_token).await.is_ok());

    *issuer.key_set.lock() = json!({"keys": [new.jwk()]});
    assert!(token_user(&servers, &new_token).await.is_ok());
    assert_eq!(token_user(&servers, &old_token).await, Err(401));
}

#[tokio::test]
async fn authentication_config_reloads_unless_it_is_invalid() {
    let mut servers = ApiServers::prepare(1).unwrap();
    let key = IssuerKey::new("k", Algorithm::ES256);
    let issuer = Issuer::start(&servers, None, &key).await;
    let token = key.sign(&issuer.claims());

    let setting = write_config(&servers, json!({"jwt": [issuer.config(&servers, "old:")]}));
    start_with(&mut servers, &[&setting]).await;
    assert_eq!(token_user(&servers, &token).await.unwrap()["username"], "old:ann");

    // The keys outlive a reload, even if the issuer is down.
    *issuer.key_set.lock() = Value::Null;
    write_config(&servers, json!({"jwt": [issuer.config(&servers, "new:")]}));
    wait_for_log(&servers, "reloaded the configuration file").await;
    assert_eq!(token_user(&servers, &token).await.unwrap()["username"], "new:ann");

    let invalid = "apiVersion: apiserver.config.k8s.io/v1beta1\nkind: AuthenticationConfiguration\n\
                   jwt:\n- issuer:\n    url: http://plain\n";
    write_file(&servers, "authn.yaml", invalid);
    wait_for_log(&servers, "keeping the previous configuration").await;
    assert_eq!(token_user(&servers, &token).await.unwrap()["username"], "new:ann");

    // The same file stops startup.
    servers.kill_server(0).unwrap();
    servers.start_server(0).unwrap();
    let path = servers.pki().join("authn.yaml");
    let error = format!("ironclad-apiserver: {}:5: jwt[0].issuer.url", path.display());
    wait_for_log(&servers, &error).await;
}

#[tokio::test]
async fn anonymous_access_can_be_limited_or_switched_off() {
    let limited = json!({"anonymous": {"enabled": true, "conditions": [{"path": "/livez"}]}});

    for (setting, livez, version, objects) in [
        ("authentication.anonymous=true", 200, 200, 403),
        ("authentication.anonymous=false", 401, 401, 401),
        ("", 200, 401, 401),
    ] {
        let mut servers = ApiServers::prepare(1).unwrap();
        let file_setting = write_config(&servers, limited.clone());
        start_with(&mut servers, &[if setting.is_empty() { &file_setting } else { setting }]).await;

        let anonymous = Caller::connect(&servers, None).await;
        assert_eq!(get_status(&anonymous, "/livez").await, livez, "{setting}");
        assert_eq!(get_status(&anonymous, "/version").await, version, "{setting}");
        for frontend in Frontend::ALL {
            let reply = anonymous.send(frontend, &Call::list("v1/namespaces", "")).await;
            assert_eq!(reply.code, objects, "{setting} {frontend:?}");
        }
    }
}

#[tokio::test]
async fn token_webhook_authenticates_and_caches_all_but_failures() {
    let mut servers = ApiServers::prepare(1).unwrap();
    let backend = Backend::start(&servers, |request| {
        let user = json!({"username": "ann", "uid": "1", "groups": ["dev"], "extra": {"a": ["b"]}});
        match request.body["spec"]["token"].as_str().unwrap() {
            "good" => json!({"status": {"authenticated": true, "user": user}}),
            "vault" => {
                json!({"status": {"authenticated": true, "user": user, "audiences": ["vault"]}})
            }
            "broken" => Value::Null,
            _ => json!({"status": {"user": user, "error": "unknown token"}}),
        }
    })
    .await;

    let kubeconfig = backend.write_kubeconfig(&servers, "tokens");
    let setting = format!("authentication.token_webhook.config_file={kubeconfig}");
    start_with(&mut servers, &[&setting, "authentication.token_webhook.cache_ttl_s=4"]).await;
    let calls = |token: &str| {
        backend.received("/tokens").iter().filter(|review| review["spec"]["token"] == token).count()
    };

    let ann = json!({
        "username": "ann", "uid": "1", "groups": ["dev", "system:authenticated"], "extra": {"a": ["b"]},
    });
    assert_eq!(token_user(&servers, "good").await, Ok(ann.clone()));
    for token in ["bad", "vault", "broken"] {
        assert_eq!(token_user(&servers, token).await, Err(401), "{token}");
    }
    assert_eq!(["good", "bad", "broken"].map(calls), [1, 1, 2]);
    assert_eq!(backend.received("/tokens")[0]["apiVersion"], "authentication.k8s.io/v1beta1");

    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(token_user(&servers, "good").await, Ok(ann.clone()));
    assert_eq!(calls("good"), 2);

    let admin = Caller::admin(&servers).await;
    for frontend in Frontend::ALL {
        let status =
            review(&admin, frontend, json!({"token": "vault", "audiences": ["vault"]})).await;
        assert_eq!((&status["user"], &status["audiences"]), (&ann, &json!(["vault"])));
    }
}

fn cluster_ca(servers: &ApiServers) -> CertificateAuthority {
    let pair = CertKeyPair { cert: read_pki(servers, "ca.crt"), key: read_pki(servers, "ca.key") };
    CertificateAuthority::load(&pair).unwrap()
}

async fn connect_as(
    servers: &ApiServers,
    ca: &CertificateAuthority,
    subject: &Subject,
    validity: Duration,
) -> Caller {
    let CertKeyPair { cert, key } = ca.issue(subject, now(), validity).unwrap();
    Caller::connect(servers, Some(ClientIdentity { cert, key })).await
}

#[tokio::test]
async fn front_proxy_and_client_certificates_are_not_interchangeable() {
    let mut servers = ApiServers::prepare(1).unwrap();
    let client_ca = cluster_ca(&servers);
    // Only the key distinguishes the two CAs.
    let proxy_ca = CertificateAuthority::generate("ironclad-ca", now()).unwrap();
    let ca_file = write_file(&servers, "proxy-ca.crt", &proxy_ca.pair().cert);

    let settings = [
        &format!("authentication.request_header.client_ca_file={ca_file}"),
        "authentication.request_header.allowed_names=proxy",
        "authentication.request_header.group_headers=X-Remote-Group",
        "authentication.request_header.extra_headers_prefix=X-Remote-Extra-",
    ];
    start_with(&mut servers, &settings).await;

    let as_ann = |caller: &Caller| {
        let caller = caller.with_header("x-remote-user", "ann").with_header("x-remote-uid", "1");
        caller.with_header("x-remote-group", "dev").with_header("x-remote-extra-a%2fb", "c")
    };
    let subject = Subject::client("proxy", Some("system:masters"));

    let proxy = connect_as(&servers, &proxy_ca, &subject, HOUR).await;
    let ann = json!({"username": "ann", "groups": ["dev", "system:authenticated"], "extra": {"a/b": ["c"]}});
    assert_eq!(who_am_i(&as_ann(&proxy)).await, Ok(ann));
    assert_eq!(who_am_i(&proxy).await, Err(401));

    let other_name = connect_as(&servers, &proxy_ca, &Subject::client("other", None), HOUR).await;
    assert_eq!(who_am_i(&as_ann(&other_name)).await, Err(401));
    assert_eq!(who_am_i(&other_name).await, Err(401));

    let client = connect_as(&servers, &client_ca, &subject, HOUR).await;
    assert_eq!(who_am_i(&as_ann(&client)).await.unwrap()["username"], "proxy");
    assert_eq!(who_am_i(&as_ann(&Caller::connect(&servers, None).await)).await, Err(403));

    // The cluster CA cannot be the front proxy's.
    servers.kill_server(0).unwrap();
    write_file(&servers, "proxy-ca.crt", &client_ca.pair().cert);
    servers.start_server(0).unwrap();
    wait_for_log(&servers, "this CA also signs client certificates").await;
}

#[tokio::test]
async fn expired_client_certificate_ends_an_open_connection() {
    let servers = ApiServers::start(1).await.unwrap();
    let subject = Subject::client("ann", Some("system:masters"));
    let caller =
        connect_as(&servers, &cluster_ca(&servers), &subject, Duration::from_secs(4)).await;
    assert_eq!(who_am_i(&caller).await.unwrap()["username"], "ann");

    // Even a watch ends, so the connection is closed and can carry no further request.
    let mut watches = Vec::new();
    for frontend in Frontend::ALL {
        let response = caller.open(Call::watch("v1/namespaces", "").to_request(frontend)).await;
        assert_eq!(response.status(), 200);
        watches.push(response.into_body().collect());
    }

    let ended = tokio::time::timeout(Duration::from_secs(30), futures::future::join_all(watches));
    assert!(ended.await.unwrap().iter().all(Result::is_err));
}

/// Returns whether a client that offers only `suite` completes a handshake.
async fn can_connect(servers: &ApiServers, suite: CipherSuite) -> bool {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    provider.cipher_suites.retain(|supported| supported.suite() == suite);
    let version = provider.cipher_suites[0].version();

    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(servers.pki().join("ca.crt")).unwrap()).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(provider.into());
    let config = config.with_protocol_versions(&[version]).unwrap();
    let config = config.with_root_certificates(roots).with_no_client_auth();

    let tcp = tokio::net::TcpStream::connect(servers.address(0)).await.unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    connector.connect("127.0.0.1".try_into().unwrap(), tcp).await.is_ok()
}

#[tokio::test]
async fn tls_policy_limits_versions_and_cipher_suites() {
    let suites = [
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
        CipherSuite::TLS13_AES_128_GCM_SHA256,
    ];
    let list = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,TLS_RSA_WITH_AES_128_CBC_SHA";

    for (setting, expected) in [
        ("tls_policy.min_version=VersionTLS12", [true, true, true]),
        ("tls_policy.min_version=VersionTLS13", [false, false, true]),
        (&format!("tls_policy.cipher_suites={list}"), [false, true, true]),
    ] {
        let mut servers = ApiServers::prepare(1).unwrap();
        start_with(&mut servers, &[setting]).await;

        for (suite, expected) in suites.into_iter().zip(expected) {
            assert_eq!(can_connect(&servers, suite).await, expected, "{setting}: {suite:?}");
        }
    }

    let mut servers = ApiServers::prepare(1).unwrap();
    servers.settings.push("tls_policy.cipher_suites=AES".into());
    servers.start_server(0).unwrap();
    wait_for_log(&servers, "unknown cipher suite \"AES\"").await;
}

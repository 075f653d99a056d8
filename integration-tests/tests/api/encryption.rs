//! Encryption at rest with the administrator's own `EncryptionConfiguration`.
#![allow(clippy::disallowed_methods)] // Test code.

mod kms_plugin;

use anyhow::ensure;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use hyper::Method;
use integration_tests::apiservers::{ApiServers, RestClient};
use integration_tests::clients;
use serde_json::{Value, json};
use storage_format::encryption::protocol::Command;
use wire::etcdserverpb::kv_client::KvClient;
use wire::etcdserverpb::{PutRequest, RangeRequest};

use crate::api::frontends::{Call, Caller, Frontend};
use kms_plugin::KmsPlugin;
use testkit::wait::eventually;

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const IDENTITY: &str = "identity: {}";

/// Values that kube-apiserver 1.34 wrote. The KMS plugin of that run wrapped seeds like ours.
const GOLDEN_VALUES: &str = include_str!(
    "../../../crates/lib/storage-format/src/encryption/transformers/kube-apiserver-1.34.txt"
);

fn provider(kind: &str, name: &str) -> String {
    let secret = BASE64_STANDARD.encode(format!("{name:32}"));
    format!("{kind}: {{keys: [{{name: {name}, secret: '{secret}'}}]}}")
}

/// API servers over one store, each with its own configuration file.
struct Fixture(ApiServers);

impl Fixture {
    fn new(count: usize) -> Self {
        let mut servers = ApiServers::prepare(count).unwrap();
        servers.start_store().unwrap();
        Self(servers)
    }

    fn config_file(&self, index: usize) -> std::path::PathBuf {
        self.0.pki().join(format!("encryption{index}.yaml"))
    }

    fn configure(&self, index: usize, resources: &str, providers: &[&str]) {
        let text = format!(
            "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources:\n\
             - resources: [{resources}]\n  providers:\n  - {}\n",
            providers.join("\n  - ")
        );
        auth::cert_dir::write_file(&self.config_file(index), &text).unwrap();
    }

    fn spawn(&mut self, index: usize) {
        let file = self.config_file(index);
        self.0.settings = vec![format!("encryption.provider_config={}", file.display())];
        self.0.start_server(index).unwrap();
    }

    async fn start(&mut self, index: usize) -> RestClient {
        self.spawn(index);
        self.0.wait_until_ready(index).await.unwrap();
        self.0.rest(index).await.unwrap()
    }

    fn store(&self) -> KvClient<daemon::Channel> {
        KvClient::new(clients::channel(&format!("http://{}", self.0.store_address())).unwrap())
    }

    async fn stored(&self, path: &str) -> Bytes {
        let request =
            RangeRequest { key: format!("/registry/{path}").into(), ..Default::default() };
        self.store().range(request).await.unwrap().into_inner().kvs.remove(0).value
    }

    async fn expect_stored_with(&self, path: &str, prefix: &str) {
        let value = self.stored(path).await;
        assert!(value.starts_with(prefix.as_bytes()), "{path}: {value:?}");
    }

    async fn expect_logged(&self, index: usize, text: &str) {
        let logged = eventually("the server logs the text", async || {
            let log = self.0.log(&format!("server{index}"))?;
            ensure!(log.contains(text), "no {text:?} in {log}");
            Ok(())
        });
        logged.await.unwrap();
    }
}

async fn send(rest: &RestClient, command: Command) -> (u16, Value) {
    let (path, body) = command.encode();
    rest.request(Method::POST, &path, body).await.unwrap()
}

async fn create(rest: &RestClient, path: &str, name: &str) -> u16 {
    let body = json!({"metadata": {"name": name}}).to_string();
    rest.request(Method::POST, path, body).await.unwrap().0
}

async fn get(rest: &RestClient, path: &str) -> (u16, Value) {
    rest.request(Method::GET, path, "").await.unwrap()
}

#[tokio::test]
async fn encryption_no_op_update_rewrites_a_stale_value_over_rest_and_grpc() {
    let mut fixture = Fixture::new(1);
    fixture.configure(0, "secrets", &[IDENTITY]);
    let rest = fixture.start(0).await;
    let admin = Caller::admin(&fixture.0).await;

    // Returns the resourceVersion after a write that changes nothing.
    let replace = async |frontend: Frontend| {
        let secret =
            admin.send(frontend, &Call::get("v1/secrets", "default", frontend.name())).await;
        let reply =
            admin.send(frontend, &Call::update("v1/secrets", "default", &secret.ok())).await;
        reply.ok()["metadata"]["resourceVersion"].take()
    };

    for frontend in Frontend::ALL {
        assert_eq!(create(&rest, SECRETS, frontend.name()).await, 201);
    }

    let mut previous = IDENTITY.to_owned();
    for kind in ["aescbc", "aesgcm", "secretbox"] {
        let next = provider(kind, "k");
        fixture.configure(0, "secrets", &[&next, &previous]);
        fixture.expect_logged(0, &format!("{kind}:k")).await;
        previous = next;

        for frontend in Frontend::ALL {
            let name = frontend.name();
            let version = replace(frontend).await;
            let prefix = format!("k8s:enc:{kind}:v1:k:");
            fixture.expect_stored_with(&format!("secrets/default/{name}"), &prefix).await;
            assert!(version.is_string() && replace(frontend).await == version, "{name}");
        }
    }

    // An invalid file is reported with its line, and the keys stay in effect.
    fixture.configure(0, "secrets", &["aesgcm: {keys: [{name: k, secret: c2hvcnQ=}]}"]);
    fixture.expect_logged(0, "encryption0.yaml:6: resources[0].providers[0].aesgcm").await;
    assert_eq!(create(&rest, SECRETS, "later").await, 201);
    fixture.expect_stored_with("secrets/default/later", "k8s:enc:secretbox:").await;
    assert!(!fixture.0.log("server0").unwrap().contains("c2hvcnQ"));
}

#[tokio::test]
async fn encryption_value_without_its_key_is_never_absent_or_overwritten() {
    let old = provider("aesgcm", "old");
    let new = provider("aesgcm", "new");
    let mut fixture = Fixture::new(2);
    fixture.configure(0, "secrets", &[&new, &old]);
    fixture.configure(1, "secrets", &[&old]);
    let ahead = fixture.start(0).await;
    let behind = fixture.start(1).await;

    assert_eq!(create(&ahead, SECRETS, "a").await, 201);
    let stored = fixture.stored("secrets/default/a").await;
    let path = format!("{SECRETS}/a");

    let (read, list, created, deleted) = tokio::join!(
        get(&behind, &path),
        get(&behind, SECRETS),
        create(&behind, SECRETS, "a"),
        behind.request(Method::DELETE, &path, "")
    );
    for code in [read.0, list.0, created, deleted.unwrap().0] {
        assert!(code >= 500, "{code}");
    }
    assert_eq!(fixture.stored("secrets/default/a").await, stored);

    assert_eq!(get(&behind, "/api/v1/namespaces/default").await.0, 200);

    // The server recovers when it gets the key, and starts without it.
    fixture.configure(1, "secrets", &[&old, &new]);
    let readable = eventually("the Secret is readable", async || {
        ensure!(get(&behind, &path).await.0 == 200);
        Ok(())
    });
    readable.await.unwrap();

    fixture.0.kill_server(1).unwrap();
    fixture.configure(1, "secrets", &[&old]);
    assert_eq!(get(&fixture.start(1).await, &path).await.0, 500);

    std::fs::remove_file(fixture.config_file(1)).unwrap();
    fixture.0.kill_server(1).unwrap();
    fixture.spawn(1);
    fixture.expect_logged(1, "Check the setting apiserver.encryption.provider_config").await;
}

#[tokio::test]
async fn encryption_kms_v2_caches_seeds_and_follows_the_key_id() {
    let mut fixture = Fixture::new(1);
    let socket = fixture.0.pki().join("kms.sock");
    let kms =
        format!("kms: {{apiVersion: v2, name: vault, endpoint: 'unix://{}'}}", socket.display());
    fixture.configure(0, "'*.*'", &[&kms]);

    let golden = GOLDEN_VALUES.lines().find(|line| line.contains("/limitranges/")).unwrap();
    let (key, value) = golden.split_once(' ').unwrap();
    let value = BASE64_STANDARD.decode(value).unwrap().into();
    let put = PutRequest { key: key.into(), value, ..Default::default() };
    eventually("the store is up", async || Ok(fixture.store().put(put.clone()).await?))
        .await
        .unwrap();

    // The server waits for a plugin that starts later.
    fixture.spawn(0);
    fixture.expect_logged(0, "waiting for the KMS plugin").await;
    let plugin = KmsPlugin::start(&socket);
    fixture.0.wait_until_ready(0).await.unwrap();
    let rest = fixture.0.rest(0).await.unwrap();
    assert_eq!(get(&rest, "/api/v1/namespaces/default/limitranges/golden").await.0, 200);

    // A wildcard covers custom resources too.
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let crd = json!({"metadata": {"name": "widgets.example.com"}, "spec": {
        "group": "example.com", "scope": "Cluster", "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    }});
    let crds = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    assert_eq!(rest.request(Method::POST, crds, crd.to_string()).await.unwrap().0, 201);

    let widget =
        json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "a"}});
    let created = eventually("the CRD is served", async || {
        let response =
            rest.request(Method::POST, "/apis/example.com/v1/widgets", widget.to_string());
        ensure!(response.await?.0 == 201);
        Ok(())
    });
    created.await.unwrap();
    fixture.expect_stored_with("example.com/widgets/a", "k8s:enc:kms:v2:vault:").await;
    assert_eq!((plugin.state().encrypt_calls, plugin.state().decrypt_calls), (1, 1));

    // After a rotation and re-encryption, a restart does not need the first key.
    plugin.update(|state| state.key_id = 2);
    let status = send(&rest, Command::Status {}).await.1;
    assert_eq!(status["writeKeys"], json!(["*.*: kms:vault (key ID 2)"]));
    assert_ne!(send(&rest, Command::Scan { from: None }).await.1["stale"], 0);
    assert_eq!(send(&rest, Command::Reencrypt { from: None }).await.1["next"], Value::Null);
    assert_eq!(send(&rest, Command::Scan { from: None }).await.1["stale"], 0);

    plugin.update(|state| state.oldest_key_id = 2);
    fixture.0.kill_server(0).unwrap();
    let rest = fixture.start(0).await;
    assert_eq!(get(&rest, "/api/v1/namespaces/default/limitranges/golden").await.0, 200);

    // An unhealthy plugin fails readiness, but not liveness. The seed lasts a while longer.
    plugin.update(|state| state.is_unhealthy = true);
    assert!(send(&rest, Command::Status {}).await.1["error"].to_string().contains("sealed"));
    assert_eq!(get(&rest, "/readyz/kms-providers").await.0, 500);
    assert_eq!(get(&rest, "/livez").await.0, 200);
    assert_eq!(create(&rest, SECRETS, "a").await, 201);
}

#[tokio::test]
async fn encryption_commands_need_system_masters() {
    let mut servers = ApiServers::prepare(1).unwrap();
    let key_file = servers.pki().join("encryption/keys.yaml");
    servers.settings.push(format!("encryption.key_file={}", key_file.display()));
    servers.start_store().unwrap();
    servers.start_server(0).unwrap();
    servers.wait_until_ready(0).await.unwrap();
    let rest = servers.rest(0).await.unwrap();

    let binding = json!({
        "metadata": {"name": "alice"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "User", "name": "alice"}],
    });
    let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    assert_eq!(rest.request(Method::POST, bindings, binding.to_string()).await.unwrap().0, 201);

    let alice = rest.with_header("impersonate-user", "alice");
    assert_eq!(get(&alice, SECRETS).await.0, 200);
    assert_eq!(send(&alice, Command::ExportKeys {}).await.0, 403);

    let keys = std::fs::read_to_string(key_file).unwrap();
    assert_eq!(send(&rest, Command::ExportKeys {}).await, (200, json!(keys)));

    // A key that a Secret still uses cannot be retired.
    assert_eq!(create(&rest, SECRETS, "a").await, 201);
    let key = storage_format::encryption::Key::generate(Some("key-000001-0")).unwrap();
    let name = key.name.clone();
    assert_eq!(send(&rest, Command::AddKey { key }).await.0, 200);
    assert_eq!(send(&rest, Command::PromoteKey { name: name.clone() }).await.0, 200);

    let (_, error) = send(&rest, Command::RetireKeys { before: name }).await;
    assert!(error["message"].to_string().contains("secrets/default/a is still stored"), "{error}");
}

#[tokio::test]
async fn encryption_server_restarts_after_a_late_promotion_of_an_older_key() {
    let Fixture(mut servers) = Fixture::new(2);
    let key_files = [0, 1].map(|index| servers.pki().join(format!("encryption/keys{index}.yaml")));
    let start = async |servers: &mut ApiServers, index: usize| {
        servers.settings = vec![format!("encryption.key_file={}", key_files[index].display())];
        servers.start_server(index).unwrap();
        servers.wait_until_ready(index).await.unwrap();
        servers.rest(index).await.unwrap()
    };

    let first = start(&mut servers, 0).await;
    std::fs::copy(&key_files[0], &key_files[1]).unwrap();
    let second = start(&mut servers, 1).await;

    // Two concurrent rotations generate keys of the same generation.
    let mut names = Vec::new();
    for _ in 0..2 {
        let key = storage_format::encryption::Key::generate(Some("key-000001-0")).unwrap();
        for rest in [&first, &second] {
            assert_eq!(send(rest, Command::AddKey { key: key.clone() }).await.0, 200);
        }
        names.push(key.name.clone());
    }
    names.sort();

    assert_eq!(send(&first, Command::PromoteKey { name: names[1].clone() }).await.0, 200);
    assert_eq!(send(&second, Command::PromoteKey { name: names[0].clone() }).await.0, 200);
    assert_eq!(send(&first, Command::RetireKeys { before: names[1].clone() }).await.0, 200);

    servers.kill_server(0).unwrap();
    assert_eq!(create(&start(&mut servers, 0).await, SECRETS, "a").await, 201);
}

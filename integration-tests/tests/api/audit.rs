//! The audit log and the audit webhook.

use std::path::PathBuf;

use integration_tests::apiservers::ApiServers;
use prost::Message as _;
use serde_json::{Value, json};
use testkit::wait::eventually;
use wire::apiserver as pb;

use crate::api::auth_backend::{Backend, start_with, wait_for_log, write_file};
use crate::api::frontends::{Call, Caller, Frontend, Reply, grpc_request};

/// Records the namespace `default` in full and at every stage, and nothing else.
const FULL_POLICY: &str = "apiVersion: audit.k8s.io/v1
kind: Policy
rules:
- level: RequestResponse
  namespaces: [default]
  resources:
  - resources: [configmaps]
";

/// An API server that writes an audit log, and an administrator's connection.
struct Fixture {
    servers: ApiServers,
    admin: Caller,
}

impl Fixture {
    /// Starts with `policy`, or with the default policy.
    async fn start(policy: Option<&str>, settings: &[&str]) -> Self {
        let mut servers = ApiServers::prepare(1).unwrap();
        servers.settings.push(format!("audit.log.path={}", log_path(&servers).display()));
        servers.settings.push(match policy {
            Some(text) => format!("audit.policy_file={}", write_file(&servers, "audit.yaml", text)),
            None => "audit.enabled=true".into(),
        });
        start_with(&mut servers, settings).await;

        Self { admin: Caller::admin(&servers).await, servers }
    }

    /// Waits for an event of `stage` that `select` accepts, and returns the events it accepts.
    async fn events(&self, stage: &str, select: impl Fn(&Value) -> bool) -> Vec<Value> {
        let read = async || {
            let log = std::fs::read_to_string(log_path(&self.servers))?;
            let mut events: Vec<Value> =
                log.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
            events.retain(&select);
            anyhow::ensure!(events.iter().any(|event| event["stage"] == stage), "{events:?}");
            Ok(events)
        };
        eventually("the event is logged", read).await.unwrap()
    }

    /// Returns the last event of the request that got `reply`.
    async fn last_event(&self, reply: &Reply, stage: &str) -> Value {
        let id = reply.headers["audit-id"].to_str().unwrap();
        self.events(stage, |event| event["auditID"] == id).await.pop().unwrap()
    }
}

fn log_path(servers: &ApiServers) -> PathBuf {
    servers.pki().with_file_name("audit").join("audit.log")
}

fn config_map(name: &str, text: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"text": text}})
}

#[tokio::test]
async fn events_describe_rest_and_grpc_requests_alike() {
    let fixture = Fixture::start(Some(FULL_POLICY), &[]).await;
    let collection = "/api/v1/namespaces/default/configmaps";

    for frontend in Frontend::ALL {
        let name = frontend.name();
        let object = format!("{collection}/{name}");
        let patch = json!({"data": {"text": "b"}});

        for (call, verb, uri, code) in [
            (
                Call::create("v1/configmaps", "default", &config_map(name, "a")),
                "create",
                collection,
                201,
            ),
            (Call::get("v1/configmaps", "default", name), "get", &object, 200),
            (Call::merge_patch("v1/configmaps", "default", name, &patch), "patch", &object, 200),
            (Call::list("v1/configmaps", "default"), "list", collection, 200),
            (Call::delete("v1/configmaps", "default", name), "delete", &object, 200),
            (Call::get("v1/configmaps", "default", name), "get", &object, 404),
        ] {
            let reply = fixture.admin.send(frontend, &call).await;
            let id = reply.headers["audit-id"].to_str().unwrap();
            let events = fixture.events("ResponseComplete", |event| event["auditID"] == id).await;
            let [received, event] = &events[..] else { panic!("{frontend:?} {verb}: {events:?}") };

            assert_eq!(received["stage"], "RequestReceived");
            assert_eq!(event["apiVersion"], "audit.k8s.io/v1");
            assert_eq!(event["verb"], verb, "{event}");
            assert_eq!(event["requestURI"], uri, "{event}");
            assert_eq!(event["user"]["username"], "kubernetes-admin", "{event}");
            assert_eq!(event["sourceIPs"], json!(["127.0.0.1"]), "{event}");
            assert_eq!(event["objectRef"]["resource"], "configmaps", "{event}");
            assert_eq!(event["responseStatus"]["code"], code, "{event}");
            assert_eq!(event["annotations"]["authorization.k8s.io/decision"], "allow", "{event}");

            if verb == "create" || verb == "patch" {
                assert_eq!(event["objectRef"]["name"], name, "{event}");
                assert_eq!(event["requestObject"]["data"], reply.body["data"], "{event}");
                assert_eq!(event["responseObject"]["metadata"], reply.body["metadata"], "{event}");
            }
        }
    }
}

#[tokio::test]
async fn default_policy_records_denials_but_no_secret_data() {
    let fixture = Fixture::start(None, &[]).await;
    let eve = fixture.admin.impersonate("eve", &[]);
    let stranger = Caller::with_token(&fixture.servers, "invalid-token").await;

    for frontend in Frontend::ALL {
        let secret = json!({"metadata": {"name": frontend.name()}, "data": {"a": "aHVudGVyMg=="}});
        let create = Call::create("v1/secrets", "default", &secret);

        let reply = fixture.admin.send(frontend, &create).await;
        let event = fixture.last_event(&reply, "ResponseComplete").await;
        assert_eq!(event["level"], "Metadata", "{event}");

        let event =
            fixture.last_event(&eve.send(frontend, &create).await, "ResponseComplete").await;
        assert_eq!(event["user"]["username"], "kubernetes-admin", "{event}");
        assert_eq!(event["impersonatedUser"]["username"], "eve", "{event}");
        assert_eq!(event["responseStatus"]["code"], 403, "{event}");
        assert_eq!(event["annotations"]["authorization.k8s.io/decision"], "forbid", "{event}");

        // The error quotes the invalid patch.
        let patch = json!({"data": {"a": "aHVudGVyMg==", "port": 5432}});
        let call = Call::merge_patch("v1/secrets", "default", frontend.name(), &patch);
        let reply = fixture.admin.send(frontend, &call).await;
        let event = fixture.last_event(&reply, "ResponseComplete").await;
        assert_eq!(event["responseStatus"]["code"], reply.code, "{event}");
        assert_eq!(event["responseStatus"]["message"], Value::Null, "{event}");

        let reply = stranger.send(frontend, &create).await;
        let event = fixture.last_event(&reply, "ResponseStarted").await;
        assert_eq!(event["responseStatus"]["code"], 401, "{event}");
    }

    let log = std::fs::read_to_string(log_path(&fixture.servers)).unwrap();
    assert!(!log.contains("aHVudGVyMg") && !log.contains("invalid-token"));
}

#[tokio::test]
async fn watch_is_recorded_when_it_starts_and_when_it_ends() {
    let fixture = Fixture::start(Some(FULL_POLICY), &[]).await;

    for frontend in Frontend::ALL {
        let request = Call::watch("v1/configmaps", "default").to_request(frontend);
        let response = fixture.admin.open(request).await;
        let id = response.headers()["audit-id"].to_str().unwrap().to_owned();

        let events = fixture.events("ResponseStarted", |event| event["auditID"] == id).await;
        assert_eq!(events.len(), 2, "{events:?}");

        drop(response);
        let events = fixture.events("ResponseComplete", |event| event["auditID"] == id).await;
        assert_eq!(events[2]["verb"], "watch", "{events:?}");
    }
}

#[tokio::test]
async fn each_item_of_a_grpc_batch_has_an_event() {
    let fixture = Fixture::start(Some(FULL_POLICY), &[]).await;
    let item = |name: &str| pb::CreateRequest {
        key: Some(pb::Key {
            resource: Some(pb::Resource {
                version: "v1".into(),
                resource: "configmaps".into(),
                ..Default::default()
            }),
            namespace: "default".into(),
            name: String::new(),
        }),
        json: config_map(name, "").to_string().into(),
        ..Default::default()
    };

    let batch = pb::CreateManyRequest { items: vec![item("valid"), item("INVALID")] };
    let request = grpc_request("Objects/CreateMany", &batch.encode_to_vec());
    let response = fixture.admin.open(request).await;
    let id = response.headers()["audit-id"].to_str().unwrap();

    for (name, code) in [("valid", 201), ("INVALID", 422)] {
        let is_item = |event: &Value| event["requestObject"]["metadata"]["name"] == name;
        let event = fixture.events("ResponseComplete", is_item).await.pop().unwrap();
        assert_eq!(event["responseStatus"]["code"], code, "{event}");
        assert_eq!(event["annotations"]["ironclad.io/batch-audit-id"], id, "{event}");
    }
}

#[tokio::test]
async fn log_is_rotated_and_old_files_are_deleted() {
    let limits = ["audit.log.max_size_mb=1", "audit.log.max_backups=2"];
    let fixture = Fixture::start(Some(FULL_POLICY), &limits).await;
    let foreign = log_path(&fixture.servers).with_file_name("audit-notes.log");
    std::fs::write(&foreign, "not ours").unwrap();

    for index in 0..12 {
        let object = config_map(&format!("large-{index}"), &"x".repeat(200_000));
        let call = Call::create("v1/configmaps", "default", &object);
        let reply = fixture.admin.send(Frontend::Rest, &call).await;
        fixture.last_event(&reply, "ResponseComplete").await;
    }

    let files: Vec<_> = std::fs::read_dir(foreign.parent().unwrap()).unwrap().flatten().collect();
    assert_eq!(files.len(), 4, "{files:?}");
    assert!(files.iter().all(|file| file.metadata().unwrap().len() <= 1 << 20));
    assert!(foreign.exists());
}

#[tokio::test]
async fn strict_mode_rejects_requests_that_it_cannot_record() {
    let settings = ["audit.log.path=/dev/full", "audit.log.mode=blocking-strict"];
    let fixture = Fixture::start(Some(FULL_POLICY), &settings).await;

    for frontend in Frontend::ALL {
        let call = Call::create("v1/configmaps", "default", &config_map("unrecorded", ""));
        assert_eq!(fixture.admin.send(frontend, &call).await.code, 500, "{frontend:?}");

        // The policy does not record a list of all namespaces.
        let list = fixture.admin.send(frontend, &Call::list("v1/configmaps", "")).await.ok();
        assert!(!list.to_string().contains("unrecorded"));
    }
}

#[tokio::test]
async fn webhook_receives_batches_and_is_retried() {
    let mut servers = ApiServers::prepare(1).unwrap();
    let attempts = std::sync::atomic::AtomicUsize::new(0);
    let backend = Backend::start(&servers, move |_| {
        let is_first = attempts.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 0;
        if is_first { Value::Null } else { json!({}) }
    })
    .await;

    let policy = format!("audit.policy_file={}", write_file(&servers, "audit.yaml", FULL_POLICY));
    let hook = format!("audit.webhook.config_file={}", backend.write_kubeconfig(&servers, "audit"));
    start_with(&mut servers, &[&policy, &hook, "audit.webhook.batch_max_size=4"]).await;

    let admin = Caller::admin(&servers).await;
    for frontend in Frontend::ALL {
        admin.send(frontend, &Call::list("v1/configmaps", "default")).await.ok();
    }

    let is_retried = async || {
        let received = backend.received("/audit");
        anyhow::ensure!(received.len() >= 2, "{received:?}");
        Ok(received)
    };
    let received = eventually("the batch is sent again", is_retried).await.unwrap();
    assert_eq!(received[0], received[1]);
    assert_eq!(received[1]["kind"], "EventList");
    assert_eq!(received[1]["items"].as_array().unwrap().len(), 4);
}

#[tokio::test]
async fn invalid_policy_stops_startup_with_file_and_line() {
    let mut servers = ApiServers::prepare(1).unwrap();
    let path = write_file(&servers, "audit.yaml", &FULL_POLICY.replace("namespaces", "namespace"));
    servers.settings.push(format!("audit.policy_file={path}"));

    servers.start_store().unwrap();
    servers.start_server(0).unwrap();
    wait_for_log(&servers, &format!("ironclad-apiserver: {path}:5")).await;
    wait_for_log(&servers, "unknown field `namespace`").await;
}

//! A stored value that cannot be decoded fails only the requests that need it, and can be deleted.

use anyhow::ensure;
use hyper::Method;
use integration_tests::apiservers::{ApiServers, RestClient};
use integration_tests::host::Trial;
use integration_tests::{clients, host};
use serde_json::json;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const BROKEN: &str = "/api/v1/namespaces/default/configmaps/broken";
const BROKEN_KEY: &str = "/registry/configmaps/default/broken";
const LOST: &str = "/api/v1/namespaces/default/secrets/lost";
const LOST_KEY: &str = "/registry/secrets/default/lost";
const ROLE_KEY: &str = "/registry/clusterroles/view";
const WEBHOOK: &str = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations/a";
const WEBHOOK_KEY: &str = "/registry/validatingwebhookconfigurations/a";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const SERVICE_KEY: &str = "/registry/services/specs/default/web";
const UNSAFE: &str = "?ignoreStoreReadErrorWithClusterBreakingPotential=true";

pub(crate) fn trials() -> Vec<Trial> {
    vec![host::trial("api_server_names_the_key_of_an_undecodable_value", || {
        host::block_on(only_its_requests_fail())
    })]
}

/// Sends a request such as `GET /api`, and checks the status code and a part of the body.
async fn expect(rest: &RestClient, request: &str, code: u16, text: &str) -> anyhow::Result<()> {
    let (method, path) = request.split_once(' ').unwrap_or_default();
    let body = match method {
        "POST" => r#"{"metadata":{"generateName":"a"}}"#,
        "PATCH" => r#"{"data":{"a":"b"}}"#,
        _ => "",
    };

    let (actual, body) = rest.request(method.parse()?, path, body).await?;
    ensure!(actual == code && body.to_string().contains(text), "{request}: {actual} {body}");
    Ok(())
}

async fn restart(servers: &mut ApiServers) -> anyhow::Result<RestClient> {
    servers.kill_server(0)?;
    servers.start_server(0)?;
    servers.wait_until_ready(0).await?;
    servers.rest(0).await
}

async fn only_its_requests_fail() -> anyhow::Result<()> {
    let mut servers = ApiServers::start(1).await?;
    let store = format!("http://{}", servers.store_address());
    let running = servers.rest(0).await?;
    running.request(Method::POST, CONFIG_MAPS, r#"{"metadata":{"name":"broken"}}"#).await?;

    clients::put(&store, BROKEN_KEY, r#"{"metadata":{"#).await?;
    clients::put(&store, LOST_KEY, "k8s:enc:aesgcm:v1:gone:0123456789").await?;
    clients::put(&store, ROLE_KEY, "a bootstrap object").await?;

    let check = async |rest: &RestClient| {
        for (request, code, text) in [
            (format!("GET {BROKEN}"), 500, BROKEN_KEY),
            (format!("PATCH {BROKEN}"), 500, BROKEN_KEY),
            (format!("DELETE {BROKEN}"), 500, BROKEN_KEY),
            (format!("GET {LOST}"), 500, "aesgcm:gone"),
            ("GET /api/v1/secrets".into(), 500, LOST_KEY),
            ("GET /api/v1/secrets?watch=1".into(), 500, "StorageReadError"),
            ("GET /readyz/stored-values".into(), 500, ""),
            ("GET /api/v1/secrets?fieldSelector=metadata.name=other".into(), 200, ""),
            ("GET /api/v1/namespaces/kube-system/secrets".into(), 200, ""),
            ("GET /api/v1/namespaces".into(), 200, ""),
            (format!("POST {CONFIG_MAPS}"), 201, ""),
        ] {
            expect(rest, &request, code, text).await?;
        }
        anyhow::Ok(())
    };
    check(&running).await?;
    let rest = restart(&mut servers).await?;
    check(&rest).await?;

    // Permission to delete is not enough.
    let binding = json!({
        "metadata": {"name": "alice"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "system:aggregate-to-edit"},
        "subjects": [{"kind": "User", "name": "alice"}],
    });
    let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    ensure!(rest.request(Method::POST, bindings, binding.to_string()).await?.0 == 201);
    let alice = rest.with_header("impersonate-user", "alice");
    expect(&alice, &format!("DELETE {LOST}{UNSAFE}"), 403, "unsafe-delete-ignore-read").await?;

    expect(&rest, &format!("DELETE {LOST}{UNSAFE}"), 200, "Success").await?;
    expect(&rest, "GET /api/v1/secrets", 200, "").await?;

    // A Service gives back its IP and node port.
    let ports = json!([{"port": 80, "nodePort": 30080}]);
    let spec = json!({"type": "NodePort", "clusterIP": "10.96.0.80", "ports": ports});
    let service = json!({"metadata": {"name": "web"}, "spec": spec}).to_string();
    for _ in 0..2 {
        let (code, body) = rest.request(Method::POST, SERVICES, service.clone()).await?;
        ensure!(code == 201, "{body}");
        clients::put(&store, SERVICE_KEY, "?").await?;
        expect(&rest, &format!("GET {SERVICES}/web"), 500, SERVICE_KEY).await?;
        expect(&rest, &format!("DELETE {SERVICES}/web{UNSAFE}"), 200, "Success").await?;
    }

    // Admission fails closed.
    clients::put(&store, WEBHOOK_KEY, "?").await?;
    expect(&rest, &format!("GET {WEBHOOK}"), 500, WEBHOOK_KEY).await?;
    expect(&rest, &format!("POST {CONFIG_MAPS}"), 500, WEBHOOK_KEY).await?;
    expect(&rest, &format!("DELETE {WEBHOOK}{UNSAFE}"), 200, "Success").await?;
    expect(&rest, &format!("POST {CONFIG_MAPS}"), 201, "").await?;

    servers.settings.push("store.skip_undecodable=true".into());
    expect(&restart(&mut servers).await?, &format!("GET {BROKEN}"), 404, "").await
}

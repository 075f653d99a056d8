//! API server wire protocol: list and watch formats, OpenAPI and discovery documents, and
//! authentication.
#![allow(clippy::disallowed_methods)] // Test code.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf as _, Bytes};
use futures::StreamExt as _;
use http_body_util::BodyExt as _;
use hyper::Method;
use integration_tests::apiservers::{ApiServers, RestClient, Target, WatchStream};
use integration_tests::host;
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";

/// Starts a server with the static token `sesame` and the ConfigMaps `a` and `b`.
async fn start() -> (ApiServers, RestClient) {
    let mut servers = ApiServers::prepare(1).unwrap();
    let tokens = servers.pki().join("tokens.csv");
    std::fs::write(&tokens, "sesame,ali,7,\"thieves,system:masters\"\n").unwrap();
    servers.settings.push(format!("tokens.file={}", tokens.display()));
    servers.start_store().unwrap();
    servers.start_server(0).unwrap();
    servers.wait_until_ready(0).await.unwrap();

    let rest = servers.rest(0).await.unwrap();
    for name in ["a", "b"] {
        post(&rest, CONFIG_MAPS_PATH, json!({"metadata": {"name": name}, "data": {"k": "v"}}))
            .await;
    }

    (servers, rest)
}

async fn post(rest: &RestClient, path: &str, body: Value) -> Value {
    let (code, response) = rest.request(Method::POST, path, body.to_string()).await.unwrap();
    assert_eq!(code, 201, "{response}");
    response
}

async fn get(rest: &RestClient, path: &str) -> Value {
    let (code, response) = rest.request(Method::GET, path, "").await.unwrap();
    assert_eq!(code, 200, "{path}: {response}");
    response
}

async fn bytes(rest: &RestClient, method: Method, path: &str, body: &'static [u8]) -> Bytes {
    rest.open(method, path, body).await.unwrap().into_body().collect().await.unwrap().to_bytes()
}

#[tokio::test]
async fn list_supports_exact_revisions_tables_and_partial_metadata() {
    let (_servers, rest) = start().await;
    // An exact-revision list still contains an object that was deleted later.
    let original_list = get(&rest, CONFIG_MAPS_PATH).await;
    rest.request(Method::DELETE, &format!("{CONFIG_MAPS_PATH}/a"), "").await.unwrap();
    let version = original_list["metadata"]["resourceVersion"].as_str().unwrap();
    let list_path = |version_match| {
        format!("{CONFIG_MAPS_PATH}?resourceVersion={version}&resourceVersionMatch={version_match}")
    };
    assert_eq!(get(&rest, &list_path("Exact")).await, original_list);

    let partial = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
    let list = get(&rest.with_header("accept", partial), CONFIG_MAPS_PATH).await;
    let item = &list["items"][0];
    assert!(item["metadata"]["name"] == "b" && item["data"].is_null(), "{list}");

    // `includeObject` controls what each table row embeds, in lists and in watches.
    let rest = rest.with_header("accept", TABLE);
    for (include, kind) in [
        ("Object", json!("ConfigMap")),
        ("Metadata", json!("PartialObjectMetadata")),
        ("None", json!(null)),
    ] {
        let path = format!("{CONFIG_MAPS_PATH}?includeObject={include}");
        assert_eq!(get(&rest, &path).await["rows"][0]["object"]["kind"], kind);
        let mut events = WatchStream::watch(&rest, &format!("{path}&watch=1")).await.unwrap();
        assert_eq!(events.next().await.unwrap()["object"]["rows"][0]["object"]["kind"], kind);
    }
}

#[tokio::test]
async fn watch_sends_initial_events_bookmark_and_protobuf_frames() {
    let (_servers, rest) = start().await;
    let initial = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=1";
    let mut events =
        WatchStream::watch(&rest, &format!("{CONFIG_MAPS_PATH}?watch=1&{initial}")).await.unwrap();
    post(&rest, CONFIG_MAPS_PATH, json!({"metadata": {"name": "c"}})).await;
    for wanted in ["ADDED", "ADDED", "BOOKMARK", "ADDED"] {
        let event = events.next().await.unwrap();
        let end = &event["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"];
        assert!(event["type"] == wanted && (*end == "true") == (wanted == "BOOKMARK"), "{event}");
    }

    // A protobuf watch is a sequence of frames, each with a four-byte length prefix.
    let rest = rest.with_header("accept", "application/vnd.kubernetes.protobuf");
    let mut frames =
        bytes(&rest, Method::GET, &format!("{CONFIG_MAPS_PATH}?watch=1&timeoutSeconds=1"), b"")
            .await;
    for name in ["a", "b", "c"] {
        let length = frames.get_u32() as usize;
        let event = frames.split_to(length);
        assert!(event.starts_with(b"\x0a\x05ADDED\x12"));
        let object = bytes(&rest, Method::GET, &format!("{CONFIG_MAPS_PATH}/{name}"), b"").await;
        assert!(object.starts_with(b"k8s\0") && event.ends_with(&object));
    }
    assert!(frames.is_empty());
}

#[tokio::test]
async fn initial_events_end_with_a_bookmark_only_if_bookmarks_are_allowed() {
    let (_servers, rest) = start().await;
    let path = "/api/v1/pods?watch=1&timeoutSeconds=1";
    let streaming_list = format!("{path}&sendInitialEvents=true&resourceVersionMatch=NotOlderThan");
    assert_eq!(bytes(&rest, Method::GET, &streaming_list, b"").await, "");

    // The only event is the bookmark, which holds an empty pod.
    let path = format!("{path}&allowWatchBookmarks=true&includeObject=None");
    assert_eq!(get(&rest, &path).await["object"]["spec"], json!({"containers": null}));

    let event = get(&rest.with_header("accept", TABLE), &path).await;
    let metadata = &event["object"]["rows"][0]["object"]["metadata"];
    assert_eq!(metadata["annotations"]["k8s.io/initial-events-end"], "true");
}

#[tokio::test]
async fn headers_select_indentation_and_media_type_errors() {
    let (_servers, rest) = start().await;
    for (method, header, value, expected) in [
        (Method::GET, "user-agent", "curl/8.0", "\n  \"kind\": \"ConfigMapList\""),
        (Method::GET, "accept", "*/*, application/yaml", "kind: ConfigMapList"),
        (Method::GET, "accept", "text/csv", "Available representations"),
        (Method::POST, "content-type", "text/csv", "was in an unknown format"),
    ] {
        let body = bytes(&rest.with_header(header, value), method, CONFIG_MAPS_PATH, b"").await;
        assert!(String::from_utf8_lossy(&body).contains(expected), "{value}: {body:?}");
    }
}

#[tokio::test]
async fn response_to_head_has_no_body() {
    let (_servers, rest) = start().await;
    assert_eq!(bytes(&rest, Method::HEAD, "/livez", b"").await, "");
}

#[tokio::test]
async fn watch_works_over_websocket_with_bearer_subprotocol() {
    let (servers, rest) = start().await;
    let open = async |token: &str| {
        let url = format!("wss://{}{CONFIG_MAPS_PATH}?watch=1", servers.address(0));
        let mut request = url.into_client_request().unwrap();
        let token = URL_SAFE_NO_PAD.encode(token);
        let offer = format!("base64url.bearer.authorization.k8s.io.{token}, base64.binary.k8s.io");
        request.headers_mut().insert("sec-websocket-protocol", offer.parse().unwrap());

        let target = Target::with_identity(&servers.address(0), &servers.pki(), None, "http/1.1");
        tokio_tungstenite::client_async(request, target.unwrap().dial().await.unwrap()).await
    };
    assert!(open("barley").await.unwrap_err().to_string().contains("401"));

    let (mut socket, _) = open("sesame").await.unwrap();
    post(&rest, CONFIG_MAPS_PATH, json!({"metadata": {"name": "c"}})).await;

    for name in ["a", "b", "c"] {
        let message = socket.next().await.unwrap().unwrap();
        let event: Value = serde_json::from_str(message.to_text().unwrap()).unwrap();
        assert!(message.is_text() && event["object"]["metadata"]["name"] == name, "{event}");
    }
}

#[tokio::test]
async fn static_token_authenticates_and_can_impersonate() {
    let (_servers, rest) = start().await;
    let whoami = async |rest: &RestClient| {
        let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
        post(rest, path, json!({})).await["status"]["userInfo"].take()
    };

    let rest = rest.with_header("authorization", "Bearer sesame");
    let groups = ["thieves", "system:masters", "system:authenticated"];
    assert_eq!(whoami(&rest).await, json!({"username": "ali", "uid": "7", "groups": groups}));

    let rest = rest.with_header("impersonate-user", "eve").with_header("impersonate-uid", "8");
    let eve = whoami(&rest.with_header("impersonate-extra-a.io%2fb", "c")).await;
    assert!(eve["uid"] == "8" && eve["extra"] == json!({"a.io/b": ["c"]}), "{eve}");
}

#[tokio::test]
async fn service_account_token_verifies_with_published_jwks() {
    let (_servers, rest) = start().await;
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    post(&rest, accounts, json!({"metadata": {"name": "a"}})).await;
    let token_request = json!({"spec": {"audiences": ["vault"]}});
    let issued = post(&rest, &format!("{accounts}/a/token"), token_request).await;
    let token = issued["status"]["token"].as_str().unwrap();

    // Verify the token as a third party would, through OIDC discovery.
    let discovery = get(&rest, "/.well-known/openid-configuration").await;
    let issuer = discovery["issuer"].as_str().unwrap();
    let keys =
        get(&rest, discovery["jwks_uri"].as_str().unwrap().strip_prefix(issuer).unwrap()).await;
    let keys: jsonwebtoken::jwk::JwkSet = serde_json::from_value(keys).unwrap();
    let jwt_header = jsonwebtoken::decode_header(token).unwrap();
    let key =
        jsonwebtoken::DecodingKey::from_jwk(keys.find(&jwt_header.kid.unwrap()).unwrap()).unwrap();
    let mut validation = jsonwebtoken::Validation::new(jwt_header.alg);
    validation.set_issuer(&[issuer]);
    validation.set_audience(&["vault"]);
    let claims = jsonwebtoken::decode::<Value>(token, &key, &validation).unwrap().claims;
    assert_eq!(claims["sub"], "system:serviceaccount:default:a");
}

#[tokio::test]
async fn openapi_and_grpc_reflection_are_served() {
    let (_servers, rest) = start().await;
    for document in get(&rest, "/openapi/v3").await["paths"].as_object().unwrap().values() {
        let url = document["serverRelativeURL"].as_str().unwrap();
        assert_eq!(get(&rest, url).await["openapi"], "3.0.0");
    }

    let path = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
    let list_services = b"\0\0\0\0\x02\x3a\0";
    let rest = rest.with_header("content-type", "application/grpc");
    let text = bytes(&rest, Method::POST, path, list_services).await;
    assert!(String::from_utf8_lossy(&text).contains("ironclad.api.v1.Objects"), "{text:?}");
}

#[tokio::test]
async fn strict_field_validation_rejects_duplicate_patch_fields() {
    let (_servers, rest) = start().await;
    for (patch_type, patch, expected_message) in [
        ("merge", r#"{"data":{"k":"1","k":"2"}}"#, r#"duplicate field "data.k""#),
        ("strategic-merge", r#"{"data":{},"data":{}}"#, r#"duplicate field "data""#),
        (
            "json",
            r#"[{"op":"add","path":"/data/a","path":"/data/b","value":"1","odd":1}]"#,
            r#"json patch duplicate field "[0].path", json patch unknown field "[0].odd""#,
        ),
        (
            "json",
            r#"[{"op":"add","path":"/data/c","value":"1","odd":1},{"op":"add","op":"add","path":"/data/d","value":"1"}]"#,
            r#"json patch unknown field "[0].odd", json patch duplicate field "[1].op""#,
        ),
    ] {
        let rest =
            rest.with_header("content-type", &format!("application/{patch_type}-patch+json"));
        let strict = format!("{CONFIG_MAPS_PATH}/a?fieldValidation=Strict");
        let (code, response) = rest.request(Method::PATCH, &strict, patch).await.unwrap();
        assert!(
            code == 422 && response["message"].as_str().unwrap().ends_with(expected_message),
            "{response}"
        );

        // By default, the same patch succeeds with a warning.
        let response =
            rest.open(Method::PATCH, &format!("{CONFIG_MAPS_PATH}/a"), patch).await.unwrap();
        assert!(response.status() == 200 && response.headers().contains_key("warning"));
    }
}

#[tokio::test]
async fn repeated_pod_spec_is_still_validated_and_admitted() {
    const NAMESPACE_PATH: &str = "/api/v1/namespaces/default";
    let (_servers, rest) = start().await;
    post(
        &rest,
        &format!("{NAMESPACE_PATH}/serviceaccounts"),
        json!({"metadata": {"name": "default"}}),
    )
    .await;

    let send = async |name: &str, image: &str| {
        let container = json!({"name": "c", "image": image, "resources": {"limits": {"cpu": 2}}});
        let pod = json!({"metadata": {"name": name}, "spec": {"containers": [container]}});
        rest.request(Method::POST, &format!("{NAMESPACE_PATH}/pods"), pod.to_string())
            .await
            .unwrap()
    };

    let created =
        |pod: &Value| json!([pod["spec"], pod["metadata"]["managedFields"][0]["fieldsV1"]]);
    // Identical specs are defaulted identically, and invalid ones are rejected every time.
    let (_, first) = send("a", "i").await;
    for name in ["b", "c", "d"] {
        let (code, pod) = send(name, "i").await;
        assert_eq!((code, created(&pod)), (201, created(&first)));
        assert_eq!(send("unsound", "").await.0, 422);
    }

    // A new LimitRange applies even to a spec that was admitted before.
    let limits = json!({"limits": [{"type": "Container", "max": {"cpu": "1"}}]});
    let limits = json!({"metadata": {"name": "small"}, "spec": limits});
    post(&rest, &format!("{NAMESPACE_PATH}/limitranges"), limits).await;
    get(&rest, &format!("{NAMESPACE_PATH}/limitranges")).await;
    assert_eq!(send("e", "i").await.0, 403);
}

/// Creates an Event on a server with `settings`, and returns the TTL of its store lease in seconds,
/// or `None` if it has no lease.
async fn stored_event_ttl(settings: &[&str]) -> Option<i64> {
    let mut servers = ApiServers::prepare(1).unwrap();
    super::auth_backend::start_with(&mut servers, settings).await;

    let rest = servers.rest(0).await.unwrap();
    let event = json!({"metadata": {"name": "e"}, "involvedObject": {"namespace": "default"}});
    post(&rest, "/api/v1/namespaces/default/events", event).await;

    let etcdctl = |args: &[&str]| -> Value {
        let store = format!("--endpoints={}", servers.store_address());
        let text = host::output("etcdctl", &[&[store.as_str(), "-wjson"], args].concat());
        serde_json::from_str(&text.unwrap()).unwrap()
    };

    let stored = etcdctl(&["get", "/registry/events/default/e"]);
    assert_eq!(stored["count"], 1);

    let lease = stored["kvs"][0]["lease"].as_i64()?;
    Some(etcdctl(&["lease", "timetolive", &format!("{lease:x}")])["ttl"].as_i64().unwrap())
}

#[tokio::test]
async fn events_are_stored_with_a_one_hour_ttl() {
    let ttl_seconds = stored_event_ttl(&[]).await;
    assert!((3600..=3660).contains(&ttl_seconds.unwrap()), "{ttl_seconds:?}");
}

#[tokio::test]
async fn event_ttl_of_zero_disables_expiry() {
    assert_eq!(stored_event_ttl(&["store.event_ttl_s=0"]).await, None);
}

//! Data that the store accepted can be loaded and listed again, however many bytes one page of it has.
#![allow(clippy::disallowed_methods)] // Test code.

use std::time::Duration;

use anyhow::ensure;
use client::Kind;
use client::client::Scope;
use hyper::Method;
use integration_tests::apiservers::ApiServers;
use integration_tests::host::Trial;
use integration_tests::{clients, connect, etcd, host};
use k8s_openapi::api::core::v1::ConfigMap;
use testkit::wait::eventually;
use wire::etcdserverpb::PutRequest;
use wire::etcdserverpb::kv_client::KvClient;

/// Small objects come first, so that pages have grown by the time the large ones follow.
const SMALL_OBJECTS: usize = 200;

/// Together these exceed the message limits of the store client (256 MiB) and the API client (64 MiB).
const LARGE_OBJECTS: usize = 190;
const LARGE_BYTES: usize = 1_450_000;

/// A list with a selector decodes hundreds of megabytes, which is slow in a debug build.
const LIST_TIMEOUT: Duration = Duration::from_secs(90);

pub(crate) fn trials() -> Vec<Trial> {
    vec![
        host::trial("large_objects_load_from_the_store", || host::block_on(on_store())),
        host::trial("large_objects_load_from_etcd", || host::block_on(on_etcd()))
            .requires("etcd", etcd::is_installed()),
    ]
}

async fn on_store() -> anyhow::Result<()> {
    let mut servers = ApiServers::prepare(1)?;
    servers.start_store()?;
    let endpoint = format!("http://{}", servers.store_address());
    eventually("the store responds", async || etcd::check_serving(&endpoint).await).await?;

    load_and_list(servers, &endpoint).await
}

async fn on_etcd() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let (_etcd, endpoint) = etcd::start_etcd(dir.path()).await?;
    let mut servers = ApiServers::prepare(1)?;
    servers.settings.push(format!("store.endpoints={endpoint}"));

    load_and_list(servers, &endpoint).await
}

/// Writes a ConfigMap directly to the store, which is much faster than through an API server.
async fn put_config_map(endpoint: &str, name: &str, data: &str) -> anyhow::Result<i64> {
    let key = format!("/registry/configmaps/big/{name}");
    let value = format!(
        r#"{{"apiVersion":"v1","kind":"ConfigMap","metadata":{{"name":"{name}","namespace":"big"}},"data":{{"a":"{data}"}}}}"#
    );

    let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
    let response = KvClient::new(clients::channel(endpoint)?).put(put).await?.into_inner();
    Ok(response.header.unwrap_or_default().revision)
}

async fn load_and_list(mut servers: ApiServers, endpoint: &str) -> anyhow::Result<()> {
    let large = "x".repeat(LARGE_BYTES);
    let mut revision = 0;
    for number in 0..SMALL_OBJECTS + LARGE_OBJECTS {
        let data = if number < SMALL_OBJECTS { "" } else { &large };
        revision = put_config_map(endpoint, &format!("map-{number:03}"), data).await?;
    }
    put_config_map(endpoint, "written-later", "").await?;

    // The watch cache loads everything.
    servers.start_server(0)?;
    servers.wait_until_ready(0).await?;

    // A gRPC client lists everything.
    let client = connect(&format!("https://{}", servers.address(0)), &servers.pki())?;
    let scope = Scope { namespace: "big".into(), ..Scope::default() };
    let (objects, _) = client.list_raw(&Kind::of::<ConfigMap>(), &scope).await?;
    ensure!(objects.len() == SMALL_OBJECTS + LARGE_OBJECTS + 1, "{} objects", objects.len());

    // Lists at a revision older than the watch cache are read from the store.
    let rest = servers.rest(0).await?.with_timeout(LIST_TIMEOUT);
    let path = format!(
        "/api/v1/namespaces/big/configmaps?resourceVersion={revision}&resourceVersionMatch=Exact"
    );
    let (code, page) = rest.request(Method::GET, &format!("{path}&limit=150"), "").await?;
    let remaining = SMALL_OBJECTS + LARGE_OBJECTS - 150;
    ensure!(code == 200 && page["metadata"]["remainingItemCount"] == remaining, "{code}");

    let selected = format!("{path}&limit=1&fieldSelector=metadata.name%3Dmap-205");
    let (code, page) = rest.request(Method::GET, &selected, "").await?;
    ensure!(code == 200 && page["items"][0]["metadata"]["name"] == "map-205", "{code}");
    Ok(())
}

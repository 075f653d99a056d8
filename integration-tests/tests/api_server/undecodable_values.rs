//! A stored value that cannot be decoded is an error that names its key.

use anyhow::ensure;
use hyper::Method;
use integration_tests::apiservers::ApiServers;
use integration_tests::host::Trial;
use integration_tests::{clients, host};
use testkit::wait::eventually;

const KEY: &str = "/registry/configmaps/default/broken";
const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";

pub(crate) fn trials() -> Vec<Trial> {
    vec![host::trial("api_server_names_the_key_of_an_undecodable_value", || {
        host::block_on(key_is_named())
    })]
}

async fn expect_logged(servers: &ApiServers, expected: &str) -> anyhow::Result<()> {
    eventually("the server logs the key", async || {
        let log = servers.log("server0")?;
        ensure!(log.lines().any(|line| line.contains(KEY) && line.contains(expected)), "{log}");
        Ok(())
    })
    .await
}

async fn key_is_named() -> anyhow::Result<()> {
    let mut servers = ApiServers::start(1).await?;
    let rest = servers.rest(0).await?;
    let path = format!("{CONFIG_MAPS_PATH}/broken");
    rest.request(Method::POST, CONFIG_MAPS_PATH, r#"{"metadata":{"name":"broken"}}"#).await?;

    // A running server keeps the last readable version, and does not overwrite the value.
    clients::put(&format!("http://{}", servers.store_address()), KEY, r#"{"metadata":{"#).await?;
    expect_logged(&servers, "skipping").await?;
    ensure!(rest.request(Method::GET, &path, "").await?.0 == 200);
    let (code, status) = rest.request(Method::PATCH, &path, r#"{"data":{"a":"b"}}"#).await?;
    ensure!(code == 500 && status.to_string().contains(KEY), "{code} {status}");

    servers.kill_server(0)?;
    servers.start_server(0)?;
    expect_logged(&servers, "store.skip_undecodable=true").await?;

    servers.kill_server(0)?;
    servers.settings.push("store.skip_undecodable=true".into());
    servers.start_server(0)?;
    servers.wait_until_ready(0).await?;
    ensure!(servers.rest(0).await?.request(Method::GET, &path, "").await?.0 == 404);
    Ok(())
}

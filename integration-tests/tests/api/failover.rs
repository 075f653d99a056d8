//! Clients leave an API server that has lost its store, and an API server leaves a stopped member.

use std::time::Duration;

use client::client::Scope;
use client::{Client, Kind};
use daemon::net::tls::TlsFiles;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hyper::Method;
use integration_tests::apiservers::{ApiServers, WatchStream};
use k8s_openapi::api::core::v1::{Namespace, PodTemplate};
use testkit::wait::eventually;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

/// Well above the time that a server needs to notice, and below the interval of bookmarks.
const END_TIMEOUT: Duration = Duration::from_secs(45);

#[tokio::test]
async fn server_without_its_store_ends_watches_and_clients_fail_over() {
    // The second server has a store of its own, but the same CA.
    let mut sick = ApiServers::start(1).await.unwrap();
    let mut healthy = ApiServers::prepare(1).unwrap();
    for file in std::fs::read_dir(sick.pki()).unwrap().flatten() {
        std::fs::copy(file.path(), healthy.pki().join(file.file_name())).unwrap();
    }
    super::auth_backend::start_with(&mut healthy, &[]).await;

    let tls = TlsFiles::in_dir(&sick.pki(), "admin");
    let urls = format!("https://{},https://{}", sick.address(0), healthy.address(0));
    let connect = || {
        let channel = daemon::net::channel::connect(&urls, tls.client().unwrap().as_ref());
        Client::new(channel.unwrap(), "test")
    };

    let watcher = connect();
    let kind = Kind::of::<PodTemplate>();
    let mut grpc_watch = watcher.watch_raw(&kind, &Scope::default(), 0).await.unwrap();
    assert!(grpc_watch.message().await.unwrap().unwrap().initial_done);

    let rest = sick.rest(0).await.unwrap();
    let path = "/api/v1/podtemplates?watch=1&resourceVersion=0";
    let mut rest_watch = WatchStream::watch(&rest, path).await.unwrap();

    // A failed call moves its client.
    sick.kill_store().unwrap();
    let caller = connect();
    assert_eq!(caller.get::<Namespace>("", "default").await.unwrap_err().code(), 503);
    caller.get::<Namespace>("", "default").await.unwrap();

    // So does the end of a watch.
    let status = timeout(END_TIMEOUT, grpc_watch.message()).await.unwrap().unwrap_err();
    assert_eq!(status.code(), tonic::Code::Unavailable);
    watcher.get::<Namespace>("", "default").await.unwrap();

    let end = timeout(END_TIMEOUT, rest_watch.next()).await.unwrap().unwrap_err();
    assert_eq!(end.to_string(), "the watch closed");
    assert_eq!(rest.request(Method::GET, path, "").await.unwrap().0, 503);

    sick.start_store().unwrap();
    sick.wait_until_ready(0).await.unwrap();
    WatchStream::watch(&rest, path).await.unwrap();
}

/// Forwards connections to `target`, until the future is dropped.
async fn relay(listener: TcpListener, target: String) {
    let forward = async |mut client: TcpStream| {
        let mut server = TcpStream::connect(&target).await?;
        tokio::io::copy_bidirectional(&mut client, &mut server).await
    };

    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => connections.push(forward(accepted.unwrap().0)),
            Some(_closed) = connections.next() => {}
        }
    }
}

#[tokio::test]
async fn api_server_continues_on_a_store_member_that_was_listed_after_its_start() {
    let mut servers = ApiServers::prepare(1).unwrap();
    let members_file = servers.pki().join("store-urls");

    // A relay stands in for the host's own member.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let own_member = listener.local_addr().unwrap();
    let endpoints = format!("store.endpoints=http://{own_member},file:{}", members_file.display());
    servers.settings.push(endpoints);
    servers.start_store().unwrap();
    servers.start_server(0).unwrap();

    tokio::select! {
        () = relay(listener, servers.store_address()) => unreachable!(),
        ready = servers.wait_until_ready(0) => ready.unwrap(),
    }
    std::fs::write(&members_file, format!("http://{}\n", servers.store_address())).unwrap();

    // A consistent list needs both the store and a current watch cache.
    let rest = servers.rest(0).await.unwrap();
    let path = "/api/v1/namespaces/default/configmaps";
    let object = r#"{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "later"}}"#;
    eventually("a write is listed", async || {
        rest.request(Method::POST, path, object).await?;
        let (code, list) = rest.request(Method::GET, path, "").await?;
        anyhow::ensure!(code == 200 && list.to_string().contains("later"), "{code}");
        Ok(())
    })
    .await
    .unwrap();
    servers.wait_until_ready(0).await.unwrap();
}

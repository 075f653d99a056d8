//! Clients leave an API server that has lost its store.

use std::time::Duration;

use client::client::Scope;
use client::{Client, Kind};
use daemon::net::tls::TlsFiles;
use hyper::Method;
use integration_tests::apiservers::{ApiServers, WatchStream};
use k8s_openapi::api::core::v1::{Namespace, PodTemplate};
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

    let file = |name: &str| sick.pki().join(name).display().to_string();
    let tls = TlsFiles { ca: file("ca.crt"), cert: file("admin.crt"), key: file("admin.key") };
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

//! A node with an external CRI-only container runtime and a third-party CNI configuration.

use std::path::Path;

use anyhow::{Context as _, ensure};
use hyper_util::rt::{TokioExecutor, TokioIo};
use integration_tests::host::Trial;
use integration_tests::load::fetch;
use integration_tests::{Cluster, container_status, host};
use k8s_openapi::api::core::v1::{Pod, Service};
use node_agent::images::builtin;
use node_agent::runtime::containerd::process::EmbeddedContainerd;
use serde_json::json;
use testkit::wait::eventually;
use tokio::net::UnixListener;
use tonic::transport::Channel;
use tower::ServiceExt as _;
use wire::apiserver::exec_input::Start;

use crate::node::exec_orphans::open_session;
use crate::node::pods::pod;

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![("root_node_runs_with_external_cri_and_cni", || {
        host::block_on(runs_with_external_cri_and_cni())
    })])
}

/// Proxies only the CRI services to containerd. This stands in for CRI-O, which Debian does not
/// package.
async fn serve_cri_proxy(listener: UnixListener, containerd: Channel) {
    let service =
        hyper::service::service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
            let containerd = containerd.clone();
            async move {
                match request.uri().path().starts_with("/runtime.v1.") {
                    true => containerd.oneshot(request.map(tonic::body::Body::new)).await,
                    false => Ok(tonic::Status::unimplemented("not CRI").into_http()),
                }
            }
        });

    while let Ok((stream, _)) = listener.accept().await {
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::spawn(server.serve_connection(TokioIo::new(stream), service.clone()));
    }
}

async fn runs_with_external_cri_and_cni() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let containerd =
        EmbeddedContainerd::new(&dir.path().join("c"), "containerd", Path::new("/usr/lib/cni"));
    let result = check_pods(&containerd, &dir.path().join("cri.sock")).await;
    result.and(containerd.purge().await)
}

async fn check_pods(containerd: &EmbeddedContainerd, socket: &Path) -> anyhow::Result<()> {
    let channel = containerd.start().await?;
    for image in [builtin::PAUSE, builtin::DEMO] {
        image.import(&channel).await?;
    }
    tokio::spawn(serve_cri_proxy(UnixListener::bind(socket)?, channel));
    // Give the runtime a bridge network that Ironclad does not manage.
    let ipam = json!({"type": "host-local", "subnet": "10.244.200.0/24", "dataDir": containerd.cni_state_dir()});
    let bridge = json!({"type": "bridge", "isDefaultGateway": true, "ipam": ipam});
    let network = json!({"cniVersion": "1.0.0", "name": "other", "plugins": [bridge]});
    std::fs::write(containerd.cni_dir.join("99-other.conflist"), network.to_string())?;
    let cluster =
        Cluster::with_node()?.with_args(&["--containerd-address", &socket.to_string_lossy()]);
    cluster.configure("node-agent", "cni = \"external\"")?;
    cluster.up()?;

    let watcher = cluster.watcher().await?;
    watcher.create::<Pod>(pod("web", json!({"containers": [{"name": "c"}]}))).await?;
    let spec =
        json!({"clusterIP": "10.96.0.80", "selector": {"app": "web"}, "ports": [{"port": 8080}]});
    watcher
        .create::<Service>(
            json!({"metadata": {"name": "web", "namespace": "default"}, "spec": spec}),
        )
        .await?;
    // The pod gets its address from that network, and Services reach it.
    let web = &watcher.wait_for_ready_pods("web", 1).await?[0];
    ensure!(web["status"]["podIP"] == "10.244.200.2", "{web:#}");
    eventually("the Service responds", async || fetch("10.96.0.80:8080", "/").await).await?;

    // `exec` works through CRI alone, and so does detecting a container's exit.
    let output = cluster.run_cli(&["exec", "web", "--", "/demo", "echo", "hello"])?;
    ensure!(output == "hello\n", "{output:?}");
    let failed = cluster.run_cli(&["exec", "web", "--", "/demo", "exit", "7"]);
    ensure!(
        failed.as_ref().is_err_and(|error| error.to_string().contains("exit code 7")),
        "{failed:?}"
    );

    let id = container_status(web, "c")["containerID"].as_str().context("no container")?;
    hang_up_ends_a_command(&cluster, id).await?;
    host::kill(&host::container_processes(id)?)?;
    let restarted = watcher.wait_for("the container restarts", |watcher| {
        watcher.pods("web").pop().filter(|pod| container_status(pod, "c")["restartCount"] == 1)
    });

    // The timeout is shorter than the pod worker's periodic resync and volume refresh.
    let restarted = tokio::time::timeout(std::time::Duration::from_secs(20), restarted).await;
    restarted.context("the exit was not detected")??;
    cluster.check_log(&[])
}

async fn hang_up_ends_a_command(cluster: &Cluster, container_id: &str) -> anyhow::Result<()> {
    let has_processes = |count: usize| {
        let processes = host::container_processes(container_id)?;
        let is_cat = |pid: &&i32| host::command_line(**pid).starts_with("/demo cat");
        ensure!(processes.iter().filter(is_cat).count() == count, "{processes:?}");
        Ok(())
    };

    let command = ["/demo", "cat"].map(str::to_owned).into();
    let start = Start { command, tty: true, hang_up: true, ..Start::default() };
    let session = open_session(cluster, "web", start).await?;
    eventually("the command runs", async || has_processes(1)).await?;

    drop(session);
    eventually("the command exits", async || has_processes(0)).await
}

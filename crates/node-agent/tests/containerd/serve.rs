//! Tests logs, exec, port-forward and stats of the node service with a real embedded containerd.
//!
//! Requires root, containerd, runc, the CNI plugins and the static image binaries. The test is
//! ignored if any is missing.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::Cache;
use daemon::Context;
use node_agent::host::mounts::unmount_below;
use node_agent::host::{cgroup, cni};
use node_agent::images::{builtin, import};
use node_agent::pod::node_info::NodeInfo;
use node_agent::pod::runtime_config::{
    ConfinementProfile, ContainerRunSpec, SandboxSpec, SecuritySettings,
};
use node_agent::runtime::Runtime;
use node_agent::runtime::containerd::process::EmbeddedContainerd;
use node_agent::server::NodeService;
use testkit::wait::eventually_within;
use tokio_stream::StreamExt;
use tokio_util::sync::CancellationToken;
use wire::apiserver as pb;
use wire::apiserver::containers_client::ContainersClient;
use wire::apiserver::exec_input::Input;
use wire::apiserver::exec_output::Output;
use wire::apiserver::node_client::NodeClient;

use crate::{CNI_BIN, RUNTIME_TIMEOUT};

const CGROUP: &str = "/ironclad-serve-test";
const UID: &str = "5e7e";
const TEST_TIMEOUT: Duration = Duration::from_secs(10);

type Client = NodeClient<daemon::Channel>;

pub(crate) async fn run_test() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let dir = scratch.path().join("containerd");
    let containerd = EmbeddedContainerd::new(&dir, "containerd", Path::new(CNI_BIN));
    let ctx = Context::new(CancellationToken::new());
    let outcome = check_node_service(&containerd, scratch.path(), &ctx).await;

    ctx.shutdown.cancel();
    let stopped = containerd.purge().await;
    unmount_below(scratch.path())?;
    cgroup::remove(CGROUP)?;
    outcome?;
    stopped?;

    let leaked = std::fs::read_dir(scratch.path().join("exec"))?.count();
    ensure!(leaked == 0, "{leaked} exec directories leaked");
    Ok(())
}

async fn check_node_service(
    containerd: &EmbeddedContainerd,
    scratch: &Path,
    ctx: &Context,
) -> anyhow::Result<()> {
    let channel = containerd.start().await?;
    let cidrs = ["10.213.8.0/24".to_owned()];
    cni::write(
        &containerd.cni_dir,
        &cni::render_conflist(&cidrs, None, &containerd.cni_state_dir()),
    )?;
    for image in [builtin::PAUSE, builtin::DEMO] {
        image.import(&channel).await?;
    }
    let runtime = Runtime::new(channel);
    let demo_image = eventually_within(RUNTIME_TIMEOUT, "the image is imported", async || {
        runtime.image(import::DEMO_IMAGE).await?.context("no image")
    })
    .await?;
    eventually_within(RUNTIME_TIMEOUT, "the runtime is ready", async || {
        let reason = runtime.health().await?.not_ready_reason;
        ensure!(reason.is_empty(), "{reason}");
        Ok(())
    })
    .await?;
    let id = start_pod(&runtime, scratch, &demo_image.id).await?;

    // Serve the node service over an in-memory channel. It needs no API server.
    let node = NodeInfo { name: "n1".into(), ..NodeInfo::default() };
    let api = client::Client::new(
        daemon::net::channel::in_memory(tonic::service::Routes::default(), ()),
        "t",
    );
    let dir = scratch.join("exec");
    let service = NodeService::new(
        runtime.clone(),
        api,
        Cache::fake().with_objects::<k8s_openapi::api::core::v1::Pod>(
            client::InformerSpec::all(),
            Vec::new(),
        ),
        ctx.clone(),
        dir,
        node,
    );
    let routes =
        tonic::service::Routes::new(service.containers_server()).add_service(service.server());
    let channel = daemon::net::channel::in_memory(routes, ());
    let client = NodeClient::new(channel.clone());

    check_logs(client.clone()).await.context("logs")?;
    check_exec(client.clone()).await.context("exec")?;
    check_files(ContainersClient::new(channel)).await.context("files")?;
    check_port_forward(client.clone()).await.context("port-forward")?;
    check_stats(client.clone()).await.context("stats")?;
    check_follow_ends_with_container(client, &runtime, &id).await.context("follow")
}

/// Starts a pod with one demo container, and returns the container's ID.
async fn start_pod(runtime: &Runtime, scratch: &Path, image: &str) -> anyhow::Result<String> {
    let security = || SecuritySettings {
        seccomp: ConfinementProfile::RuntimeDefault,
        ..SecuritySettings::default()
    };

    let spec = SandboxSpec {
        name: "web".into(),
        namespace: "default".into(),
        uid: UID.into(),
        hostname: "web".into(),
        log_dir: scratch.join("logs").display().to_string(),
        cgroup_parent: format!("{CGROUP}/besteffort/pod{UID}"),
        security: security(),
        ..SandboxSpec::default()
    };

    let sandbox = runtime.run_sandbox(&spec).await.context("run sandbox")?;
    let container = ContainerRunSpec {
        name: "demo".into(),
        image_id: image.to_owned(),
        env: vec![("GREETING".into(), "Hello from a test".into())],
        log_path: "demo/0.log".into(),
        security: security(),
        grace_period_seconds: 3,
        ..ContainerRunSpec::default()
    };

    let id = runtime.create_container(&sandbox, &container, &spec).await.context("create")?;
    runtime.start_container(&id).await.context("start")?;
    Ok(id)
}

fn log_request() -> pb::LogsRequest {
    pb::LogsRequest { namespace: "default".into(), pod: "web".into(), ..Default::default() }
}

async fn check_logs(mut client: Client) -> anyhow::Result<()> {
    let text = eventually_within(RUNTIME_TIMEOUT, "the container logs a line", async || {
        let mut stream = client.logs(log_request()).await?.into_inner();
        let mut text = Vec::new();
        while let Some(chunk) = stream.message().await? {
            text.extend_from_slice(&chunk.data);
        }

        let text = String::from_utf8(text)?;
        ensure!(!text.is_empty(), "an empty log");
        Ok(text)
    })
    .await?;
    ensure!(text.contains("listening on port 8080\n"), "{text}");

    let failing_request = pb::LogsRequest { previous: true, ..log_request() };
    let status = client
        .logs(failing_request)
        .await
        .err()
        .context("expected an error for a missing previous container")?;
    ensure!(status.message().contains("previous terminated container \"demo\""), "{status}");

    let failing_request = pb::LogsRequest { pod: "other".into(), ..log_request() };
    let status =
        client.logs(failing_request).await.err().context("expected an error for a missing pod")?;
    ensure!(status.code() == tonic::Code::NotFound, "{status}");
    Ok(())
}

async fn check_files(mut client: ContainersClient<daemon::Channel>) -> anyhow::Result<()> {
    use pb::file_chunk::Chunk;
    use pb::write_files_input::{Input, Start};

    let container = Some(pb::ContainerRef {
        namespace: "default".into(),
        pod: "web".into(),
        ..Default::default()
    });
    let stamp = Some(pb::FileStamp { size_bytes: 2, modified_nanos: 7 });
    let entry =
        pb::FileEntry { path: "file".into(), mode: 0o640, uid: 5, stamp, ..Default::default() };
    let chunks = [Chunk::Entry(entry), Chunk::Data("hi".into())]
        .map(|chunk| pb::FileChunk { chunk: Some(chunk) });

    let start = Input::Start(Start { container: container.clone(), path: "/../etc".into() });
    let inputs = [start].into_iter().chain(chunks.clone().map(Input::Chunk));
    let inputs = Vec::from_iter(inputs.map(|input| pb::WriteFilesInput { input: Some(input) }));
    client.write_files(tokio_stream::iter(inputs)).await?;

    let request =
        pb::ReadFilesRequest { container, path: "/etc".into(), pause: true, only_entries: false };
    let read: Result<Vec<_>, _> =
        client.read_files(request.clone()).await?.into_inner().collect().await;
    ensure!(read?.windows(2).any(|pair| pair == chunks), "the written file was not read");

    for path in ["/absent", "/proc/1/environ", "/proc/1/root/etc", "/dev/zero"] {
        let request = pb::ReadFilesRequest { path: path.into(), ..request.clone() };
        ensure!(client.read_files(request).await.is_err(), "{path} was read");
    }
    Ok(())
}

fn exec_start(command: &[&str], stdin: bool) -> pb::ExecInput {
    let start = pb::exec_input::Start {
        namespace: "default".into(),
        pod: "web".into(),
        uid: UID.into(),
        container: "demo".into(),
        command: command.iter().map(ToString::to_string).collect(),
        stdin,
        stdout: true,
        stderr: true,
        tty: false,
        ..Default::default()
    };
    pb::ExecInput { input: Some(Input::Start(start)) }
}

/// Runs an exec session and returns its output and exit code.
async fn run_exec(mut client: Client, input: Vec<pb::ExecInput>) -> anyhow::Result<(String, i32)> {
    // Keep the client's side open, like an interactive session.
    let input = tokio_stream::iter(input).chain(tokio_stream::pending());
    let mut stream = client.exec(input).await?.into_inner();
    let mut text = Vec::new();
    let mut code = None;

    let read_all = async {
        while let Some(message) = stream.message().await? {
            match message.output {
                Some(Output::Stdout(data) | Output::Stderr(data)) => text.extend_from_slice(&data),
                Some(Output::ExitCode(exit)) => code = Some(exit),
                None => {}
            }
        }

        Ok::<_, tonic::Status>(())
    };
    tokio::time::timeout(TEST_TIMEOUT, read_all).await.context("the command did not exit")??;

    Ok((String::from_utf8(text)?, code.context("no exit code")?))
}

async fn check_exec(client: Client) -> anyhow::Result<()> {
    let result =
        run_exec(client.clone(), vec![exec_start(&["/demo", "echo", "hi"], false)]).await?;
    ensure!(result == ("hi\n".to_owned(), 0), "{result:?}");

    let large = "x".repeat(300_000);
    let input = vec![
        exec_start(&["/demo", "cat"], true),
        pb::ExecInput { input: Some(Input::Stdin(large.clone().into_bytes().into())) },
        pb::ExecInput { input: Some(Input::StdinClosed(true)) },
    ];

    let result = run_exec(client.clone(), input).await.context("with input")?;
    ensure!(result == (large, 0), "{} bytes, code {}", result.0.len(), result.1);

    let (_, code) =
        run_exec(client.clone(), vec![exec_start(&["/demo", "exit", "7"], false)]).await?;
    ensure!(code == 7, "exit code {code}");

    let missing = run_exec(client, vec![exec_start(&["/no-such-program"], false)]).await;
    let error = missing.err().context("expected an error for a missing binary")?;
    let status: tonic::Status = error.downcast()?;
    ensure!(status.message().starts_with("OCI runtime exec failed"), "{status}");
    ensure!(status.message().contains("no such file"), "{status}");
    Ok(())
}

async fn check_port_forward(mut client: Client) -> anyhow::Result<()> {
    use pb::port_forward_input::{Input, Start};
    let namespace = "default".into();
    let pod = "web".into();
    let uid = UID.into();
    let start = Start { namespace, pod, uid, port: 8080 };
    let request = "GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    let input = [Input::Start(start), Input::Data(request.as_bytes().into())];
    let input = input.map(|input| pb::PortForwardInput { input: Some(input) });
    let input = tokio_stream::iter(input).chain(tokio_stream::pending());
    let mut stream = client.port_forward(input).await?.into_inner();
    let mut page = Vec::new();

    while let Some(message) = tokio::time::timeout(TEST_TIMEOUT, stream.message()).await?? {
        page.extend_from_slice(&message.data);
    }

    let page = String::from_utf8(page)?;
    ensure!(page.contains("Hello from a test"), "{page}");

    // Nothing listens on port 1.
    let namespace = "default".into();
    let pod = "web".into();
    let uid = UID.into();
    let input = Input::Start(Start { namespace, pod, uid, port: 1 });
    let input = tokio_stream::once(pb::PortForwardInput { input: Some(input) });
    let status =
        client.port_forward(input).await.err().context("expected an error for a closed port")?;

    ensure!(status.message().contains("failed to connect to localhost:1"), "{status}");
    Ok(())
}

async fn check_stats(mut client: Client) -> anyhow::Result<()> {
    let response = client
        .stats(pb::StatsRequest { page: "metrics/resource".into(), ..Default::default() })
        .await?
        .into_inner();

    let page = String::from_utf8(response.body.to_vec())?;
    let metric = "container_memory_working_set_bytes{container=\"demo\",namespace=\"default\"";
    ensure!(page.contains(metric), "{page}");

    let response = client
        .stats(pb::StatsRequest { page: "stats/summary".into(), ..Default::default() })
        .await?
        .into_inner();

    let page: serde_json::Value = serde_json::from_slice(&response.body)?;
    ensure!(page["pods"][0]["podRef"]["name"] == "web", "{page}");
    Ok(())
}

/// Checks that following a log delivers only new lines and ends when the container exits.
async fn check_follow_ends_with_container(
    mut client: Client,
    runtime: &Runtime,
    id: &str,
) -> anyhow::Result<()> {
    let follow = pb::LogsRequest { follow: true, tail_lines: Some(0), ..log_request() };
    let mut stream = client.logs(follow).await?.into_inner();
    runtime.stop_container(id, TEST_TIMEOUT).await?;

    let mut text = Vec::new();
    while let Some(chunk) = tokio::time::timeout(TEST_TIMEOUT, stream.message()).await?? {
        text.extend_from_slice(&chunk.data);
    }

    let text = String::from_utf8(text)?;
    ensure!(!text.is_empty() && !text.contains("listening"), "{text}");

    let status = client.exec(tokio_stream::once(exec_start(&["/demo"], false))).await.err();
    let status = status.context("expected an error for an exited container")?;
    ensure!(status.message().contains("is not running"), "{status}");
    Ok(())
}

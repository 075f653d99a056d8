//! exec and port-forward deliver every byte, however slowly a client reads or early it leaves.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::{Cluster, host};
use nix::sys::socket::{setsockopt, sockopt};
use testkit::wait::eventually_blocking;
use tokio_tungstenite::tungstenite::{self, Message};

/// Longer than two of kubectl's ping periods of five seconds.
const READER_PAUSE: Duration = Duration::from_secs(12);

/// The pod uses the host's network, so the test itself can be the server behind a forwarded port.
const POD_OVERRIDES: &str = r#"{"spec":{"hostNetwork":true,"terminationGracePeriodSeconds":1}}"#;

pub(crate) fn trials() -> Vec<Trial> {
    let mut missing = host::missing_prerequisites();
    missing.extend(host::missing_kubectl());

    host::trials_unless_missing(
        &missing,
        vec![
            ("root_node_exec_output_survives_a_paused_reader", exec_survives_paused_reader),
            ("root_node_exec_outlives_its_client", exec_outlives_its_client),
            ("root_node_port_forward_survives_a_connection_reset", port_forward_survives_reset),
        ],
    )
}

fn kubectl(cluster: &Cluster, arguments: &[&str]) -> Command {
    let mut command = Command::new("kubectl");
    command.arg("--kubeconfig").arg(cluster.dir().join("admin.kubeconfig")).args(arguments);
    command.stdout(Stdio::piped());
    command
}

fn cluster_with_pod() -> anyhow::Result<Cluster> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;

    let run = ["run", "demo", "--image=ironclad/demo:0.1.0", "--overrides", POD_OVERRIDES];
    ensure!(kubectl(&cluster, &run).status()?.success(), "kubectl run failed");
    cluster.run_cli(&["wait", "--for=condition=Ready", "pod/demo"])?;
    Ok(cluster)
}

fn exec_survives_paused_reader() -> anyhow::Result<()> {
    let cluster = cluster_with_pod()?;

    // The cluster may run another build than this test, with another demo binary.
    let file = kubectl(&cluster, &["exec", "demo", "--", "/demo", "cat", "/demo"]).output()?.stdout;
    ensure!(file.starts_with(b"\x7fELF"), "cannot read the demo binary");

    // One copy fits into the socket buffers, so the session ends during the pause. Ten do not.
    let mut sessions = Vec::new();
    for (websocket, copies) in [("true", 1), ("true", 10), ("false", 1), ("false", 10)] {
        let mut command = kubectl(&cluster, &["exec", "demo", "--", "/demo", "cat"]);
        command.args(vec!["/demo"; copies]).env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", websocket);
        sessions.push((websocket, copies, command.spawn()?));
    }

    std::thread::sleep(READER_PAUSE);

    for (websocket, copies, session) in sessions {
        let output = session.wait_with_output()?;
        ensure!(
            output.status.success() && output.stdout == file.repeat(copies),
            "WebSocket={websocket}: received {} of {} bytes, {}",
            output.stdout.len(),
            file.len() * copies,
            output.status
        );
    }
    Ok(())
}

/// Kills a child process when dropped.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _already_exited = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// A command runs on after its client is gone, although it writes more than a pipe holds, and gets
/// the input that the client sent.
fn exec_outlives_its_client() -> anyhow::Result<()> {
    const CHUNK_BYTES: usize = 32 << 10;
    const INPUT_CHUNKS: usize = 30;

    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let archive = cluster.dir().join("sh.tar");
    node_agent::images::import::pack("sh:1", &std::fs::read("/bin/busybox")?, "sh")?
        .write(std::fs::File::create(&archive)?)?;
    cluster.run_cli(&["image", "load", &archive.to_string_lossy()])?;

    let run = ["run", "sh", "--image=sh:1", "--overrides", POD_OVERRIDES, "--", "-c", "sleep 999"];
    ensure!(kubectl(&cluster, &run).status()?.success(), "kubectl run failed");
    cluster.run_cli(&["wait", "--for=condition=Ready", "pod/sh"])?;
    let shell = |script: &str| kubectl(&cluster, &["exec", "-i", "sh", "--", "/sh", "-c", script]);
    let wait = "until test -e /tmp/go; do sleep 0.1; done; seq 200000";

    // kubectl is killed.
    for websocket in ["true", "false"] {
        let mut command = shell(&format!("echo started; {wait}; cat; echo ok >/tmp/{websocket}"));
        command.env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", websocket).stdin(Stdio::piped());
        let mut client = KillOnDrop(command.spawn()?);
        BufReader::new(client.0.stdout.as_mut().context("no stdout")?)
            .read_line(&mut String::new())?;
    }

    // A client sends a file and closes its WebSocket, as Ansible's `k8s_cp` does.
    let mut proxy = kubectl(&cluster, &["proxy", "--port=17001", "--reject-paths=^$"]);
    let mut proxy = KillOnDrop(proxy.spawn()?);
    BufReader::new(proxy.0.stdout.as_mut().context("no stdout")?).read_line(&mut String::new())?;

    let script = format!("{wait}; wc -c >/tmp/copied").replace(' ', "+").replace(';', "%3B");
    let url = format!(
        "ws://127.0.0.1:17001/api/v1/namespaces/default/pods/sh/exec?stdin=true&stdout=true\
         &command=/sh&command=-c&command={}",
        script.replace('>', "%3E")
    );
    let (mut socket, _) = tungstenite::client(url, TcpStream::connect("127.0.0.1:17001")?)?;
    for _ in 0..INPUT_CHUNKS {
        // The first byte selects stdin.
        socket.send(Message::binary(vec![0; CHUNK_BYTES]))?;
    }
    socket.close(None)?;

    ensure!(shell("touch /tmp/go").stdin(Stdio::null()).status()?.success(), "exec failed");
    let expected = format!("ok\nok\n{}\n", INPUT_CHUNKS * (CHUNK_BYTES - 1));
    eventually_blocking(Duration::from_secs(60), "the commands finish", || {
        let output = shell("cat /tmp/true /tmp/false /tmp/copied").stdin(Stdio::null()).output()?;
        ensure!(output.stdout == expected.as_bytes(), "{output:?}");
        Ok(())
    })
}

fn port_forward_survives_reset() -> anyhow::Result<()> {
    let cluster = cluster_with_pod()?;
    let server = TcpListener::bind("127.0.0.1:7000")?;
    setsockopt(&server, sockopt::ReceiveTimeout, &nix::sys::time::TimeVal::new(10, 0))?;

    let mut forward = kubectl(&cluster, &["port-forward", "pod/demo", "17000:7000"]);
    let mut forward = KillOnDrop(forward.spawn()?);
    let mut messages = BufReader::new(forward.0.stdout.take().context("no stdout")?);
    messages.read_line(&mut String::new())?;

    for attempt in 1..=3 {
        let mut client = TcpStream::connect("127.0.0.1:17000")
            .with_context(|| format!("connection {attempt}: kubectl has stopped forwarding"))?;
        client.set_read_timeout(Some(Duration::from_secs(10)))?;

        let (mut accepted, _) = server.accept().with_context(|| format!("connection {attempt}"))?;
        accepted.write_all(b"hello")?;
        client.read_exact(&mut [0; 5])?;

        // Closing with a zero linger time sends a TCP reset.
        setsockopt(&accepted, sockopt::Linger, &nix::libc::linger { l_onoff: 1, l_linger: 0 })?;
        drop(accepted);
        ensure!(client.read(&mut [0])? == 0, "the connection stayed open");
    }
    Ok(())
}

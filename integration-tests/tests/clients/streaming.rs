//! exec and port-forward deliver every byte to kubectl, however slowly it reads.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::{Cluster, host};
use nix::sys::socket::{setsockopt, sockopt};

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
    let file = node_agent::images::builtin::DEMO.binary;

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

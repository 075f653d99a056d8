//! Runs the Docker Compose lab in deploy/docker (three control plane hosts, three workers) with
//! the user-facing script and a private Docker daemon. `LAB_SLOW` (`just lab-nightly`) adds faults
//! that take minutes.
#![allow(clippy::disallowed_methods)] // Test code.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use client::Client;
use integration_tests::host::Trial;
use integration_tests::load::LoadGenerator;
use integration_tests::processes::repo_path;
use integration_tests::{binary_path, host, newest};
use k8s_openapi::api::core::v1::ConfigMap;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use testkit::wait::eventually_blocking;

use crate::chaos::disk_full;

/// Timeout for Docker to start and for each cluster operation.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const HOSTS: [&str; 6] = ["control1", "control2", "control3", "worker1", "worker2", "worker3"];

/// The NodePort of docs/examples/hello.yaml on two workers.
const WORKER2_NODE_PORT: &str = "10.77.0.22:30080";
const WORKER3_NODE_PORT: &str = "10.77.0.23:30080";

pub(crate) fn trials() -> Vec<Trial> {
    host::trials_unless_missing(
        &missing_prerequisites(),
        vec![("root_docker_six_host_lab", || host::block_on(six_host_lab()))],
    )
}

/// Returns what this host lacks to build the node image offline, and to run it.
pub(crate) fn missing_prerequisites() -> Vec<&'static str> {
    let mut missing = host::missing_prerequisites();
    let paths = std::env::var_os("PATH").unwrap_or_default();
    let has = |name: &str| std::env::split_paths(&paths).any(|dir| dir.join(name).exists());
    let compose =
        has("docker-compose") || host::command_succeeds("docker", &["compose", "version"]);

    if !compose || !["dockerd", "docker"].into_iter().all(has) {
        missing.push("Docker with compose");
    }

    let arch = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    if !host::cache_path(&format!("ironclad-node-base-{arch}")).exists() {
        missing.push("the node image's packages (deploy/test.sh --full fetches them)");
    }

    missing
}

/// A private Docker daemon in the test's network namespace, with its own mount namespace.
pub(crate) struct Docker {
    dir: tempfile::TempDir,
    daemon: Child,
}

impl Docker {
    pub(crate) fn start() -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        let path_of = |name: &str| dir.path().join(name).display().to_string();
        let log = std::fs::File::create(dir.path().join("log"))?;

        let daemon = Command::new("unshare")
            .args([
                "--mount",
                "dockerd",
                "--data-root",
                &path_of("data"),
                "--exec-root",
                &path_of("run"),
            ])
            .args([
                "--pidfile",
                &path_of("pid"),
                "--host",
                &format!("unix://{}", path_of("socket")),
            ])
            .args(
                std::env::var_os(newest::VARIABLE).map(|_| "--feature=containerd-snapshotter=true"),
            )
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;

        let docker = Self { dir, daemon };
        eventually_blocking(WAIT_TIMEOUT, "Docker responds", || docker.run("docker", &["info"]))?;
        Ok(docker)
    }

    /// Returns the value for `DOCKER_HOST`.
    pub(crate) fn address(&self) -> String {
        format!("unix://{}", self.dir.path().join("socket").display())
    }

    fn run(&self, program: &str, args: &[&str]) -> anyhow::Result<String> {
        let output =
            Command::new(program).args(args).env("DOCKER_HOST", self.address()).output()?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();

        if !output.status.success() {
            bail!("{program} {args:?}: {text}{}", String::from_utf8_lossy(&output.stderr));
        }

        Ok(text)
    }

    /// Runs a command on a lab host.
    fn exec(&self, host: &str, args: &[&str]) -> anyhow::Result<String> {
        self.run("docker", &[&["exec", host], args].concat())
    }

    /// Returns the path of a file in a host's data directory. It is valid until the host restarts.
    fn data_path(&self, host: &str, file: &str) -> anyhow::Result<PathBuf> {
        let pid = self.run("docker", &["inspect", "--format", "{{.State.Pid}}", host])?;
        Ok(format!("/proc/{}/root/var/lib/ironclad/{file}", pid.trim()).into())
    }

    /// Makes a host run a shell line before every start of `ironclad`.
    fn before_start(&self, host: &str, line: &str) -> anyhow::Result<()> {
        let wrapper = format!("#!/bin/sh\n{line}\nexec /usr/bin/ironclad \"$@\"\n");
        let put = "mkdir -p /usr/local/bin && cd /usr/local/bin && printf %s \"$0\" >ironclad && chmod +x ironclad";
        self.exec(host, &["sh", "-c", put, &wrapper]).map(drop)
    }

    /// Waits until the Service at `ip` responds on a host.
    fn wait_for_service(&self, host: &str, ip: &str) -> anyhow::Result<()> {
        eventually_blocking(WAIT_TIMEOUT, &format!("the Service responds on {host}"), || {
            let page = self.exec(host, &["curl", "-sS", "--max-time", "3", ip])?;
            ensure!(page.contains("Hello from Ironclad"), "{page}");
            Ok(())
        })
    }

    /// Drains and restarts a host, because its pods would die with the container.
    fn reboot(&self, host: &str, ip: &str) -> anyhow::Result<()> {
        let command = |line: &str| {
            eventually_blocking(WAIT_TIMEOUT, line, || self.exec("control1", &["sh", "-c", line]))
        };
        command(&format!("ironclad node drain {host}"))?;
        command("ironclad rollout status -n hello deployment/hello")?;
        self.run("docker", &["restart", host])?;
        self.wait_for_service(host, ip)?;

        command(&format!("ironclad node uncordon {host}")).map(drop)
    }
}

impl Drop for Docker {
    fn drop(&mut self) {
        if let Err(error) = self.run("sh", &["-c", "docker ps -aq | xargs -r docker rm -f"]) {
            eprintln!("containers not removed: {error:#}");
        }

        let pid = i32::try_from(self.daemon.id()).unwrap_or_default();

        // The daemon may already have exited.
        let _asked = kill(Pid::from_raw(pid), Signal::SIGTERM);
        let _ended = self.daemon.wait();
        for hierarchy in std::fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten() {
            // This only succeeds if no other containers use the cgroup.
            let _removed = std::fs::remove_dir(hierarchy.path().join("docker"));
        }
    }
}

fn script() -> String {
    repo_path("deploy/lab-compose.sh").display().to_string()
}

async fn six_host_lab() -> anyhow::Result<()> {
    let docker = Docker::start()?;
    let ironclad = binary_path("ironclad")?.display().to_string();
    let output = docker.run(&script(), &["up", &ironclad])?;
    println!("{output}");

    // Deploy the example and check that its Service is reachable from every host.
    let hello = std::fs::read_to_string(repo_path("docs/examples/hello.yaml"))?;
    let apply = format!("ironclad apply -f - <<'END'\n{hello}\nEND");
    docker.exec("control1", &["sh", "-c", &apply])?;
    docker
        .exec("control1", &["ironclad", "rollout", "status", "-n", "hello", "deployment/hello"])?;
    let ip = ["get", "-n", "hello", "service", "hello", "-o", "jsonpath={.spec.clusterIP}"];
    let ip = docker.exec("control1", &[&["ironclad"], &ip[..]].concat())?;
    let ip = ip.trim();
    HOSTS.iter().try_for_each(|host| docker.wait_for_service(host, ip))?;
    let client = integration_tests::connect(
        "https://10.77.0.12:6443",
        &docker.data_path("control2", "pki")?,
    )?;
    let mut acknowledged = vec![disk_full::write_until_accepted(&client, "first").await?];
    let slow = std::env::var_os("LAB_SLOW").is_some();
    if slow {
        upgrade(&docker, ip).await?;
    }

    // Disconnecting the network also removes routes. The `partition` test covers longer outages.
    let load = LoadGenerator::start(WORKER3_NODE_PORT);
    docker.run("docker", &["network", "disconnect", "lab", "worker1"])?;
    docker.run("docker", &["network", "connect", "--ip", "10.77.0.21", "lab", "worker1"])?;
    eventually_blocking(WAIT_TIMEOUT, "the worker reaches the pods of others again", || {
        let routes = docker.exec("worker1", &["ip", "route"])?;
        ensure!(routes.contains("via 10.77.0.12 "), "{routes}");
        Ok(())
    })?;
    docker.wait_for_service("worker1", ip)?;

    // Kill one control plane host. The other two keep the quorum.
    docker.run("docker", &["kill", "control1"])?;
    for verb in ["cordon", "uncordon"] {
        eventually_blocking(WAIT_TIMEOUT, "two of three take writes", || {
            docker.exec("control2", &["ironclad", "node", verb, "worker1"])
        })?;
    }
    acknowledged.push(disk_full::write_until_accepted(&client, "two-of-three").await?);
    load.report("a worker is cut off and a member killed, with their backends").await?;

    // Restart all hosts at once, then check that no acknowledged write was lost.
    power_cut(&docker, ip).await?;
    acknowledged.push(disk_full::write_until_accepted(&client, "skewed").await?);
    if slow {
        full_disk(&docker, &client, ip).await?;
    }
    for name in &acknowledged {
        client.get::<ConfigMap>("default", name).await.context("an acknowledged write was lost")?;
    }
    docker.run(&script(), &["down"]).map(drop)
}

/// Simulates a power loss. On restart, one member's clock is a minute ahead, another's certificate
/// has expired, and a worker's is about to.
async fn power_cut(docker: &Docker, ip: &str) -> anyhow::Result<()> {
    let libraries = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    docker.run(
        "docker",
        &["cp", &format!("{libraries}/faketime"), &format!("control2:{libraries}/")],
    )?;
    docker.before_start(
        "control2",
        &format!("export '{}'", disk_full::clock_skew_env(60).join("' '")),
    )?;
    let backdated = [("control3", "admin", 400), ("worker2", "node", 364)];
    let ca_pki = docker.data_path("control2", "pki")?;
    for (host, name, days) in backdated {
        disk_full::backdate(&ca_pki, &docker.data_path(host, "pki")?, name, days)?;
    }
    docker.run("docker", &[&["restart", "--time", "0"], &HOSTS[..]].concat())?;
    HOSTS.iter().try_for_each(|host| docker.wait_for_service(host, ip))?;

    let load = LoadGenerator::start(WORKER3_NODE_PORT);
    for (host, name, ..) in &backdated {
        disk_full::wait_for_renewal(&docker.data_path(host, &format!("pki/{name}.crt"))?).await?;
    }
    eventually_blocking(WAIT_TIMEOUT, "the member's Lease shows the skewed clock", || {
        let request =
            "ironclad get lease -n kube-node-lease control2 -o 'jsonpath={.spec.renewTime}'";
        let renew_time: jiff::Timestamp =
            docker.exec("control3", &["sh", "-c", request])?.trim().parse()?;
        ensure!(renew_time > jiff::Timestamp::now(), "{renew_time}");
        Ok(())
    })?;
    load.report("pods come back, with a wrong clock and old certificates").await?;
    Ok(())
}

/// Replaces the binary on each host in turn. No request may fail.
async fn upgrade(docker: &Docker, ip: &str) -> anyhow::Result<()> {
    for host in HOSTS {
        let load = LoadGenerator::start(if host == "worker3" {
            WORKER2_NODE_PORT
        } else {
            WORKER3_NODE_PORT
        });
        let replace = "cd /usr/bin && cp ironclad new && echo >>new && mv new ironclad";
        docker.exec(host, &["sh", "-c", replace])?;
        docker.reboot(host, ip)?;

        let succeeded = load.stop().await.context(host)?;
        println!("{succeeded} requests while {host} was upgraded, none failed");
    }

    Ok(())
}

/// Fills a member's disk: writes and Service traffic continue. Runs last because the tmpfs
/// does not survive a restart.
async fn full_disk(docker: &Docker, client: &Client, ip: &str) -> anyhow::Result<()> {
    let mount_small_disk = "cd /var/lib/ironclad; grep -q /ironclad/store /proc/mounts || \
        { mv store old && mkdir store && mount -t tmpfs -o size=200m disk store && cp -a old/. store; }";
    docker.before_start("control3", mount_small_disk)?;
    docker.reboot("control3", ip)?;

    // Make sure that the test does not fill the real disk.
    docker.exec("control3", &["grep", "/ironclad/store tmpfs", "/proc/mounts"])?;
    disk_full::write_until_accepted(client, "small").await?;

    let load = LoadGenerator::start(WORKER3_NODE_PORT);
    let filler = docker.data_path("control3", "store/filler")?;
    disk_full::fill(&filler, disk_full::LOW_FREE_BYTES)?;
    disk_full::write_until_accepted(client, "full").await?;
    std::fs::remove_file(filler)?;
    disk_full::write_until_accepted(client, "free").await?;
    println!("{} requests while a member's disk was full, none failed", load.stop().await?);

    Ok(())
}

//! The lab of deploy/compose, three machines of the control plane and three workers, by the very script that people
//! run. Docker is started for it, below a directory of its own. With `LAB_SLOW` (`just lab-nightly`) it has the faults that take minutes too.
#![allow(clippy::disallowed_methods)] // a test as a whole

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use auth::cert_dir::write_pair;
use auth::pki::Subject;
use client::Client;
use integration_tests::load::Load;
use integration_tests::processes::project;
use integration_tests::{host, program};
use k8s_openapi::api::core::v1::ConfigMap;
use libtest_mimic::Trial;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::chaos::disk_full;

/// How long Docker may take to start, and the cluster to do what it is asked.
const PATIENCE: Duration = Duration::from_secs(60);
const MACHINES: [&str; 6] = ["control1", "control2", "control3", "worker1", "worker2", "worker3"];
/// The node port of docs/examples/hello.yaml on two of them.
const AT_WORKER2: &str = "10.77.0.22:30080";
const AT_WORKER3: &str = "10.77.0.23:30080";

pub(crate) fn trials() -> Vec<Trial> {
    let mut lacks = host::lacks();
    let paths = std::env::var_os("PATH").unwrap_or_default();
    let has = |name: &str| std::env::split_paths(&paths).any(|dir| dir.join(name).exists());
    let compose = has("docker-compose") || host::answers("docker", &["compose", "version"]);
    if !compose || !["dockerd", "docker", "busybox"].into_iter().all(has) {
        lacks.push("Docker with compose, and busybox");
    }
    host::trials_lacking(
        &lacks,
        vec![("root_docker_lab_of_six_machines", || host::block_on(lab()))],
    )
}

/// A Docker of our own, in our network and with mounts of its own.
struct Docker {
    dir: tempfile::TempDir,
    daemon: Child,
}

impl Docker {
    fn start() -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        let at = |name: &str| dir.path().join(name).display().to_string();
        let log = std::fs::File::create(dir.path().join("log"))?;
        let daemon = Command::new("unshare")
            .args(["--mount", "dockerd", "--data-root", &at("data"), "--exec-root", &at("run")])
            .args(["--pidfile", &at("pid"), "--host", &format!("unix://{}", at("socket"))])
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        let docker = Self { dir, daemon };
        soon("Docker answers", || docker.run("docker", &["info"]))?;
        Ok(docker)
    }

    fn run(&self, program: &str, words: &[&str]) -> anyhow::Result<String> {
        let host = format!("unix://{}", self.dir.path().join("socket").display());
        let output = Command::new(program).args(words).env("DOCKER_HOST", host).output()?;
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        if !output.status.success() {
            bail!("{program} {words:?}: {said}{}", String::from_utf8_lossy(&output.stderr));
        }
        Ok(said)
    }

    /// Runs a program on a machine of the lab.
    fn on(&self, machine: &str, words: &[&str]) -> anyhow::Result<String> {
        self.run("docker", &[&["exec", machine], words].concat())
    }

    /// A file in the data directory of a machine, until that starts again.
    fn data(&self, machine: &str, file: &str) -> anyhow::Result<PathBuf> {
        let pid = self.run("docker", &["inspect", "--format", "{{.State.Pid}}", machine])?;
        Ok(format!("/proc/{}/root/var/lib/ironclad/{file}", pid.trim()).into())
    }

    /// Has a machine run a line of shell whenever it starts `ironclad`.
    fn before_start(&self, machine: &str, line: &str) -> anyhow::Result<()> {
        let wrapper = format!("#!/bin/sh\n{line}\nexec /usr/bin/ironclad \"$@\"\n");
        let put = "mkdir -p /usr/local/bin && cd /usr/local/bin && printf %s \"$0\" >ironclad && chmod +x ironclad";
        self.on(machine, &["sh", "-c", put, &wrapper]).map(drop)
    }

    /// Waits until a machine gets the page of the Service at `ip`.
    fn serves(&self, machine: &str, ip: &str) -> anyhow::Result<()> {
        soon(&format!("the Service answers on {machine}"), || {
            let page = self.on(machine, &["curl", "-sS", "--max-time", "3", ip])?;
            ensure!(page.contains("Hello from Ironclad"), "{page}");
            Ok(())
        })
    }

    /// Starts a machine again. Its pods would end with the container, so they are moved away first.
    fn reboot(&self, machine: &str, ip: &str) -> anyhow::Result<()> {
        let command = |line: &str| soon(line, || self.on("control1", &["sh", "-c", line]));
        command(&format!("ironclad node drain {machine}"))?;
        command("ironclad rollout status -n hello deployment/hello")?;
        self.run("docker", &["restart", machine])?;
        self.serves(machine, ip)?;
        command(&format!("ironclad node uncordon {machine}")).map(drop)
    }
}

impl Drop for Docker {
    fn drop(&mut self) {
        if let Err(error) = self.run(&script(), &["down"]) {
            eprintln!("lab not removed: {error:#}");
        }
        let pid = i32::try_from(self.daemon.id()).unwrap_or_default();
        // Whoever has ended is gone already.
        let _asked = kill(Pid::from_raw(pid), Signal::SIGTERM);
        let _ended = self.daemon.wait();
        for hierarchy in std::fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten() {
            // Only where nobody else's containers are in it.
            let _removed = std::fs::remove_dir(hierarchy.path().join("docker"));
        }
    }
}

fn script() -> String {
    project("deploy/lab-compose.sh").display().to_string()
}

fn soon<T>(what: &str, mut look: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match look() {
            Ok(found) => return Ok(found),
            Err(error) if Instant::now() > deadline => return Err(error.context(what.to_owned())),
            Err(_) => std::thread::sleep(Duration::from_millis(200)),
        }
    }
}

async fn lab() -> anyhow::Result<()> {
    let docker = Docker::start()?;
    let ironclad = program("ironclad")?.display().to_string();
    let said = docker.run(&script(), &["up", &ironclad])?;
    println!("{said}");

    let hello = std::fs::read_to_string(project("docs/examples/hello.yaml"))?;
    let apply = format!("ironclad apply -f - <<'END'\n{hello}\nEND");
    docker.on("control1", &["sh", "-c", &apply])?;
    docker.on("control1", &["ironclad", "rollout", "status", "-n", "hello", "deployment/hello"])?;
    let ip = ["get", "-n", "hello", "service", "hello", "-o", "jsonpath={.spec.clusterIP}"];
    let ip = docker.on("control1", &[&["ironclad"], &ip[..]].concat())?;
    let ip = ip.trim();
    MACHINES.iter().try_for_each(|machine| docker.serves(machine, ip))?;
    let client =
        integration_tests::connect("https://10.77.0.12:6443", &docker.data("control2", "pki")?)?;
    let mut acknowledged = vec![disk_full::written(&client, "first", true).await?];
    let slow = std::env::var_os("LAB_SLOW").is_some();
    if slow {
        upgrade(&docker, ip).await?;
    }

    // The cable is pulled, and routes go with it. `machines::cut_off` waits until a cluster notices such a thing.
    let load = Load::start(AT_WORKER3);
    docker.run("docker", &["network", "disconnect", "lab", "worker1"])?;
    docker.run("docker", &["network", "connect", "--ip", "10.77.0.21", "lab", "worker1"])?;
    soon("the worker reaches the pods of others again", || {
        let routes = docker.on("worker1", &["ip", "route"])?;
        ensure!(routes.contains("via 10.77.0.12 "), "{routes}");
        Ok(())
    })?;
    docker.serves("worker1", ip)?;

    docker.run("docker", &["kill", "control1"])?;
    for verb in ["cordon", "uncordon"] {
        soon("two of three take writes", || {
            docker.on("control2", &["ironclad", "node", verb, "worker1"])
        })?;
    }
    acknowledged.push(disk_full::written(&client, "two-of-three", true).await?);
    load.report("a worker is cut off and a member killed, with their backends").await?;

    power_cut(&docker, ip).await?;
    acknowledged.push(disk_full::written(&client, "skewed", true).await?);
    if slow {
        full_disk(&docker, &client, ip).await?;
    }
    for name in &acknowledged {
        client.get::<ConfigMap>("default", name).await.context("what was acknowledged is lost")?;
    }
    Ok(())
}

/// Power goes. When it is back, a member's clock is a minute ahead, another's certificate has expired, and a worker's is about to.
async fn power_cut(docker: &Docker, ip: &str) -> anyhow::Result<()> {
    let libraries = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    docker.run(
        "docker",
        &["cp", &format!("{libraries}/faketime"), &format!("control2:{libraries}/")],
    )?;
    docker.before_start(
        "control2",
        &format!("export '{}'", disk_full::wrong_clock(60).join("' '")),
    )?;
    let old = [
        ("control3", "admin", Subject::client("kubernetes-admin", None), 400),
        ("worker2", "node", Subject::client("system:node:worker2", Some("system:nodes")), 364),
    ];
    for (machine, name, subject, days) in &old {
        let pair = disk_full::aged(&docker.data("control2", "pki")?, subject, *days)?;
        write_pair(&docker.data(machine, "pki")?, name, &pair)?;
    }
    docker.run("docker", &[&["restart", "--time", "0"], &MACHINES[..]].concat())?;
    MACHINES.iter().try_for_each(|machine| docker.serves(machine, ip))?;

    let load = Load::start(AT_WORKER3);
    for (machine, name, ..) in &old {
        disk_full::renewed(&docker.data(machine, &format!("pki/{name}.crt"))?).await?;
    }
    soon("the member's heartbeats come from the future", || {
        let ask = "ironclad get lease -n kube-node-lease control2 -o 'jsonpath={.spec.renewTime}'";
        let beat: jiff::Timestamp = docker.on("control3", &["sh", "-c", ask])?.trim().parse()?;
        ensure!(beat > jiff::Timestamp::now(), "{beat}");
        Ok(())
    })?;
    load.report("pods come back, with a wrong clock and old certificates").await?;
    Ok(())
}

/// One machine after the other gets another program, and no request fails.
async fn upgrade(docker: &Docker, ip: &str) -> anyhow::Result<()> {
    for machine in MACHINES {
        let load = Load::start(if machine == "worker3" { AT_WORKER2 } else { AT_WORKER3 });
        let replace = "cd /usr/bin && cp ironclad new && echo >>new && mv new ironclad";
        docker.on(machine, &["sh", "-c", replace])?;
        docker.reboot(machine, ip)?;
        let answered = load.stop().await.context(machine)?;
        println!("{answered} requests while {machine} was upgraded, none failed");
    }
    Ok(())
}

/// A member's disk fills up: writes wait for room, requests do not. The last fault, since that disk does not outlive its machine.
async fn full_disk(docker: &Docker, client: &Client, ip: &str) -> anyhow::Result<()> {
    let small = "cd /var/lib/ironclad; grep -q /ironclad/store /proc/mounts || \
        { mv store old && mkdir store && mount -t tmpfs -o size=200m disk store && cp -a old/. store; }";
    docker.before_start("control3", small)?;
    docker.reboot("control3", ip)?;
    // Or it would be the disk of this machine that is filled.
    docker.on("control3", &["grep", "/ironclad/store tmpfs", "/proc/mounts"])?;
    disk_full::written(client, "small", true).await?;
    let (load, filler) = (Load::start(AT_WORKER3), docker.data("control3", "store/filler")?);
    disk_full::crowd_out(client, &filler).await?;
    std::fs::remove_file(filler)?;
    disk_full::written(client, "free", true).await?;
    println!("{} requests while a member's disk was full, none failed", load.stop().await?);
    Ok(())
}

//! The lab of deploy/compose, three machines of the control plane and three workers, by the very script that people
//! run. Docker is started for it, below a directory of its own.
#![allow(clippy::disallowed_methods)] // a test as a whole

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use integration_tests::apart::project;
use integration_tests::{machine, program};
use libtest_mimic::Trial;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// How long Docker may take to start, and the cluster to do what it is asked.
const PATIENCE: Duration = Duration::from_secs(60);
const MACHINES: [&str; 6] = ["control1", "control2", "control3", "worker1", "worker2", "worker3"];

pub(crate) fn trials() -> Vec<Trial> {
    let mut lacks = machine::lacks();
    let paths = std::env::var_os("PATH").unwrap_or_default();
    let has = |name: &str| std::env::split_paths(&paths).any(|dir| dir.join(name).exists());
    let compose = has("docker-compose") || machine::answers("docker", &["compose", "version"]);
    if !compose || !["dockerd", "docker", "busybox"].into_iter().all(has) {
        lacks.push("Docker with compose, and busybox");
    }
    machine::trials_lacking(&lacks, vec![("root_docker_lab_of_six_machines", lab)])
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

fn lab() -> anyhow::Result<()> {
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
    let page = |machine: &str| {
        let page = docker.on(machine, &["curl", "-sS", "--max-time", "3", ip.trim()])?;
        ensure!(page.contains("Hello from Ironclad"), "{page}");
        Ok(page)
    };
    for machine in MACHINES {
        soon("the Service answers", || page(machine)).context(machine)?;
    }

    // The cable is pulled, and routes go with it. `machines::cut_off` waits until a cluster notices such a thing.
    docker.run("docker", &["network", "disconnect", "lab", "worker1"])?;
    docker.run("docker", &["network", "connect", "--ip", "10.77.0.21", "lab", "worker1"])?;
    soon("the worker reaches the pods of others again", || {
        let routes = docker.on("worker1", &["ip", "route"])?;
        ensure!(routes.contains("via 10.77.0.12 "), "{routes}");
        page("worker1")
    })?;

    docker.run("docker", &["kill", "control1"])?;
    for verb in ["cordon", "uncordon"] {
        soon("two of three take writes", || {
            docker.on("control2", &["ironclad", "node", verb, "worker1"])
        })?;
    }

    // Power goes, and comes back.
    docker.run("docker", &[&["restart", "--time", "0"], &MACHINES[..]].concat())?;
    for machine in MACHINES {
        soon("the Service answers again", || page(machine)).context(machine)?;
    }
    Ok(())
}

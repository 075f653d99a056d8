//! Runs each daemon as a separate process, using the command line of its systemd unit.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use crate::{binary_path, host};

/// The daemons, in the order in which they are started.
pub const DAEMONS: [&str; 8] = [
    "store",
    "apiserver",
    "scheduler",
    "controller-manager",
    "proxy",
    "dns",
    "node-agent",
    "ingress",
];

/// The host's address and default gateway in the test's network namespace.
const ADDRESS: &str = "192.0.2.2";
const GATEWAY: &str = "192.0.2.1";
const NODE: &str = "n1";

/// Daemon processes that share one directory. Dropping this kills them and purges their state.
pub struct DaemonProcesses {
    dir: tempfile::TempDir,
    running: BTreeMap<&'static str, Child>,
}

/// Returns the path of a repository file. Prefers the run-time `CARGO_MANIFEST_DIR`, because the
/// test may have been built from another checkout that shares the target directory.
#[must_use]
pub fn repo_path(path: &str) -> PathBuf {
    let here = std::env::var_os("CARGO_MANIFEST_DIR");
    here.map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from).join("..").join(path)
}

impl DaemonProcesses {
    /// Generates certificates and configuration files as described in docs/operations/install.md.
    ///
    /// # Errors
    ///
    /// Fails if a binary or file is missing.
    pub fn prepare() -> anyhow::Result<Self> {
        host::add_uplink(ADDRESS, GATEWAY)?;
        let daemons = Self { dir: tempfile::tempdir()?, running: BTreeMap::new() };
        let pki = daemons.etc().join("pki").display().to_string();
        let pki_program = binary_path("ironclad-pki")?.display().to_string();
        let node = format!("{NODE}={ADDRESS}");

        host::output(&pki_program, &[&pki, ADDRESS, "10.96.0.1", "--node", &node])?;
        for kind in ["crt", "key"] {
            let from = daemons.etc().join(format!("pki/node-{NODE}.{kind}"));
            std::fs::copy(from, daemons.etc().join(format!("pki/node.{kind}")))?;
        }

        for daemon in DAEMONS {
            let file = format!("{daemon}.toml");
            let text = std::fs::read_to_string(repo_path("deploy/config").join(&file))?;
            std::fs::write(daemons.etc().join(&file), daemons.relocate_paths(&text))?;
        }

        Ok(daemons)
    }

    /// Returns the cgroup root that `ironclad down --purge` derives from the data directory.
    fn cgroup_root(&self) -> String {
        let var = self.dir.path().join("var").display().to_string();
        format!("kubepods-{}", var.trim_matches('/').replace('/', "-"))
    }

    fn etc(&self) -> PathBuf {
        self.dir.path().join("etc")
    }

    /// Rewrites installed paths in `text` to the test and build directories.
    fn relocate_paths(&self, text: &str) -> String {
        text.replace("/etc/ironclad", &self.etc().display().to_string())
            .replace("/var/lib/ironclad", &self.dir.path().join("var").display().to_string())
    }

    /// Starts a daemon with its unit's command line.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be spawned.
    pub fn start(&mut self, daemon: &'static str) -> anyhow::Result<()> {
        self.start_as(daemon, daemon, &[]).map(drop)
    }

    /// Starts a named instance of a daemon with extra settings and returns its PID.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be spawned.
    pub fn start_as(
        &mut self,
        name: &'static str,
        daemon: &str,
        settings: &[&str],
    ) -> anyhow::Result<u32> {
        let unit = repo_path("deploy/systemd").join(format!("ironclad-{daemon}.service"));
        let unit = self.relocate_paths(&std::fs::read_to_string(&unit)?);
        let line = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/bin/"));
        let mut words = line.context("no ExecStart")?.split(' ');

        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.dir.path().join(format!("{name}.log")))?;

        let child = Command::new(binary_path(words.next().context("no program")?)?)
            .args(words)
            .args(settings.iter().flat_map(|setting| ["--set", setting]))
            .env("IRONCLAD_APISERVER__ADVERTISE", ADDRESS)
            .env("IRONCLAD_NODE_AGENT__NODE_NAME", NODE)
            .env("IRONCLAD_NODE_AGENT__NODE_IP", ADDRESS)
            .env("IRONCLAD_NODE_AGENT__CGROUP_ROOT", self.cgroup_root())
            .env("IRONCLAD_PROXY__NODE_NAME", NODE)
            .env("IRONCLAD_PROXY__NODE_IP", ADDRESS)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .context(name)?;

        let pid = child.id();
        self.running.insert(name, child);
        Ok(pid)
    }

    /// Kills a daemon with SIGKILL.
    ///
    /// # Errors
    ///
    /// Fails if it has already exited.
    pub fn kill(&mut self, daemon: &'static str) -> anyhow::Result<()> {
        let mut child = self.running.remove(daemon).context("not started")?;
        ensure!(child.try_wait()?.is_none(), "{daemon} exited unexpectedly:\n{}", self.log(daemon));
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM to a daemon and waits for it to exit.
    ///
    /// # Errors
    ///
    /// Fails if it is not running or exits with an error.
    pub fn stop(&mut self, daemon: &'static str) -> anyhow::Result<()> {
        let mut child = self.running.remove(daemon).context("not started")?;
        let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id())?);
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM)?;

        let status = child.wait()?;
        ensure!(status.success(), "{daemon} exited with {status}:\n{}", self.log(daemon));
        Ok(())
    }

    /// Checks that no daemon has exited.
    ///
    /// # Errors
    ///
    /// Fails with the log of the one that has.
    pub fn ensure_all_running(&mut self) -> anyhow::Result<()> {
        for daemon in DAEMONS {
            let child = self.running.get_mut(daemon).context(daemon)?;
            ensure!(child.try_wait()?.is_none(), "{daemon} exited:\n{}", self.log(daemon));
        }
        Ok(())
    }

    /// Returns a daemon's log.
    #[must_use]
    pub fn log(&self, daemon: &str) -> String {
        let path = self.dir.path().join(format!("{daemon}.log"));
        std::fs::read_to_string(path).unwrap_or_default()
    }

    /// Writes the admin kubeconfig and returns the directory to pass as `--data-dir`.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be written.
    pub fn kubeconfig(&self) -> anyhow::Result<PathBuf> {
        let text = |file: &str| -> anyhow::Result<String> {
            Ok(STANDARD.encode(std::fs::read(self.etc().join("pki").join(file))?))
        };

        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "ironclad",
            "clusters": [{"name": "ironclad", "cluster": {
                "server": "https://127.0.0.1:6443", "certificate-authority-data": text("ca.crt")?,
            }}],
            "users": [{"name": "admin", "user": {
                "client-certificate-data": text("admin.crt")?, "client-key-data": text("admin.key")?,
            }}],
            "contexts": [{"name": "ironclad", "context": {"cluster": "ironclad", "user": "admin"}}],
        });

        let dir = self.dir.path().join("var");
        std::fs::create_dir_all(&dir)?;
        std::fs::write(dir.join("admin.kubeconfig"), config.to_string())?;
        Ok(dir)
    }

    /// Returns an admin client.
    ///
    /// # Errors
    ///
    /// Fails if the certificates cannot be read.
    pub fn client(&self) -> anyhow::Result<client::Client> {
        self.client_as("admin")
    }

    /// Returns a client that uses the named certificate, such as a daemon's.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be read.
    pub fn client_as(&self, identity: &str) -> anyhow::Result<client::Client> {
        let channel = crate::channel("https://127.0.0.1:6443", &self.etc().join("pki"), identity)?;
        Ok(client::Client::new(channel, "test"))
    }

    /// Starts watching the cluster.
    ///
    /// # Errors
    ///
    /// Fails if the API server is unreachable.
    pub async fn watcher(&self) -> anyhow::Result<crate::ClusterWatcher> {
        crate::ClusterWatcher::start(self.client()?).await
    }
}

impl Drop for DaemonProcesses {
    fn drop(&mut self) {
        for child in self.running.values_mut() {
            // The process may already have exited.
            let _gone = child.kill().and_then(|()| child.wait());
        }

        // Only a node leaves something outside the directory.
        if !self.dir.path().join("var/node").exists() {
            return;
        }

        let var = self.dir.path().join("var").display().to_string();
        let purged = binary_path("ironclad").and_then(|ironclad| {
            host::output(&ironclad.display().to_string(), &["down", "--purge", "--data-dir", &var])
        });

        if let Err(error) = purged {
            eprintln!("not removed: {error:#}");
        }
    }
}

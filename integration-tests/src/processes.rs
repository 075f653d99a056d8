//! Runs each daemon as a separate process, with the example configuration.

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

/// The example for daemons that are run by hand.
pub const EXAMPLE_CONFIG: &str = "deploy/config/ironclad.toml";

/// The host's address and default gateway in the test's network namespace. The address and the node
/// name are those of the example.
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
    /// Generates certificates and the configuration file as described in docs/operations/daemons.md.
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

        let example = std::fs::read_to_string(repo_path(EXAMPLE_CONFIG))?;
        std::fs::write(daemons.config_file(), daemons.relocate_paths(&example))?;

        // `ironclad down --purge` cleans up only in a directory that is marked as ours.
        let var = daemons.dir.path().join("var");
        std::fs::create_dir(&var)?;
        std::fs::write(var.join(".ironclad-data-dir"), json!({ "path": var }).to_string())?;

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

    fn config_file(&self) -> PathBuf {
        self.etc().join("ironclad.toml")
    }

    /// Rewrites installed paths in `text` to the test and build directories.
    fn relocate_paths(&self, text: &str) -> String {
        text.replace("/etc/ironclad", &self.etc().display().to_string())
            .replace("/var/lib/ironclad", &self.dir.path().join("var").display().to_string())
    }

    /// Starts a daemon.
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
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.dir.path().join(format!("{name}.log")))?;

        let child = Command::new(binary_path(&format!("ironclad-{daemon}"))?)
            .arg("--config")
            .arg(self.config_file())
            .args(settings.iter().flat_map(|setting| ["--set", setting]))
            .env("IRONCLAD_NODE_AGENT__CGROUP_ROOT", self.cgroup_root())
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
            // A second panic would abort the process and hide the first.
            assert!(std::thread::panicking(), "the test left its node behind: {error:#}");
            eprintln!("the test left its node behind: {error:#}");
        }
    }
}

//! Runs store members as separate processes that peer over mutual TLS.
#![allow(clippy::disallowed_methods)] // Test code.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use testkit::wait::eventually;

use crate::{binary_path, host, ports};

/// Timeout for any expected event. It is generous because the host may be busy.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Store members that share one directory. They are killed when dropped.
pub struct StoreCluster {
    dir: tempfile::TempDir,
    members: Vec<Member>,
}

struct Member {
    client: u16,
    peer: u16,
    settings: Vec<String>,
    child: Option<Child>,
}

impl StoreCluster {
    /// Allocates certificates and ports for `count` members without starting them.
    ///
    /// # Errors
    ///
    /// Fails if no port or directory is available.
    pub fn prepare(count: usize) -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        generate_pki(&dir.path().join("pki"))?;

        let mut members = Vec::new();
        for _ in 0..count {
            members.push(Member {
                client: ports::reserve()?,
                peer: ports::reserve()?,
                settings: Vec::new(),
                child: None,
            });
        }
        Ok(Self { dir, members })
    }

    /// Generates another CA with its own member certificates and returns their directory.
    ///
    /// # Errors
    ///
    /// Fails if generation fails.
    pub fn generate_ca(&self, name: &str) -> anyhow::Result<PathBuf> {
        let pki = self.dir.path().join(name);
        generate_pki(&pki)?;
        Ok(pki)
    }

    /// Returns a member's client URL.
    #[must_use]
    pub fn endpoint(&self, index: usize) -> String {
        format!("http://127.0.0.1:{}", self.members[index].client)
    }

    /// Returns the comma-separated client URLs of the running members.
    #[must_use]
    pub fn endpoints(&self) -> String {
        let running = (0..self.members.len()).filter(|index| self.members[*index].child.is_some());
        running.map(|index| self.endpoint(index)).collect::<Vec<_>>().join(",")
    }

    /// Returns a member's peer URL.
    #[must_use]
    pub fn peer_url(&self, index: usize) -> String {
        format!("https://127.0.0.1:{}", self.members[index].peer)
    }

    /// A member's name.
    #[must_use]
    pub fn name(index: usize) -> String {
        format!("m{index}")
    }

    /// Starts a member for the first time. `state` is `new` or `existing`, and `cluster` lists the
    /// initial members.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be spawned.
    pub fn bootstrap(
        &mut self,
        index: usize,
        state: &str,
        cluster: &[usize],
    ) -> anyhow::Result<()> {
        self.bootstrap_with_pki(index, state, cluster, "pki")
    }

    /// Like `bootstrap`, with certificates from a directory created by `generate_ca`.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be spawned.
    pub fn bootstrap_with_pki(
        &mut self,
        index: usize,
        state: &str,
        cluster: &[usize],
        pki: &str,
    ) -> anyhow::Result<()> {
        let named =
            cluster.iter().map(|index| format!("{}={}", Self::name(*index), self.peer_url(*index)));
        let pki = |file: &str| self.dir.path().join(pki).join(file).display().to_string();
        let member = &self.members[index];

        self.members[index].settings = vec![
            format!("name={}", Self::name(index)),
            format!("data_dir={}", self.dir.path().join(Self::name(index)).display()),
            format!("client.listen=127.0.0.1:{}", member.client),
            format!("peer.listen=127.0.0.1:{}", member.peer),
            "peer.tls=files".to_owned(),
            format!("peer.files.ca={}", pki("ca.crt")),
            format!("peer.files.cert={}", pki("node-m.crt")),
            format!("peer.files.key={}", pki("node-m.key")),
            format!("initial_cluster={}", named.collect::<Vec<_>>().join(",")),
            format!("initial_cluster_state={state}"),
        ];

        self.start(index)
    }

    /// Restarts a member.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be spawned.
    pub fn start(&mut self, index: usize) -> anyhow::Result<()> {
        let log = File::options().create(true).append(true).open(self.log_file(index))?;
        let settings = self.members[index].settings.iter();
        let child = Command::new(binary_path("ironclad-store")?)
            .args(settings.flat_map(|setting| ["--set", setting.as_str()]))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()?;
        self.members[index].child = Some(child);

        Ok(())
    }

    /// Adds settings that apply from the member's next start.
    pub fn add_settings(&mut self, index: usize, settings: &[String]) {
        self.members[index].settings.extend_from_slice(settings);
    }

    /// Returns the directory with the CA and the members' `node-m` certificate and key.
    #[must_use]
    pub fn pki(&self) -> PathBuf {
        self.dir.path().join("pki")
    }

    /// Returns a member's resident memory in MiB.
    ///
    /// # Errors
    ///
    /// Fails if it is not running.
    pub fn resident_mib(&self, index: usize) -> anyhow::Result<u64> {
        let child = self.members[index].child.as_ref().context("the member is not running")?;
        crate::resident_mib(child.id())
    }

    /// Kills a member with SIGKILL.
    ///
    /// # Errors
    ///
    /// Fails if it is not running.
    pub fn kill(&mut self, index: usize) -> anyhow::Result<()> {
        let mut child = self.members[index].child.take().context("the member is not running")?;
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Deletes a stopped member's data.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error.
    pub fn delete_data(&self, index: usize) -> anyhow::Result<()> {
        Ok(std::fs::remove_dir_all(self.dir.path().join(Self::name(index)))?)
    }

    /// Sends SIGTERM to a member.
    ///
    /// # Errors
    ///
    /// Fails if it is not running.
    pub fn terminate(&self, index: usize) -> anyhow::Result<()> {
        let child = self.members[index].child.as_ref().context("the member is not running")?;
        let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id())?);
        Ok(nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM)?)
    }

    /// Waits for a member to exit.
    ///
    /// # Errors
    ///
    /// Fails on timeout.
    pub async fn wait_for_exit(&mut self, index: usize) -> anyhow::Result<ExitStatus> {
        let member = &mut self.members[index];
        let child = member.child.as_mut().context("the member is not running")?;
        let description = format!("{} exits", Self::name(index));
        let status =
            eventually(&description, async || child.try_wait()?.context("it is running")).await?;

        member.child = None;
        Ok(status)
    }

    fn log_file(&self, index: usize) -> std::path::PathBuf {
        self.dir.path().join(format!("{}.log", Self::name(index)))
    }

    /// Returns a member's log.
    ///
    /// # Errors
    ///
    /// Fails if it never started.
    pub fn log(&self, index: usize) -> anyhow::Result<String> {
        Ok(std::fs::read_to_string(self.log_file(index))?)
    }

    /// Checks that every logged error or warning contains one of `expected`.
    ///
    /// # Errors
    ///
    /// Fails with the unexpected lines.
    pub fn check_logs(&self, expected: &[&str]) -> anyhow::Result<()> {
        for index in 0..self.members.len() {
            if Path::exists(&self.log_file(index)) {
                crate::check_log(&self.log(index)?, expected).context(Self::name(index))?;
            }
        }

        Ok(())
    }
}

fn generate_pki(pki: &Path) -> anyhow::Result<()> {
    let program = binary_path("ironclad-pki")?;
    let pki = pki.display().to_string();
    let args = [pki.as_str(), "127.0.0.1", "10.96.0.1", "--node", "m=127.0.0.1"];
    host::output(&program.display().to_string(), &args).map(drop)
}

impl Drop for StoreCluster {
    fn drop(&mut self) {
        for member in &mut self.members {
            if let Some(mut child) = member.child.take() {
                // The process may already have exited.
                let _ended = child.kill();
                let _reaped = child.wait();
            }
        }

        // The directory is deleted next. The test runner shows this only if the test has failed.
        for index in 0..self.members.len() {
            if let Ok(log) = self.log(index) {
                eprintln!("the log of {}:\n{log}", Self::name(index));
            }
        }
    }
}

/// Runs `etcdctl` and splits its output into rows and columns.
///
/// # Errors
///
/// Fails if the command fails.
pub fn etcdctl(endpoints: &str, args: &[&str]) -> anyhow::Result<Vec<Vec<String>>> {
    let output = Command::new("etcdctl")
        .env("ETCDCTL_API", "3")
        .arg(format!("--endpoints={endpoints}"))
        // Dialing includes the login, whose password hash is slow on purpose. The default is 2s.
        .arg("--dial-timeout=20s")
        .args(args)
        .output()
        .context("etcdctl")?;

    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "etcdctl {args:?}: {stderr}");

    let text = String::from_utf8(output.stdout)?;
    let columns = |line: &str| line.split(", ").map(|word| word.trim().to_owned()).collect();
    Ok(text.lines().map(columns).collect())
}

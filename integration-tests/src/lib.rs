//! Harness for integration tests that start, kill and observe real clusters.
//!
//! `host` checks prerequisites and isolates each test in a network namespace. `Cluster` runs
//! `ironclad up` in a temporary directory. `ClusterWatcher` waits for conditions using watches.
//! `load` sends continuous traffic to a Service and counts failures. `power_cut` has a disk that
//! loses its page cache.

pub mod apiservers;
pub mod clients;
pub mod etcd;
pub mod host;
pub mod imports;
pub mod load;
pub mod netns;
pub mod newest;
pub mod ports;
pub mod power_cut;
pub mod processes;
pub mod sandbox;
pub mod soak;
pub mod source;
pub mod store_cluster;
pub mod store_netns;
pub mod systemd;
pub mod vm;
mod wait;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use anyhow::{Context as _, bail, ensure};

pub use wait::{ClusterWatcher, container_status, is_ready, name, uid};

/// A single-host cluster in its own data directory. Dropping it stops and purges the cluster.
#[derive(Debug)]
pub struct Cluster {
    dir: PathBuf,
    port: u16,
    has_node: bool,
    /// Extra arguments for `ironclad up`.
    extra_args: Vec<String>,
}

/// Returns the path of a workspace binary, in `$PROGRAMS` if set and otherwise in the target
/// directory.
///
/// For a name such as `ironclad-store`, returns a link to the multi-call binary `ironclad`, which
/// is what users run. The daemons' own binaries are never used.
///
/// # Errors
///
/// Fails if the binary is not built, or if the link cannot be created.
pub fn binary_path(name: &str) -> anyhow::Result<PathBuf> {
    if name.starts_with("ironclad-") {
        return multicall_link(name);
    }

    // Cargo keeps the tests somewhere below the directory of the binaries.
    let start = std::env::var_os("PROGRAMS").map_or(std::env::current_exe()?, PathBuf::from);
    let mut candidates = start.ancestors().map(|dir| dir.join(name));
    candidates
        .find(|path| path.is_file())
        .with_context(|| format!("{name} is not built: cargo build --workspace --bins --examples"))
}

/// Returns the symbolic link `multicall/<name>` beside `ironclad`, and creates it if necessary.
fn multicall_link(name: &str) -> anyhow::Result<PathBuf> {
    let dir = binary_path("ironclad")?.with_file_name("multicall");
    std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;

    // Creation is atomic, and concurrent tests all create the same link. Unlike a hard link, it
    // stays valid when Cargo replaces the binary.
    let link = dir.join(name);
    match std::os::unix::fs::symlink("../ironclad", &link) {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
            Err(error).with_context(|| format!("cannot create {}", link.display()))
        }
        _ => Ok(link),
    }
}

impl Cluster {
    /// Prepares a control plane without a node, listening on a free loopback port.
    ///
    /// # Errors
    ///
    /// Fails if no directory or port is available.
    pub fn new() -> anyhow::Result<Self> {
        Ok(Self {
            dir: tempfile::tempdir()?.keep(),
            port: ports::reserve()?,
            has_node: false,
            extra_args: Vec::new(),
        })
    }

    /// Prepares a cluster with one node in the test's network namespace.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be created.
    pub fn with_node() -> anyhow::Result<Self> {
        Ok(Self::from_dir(tempfile::tempdir()?.keep()))
    }

    /// Prepares a cluster with one node in `dir`, which may already hold cluster data.
    #[must_use]
    pub fn from_dir(dir: PathBuf) -> Self {
        Self { dir, port: 6443, has_node: true, extra_args: Vec::new() }
    }

    /// Sets the API server port.
    #[must_use]
    pub fn with_port(mut self, port: u16) -> Self {
        self.port = port;
        self.with_args(&["--api-listen", &format!("0.0.0.0:{port}")])
    }

    /// Adds arguments for `ironclad up`.
    #[must_use]
    pub fn with_args(mut self, arguments: &[&str]) -> Self {
        self.extra_args.extend(arguments.iter().map(|argument| (*argument).to_owned()));
        self
    }

    /// Returns the API server's `host:port`.
    #[must_use]
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Returns the data directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Starts the cluster and waits until the API server and the node, if any, are ready.
    ///
    /// # Errors
    ///
    /// Fails with the command's output if startup fails.
    pub fn up(&self) -> anyhow::Result<()> {
        let listen = format!("127.0.0.1:{}", self.port);
        let mut arguments = vec!["up", "--detach"];
        if self.has_node {
            arguments.extend(["--node-name", "n1"]);
        } else {
            arguments.extend(["--no-node", "--api-listen", &listen]);
        }

        arguments.extend(self.extra_args.iter().map(String::as_str));
        self.ironclad(&arguments).map(drop)
    }

    /// Kills the cluster process and its watchdog with SIGKILL, so that it stays dead.
    ///
    /// # Errors
    ///
    /// Fails if it is not running.
    pub fn kill(&self) -> anyhow::Result<()> {
        host::kill_cluster(self.dir())
    }

    /// Stops the cluster and deletes all its state.
    ///
    /// # Errors
    ///
    /// Fails with the command's output.
    pub fn purge(&self) -> anyhow::Result<()> {
        self.ironclad(&["down", "--purge", "--force", "--delete-volumes"]).map(drop)
    }

    /// Runs an `ironclad` command against this cluster and returns its stdout.
    ///
    /// # Errors
    ///
    /// Fails if the command fails.
    pub fn run_cli(&self, arguments: &[&str]) -> anyhow::Result<String> {
        Ok(String::from_utf8(self.ironclad(arguments)?.stdout)?)
    }

    fn ironclad(&self, arguments: &[&str]) -> anyhow::Result<Output> {
        let cli_arg_count = arguments.iter().take_while(|argument| **argument != "--").count();
        let output = Command::new(binary_path("ironclad")?)
            .args(&arguments[..cli_arg_count])
            .arg("--data-dir")
            .arg(self.dir())
            .args(&arguments[cli_arg_count..])
            .output()?;

        if !output.status.success() {
            bail!(
                "{arguments:?}: {}\n{}",
                String::from_utf8_lossy(&output.stderr),
                self.log().unwrap_or_default()
            );
        }

        Ok(output)
    }

    /// Returns the cluster's log.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read.
    pub fn log(&self) -> anyhow::Result<String> {
        std::fs::read_to_string(self.dir().join("ironclad.log")).context("read the log")
    }

    /// Checks that every logged error or warning contains one of `expected`.
    ///
    /// # Errors
    ///
    /// Fails with the unexpected lines.
    pub fn check_log(&self, expected: &[&str]) -> anyhow::Result<()> {
        check_log(&self.log()?, expected)
    }

    /// Returns an admin client.
    ///
    /// # Errors
    ///
    /// Fails if the certificates cannot be read.
    pub fn client(&self) -> anyhow::Result<client::Client> {
        connect(&format!("https://127.0.0.1:{}", self.port), &self.dir().join("pki"))
    }

    /// Returns an admin gRPC channel, for services that the client does not wrap.
    ///
    /// # Errors
    ///
    /// Fails if the certificates cannot be read.
    pub fn channel(&self) -> anyhow::Result<daemon::Channel> {
        channel(&format!("https://127.0.0.1:{}", self.port), &self.dir().join("pki"), "admin")
    }

    /// Starts watching the cluster.
    ///
    /// # Errors
    ///
    /// Fails if the API server is unreachable.
    pub async fn watcher(&self) -> anyhow::Result<ClusterWatcher> {
        ClusterWatcher::start(self.client()?).await
    }

    /// Returns a container's log output.
    ///
    /// # Errors
    ///
    /// Fails if the log does not exist.
    pub fn container_log(
        &self,
        pod: &serde_json::Value,
        container: &str,
    ) -> anyhow::Result<String> {
        container_log(&self.dir().join("node/logs"), pod, container)
    }
}

/// Checks that `result` is an error whose message contains `expected`.
///
/// # Errors
/// Fails if `result` is a success, or a different error.
pub fn expect_error<T: std::fmt::Debug>(
    result: anyhow::Result<T>,
    expected: &str,
) -> anyhow::Result<()> {
    match result {
        Err(error) if format!("{error:#}").contains(expected) => Ok(()),
        other => bail!("expected an error containing {expected:?}, got {other:?}"),
    }
}

/// Checks that every error or warning in `log` contains one of `expected`.
///
/// # Errors
///
/// Fails with the unexpected lines.
pub fn check_log(log: &str, expected: &[&str]) -> anyhow::Result<()> {
    let level = |line: &str| line.split_whitespace().nth(1).map(str::to_owned);
    let unexpected = |line: &&str| {
        matches!(level(line).as_deref(), Some("ERROR" | "WARN"))
            && !expected.iter().any(|text| line.contains(text))
    };

    let unexpected: Vec<&str> = log.lines().filter(unexpected).collect();
    ensure!(unexpected.is_empty(), "unexpected in the log:\n{}", unexpected.join("\n"));
    Ok(())
}

/// Returns a container's output from the pod logs under `dir`.
///
/// # Errors
///
/// Fails if the log does not exist.
pub fn container_log(
    dir: &Path,
    pod: &serde_json::Value,
    container: &str,
) -> anyhow::Result<String> {
    let metadata_field = |key: &str| pod["metadata"][key].as_str().unwrap_or_default();
    let pod = format!(
        "{}_{}_{}",
        metadata_field("namespace"),
        metadata_field("name"),
        metadata_field("uid")
    );

    let path = dir.join(pod).join(container).join("0.log");
    let log = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;

    // CRI log format: timestamp, stream, partial/full tag, text.
    let text = log.lines().filter_map(|line| line.splitn(4, ' ').nth(3));
    Ok(text.collect::<Vec<_>>().join("\n"))
}

/// Returns an admin client using the certificates in `pki`.
///
/// # Errors
///
/// Fails if they cannot be read.
pub fn connect(url: &str, pki: &Path) -> anyhow::Result<client::Client> {
    Ok(client::Client::new(channel(url, pki, "admin")?, "test"))
}

/// Opens a gRPC channel with the certificate that `identity` names in the directory `pki`.
///
/// # Errors
///
/// Fails if it cannot be read.
pub fn channel(url: &str, pki: &Path, identity: &str) -> anyhow::Result<daemon::Channel> {
    daemon::net::tls::install_provider();
    let read = |name: &str| std::fs::read_to_string(pki.join(name)).context(name.to_owned());
    let tls = daemon::net::tls::ClientTls {
        ca: read("ca.crt")?,
        identity: Some(daemon::net::tls::ClientIdentity {
            cert: read(&format!("{identity}.crt"))?,
            key: read(&format!("{identity}.key"))?,
        }),
        server_name: None,
    };
    daemon::net::channel::connect(url, Some(&tls))
}

/// Hollow nodes run by `ironclad simulate nodes`. They stop when dropped but stay registered.
#[derive(Debug)]
pub struct SimulatedNodes(Child);

impl SimulatedNodes {
    /// Starts the nodes with extra `options`, using the admin kubeconfig in `dir`.
    ///
    /// # Errors
    ///
    /// Fails if the binary is not built.
    pub fn start(dir: &Path, options: &[&str]) -> anyhow::Result<Self> {
        let child = Command::new(binary_path("ironclad")?)
            .args(["simulate", "nodes", "--keep", "--data-dir", &dir.display().to_string()])
            .args(options)
            .stdout(Stdio::null())
            .spawn()?;
        Ok(Self(child))
    }
}

impl Drop for SimulatedNodes {
    fn drop(&mut self) {
        let _ignored = self.0.kill().and_then(|()| self.0.wait());
    }
}

impl Cluster {
    /// Replaces the cluster's `ironclad.toml` with the `settings` of one section.
    ///
    /// # Errors
    ///
    /// Fails if the data directory does not exist.
    pub fn configure(&self, section: &str, settings: &str) -> anyhow::Result<()> {
        let table =
            toml::Table::from_iter([(section.to_owned(), settings.parse::<toml::Table>()?.into())]);
        Ok(std::fs::write(self.dir.join("ironclad.toml"), toml::to_string(&table)?)?)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() || std::env::var_os("IRONCLAD_TEST_LOG").is_some() {
            eprintln!("{}", self.log().unwrap_or_default());
        }
        if let Err(error) = self.purge() {
            eprintln!("cluster not stopped: {error:#}");
        }

        // Purging leaves the directory behind if the cluster never started.
        let _ignored = std::fs::remove_dir_all(&self.dir);
    }
}

/// Returns a process's resident memory in MiB.
///
/// # Errors
///
/// Fails if the process is not running.
pub fn resident_mib(pid: u32) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next()).context("no VmRSS")?;
    Ok(kib.parse::<u64>()? >> 10)
}

/// Returns the CPU seconds that a process has used.
///
/// # Errors
///
/// Fails if the process is not running.
pub fn cpu_seconds(pid: u32) -> anyhow::Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let after_name = stat.rsplit(')').next().unwrap_or_default();
    // `utime` and `stime` are fields 14 and 15. Counting resumes at field 3, after the command
    // name.
    let used = after_name.split_whitespace().skip(11).take(2).map(str::parse::<u64>);
    let ticks = used.sum::<Result<u64, _>>()?;
    let ticks_per_second =
        nix::unistd::sysconf(nix::unistd::SysconfVar::CLK_TCK)?.context("no CLK_TCK")?;

    Ok(ticks as f64 / ticks_per_second as f64)
}

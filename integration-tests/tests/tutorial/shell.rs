//! Runs a page's commands in Bash, with the data directories moved to a temporary directory.

use std::io::{Read as _, Seek as _};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use integration_tests::{Cluster, binary_path, host, newest};
use nix::sched::{CloneFlags, unshare};
use regex::Regex;
use tempfile::TempDir;

use super::matching::{ELLIPSIS, ExpectedOutput};
use super::page::Step;

/// The script that starts several nodes in network namespaces.
pub(super) const LAB_SCRIPT: &str = "deploy/lab-netns.sh";

/// How the data directories in the pages start.
const DATA_DIR_PREFIX: &str = "/var/lib/ironclad";

/// Commands that observe the cluster. They are repeated until it reaches the state shown.
const OBSERVING_COMMAND: &str =
    r"\b(get|describe|events|logs|why|status|exec|curl|list|ipvsadm)\b|--dry-run";

/// A command may fail only if the page shows one of these.
const ERROR_MARKERS: [&str; 4] =
    ["error: ", "Error from server", "curl: (", "terminated with exit code"];

const COMMAND_TIMEOUT_SECONDS: u32 = 180;
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Runs `$1`, with the variables and functions that earlier commands defined.
const WRAPPER: &str = r#"
[ ! -e ~/session ] || source ~/session
trap '{ export -p; declare -f; } > ~/session' EXIT
set -o allexport
eval "$1"
"#;

/// A reader's terminal. Dropping it removes the clusters that its commands started.
pub(super) struct Shell {
    /// Purges the tutorial's cluster after a failure. Must be dropped before `home`.
    _cluster: Cluster,
    home: TempDir,
    repo: PathBuf,
    search_path: String,
    has_lab: bool,
}

/// The result of a command.
pub(super) struct Output {
    /// Standard output and standard error, interleaved.
    pub(super) text: String,
    status: ExitStatus,
}

/// The last attempt at a step.
struct Attempt {
    output: Output,
    matches: bool,
}

impl Shell {
    /// Creates a shell in the directory `repo` that prefers the binaries in `clients_dir`.
    pub(super) fn new(repo: &Path, clients_dir: &Path) -> anyhow::Result<Self> {
        // `/usr/bin` has the Python interpreter that finds Debian's packages.
        let search_path = format!(
            "{}{}:{}:/usr/bin:{}",
            newest::path_prefix(),
            binary_path("ironclad")?.parent().context("no target directory")?.display(),
            clients_dir.display(),
            std::env::var("PATH")?
        );

        let home = tempfile::tempdir()?;
        let cluster = Cluster::from_dir(home.path().join("ironclad-tutorial"));
        Ok(Self { _cluster: cluster, home, repo: repo.to_owned(), search_path, has_lab: false })
    }

    /// Gives this thread a private `/run/netns`, so that it cannot touch a lab on the host.
    pub(super) fn isolate_lab(&mut self) -> anyhow::Result<()> {
        std::fs::create_dir_all("/run/netns")?;
        unshare(CloneFlags::CLONE_NEWNS)?;
        host::output("mount", &["--make-rslave", "/"])?;
        host::output("mount", &["-t", "tmpfs", "lab", "/run/netns"])?;

        self.has_lab = true;
        Ok(())
    }

    /// Runs `steps`, and fails at the first one whose result differs from the page.
    pub(super) fn check(&self, steps: &[Step]) -> anyhow::Result<()> {
        for step in steps {
            let Attempt { output, matches } = self.run_step(step)?;
            ensure!(
                matches,
                "{}: $ {}\n--- expected\n{}--- got ({})\n{}",
                step.location,
                step.command,
                step.output,
                output.status,
                output.text
            );
        }
        Ok(())
    }

    /// Runs `step` and returns the output to show. Shortened output stays if it still matches.
    pub(super) fn record(&self, step: &Step) -> anyhow::Result<String> {
        let Attempt { output, matches } = self.run_step(step)?;
        if !matches {
            println!("--- changed ({})\n{}", output.status, output.text);
        }

        let keep = matches && step.output.contains(ELLIPSIS);
        Ok(if keep { step.output.clone() } else { output.text })
    }

    fn run_step(&self, step: &Step) -> anyhow::Result<Attempt> {
        let expected = ExpectedOutput::new(&step.output, step.ignored.as_ref())?;
        let may_fail = ERROR_MARKERS.iter().any(|marker| step.output.contains(marker));
        let may_retry = Regex::new(OBSERVING_COMMAND)?.is_match(&step.command);
        let timeout = match std::env::var("TUTORIAL_RETRY_SECONDS") {
            Ok(seconds) => Duration::from_secs(seconds.parse().context("TUTORIAL_RETRY_SECONDS")?),
            Err(_) => RETRY_TIMEOUT,
        };

        let start = Instant::now();
        loop {
            let output = self.run(&step.command)?;
            let matches = (output.status.success() || may_fail) && expected.matches(&output.text);

            if matches || !may_retry || start.elapsed() > timeout {
                println!("{:5.1}s $ {}", start.elapsed().as_secs_f64(), step.command);
                return Ok(Attempt { output, matches });
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }

    /// Runs a command once.
    pub(super) fn run(&self, command: &str) -> anyhow::Result<Output> {
        let home = self.home.path();
        let private_prefix = home.join("ironclad").display().to_string();

        // Buildah would keep its images on the host.
        let storage = home.join("storage.conf");
        let graph = home.join("buildah").display().to_string();
        let settings =
            format!("[storage]\ndriver = 'vfs'\ngraphroot = '{graph}'\nrunroot = '{graph}'\n");
        std::fs::write(&storage, settings)?;

        // A pipe would stay open for as long as a background process runs.
        let mut file = tempfile::tempfile()?;
        let status = Command::new("timeout")
            .args(["--kill-after=10", &COMMAND_TIMEOUT_SECONDS.to_string()])
            .args(["bash", "-c", WRAPPER, "bash"])
            .arg(command.replace(DATA_DIR_PREFIX, &private_prefix))
            .current_dir(&self.repo)
            .env_clear()
            .env("PATH", &self.search_path)
            .envs(["HOME", "TMPDIR", "IRONCLAD_LAB"].map(|name| (name, home)))
            .env("CONTAINERS_STORAGE_CONF", storage)
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file.try_clone()?)
            .status()?;

        let mut text = String::new();
        file.rewind()?;
        file.read_to_string(&mut text)?;
        Ok(Output { text: text.replace(&private_prefix, DATA_DIR_PREFIX), status })
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        if !self.has_lab {
            return;
        }

        match self.run(&format!("{LAB_SCRIPT} down ha \"$(command -v ironclad)\"")) {
            Ok(output) if output.status.success() => {}
            Ok(output) => eprintln!("lab not removed: {}", output.text),
            Err(error) => eprintln!("lab not removed: {error:#}"),
        }
    }
}

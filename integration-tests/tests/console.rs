//! Tests of `ironclad ui`: its HTTP security, and its pages in headless Chromium.

mod apps;
mod browser;
mod hosts;
mod kinds;
mod pages;
mod running_pods;
mod security;
mod session;

use std::io::{BufRead as _, BufReader, Lines};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::Context as _;
use integration_tests::binary_path;
use integration_tests::host::Trial;
use integration_tests::netns::command_with_pdeathsig;

/// Returns the tests of all submodules.
pub(crate) fn trials() -> Vec<Trial> {
    [pages::trials(), security::trials()].into_iter().flatten().collect()
}

/// A running `ironclad ui`. Dropping this kills it.
struct ConsoleProcess {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl ConsoleProcess {
    fn command(kubeconfig: &Path) -> anyhow::Result<Command> {
        let mut command = command_with_pdeathsig(&binary_path("ironclad")?.to_string_lossy());
        command.args(["ui", "--kubeconfig"]).arg(kubeconfig);
        Ok(command)
    }

    fn spawn(command: &mut Command) -> anyhow::Result<Self> {
        let mut child = command.stdout(Stdio::piped()).spawn()?;
        let output = BufReader::new(child.stdout.take().context("no stdout")?).lines();
        Ok(Self { child, output })
    }

    fn start(kubeconfig: &Path) -> anyhow::Result<Self> {
        Self::spawn(Self::command(kubeconfig)?.arg("--no-open"))
    }

    /// Waits for the next sign-in link.
    fn next_link(&mut self) -> anyhow::Result<String> {
        let line = self.output.by_ref().map_while(Result::ok).find(|line| line.contains("#code="));
        Ok(line.context("'ironclad ui' exited without a link")?.trim().to_owned())
    }
}

impl Drop for ConsoleProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

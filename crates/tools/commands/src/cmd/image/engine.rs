//! Builds and exports images with the Docker, Podman or Buildah that the user has installed.

use std::fs::File;
use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use oci::Digest;

/// A container engine on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Engine {
    Docker,
    Podman,
    Buildah,
}

/// The flag that selects the engine.
#[derive(Debug, clap::Args)]
pub(crate) struct EngineFlag {
    /// Container engine to use [default: the first of these that works]
    #[arg(long, value_name = "NAME")]
    engine: Option<Engine>,
}

impl EngineFlag {
    /// Returns the selected engine, or else the first one that responds.
    pub(crate) fn select(&self) -> anyhow::Result<Engine> {
        if let Some(engine) = self.engine {
            return Ok(engine);
        }

        let mut first_error = None;
        for engine in [Engine::Docker, Engine::Podman, Engine::Buildah] {
            let Ok(output) = engine.command().arg("version").output() else { continue };
            if output.status.success() {
                return Ok(engine);
            }

            let reason = String::from_utf8_lossy(&output.stderr);
            first_error.get_or_insert(format!(
                "{} does not work: {}",
                engine.binary(),
                reason.trim()
            ));
        }

        match first_error {
            Some(error) => bail!(error),
            None => bail!("this needs docker, podman or buildah. Install one of them"),
        }
    }
}

impl Engine {
    fn binary(self) -> &'static str {
        match self {
            Self::Docker => "docker",
            Self::Podman => "podman",
            Self::Buildah => "buildah",
        }
    }

    fn command(self) -> Command {
        let mut command = Command::new(self.binary());
        command.stdin(Stdio::null());
        command
    }

    fn run(self, command: &mut Command) -> anyhow::Result<()> {
        let status = command.status().with_context(|| format!("cannot run {}", self.binary()))?;
        ensure!(status.success(), "{} failed ({status}). See its output above", self.binary());
        Ok(())
    }

    /// Builds an image called `name`, and returns its ID. The engine's output goes to standard error.
    pub(crate) fn build(
        self,
        build: &compose::Build,
        name: &str,
        platform: Option<&str>,
    ) -> anyhow::Result<Option<Digest>> {
        let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
        let id_file = dir.path().join("id");
        let mut command = self.command();
        command.args(["build", "--tag", name, "--iidfile"]).arg(&id_file);

        // Cache layers and understand a Dockerfile as Docker does.
        if self != Self::Docker {
            command.args(["--layers", "--format=docker"]);
        }
        if let Some(text) = &build.dockerfile {
            let path = dir.path().join("Dockerfile");
            File::create(&path)?.write_all(text.as_bytes())?;
            command.arg("--file").arg(path);
        }
        if !build.arguments.iter().any(|flag| flag.starts_with("--platform=")) {
            command.args(platform.map(|platform| format!("--platform={platform}")));
        }

        self.run(command.args(&build.arguments).stdout(std::io::stderr()))?;
        Ok(std::fs::read_to_string(id_file).ok().and_then(|id| id.trim().parse().ok()))
    }

    /// Exports an image to an unnamed temporary file.
    pub(super) fn save(self, name: &str) -> anyhow::Result<File> {
        let file = tempfile::tempfile().context("cannot create a temporary file")?;
        let mut command = self.command();

        match self {
            Self::Docker => command.args(["save", "--", name]),
            Self::Podman => command.args(["save", "--quiet", "--", name]),
            Self::Buildah => {
                command.args(["push", "--quiet", "--", name, "docker-archive:/dev/stdout:image"])
            }
        };
        self.run(command.stdout(file.try_clone()?))
            .with_context(|| format!("cannot export {name}"))?;
        Ok(file)
    }
}

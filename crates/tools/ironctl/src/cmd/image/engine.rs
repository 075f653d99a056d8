//! Builds and exports images with the Docker, Podman or Buildah that the user has installed.

use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use oci::Digest;
use oci::reference::{normalize_reference, repository_of};

/// A container engine on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Engine {
    Docker,
    Podman,
    Buildah,
}

/// An image in an engine's store.
pub(crate) struct LocalImage {
    /// `sha256:HEX`
    pub(crate) id: String,
    /// Its names in registries, as `REPOSITORY@DIGEST`.
    pub(crate) digests: Vec<String>,
}

/// The flag that selects the engine.
#[derive(Debug, Clone, Default, clap::Args)]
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

impl LocalImage {
    /// Returns the name under which a registry has the image, if it was pulled as `name`.
    pub(crate) fn digest_in(&self, name: &str) -> Option<String> {
        let repository = |image: &str| repository_of(&normalize_reference(image)).to_owned();
        let digest = self.digests.iter().find(|digest| repository(digest) == repository(name))?;
        Some(normalize_reference(digest))
    }

    /// Returns whether Docker's containerd store has it, which also gives a digest to an image that it has built.
    pub(crate) fn has_unproven_digest(&self) -> bool {
        self.digests.iter().any(|digest| digest.ends_with(&self.id))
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
        let mut command = self.command();
        command.args(["build", "--tag", name]);

        // Cache layers and understand a Dockerfile as Docker does.
        if self != Self::Docker {
            command.args(["--layers", "--format=docker"]);
        }
        // Docker from a snap has a /tmp of its own, so it gets no path of ours.
        if let Some(text) = &build.dockerfile {
            let mut file = tempfile::tempfile().context("cannot create a temporary file")?;
            file.write_all(text.as_bytes()).and_then(|()| file.rewind())?;
            command.arg("--file=-").stdin(file);
        }
        if !build.arguments.iter().any(|flag| flag.starts_with("--platform=")) {
            command.args(platform.map(|platform| format!("--platform={platform}")));
        }

        self.run(command.args(&build.arguments).stdout(std::io::stderr()))?;
        Ok(self.id_of(name))
    }

    fn id_of(self, name: &str) -> Option<Digest> {
        let inspect = match self {
            Self::Docker | Self::Podman => ["image", "inspect", "--format={{.Id}}"],
            Self::Buildah => ["inspect", "--type=image", "--format={{.FromImageID}}"],
        };
        let output = self.command().args(inspect).args(["--", name]).output().ok()?;
        let id = str::from_utf8(&output.stdout).ok()?.trim();
        format!("sha256:{}", id.trim_start_matches("sha256:")).parse().ok()
    }

    /// Returns the image with this name, if Docker or Podman has it.
    pub(crate) fn inspect(self, name: &str) -> Option<LocalImage> {
        let format = "{{.Id}} {{range .RepoDigests}}{{.}} {{end}}";
        let output = self
            .command()
            .args(["image", "inspect", "--format", format, "--", name])
            .output()
            .ok()?;
        let (id, digests) = str::from_utf8(&output.stdout).ok()?.split_once(' ')?;

        let id = format!("sha256:{}", id.trim_start_matches("sha256:"));
        output.status.success().then(|| LocalImage {
            id,
            digests: digests.split_whitespace().map(str::to_owned).collect(),
        })
    }

    /// Gives an image a further name.
    pub(crate) fn tag(self, id: &str, name: &str) -> anyhow::Result<()> {
        self.run(self.command().args(["tag", "--", id, name]))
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

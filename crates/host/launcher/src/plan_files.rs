//! A plan on disk: the file that a daemon reads with `--plan`, and the digest that shows whether a
//! running service still matches the plan.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use collect_btree::CollectBTree as _;
use daemon::config::{FullConfig, HealthListen, entry};
use host::data_dir::write_if_changed;
use host::layout::{Layout, SINGLE_SERVICE, UNIT_DIR};
use host::settings::ENVIRONMENT_FILE;
use sha2::{Digest as _, Sha256};

use crate::plan::{Daemon, HostPlan};

/// The directory of the binaries that the services run.
pub(crate) const BIN_DIR: &str = "/usr/bin";

/// The binary of the single service. The package manager replaces only `ironclad`, so that a restart
/// is never an unplanned upgrade.
pub(crate) const SINGLE_SERVICE_BINARY: &str = "ironclad-host";

/// The names of the settings whose files a daemon writes.
const OUTPUT_KEYS: [&str; 3] = ["log", "state_file", "zone_file"];

/// Size limit of a file that a setting names. Larger ones are binaries, not configuration.
const MAX_NAMED_FILE_BYTES: u64 = 1 << 20;

/// A systemd service, and the daemons that it runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Service {
    /// The unit's name without `.service`.
    pub(crate) name: String,
    /// The name of its binary in [`BIN_DIR`].
    pub(crate) binary_name: String,
    pub(crate) daemons: Vec<Daemon>,
}

impl Service {
    /// Returns the service that runs only `daemon`.
    pub(crate) fn of(daemon: Daemon) -> Self {
        Self {
            name: daemon.binary_name(),
            binary_name: daemon.binary_name(),
            daemons: vec![daemon],
        }
    }

    fn digest_file(&self, plan: &HostPlan) -> PathBuf {
        let name = self.name.strip_prefix("ironclad-").unwrap_or(&self.name);
        plan.data_dir().plan_dir().join(format!("{name}.digest"))
    }

    /// Records what the service is being started with. A failure only causes one more restart.
    pub(crate) fn record_start(&self, plan: &HostPlan) {
        let _best_effort =
            self.digest(plan).and_then(|d| write_if_changed(&self.digest_file(plan), &d));
    }

    /// Takes back [`Self::record_start`]. After a failed handover, the previous process still serves.
    pub(crate) fn forget_start(&self, plan: &HostPlan) {
        let _maybe_missing = std::fs::remove_file(self.digest_file(plan));
    }

    /// Records the serving certificate that a worker's node agent has got after its start. The agent
    /// waits for that file, so it needs no restart.
    pub(crate) fn record_first_serving_certificate(&self, plan: &HostPlan) {
        let Some(agent) = &plan.node_agent else { return };
        let files = agent.serving.cert.iter().chain(&agent.serving.key);
        let files: Vec<PathBuf> = files.filter_map(|file| file.canonicalize().ok()).collect();

        let recorded = std::fs::read_to_string(self.digest_file(plan)).unwrap_or_default();
        if self.digest_without(plan, &files).is_ok_and(|digest| digest == recorded) {
            self.record_start(plan);
        }
    }

    /// Returns whether anything has changed since the service was last started.
    pub(crate) fn is_outdated(&self, plan: &HostPlan) -> anyhow::Result<bool> {
        let recorded = std::fs::read_to_string(self.digest_file(plan)).unwrap_or_default();
        Ok(recorded != self.digest(plan)?)
    }

    /// Returns a digest of all that the service reads when it starts: its binary, unit, environment
    /// and settings, and the files that those name.
    fn digest(&self, plan: &HostPlan) -> anyhow::Result<String> {
        self.digest_without(plan, &[])
    }

    /// Returns the digest that the service would have if the `missing` files did not exist.
    fn digest_without(&self, plan: &HostPlan, missing: &[PathBuf]) -> anyhow::Result<String> {
        let mut digest = Sha256::new();
        if let Ok(binary) = Path::new(BIN_DIR).join(&self.binary_name).metadata() {
            digest.update(format!("{} {} {}", binary.ino(), binary.len(), binary.mtime()));
        }

        let mut files =
            BTreeSet::from([Path::new(UNIT_DIR).join(format!("{}.service", self.name))]);
        for name in [self.name.as_str(), "ironclad-"] {
            let drop_ins = std::fs::read_dir(Path::new(UNIT_DIR).join(format!("{name}.service.d")));
            files.extend(drop_ins.into_iter().flatten().flatten().map(|file| file.path()));
        }

        // Ironclad's own variables are part of the plan.
        let environment = plan.data_dir().config_dir().map(|dir| dir.join(ENVIRONMENT_FILE));
        let environment = environment.and_then(|file| std::fs::read_to_string(file).ok());
        for line in environment.iter().flat_map(|text| text.lines()) {
            digest.update(if line.starts_with("IRONCLAD_") { "" } else { line });
        }

        for daemon in &self.daemons {
            digest.update(plan.render(*daemon)?);
            files.extend(plan.named_files(*daemon)?);
        }

        // The API server's certificate loses a name only when the server starts.
        if self.daemons.contains(&Daemon::ApiServer) {
            digest.update(plan.settings.cluster.tls_san.join(","));
        }

        for file in files.iter().filter(|file| !missing.contains(file)) {
            digest.update(std::fs::read(file).unwrap_or_default());
        }
        Ok(hex::encode(digest.finalize()))
    }
}

impl HostPlan {
    /// Returns the systemd services that run the plan, in the order in which they start.
    pub(crate) fn services(&self) -> Vec<Service> {
        match self.layout {
            Layout::Process => Vec::new(),
            Layout::UnitPerDaemon => self.daemons().into_iter().map(Service::of).collect(),
            Layout::OneUnit => vec![Service {
                name: SINGLE_SERVICE.to_owned(),
                binary_name: SINGLE_SERVICE_BINARY.to_owned(),
                daemons: self.daemons(),
            }],
        }
    }

    /// Writes the file that `daemon` reads with `--plan`, and returns its path.
    pub(crate) fn write_file(&self, daemon: Daemon) -> anyhow::Result<PathBuf> {
        let file = file_of(self.data_dir(), daemon);
        let header = "# Written at each start. Edit ironclad.toml, not this file.\n\n";
        write_if_changed(&file, &format!("{header}{}", self.render(daemon)?))?;
        Ok(file)
    }

    /// Returns the settings of `daemon` in the format of `ironclad.toml`.
    pub(crate) fn render(&self, daemon: Daemon) -> anyhow::Result<String> {
        match daemon {
            Daemon::Store => self.render_section(daemon, self.store.as_ref()),
            Daemon::ApiServer => self.render_section(daemon, self.apiserver.as_ref()),
            Daemon::HostAgent => self.render_section(daemon, Some(&self.host_agent)),
            Daemon::Scheduler => self.render_section(daemon, self.scheduler.as_ref()),
            Daemon::ControllerManager => {
                self.render_section(daemon, self.controller_manager.as_ref())
            }
            Daemon::NodeAgent => self.render_section(daemon, self.node_agent.as_ref()),
            Daemon::Proxy => self.render_section(daemon, self.proxy.as_ref()),
            Daemon::Dns => self.render_section(daemon, self.dns.as_ref()),
            Daemon::Ingress => self.render_section(daemon, self.ingress.as_ref()),
        }
    }

    fn render_section<C: daemon::Config + Clone>(
        &self,
        daemon: Daemon,
        section: Option<&C>,
    ) -> anyhow::Result<String> {
        let settings = &self.settings;
        let section = section.with_context(|| format!("this host runs no {}", daemon.name()))?;

        // One process can have the port, and load balancers drain only the API server.
        let health = HealthListen {
            listen: settings.health.listen.clone().filter(|_| daemon == Daemon::HostAgent),
            shutdown_delay_s: match daemon {
                Daemon::ApiServer => settings.health.shutdown_delay_s,
                _ => 0,
            },
        };

        let config = FullConfig {
            log: settings.log.clone(),
            health,
            tls_policy: settings.tls_policy.clone(),
            connections: settings.connections.clone(),
            daemon: section.clone(),
        };
        Ok(config.to_toml(daemon.name())?)
    }

    /// Returns the existing files that the settings of `daemon` name and that it only reads, with
    /// symlinks resolved.
    pub(crate) fn named_files(&self, daemon: Daemon) -> anyhow::Result<BTreeSet<PathBuf>> {
        let leaves = entry::leaves(&self.render(daemon)?.parse()?).into_iter();
        let inputs =
            leaves.filter(|leaf| !leaf.path.iter().any(|key| OUTPUT_KEYS.contains(&&**key)));
        let paths = inputs.filter_map(|leaf| leaf.value.as_str().map(PathBuf::from));

        let is_small_file = |path: &PathBuf| {
            path.metadata().is_ok_and(|file| file.is_file() && file.len() <= MAX_NAMED_FILE_BYTES)
        };

        // The API server owns this directory, and could link to any file from there.
        let untrusted_dir = self.data_dir().pki().join("encryption");
        let files = paths.filter(|path| path.is_absolute() && !path.starts_with(&untrusted_dir));
        let files = files.filter(is_small_file);
        Ok(files.filter_map(|path| path.canonicalize().ok()).collect_set())
    }
}

/// Returns the path of the file that `daemon` reads with `--plan`.
pub(crate) fn file_of(data_dir: &host::data_dir::DataDir, daemon: Daemon) -> PathBuf {
    data_dir.plan_dir().join(format!("{}.toml", daemon.name()))
}

//! Operations on the target host or disk image: files, certificates and systemd.

use daemon::outln;
use std::net::IpAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, bail, ensure};
use auth::cert_dir::{CertDir, read_pair};

use super::{
    CONFIG_DIR, DAEMONS, DATA_DIR, DaemonSpec, FileSource, GENERATED_FILE, InstallTarget,
    InstalledFile, LOG_DIR, RESTART_PENDING_FILE, USERS, USERS_FILE, binaries, unit_path,
};
use host::data_dir::DataDir;
use host::address::API_PORT;
use crate::service_users::{self, UNPRIVILEGED_DAEMONS};
use host::settings::{CONFIG_FILE, ClusterConfig, Layout, Overrides, Settings};
use pki::admin_credentials;
use pki::api_certificate;
use pki::credentials;
use membership::identity;
use crate::node_components;

impl InstallTarget {
    /// Checks for root and systemd.
    pub(super) fn check_prerequisites(&self) -> anyhow::Result<()> {
        if !self.is_live() {
            return Ok(());
        }

        ensure!(
            nix::unistd::geteuid().is_root(),
            "installing services requires root. Run this command with sudo"
        );

        ensure!(
            Path::new("/run/systemd/system").exists(),
            "this host does not run systemd. Use 'ironclad up --detach' instead"
        );

        Ok(())
    }

    /// Returns whether services are actually started, which excludes images and dry runs.
    pub(super) fn is_live(&self) -> bool {
        self.root.is_none() && !self.dry_run
    }

    /// Returns where an absolute path of the target is on this host: below `root` for an image.
    pub(super) fn resolve(&self, path: &str) -> PathBuf {
        let root = self.root.as_deref().unwrap_or(Path::new("/"));
        root.join(path.trim_start_matches('/'))
    }

    pub(super) fn data_dir(&self) -> DataDir {
        DataDir::new(Some(&self.resolve(DATA_DIR)))
    }

    /// Saves the flags. Returns whether they changed.
    fn save_flags(&self, settings: &Settings) -> anyhow::Result<bool> {
        settings.print_notices();
        if self.dry_run {
            return settings.has_new_flags(&self.data_dir());
        }

        self.data_dir().prepare()?;
        settings.save_flags(&self.data_dir())
    }

    /// Saves the flags, and writes the settings that separate services cannot derive by themselves.
    /// Returns whether the services must restart.
    pub(super) fn install_settings(&self, settings: &Settings) -> anyhow::Result<bool> {
        self.save_flags(settings)?;

        // The digest changes with ironclad.toml, so that installing again applies an edit.
        let config_dir = self.resolve(CONFIG_DIR);
        let text = format!(
            "# Written by 'ironclad install' from its flags and {CONFIG_FILE}. Do not edit.\n\
             # Digest of {CONFIG_FILE}: {}\n\n{}",
            file_digest(&config_dir.join(CONFIG_FILE)),
            settings.render_for_services(&config_dir)?
        );

        let destination = GENERATED_FILE.to_owned();
        self.install_file(&InstalledFile { destination, source: FileSource::Private(text) })
    }

    /// Loads a daemon's installed configuration file.
    pub(super) fn settings<C: daemon::Config>(&self, name: &str) -> anyhow::Result<C> {
        DataDir::new(Some(&self.resolve(CONFIG_DIR))).settings(name)
    }

    /// Installs each file. Returns whether any of them changed.
    pub(super) fn install_files(&self, files: &[InstalledFile]) -> anyhow::Result<bool> {
        files.iter().try_fold(false, |changed, file| Ok(self.install_file(file)? || changed))
    }

    /// Installs a file atomically. Returns whether it changed.
    pub(super) fn install_file(&self, file: &InstalledFile) -> anyhow::Result<bool> {
        let destination = self.resolve(&file.destination);
        let is_current = match &file.source {
            FileSource::Binary => binaries::is_current(&destination),
            FileSource::Text(text) | FileSource::Config(text) | FileSource::Private(text) => {
                std::fs::read(&destination).is_ok_and(|old| old == text.as_bytes())
            }
        };
        if is_current {
            return Ok(false);
        }

        if destination.exists() && matches!(file.source, FileSource::Config(_)) {
            outln!("Kept the existing {}", destination.display());
            return Ok(false);
        }

        if self.dry_run {
            outln!("would write {}", destination.display());
            return Ok(true);
        }

        let written = match &file.source {
            FileSource::Binary => binaries::install(&destination),
            FileSource::Private(text) => write_atomically(&destination, text.as_bytes(), 0o600),
            FileSource::Text(text) | FileSource::Config(text) => {
                write_atomically(&destination, text.as_bytes(), 0o644)
            }
        };
        written.with_context(|| format!("cannot write {}", destination.display()))?;
        Ok(true)
    }

    /// Calls `action` for every daemon in order. Its second argument is true if a restart is
    /// needed, because of `changed` or an interrupted earlier run.
    pub(super) fn for_each_daemon(
        &self,
        changed: bool,
        action: impl Fn(&DaemonSpec, bool) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let marker = self.resolve(RESTART_PENDING_FILE);
        let restart_pending = changed || marker.exists();
        if !restart_pending || self.dry_run {
            return DAEMONS.iter().try_for_each(|daemon| action(daemon, restart_pending));
        }

        self.mark_restart_pending()?;
        DAEMONS.iter().try_for_each(|daemon| action(daemon, true))?;
        std::fs::remove_file(marker)
            .with_context(|| format!("cannot remove {RESTART_PENDING_FILE}"))
    }

    /// Records that all services must restart, in case this run is interrupted before they have.
    pub(super) fn mark_restart_pending(&self) -> anyhow::Result<()> {
        write_atomically(&self.resolve(RESTART_PENDING_FILE), b"", 0o644)
            .with_context(|| format!("cannot write {RESTART_PENDING_FILE}"))
    }

    /// Waits until no other installation or timer changes this host. The lock lasts until the file
    /// is dropped. A host without an installation needs none.
    pub(super) fn lock(&self) -> anyhow::Result<Option<std::fs::File>> {
        let Ok(dir) = std::fs::File::open(self.resolve(CONFIG_DIR)) else { return Ok(None) };
        dir.lock().context("cannot lock the configuration directory")?;
        Ok(Some(dir))
    }

    /// Updates a daemon's files and starts its service. The service is restarted if its files
    /// changed or `restart_pending` is true.
    pub(super) fn upgrade_daemon(
        &self,
        daemon: &DaemonSpec,
        cluster: &ClusterConfig,
        restart_pending: bool,
    ) -> anyhow::Result<()> {
        if !daemon.is_enabled(cluster) {
            return self.disable_service(&daemon.service());
        }

        let [settings, binary, mut unit] = daemon.files(cluster)?;
        let mut restart_pending = self.install_file(&settings)? || restart_pending;
        self.create_users()?;
        if !self.dry_run {
            // Validate the configuration with the new binary before replacing the old one.
            let file = self.resolve(&settings.destination);
            let mut check = crate::supervisor::self_command();
            run_command(check.arg0(daemon.service()).arg("--config").arg(&file).arg("--check"))
                .with_context(|| {
                    format!("the new binary rejects the configuration in {}", file.display())
                })?;
        }

        // A drop-in may choose another user or further groups.
        let has_drop_ins = self.resolve(&format!("{}.d", unit.destination)).exists();
        if daemon.name == "proxy" && self.proxy_needs_root() {
            let text = daemon.unit.replace("User=ironclad-proxy", "User=root");
            unit.source = FileSource::Text(text);
        } else if self.is_live() && UNPRIVILEGED_DAEMONS.contains(&daemon.name) && !has_drop_ins {
            service_users::check_access(daemon.name)?;
        }

        restart_pending |= self.install_files(&[binary, unit])?;
        self.start_or_restart_service(&daemon.service(), restart_pending)
    }

    /// Creates the users of the services and the log directory. An image without a user database
    /// gets the users at its first boot.
    fn create_users(&self) -> anyhow::Result<()> {
        self.install_file(&InstalledFile::text(USERS_FILE.to_owned(), USERS))?;
        if self.dry_run {
            return Ok(());
        }

        std::fs::create_dir_all(self.resolve(LOG_DIR))
            .with_context(|| format!("cannot create {LOG_DIR}"))?;
        if !self.resolve("/etc/passwd").exists() {
            return Ok(());
        }

        let mut command = Command::new("systemd-sysusers");
        command.arg("--root").arg(self.resolve("/")).arg("ironclad.conf");
        run_command(&mut command).context("cannot create the users of the services")
    }

    /// Returns whether the proxy runs in userspace mode, which enters the pods' network namespaces.
    fn proxy_needs_root(&self) -> bool {
        let overrides = Overrides::default();
        Settings::load_for(Layout::SeparateServices, &self.data_dir(), &overrides)
            .is_ok_and(|settings| settings.proxy.mode == proxy::ProxyMode::Userspace)
    }

    /// Like `upgrade_daemon`, for a service without a configuration file of its own.
    pub(super) fn upgrade_helper_service(
        &self,
        service: &str,
        unit: &str,
        restart_pending: bool,
    ) -> anyhow::Result<()> {
        let files = [InstalledFile::binary(service), InstalledFile::text(unit_path(service), unit)];
        let changed = self.install_files(&files)?;
        self.start_or_restart_service(service, changed || restart_pending)
    }

    /// Stops and disables a service, if it is installed.
    fn disable_service(&self, service: &str) -> anyhow::Result<()> {
        if !self.resolve(&unit_path(service)).exists() {
            return Ok(());
        }

        let stop_flag = if self.root.is_none() { &["--now"][..] } else { &[] };
        self.systemctl(&[&["disable", "--quiet"], stop_flag, &[service]].concat())
    }

    /// Installs and starts the single service that runs all daemons.
    pub(super) fn start_single_service(
        &self,
        unit: &str,
        settings: &Settings,
    ) -> anyhow::Result<()> {
        let is_new = self.root.is_none() && !self.resolve(&self::unit_path("ironclad")).exists();
        if is_new && self.data_dir().running_pid().is_some() {
            bail!(
                "the cluster is already running outside systemd. Stop it with 'ironclad down' \
                 first; its pods are restored afterwards"
            );
        }

        // The package manager replaces the binary without restarting the service.
        let binary = InstalledFile::binary("ironclad");
        let is_outdated = self.data_dir().running_pid().is_some_and(|pid| {
            binaries::runs_replaced_binary(pid.as_raw(), &self.resolve(&binary.destination))
        });

        let changed = self.save_flags(settings)? | self.install_file(&binary)? | is_outdated;
        let changed =
            self.install_file(&InstalledFile::text(self::unit_path("ironclad"), unit))? || changed;
        self.start_or_restart_service("ironclad", changed)
    }

    /// Enables and starts a service, and waits until it is ready. Leaves it alone if it is running.
    pub(super) fn start_service(&self, service: &str) -> anyhow::Result<()> {
        let changed = false;
        self.start_or_restart_service(service, changed)
    }

    /// Like `start_service`, but restarts a running service if its files have `changed`.
    fn start_or_restart_service(&self, service: &str, changed: bool) -> anyhow::Result<()> {
        self.systemctl(&["enable", "--quiet", service])?;
        if self.root.is_some() {
            return Ok(());
        }
        if changed {
            self.systemctl(&["daemon-reload"])?;
        }

        let verb = if changed { "restart" } else { "start" };
        self.systemctl(&[verb, service]).with_context(|| {
            format!("{service} did not become ready. See 'journalctl -u {service}'")
        })?;

        if !self.dry_run {
            outln!("{service} {}", if changed { "is ready" } else { "is up to date" });
        }

        Ok(())
    }

    pub(super) fn systemctl(&self, arguments: &[&str]) -> anyhow::Result<()> {
        if self.dry_run {
            outln!("would run systemctl {}", arguments.join(" "));
            return Ok(());
        }

        let mut command = Command::new("systemctl");
        if let Some(root) = &self.root {
            command.arg("--root").arg(root);
        }

        run_command(command.args(arguments))
    }

    /// Issues missing or expiring certificates, and new serving certificates if `address_changed`.
    /// Returns whether any file changed.
    pub(super) fn ensure_certificates(
        &self,
        node: &str,
        addresses: &[IpAddr],
        cluster: &ClusterConfig,
        address_changed: bool,
    ) -> anyhow::Result<bool> {
        let dir = self.resolve(&format!("{CONFIG_DIR}/pki"));
        if self.dry_run {
            outln!(
                "would issue certificates for {node} ({}) in {}",
                host::address::join_addresses(addresses),
                dir.display()
            );

            return Ok(false);
        }

        let pki_contents = || {
            let files = std::fs::read_dir(&dir).into_iter().flatten().flatten();
            files
                .flat_map(|file| std::fs::read(file.path()))
                .collect::<std::collections::BTreeSet<_>>()
        };

        let before = pki_contents();
        let now = daemon::Clock::system().now().as_second();
        let pki = CertDir::open(&dir, now)?;
        let data_dir = self.data_dir();
        identity::ensure_component_credentials(&data_dir, &pki)?;
        let reissue = address_changed || data_dir.renewal_request_file().exists();

        // Reissue for a configured name, but not whenever the host gains a secondary address.
        let configured = api_certificate::configured_subject(cluster, node, addresses)?;
        let existing = read_pair(&dir, "apiserver")?;
        if reissue || !existing.is_some_and(|pair| pki.is_current(&pair, &configured)) {
            let subject = match self.root {
                Some(_) => configured,
                None => api_certificate::with_local_host(configured),
            };
            pki.reissue_certificate("apiserver", &subject)?;
        }

        let subject = credentials::node_subject(node).serving([node]);
        let subject = subject.serving(addresses.iter().map(ToString::to_string));
        if reissue {
            pki.reissue_certificate("node", &subject)?;
        } else {
            pki.ensure_certificate("node", &subject)?;
        }

        node_components::record_service_network(&data_dir, &cluster.service_cidr)?;

        let server = format!("https://127.0.0.1:{API_PORT}");
        admin_credentials::write_offline(&data_dir, &pki, &server)?;
        data_dir.finish_renewal()?;
        Ok(before != pki_contents())
    }
}

/// Returns the SHA-256 digest of a file in hexadecimal. A missing file counts as empty.
fn file_digest(path: &Path) -> String {
    use sha2::Digest as _;
    format!("{:x}", sha2::Sha256::digest(std::fs::read(path).unwrap_or_default()))
}

fn write_atomically(destination: &Path, bytes: &[u8], mode: u32) -> std::io::Result<()> {
    use std::io::Write as _;
    use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};

    if let Some(dir) = destination.parent() {
        std::fs::create_dir_all(dir)?;
    }

    let temporary = destination.with_extension("new");
    let mut options = std::fs::OpenOptions::new();
    options
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(&temporary)?
        .write_all(bytes)?;
    std::fs::set_permissions(&temporary, std::fs::Permissions::from_mode(mode))?;
    std::fs::rename(&temporary, destination)
}

fn run_command(command: &mut Command) -> anyhow::Result<()> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("cannot run {name}"))?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

//! What is done to the machine, or to an image of one: files, certificates, systemd. Does not know which are wanted.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, bail, ensure};
use auth::cert_dir::{API_HOSTS, Cluster, read_pair};
use auth::pki::Subject;

use super::{DAEMONS, DATA, Daemon, File, OWED, Place, SETTINGS, Source, shared, unit};
use crate::join::API_PORT;
use crate::layout::Layout;
use crate::member::Member;
use crate::{kubeconfig, member, node};

impl Place {
    /// Refuses a machine on which it could not run.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        if !self.is_live() {
            return Ok(());
        }
        ensure!(nix::unistd::geteuid().is_root(), "services are root's: run it as root");
        ensure!(
            Path::new("/run/systemd/system").exists(),
            "this machine does not run systemd: `ironclad up --detach` does without"
        );
        let paths = std::env::var_os("PATH").unwrap_or_default();
        let has = |name: &str| std::env::split_paths(&paths).any(|dir| dir.join(name).exists());
        if !has("containerd") || !has("runc") || !Path::new("/usr/lib/cni/ptp").exists() {
            bail!(
                "nodes need containerd, runc and containernetworking-plugins: install these first"
            );
        }
        Ok(())
    }

    /// Whether services are really started.
    pub(super) fn is_live(&self) -> bool {
        self.root.is_none() && !self.dry_run
    }

    pub(super) fn at(&self, path: &str) -> PathBuf {
        let root = self.root.as_deref().unwrap_or(Path::new("/"));
        root.join(path.trim_start_matches('/'))
    }

    pub(super) fn layout(&self) -> Layout {
        Layout::new(Some(&self.at(DATA)))
    }

    /// The cluster's networks: those that this machine was told when it joined, or those of its settings.
    pub(super) fn networks(&self) -> anyhow::Result<proxy::Config> {
        let mut networks: proxy::Config = self.settings("proxy")?;
        if let Some(Member { place, .. }) = Member::open(&self.layout())? {
            (networks.pod_cidr, networks.service_cidr) = (place.pod_cidr, place.service_cidr);
        }
        Ok(networks)
    }

    /// The settings of a daemon, which somebody may have changed.
    pub(super) fn settings<C: daemon::Config>(&self, name: &str) -> anyhow::Result<C> {
        Layout::new(Some(&self.at(SETTINGS))).settings(name)
    }

    pub(super) fn put_all(&self, files: &[File]) -> anyhow::Result<bool> {
        files.iter().try_fold(false, |changed, file| Ok(self.put(file)? || changed))
    }

    /// Puts a file where it belongs, whole or not at all; whether it is another one now.
    pub(super) fn put(&self, file: &File) -> anyhow::Result<bool> {
        let to = self.at(&file.to);
        let old = std::fs::read(&to).ok();
        let (new, mode) = match &file.from {
            Source::Program(from) => {
                (std::fs::read(from).with_context(|| format!("read {}", from.display()))?, 0o755)
            }
            Source::Text(text) => (text.clone().into_bytes(), 0o644),
            Source::Settings(text) => (text.as_bytes().to_owned(), 0o644),
        };
        if old.as_ref() == Some(&new) {
            return Ok(false);
        }
        if old.is_some() && matches!(file.from, Source::Settings(_)) {
            say!("{} stays as it is", to.display());
            return Ok(false);
        }
        if self.dry_run {
            say!("would write {}", to.display());
            return Ok(true);
        }
        write(&to, &new, mode).with_context(|| format!("write {}", to.display()))?;
        Ok(true)
    }

    /// Goes through the daemons, and says whether they must start again: something has `changed`, now or in a run that broke off.
    pub(super) fn in_turn(
        &self,
        changed: bool,
        each: impl Fn(&Daemon, bool) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let note = self.at(OWED);
        let owed = changed || note.exists();
        if !owed || self.dry_run {
            return DAEMONS.iter().try_for_each(|daemon| each(daemon, owed));
        }
        write(&note, b"", 0o644).with_context(|| format!("write {OWED}"))?;
        DAEMONS.iter().try_for_each(|daemon| each(daemon, true))?;
        std::fs::remove_file(note).with_context(|| format!("remove {OWED}"))
    }

    /// Brings a daemon's files up to date and has systemd run it.
    pub(super) fn renew(
        &self,
        daemon: &Daemon,
        cluster: &proxy::Config,
        changed: bool,
    ) -> anyhow::Result<()> {
        let [mut settings, program, unit] = daemon.files(cluster)?;
        // Whichever machine leads has to give out the same addresses.
        if let ("controller-manager", Source::Settings(text)) = (daemon.name, &mut settings.from)
            && let Some(member) = Member::open(&self.layout())?
        {
            let pools = serde_json::to_string(&member.place.load_balancer_pools)?;
            *text = text.replacen('\n', &format!("\nload_balancer_pools = {pools}\n"), 1);
        }
        let mut changed = self.put(&settings)? || changed;
        if let Source::Program(new) = &program.from
            && !self.dry_run
        {
            // Before the old one is gone: it may have another opinion of the settings.
            let file = self.at(&settings.to);
            run(Command::new(new).arg("--config").arg(&file).arg("--check"))
                .with_context(|| format!("the new program refuses {}", file.display()))?;
        }
        changed |= self.put_all(&[program, unit])?;
        self.start(&daemon.service(), changed)
    }

    /// Has systemd run all daemons as the one service of this unit.
    pub(super) fn start_one(&self, unit: &str) -> anyhow::Result<()> {
        let is_new = self.root.is_none() && !self.at(&self::unit("ironclad")).exists();
        if is_new && self.layout().running().is_some() {
            bail!("it runs already: `ironclad down` first, its pods are there again afterwards");
        }
        let changed = self.put_all(&shared()?)?;
        let changed = self.put(&File::text(self::unit("ironclad"), unit))? || changed;
        self.start("ironclad", changed)
    }

    /// Has systemd run a service, anew if something of it has changed. Returns when it is ready.
    pub(super) fn start(&self, service: &str, changed: bool) -> anyhow::Result<()> {
        self.systemctl(&["enable", "--quiet", service])?;
        if self.root.is_some() {
            return Ok(());
        }
        if changed {
            self.systemctl(&["daemon-reload"])?;
        }
        let verb = if changed { "restart" } else { "start" };
        self.systemctl(&[verb, service])
            .with_context(|| format!("{service} is not ready: journalctl -u {service} says why"))?;
        if !self.dry_run {
            say!("{service} {}", if changed { "is ready" } else { "is up to date" });
        }
        Ok(())
    }

    pub(super) fn systemctl(&self, words: &[&str]) -> anyhow::Result<()> {
        if self.dry_run {
            say!("would run systemctl {}", words.join(" "));
            return Ok(());
        }
        let mut command = Command::new("systemctl");
        if let Some(root) = &self.root {
            command.arg("--root").arg(root);
        }
        run(command.args(words))
    }

    /// Makes what is missing of a new cluster's certificates, or due; `moved` machines get new ones. Whether there are others
    /// now.
    pub(super) fn certificates(
        &self,
        node: &str,
        own: &[IpAddr],
        cluster: &proxy::Config,
        moved: bool,
    ) -> anyhow::Result<bool> {
        let dir = self.at(&format!("{SETTINGS}/pki"));
        if self.dry_run {
            say!("would make certificates for {node} ({}) in {}", node::list(own), dir.display());
            return Ok(false);
        }
        let all = || {
            let files = std::fs::read_dir(&dir).into_iter().flatten().flatten();
            files
                .flat_map(|file| std::fs::read(file.path()))
                .collect::<std::collections::BTreeSet<_>>()
        };
        let before = all();
        let pki = Cluster::open(&dir, daemon::Clock::system().now().as_second())?;
        pki.components()?;
        let services = &cluster.service_cidr;
        let mut hosts: Vec<String> = API_HOSTS.iter().map(ToString::to_string).collect();
        hosts.extend(own.iter().map(ToString::to_string));
        hosts.push(node::service_address(services, node::API_OFFSET)?.to_string());
        let subject = Subject::client("kube-apiserver", None).serving(hosts);
        pki.pair("apiserver", &subject, moved)?;
        let subject = member::subject(node).serving([node]);
        let subject = subject.serving(own.iter().map(ToString::to_string));
        pki.pair("node", &subject, moved)?;
        let layout = self.layout();
        node::remember_services(&layout, services)?;
        let admin = read_pair(&dir, "admin")?.context("no certificate of the administrator")?;
        let server = format!("https://127.0.0.1:{API_PORT}");
        kubeconfig::write(&layout.kubeconfig(), &server, pki.ca(), &admin)?;
        Ok(before != all())
    }
}

fn write(to: &Path, bytes: &[u8], mode: u32) -> std::io::Result<()> {
    use std::os::unix::fs::PermissionsExt as _;
    if let Some(dir) = to.parent() {
        std::fs::create_dir_all(dir)?;
    }
    // A program that runs cannot be written to, but its name can be given to another.
    let unfinished = to.with_extension("new");
    std::fs::write(&unfinished, bytes)?;
    std::fs::set_permissions(&unfinished, std::fs::Permissions::from_mode(mode))?;
    std::fs::rename(&unfinished, to)
}

fn run(command: &mut Command) -> anyhow::Result<()> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("run {name}"))?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

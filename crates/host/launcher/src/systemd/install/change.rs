//! One change to a host's units and binaries, which can be taken back until it is committed.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Context as _;
use host::data_dir::DataDir;
use host::layout::{self, Layout};
use host::settings::Settings;

use crate::plan::HostPlan;
use crate::plan_files::{BIN_DIR, Service};
use crate::process::children::RestartGuard;
use crate::settings_snapshot::{self, SettingsSnapshot, explain_revert};
use crate::systemd::binaries::{self, PREVIOUS_BINARY};
use crate::systemd::target::{Target, property};
use crate::systemd::units::{self, TARGET_UNIT};
use crate::systemd::{service_users, uninstall};
use crate::{process, readiness};

/// Which of the running services a change restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Restart {
    /// Those whose binary, unit, settings or files have changed.
    Changed,
    All,
}

/// A change in progress, with what it has replaced.
pub(super) struct Change<'a> {
    target: &'a Target,
    data_dir: DataDir,
    previous_layout: Layout,
    /// The units that were running.
    previous_units: Vec<String>,
    /// Whether the host was working. Otherwise there is nothing to go back to, and the change may be
    /// one step of a repair.
    was_running: bool,
    settings: SettingsSnapshot,
    /// The files that were written or removed, with their previous contents if they existed.
    files: BTreeMap<PathBuf, Option<String>>,
    /// The binaries that were replaced, and those that are new.
    replaced_binaries: Vec<PathBuf>,
    added_binaries: Vec<PathBuf>,
    /// The services that were started or restarted.
    started: Vec<String>,
    _guard: Option<RestartGuard>,
}

impl<'a> Change<'a> {
    /// Notes how the host runs now.
    pub(super) fn begin(target: &'a Target, data_dir: &DataDir) -> Self {
        let previous_layout = Layout::of(data_dir);
        let previous_units = layout::installed_services(data_dir);

        let state = |unit: &String| property(unit, "ActiveState").unwrap_or_default();
        let states = Vec::from_iter(previous_units.iter().filter(|_| target.is_live()).map(state));
        let is_failing = states.iter().any(|state| state == "activating" || state == "failed");
        let active =
            previous_units.into_iter().zip(states).filter(|(_, state)| state != "inactive");
        let previous_units = Vec::from_iter(active.map(|(unit, _)| unit));
        let has_process = target.is_live() && data_dir.process_pid().is_some();

        Self {
            target,
            data_dir: data_dir.clone(),
            previous_layout,
            was_running: !is_failing && (has_process || !previous_units.is_empty()),
            previous_units,
            settings: SettingsSnapshot::take(data_dir),
            files: BTreeMap::new(),
            replaced_binaries: Vec::new(),
            added_binaries: Vec::new(),
            started: Vec::new(),
            _guard: None,
        }
    }

    /// Writes the plan's files, and starts its services one at a time.
    pub(super) fn apply(&mut self, plan: &HostPlan, restart: Restart) -> anyhow::Result<()> {
        let target = self.target;
        if plan.layout == Layout::UnitPerDaemon {
            service_users::create(target)?;
        }
        if plan.layout == Layout::UnitPerDaemon && target.is_live() {
            service_users::check_access(plan)?;
        }

        let services = plan.services();
        self.install_binaries(&services)?;
        let changed_units = self.write_units(plan)?;
        target.systemctl(&["enable", "--quiet", TARGET_UNIT])?;
        target.systemctl(&["daemon-reload"])?;
        self.stop_unplanned(plan, &services)?;

        for service in &services {
            // A dry run has written nothing that the digest would show.
            let has_new_files =
                changed_units.iter().any(|n| *n == service.name || n == "ironclad-")
                    || !self.replaced_binaries.is_empty();

            if target.root.is_some() && !target.dry_run {
                service.record_start(plan);
            } else if restart == Restart::All || has_new_files || service.is_outdated(plan)? {
                self.started.push(service.name.clone());
                target.restart(&service.name).inspect_err(|_| service.forget_start(plan))?;
                self.report(service, "is ready");
            } else {
                target.start_with("start", &service.name)?;
                self.report(service, "is up to date");
            }
        }

        target.systemctl(&["start", TARGET_UNIT])?;
        if !target.is_live() {
            return Ok(());
        }
        let started = readiness::wait_for_daemons(&self.data_dir);
        daemon::block_on(readiness::unless_crash_loop(&self.data_dir, started))
    }

    fn report(&self, service: &Service, state: &str) {
        if self.target.is_live() {
            host::progress!("{} {state}", service.name);
        }
    }

    /// Installs this binary as `ironclad` and for each service, and keeps the one that they had.
    fn install_binaries(&mut self, services: &[Service]) -> anyhow::Result<()> {
        let bin_dir = self.target.resolve(BIN_DIR);
        let shared = bin_dir.join("ironclad");
        let service_files = Vec::from_iter(services.iter().map(|s| bin_dir.join(&s.binary_name)));

        // The package manager may have replaced `ironclad` already, but not the services' binaries.
        let running = uninstall::service_binaries(self.target).into_iter().chain([shared.clone()]);
        let previous = running.filter(|file| file.exists()).find(|f| !binaries::is_current(f));
        if let Some(previous) = previous.filter(|_| !self.target.dry_run) {
            binaries::link_or_copy(&previous, &self.target.resolve(PREVIOUS_BINARY)).with_context(
                || format!("cannot keep {} as {PREVIOUS_BINARY}", previous.display()),
            )?;
        }

        for file in [&shared].into_iter().chain(&service_files) {
            // Comparing with `ironclad`, which is current by then, is cheap: they are one file.
            let is_current = match file == &shared || self.target.dry_run {
                true => binaries::is_current(file),
                false => binaries::have_same_contents(&shared, file),
            };
            if is_current {
                continue;
            }

            let list =
                if file.exists() { &mut self.replaced_binaries } else { &mut self.added_binaries };
            list.push(file.clone());

            let installed = match file == &shared {
                _ if self.target.dry_run => {
                    host::progress!("would write {}", file.display());
                    continue;
                }
                true => binaries::install_own(file),
                false => binaries::link_or_copy(&shared, file),
            };
            installed.with_context(|| format!("cannot write {}", file.display()))?;
        }
        Ok(())
    }

    /// Writes the plan's units and records its layout. Returns the services whose files changed.
    fn write_units(&mut self, plan: &HostPlan) -> anyhow::Result<Vec<String>> {
        let rendered = units::render(plan);
        let mut changed = Vec::new();

        for name in units::all_files() {
            // The files of a service that is no longer needed stay until the change is committed.
            let service = units::service_of(&name);
            let is_in_use = rendered.keys().any(|file| units::service_of(file) == service);
            if is_in_use && self.set_file(self.target.unit_file(&name), rendered.get(&name))? {
                changed.push(service.to_owned());
            }
        }

        self.set_file(Layout::file(&self.data_dir), Some(&plan.layout.to_string()))?;
        Ok(changed)
    }

    /// Writes a file, or removes it if `contents` is `None`. Returns whether that changed anything.
    fn set_file(&mut self, file: PathBuf, contents: Option<&String>) -> anyhow::Result<bool> {
        let previous = std::fs::read_to_string(&file).ok();
        if previous.as_ref() == contents {
            return Ok(false);
        }

        self.files.insert(file.clone(), previous);
        match contents {
            Some(text) => self.target.write(&file, text),
            None => self.target.remove(&file),
        }
    }

    /// Stops whatever runs that the plan does not have.
    fn stop_unplanned(&mut self, plan: &HostPlan, services: &[Service]) -> anyhow::Result<()> {
        if !self.target.is_live() {
            return Ok(());
        }

        // The next single process takes over the children of this one.
        if plan.layout == Layout::OneUnit {
            self._guard = Some(RestartGuard::new(&self.data_dir));
        }

        let mut unplanned = self.previous_units.clone();
        unplanned.retain(|unit| services.iter().all(|service| service.name != *unit));
        self.target.systemctl_each("stop", &unplanned)?;

        match (self.previous_layout, plan.layout) {
            (Layout::Process, _) | (Layout::OneUnit, Layout::UnitPerDaemon) => {
                process::stop(&self.data_dir)
            }
            _ => Ok(()),
        }
    }

    /// Removes what the plan no longer needs. The change cannot be taken back afterwards.
    pub(super) fn commit(self, plan: &HostPlan) -> anyhow::Result<()> {
        let target = self.target;
        let rendered = units::render(plan);
        let kept_binaries = Vec::from_iter(plan.services().into_iter().map(|s| s.binary_name));
        uninstall::remove_files_except(
            target,
            &Vec::from_iter(rendered.into_keys()),
            &kept_binaries,
        )?;

        settings_snapshot::record_applied(&plan.settings);
        Ok(())
    }

    /// Takes the change back if the host was running, and returns the error for the user.
    pub(super) fn revert(mut self, cause: anyhow::Error, rejected: &Settings) -> anyhow::Error {
        if !self.was_running {
            return cause;
        }

        host::progress!("Going back to the previous binary and settings.");
        let reverted = self.restore_files(rejected).and_then(|()| self.restart_previous());
        explain_revert(&cause, reverted)
    }

    fn restore_files(&mut self, rejected: &Settings) -> anyhow::Result<()> {
        let target = self.target;
        let is_new = |service: &String| !self.previous_units.contains(service);
        let new_services = Vec::from_iter(self.started.extract_if(.., |service| is_new(service)));
        target.systemctl_each("stop", &new_services)?;

        if self.previous_layout == Layout::UnitPerDaemon && !new_services.is_empty() {
            daemon::block_on(process::children::stop_all(&self.data_dir))?;
        }
        if matches!(self.files.get(&target.unit_file(TARGET_UNIT)), Some(None)) {
            target.systemctl(&["disable", "--quiet", TARGET_UNIT])?;
        }

        for (file, previous) in &self.files {
            match previous {
                Some(text) => target.write(file, text)?,
                None => target.remove(file)?,
            };
        }
        for binary in &self.replaced_binaries {
            binaries::link_or_copy(&target.resolve(PREVIOUS_BINARY), binary)?;
        }
        for binary in &self.added_binaries {
            target.remove(binary)?;
        }

        self.settings.restore(rejected)?;
        target.systemctl(&["daemon-reload"])
    }

    fn restart_previous(&self) -> anyhow::Result<()> {
        if self.previous_layout == Layout::Process {
            return process::start_detached(&self.data_dir);
        }

        self.started.iter().try_for_each(|service| self.target.restart(service))?;
        self.target.systemctl_each("start", &self.previous_units)
    }
}

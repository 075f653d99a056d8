//! How a host's daemons are run, as `ironclad install` has recorded it.

use std::fmt;
use std::path::{Path, PathBuf};

use crate::commands;
use crate::data_dir::{DataDir, ROOT_DATA_DIR};

/// The directory of the systemd units that `ironclad install` writes.
pub const UNIT_DIR: &str = "/etc/systemd/system";

/// The service of [`Layout::OneUnit`].
pub const SINGLE_SERVICE: &str = "ironclad";

/// How the daemons of a host are run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// In the process of `ironclad up` or `ironclad join`, without systemd.
    Process,
    /// In that same process, as the systemd service `ironclad`.
    OneUnit,
    /// As one systemd service each.
    UnitPerDaemon,
}

impl Layout {
    /// Returns the layout of the host that uses `data_dir`.
    ///
    /// The units decide if there is no record, as on a host that has lost its data directory.
    #[must_use]
    pub fn of(data_dir: &DataDir) -> Self {
        let Some(config_dir) = data_dir.config_dir() else { return Self::Process };
        let recorded = std::fs::read_to_string(Self::file(data_dir)).unwrap_or_default();
        let is_recorded = |layout: &Self| layout.to_string() == recorded.trim();
        let has_unit = |name: &str| {
            config_dir.with_file_name(format!("systemd/system/{name}.service")).exists()
        };

        match [Self::OneUnit, Self::UnitPerDaemon].into_iter().find(is_recorded) {
            Some(layout) => layout,
            None if has_unit(SINGLE_SERVICE) => Self::OneUnit,
            None if has_unit("ironclad-node-agent") => Self::UnitPerDaemon,
            None => Self::Process,
        }
    }

    /// Returns the file that records the layout, in the form of its `Display`.
    #[must_use]
    pub fn file(data_dir: &DataDir) -> PathBuf {
        data_dir.dir().join("layout")
    }

    /// Returns whether systemd runs the daemons.
    #[must_use]
    pub fn uses_systemd(self) -> bool {
        self != Self::Process
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Process => "process",
            Self::OneUnit => "one-process",
            Self::UnitPerDaemon => "services",
        })
    }
}

/// The service of containerd. It is not one of Ironclad's daemons, and the node agent starts it.
pub const CONTAINERD_SERVICE: &str = "ironclad-containerd";

/// Returns the sorted names of the installed services that run the daemons of `data_dir`.
#[must_use]
pub fn installed_services(data_dir: &DataDir) -> Vec<String> {
    if data_dir.dir() != Path::new(ROOT_DATA_DIR) {
        return Vec::new();
    }

    let mut names = services_in(Path::new(UNIT_DIR));
    names.retain(|name| name != CONTAINERD_SERVICE);
    names
}

/// Returns those of the [`installed_services`] that are running or restarting.
#[must_use]
pub fn active_services(data_dir: &DataDir) -> Vec<String> {
    let installed = installed_services(data_dir).into_iter();
    installed.filter(|name| commands::is_service_active(name)).collect()
}

/// Returns the sorted names of Ironclad's services in a directory of units.
#[must_use]
pub fn services_in(unit_dir: &Path) -> Vec<String> {
    // An administrator's own unit may also have a name that starts with `ironclad-`.
    let is_ours = |file: &PathBuf| {
        std::fs::read_to_string(file).is_ok_and(|text| text.contains("\nDescription=Ironclad: "))
    };
    let name = |file: PathBuf| {
        let name = file.file_name()?.to_str()?.strip_suffix(".service")?;
        (name.starts_with(SINGLE_SERVICE) && is_ours(&file)).then(|| name.to_owned())
    };

    let files = std::fs::read_dir(unit_dir).into_iter().flatten().flatten();
    let mut names: Vec<String> = files.filter_map(|file| name(file.path())).collect();
    names.sort();
    names
}

/// Returns the command that starts this host's stopped cluster or node.
#[must_use]
pub fn start_command(data_dir: &DataDir) -> String {
    if Layout::of(data_dir).uses_systemd() {
        return "ironclad install".to_owned();
    }

    let verb = if data_dir.join_config_file().exists() { "join" } else { "up" };
    format!("ironclad {verb} --detach{}", data_dir.flag())
}

//! What each host tells the cluster about its release, and about its part in an upgrade.

use std::net::IpAddr;

use host::facts::Role;
use serde::{Deserialize, Serialize};

use crate::release::{PackageType, ReleaseKey, Version};

/// The size beyond which a report is ignored. A compromised worker controls its own.
const MAX_REPORT_BYTES: usize = 8 << 10;

/// The length to which messages are cut.
const MAX_MESSAGE_CHARS: usize = 800;

/// A host's description of itself. Other releases read it, so add only optional fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostReport {
    /// The release that runs.
    pub(crate) current: ReleaseInfo,
    /// The release to which the host can roll back.
    pub(crate) previous: Option<ReleaseInfo>,
    pub(crate) package: PackageType,
    /// The keys whose releases it accepts.
    pub(crate) keys: Vec<ReleaseKey>,
    /// Why it cannot upgrade itself, and what to do.
    pub(crate) obstacle: Option<String>,
    pub(crate) has_node: bool,
    /// The address at which other control-plane hosts reach it.
    pub(crate) member_address: Option<IpAddr>,
    pub(crate) progress: Option<Progress>,
}

/// A release that a host has run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReleaseInfo {
    pub(crate) version: Version,
    /// Its [`store::data_format`].
    pub(crate) store_format: String,
}

/// How far a host is with a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The ID of the plan.
    pub(crate) plan: String,
    pub(crate) phase: Phase,
    /// What the host is doing, or why it has failed.
    pub(crate) message: String,
}

/// The phases of a host, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Phase {
    /// A control-plane host is copying the packages to its API server.
    Copying,
    /// It has changed nothing yet.
    Prepared,
    Installing,
    /// The installation has failed, and the host is returning to the release that it had.
    Reverting,
    Done,
    Failed,
}

impl Phase {
    /// Returns whether the installer is at work.
    pub(crate) fn is_changing_host(self) -> bool {
        matches!(self, Self::Installing | Self::Reverting)
    }
}

impl Progress {
    pub(crate) fn new(plan: &str, phase: Phase, message: &str) -> Self {
        Self { plan: plan.to_owned(), phase, message: printable(message) }
    }
}

impl HostReport {
    /// Parses a report, and makes its texts safe for a terminal.
    pub(crate) fn parse(json: &str) -> Option<Self> {
        let json = Some(json).filter(|json| json.len() <= MAX_REPORT_BYTES)?;
        let mut report: Self = serde_json::from_str(json).ok()?;

        let message = report.progress.as_mut().map(|progress| &mut progress.message);
        let texts = [message, report.obstacle.as_mut(), Some(&mut report.package.architecture)];
        for text in texts.into_iter().flatten() {
            *text = printable(text);
        }
        Some(report)
    }

    /// Returns the host's progress with the plan that has this ID.
    pub(crate) fn progress_with(&self, plan: &str) -> Option<&Progress> {
        self.progress.as_ref().filter(|progress| progress.plan == plan)
    }
}

fn printable(text: &str) -> String {
    text.replace(char::is_control, " ").trim().chars().take(MAX_MESSAGE_CHARS).collect()
}

/// A host of the cluster.
#[derive(Debug, Clone)]
pub(crate) struct Host {
    pub(crate) name: String,
    /// This follows from where the report is kept, so a worker cannot choose it.
    pub(crate) role: Role,
    pub(crate) report: HostReport,
}

//! `ClusterUpgrade`: moves all hosts to a signed release, or back. See ADR 41.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use oci::Digest;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::condition::{self, Condition};
use crate::definition::{Column, Definition, Scope};
use crate::host::{HostRole, HostUpgradePhase};

/// Writing one also needs the permission to create `nodes/proxy`.
pub const DEFINITION: Definition = Definition::of::<ClusterUpgrade>(
    Scope::Cluster,
    &[
        Column::string("Goal", ".status.goal"),
        Column::string("Phase", ".status.phase"),
        Column::string("Message", ".status.conditions[?(@.type==\"Succeeded\")].message"),
        Column::AGE,
    ],
);

/// The name of every upgrade that is not a dry run. So there is one at a time.
pub const NAME: &str = "cluster";

/// The only condition. It is `Unknown` while the upgrade runs.
pub const SUCCEEDED: &str = "Succeeded";

/// The blob store in which each API server keeps the packages.
pub const PACKAGE_STORE: &str = "cluster_upgrade";

/// The size limit of `SHA256SUMS`, which every host watches.
pub const MAX_CHECKSUMS_BYTES: usize = 64 << 10;

/// What an operator can do about a failed upgrade.
pub const AFTER_FAILURE: &str = "Run 'ironclad cluster upgrade' with the release to try again, \
     with --rollback to return the upgraded hosts, or with --abort to leave them as they are";

/// An upgrade or a rollback of all hosts. Its name must be "cluster", unless it is a dry run.
/// Deleting it starts no further host.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterUpgrade {
    /// The standard metadata.
    #[schemars(skip)]
    pub metadata: ObjectMeta,
    /// What the hosts are to run. Only abort can be changed.
    pub spec: ClusterUpgradeSpec,
    /// The plan, and how far the hosts are.
    #[serde(default)]
    pub status: ClusterUpgradeStatus,
}
typed_objects::custom_resource!(ClusterUpgrade, "ironclad.io", "v1", "clusterupgrades");

/// What the hosts are to run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [{
    "rule": "has(self.release) != has(self.rollbackFrom)",
    "message": "exactly one of release and rollbackFrom must be set",
}]))]
pub struct ClusterUpgradeSpec {
    /// The release to install. Upload the files in status.packages to any API server.
    pub release: Option<SignedRelease>,
    /// Return the hosts that run this version to the release that each had before.
    #[schemars(length(max = 63))]
    pub rollback_from: Option<String>,
    /// Install the release also on hosts that run a newer one.
    pub allow_downgrade: bool,
    /// The hosts to leave alone.
    #[schemars(length(max = 1000), inner(length(max = 253)))]
    pub skip: Vec<String>,
    /// How many workers upgrade at once. The default is a tenth of them.
    #[schemars(range(min = 1, max = 65535))]
    pub batch_size: Option<u16>,
    /// How long a host may take to become ready before it rolls back.
    #[schemars(range(min = 1, max = 86400))]
    pub host_timeout_seconds: u32,
    /// Only check the release and the hosts, and write the plan to the status.
    pub dry_run: bool,
    /// Start no further host, or dismiss a failure. A host that is installing finishes.
    pub abort: bool,
}

impl Default for ClusterUpgradeSpec {
    fn default() -> Self {
        Self {
            release: None,
            rollback_from: None,
            allow_downgrade: false,
            skip: Vec::new(),
            batch_size: None,
            host_timeout_seconds: 300,
            dry_run: false,
            abort: false,
        }
    }
}

/// The files SHA256SUMS and SHA256SUMS.sig of a release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SignedRelease {
    /// The text of SHA256SUMS. The names of the packages determine the version.
    #[schemars(length(max = MAX_CHECKSUMS_BYTES))]
    pub checksums: String,
    /// SHA256SUMS.sig in Base64. Each host verifies it with its own keys.
    #[schemars(length(max = 1024))]
    pub signature: String,
}

/// The plan of an upgrade, and how far the hosts are.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterUpgradeStatus {
    /// How far the upgrade is.
    pub phase: UpgradePhase,
    /// Succeeded, which is Unknown while the upgrade runs.
    pub conditions: Vec<Condition<UpgradeReason>>,
    /// What happens, such as "upgrade to 0.3.0".
    pub goal: String,
    /// The version that is installed, or rolled back from.
    pub version: String,
    /// What keeps the upgrade from starting. Each line begins with the host.
    pub problems: Vec<String>,
    /// The packages that the hosts need.
    pub packages: Vec<Package>,
    /// The control-plane hosts that get all packages first. The first of them takes a backup.
    pub preparing_hosts: Vec<String>,
    /// The hosts that change, in order.
    pub hosts: Vec<PlannedHost>,
    /// The step whose hosts are installing. Steps start at 1.
    pub step: u32,
    /// The ID of the store's Raft cluster at the start. A restore changes that, and ends the upgrade.
    pub store_id: Option<String>,
}

/// The phases of an upgrade, in order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum UpgradePhase {
    /// The release and the hosts have not been checked yet.
    #[default]
    Pending,
    /// The control-plane hosts copy the packages, and one takes a backup.
    Preparing,
    /// The hosts of the current step install the release.
    Installing,
    /// All hosts of the plan run the release, or the dry run has passed its checks.
    Succeeded,
    /// No further host is started.
    Failed,
    /// An operator has stopped the upgrade, or has dismissed its failure.
    Aborted,
}

/// Why an upgrade is in its phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum UpgradeReason {
    /// It is running.
    InProgress,
    /// It has succeeded.
    Completed,
    /// It has not started, because of status.problems.
    ChecksFailed,
    /// A host has rejected the release, has gone back, or has not finished in time.
    HostFailed,
    /// The object was restored from a backup, or was left unstarted for too long.
    Outdated,
    /// spec.abort is set.
    Aborted,
}

/// A file of a release.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Package {
    /// The file's name.
    pub name: String,
    /// Its signed checksum.
    pub digest: Digest,
}

/// One host's change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlannedHost {
    /// The name of the Host.
    pub name: String,
    /// Its role when the upgrade started.
    pub role: HostRole,
    /// The step at which it installs.
    pub step: u32,
    /// The version that it had.
    pub from: String,
    /// The version that it gets.
    pub to: String,
    /// How far it was when the last step ended. The Host's status.upgrade has the current state.
    pub phase: Option<HostUpgradePhase>,
}

impl ClusterUpgrade {
    /// Returns the UID, by which the hosts' reports refer to this upgrade.
    #[must_use]
    pub fn uid(&self) -> &str {
        self.metadata.uid.as_deref().unwrap_or_default()
    }

    /// Returns whether no further host will be started.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        use UpgradePhase::{Aborted, Failed, Succeeded};
        matches!(self.status.phase, Succeeded | Failed | Aborted)
    }

    /// Returns whether the upgrade has failed, and no operator has dismissed that.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.status.phase == UpgradePhase::Failed && !self.spec.abort
    }

    /// Returns what happens, such as `upgrade to 0.3.0`.
    #[must_use]
    pub fn goal(&self) -> &str {
        if self.status.goal.is_empty() { "upgrade" } else { &self.status.goal }
    }

    /// Describes the upgrade for `ironclad status`, if it is running or has failed.
    #[must_use]
    pub fn notice(&self) -> Option<String> {
        let goal = self.goal();
        let message = self.message();
        if self.has_failed() {
            return Some(format!("the {goal} has failed: {message}. {AFTER_FAILURE}"));
        }

        let advice = "Follow it with 'ironclad cluster upgrade'";
        (!self.is_finished()).then(|| format!("the {goal} is running: {message}. {advice}"))
    }

    /// Returns the names of the hosts that the upgrade is waiting for.
    #[must_use]
    pub fn active_hosts(&self) -> Vec<&str> {
        let status = &self.status;
        match status.phase {
            UpgradePhase::Preparing => status.preparing_hosts.iter().map(String::as_str).collect(),
            UpgradePhase::Installing => {
                let current = status.hosts.iter().filter(|host| host.step == status.step);
                current.map(|host| host.name.as_str()).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns what is happening, or why the upgrade has failed.
    #[must_use]
    pub fn message(&self) -> &str {
        condition::find(&self.status.conditions, SUCCEEDED).map_or("", |found| &found.message)
    }
}

//! `Host`: one computer of the cluster, with or without a Node. See ADR 48.

use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::cluster_config::HostConfigStatus;
use crate::condition::{self, Condition, ConditionStatus, MAX_MESSAGE_CHARS, Time};
use crate::definition::{Column, Definition, Scope};
use crate::route_traffic::{MAX_ROUTES, RouteTraffic};

/// A worker may read its own Host, and write the status of that.
pub const DEFINITION: Definition = Definition::of::<Host>(
    Scope::Cluster,
    &[
        Column::string("Role", ".spec.role"),
        Column::string("Ready", ".status.conditions[?(@.type==\"Ready\")].status"),
        Column::string("Daemons", ".status.daemonSummary"),
        Column::string("Release", ".status.release.version"),
        Column::string("Store", ".status.storeRole"),
        Column::string("Removed", ".spec.removed"),
        Column::AGE,
        Column::string("Config", ".status.config.revision").wide(),
        Column::string("Address", ".spec.memberAddress").wide(),
        Column::date("Reported", ".status.heartbeatTime").wide(),
    ],
);

/// The condition that says whether all daemons of a host work.
pub const READY: &str = "Ready";

/// The condition that says whether the cluster's state is backed up on schedule.
pub const BACKUPS_HEALTHY: &str = "BackupsHealthy";
/// The condition that says whether the manifests directory is applied.
pub const MANIFESTS_APPLIED: &str = "ManifestsApplied";
/// The condition that is false if a disk is nearly full, or will soon be.
pub const DISK_SPACE_AVAILABLE: &str = "DiskSpaceAvailable";
/// The condition that is false if a sync of the data directory has recently taken seconds.
pub const DISK_RESPONSIVE: &str = "DiskResponsive";
/// The condition that says whether the cluster's certificates on the host are far from expiry.
pub const CERTIFICATES_VALID: &str = "CertificatesValid";
/// The condition that says whether a request from the host reaches a Service.
pub const SERVICES_REACHABLE: &str = "ServicesReachable";
/// The condition that says whether the host's API server can decode all objects.
pub const OBJECTS_READABLE: &str = "ObjectsReadable";
/// The condition that says whether the host's API server records changes.
pub const HISTORY_RECORDED: &str = "HistoryRecorded";
/// The condition that says whether a Ready node has each pushed image.
pub const IMAGES_AVAILABLE: &str = "ImagesAvailable";

/// The longest time between two reports of a host agent.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(20);

/// The time without a report after which a host's status becomes `Unknown`.
pub const GRACE_PERIOD: Duration = Duration::from_secs(50);

/// The [`HostSpec::credential_id`] that no certificate has.
pub const REVOKED_CREDENTIAL_ID: &str = "revoked";

/// A report is stale at this age. Marking it `Unknown` is a write, which a full store or a webhook
/// may prevent. This leaves room for clocks that differ.
const MAX_REPORT_AGE_SECONDS: i64 = 90;

/// The most release keys that a host can report.
pub const MAX_TRUSTED_KEYS: usize = 16;

/// The most characters in a name, a version or a similar word.
const MAX_WORD_CHARS: usize = 63;

/// A computer that runs Ironclad. It has the name of its Node, if it runs one.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Host {
    /// The standard metadata.
    #[schemars(skip)]
    pub metadata: ObjectMeta,
    /// What the host is to the cluster. No worker can write this.
    #[serde(default)]
    pub spec: HostSpec,
    /// What the host's agent has observed.
    #[serde(default)]
    pub status: HostStatus,
}
typed_objects::custom_resource!(Host, "ironclad.io", "v1", "hosts");

/// What a host is to the cluster. The default describes a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct HostSpec {
    /// What the host does. A control-plane host registers itself.
    pub role: HostRole,
    /// Whether it runs the Node of the same name.
    pub has_node: bool,
    /// The address of its store member, if other control-plane hosts can reach that.
    pub member_address: Option<IpAddr>,
    /// Whether an administrator has removed the host. Once its Node is deleted, its certificates
    /// grant nothing until it joins with a token. 'ironclad node delete' sets this.
    pub removed: bool,
    /// The ID in the client certificates that are valid for the node. Each join with a token replaces
    /// it, and so revokes all earlier certificates of that name. Empty admits those without an ID.
    #[serde(rename = "credentialID")]
    #[schemars(length(max = MAX_WORD_CHARS))]
    pub credential_id: String,
}

impl Default for HostSpec {
    fn default() -> Self {
        Self {
            role: HostRole::Worker,
            has_node: true,
            member_address: None,
            removed: false,
            credential_id: String::new(),
        }
    }
}

/// What a host does in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum HostRole {
    /// It has the CA's key, and runs an API server.
    ControlPlane,
    /// It runs only a node.
    Worker,
}

/// What a host's agent has observed. A compromised worker controls its own.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct HostStatus {
    /// Ready, and the results of the host's other checks, such as DiskSpaceAvailable. False needs
    /// attention. A host that has never reported has none.
    #[schemars(length(max = 16))]
    pub conditions: Vec<Condition>,
    /// When the agent last reported, by the host's clock.
    pub heartbeat_time: Option<Time>,
    /// The daemons that the host is configured to run.
    #[schemars(length(max = 16))]
    pub daemons: Vec<DaemonStatus>,
    /// How many daemons are healthy, and which are not.
    #[schemars(length(max = MAX_MESSAGE_CHARS))]
    pub daemon_summary: String,
    /// The role of the host's store member, if that responds to other hosts.
    pub store_role: Option<StoreRole>,
    /// The release that runs, and the releases that the host would accept.
    pub release: Option<HostRelease>,
    /// The host's part in the running or last upgrade.
    pub upgrade: Option<UpgradeProgress>,
    /// The revision of the ClusterConfig that the host runs with.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config: Option<HostConfigStatus>,
    /// When the operating system began to shut down or reboot, until the host reports again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shutdown_time: Option<Time>,
    /// The Ready nodes that this control-plane host cannot reach over the pod network.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 128), inner(length(max = 253)))]
    pub unreachable_nodes: Vec<String>,
    /// What the host's Ingress controller has served, failing routes first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_ROUTES))]
    pub routes: Vec<RouteTraffic>,
    /// When this control-plane host last brought the Problems up to date.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problems_check_time: Option<Time>,
}

/// The result of probing one daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DaemonStatus {
    /// The name of its section in ironclad.toml, such as apiserver or ingress.
    #[schemars(length(max = MAX_WORD_CHARS))]
    pub name: String,
    /// Whether it works.
    pub state: DaemonState,
    /// What is wrong.
    #[serde(default)]
    #[schemars(length(max = MAX_MESSAGE_CHARS))]
    pub message: String,
}

/// Whether a daemon works.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum DaemonState {
    /// It responds, and is ready.
    Healthy,
    /// It has not finished starting.
    Starting,
    /// It responds, but one of its readiness checks fails.
    Degraded,
    /// It does not respond, or does not work.
    Failed,
    /// The host has not reported recently.
    Unknown,
}

/// The role of a member in the store's Raft cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum StoreRole {
    /// It orders all writes.
    Leader,
    /// It votes.
    Follower,
    /// It is catching up, and does not vote yet.
    Learner,
}

/// The release that a host runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct HostRelease {
    /// Its version, such as 0.3.0.
    #[schemars(length(max = MAX_WORD_CHARS))]
    pub version: String,
    /// The format in which it writes the store's files.
    #[schemars(length(max = MAX_WORD_CHARS))]
    pub store_format: String,
    /// How it was installed.
    pub package_format: PackageFormat,
    /// Debian's name of the host's architecture, such as arm64.
    #[schemars(length(max = MAX_WORD_CHARS))]
    pub architecture: String,
    /// The public keys whose releases the host accepts, in Base64.
    #[serde(default)]
    #[schemars(length(max = MAX_TRUSTED_KEYS), inner(length(max = 256)))]
    pub trusted_keys: Vec<String>,
    /// The release to which the host can roll back.
    pub previous: Option<PreviousRelease>,
    /// Why the host cannot upgrade itself, and what to do.
    #[schemars(length(max = MAX_MESSAGE_CHARS))]
    pub obstacle: Option<String>,
}

/// The file format of a package.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum PackageFormat {
    /// A Debian package.
    Deb,
    /// A tarball, or a single binary.
    Tarball,
}

/// The release that the last upgrade has replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PreviousRelease {
    /// Its version.
    #[schemars(length(max = MAX_WORD_CHARS))]
    pub version: String,
    /// The format in which it writes the store's files.
    #[schemars(length(max = MAX_WORD_CHARS))]
    pub store_format: String,
    /// Whether it knows Hosts and ClusterUpgrades. Release 0.2.0 does not.
    #[serde(default)]
    pub has_upgrade_api: bool,
}

/// How far a host is with an upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UpgradeProgress {
    /// The UID of the ClusterUpgrade.
    #[schemars(length(max = MAX_WORD_CHARS))]
    pub uid: String,
    /// How far the host is.
    pub phase: HostUpgradePhase,
    /// What the host is doing, or why it has failed.
    #[serde(default)]
    #[schemars(length(max = MAX_MESSAGE_CHARS))]
    pub message: String,
}

/// The phases of one host's upgrade, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum HostUpgradePhase {
    /// A control-plane host is copying the packages to its API server, or taking the backup.
    Copying,
    /// The host has changed nothing yet.
    Prepared,
    /// The installer is replacing the release.
    Installing,
    /// The installation has failed, and the host is returning to the release that it had.
    Reverting,
    /// The host runs the wanted release.
    Done,
    /// The host has rejected the release, or has gone back.
    Failed,
}

impl Host {
    /// Returns a Host that has not reported yet.
    #[must_use]
    pub fn new(name: &str, spec: HostSpec) -> Self {
        let metadata = ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() };
        Self { metadata, spec, status: HostStatus::default() }
    }

    /// Returns the host's name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    /// Returns whether the host belongs to the control plane. One that leaves it becomes a worker.
    #[must_use]
    pub fn is_control_plane(&self) -> bool {
        self.spec.role == HostRole::ControlPlane
    }

    /// Returns whether this is only the record of a worker that was removed, or whose Node is gone.
    #[must_use]
    pub fn has_left(&self) -> bool {
        (self.spec.removed || !self.spec.has_node) && !self.is_control_plane()
    }

    /// Returns the last probe of a daemon, such as `ingress`. `None` means that the host does not
    /// run it, or has never reported.
    #[must_use]
    pub fn daemon(&self, name: &str) -> Option<&DaemonStatus> {
        self.status.daemons.iter().find(|daemon| daemon.name == name)
    }

    /// Returns the status of the Ready condition.
    #[must_use]
    pub fn ready(&self) -> ConditionStatus {
        condition::find(&self.status.conditions, READY)
            .map_or(ConditionStatus::Unknown, |ready| ready.status)
    }

    /// Returns the age of the host's last report in seconds, if that is too old to be believed.
    #[must_use]
    pub fn stale_report_age(&self, now: jiff::Timestamp) -> Option<i64> {
        let age = now.as_second() - self.status.heartbeat_time?.0.as_second();
        (age > MAX_REPORT_AGE_SECONDS).then_some(age)
    }

    /// Returns the host's progress with the upgrade that has this UID.
    #[must_use]
    pub fn progress_with(&self, uid: &str) -> Option<&UpgradeProgress> {
        self.status.upgrade.as_ref().filter(|progress| progress.uid == uid)
    }
}

/// Returns whether a host has finished starting. A degraded daemon counts, because a tenant can
/// cause that, for example with a Gateway whose port is taken.
#[must_use]
pub fn are_running(daemons: &[DaemonStatus]) -> bool {
    let is_running = |daemon: &DaemonStatus| {
        matches!(daemon.state, DaemonState::Healthy | DaemonState::Degraded)
    };
    !daemons.is_empty() && daemons.iter().all(is_running)
}

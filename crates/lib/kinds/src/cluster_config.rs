//! `ClusterConfig`: the settings that all hosts must agree on. See ADR 49.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::condition::{Condition, MAX_MESSAGE_CHARS, Time};
use crate::definition::{Column, Definition, Scope};

/// Every host may read it. Only a user who may do everything can write it.
pub const DEFINITION: Definition = Definition::of::<ClusterConfig>(
    Scope::Cluster,
    &[
        Column::string("Accepted", ".status.conditions[?(@.type==\"Accepted\")].status"),
        Column::string("Rolled-Out", ".status.conditions[?(@.type==\"RolledOut\")].status"),
        Column::string("Revision", ".status.current.id"),
        Column::AGE,
        Column::string("Backup-Target", ".status.current.settings.backup.s3.url").wide(),
    ],
);

/// The name of the only object.
pub const NAME: &str = "cluster";

/// The condition that says whether the last change has worked on the first host.
pub const ACCEPTED: &str = "Accepted";
/// The condition that says whether all hosts run with the current revision.
pub const ROLLED_OUT: &str = "RolledOut";

/// The namespace of the Secret that [`BackupSettings::secret_name`] names.
pub const SECRET_NAMESPACE: &str = "kube-system";
/// How the name of that Secret starts. Admission guards all such Secrets like the ClusterConfig.
pub const SECRET_PREFIX: &str = "ironclad-backup";
/// The Secret with the password of the volumes' backups. It is guarded in the same way.
pub const PASSWORD_SECRET: &str = "volume-backup-password";
/// The key of [`BackupSettings::secret_name`]. It is the only one that `ironclad.toml` lacks.
pub const SECRET_NAME_KEY: &str = "backup.secret_name";

/// How long the first host may take to wait for its turn, restart and report.
pub const TRIAL_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// The dotted key of each setting, and its path in [`ClusterSettings`].
pub const KEYS: [(&str, &[&str]); 22] = [
    ("cluster.cluster_domain", &["clusterDomain"]),
    ("cluster.disable", &["disable"]),
    ("cluster.load_balancer_pools", &["loadBalancerPools"]),
    ("cluster.pod_encryption", &["podEncryption"]),
    ("cluster.recovery", &["recovery"]),
    ("cluster.trusted_networks", &["trustedNetworks"]),
    ("backup.before_upgrade", &["backup", "beforeUpgrade"]),
    ("backup.interval_s", &["backup", "intervalSeconds"]),
    ("backup.keep", &["backup", "keep"]),
    ("backup.keep_hourly", &["backup", "keepHourly"]),
    ("backup.keep_daily", &["backup", "keepDaily"]),
    ("backup.keep_weekly", &["backup", "keepWeekly"]),
    ("backup.keep_monthly", &["backup", "keepMonthly"]),
    ("backup.keep_deleted_days", &["backup", "keepDeletedDays"]),
    ("backup.deleted_quota_gib", &["backup", "deletedQuotaGib"]),
    ("backup.verify_mib", &["backup", "verifyMib"]),
    ("backup.rehearsal_interval_s", &["backup", "rehearsalIntervalSeconds"]),
    ("backup.recipients", &["backup", "recipients"]),
    ("backup.s3.endpoint", &["backup", "s3", "endpoint"]),
    ("backup.s3.region", &["backup", "s3", "region"]),
    ("backup.s3.url", &["backup", "s3", "url"]),
    (SECRET_NAME_KEY, &["backup", "secretName"]),
];

/// The dotted keys whose values are in the Secret, and their keys there.
pub const SECRET_KEYS: [(&str, &str); 4] = [
    ("backup.passphrase_file", "passphrase"),
    ("backup.s3.access_key_id", "access_key_id"),
    ("backup.s3.ca_file", "ca.crt"),
    ("backup.s3.secret_access_key", "secret_access_key"),
];

/// Settings by their dotted keys.
pub type Values = BTreeMap<String, Value>;

/// The settings that all hosts must agree on. One control-plane host tries a change first. If it
/// fails there, the spec is reverted, and the condition Accepted says why.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-kubernetes-validations" = [
    {"rule": "self.metadata.name == 'cluster'", "message": "the only ClusterConfig is named cluster"}
]))]
pub struct ClusterConfig {
    /// The standard metadata.
    #[schemars(skip)]
    pub metadata: ObjectMeta,
    /// The wanted settings.
    #[serde(default)]
    pub spec: ClusterSettings,
    /// The settings that the hosts follow, and how far they are.
    #[serde(default)]
    pub status: ClusterConfigStatus,
}
typed_objects::custom_resource!(ClusterConfig, "ironclad.io", "v1", "clusterconfigs");

/// The cluster-wide settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterSettings {
    /// DNS domain of Services and pods. Pods that exist keep the old one.
    #[schemars(length(max = 253))]
    #[schemars(regex(
        pattern = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$"
    ))]
    pub cluster_domain: String,
    /// Built-in components to turn off.
    #[schemars(length(max = 16))]
    pub disable: Vec<Component>,
    /// Address pools for LoadBalancer Services, such as 192.0.2.64/27 or 192.0.2.10-192.0.2.20.
    /// Empty uses the node IPs.
    #[schemars(length(max = 256), inner(length(max = 100)))]
    #[schemars(extend("x-kubernetes-validations" = [{
        "rule": "self.all(pool, isCIDR(pool) || pool.matches('^[^-]+(-[^-]+)?$') && pool.split('-', 2).all(end, isIP(end)))",
        "message": "each pool must be a CIDR, an IP address, or a range FIRST-LAST",
    }]))]
    pub load_balancer_pools: Vec<String>,
    /// Encryption of pod traffic between nodes.
    pub pod_encryption: PodEncryption,
    /// How soon the pods of a failed node are replaced.
    pub recovery: Recovery,
    /// CIDRs outside the cluster that may connect to pod IPs and cluster IPs. Other clients reach
    /// only what is published.
    #[schemars(length(max = 64), inner(length(max = 50)))]
    #[schemars(extend("x-kubernetes-validations" = [{
        "rule": "self.all(network, isCIDR(network))",
        "message": "each network must be a CIDR, such as 192.0.2.0/24",
    }]))]
    pub trusted_networks: Vec<String>,
    /// Backups. They contain the CA's key.
    pub backup: BackupSettings,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            cluster_domain: "cluster.local".to_owned(),
            disable: Vec::new(),
            load_balancer_pools: Vec::new(),
            pod_encryption: PodEncryption::default(),
            recovery: Recovery::default(),
            trusted_networks: Vec::new(),
            backup: BackupSettings::default(),
        }
    }
}

impl ClusterSettings {
    /// Returns the values of all [`KEYS`].
    #[must_use]
    pub fn values(&self) -> Values {
        let spec = json!(self);
        let value_at =
            |path: &[&str]| path.iter().fold(&spec, |value, field| &value[field]).clone();
        KEYS.into_iter().map(|(key, path)| (key.to_owned(), value_at(path))).collect()
    }

    /// Returns those of `values` that are [`KEYS`], as a JSON merge patch of the spec.
    #[must_use]
    pub fn merge_patch(values: &Values) -> Value {
        let mut spec = json!({});
        for (key, path) in KEYS {
            if let Some(value) = values.get(key) {
                *path.iter().fold(&mut spec, |parent, field| &mut parent[field]) = value.clone();
            }
        }
        spec
    }
}

/// The schedule, the encryption and the target of backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupSettings {
    /// Seconds between scheduled backups. 0 turns them off.
    #[schemars(range(max = u32::MAX))]
    pub interval_seconds: u64,
    /// How many of the last scheduled backups are kept, and how many from before upgrades.
    #[schemars(range(min = 1, max = u32::MAX))]
    pub keep: u64,
    /// For how many hours the last scheduled backup of each is kept too.
    #[schemars(range(min = 0, max = u32::MAX))]
    pub keep_hourly: u32,
    /// The same for days.
    #[schemars(range(min = 0, max = u32::MAX))]
    pub keep_daily: u32,
    /// The same for weeks.
    #[schemars(range(min = 0, max = u32::MAX))]
    pub keep_weekly: u32,
    /// The same for months.
    #[schemars(range(min = 0, max = u32::MAX))]
    pub keep_monthly: u32,
    /// For how many days the backups of a deleted claim are kept.
    #[schemars(range(min = 1, max = u32::MAX))]
    pub keep_deleted_days: u32,
    /// GiB of backups of a namespace's deleted claims. Beyond that, they expire after three days.
    #[schemars(range(min = 0, max = u32::MAX))]
    pub deleted_quota_gib: u32,
    /// MiB of a volume's backups that are read back after each backup, and on each day without one.
    #[schemars(range(min = 1, max = u32::MAX))]
    pub verify_mib: u32,
    /// Seconds between rehearsals of the restore of each namespace with volumes. 0 turns them off.
    #[schemars(range(min = 0, max = u32::MAX))]
    pub rehearsal_interval_seconds: u32,
    /// Take a backup before another release first opens the store.
    pub before_upgrade: bool,
    /// Encrypt backups to these age public keys.
    #[schemars(
        length(max = 32),
        inner(length(max = 4096), regex(pattern = "^(age|AGE)1[0-9a-zA-Z]+$"))
    )]
    pub recipients: Vec<String>,
    /// An S3-compatible bucket that receives a copy of each backup.
    pub s3: S3Target,
    /// A Secret in kube-system whose name starts with ironclad-backup. It may have the keys
    /// access_key_id, secret_access_key and ca.crt for the bucket, and a passphrase that encrypts
    /// the backups.
    #[schemars(length(max = 253), regex(pattern = "^(ironclad-backup[-a-z0-9]*)?$"))]
    pub secret_name: String,
}

impl Default for BackupSettings {
    fn default() -> Self {
        Self {
            interval_seconds: 12 * 3600,
            keep: 5,
            keep_hourly: 24,
            keep_daily: 7,
            keep_weekly: 4,
            keep_monthly: 6,
            keep_deleted_days: 30,
            deleted_quota_gib: 100,
            verify_mib: 1024,
            rehearsal_interval_seconds: 0,
            before_upgrade: true,
            recipients: Vec::new(),
            s3: S3Target::default(),
            secret_name: String::new(),
        }
    }
}

/// An S3-compatible bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct S3Target {
    /// The bucket and an optional prefix, as s3://BUCKET/PREFIX. Empty turns uploads off.
    #[schemars(length(max = 1024), regex(pattern = "^(s3://[^/]+(/.*)?)?$"))]
    pub url: String,
    /// URL of the server, without credentials. Empty means Amazon S3.
    #[schemars(length(max = 1024), regex(pattern = "^(https?://[^@]+)?$"))]
    pub endpoint: String,
    /// The bucket's region.
    #[schemars(length(max = 253))]
    pub region: String,
}

/// How pod traffic between nodes is protected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PodEncryption {
    /// It is sent as plaintext.
    #[default]
    None,
    /// WireGuard encrypts and authenticates it.
    Wireguard,
}

/// A profile of the settings that determine how soon the cluster recovers from the loss of a host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Recovery {
    /// Kubernetes' defaults.
    #[default]
    Default,
    /// Frequent heartbeats, short leader leases, and the peer check.
    Fast,
}

/// A built-in component that can be disabled, usually to install another implementation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", try_from = "String")]
#[schemars(!try_from)]
pub enum Component {
    /// The Ingress controller.
    Ingress,
    /// The cluster DNS server.
    Dns,
    /// Service proxying. Pod routes and NetworkPolicies keep working without it.
    Proxy,
    /// Addresses for LoadBalancer Services.
    LoadBalancer,
    /// The `local-path` StorageClass.
    LocalPath,
    /// The `metrics.k8s.io` API.
    MetricsApi,
    /// NetworkPolicy enforcement.
    NetworkPolicy,
}

impl Component {
    /// All components.
    pub const ALL: [Self; 7] = [
        Self::Ingress,
        Self::Dns,
        Self::Proxy,
        Self::LoadBalancer,
        Self::LocalPath,
        Self::MetricsApi,
        Self::NetworkPolicy,
    ];

    /// Returns the name that `--disable` takes.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Dns => "dns",
            Self::Proxy => "proxy",
            Self::LoadBalancer => "load-balancer",
            Self::LocalPath => "local-path",
            Self::MetricsApi => "metrics-api",
            Self::NetworkPolicy => "network-policy",
        }
    }
}

impl TryFrom<String> for Component {
    type Error = UnknownComponent;

    fn try_from(name: String) -> Result<Self, UnknownComponent> {
        Self::ALL
            .into_iter()
            .find(|component| component.name() == name)
            .ok_or(UnknownComponent(name))
    }
}

/// A word that is not the name of a [`Component`].
#[derive(Debug, thiserror::Error)]
#[error("{name:?} is not one of {}", Component::ALL.map(Component::name).join(", "), name = .0)]
pub struct UnknownComponent(String);

/// The state of the rollout.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterConfigStatus {
    /// The last generation of the spec that was tried, or is being tried.
    pub observed_generation: Option<i64>,
    /// Accepted: the last change has worked on the first host. RolledOut: all hosts follow.
    #[schemars(length(max = 8))]
    pub conditions: Vec<Condition<ConfigReason>>,
    /// The settings that all hosts follow.
    pub current: Option<Revision>,
    /// The change that one host is trying.
    pub trial: Option<Trial>,
}

/// One version of the settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Revision {
    /// What a Host's status calls it.
    #[schemars(length(max = 63))]
    pub id: String,
    /// A copy of the spec.
    pub settings: ClusterSettings,
}

/// A change on the first host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Trial {
    /// The name of the Host.
    #[schemars(length(max = 253))]
    pub host: String,
    /// When the host was chosen.
    pub start_time: Time,
    /// What it tries.
    pub revision: Revision,
}

impl Trial {
    /// Returns whether the host has had [`TRIAL_TIMEOUT`].
    #[must_use]
    pub fn is_expired(&self, now: jiff::Timestamp) -> bool {
        Duration::try_from(now.duration_since(self.start_time.0))
            .is_ok_and(|age| age > TRIAL_TIMEOUT)
    }
}

/// The reasons of the conditions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ConfigReason {
    /// The settings work.
    Applied,
    /// No control-plane host can try the change now.
    NoHostAvailable,
    /// The first host is trying the change.
    Trying,
    /// The change has failed on the first host, and no other host got it.
    Reverted,
    /// Some hosts have yet to restart.
    HostsPending,
    /// Some hosts cannot run with the settings, and keep their previous ones.
    HostsFailed,
    /// Some hosts do not report. They follow when they are back.
    HostsUnknown,
}

/// Which of the cluster's settings a host runs with.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct HostConfigStatus {
    /// The revision of the ClusterConfig that the host runs with.
    #[schemars(length(max = 63))]
    pub revision: String,
    /// A revision that the host cannot run with.
    #[schemars(length(max = 63))]
    pub rejected_revision: String,
    /// Why it cannot.
    #[schemars(length(max = MAX_MESSAGE_CHARS))]
    pub message: String,
    /// Keys that have another value in the host's own configuration, without effect.
    #[schemars(length(max = 32), inner(length(max = 63)))]
    pub ignored_keys: Vec<String>,
    /// Keys for which the host keeps the value that it had under release 0.2.0.
    #[schemars(length(max = 32), inner(length(max = 63)))]
    pub kept_keys: Vec<String>,
}

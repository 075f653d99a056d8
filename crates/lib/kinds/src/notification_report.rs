//! `NotificationReport`: what the cluster has told its webhook. See ADR 53.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::condition::Time;
use crate::definition::{Column, Definition, Scope};
use crate::problem::{ObjectName, Severity};

/// How `NotificationReport` is served.
pub const DEFINITION: Definition = Definition::of::<NotificationReport>(
    Scope::Cluster,
    &[Column::date("Delivered", ".status.deliveryTime"), Column::string("Error", ".status.error")],
);

/// The name of the only object.
pub const NAME: &str = "cluster";

/// The namespace of the Secret with the settings. A webhook's URL is a credential.
pub const SECRET_NAMESPACE: &str = "kube-system";
/// The name of that Secret.
pub const SECRET_NAME: &str = "ironclad-notifications";
/// Its key for the webhook's URL.
pub const URL_KEY: &str = "url";
/// Its key for one of [`FORMATS`].
pub const FORMAT_KEY: &str = "format";
/// Its key for the URL that is requested while the checks run.
pub const HEARTBEAT_KEY: &str = "heartbeat-url";
/// Its key for the name by which messages call the cluster.
pub const CLUSTER_NAME_KEY: &str = "cluster-name";
/// Its key for the CA certificates of both URLs, in place of the host's.
pub const CA_KEY: &str = "ca.crt";

/// The formats of messages. The first is the default.
pub const FORMATS: [&str; 4] = ["json", "slack", "ntfy", "alertmanager"];

/// Records which problems the webhook knows of, so that another host can take over. The object named
/// cluster exists once 'ironclad notify set' has run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NotificationReport {
    /// The standard metadata.
    #[schemars(skip)]
    pub metadata: ObjectMeta,
    /// The request for a test message.
    #[serde(default)]
    pub spec: NotificationReportSpec,
    /// What was sent.
    #[serde(default)]
    pub status: NotificationReportStatus,
}

typed_objects::custom_resource!(NotificationReport, "ironclad.io", "v1", "notificationreports");

/// The request for a test message.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct NotificationReportSpec {
    /// Change this to have a test message sent. 'ironclad notify test' does.
    #[schemars(length(max = 63))]
    pub test_request: String,
}

/// What was sent.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct NotificationReportStatus {
    /// The last testRequest that was carried out.
    pub tested: String,
    /// Why that test failed.
    pub test_error: Option<String>,
    /// When the webhook last accepted a message.
    pub delivery_time: Option<Time>,
    /// Why the settings are invalid, or the last message or heartbeat was not accepted.
    pub error: Option<String>,
    /// A digest of the webhook's URL and format. Another webhook is told of all open problems.
    pub receiver: String,
    /// The open problems and the recently closed ones.
    pub problems: Vec<NotifiedProblem>,
}

/// A problem, as messages describe it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NotifiedProblem {
    /// Empty for a ClusterProblem.
    pub namespace: String,
    /// The name of the Problem or ClusterProblem.
    pub name: String,
    /// The namespace against whose limit of messages it counts. Empty for one of the cluster itself.
    #[serde(default)]
    pub tenant: String,
    /// Its reason.
    pub reason: String,
    /// Its severity.
    pub severity: Severity,
    /// Its cause.
    pub cause: String,
    /// Its root.
    pub root: ObjectName,
    /// When it was first seen.
    pub since: Time,
    /// The change that may have caused it.
    pub change: Option<String>,
    /// The command that shows its evidence and fixes.
    pub command: String,
    /// What the webhook knows of it.
    pub phase: NotificationPhase,
    /// When that phase began.
    pub phase_time: Time,
    /// How often it has come back soon after it was reported as resolved.
    pub recurrences: u32,
}

/// What the webhook knows of a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum NotificationPhase {
    /// It has not been told yet.
    Pending,
    /// It knows that the problem is open.
    Firing,
    /// The problem has closed, which it has not been told yet.
    Closing,
    /// It knows that the problem has closed.
    Resolved,
}

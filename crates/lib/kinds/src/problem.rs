//! `Problem` and `ClusterProblem`: one root cause, for as long as it lasts. See ADR 53.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::condition::Time;
use crate::definition::{Column, Definition, Scope};
pub use crate::object_name::ObjectName;
use crate::route_traffic::RouteFailure;

/// The role `view` may read them.
pub const DEFINITION: Definition = Definition::of::<Problem>(Scope::Namespaced, COLUMNS);

/// Only administrators may read them.
pub const CLUSTER_DEFINITION: Definition =
    Definition::of::<ClusterProblem>(Scope::Cluster, COLUMNS);

const COLUMNS: &[Column] = &[
    Column::string("Severity", ".spec.severity"),
    Column::string("Reason", ".spec.reason"),
    Column::date("Since", ".spec.since"),
    Column::string("Cause", ".spec.cause"),
    Column::string("Fix", ".spec.fixes[0].command").wide(),
];

/// The most affected objects that a problem names.
pub const MAX_AFFECTED: usize = 20;

/// One root cause in a namespace. The cluster creates it once it has lasted for half a minute, and
/// deletes it after the repair. It holds only what the role view can read there, and no log lines.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Problem {
    /// The standard metadata.
    #[schemars(skip)]
    pub metadata: ObjectMeta,
    /// What is wrong.
    #[serde(default)]
    pub spec: ProblemSpec,
}

typed_objects::custom_resource!(Problem, "ironclad.io", "v1", "problems");

/// Like a Problem, for a cause that is outside of all namespaces or hidden from their viewers.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterProblem {
    /// The standard metadata.
    #[schemars(skip)]
    pub metadata: ObjectMeta,
    /// What is wrong.
    #[serde(default)]
    pub spec: ProblemSpec,
}

typed_objects::custom_resource!(ClusterProblem, "ironclad.io", "v1", "clusterproblems");

/// What is wrong.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ProblemSpec {
    /// A stable identifier, such as CrashLoop.
    pub reason: String,
    /// How bad it is.
    pub severity: Severity,
    /// The cause, in a sentence or two.
    pub cause: String,
    /// When it was first seen.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
    /// The object to change. It may not exist, if that is the cause.
    pub root: ObjectName,
    /// Some of the objects that fail for this reason, owners first.
    pub affected: Vec<ObjectName>,
    /// The number of all of them.
    pub affected_count: u32,
    /// The latest change that may have caused it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change: Option<SuspectedChange>,
    /// Alternatives, most likely first.
    pub fixes: Vec<Fix>,
    /// Set if only the requests of visitors show the problem. It then lasts until a request succeeds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failing_route: Option<FailingRoute>,
    /// Whether this only shows a namespace the effect of a ClusterProblem. It is then not notified.
    pub is_effect: bool,
}

/// How bad a problem is.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum Severity {
    /// Something works only in part, or is at risk.
    #[default]
    Degraded,
    /// Something does not work.
    Failing,
}

impl Severity {
    /// Returns the name that the API uses.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Degraded => "Degraded",
            Self::Failing => "Failing",
        }
    }
}

/// A route whose latest requests have failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FailingRoute {
    /// The Ingress, HTTPRoute or GRPCRoute.
    pub route: ObjectName,
    /// How they failed.
    pub failure: RouteFailure,
}

/// An entry of the cluster's history, without the changed values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SuspectedChange {
    /// The argument of 'ironclad undo'.
    pub id: i64,
    /// When it was made.
    pub time: Time,
    /// The user, the object and the fields.
    pub description: String,
}

/// A suggested change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Fix {
    /// An instruction.
    pub description: String,
    /// A shell command. Words in capitals are placeholders.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// What the command does, if it changes one object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub action: Option<Action>,
}

/// The change of a fix, for clients that run no commands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Action {
    /// What to do.
    pub verb: Verb,
    /// The object to do it with.
    pub object: ObjectName,
    /// Depends on the verb.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub argument: String,
}

/// What a fix does with its object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Verb {
    /// Let the user edit it, who must choose a value.
    Edit,
    /// Apply the argument: a JSON patch if it is an array, or else a strategic merge patch.
    Patch,
    /// Create it from the JSON in the argument. Without one, the user chooses the content.
    Create,
    /// Delete it.
    Delete,
    /// Replace its pods.
    Restart,
    /// Return to the revision in the argument.
    RollBack,
    /// Undo the change whose ID is the argument.
    Undo,
}

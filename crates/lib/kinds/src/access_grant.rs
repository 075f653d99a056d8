//! `AccessGrant`: an expiring role for a colleague or a CI job.

use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::condition::{MAX_MESSAGE_CHARS, Time};
use crate::definition::{Column, Definition, Scope};

/// How `AccessGrant` is served.
pub const DEFINITION: Definition = Definition::of::<AccessGrant>(
    Scope::Cluster,
    &[
        Column::string("Role", ".spec.role"),
        Column::string("Namespace", ".spec.namespace"),
        Column::string("Expires", ".spec.expirationTime"),
        Column::string("Phase", ".status.phase"),
        Column::AGE,
        Column::string("Message", ".status.message").wide(),
    ],
);

/// The namespace of the grants' ServiceAccounts. The API server closes their streams when they are revoked.
pub const NAMESPACE: &str = "ironclad-access";

/// What the name of a grant's binding starts with.
pub const BINDING_PREFIX: &str = "ironclad-access:";

/// Ties a grant's binding to the UID of one ServiceAccount. If the binding is restored or undeleted, it
/// gives nothing to a later holder of the name. Kubernetes binds only names.
pub const UID_ANNOTATION: &str = "access.ironclad.io/uid";

/// The most risks in a status.
pub const MAX_RISKS: usize = 20;

/// Gives a role to the ServiceAccount of the same name in the namespace ironclad-access, which the
/// cluster creates. Once it is Active, request a token for that account. Deleting the grant revokes those.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct AccessGrant {
    /// The standard metadata.
    #[schemars(skip)]
    pub metadata: ObjectMeta,
    /// What is granted.
    pub spec: AccessGrantSpec,
    /// Whether it works.
    #[serde(default)]
    pub status: AccessGrantStatus,
}
typed_objects::custom_resource!(AccessGrant, "ironclad.io", "v1", "accessgrants");

/// What is granted. It cannot be changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AccessGrantSpec {
    /// What the holder can do.
    pub role: Role,
    /// The namespace, which is created if needed. Without one, the role is for the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// When the role ends.
    pub expiration_time: Time,
    /// Add a deployer although the namespace lets it reach a host, or gain further rights.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_host_access: bool,
    /// Grant the name although other bindings name its ServiceAccount already.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_bindings: bool,
    /// The UID of an existing ServiceAccount that the grant takes over, with its tokens.
    #[serde(rename = "adoptedAccountUID", default, skip_serializing_if = "Option::is_none")]
    pub adopted_account_uid: Option<String>,
}

/// What the holder of a grant can do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Read objects and logs, but no Secrets.
    Viewer,
    /// Deploy to one namespace, without access to the hosts.
    Deployer,
    /// Do anything, including as root on the hosts.
    Admin,
}

/// Whether a grant works.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct AccessGrantStatus {
    /// The stage of its life.
    pub phase: GrantPhase,
    /// Why it is denied or revoked, or still pending.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = MAX_MESSAGE_CHARS))]
    pub message: String,
    /// The ways in which a deployer could reach a host or gain further rights, each with its remedy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_RISKS))]
    pub risks: Vec<String>,
}

/// The stages of a grant.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum GrantPhase {
    /// The cluster checks the namespace, and creates the ServiceAccount and its binding.
    #[default]
    Pending,
    /// The ServiceAccount has the role.
    Active,
    /// Its time is over.
    Expired,
    /// A check has failed. This is final.
    Denied,
    /// Its ServiceAccount, its binding or its namespace was deleted, or the cluster was restored. This is final.
    Revoked,
}

/// Why a spec is not valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidGrant {
    /// The role is `deployer`.
    #[error("a deployer needs a namespace")]
    NoNamespace,
    /// The role is `admin`.
    #[error("an admin controls the whole cluster. For one namespace, use the role deployer")]
    AdminOfNamespace,
    /// Its holder could issue the tokens of all grants.
    #[error("namespace {NAMESPACE} holds the grants. Choose another")]
    OwnNamespace,
    /// The role is another.
    #[error("only a deployer can be allowed access to the host")]
    NoDeployer,
}

impl AccessGrant {
    /// Returns the name of the grant and of its ServiceAccount.
    #[must_use]
    pub fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }
}

impl AccessGrantSpec {
    /// Checks that the fields fit together.
    ///
    /// # Errors
    /// If they do not.
    pub fn validate(&self) -> Result<(), InvalidGrant> {
        match (self.role, self.namespace.as_deref()) {
            (Role::Deployer, None) => Err(InvalidGrant::NoNamespace),
            (Role::Admin, Some(_)) => Err(InvalidGrant::AdminOfNamespace),
            (_, Some(NAMESPACE)) => Err(InvalidGrant::OwnNamespace),
            (Role::Viewer | Role::Admin, _) if self.allow_host_access => {
                Err(InvalidGrant::NoDeployer)
            }
            _ => Ok(()),
        }
    }

    /// Returns the namespace if the role is `deployer`.
    #[must_use]
    pub fn deployed_namespace(&self) -> Option<&str> {
        if self.role == Role::Deployer { self.namespace.as_deref() } else { None }
    }

    /// Returns the name of the ClusterRole that is bound.
    #[must_use]
    pub fn cluster_role(&self) -> &'static str {
        match self.role {
            Role::Viewer if self.namespace.is_none() => "ironclad:cluster-viewer",
            Role::Viewer => "ironclad:viewer",
            Role::Deployer => "ironclad:deployer",
            Role::Admin => "cluster-admin",
        }
    }
}

impl fmt::Display for AccessGrantSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.namespace {
            Some(namespace) => write!(f, "{} of namespace {namespace}", self.role),
            None => write!(f, "{} of the whole cluster", self.role),
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for GrantPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

//! `ComposeCommand`: stops or starts the services of a Compose project, without a new release. See ADR 51.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::compose_release::ComposeReleaseStatus;
use crate::definition::{Column, Definition, Scope};
use crate::restore::Requester;

/// How `ComposeCommand` is served.
pub const DEFINITION: Definition = Definition::of::<ComposeCommand>(
    Scope::Namespaced,
    &[
        Column::string("Project", ".spec.project"),
        Column::string("Action", ".spec.action"),
        Column::string("Phase", ".status.phase"),
        Column::AGE,
        Column::string("Message", ".status.message").wide(),
    ],
);

/// Stops, starts or restarts services of a project's running release in the order of their
/// dependencies, with the permissions of the user who creates it. It waits for a release in progress.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ComposeCommand {
    /// The standard metadata.
    #[schemars(skip)]
    pub metadata: ObjectMeta,
    /// What to do. Only cancel can be changed.
    #[serde(default)]
    pub spec: ComposeCommandSpec,
    /// How far the command is.
    #[serde(default)]
    pub status: ComposeReleaseStatus,
}

typed_objects::custom_resource!(ComposeCommand, "ironclad.io", "v1", "composecommands");

/// What a command does.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ComposeCommandSpec {
    /// The name of the project.
    #[schemars(length(max = 63))]
    pub project: String,
    /// What becomes of the services.
    pub action: ServiceAction,
    /// The services. The default is all.
    pub services: Vec<String>,
    /// How long each service may take. The default is 600.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u32>,
    /// The user who has created the object. The API server sets this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requester: Option<Requester>,
    /// Makes a command that is in progress fail. It cannot be unset.
    pub cancel: bool,
}

/// What becomes of the services of a command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ServiceAction {
    /// They run. As with Docker, a one-shot service that has exited runs again.
    #[default]
    Start,
    /// They have no containers, and their ports are free.
    Stop,
    /// They stop, and then start.
    Restart,
}

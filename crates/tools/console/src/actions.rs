//! The dialogs that change the cluster. `assets/js/actions.js` is the other end.
//!
//! An action is a series of stateless requests. Each returns the next dialog, whose form fields
//! make up the next request. Only the `Confirm` step writes.

mod backup;
mod button;
mod connect;
mod create;
mod edit;
mod history;
mod node;
mod release;
mod workload;

use std::sync::Arc;

use apimachinery::value::Value;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use change_history::HistoryError;
use client::Key;
use client::client::DeleteOptions;
use k8s_openapi::api::core::v1::Secret;
use kinds::ComposeRelease;
use maud::{Markup, html};
use node_drain::DrainError;
use rollouts::RolloutError;
use serde::{Deserialize, Serialize};

use crate::cluster::discovery::{CRDS, Resource};
use crate::cluster::port_forward::ForwardError;
use crate::cluster::{ClusterSession, describe_error};
use crate::object::{Object, Variant, parse, parse_json};
use crate::secrets::SecretSummary;
use crate::widgets::copy_button;
pub(crate) use button::ActionButton;
pub(crate) use create::template;

/// How often an edit is repeated after a conflict.
const MAX_RETRIES: u32 = 5;

pub(crate) const RELEASES: &str = "composereleases.ironclad.io";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Action {
    Shell,
    Forward,
    /// Stop a port forward, or cancel a release.
    Stop,
    /// Create a Job from a CronJob.
    RunNow,
    Scale,
    Restart,
    Rollback,
    Cordon,
    Uncordon,
    Drain,
    /// Request a backup of a namespace or of the cluster.
    BackUp,
    /// Restore the volumes of a RecoveryPoint.
    Restore,
    Create,
    Edit,
    /// Edit an object, starting with the result of a patch.
    Fix,
    Delete,
    Reveal,
    Undo,
    Undelete,
}

impl Action {
    /// Returns the actions for an object's page header.
    pub(crate) fn available(resource: &Resource, object: &Object) -> Vec<Self> {
        use Action::*;

        let toggle = if object.is_cordoned() { Uncordon } else { Cordon };
        let actions = [
            Shell, Forward, RunNow, Scale, Restart, Rollback, Restore, toggle, Drain, Edit, Delete,
        ];
        actions.into_iter().filter(|action| action.applies_to(resource, Some(object))).collect()
    }

    /// Returns whether the action is about an object that exists.
    fn needs_object(self) -> bool {
        !matches!(self, Self::Stop | Self::BackUp | Self::Create | Self::Undo | Self::Undelete)
    }

    fn applies_to(self, resource: &Resource, object: Option<&Object>) -> bool {
        let id = resource.id.as_str();
        let is_running_pod = id == "pods" && object.is_some_and(|pod| pod.phase() == "Running");

        match self {
            Self::Shell => is_running_pod,
            Self::Forward => {
                is_running_pod
                    || (id == "services" && object.and_then(Object::pod_selector).is_some())
            }
            Self::RunNow => id == "cronjobs.batch",
            Self::Scale => resource.has_subresource("scale"),
            Self::Rollback if id == RELEASES => object
                .and_then(Object::get::<ComposeRelease>)
                .is_some_and(|own| own.phase().may_have_succeeded()),
            Self::Restart | Self::Rollback => {
                matches!(id, "deployments.apps" | "statefulsets.apps" | "daemonsets.apps")
            }
            Self::Cordon | Self::Uncordon | Self::Drain => id == "nodes",
            Self::BackUp => {
                matches!(id, "recoverypoints.ironclad.io" | "clusterrecoverypoints.ironclad.io")
            }
            Self::Restore => id == "recoverypoints.ironclad.io",
            Self::Edit | Self::Fix => resource.has_verb("update"),
            Self::Delete => resource.has_verb("delete"),
            Self::Reveal => object.and_then(Object::get::<SecretSummary>).is_some(),
            Self::Stop | Self::Create | Self::Undo | Self::Undelete => true,
        }
    }

    /// Returns the name used in selectors and icon IDs.
    fn name(self) -> String {
        self.label().to_lowercase().replace(' ', "")
    }

    fn label(self) -> &'static str {
        match self {
            Self::Shell => "Shell",
            Self::Forward => "Forward",
            Self::Stop => "Stop",
            Self::RunNow => "Run now",
            Self::Scale => "Scale",
            Self::Restart => "Restart",
            Self::Rollback => "Roll back",
            Self::Cordon => "Cordon",
            Self::Uncordon => "Uncordon",
            Self::Drain => "Drain",
            Self::BackUp => "Back up",
            Self::Restore => "Restore",
            Self::Create => "Create",
            Self::Edit => "Edit",
            Self::Fix => "Fix",
            Self::Delete => "Delete",
            Self::Reveal => "Reveal",
            Self::Undo => "Undo",
            Self::Undelete => "Undelete",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Step {
    /// Show the first dialog.
    Open,
    /// Show the YAML editor.
    Edit,
    /// Show the effect of the current form fields.
    Preview,
    Confirm,
}

#[derive(Clone, Deserialize)]
pub(crate) struct ActionRequest {
    action: Action,
    step: Step,
    resource: String,
    namespace: String,
    name: String,
    /// The UID that the page or the last dialog showed. A replacement is left alone.
    uid: String,
    #[serde(default)]
    form: Form,
}

/// The fields of all dialogs. A checkbox is present only if it is checked.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct Form {
    replicas: String,
    revision: String,
    force: Option<String>,
    delete_emptydir_data: Option<String>,
    yaml: Option<String>,
    /// The YAML that the editor started from.
    original: String,
    /// Identifies the diff that an undo showed.
    fingerprint: String,
    /// The object's name, typed to confirm a far-reaching deletion.
    typed_name: String,
    /// The key of a Secret.
    key: String,
    /// A JSON patch if it is an array, and otherwise a strategic merge patch.
    patch: String,
    /// The ID of a change in the history.
    change: String,
    container: String,
    port: String,
    local_port: String,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Reply {
    /// The HTML of the next dialog.
    Dialog(String),
    /// The action succeeded, with this message.
    Done(String),
    /// The step failed. The dialog stays open, and keeps its input.
    Error(String),
}

#[derive(Debug, thiserror::Error)]
enum ActionError {
    #[error("{}", describe_error(.0))]
    Api(#[from] client::Error),
    #[error(transparent)]
    Rollout(#[from] RolloutError),
    #[error(transparent)]
    Drain(#[from] DrainError),
    #[error(transparent)]
    Forward(#[from] ForwardError),
    #[error("{}", crate::cluster::history::describe(.0))]
    History(#[from] HistoryError),
    #[error("{0}")]
    Rejected(String),
    #[error("{cause}\nThe {created} objects before it were created.")]
    PartlyCreated { created: usize, cause: String },
    #[error("None of the pod's containers is running.")]
    NotRunning,
    #[error("A port must be a number from 1 to 65535.")]
    InvalidPort,
    #[error("This action does not apply to the object. Reload the page.")]
    NotApplicable,
    #[error("The object was deleted and recreated. Close this dialog and check the new object.")]
    Replaced,
    #[error("The object changed after you saw the diff. Close this dialog and open it again.")]
    UndoConflict,
    #[error("The YAML is invalid: {0}")]
    InvalidYaml(String),
    #[error("The {0} must be a whole number from 0 to 2147483647.")]
    InvalidNumber(&'static str),
    #[error("Type the exact name to confirm.")]
    NameMismatch,
}

/// One step of an action, with the latest state of its object.
struct ActionContext<'a> {
    cluster: &'a Arc<ClusterSession>,
    resource: &'a Resource,
    key: Key,
    /// `None` unless the action `needs_object`.
    object: Option<Object>,
    /// The same as the API server has sent it, so a Secret has its values. Otherwise null.
    manifest: Value,
    action: Action,
    step: Step,
    form: Form,
}

impl ActionContext<'_> {
    fn object(&self) -> Result<&Object, ActionError> {
        self.object.as_ref().ok_or(ActionError::NotApplicable)
    }

    fn typed<T: Variant>(&self) -> Result<&T, ActionError> {
        self.object()?.get().ok_or(ActionError::NotApplicable)
    }

    fn dialog(&self, body: &Markup, buttons: &Markup) -> Reply {
        let dialog = html! {
            header {
                h2 #action-title data-uid=(self.object.as_ref().map_or("", |object| &object.uid)) {
                    (self.action.label()) " " (self.key.name)
                }
                p.muted {
                    (self.resource.info.kind)
                    @if !self.key.namespace.is_empty() { " in namespace " (self.key.namespace) }
                }
            }
            div.dialog-body { (body) }
            p.banner.failing role="alert" {}
            footer {
                button type="button" data-close {
                    @if buttons.0.is_empty() { "Close" } @else { "Cancel" }
                }
                (buttons)
            }
        };
        Reply::Dialog(dialog.into_string())
    }

    /// Returns a dialog whose button runs the action.
    fn confirmation(&self, body: &Markup) -> Reply {
        let is_destructive =
            matches!(self.action, Action::Delete | Action::Drain | Action::Restore);
        let button = html! {
            button.primary.danger[is_destructive] value="confirm" { (self.action.label()) }
        };
        self.dialog(body, &button)
    }

    fn done(&self, outcome: &str) -> Reply {
        Reply::Done(format!("{} {} {outcome}", self.resource.info.kind, self.key.name))
    }
}

/// Runs one step of an action.
pub(crate) async fn handle(cluster: &Arc<ClusterSession>, request: ActionRequest) -> Reply {
    // A controller may write between an edit's read and its update. A retry reads the new version.
    let mut retries =
        if matches!(request.action, Action::Edit | Action::Fix) { MAX_RETRIES } else { 0 };
    loop {
        match run_step(cluster, request.clone()).await {
            Err(ActionError::Api(error)) if error.is_conflict() && retries > 0 => retries -= 1,
            result => return result.unwrap_or_else(|error| Reply::Error(error.to_string())),
        }
    }
}

async fn run_step(
    cluster: &Arc<ClusterSession>,
    request: ActionRequest,
) -> Result<Reply, ActionError> {
    let ActionRequest { action, step, resource, namespace, name, uid, form } = request;
    let catalog = cluster.catalog().borrow().clone();
    let resource = catalog.get(&resource).ok_or(ActionError::NotApplicable)?;

    let mut object = None;
    let mut manifest = Value::Null;
    if action.needs_object() {
        let current = cluster.client.get_raw(&resource.kind, &namespace, &name).await?;
        object = Some(Object::read(&current, cluster.clock.now())?);
        manifest = parse_json(&current)?;
    }
    if !uid.is_empty() && object.as_ref().is_none_or(|object| object.uid != uid) {
        return Err(ActionError::Replaced);
    }
    if !action.applies_to(resource, object.as_ref()) {
        return Err(ActionError::NotApplicable);
    }

    let context = ActionContext {
        cluster,
        resource,
        key: Key { namespace, name },
        object,
        manifest,
        action,
        step,
        form,
    };
    match action {
        Action::Shell => connect::shell(&context),
        Action::Forward => connect::forward(&context).await,
        Action::Stop if resource.id == RELEASES => release::cancel(&context).await,
        Action::Stop => connect::stop_forward(&context),
        Action::RunNow => create::run_cron_job(&context).await,
        Action::Scale => workload::scale(&context).await,
        Action::Restart => workload::restart(&context).await,
        Action::Rollback if resource.id == RELEASES => release::roll_back(&context).await,
        Action::Rollback => workload::roll_back(&context).await,
        Action::Cordon => node::cordon(&context).await,
        Action::Uncordon => node::uncordon(&context).await,
        Action::Drain => node::drain(&context).await,
        Action::BackUp => backup::back_up(&context).await,
        Action::Restore => backup::restore(&context).await,
        Action::Create => create::run(&context).await,
        Action::Edit | Action::Fix => edit::run(&context).await,
        Action::Delete => delete(&context).await,
        Action::Reveal => reveal(&context),
        Action::Undo | Action::Undelete => history::undo(&context).await,
    }
}

async fn delete(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    let ActionContext { resource, key, .. } = context;
    let object = context.object()?;
    let warning = match resource.id.as_str() {
        "namespaces" => Some("Everything in the namespace is deleted with it."),
        "nodes" => Some("Its pods are deleted without a drain."),
        "persistentvolumes" | "persistentvolumeclaims" => Some("The volume's data may be deleted."),
        CRDS => Some("Every object of this kind is deleted with it."),
        _ => None,
    };

    let options = DeleteOptions {
        uid: object.uid.clone(),
        propagation: "Background",
        ..DeleteOptions::default()
    };

    if context.step != Step::Confirm {
        context.cluster.client.dry_run().delete_raw(&resource.kind, key, options).await?;
        return Ok(context.confirmation(&html! {
            p {
                (warning.unwrap_or("The objects that it owns are deleted with it."))
                " While the deletion is in the timeline, you can undelete it there."
            }
            @if let Some(owner) = object.controller() {
                p.muted {
                    (owner.kind) " " (owner.name) " may create a replacement."
                }
            }
            @if warning.is_some() {
                label {
                    "Type the name to confirm" input name="typed_name" required autofocus
                    autocomplete="off";
                }
            }
        }));
    }
    if warning.is_some() && context.form.typed_name != key.name {
        return Err(ActionError::NameMismatch);
    }

    context.cluster.client.delete_raw(&resource.kind, key, options).await?;
    Ok(context.done("is being deleted"))
}

/// Shows one value of a Secret.
fn reveal(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    let key = &context.form.key;
    let secret: Secret = parse(&context.manifest.to_bytes())?;
    let value =
        secret.data.and_then(|mut data| data.remove(key)).ok_or(ActionError::NotApplicable)?;
    let text = str::from_utf8(&value.0).ok();
    let encoded = BASE64_STANDARD.encode(&value.0);

    let body = html! {
        div {
            strong { (key) } @if text.is_none() { span.muted { " (binary, shown as base64)" } }
            div.snippet { pre { span { (text.unwrap_or(&encoded)) } } (copy_button()) }
        }
    };
    Ok(context.dialog(&body, &html! {}))
}

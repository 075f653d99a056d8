//! Edits an object as YAML: the editor, then the diff of a server-side dry run, then the update.
//! A fix starts at the diff.

use std::time::Duration;

use apimachinery::meta;
use apimachinery::value::Value;
use change_history::{Diff, Reverted, revert};
use client::Patch;
use maud::html;
use wire::apiserver as pb;
use wire::apiserver::objects_client::ObjectsClient;

use super::{Action, ActionContext, ActionError, Reply, Step};
use crate::cluster::ClusterSession;
use crate::cluster::discovery::Resource;
use crate::object::{parse_json, to_yaml};
use crate::secrets;
use crate::widgets::diff;

const UPDATE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn run(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    if context.step == Step::Open && secrets::is_secret(&context.manifest) {
        let warning = html! {
            p { "The editor shows all values of this Secret." }
            input type="hidden" name="patch" value=(context.form.patch);
        };
        return Ok(context
            .dialog(&warning, &html! { button.primary value="edit" { "Show values and edit" } }));
    }

    let current = editable_yaml(context.resource, context.manifest.clone());
    let original = &context.form.original;
    let mut overwritten = None;
    let edited = match &context.form.yaml {
        None if context.action == Action::Fix => patched_yaml(context).await?,
        None => return Ok(editor(context, &current, &current)),
        Some(edited) if matches!(context.step, Step::Open | Step::Edit) => {
            return Ok(editor(context, edited, original));
        }
        // Comparing resource versions instead would make every status update a conflict.
        Some(edited) if *original != current => {
            // Reverting the way back from the edit applies it.
            let Reverted { object, conflicts } =
                revert(&parse_yaml(edited)?, &parse_yaml(original)?, &parse_yaml(&current)?);
            overwritten = Some(conflicts);
            to_yaml(&object)
        }
        Some(edited) => edited.clone(),
    };

    let step = if overwritten.is_some() { Step::Preview } else { context.step };
    let updated = update(context, &edited, step).await?;
    if step == Step::Confirm {
        return Ok(context.done("saved"));
    }

    let result = editable_yaml(context.resource, parse_json(&updated)?);
    let body = html! {
        input type="hidden" name="yaml" value=(edited);
        input type="hidden" name="original" value=(current);
        @if let Some(fields) = overwritten {
            p.banner.degraded {
                "The object changed after you opened the editor, so nothing is saved yet. This is "
                "your edit, applied to the new version."
                @if !fields.is_empty() { " It replaces the new value of " (fields.join(", ")) "." }
            }
        }
        @for warning in &updated.warnings { p.banner.degraded { (warning) } }
        @if result == current {
            p { "The dry run found no changes." }
        } @else {
            p { "The dry run succeeded. Saving makes these changes, including any defaults." }
            (diff(&Diff::of_texts(&current, &result)))
        }
    };
    let buttons = html! {
        button value="edit" autofocus {
            @if context.action == Action::Fix { "Edit first" } @else { "Back" }
        }
        button.primary value="confirm" disabled[result == current] { "Save" }
    };
    Ok(context.dialog(&body, &buttons))
}

/// Returns the result of a dry run of the form's patch.
async fn patched_yaml(context: &ActionContext<'_>) -> Result<String, ActionError> {
    let ActionContext { cluster, resource, key, form, .. } = context;
    let patch = match serde_json::from_str(&form.patch).map_err(|_| ActionError::NotApplicable)? {
        operations @ serde_json::Value::Array(_) => Patch::Json(operations),
        patch if resource.is_built_in() => Patch::Strategic(patch),
        patch => Patch::Merge(patch),
    };

    let patched = cluster.client.dry_run().patch_raw(&resource.kind, key, patch).await?;
    Ok(editable_yaml(resource, parse_json(&patched)?))
}

/// Returns an object as YAML, without the fields that the cluster changes by itself.
pub(super) fn editable_yaml(resource: &Resource, mut object: Value) -> String {
    secrets::to_string_data(&mut object);
    for field in ["resourceVersion", "generation", "managedFields"] {
        object.remove_at(&["metadata", field]);
    }
    if resource.has_subresource("status") {
        object.remove("status");
    }

    to_yaml(&object)
}

/// Shows a text area, which `assets/js/editor.js` replaces with CodeMirror.
pub(super) fn editor(context: &ActionContext<'_>, yaml: &str, original: &str) -> Reply {
    let body = html! {
        textarea name="yaml" aria-label="YAML" wrap="off" spellcheck="false" autocomplete="off"
            autofocus {
            (yaml)
        }
        input type="hidden" name="original" value=(original);
    };
    context.dialog(&body, &html! { button.primary value="preview" { "Review changes" } })
}

/// Replaces the version of the object that this request read. It is a dry run until `Confirm`.
async fn update(
    context: &ActionContext<'_>,
    yaml: &str,
    step: Step,
) -> Result<pb::Object, ActionError> {
    let ActionContext { cluster, resource, key, .. } = context;
    let mut object = parse_yaml(yaml)?;
    object.set_at(&["metadata", "resourceVersion"], meta::resource_version(&context.manifest));

    let mut request = tonic::Request::new(pb::UpdateRequest {
        key: Some(resource.query_one(&key.namespace, &key.name).key()),
        subresource: String::new(),
        json: object.to_bytes().into(),
        options: Some(write_options(cluster, step)),
    });
    request.set_timeout(UPDATE_TIMEOUT);

    let reply = ObjectsClient::new(cluster.connection.channel.clone()).update(request).await;
    Ok(reply.map_err(client::Error::from)?.into_inner())
}

pub(super) fn write_options(cluster: &ClusterSession, step: Step) -> pb::Options {
    pb::Options {
        dry_run: step != Step::Confirm,
        field_manager: cluster.client.field_manager().to_owned(),
        field_validation: "Strict".to_owned(),
        assumed: Vec::new(),
    }
}

fn parse_yaml(yaml: &str) -> Result<Value, ActionError> {
    let objects = apimachinery::manifest::parse(yaml)
        .map_err(|error| ActionError::InvalidYaml(error.to_string()))?;

    match <[_; 1]>::try_from(objects) {
        Ok([only]) if !meta::name(&only.object).is_empty() => Ok(only.object),
        _ => Err(ActionError::InvalidYaml("it must be one object with metadata.name".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ambiguous_or_incomplete_yaml_is_rejected() {
        assert!(parse_yaml("---\nmetadata: {name: a}\n---\n").is_ok());

        for yaml in
            ["", "- a", "a: [", "metadata: {name: a, name: b}", "metadata: {name: a}\n---\nb: 1"]
        {
            assert!(parse_yaml(yaml).is_err(), "{yaml}");
        }
    }
}

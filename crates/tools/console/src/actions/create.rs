//! Creates objects from YAML, and Jobs from CronJobs.

use std::collections::BTreeMap;

use apimachinery::value::Value;
use apimachinery::{manifest, meta};
use change_history::Diff;
use client::Kind;
use k8s_openapi::Resource as _;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use maud::html;
use wire::apiserver::Options;
use wire::apiserver::objects_client::ObjectsClient;

use super::edit::{editable_yaml, editor, write_options};
use super::{ActionContext, ActionError, Reply, Step};
use crate::cluster::describe_error;
use crate::cluster::discovery::{Catalog, Resource};
use crate::object::{Items as _, Text as _, parse_json};
use crate::widgets::{count, diff};

/// Maximum number of objects in one manifest.
const MAX_OBJECTS: usize = 50;

/// The API server appends five characters, and a Job's name must fit into a label.
const MAX_JOB_PREFIX_CHARS: usize = 50;

/// An example of each common kind, without its `apiVersion` and `metadata`.
const TEMPLATES: &str = include_str!("templates.yaml");

pub(super) async fn run(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    let yaml = context.form.yaml.clone();
    let yaml =
        yaml.unwrap_or_else(|| template(context.resource, default_namespace(context), "example"));
    if matches!(context.step, Step::Open | Step::Edit) {
        return Ok(editor(context, &yaml, ""));
    }

    // Nothing is created unless the dry run of every object succeeds.
    let catalog = context.cluster.catalog().borrow().clone();
    let objects = parse(&catalog, &yaml, default_namespace(context))?;

    let mut assumed = Vec::new();
    let mut previews = Vec::new();
    for object in &objects {
        let options =
            Options { assumed: assumed.clone(), ..write_options(context.cluster, Step::Preview) };
        let result = object.create(context, options).await.map_err(ActionError::Rejected)?;

        if manifest::is_read_by_admission(&object.resource.info.kind) {
            assumed.push(result.to_bytes().into());
        }
        previews.push(editable_yaml(object.resource, result));
    }

    if context.step == Step::Preview {
        let body = html! {
            input type="hidden" name="yaml" value=(yaml);
            p { "The dry run succeeded. This creates " (count(objects.len(), "object")) ":" }
            (diff(&Diff::of_texts("", &previews.join("---\n"))))
        };
        let buttons = html! {
            button value="edit" autofocus { "Back" }
            button.primary value="confirm" { "Create" }
        };
        return Ok(context.dialog(&body, &buttons));
    }

    let mut created = Vec::new();
    for object in &objects {
        let result = object.create(context, write_options(context.cluster, Step::Confirm)).await;
        let result =
            result.map_err(|cause| ActionError::PartlyCreated { created: created.len(), cause })?;
        created.push(format!("{} {}", object.resource.info.kind, meta::name(&result)));
    }
    Ok(Reply::Done(format!("Created {}", created.join(", "))))
}

fn default_namespace<'a>(context: &'a ActionContext<'_>) -> &'a str {
    match context.key.namespace.as_str() {
        "" => &context.cluster.connection.namespace,
        namespace => namespace,
    }
}

/// Returns a manifest to start from.
pub(crate) fn template(resource: &Resource, namespace: &str, name: &str) -> String {
    let Kind { group, version, .. } = &resource.kind;
    let api_version = format!("{group}/{version}");
    let api_version = api_version.trim_start_matches('/');

    // A JSON string is valid YAML, and keeps a name such as "on" or "123" a string.
    let mut metadata = format!("  name: {}\n", Value::from(name));
    if resource.info.namespaced {
        metadata += &format!("  namespace: {}\n", Value::from(namespace));
    }

    let kind = format!("kind: {}\n", resource.info.kind);
    let body = TEMPLATES.split("---\n").find_map(|document| document.strip_prefix(&kind));
    format!("apiVersion: {api_version}\n{kind}metadata:\n{metadata}{}", body.unwrap_or_default())
}

struct NewObject<'a> {
    resource: &'a Resource,
    value: Value,
    line: usize,
}

impl NewObject<'_> {
    /// Sends the object. An error says where in the manifest it is.
    async fn create(&self, context: &ActionContext<'_>, options: Options) -> Result<Value, String> {
        let (_, version) = meta::split_api_version(meta::type_meta(&self.value).0);
        let kind = Kind { version: version.to_owned(), ..self.resource.kind.clone() };
        let namespace = self.resource.scope(meta::namespace(&self.value));

        let cluster = context.cluster;
        let mut request =
            cluster.client.create_request(&kind, namespace, self.value.to_bytes().into());
        request.options = Some(options);

        let reply = ObjectsClient::new(cluster.connection.channel.clone()).create(request).await;
        let created = reply.map_err(Into::into).and_then(|reply| parse_json(reply.get_ref()));
        created.map_err(|error| {
            let Self { resource, value, line } = self;
            let cause = describe_error(&error);
            format!("{} {} at line {line}: {cause}", resource.info.kind, meta::name(value))
        })
    }
}

fn parse<'a>(
    catalog: &'a Catalog,
    yaml: &str,
    namespace: &str,
) -> Result<Vec<NewObject<'a>>, ActionError> {
    let documents =
        manifest::parse(yaml).map_err(|error| ActionError::InvalidYaml(error.to_string()))?;
    if !(1..=MAX_OBJECTS).contains(&documents.len()) {
        return Err(ActionError::InvalidYaml(format!("it must have 1 to {MAX_OBJECTS} objects")));
    }

    let objects = documents.into_iter().map(|manifest::ManifestObject { line, mut object }| {
        let (api_version, kind) = meta::type_meta(&object);
        let resource = catalog.by_kind(meta::split_api_version(api_version).0, kind);
        let resource = resource.ok_or_else(|| {
            let cause = format!("the cluster has no kind {kind:?} in apiVersion {api_version:?}");
            ActionError::InvalidYaml(format!("line {line}: {cause}"))
        })?;

        if resource.info.namespaced && meta::namespace(&object).is_empty() {
            object.set_at(&["metadata", "namespace"], namespace);
        }
        Ok(NewObject { resource, value: object, line })
    });
    let objects = objects.collect::<Result<Vec<_>, ActionError>>()?;

    reject_duplicates(&objects)?;
    Ok(objects)
}

/// Each would pass its dry run, which does not see the other.
fn reject_duplicates(objects: &[NewObject<'_>]) -> Result<(), ActionError> {
    let mut lines = BTreeMap::new();
    for NewObject { resource, value, line } in objects {
        let name = meta::name(value);
        let identity = (&resource.id, resource.scope(meta::namespace(value)), name);

        if let Some(first) = lines.insert(identity, line)
            && !name.is_empty()
        {
            let kind = &resource.info.kind;
            let cause = format!("{kind} {name} is at line {first} and at line {line}. Remove one.");
            return Err(ActionError::InvalidYaml(cause));
        }
    }
    Ok(())
}

/// Creates a Job from a CronJob's template. Upstream: `kubectl create job --from`.
pub(super) async fn run_cron_job(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    let ActionContext { cluster, key, .. } = context;
    let CronJob { metadata, spec, status } = context.typed()?;
    if context.step != Step::Confirm {
        let is_running = status.as_ref().is_some_and(|status| !status.active.items().is_empty());
        return Ok(context.confirmation(&html! {
            p { "This starts a Job from the template. The schedule does not change." }
            @if is_running { p.banner.degraded { "A Job is already running, and will continue." } }
        }));
    }

    let template = spec.job_template.clone();
    let ObjectMeta { labels, mut annotations, .. } = template.metadata.unwrap_or_default();
    let marker = "cronjob.kubernetes.io/instantiate".to_owned();
    annotations.get_or_insert_default().insert(marker, "manual".to_owned());

    let owner = OwnerReference {
        api_version: CronJob::API_VERSION.to_owned(),
        kind: CronJob::KIND.to_owned(),
        name: key.name.clone(),
        uid: metadata.uid.text().to_owned(),
        controller: Some(true),
        block_owner_deletion: None,
    };
    let prefix: String = key.name.chars().take(MAX_JOB_PREFIX_CHARS).collect();
    let metadata = ObjectMeta {
        namespace: Some(key.namespace.clone()),
        generate_name: Some(format!("{prefix}-manual-")),
        labels,
        annotations,
        owner_references: Some(vec![owner]),
        ..ObjectMeta::default()
    };

    let job = cluster.client.create(&Job { metadata, spec: template.spec, status: None }).await?;
    Ok(Reply::Done(format!("Job {} started", job.metadata.name.text())))
}

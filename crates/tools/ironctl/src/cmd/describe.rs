//! `ironclad describe`: shows objects in detail, with their events.
//!
//! This module fetches the objects and related resources. `pod` formats Pods and Deployments, and
//! `writer` formats all other kinds and aligns the output.

use anyhow::bail;
use apimachinery::value::Value;
use client::client::Scope;
use wire::apiserver::ResourceKind;

use crate::context::{ClusterFlags, Session, items, kind_of, parse_object, pod_selector};
use daemon::block_on;

mod pod;
mod writer;

use writer::PrefixWriter;

/// Arguments of `describe`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  ironclad describe pod web-0
  ironclad describe deploy/web svc/web
  ironclad describe nodes
  ironclad describe pods -l app=web")]
pub struct Args {
    #[command(flatten)]
    target: ClusterFlags,
    /// Resource types (comma-separated) followed by names, or TYPE/NAME pairs
    #[arg(required = true, value_name = "KIND [NAME…] | KIND/NAME…")]
    objects: Vec<String>,
    /// Search all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Filter by label selector, such as app=web
    #[arg(long, short = 'l', value_name = "SELECTOR", default_value = "")]
    selector: String,
    /// Do not show events
    #[arg(long)]
    no_events: bool,
}

/// Runs `describe`.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    block_on(async {
        let session = Session::open(&args.target).await?;
        let mut descriptions = Vec::new();
        for (resource, name) in session.resolve_args(&args.objects).await? {
            let objects = match name {
                Some(name) => vec![session.get(&resource, &name).await?],
                None => {
                    let scope = if args.all_namespaces {
                        Scope::default()
                    } else {
                        session.scope(&resource)
                    };
                    let scope = Scope { labels: args.selector.clone(), ..scope };
                    let (listed, _) = session.client.list_raw(&kind_of(&resource), &scope).await?;
                    listed.iter().map(parse_object).collect::<anyhow::Result<_>>()?
                }
            };

            for object in &objects {
                descriptions.push(describe(args, &session, &resource, object).await?);
            }
        }

        if descriptions.is_empty() {
            bail!("No resources found");
        }

        daemon::print_stdout(&descriptions.join("\n\n"));
        Ok(())
    })
}

/// Fetches the resources and events that relate to one object, and returns its description.
async fn describe(
    args: &Args,
    session: &Session,
    resource: &ResourceKind,
    object: &Value,
) -> anyhow::Result<String> {
    let mut out = PrefixWriter::new(daemon::Clock::system().now());
    let namespace = apimachinery::meta::namespace(object).to_owned();
    let same_namespace = Scope { namespace, ..Scope::default() };

    match (resource.kind.as_str(), resource.resource.as_ref().map_or("", |r| r.group.as_str())) {
        ("Pod", "") => pod::describe_pod(&mut out, object),
        ("Deployment", "apps") => {
            let labels = pod_selector(object).unwrap_or_default();
            let replica_sets = session
                .list("replicasets.apps", &Scope { labels, ..same_namespace.clone() })
                .await?;
            pod::describe_deployment(&mut out, object, &replica_sets);
        }
        ("Service", "") => {
            let labels = format!("kubernetes.io/service-name={}", apimachinery::meta::name(object));
            let scope = Scope { labels, ..same_namespace.clone() };
            let slices = session.list("endpointslices.discovery.k8s.io", &scope).await?;
            writer::describe_service(&mut out, object, &slices);
        }
        ("Node", "") => {
            let fields = format!("spec.nodeName={}", apimachinery::meta::name(object));
            let scope = Scope { fields, ..Scope::default() };
            let pods = session.list("pods", &scope).await?;
            writer::describe_node(&mut out, object, &pods);
        }
        _ => writer::describe_generic(&mut out, object),
    }

    if !args.no_events && resource.kind != "Event" {
        let (_, kind) = apimachinery::meta::type_meta(object);
        let fields = format!(
            "involvedObject.kind={kind},involvedObject.name={}",
            apimachinery::meta::name(object)
        );

        let mut events = session.list("events", &Scope { fields, ..same_namespace }).await?;
        let uid = apimachinery::meta::uid(object);

        // Node events may carry the node's name in place of its UID.
        events.retain(|event| {
            let involved_uid = event.str_at(&["involvedObject", "uid"]).unwrap_or_default();
            involved_uid.is_empty()
                || involved_uid == uid
                || involved_uid == apimachinery::meta::name(object)
        });

        out.events(events);
    }

    Ok(out.render())
}

/// Formats the map at `path` as `key=value` entries.
fn key_value_pairs(object: &Value, path: &[&str]) -> Vec<String> {
    let map = object.at(path);
    map.into_iter()
        .flat_map(Value::members)
        .map(|(k, v)| format!("{k}={}", plain_text(v)))
        .collect()
}

/// Formats a string as is, and any other value as JSON.
fn plain_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Returns the text at `path`, or `<none>`.
fn text_or_none(object: &Value, path: &[&str]) -> String {
    object.at(path).map(plain_text).filter(|t| !t.is_empty()).unwrap_or_else(|| "<none>".to_owned())
}

/// Joins the items of the list at `path`.
fn join_items(object: &Value, path: &[&str], separator: &str) -> String {
    items(object, path).iter().map(plain_text).collect::<Vec<_>>().join(separator)
}

//! What every cluster begins with: namespaces, roles and bindings, priority classes, the `kubernetes` Service.
//!
//! The objects are data in `deploy/manifests`. The Service's endpoints are kept by `presence`.

use std::net::SocketAddr;
use std::sync::Arc;

use apimachinery::error::ApiError;
use apimachinery::value::{Map, Value};
use daemon::Context;

use crate::controllers::endpoint_reconciler;
use crate::registry::Api;
use crate::registry::create::Track;
use crate::registry::update::Change;
use crate::request::{Action, Request, WriteOptions};

const MANIFESTS: [&str; 3] = [
    include_str!("../../../../deploy/manifests/bootstrap.jsonl"),
    include_str!("../../../../deploy/manifests/rbac.jsonl"),
    include_str!("../../../../deploy/manifests/components.jsonl"),
];
/// Rules that earlier releases granted and that an upgrade removes. One role per line.
const RETIRED_RULES: &str = include_str!("../../../../deploy/manifests/retired-rules.jsonl");
/// Who owns what the server writes by itself.
pub(crate) const MANAGER: &str = "kube-apiserver";
/// Upstream's part that keeps flow control has a name of its own.
const FLOW_MANAGER: &str = "api-priority-and-fairness-config-producer-v1";
const FLOW_GROUP: &str = "flowcontrol.apiserver.k8s.io";
/// All services are looked through at most so often.
const REPAIR_PAUSE: std::time::Duration = std::time::Duration::from_secs(10);
const RBAC_GROUP: &str = "rbac.authorization.k8s.io";

/// Creates what is missing, and announces this server.
pub(crate) async fn create(
    api: &Arc<Api>,
    advertised: SocketAddr,
    ctx: &Context,
) -> anyhow::Result<()> {
    for line in MANIFESTS.iter().flat_map(|text| text.lines()).filter(|l| !l.is_empty()) {
        let object = parse(line)?;
        ensure(api, object.clone()).await?;
        reconcile(api, &object).await?;
    }
    ensure(api, cidr(api)).await?;
    ensure(api, service(api, advertised)?).await?;
    ensure(api, tracking(api)).await?;
    ctx.tasks.endless("repair of services", repair(api.clone(), service(api, advertised)?));
    endpoint_reconciler::start(api, advertised, ctx).await
}

/// Brings back the `kubernetes` Service and the claims of addresses, whenever there is a change among these.
async fn repair(api: Arc<Api>, own: Value) {
    let mut changes = api.cache.shelf("ipaddresses").follow();
    loop {
        changes.mark_unchanged();
        let done = ensure(&api, own.clone())
            .await
            .and(crate::registry::resources::service::repair(&api).await);
        tokio::time::sleep(REPAIR_PAUSE).await;
        match done {
            Ok(()) => drop(changes.changed().await),
            Err(error) => tracing::warn!(error = format!("{error:#}"), "services not repaired"),
        }
    }
}

/// Reads an object of ours.
pub(crate) fn parse(line: &str) -> anyhow::Result<Value> {
    apimachinery::codec::json::parse(line.as_bytes())
        .map_err(|error| anyhow::anyhow!("manifest {line:.60}: {error}"))
}

/// Returns a request by the API server itself for `object`.
pub(crate) fn request(api: &Api, object: &Value) -> anyhow::Result<Request> {
    let (version, kind) = apimachinery::meta::type_meta(object);
    let (group, version) = apimachinery::meta::split_api_version(version);
    let catalog = api.catalog.load();
    let resource = catalog
        .find_kind(group, version, kind)
        .cloned()
        .ok_or_else(|| anyhow::anyhow!("manifest of unknown kind {kind}"))?;
    let place = (apimachinery::meta::namespace(object), apimachinery::meta::name(object));
    Ok(Request::own(resource, "", place, Action::Get { version: String::new() }))
}

/// Returns the options of the API server's own writes.
pub(crate) fn options() -> WriteOptions {
    WriteOptions { manager: MANAGER.into(), manager_given: true, ..WriteOptions::default() }
}

/// Creates an object unless one of its name is there.
pub(crate) async fn ensure(api: &Arc<Api>, object: Value) -> anyhow::Result<()> {
    let request = request(api, &object)?;
    if api.shelf(&request.resource).get(&request.key()).is_some() {
        return Ok(());
    }
    let mut options = options();
    if request.resource.group == FLOW_GROUP {
        FLOW_MANAGER.clone_into(&mut options.manager);
    }
    match api.insert(&request, object, &Track::Update(&options), false).await {
        Ok(_) | Err(ApiError::AlreadyExists { .. }) => Ok(()),
        Err(error) => {
            let kind = &request.resource.kind;
            Err(anyhow::anyhow!("{kind} {}/{}: {error}", request.namespace, request.name))
        }
    }
}

/// Gives roles and bindings of ours back what they lost: rules, subjects, labels and annotations. What somebody added
/// stays, and an object that says `autoupdate: false` is left alone.
async fn reconcile(api: &Arc<Api>, wanted: &Value) -> anyhow::Result<()> {
    let request = request(api, wanted)?;
    if request.resource.group != RBAC_GROUP {
        return Ok(());
    }
    let retired = retired_rules(wanted)?;
    let change = |old: Option<&Value>| {
        let old = old.ok_or_else(|| request.not_found())?;
        Ok(Change::to(restored(old, wanted, &retired)))
    };
    let options = options();
    let track = Track::Update(&options);
    api.modify(&request, change, &track, false)
        .await
        .map_err(|error| anyhow::anyhow!("{} {}: {error}", request.resource.kind, request.name))?;
    Ok(())
}

/// Returns the rules that earlier releases put into `role` and that it must no longer have.
fn retired_rules(role: &Value) -> anyhow::Result<Vec<Value>> {
    for line in RETIRED_RULES.lines() {
        let retired = parse(line)?;
        if retired["kind"] == role["kind"]
            && apimachinery::meta::namespace(&retired) == apimachinery::meta::namespace(role)
            && apimachinery::meta::name(&retired) == apimachinery::meta::name(role)
        {
            return Ok(retired["rules"].items().to_vec());
        }
    }

    Ok(Vec::new())
}

/// An object of ours with everything that it should have, and without the `retired` rules. Pure.
fn restored(old: &Value, wanted: &Value, retired: &[Value]) -> Value {
    let mut object = old.clone();
    if apimachinery::meta::annotation(old, "rbac.authorization.kubernetes.io/autoupdate")
        == Some("false")
    {
        return object;
    }
    for field in ["labels", "annotations"] {
        for (key, value) in wanted["metadata"][field].members() {
            object.set_at(&["metadata", field, key], value.clone());
        }
    }
    if let Some(rules) = object.get_mut("rules").and_then(Value::as_array_mut) {
        rules.retain(|rule| !retired.contains(rule));
    }
    // The rules of an aggregated role belong to the controller.
    let lists =
        if wanted.has("aggregationRule") { &["subjects"][..] } else { &["rules", "subjects"] };
    for list in lists {
        let mut items = object[*list].items().to_vec();
        let missing = wanted[*list].items().iter().filter(|item| !items.contains(item)).cloned();
        let missing: Vec<Value> = missing.collect();
        if !missing.is_empty() {
            items.extend(missing);
            object.set(list, Value::Array(items));
        }
    }
    object
}

fn cidr(api: &Api) -> Value {
    let mut object = head("networking.k8s.io/v1", "ServiceCIDR", "", "kubernetes");
    let ranges = std::iter::once(api.network.range).chain(api.network.second);
    let ranges = ranges.map(|range| range.to_string().into()).collect();
    object.set_at(&["spec", "cidrs"], Value::Array(ranges));
    object
}

/// Since when the use of tokens in Secrets is written down: upstream's controller, which removes unused ones, asks.
fn tracking(api: &Api) -> Value {
    let name = "kube-apiserver-legacy-service-account-token-tracking";
    let mut object = head("v1", "ConfigMap", "kube-system", name);
    object.set_at(&["data", "since"], api.clock.now().strftime("%Y-%m-%d").to_string());
    object
}

/// An object with its type and name.
pub(crate) fn head(version: &str, kind: &str, namespace: &str, name: &str) -> Value {
    let mut object = Value::Object(Map::default());
    object.set("apiVersion", version);
    object.set("kind", kind);
    object.set_at(&["metadata", "name"], name);
    if !namespace.is_empty() {
        object.set_at(&["metadata", "namespace"], namespace);
    }
    object
}

fn service(api: &Api, advertised: SocketAddr) -> anyhow::Result<Value> {
    let mut object = head("v1", "Service", "default", "kubernetes");
    object.set_at(&["metadata", "labels", "component"], "apiserver");
    object.set_at(&["metadata", "labels", "provider"], "kubernetes");
    object.set_at(&["spec", "clusterIP"], api.network.first().to_string());
    let port = format!(
        r#"[{{"name":"https","port":443,"protocol":"TCP","targetPort":{}}}]"#,
        advertised.port()
    );
    object.set_at(&["spec", "ports"], parse(&port)?);
    Ok(object)
}

/// Creates an object, or makes the one there the same.
pub(crate) async fn replace(api: &Arc<Api>, object: Value) -> anyhow::Result<()> {
    ensure(api, object.clone()).await?;
    let request = request(api, &object)?;
    let change = |old: Option<&Value>| {
        let mut wanted = object.clone();
        if let Some(metadata) = old.and_then(|o| o.get("metadata")) {
            wanted.set("metadata", metadata.clone());
        }
        Ok(Change::to(wanted))
    };
    let options = options();
    let track = Track::Update(&options);
    api.modify(&request, change, &track, false)
        .await
        .map_err(|error| anyhow::anyhow!("{}: {error}", request.name))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_get_back_what_they_lost_and_keep_what_they_gained() {
        let object = |text: &str| parse(text).unwrap();
        let wanted = object(
            r#"{"metadata":{"labels":{"a":"b"}},"rules":[{"verbs":["get"]},{"verbs":["list"]}]}"#,
        );
        let cases = [
            (r#"{"metadata":{},"rules":[{"verbs":["get"]}]}"#, "b", 2),
            (
                r#"{"metadata":{},"rules":[{"verbs":["get"]},{"verbs":["list"]},{"verbs":["*"]}]}"#,
                "b",
                3,
            ),
            (
                r#"{"metadata":{"annotations":{"rbac.authorization.kubernetes.io/autoupdate":"false"}},"rules":[]}"#,
                "",
                0,
            ),
        ];
        for (old, label, rules) in cases {
            let restored = restored(&object(old), &wanted, &[]);
            assert_eq!(restored["metadata"]["labels"]["a"].text(), label, "{old}");
            assert_eq!(restored["rules"].items().len(), rules, "{old}");
        }
    }
}

//! Custom resources: follows the definitions, keeps the catalog in step with them, grants them their names, and
//! deletes the objects of those that go.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api::apiextensions::naming;
use api::catalog::Resource;
use apimachinery::error::ApiError;
use apimachinery::value::Value;
use daemon::Context;

use crate::registry::Api;
use crate::request::{Action, Body, DeleteOptions, FieldValidation, Format, Request, WriteOptions};
use crate::storage::cacher::Found;
use crate::storage::cacher::entry::Entry;

pub(crate) const SHELF: &str = "apiextensions.k8s.io/customresourcedefinitions";
const QUEUE: &str = "crdEstablishing";
const MANAGER: &str = "kube-apiserver";
/// When what failed is tried again.
const RETRY: Duration = Duration::from_secs(1);
/// How long a request waits for the catalog.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);
/// When objects that were asked to go are looked at again, if nothing is heard of them.
const LOOK_AGAIN: Duration = Duration::from_secs(10);

/// A definition, read once for each change of its own: schemas are large, and a cluster has hundreds.
struct Definition {
    entry: Arc<Entry>,
    /// The object without its versions, which hold the schemas.
    outline: Value,
    rows: Vec<Resource>,
}

impl Definition {
    fn read(entry: Arc<Entry>) -> Self {
        let mut outline = entry.parse();
        let rows = api::apiextensions::resources(&outline);
        outline.remove_at(&["spec", "versions"]);
        Self { entry, outline, rows }
    }
}

/// Reads the definitions there are, and follows them as a part of the daemon.
pub(crate) fn start(api: &Arc<Api>, ctx: &Context) {
    let mut definitions = refresh(api, Vec::new());
    let (api, ctx) = (api.clone(), ctx.clone());
    let tasks = ctx.tasks.clone();
    tasks.part("custom resources", async move {
        let mut changed = api.cache.shelf(SHELF).follow();
        let mut emptying: BTreeSet<String> = BTreeSet::new();
        loop {
            definitions = refresh(&api, definitions);
            api.metrics.queued(QUEUE, 1);
            let settled = settle(&api, &definitions).await;
            api.metrics.queued(QUEUE, 0);
            emptying.retain(|uid| {
                definitions.iter().any(|d| apimachinery::meta::uid(&d.outline) == uid)
            });
            for definition in definitions.iter().filter(|d| goes(&d.outline)) {
                // Each is emptied by a task of its own, which ends when the definition is gone.
                if emptying.insert(apimachinery::meta::uid(&definition.outline).to_owned()) {
                    empty(&api, &ctx, definition.entry.parse());
                }
            }
            tokio::select! {
                () = ctx.shutdown.cancelled() => return Ok(()),
                more = changed.changed() => if more.is_err() { return Ok(()) },
                () = tokio::time::sleep(RETRY), if !settled => {}
            }
        }
    });
}

/// Waits until the catalog shows all definitions that a client can have seen here: who has heard that one is established uses it
/// at once.
pub(crate) async fn catch_up(api: &Api) {
    reach(api, api.cache.shelf(SHELF).changed()).await;
}

/// Waits until the catalog shows the definitions as they were at `revision`, or later.
pub(crate) async fn reach(api: &Api, revision: i64) {
    let mut defined = api.defined.subscribe();
    // After that the catalog answers as it is.
    let _late = tokio::time::timeout(CATCH_UP_MAX, defined.wait_for(|at| *at >= revision)).await;
}

/// Whether a definition waits for its objects to be gone.
fn goes(definition: &Value) -> bool {
    apimachinery::meta::deletion_timestamp(definition).is_some()
        && apimachinery::meta::finalizers(definition).any(|f| f == naming::CLEANUP)
}

/// The definitions on a shelf; those that are `known` and have not changed are not read again.
fn reread(found: Found, known: Vec<Definition>) -> Vec<Definition> {
    let mut known: HashMap<_, _> = known.into_iter().map(|d| (Arc::as_ptr(&d.entry), d)).collect();
    let each = found.into_iter().map(|(_, entry)| {
        known.remove(&Arc::as_ptr(&entry)).unwrap_or_else(|| Definition::read(entry))
    });
    each.collect()
}

fn refresh(api: &Api, known: Vec<Definition>) -> Vec<Definition> {
    let (found, changed) = api.cache.shelf(SHELF).snapshot("", "");
    let definitions = reread(found, known);
    let rows: Vec<_> = definitions.iter().flat_map(|d| &d.rows).cloned().collect();
    let catalog = api.catalog.load().with_custom(rows);
    api.catalog.store(Arc::new(catalog));
    api.defined.send_replace(changed);
    definitions
}

/// The row of the definitions themselves.
pub(crate) fn resource(api: &Api) -> Arc<Resource> {
    api.resource("apiextensions.k8s.io", "v1", "customresourcedefinitions")
}

/// Grants names, the oldest definition first. Whether that worked; another writer's change comes back as a change.
async fn settle(api: &Api, definitions: &[Definition]) -> bool {
    let mut by_age: Vec<&Definition> = definitions.iter().collect();
    by_age.sort_by_cached_key(|d| d.outline["metadata"]["creationTimestamp"].text().to_owned());
    let mut all: Vec<Value> = by_age.iter().map(|d| d.outline.clone()).collect();
    let mut worked = true;
    for (i, definition) in by_age.into_iter().enumerate() {
        let Some(new) = naming::settled(&all[i], &all, api.clock.now()) else { continue };
        let mut whole = definition.entry.parse();
        whole.set("status", new["status"].clone());
        match write(api, &resource(api), &whole, "status").await {
            Ok(()) => all[i] = new,
            Err(ApiError::Conflict { .. } | ApiError::NotFound { .. }) => {}
            Err(error) => {
                tracing::warn!(definition = apimachinery::meta::name(&new), %error, "cannot settle names");
                worked = false;
            }
        }
    }
    worked
}

/// Deletes all objects of a definition, waits until they are gone, and lets the definition go.
fn empty(api: &Arc<Api>, ctx: &Context, definition: Value) {
    let (api, shutdown) = (api.clone(), ctx.shutdown.clone());
    ctx.tasks.job(async move {
        let name = apimachinery::meta::name(&definition).to_owned();
        let work = async {
            while let Err(error) = empty_now(&api, &definition).await {
                tracing::warn!(definition = name, %error, "cannot delete its objects; trying again");
                tokio::time::sleep(RETRY).await;
            }
        };
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = work => tracing::info!(definition = name, "all its objects are gone"),
        }
    });
}

async fn empty_now(api: &Api, definition: &Value) -> Result<(), ApiError> {
    let key = apimachinery::meta::name(definition).to_owned();
    let doing = ("InstanceDeletionInProgress", "CustomResource deletion is in progress");
    change(api, &key, "status", |new| naming::terminating(new, true, doing, api.clock.now()))
        .await?;
    let row = api::apiextensions::stored(definition).filter(|row| !api.catalog.load().shadows(row));
    if let Some(row) = row.map(Arc::new) {
        let shelf = api.shelf(&row);
        let mut changed = shelf.follow();
        loop {
            let left = shelf.list("", "");
            if left.is_empty() {
                break;
            }
            for (_, entry) in &left {
                delete(api, &row, &entry.parse()).await?;
            }
            // Those with finalizers stay until somebody else is done with them.
            if !shelf.list("", "").is_empty() {
                drop(tokio::time::timeout(LOOK_AGAIN, changed.changed()).await);
            }
        }
    }
    let done = ("InstanceDeletionCompleted", "removed all instances");
    change(api, &key, "status", |new| naming::terminating(new, false, done, api.clock.now()))
        .await?;
    change(api, &key, "", |new| {
        let left =
            apimachinery::meta::finalizers(new).filter(|f| *f != naming::CLEANUP).map(Value::from);
        let left: Vec<Value> = left.collect();
        apimachinery::meta::set(new, "finalizers", left);
    })
    .await
}

/// Deletes an object that may be gone already.
pub(crate) async fn delete(api: &Api, row: &Arc<Resource>, object: &Value) -> Result<(), ApiError> {
    if apimachinery::meta::deletion_timestamp(object).is_some() {
        return Ok(());
    }
    let action = Action::Delete(DeleteOptions::default());
    let (namespace, name) =
        (apimachinery::meta::namespace(object), apimachinery::meta::name(object));
    match api.run(&Request::own(row.clone(), "", (namespace, name), action)).await {
        Ok(_) | Err(ApiError::NotFound { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Changes a definition as it is now, again if somebody else changes it meanwhile; one that is gone is left so.
async fn change(
    api: &Api,
    name: &str,
    subresource: &str,
    how: impl Fn(&mut Value),
) -> Result<(), ApiError> {
    let resource = resource(api);
    loop {
        let Some(entry) = api.stored(&resource, "", name).await? else { return Ok(()) };
        let mut new = crate::registry::list::parsed(&resource, &entry);
        how(&mut new);
        match write(api, &resource, &new, subresource).await {
            Err(ApiError::Conflict { .. }) => {}
            Err(ApiError::NotFound { .. }) => return Ok(()),
            done => return done,
        }
    }
}

/// Writes an object of the server's own, or a part of it.
pub(crate) async fn write(
    api: &Api,
    row: &Arc<Resource>,
    object: &Value,
    subresource: &str,
) -> Result<(), ApiError> {
    let options = WriteOptions {
        manager: MANAGER.into(),
        manager_given: true,
        validation: FieldValidation::Ignore,
        ..WriteOptions::default()
    };
    let body = Body { bytes: object.to_bytes().into(), format: Format::Json };
    let action = Action::Update { body, options };
    let place = (apimachinery::meta::namespace(object), apimachinery::meta::name(object));
    api.run(&Request::own(row.clone(), subresource, place, action)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_definitions_that_changed_are_read_again() {
        let entry =
            |at: i64| Entry::new(br#"{"metadata":{},"spec":{"group":"g","versions":[]}}"#, at);
        let mut found: Found =
            ["a", "b", "c"].map(|name| (compact_str::CompactString::from(name), entry(1))).to_vec();
        let mut known = reread(found.clone(), Vec::new());
        for definition in &mut known {
            assert!(definition.outline.at(&["spec", "versions"]).is_none());
            definition.outline.set_at(&["spec", "group"], "kept");
        }
        found.truncate(2);
        found[1].1 = entry(2);
        let now = reread(found, known);
        let groups: Vec<&str> = now.iter().map(|d| d.outline["spec"]["group"].text()).collect();
        assert_eq!(groups, ["kept", "g"]);
    }
}

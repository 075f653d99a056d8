//! The storage version migrator (KEP-4192): rewrites every object of a resource in its current
//! storage version.
//!
//! The garbage collector, which watches all resources, signals changes. An interrupted migration
//! restarts from the beginning; objects that are already migrated cause no write.

use std::sync::Arc;
use std::time::Duration;

use client::client::Scope;
use client::plan::Op;
use client::{Action, Client, Error, Executor, Key, Kind, Patch, Plan, Subresource};
use daemon::{Backoff, Context};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use wire::apiserver as pb;

/// The API group of StorageVersionMigration.
pub(super) const GROUP: &str = "storagemigration.k8s.io";

/// Time allowed for all API servers to observe a CRD's new storage version.
const CRD_PROPAGATION_DELAY: Duration = Duration::from_secs(1);
/// How long after its creation a migration waits for its resource to be served, as upstream's does.
const DISCOVERY_TIMEOUT: SignedDuration = SignedDuration::from_mins(1);
const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// The fields of a StorageVersionMigration that the migrator reads.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Migration {
    metadata: ObjectMeta,
    spec: MigrationSpec,
    status: MigrationStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct MigrationSpec {
    resource: GroupResource,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct GroupResource {
    group: String,
    resource: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct MigrationStatus {
    conditions: Vec<MigrationCondition>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct MigrationCondition {
    #[serde(rename = "type")]
    type_: String,
    status: String,
}

/// The fields of a CustomResourceDefinition that the migrator reads.
#[derive(Debug, Deserialize)]
struct Crd {
    metadata: ObjectMeta,
    spec: CrdSpec,
}

#[derive(Debug, Deserialize)]
struct CrdSpec {
    versions: Vec<CrdVersion>,
}

#[derive(Debug, Deserialize)]
struct CrdVersion {
    name: String,
    #[serde(default)]
    storage: bool,
}

/// The progress of a migration.
#[derive(Debug)]
enum Progress {
    Started,
    /// The resource is not served, or cannot be patched. Its CRD may be about to appear.
    NotServed,
    /// All objects were rewritten. Holds the CRD as it was before the first write, or `None` for a
    /// built-in resource.
    Rewritten(Option<Box<Crd>>),
    /// The migration failed permanently, with this message.
    Failed(String),
}

/// Runs pending migrations whenever `changed` is notified, until `leading` is cancelled.
pub async fn run(
    client: Client,
    executor: Executor,
    ctx: Context,
    changed: Arc<Notify>,
    leading: CancellationToken,
) {
    let work = async {
        loop {
            changed.notified().await;
            let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
            loop {
                match migrate_all(&client, &executor, &ctx).await {
                    Ok(0) => break,
                    Ok(_) => {}
                    Err(error) => {
                        tracing::info!(%error, "storage version migration failed, will retry")
                    }
                }
                let _ = tokio::time::timeout(backoff.delay(), changed.notified()).await;
            }
        }
    };

    tokio::select! {
        () = leading.cancelled() => {}
        () = work => {}
    }
}

/// Runs all unfinished migrations, and returns how many of their resources are not served. A failure
/// does not block the others.
async fn migrate_all(client: &Client, executor: &Executor, ctx: &Context) -> Result<usize, Error> {
    let migrations = match client.list_raw(&migration_resource(), &Scope::default()).await {
        Err(error) if error.is_not_found() => return Ok(0),
        listed => listed?.0,
    };

    let mut failure = None;
    let mut not_served = 0;
    for object in migrations {
        let migration: Migration = decode(&object)?;
        if is_finished(&migration) {
            continue;
        }

        let started =
            executor.run(reconcile(&migration, &Progress::Started, ctx.clock.now())).await;
        let error = match rewrite_objects(client, &migration.spec.resource).await {
            Ok(progress) => {
                not_served += usize::from(matches!(progress, Progress::NotServed));
                executor.run(reconcile(&migration, &progress, ctx.clock.now())).await.error
            }
            Err(error) => Some(error),
        };
        failure = failure.or(started.error).or(error);
    }

    failure.map_or(Ok(not_served), Err)
}

/// Sends an empty patch to each object, serially to limit the load on the cluster.
async fn rewrite_objects(client: &Client, target: &GroupResource) -> Result<Progress, Error> {
    let GroupResource { group, resource } = target;
    let crd = match client.get_raw(&crd_resource(), "", &format!("{resource}.{group}")).await {
        Err(error) if error.is_not_found() => None,
        result => {
            let object = result?;
            let mut crd: Box<Crd> = decode(&object)?;
            crd.metadata.resource_version = Some(object.revision.to_string());
            Some(crd)
        }
    };
    tokio::time::sleep(CRD_PROPAGATION_DELAY).await;

    let Some(kind) = find_served_resource(client.resources().await?, group, resource) else {
        return Ok(Progress::NotServed);
    };

    let names_only = Scope { projection: vec!["metadata.name".into()], ..Scope::default() };
    for object in client.list_raw(&kind, &names_only).await?.0 {
        let key = Key::new(object.namespace, object.name);
        match client.patch_raw(&kind, &key, Patch::Merge(json!({}))).await {
            Err(error) if error.is_invalid() || error.code() == 403 => {
                return Ok(Progress::Failed(format!("{key}: {error}")));
            }
            Err(error) if !error.is_not_found() => return Err(error),
            _ => {}
        }
    }

    Ok(Progress::Rewritten(crd))
}

/// Plans the status updates for a migration's progress.
fn reconcile(migration: &Migration, progress: &Progress, now: Timestamp) -> Plan {
    let created = migration.metadata.creation_timestamp.as_ref();
    let is_new = created.is_some_and(|created| now.duration_since(created.0) < DISCOVERY_TIMEOUT);

    let (kind, reason, message) = match progress {
        Progress::NotServed if is_new => return Plan::new(),
        Progress::NotServed => (
            "Failed",
            "StorageVersionMigrationFailed",
            "the resource is not served, or cannot be patched",
        ),
        Progress::Started => ("Running", "StorageVersionMigrationInProgress", ""),
        Progress::Rewritten(_) => ("Succeeded", "StorageVersionMigrationSucceeded", ""),
        Progress::Failed(why) => ("Failed", "StorageVersionMigrationFailed", why.as_str()),
    };

    if is_finished(migration) || has_condition(migration, kind) {
        return Plan::new();
    }

    let condition = |kind: &str, status: &str| Condition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        last_transition_time: Time(now),
        observed_generation: None,
    };
    let mut conditions = vec![condition(kind, "True")];
    conditions.extend((kind != "Running").then(|| condition("Running", "False")));

    let trimmed = match progress {
        Progress::Rewritten(Some(crd)) => trim_stored_versions(crd),
        _ => None,
    };
    let meta = &migration.metadata;
    let patch = json!({"metadata": {"uid": meta.uid}, "status": {"conditions": conditions}});
    Plan::new().push_optional(trimmed).push(patch_status(migration_resource(), meta, patch))
}

/// Reduces the CRD's `storedVersions` to the storage version. If the CRD changed during the
/// migration, the patch conflicts and the migration restarts.
fn trim_stored_versions(crd: &Crd) -> Option<Action> {
    let stored = crd.spec.versions.iter().find(|version| version.storage)?;
    let patch = json!({
        "metadata": {"resourceVersion": crd.metadata.resource_version},
        "status": {"storedVersions": [stored.name]},
    });
    Some(patch_status(crd_resource(), &crd.metadata, patch))
}

/// Applies a merge patch to the status subresource of a cluster-scoped object.
fn patch_status(kind: Kind, meta: &ObjectMeta, patch: Value) -> Action {
    Action::from(Op::Patch {
        kind,
        key: Key::from_meta(meta),
        subresource: Some(Subresource::Status),
        patch: Patch::Merge(patch),
    })
}

/// Finds any patchable version of the resource. The API server converts to the storage version.
fn find_served_resource(
    resources: Vec<pb::ResourceKind>,
    group: &str,
    resource: &str,
) -> Option<Kind> {
    let resources = resources
        .into_iter()
        .filter(|discovered| discovered.verbs.iter().any(|verb| verb == "patch"));
    let served = resources
        .filter_map(|discovered| discovered.resource)
        .find(|r| r.group == group && r.resource == resource)?;
    Some(Kind { group: served.group, version: served.version, resource: served.resource })
}

fn is_finished(migration: &Migration) -> bool {
    has_condition(migration, "Succeeded") || has_condition(migration, "Failed")
}

fn has_condition(migration: &Migration, condition: &str) -> bool {
    migration.status.conditions.iter().any(|c| c.type_ == condition && c.status == "True")
}

fn decode<T: DeserializeOwned>(object: &pb::Object) -> Result<T, Error> {
    client::json::from_slice(&object.json).map_err(|error| Error::Codec(error.to_string()))
}

fn migration_resource() -> Kind {
    Kind { group: GROUP.into(), version: "v1".into(), resource: "storageversionmigrations".into() }
}

fn crd_resource() -> Kind {
    Kind {
        group: "apiextensions.k8s.io".into(),
        version: "v1".into(),
        resource: "customresourcedefinitions".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has_condition(migration: &Value, condition: &str) -> bool {
        super::has_condition(&Migration::deserialize(migration).unwrap(), condition)
    }

    fn patches(migration: &Value, progress: &Progress) -> Vec<Value> {
        let patch = |action: Action| match action.op {
            Op::Patch { patch: Patch::Merge(patch), .. } => patch,
            other => panic!("{other:?}"),
        };

        reconcile(&Migration::deserialize(migration).unwrap(), progress, Timestamp::UNIX_EPOCH)
            .actions
            .into_iter()
            .map(patch)
            .collect()
    }

    #[test]
    fn stored_versions_are_trimmed_before_success() {
        let versions = json!([{"name": "v1", "storage": false}, {"name": "v2", "storage": true}]);
        let crd = json!({"metadata": {"resourceVersion": "7"}, "spec": {"versions": versions}});
        let migrations =
            patches(&json!({}), &Progress::Rewritten(client::json::from_value(crd).unwrap()));

        assert_eq!(
            migrations[0],
            json!({"metadata": {"resourceVersion": "7"}, "status": {"storedVersions": ["v2"]}})
        );

        assert!(has_condition(&migrations[1], "Succeeded"));
    }

    #[test]
    fn failure_is_reported_without_trimming() {
        let migrations = patches(&json!({}), &Progress::Failed("why".into()));
        assert_eq!(migrations.len(), 1);
        assert!(has_condition(&migrations[0], "Failed"));
        assert_eq!(migrations[0]["status"]["conditions"][0]["message"], "why");
    }

    #[test]
    fn migration_waits_a_minute_for_its_resource() {
        let created_at = |time: &str| json!({"metadata": {"creationTimestamp": time}});
        assert!(patches(&created_at("1969-12-31T23:59:01Z"), &Progress::NotServed).is_empty());

        let migrations = patches(&created_at("1969-12-31T23:59:00Z"), &Progress::NotServed);
        assert!(has_condition(&migrations[0], "Failed"));
    }

    proptest::proptest! {
        #[test]
        fn migration_converges_and_keeps_first_outcome(steps in proptest::array::uniform6(0..3_usize)) {
            let migrations = [Progress::Started, Progress::Rewritten(None), Progress::Failed(String::new())];
            let mut migration = json!({});
            let mut state = 0;
            for step in steps {
                migration = patches(&migration, &migrations[step]).pop().unwrap_or(migration);
                assert!(patches(&migration, &migrations[step]).is_empty());
                state = if state == 0 { step } else { state };
                let conditions = ["Running", "Succeeded", "Failed"].map(|kind| has_condition(&migration, kind));
                assert_eq!(conditions, [state == 0, state == 1, state == 2]);
            }
        }
    }
}

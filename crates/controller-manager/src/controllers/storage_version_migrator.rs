//! The storage version migrator (KEP-4192): writes every object of a resource anew, so that none is left in an old version.
//!
//! A cluster has the kind only once `docs/examples/storage-version-migrations.yaml` is applied. Nothing is watched here: the
//! garbage collector sees all kinds and tells of this one. Nothing is remembered either: an interrupted migration begins
//! again, and what is in the storage version already costs no write.

use std::sync::Arc;
use std::time::Duration;

use client::client::Scope;
use client::plan::Op;
use client::{Action, Client, Error, Executor, Key, Kind, Patch, Plan};
use daemon::{Backoff, Context};
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use wire::apiserver as pb;

/// The group of StorageVersionMigrations.
pub(super) const GROUP: &str = "storagemigration.k8s.io";
/// How long API servers are given to hear of a definition's new storage version.
const DEFINITION_SPREADS: Duration = Duration::from_secs(1);
const RETRY_FIRST: Duration = Duration::from_millis(200);
const RETRY_MOST: Duration = Duration::from_secs(30);

/// How far a migration has come.
#[derive(Debug)]
enum Progress {
    Begun,
    /// All objects are rewritten. With the resource's definition as it was before the first of them; null if it is built in.
    Rewritten(Value),
    /// Why trying again is of no use.
    Failed(String),
}

/// Migrates whenever a migration has `changed`, until `leading` ends.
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
            let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MOST);
            while let Err(error) = migrate_all(&client, &executor, &ctx).await {
                tracing::info!(%error, "could not migrate, trying again");
                tokio::time::sleep(backoff.delay()).await;
            }
        }
    };
    tokio::select! {
        () = leading.cancelled() => {}
        () = work => {}
    }
}

/// One that fails holds up no other.
async fn migrate_all(client: &Client, executor: &Executor, ctx: &Context) -> Result<(), Error> {
    let all = match client.list_raw(&migrations(), &Scope::default()).await {
        Err(error) if error.is_not_found() => return Ok(()),
        listed => listed?.0,
    };
    let mut failure = None;
    for object in all {
        let migration = read(&object)?;
        if is_over(&migration) {
            continue;
        }
        let begun = executor.run(reconcile(&migration, &Progress::Begun, ctx.clock.now())).await;
        let error = match rewrite(client, &migration["spec"]["resource"]).await {
            Ok(progress) => {
                executor.run(reconcile(&migration, &progress, ctx.clock.now())).await.error
            }
            Err(error) => Some(error),
        };
        failure = failure.or(begun.error).or(error);
    }
    failure.map_or(Ok(()), Err)
}

/// Sends each object an empty patch, one at a time so that the cluster goes on with its work.
async fn rewrite(client: &Client, of: &Value) -> Result<Progress, Error> {
    let (group, resource) = (text(&of["group"]), text(&of["resource"]));
    let definition = match client.get_raw(&definitions(), "", &format!("{resource}.{group}")).await
    {
        Err(error) if error.is_not_found() => Value::Null,
        found => read(&found?)?,
    };
    tokio::time::sleep(DEFINITION_SPREADS).await;
    let Some(kind) = served(client.resources().await?, group, resource) else {
        return Ok(Progress::Failed("the resource is not served, or cannot be patched".into()));
    };
    let names = Scope { projection: vec!["metadata.name".into()], ..Scope::default() };
    for object in client.list_raw(&kind, &names).await?.0 {
        let key = Key::new(object.namespace, object.name);
        match client.patch_raw(&kind, &key, "", Patch::Merge(json!({}))).await {
            Err(error) if error.is_invalid() || error.code() == 403 => {
                return Ok(Progress::Failed(format!("{key}: {error}")));
            }
            Err(error) if !error.is_not_found() => return Err(error),
            _ => {}
        }
    }
    Ok(Progress::Rewritten(definition))
}

/// What to write down of a migration that has come so far.
fn reconcile(migration: &Value, progress: &Progress, now: Timestamp) -> Plan {
    let (kind, reason, message) = match progress {
        Progress::Begun => ("Running", "StorageVersionMigrationInProgress", ""),
        Progress::Rewritten(_) => ("Succeeded", "StorageVersionMigrationSucceeded", ""),
        Progress::Failed(why) => ("Failed", "StorageVersionMigrationFailed", why.as_str()),
    };
    if is_over(migration) || has(migration, kind) {
        return Plan::new();
    }
    let at = apimachinery::time::format(now).to_string();
    let condition = |kind: &str, status: &str| json!({"type": kind, "status": status, "reason": reason, "message": message, "lastTransitionTime": at});
    let mut conditions = vec![condition(kind, "True")];
    conditions.extend((kind != "Running").then(|| condition("Running", "False")));
    let trimmed =
        if let Progress::Rewritten(definition) = progress { trim(definition) } else { None };
    Plan::new().maybe(trimmed).push(status(
        migrations(),
        migration,
        "uid",
        json!({"conditions": conditions}),
    ))
}

/// Leaves only the storage version in `storedVersions`. If the definition has changed meanwhile, objects may be in any
/// version: then this is a conflict, and the migration begins again.
fn trim(definition: &Value) -> Option<Action> {
    let stored =
        definition["spec"]["versions"].as_array()?.iter().find(|v| v["storage"] == true)?;
    Some(status(
        definitions(),
        definition,
        "resourceVersion",
        json!({"storedVersions": [stored["name"]]}),
    ))
}

/// Merges into the status of `object`, if the field `same` of its metadata still is the same.
fn status(kind: Kind, object: &Value, same: &str, status: Value) -> Action {
    let meta = &object["metadata"];
    let patch = Patch::Merge(json!({"metadata": {same: meta[same]}, "status": status}));
    Action::from(Op::Patch {
        kind,
        key: Key::new("", text(&meta["name"])),
        subresource: "status".into(),
        patch,
    })
}

/// Any version will do: the API server converts.
fn served(rows: Vec<pb::ResourceKind>, group: &str, resource: &str) -> Option<Kind> {
    let rows = rows.into_iter().filter(|row| row.verbs.iter().any(|verb| verb == "patch"));
    let found =
        rows.filter_map(|row| row.resource).find(|r| r.group == group && r.resource == resource)?;
    Some(Kind { group: found.group, version: found.version, resource: found.resource })
}

fn is_over(migration: &Value) -> bool {
    has(migration, "Succeeded") || has(migration, "Failed")
}

fn has(migration: &Value, condition: &str) -> bool {
    let mut all = migration["status"]["conditions"].as_array().into_iter().flatten();
    all.any(|c| c["type"] == condition && c["status"] == "True")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn read(object: &pb::Object) -> Result<Value, Error> {
    let mut value: Value =
        serde_json::from_slice(&object.json).map_err(|e| Error::Codec(e.to_string()))?;
    value["metadata"]["resourceVersion"] = object.revision.to_string().into();
    Ok(value)
}

fn migrations() -> Kind {
    Kind {
        group: GROUP.into(),
        version: "v1beta1".into(),
        resource: "storageversionmigrations".into(),
    }
}

fn definitions() -> Kind {
    Kind {
        group: "apiextensions.k8s.io".into(),
        version: "v1".into(),
        resource: "customresourcedefinitions".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patches(migration: &Value, progress: &Progress) -> Vec<Value> {
        let patch = |action: Action| match action.op {
            Op::Patch { patch: Patch::Merge(patch), .. } => patch,
            other => panic!("{other:?}"),
        };
        reconcile(migration, progress, Timestamp::UNIX_EPOCH)
            .actions
            .into_iter()
            .map(patch)
            .collect()
    }

    #[test]
    fn an_unchanged_definition_is_trimmed_before_success_is_told() {
        let versions = json!([{"name": "v1", "storage": false}, {"name": "v2", "storage": true}]);
        let definition =
            json!({"metadata": {"resourceVersion": "7"}, "spec": {"versions": versions}});
        let all = patches(&json!({}), &Progress::Rewritten(definition));
        assert_eq!(
            all[0],
            json!({"metadata": {"resourceVersion": "7"}, "status": {"storedVersions": ["v2"]}})
        );
        assert!(has(&all[1], "Succeeded"));
    }

    #[test]
    fn a_failure_says_why_and_trims_nothing() {
        let all = patches(&json!({}), &Progress::Failed("why".into()));
        assert_eq!(all.len(), 1);
        assert!(has(&all[0], "Failed"));
        assert_eq!(all[0]["status"]["conditions"][0]["message"], "why");
    }

    proptest::proptest! {
        #[test]
        fn a_migration_settles_and_keeps_its_first_end(steps in proptest::array::uniform6(0..3_usize)) {
            let all = [Progress::Begun, Progress::Rewritten(Value::Null), Progress::Failed(String::new())];
            let (mut migration, mut state) = (json!({}), 0);
            for step in steps {
                migration = patches(&migration, &all[step]).pop().unwrap_or(migration);
                assert!(patches(&migration, &all[step]).is_empty());
                state = if state == 0 { step } else { state };
                let told = ["Running", "Succeeded", "Failed"].map(|kind| has(&migration, kind));
                assert_eq!(told, [state == 0, state == 1, state == 2]);
            }
        }
    }
}

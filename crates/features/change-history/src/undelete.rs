//! Recreates a deleted object together with what was deleted because of it: the contents of a
//! namespace, or the objects that it controlled.
//!
//! Each object is recreated and gets a new UID. A Namespace or PersistentVolumeClaim names its
//! former UID in an annotation, for which the cluster gives it its history and data back.

use std::collections::BTreeSet;

use apimachinery::history::{UNDELETED_FROM_ANNOTATION, former_uids, is_replica_resource};
use apimachinery::meta;
use apimachinery::value::Value;
use client::client::Scope;
use client::{Client, Key, Kind};
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim};
use revival::{OnFailure, Outcome, Restoration, Source, Stage};
use shell::command;
use tenancy::rbac::{Binding, RevivalRisk};
use wire::apiserver::change::Operation;
use wire::apiserver::{Change, ListChangesRequest, ObjectKey, gap};

use super::{
    Diff, History, HistoryError, OnConflict, display_name, irreversible, key_of, kind_of,
    object_of, parse,
};

/// The cluster publishes this in every namespace.
const ROOT_CA_CONFIG_MAP: &str = "configmap/kube-root-ca.crt";

/// The objects to recreate.
#[derive(Debug)]
pub struct Undelete {
    /// In the order of their creation.
    pub objects: Vec<Restoration>,
    /// For each object that stays deleted, its name and why.
    pub skipped: Vec<String>,
    /// For each object whose dry run has failed, its name and why. That is no proof that it will
    /// fail, because a policy or a webhook may need one of the other objects.
    pub rejected: Vec<String>,
    /// Adds every line of the object whose deletion is undone.
    pub diff: Diff,
    on_conflict: OnConflict,
    /// How many of the skipped objects are RoleBindings on which the user must decide.
    undecided_bindings: usize,
}

pub(super) fn is_namespace_deletion(change: &Change) -> bool {
    let ObjectKey { group, resource, .. } = object_of(change);
    change.operation() == Operation::Delete && group.is_empty() && resource == "namespaces"
}

fn is_replica(change: &Change) -> bool {
    let ObjectKey { group, resource, .. } = object_of(change);
    !change.controller.is_empty() && is_replica_resource(&group, &resource)
}

impl Undelete {
    pub(super) async fn plan(
        history: &History,
        root: &Change,
        on_conflict: OnConflict,
    ) -> Result<Self, HistoryError> {
        let first = restoration_of(root)?;
        if is_replica(root) {
            let reason = format!("{} replaces it. Undelete that, if it is gone", root.controller);
            return Err(irreversible(root, reason));
        }
        match first.obstacle() {
            Some(_) if first.has_finished() && on_conflict == OnConflict::Force => {}
            Some(reason) if first.has_finished() => {
                return Err(irreversible(root, format!("it {reason}. To run it, add --force")));
            }
            Some(reason) => return Err(irreversible(root, format!("it {reason}"))),
            None => {}
        }
        check_name_is_free(&first, &history.client, root).await?;

        let diff = Diff::between(&Value::Null, &first.manifest());
        let mut plan = Self {
            objects: vec![first],
            skipped: Vec::new(),
            rejected: Vec::new(),
            diff,
            on_conflict,
            undecided_bindings: 0,
        };
        for change in deleted_with(history, root, on_conflict).await? {
            let change = history.get(change.id, change.object).await?;
            if !change.unreadable.is_empty() {
                let reason = format!("{}: {}", display_name(&change), change.unreadable);
                match on_conflict {
                    OnConflict::Fail => return Err(irreversible(root, reason)),
                    OnConflict::Force => plan.skipped.push(reason),
                }
                continue;
            }

            // The history names a controller only by its name, which a later one may have too.
            let object = restoration_of(&change)?;
            let controller = meta::controller(&object.saved).map(|owner| owner["uid"].text());
            let is_owner =
                |restoration: &Restoration| Some(meta::uid(&restoration.saved)) == controller;
            if !is_namespace_deletion(root) && !plan.objects.iter().any(is_owner) {
                continue;
            }

            match object.obstacle() {
                Some(reason) => plan.skipped.push(format!("{} {reason}", object.name)),
                None => plan.objects.push(object),
            }
        }

        if is_namespace_deletion(root) {
            let checked = plan.skip_risky_bindings(&history.client).await;
            checked.map_err(|error| unchecked(root, error))?;
        }

        if on_conflict == OnConflict::Fail {
            let is_planned = |key: &Key| {
                let mut planned = plan.objects.iter();
                planned.any(|restoration| {
                    restoration.key == *key && restoration.kind.resource == "persistentvolumeclaims"
                })
            };
            check_claims(history, root, &plan.objects[0].saved, is_planned).await?;
        }

        let mut dry_run = history.client.dry_run();
        plan.objects[0].check(&mut dry_run).await?;
        revival::sort(&mut plan.objects);
        plan.check_contents(root, dry_run).await?;
        Ok(plan)
    }

    /// Records which of the objects that were deleted with `root` the API server rejects in a dry run.
    async fn check_contents(
        &mut self,
        root: &Change,
        mut dry_run: Client,
    ) -> Result<(), HistoryError> {
        for object in self.objects.iter().filter(|object| meta::uid(&object.saved) != root.uid) {
            match object.check(&mut dry_run).await {
                Err(error) if error.is_unavailable() => return Err(error.into()),
                // A dry run cannot assume the Role of a binding.
                Err(error) if error.is_not_found() && is_role_binding(object) => {}
                Err(error) => self.rejected.push(format!("{}: {error}", object.name)),
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Leaves out the RoleBindings that `access grant` could not see while they were deleted.
    async fn skip_risky_bindings(&mut self, client: &Client) -> Result<(), client::Error> {
        if !self.objects.iter().any(is_role_binding) {
            return Ok(());
        }

        // The deleted namespace comes back as confined as it was.
        let (mut namespaces, _) = client.list::<Namespace>(&Scope::default()).await?;
        namespaces.extend(client::json::from_slice(&self.objects[0].saved.to_bytes()));
        for object in std::mem::take(&mut self.objects) {
            match revival_risk(&object, client, &namespaces).await? {
                Some(risk @ RevivalRisk::IsGrant) => {
                    self.skipped.push(format!("{} {risk}", object.name))
                }
                Some(risk) => {
                    self.undecided_bindings += 1;
                    let Key { namespace, name } = &object.key;
                    let undelete =
                        command!("ironclad undelete -n {} rolebinding/{}", namespace, name);
                    self.skipped.push(format!(
                        "{} {risk}. Its subjects get it back only if you then run {}",
                        object.name,
                        undelete.in_sentence()
                    ));
                }
                None => self.objects.push(object),
            }
        }
        Ok(())
    }

    pub(super) async fn apply(
        &self,
        client: &Client,
        report: impl FnMut(&Restoration, &Outcome),
    ) -> Result<(), HistoryError> {
        let on_failure = match self.on_conflict {
            OnConflict::Fail => OnFailure::Stop,
            OnConflict::Force => OnFailure::GoOn,
        };
        revival::revive(client, &self.objects, on_failure, report).await.map_err(|error| {
            match error {
                revival::Error::Api(error) if error.is_unavailable() => {
                    HistoryError::Interrupted(error)
                }
                revival::Error::Api(error) => error.into(),
                revival::Error::Incomplete { failures, .. } => HistoryError::Incomplete(failures),
            }
        })?;

        if self.undecided_bindings > 0 && self.on_conflict == OnConflict::Fail {
            return Err(HistoryError::BindingsLeftOut(self.undecided_bindings));
        }
        Ok(())
    }
}

/// Returns the deletion of each object that was deleted because of `root`, without versions.
async fn deleted_with(
    history: &History,
    root: &Change,
    on_conflict: OnConflict,
) -> Result<Vec<Change>, HistoryError> {
    /// How far the clocks of two API servers may differ.
    const CLOCK_SKEW_MILLIS: i64 = 60_000;

    let is_namespace = is_namespace_deletion(root);
    let Key { namespace, name } = key_of(root);
    let namespace = if is_namespace { name } else { namespace };
    let request = ListChangesRequest {
        object: Some(ObjectKey { namespace, ..ObjectKey::default() }),
        since_millis: root.time_millis - CLOCK_SKEW_MILLIS,
        automatic: true,
        deletions: true,
        ..ListChangesRequest::default()
    };
    let listed = history.list(request).await?;

    // The size limit drops the namespace's own deletion before those of its contents.
    let mut gaps = listed.gaps.iter().filter(|gap| gap.cause() != gap::Cause::SizeLimit);
    if is_namespace
        && on_conflict == OnConflict::Fail
        && gaps.any(|gap| gap.until_millis > root.time_millis)
    {
        let reason = "the history has a gap since then, so some objects may stay deleted. See \
                      'ironclad history', and add --force to restore the others";
        return Err(irreversible(root, reason));
    }

    let is_same_namespace = |change: &Change| change.namespace_uid == root.namespace_uid;
    let mut candidates = listed.changes;
    candidates.retain(|change| {
        change.id > root.id && (is_same_namespace(change) || !change.former_namespace)
    });

    if is_namespace {
        // An object that was deleted again after an earlier undelete stays deleted.
        let mut seen = BTreeSet::new();
        candidates.retain(|change| seen.insert((display_name(change), key_of(change))));
    } else {
        candidates = dependents(root, candidates);
    }

    candidates.retain(is_same_namespace);
    candidates.retain(|change| !is_replica(change) && display_name(change) != ROOT_CA_CONFIG_MAP);
    Ok(candidates)
}

/// Fails if `object` is a StatefulSet that would replace a deleted claim with an empty one.
/// `is_settled` says which claims the caller restores, or does not need.
pub(super) async fn check_claims(
    history: &History,
    change: &Change,
    object: &Value,
    is_settled: impl Fn(&Key) -> bool,
) -> Result<(), HistoryError> {
    if meta::type_meta(object) != ("apps/v1", "StatefulSet") {
        return Ok(());
    }

    let claims = Kind::of::<PersistentVolumeClaim>();
    let namespace = key_of(change).namespace;
    let resource = claims.resource.clone();
    let request = ListChangesRequest {
        object: Some(ObjectKey { resource, namespace, ..ObjectKey::default() }),
        automatic: true,
        deletions: true,
        ..ListChangesRequest::default()
    };

    for deletion in history.list(request).await?.changes {
        let key = key_of(&deletion);
        if deletion.former_namespace || !uses_claim(object, &key.name) || is_settled(&key) {
            continue;
        }

        let current = history.client.get_raw(&claims, &key.namespace, &key.name).await;
        let is_gone = match current {
            Ok(claim) => meta::deletion_timestamp(&parse(&claim.json)?).is_some(),
            Err(error) => error.is_not_found(),
        };

        if is_gone {
            let reason = format!(
                "a pod would start on a new, empty volume, because its claim was deleted. First \
                 run {}, or add --force",
                command!("ironclad undelete -n {} pvc/{}", key.namespace, key.name).in_sentence()
            );
            return Err(irreversible(change, reason));
        }
    }
    Ok(())
}

/// Explains why the user needs a permission that the writes themselves do not.
fn unchecked(change: &Change, error: client::Error) -> HistoryError {
    if !error.is_forbidden() {
        return error.into();
    }
    irreversible(
        change,
        format!("cannot check whether a deployer would gain rights: {error}. Ask an administrator"),
    )
}

/// Returns whether one of a StatefulSet's replicas has the claim `name`.
pub(super) fn uses_claim(set: &Value, name: &str) -> bool {
    let spec = &set["spec"];
    let first = spec["ordinals"]["start"].as_int().unwrap_or(0);
    let ordinals = first..first + spec["replicas"].as_int().unwrap_or(1);

    spec["volumeClaimTemplates"].items().iter().any(|template| {
        let ordinal = name.strip_prefix(&format!("{}-{}-", meta::name(template), meta::name(set)));
        ordinal
            .and_then(|ordinal| ordinal.parse().ok())
            .is_some_and(|ordinal| ordinals.contains(&ordinal))
    })
}

/// Selects the objects that the garbage collector deleted because `owner` controlled them, directly
/// or not. `deletions` are newest first, and the result is oldest first.
///
/// Later objects of the same name belonged to a later owner.
fn dependents(owner: &Change, deletions: Vec<Change>) -> Vec<Change> {
    let as_controller = |change: &Change| format!("{}/{}", change.kind, object_of(change).name);
    let mut owners = BTreeSet::from([as_controller(owner)]);

    let is_dependent = |change: &Change| {
        change.automatic
            && owners.contains(&change.controller)
            && owners.insert(as_controller(change))
    };
    deletions.into_iter().rev().filter(is_dependent).collect()
}

fn restoration_of(change: &Change) -> Result<Restoration, client::Error> {
    let deleted = parse(&change.before)?;
    let kind = kind_of(change, &deleted);
    Ok(Restoration::new(display_name(change), kind, key_of(change), deleted, Source::History))
}

/// Fails if another object has the name, unless it is this namespace from an earlier attempt.
async fn check_name_is_free(
    object: &Restoration,
    client: &Client,
    root: &Change,
) -> Result<(), HistoryError> {
    let current = match object.get(client).await {
        Err(error) if error.is_not_found() => return Ok(()),
        current => current?,
    };
    if meta::deletion_timestamp(&current).is_some() {
        let reason = format!(
            "{} is still being deleted. Wait until it is gone, or ask 'ironclad why'",
            object.name
        );
        return Err(irreversible(root, reason));
    }

    let former = meta::annotation(&current, UNDELETED_FROM_ANNOTATION).unwrap_or_default();
    if object.stage == Stage::Namespace && former_uids(former).any(|uid| uid == root.uid) {
        return Ok(());
    }
    let advice = match object.stage {
        Stage::Namespace if !former.is_empty() => {
            "It was undeleted from another deletion. To finish that, pass its ID to \
                 'ironclad undo'"
        }
        _ => "Delete that one first",
    };
    Err(irreversible(root, format!("{} exists. {advice}", object.name)))
}

fn is_role_binding(object: &Restoration) -> bool {
    object.resource() == ("rbac.authorization.k8s.io", "rolebindings")
}

/// Returns why the object must stay deleted, if it is a RoleBinding that does not exist.
async fn revival_risk(
    object: &Restoration,
    client: &Client,
    namespaces: &[Namespace],
) -> Result<Option<RevivalRisk>, client::Error> {
    if !is_role_binding(object) {
        return Ok(None);
    }

    let Some(risk) = RevivalRisk::of(Binding(&object.saved), namespaces) else {
        return Ok(None);
    };
    match object.get(client).await {
        Err(error) if error.is_not_found() => Ok(Some(risk)),
        existing => existing.map(|_| None),
    }
}

//! Recreates a deleted object together with what was deleted because of it: the contents of a
//! namespace, or the objects that it controlled.
//!
//! Each object is recreated and gets a new UID. A Namespace or PersistentVolumeClaim names its
//! former UID in an annotation, for which the cluster gives it its history and data back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use apimachinery::history::{
    UNDELETED_FROM_ANNOTATION, content, former_uids, is_replica_resource, tracked,
};
use apimachinery::meta;
use apimachinery::value::Value;
use client::client::Scope;
use client::{Client, Key, Kind, Patch};
use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim};
use serde_json::json;
use shell::command;
use well_known::annotations::IMAGE_STORE;
use wire::apiserver::change::Operation;
use wire::apiserver::{Change, ListChangesRequest, ObjectKey, gap};

use super::{
    Diff, History, HistoryError, OnConflict, display_name, irreversible, key_of, kind_of,
    object_of, parse,
};
use tenancy::rbac::{Binding, RevivalRisk};

/// The annotations in which controllers record the binding of a claim.
const BINDING_ANNOTATION_PREFIXES: [&str; 3] =
    ["pv.kubernetes.io/", "volume.kubernetes.io/", "volume.beta.kubernetes.io/storage-provisioner"];

/// The labels in which a Job has its own UID.
const JOB_UID_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];

/// The cluster publishes this in every namespace.
const ROOT_CA_CONFIG_MAP: &str = "configmap/kube-root-ca.crt";

/// The number of top-level fields of an object without content: `apiVersion` and `kind`.
const TYPE_FIELDS: usize = 2;

/// How often, and how many times, a new quota is checked for its status.
const QUOTA_POLL_INTERVAL: Duration = Duration::from_millis(200);
const QUOTA_POLLS: u32 = 300;

/// How many former UIDs an object keeps.
const MAX_FORMER_UIDS: usize = 16;

/// The objects to recreate.
#[derive(Debug)]
pub struct Undelete {
    /// In the order of their creation.
    pub objects: Vec<Restoration>,
    /// For each object that stays deleted, its name and why.
    pub skipped: Vec<String>,
    /// Adds every line of the object whose deletion is undone.
    pub diff: Diff,
    on_conflict: OnConflict,
    /// How many of the skipped objects are RoleBindings on which the user must decide.
    undecided_bindings: usize,
}

/// One object to recreate.
#[derive(Debug)]
pub struct Restoration {
    /// Its name as kubectl prints it.
    pub name: String,
    kind: Kind,
    key: Key,
    stage: Stage,
    /// Its last version.
    deleted: Value,
}

/// What became of a [`Restoration`].
#[derive(Debug)]
pub enum Outcome {
    /// The object exists again.
    Restored,
    /// The Service exists again, but another one had taken its cluster IP or a node port.
    RestoredWithNewAddresses,
    /// An object with that name exists, and was left as it is.
    Exists,
    /// The API server rejected it.
    Failed(client::Error),
}

/// The order of creation. A stage starts only if the earlier ones are complete, so that no pod runs
/// without its NetworkPolicy, and no controller replaces a claim or a Secret with an empty one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Namespace,
    /// A token Secret is deleted without its ServiceAccount, and a binding is checked against its Role.
    Identities,
    Dependencies,
    /// They come after the claims, which may exceed a quota that was lowered since their creation.
    Quotas,
    Workloads,
    /// Operators create the workloads of their objects if those are missing.
    CustomResources,
}

impl Stage {
    fn of(kind: &Kind) -> Self {
        match (kind.group.as_str(), kind.resource.as_str()) {
            ("", "namespaces") => Self::Namespace,
            ("", "serviceaccounts") | ("rbac.authorization.k8s.io", "roles") => Self::Identities,
            ("", "resourcequotas") => Self::Quotas,
            ("", "pods" | "replicationcontrollers") | ("apps" | "batch" | "autoscaling", _) => {
                Self::Workloads
            }
            (group, _) if !group.contains('.') || group.ends_with(".k8s.io") => Self::Dependencies,
            _ => Self::CustomResources,
        }
    }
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
        let first = Restoration::new(root)?;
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
        first.check_name_is_free(&history.client, root).await?;

        let diff = Diff::between(&Value::Null, &first.manifest());
        let mut plan = Self {
            objects: vec![first],
            skipped: Vec::new(),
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
            let object = Restoration::new(&change)?;
            let controller = meta::controller(&object.deleted).map(|owner| owner["uid"].text());
            let is_owner =
                |restoration: &Restoration| Some(meta::uid(&restoration.deleted)) == controller;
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
            check_claims(history, root, &plan.objects[0].deleted, is_planned).await?;
        }

        plan.objects.sort_by(|a, b| (a.stage, &a.name).cmp(&(b.stage, &b.name)));
        Ok(plan)
    }

    /// Leaves out the RoleBindings that `access grant` could not see while they were deleted.
    async fn skip_risky_bindings(&mut self, client: &Client) -> Result<(), client::Error> {
        if !self.objects.iter().any(Restoration::is_role_binding) {
            return Ok(());
        }

        // The deleted namespace comes back as confined as it was.
        let (mut namespaces, _) = client.list::<Namespace>(&Scope::default()).await?;
        namespaces.extend(client::json::from_slice(&self.objects[0].deleted.to_bytes()));
        for object in std::mem::take(&mut self.objects) {
            match object.revival_risk(client, &namespaces).await? {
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
        mut report: impl FnMut(&Restoration, &Outcome),
    ) -> Result<(), HistoryError> {
        let mut failures = 0;
        let mut present = Vec::new();

        for stage in self.objects.chunk_by(|a, b| a.stage == b.stage) {
            for object in stage {
                let outcome = match object.create(client).await {
                    Err(error) if error.is_unavailable() => {
                        return Err(HistoryError::Interrupted(error));
                    }
                    result => result.unwrap_or_else(Outcome::Failed),
                };
                report(object, &outcome);
                match outcome {
                    Outcome::Failed(_) => failures += 1,
                    _ => present.push(object),
                }
            }

            let is_fatal = self.on_conflict == OnConflict::Fail || present.is_empty();
            if failures > 0 && is_fatal {
                return Err(HistoryError::Incomplete(failures));
            }
        }

        restore_owners(client, &present).await?;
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

/// Points the owner references of the restored objects to their owners' new UIDs. They were created
/// without any, because the garbage collector would have deleted them again.
async fn restore_owners(client: &Client, objects: &[&Restoration]) -> Result<(), client::Error> {
    let by_old_uid: BTreeMap<&str, &Restoration> =
        objects.iter().map(|object| (meta::uid(&object.deleted), *object)).collect_map();

    for object in objects {
        let mut references = Vec::new();
        for reference in meta::owner_references(&object.deleted) {
            let Some(owner) = by_old_uid.get(reference["uid"].text()) else { continue };

            let mut reference = reference.clone();
            reference.set("uid", meta::uid(&owner.get(client).await?));
            references.push(reference);
        }

        if !references.is_empty() && meta::owner_references(&object.get(client).await?).is_empty() {
            object.patch(client, json!({"metadata": {"ownerReferences": references}})).await?;
        }
    }
    Ok(())
}

impl Restoration {
    fn new(change: &Change) -> Result<Self, client::Error> {
        let deleted = parse(&change.before)?;
        let kind = kind_of(change, &deleted);
        let stage = Stage::of(&kind);
        Ok(Self { name: display_name(change), kind, key: key_of(change), stage, deleted })
    }

    fn resource(&self) -> (&str, &str) {
        (&self.kind.group, &self.kind.resource)
    }

    fn is_role_binding(&self) -> bool {
        self.resource() == ("rbac.authorization.k8s.io", "rolebindings")
    }

    /// Returns why the object must stay deleted, if it is a RoleBinding that does not exist.
    async fn revival_risk(
        &self,
        client: &Client,
        namespaces: &[Namespace],
    ) -> Result<Option<RevivalRisk>, client::Error> {
        if !self.is_role_binding() {
            return Ok(None);
        }

        let Some(risk) = RevivalRisk::of(Binding(&self.deleted), namespaces) else {
            return Ok(None);
        };
        match self.get(client).await {
            Err(error) if error.is_not_found() => Ok(Some(risk)),
            existing => existing.map(|_| None),
        }
    }

    fn has_finished(&self) -> bool {
        let object = &self.deleted;
        let is_true = |kind| {
            meta::condition(object, kind)
                .is_some_and(|condition| condition["status"].text() == "True")
        };
        match self.resource() {
            ("", "pods") => matches!(object["status"]["phase"].text(), "Succeeded" | "Failed"),
            ("batch", "jobs") => is_true("Complete") || is_true("Failed"),
            _ => false,
        }
    }

    /// Returns why recreating the object would do harm, as the predicate of a sentence.
    fn obstacle(&self) -> Option<&'static str> {
        let object = &self.deleted;
        match self.resource() {
            _ if self.has_finished() => Some("had finished, and would run again"),
            ("", "persistentvolumeclaims") if self.is_ephemeral_claim() => {
                Some("was the ephemeral volume of a pod")
            }
            ("snapshot.storage.k8s.io", "volumesnapshots") => {
                Some("would be a new snapshot, without the old data")
            }
            ("ironclad.io", "volumemoves") => Some("would move its volumes again"),
            (
                "ironclad.io",
                "volumerestores"
                | "namespacerestores"
                | "clusterrecoverypoints"
                | "composecommands",
            ) => Some("would run again"),
            ("ironclad.io", "recoverypoints") => Some("returns by itself while its backup exists"),
            ("", "persistentvolumes")
                if object["spec"]["persistentVolumeReclaimPolicy"].text() == "Delete" =>
            {
                Some("would be deleted again. Undelete its PersistentVolumeClaim instead")
            }
            _ => None,
        }
    }

    /// A StatefulSet also gives its claims to their pods when it scales down, but names them the
    /// other way round.
    fn is_ephemeral_claim(&self) -> bool {
        let pod = meta::controller(&self.deleted).filter(|owner| owner["kind"].text() == "Pod");
        pod.map(|pod| pod["name"].text()).is_some_and(|pod| {
            self.key.name.starts_with(&format!("{pod}-")) && !self.key.name.ends_with(pod)
        })
    }

    /// Fails if another object has the name, unless it is this namespace from an earlier attempt.
    async fn check_name_is_free(&self, client: &Client, root: &Change) -> Result<(), HistoryError> {
        let current = match self.get(client).await {
            Err(error) if error.is_not_found() => return Ok(()),
            current => current?,
        };
        if meta::deletion_timestamp(&current).is_some() {
            let reason = format!(
                "{} is still being deleted. Wait until it is gone, or ask 'ironclad why'",
                self.name
            );
            return Err(irreversible(root, reason));
        }

        let former = meta::annotation(&current, UNDELETED_FROM_ANNOTATION).unwrap_or_default();
        if self.stage == Stage::Namespace && former_uids(former).any(|uid| uid == root.uid) {
            return Ok(());
        }
        let advice = match self.stage {
            Stage::Namespace if !former.is_empty() => {
                "It was undeleted from another deletion. To finish that, pass its ID to \
                 'ironclad undo'"
            }
            _ => "Delete that one first",
        };
        Err(irreversible(root, format!("{} exists. {advice}", self.name)))
    }

    /// Returns the object to create: the deleted one without what the cluster had assigned to it.
    fn manifest(&self) -> Value {
        let mut object = tracked(&self.deleted);
        meta::set_field(&mut object, "name", self.key.name.as_str());

        // `tracked` drops the manifest that `kubectl apply` compares with.
        let annotations = self.deleted["metadata"]["annotations"].clone();
        meta::set_field(&mut object, "annotations", annotations);
        let annotations = meta::metadata_mut(&mut object).make_object().entry("annotations");
        let annotations = annotations.make_object();
        annotations.remove("deployment.kubernetes.io/revision");

        if matches!(self.resource(), ("", "namespaces" | "persistentvolumeclaims")) {
            let earlier = annotations.get(UNDELETED_FROM_ANNOTATION).map_or("", Value::text);
            let uids = std::iter::once(meta::uid(&self.deleted)).chain(former_uids(earlier));
            let uids = uids.take(MAX_FORMER_UIDS).collect::<Vec<_>>().join(",");

            annotations.insert(UNDELETED_FROM_ANNOTATION, uids);
            annotations.retain(|key, _| {
                !BINDING_ANNOTATION_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
            });
        }

        // The blobs of its pushed images stay under the UID that they were pushed with.
        if self.stage == Stage::Namespace && annotations.get(IMAGE_STORE).is_none() {
            annotations.insert(IMAGE_STORE, meta::uid(&self.deleted));
        }

        // A release comes back as a record, and only its status says whether it has been undone.
        if self.resource() == ("ironclad.io", "composereleases") {
            object.set("status", self.deleted["status"].clone());
            if self.deleted["status"].is_null() {
                object.set_at(&["status", "phase"], "Pending");
            }
        }

        for path in self.assigned_fields() {
            object.remove_at(&path);
        }
        object
    }

    fn assigned_fields(&self) -> Vec<Vec<&'static str>> {
        let spec =
            |fields: &[&'static str]| fields.iter().map(|field| vec!["spec", field]).collect();
        let object = &self.deleted;

        match self.resource() {
            ("", "persistentvolumeclaims") if self.was_bound() => {
                spec(&["volumeName", "dataSource", "dataSourceRef"])
            }
            ("", "pods") => spec(&["nodeName", "ephemeralContainers", "priority", "overhead"]),
            ("", "secrets") if object["type"].text() == "kubernetes.io/service-account-token" => {
                let uid = vec!["metadata", "annotations", "kubernetes.io/service-account.uid"];
                vec![vec!["data"], uid]
            }
            ("batch", "jobs") if object["spec"]["manualSelector"] != Value::Bool(true) => {
                let labels = JOB_UID_LABELS.into_iter().flat_map(|label| {
                    let of_pods = vec!["spec", "template", "metadata", "labels", label];
                    [vec!["metadata", "labels", label], of_pods]
                });
                labels.chain([vec!["spec", "selector"]]).collect()
            }
            // A claim that never had a volume has no data to wait for.
            ("", "persistentvolumeclaims")
                if meta::annotation(object, UNDELETED_FROM_ANNOTATION).is_none() =>
            {
                vec![vec!["metadata", "annotations", UNDELETED_FROM_ANNOTATION]]
            }
            _ => Vec::new(),
        }
    }

    fn was_bound(&self) -> bool {
        !self.deleted["spec"]["volumeName"].text().is_empty()
    }

    async fn create(&self, client: &Client) -> Result<Outcome, client::Error> {
        let create = async |object: &Value| {
            client.create_raw(&self.kind, &self.key.namespace, object.to_bytes().into()).await
        };

        let mut manifest = self.manifest();
        let outcome = match create(&manifest).await {
            Ok(_) => Outcome::Restored,
            Err(error) if error.to_string().starts_with("object is being deleted") => {
                return Err(error);
            }
            // The cluster creates this one in every namespace, without the user's settings.
            Err(error) if error.is_already_exists() && self.name == "serviceaccount/default" => {
                // One that has settings of its own was restored before, and perhaps changed since.
                let current = tracked(&self.get(client).await?);
                let mut maps = current["metadata"].members();
                if content(&current).count() > TYPE_FIELDS || !maps.all(|(_, map)| map.is_empty()) {
                    return Ok(Outcome::Exists);
                }

                self.patch(client, (&manifest).into()).await?;
                return Ok(Outcome::Restored);
            }
            Err(error) if error.is_already_exists() => return Ok(Outcome::Exists),
            Err(error) if error.is_invalid() && self.resource() == ("", "services") => {
                // An existing Service holds the addresses too, and is reported the same way.
                if self.get(client).await.is_ok() {
                    return Ok(Outcome::Exists);
                }

                release_addresses(&mut manifest);
                create(&manifest).await?;
                Outcome::RestoredWithNewAddresses
            }
            Err(error) => return Err(error),
        };

        if self.stage == Stage::Quotas {
            self.wait_for_usage(client).await?;
        }

        // Otherwise the next server-side apply of Helm or kubectl would conflict with this client.
        let managers = &self.deleted["metadata"]["managedFields"];
        if !managers.is_empty() {
            let patched =
                self.patch(client, json!({"metadata": {"managedFields": managers}})).await;
            patched.or_else(|error| if error.is_forbidden() { Ok(()) } else { Err(error) })?;
        }
        Ok(outcome)
    }

    /// Waits for the controller to calculate a quota, which is not enforced before that.
    async fn wait_for_usage(&self, client: &Client) -> Result<(), client::Error> {
        for _ in 0..QUOTA_POLLS {
            let quota = self.get(client).await?;
            if quota["spec"]["hard"].is_empty() || !quota["status"]["hard"].is_empty() {
                return Ok(());
            }
            tokio::time::sleep(QUOTA_POLL_INTERVAL).await;
        }
        Err(client::Error::Transport(
            "the controller manager has not calculated a quota".to_owned(),
        ))
    }

    async fn get(&self, client: &Client) -> Result<Value, client::Error> {
        parse(&client.get_raw(&self.kind, &self.key.namespace, &self.key.name).await?.json)
    }

    async fn patch(&self, client: &Client, patch: serde_json::Value) -> Result<(), client::Error> {
        client.patch_raw(&self.kind, &self.key, Patch::Merge(patch)).await.map(drop)
    }
}

/// Lets the API server choose a Service's cluster IP and node ports.
fn release_addresses(service: &mut Value) {
    let Some(spec) = service.get_mut("spec") else { return };
    if spec["clusterIP"].text() != "None" {
        spec.remove("clusterIP");
        spec.remove("clusterIPs");
    }

    spec.remove("healthCheckNodePort");
    for port in spec.get_mut("ports").into_iter().flat_map(Value::items_mut) {
        port.remove("nodePort");
    }
}

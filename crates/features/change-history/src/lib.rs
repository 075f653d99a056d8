//! Reads the journal of changes, and reverts them with ordinary writes.
//!
//! [`History::plan`] turns a change into an [`UndoPlan`], which can be shown before it is applied.

mod diff;
mod revert;
mod undelete;

use apimachinery::history::tracked;
use apimachinery::meta;
use apimachinery::value::Value;
use auth::identity::ADMIN_BINDING;
use client::client::DeleteOptions;
use client::{Client, Key, Kind, Patch};
use daemon::Channel;
use shell::command;
use wire::apiserver::change::Operation;
use wire::apiserver::history_client::HistoryClient;
use wire::apiserver::list_changes_reply::Item;
use wire::apiserver::{Change, Gap, ListChangesRequest, ObjectKey, PurgeRequest};

pub use diff::{Diff, DiffLine};
pub use revert::{Reverted, revert};
pub use revival::{Outcome, Restoration};
pub use undelete::Undelete;

/// Maximum size of a message, which holds two versions of an object.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// Why a change cannot be read or undone.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    /// An API request failed.
    #[error(transparent)]
    Api(#[from] client::Error),
    /// The server keeps no history. Holds its explanation.
    #[error("{0}")]
    Unavailable(String),
    /// The server cannot use its journal. Holds its explanation.
    #[error("{0}")]
    Broken(String),
    /// No visible change has this ID.
    #[error(
        "change {0} is not in the history, or you may not read its object. Run 'ironclad history' \
         for the IDs"
    )]
    UnknownChange(i64),
    /// The change cannot be undone, for the reason given.
    #[error("cannot undo change {id}: {reason}")]
    Irreversible {
        /// The change's ID.
        id: i64,
        /// A clause that says why, and what to do instead.
        reason: String,
    },
    /// The API server became unreachable during an undelete.
    #[error("{0}. When the cluster is back, run the same command again to restore the rest")]
    Interrupted(client::Error),
    /// Objects could not be recreated. Holds their number.
    #[error(
        "{0} object(s) could not be restored. Fix the cause and run the command again, or add \
         --force to go on without them"
    )]
    Incomplete(usize),
    /// RoleBindings were left out, because they could give a deployer rights. Holds their number.
    #[error(
        "{0} RoleBinding(s) stay deleted, and the rest is back. Undelete each of them as shown, or \
         add --force to go without them"
    )]
    BindingsLeftOut(usize),
}

impl From<tonic::Status> for HistoryError {
    fn from(status: tonic::Status) -> Self {
        match status.code() {
            tonic::Code::FailedPrecondition => Self::Unavailable(status.message().to_owned()),
            tonic::Code::DataLoss => Self::Broken(status.message().to_owned()),
            _ => Self::Api(status.into()),
        }
    }
}

fn irreversible(change: &Change, reason: impl Into<String>) -> HistoryError {
    HistoryError::Irreversible { id: change.id, reason: reason.into() }
}

/// What to do if an undo would overwrite a later change, or restore only part of a namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnConflict {
    /// Stop with an error.
    Fail,
    /// Go on.
    Force,
}

/// A part of the history.
#[derive(Debug, Default)]
pub struct Changes {
    /// Newest first.
    pub changes: Vec<Change>,
    /// The periods since `since_millis` whose changes may be missing.
    pub gaps: Vec<Gap>,
}

/// The writes that undo a change.
#[derive(Debug)]
pub enum UndoPlan {
    /// Reverts an update.
    Revert {
        /// The object's resource.
        kind: Kind,
        /// The object's namespace and name.
        key: Key,
        /// A JSON patch that fails if the reverted fields have changed since.
        patch: serde_json::Value,
        /// From the current object to the result of a dry run.
        diff: Diff,
    },
    /// Deletes an object whose creation is undone.
    Delete {
        /// The object's resource.
        kind: Kind,
        /// The object's namespace and name.
        key: Key,
        /// The UID that it must still have.
        uid: String,
        /// Removes every line of the current object.
        diff: Diff,
    },
    /// Recreates a deleted object, and what was deleted with it.
    Undelete(Undelete),
}

/// A client of the `History` service.
#[derive(Debug, Clone)]
pub struct History {
    service: HistoryClient<Channel>,
    client: Client,
}

impl History {
    /// Creates a client that acts as the user of `channel`.
    pub fn new(channel: Channel) -> Self {
        let client = Client::new(channel.clone(), client::field_ownership::HISTORY_UNDO_MANAGER);
        let service = HistoryClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        Self { service, client }
    }

    /// Lists up to `request.limit` changes, or all of them if that is 0.
    ///
    /// # Errors
    ///
    /// Fails if the history is turned off, or the caller may not read the selected object.
    pub async fn list(&self, mut request: ListChangesRequest) -> Result<Changes, HistoryError> {
        let limit = if request.limit == 0 { u32::MAX } else { request.limit };
        let mut result = Changes::default();
        request.limit = limit;

        while request.limit > 0 {
            let mut page = self.service.clone().list_changes(request.clone()).await?.into_inner();
            let earlier_count = result.changes.len();
            result.gaps.clear();

            while let Some(reply) = page.message().await? {
                match reply.item {
                    Some(Item::Change(change)) => {
                        request.before_id = change.id;
                        request.limit = request.limit.saturating_sub(1);
                        result.changes.push(change);
                    }
                    Some(Item::Gap(gap)) => result.gaps.push(gap),
                    None => {}
                }
            }

            if result.changes.len() == earlier_count {
                break;
            }
        }

        Ok(result)
    }

    /// Returns one change with its versions. `object` may narrow the search, as it must for a user
    /// who may get that object but not list its resource.
    ///
    /// # Errors
    ///
    /// Fails if the change does not exist, or the caller may not see it.
    pub async fn get(&self, id: i64, object: Option<ObjectKey>) -> Result<Change, HistoryError> {
        let request = ListChangesRequest {
            object,
            id,
            limit: 1,
            automatic: true,
            versions: true,
            ..ListChangesRequest::default()
        };
        let found = self.list(request).await?.changes.pop();
        found.filter(|change| change.id == id).ok_or(HistoryError::UnknownChange(id))
    }

    /// Removes the changes of an object, and returns their number.
    ///
    /// # Errors
    ///
    /// Fails without the verb `purge`.
    pub async fn purge(&self, object: ObjectKey) -> Result<u32, HistoryError> {
        let request = PurgeRequest { object: Some(object) };
        Ok(self.service.clone().purge(request).await?.into_inner().purged)
    }

    /// Works out how to undo a change that has its versions. An update keeps the later changes of
    /// other fields. Nothing is written.
    ///
    /// # Errors
    ///
    /// Fails if the change cannot be undone, or admission rejects the dry run.
    pub async fn plan(
        &self,
        change: &Change,
        on_conflict: OnConflict,
    ) -> Result<UndoPlan, HistoryError> {
        if !change.unreadable.is_empty() {
            return Err(irreversible(change, &change.unreadable));
        }

        let ObjectKey { namespace, .. } = object_of(change);
        if change.former_namespace && !undelete::is_namespace_deletion(change) {
            let namespace = if namespace.is_empty() { object_of(change).name } else { namespace };
            let reason = format!(
                "it belongs to a namespace that was deleted. To bring that back, run '{}'",
                command!("ironclad undelete namespace {}", namespace)
            );
            return Err(irreversible(change, reason));
        }

        if let Some(remedy) = credential_remedy(change) {
            let reason = format!("that could make a revoked credential valid again. {remedy}");
            return Err(irreversible(change, reason));
        }

        match change.operation() {
            Operation::Create => self.plan_deletion(change).await,
            Operation::Update => self.plan_revert(change, on_conflict).await,
            Operation::Delete => {
                Ok(UndoPlan::Undelete(Undelete::plan(self, change, on_conflict).await?))
            }
            Operation::Purge => Err(irreversible(change, "a purge is permanent")),
        }
    }

    async fn plan_deletion(&self, change: &Change) -> Result<UndoPlan, HistoryError> {
        let object = object_of(change);
        let discovered = self.client.resources().await?.into_iter();
        let mut resources = discovered.filter_map(|kind| kind.resource);
        let served = resources.find(|resource| {
            resource.group == object.group && resource.resource == object.resource
        });
        let served = served.ok_or_else(|| irreversible(change, "its kind no longer exists"))?;

        let kind = Kind { group: served.group, version: served.version, resource: served.resource };
        let current = self.current(change, &kind).await?;
        if meta::uid(&current) != change.uid {
            return Err(irreversible(change, "the object was deleted and created again since"));
        }

        let diff = Diff::between(&current, &Value::Null);
        Ok(UndoPlan::Delete { kind, key: key_of(change), uid: change.uid.clone(), diff })
    }

    async fn plan_revert(
        &self,
        change: &Change,
        on_conflict: OnConflict,
    ) -> Result<UndoPlan, HistoryError> {
        let before = parse(&change.before)?;
        let after = parse(&change.after)?;
        if meta::type_meta(&before) != meta::type_meta(&after) {
            return Err(irreversible(
                change,
                "it also converted the object to another API version",
            ));
        }

        let kind = kind_of(change, &after);
        let current = self.current(change, &kind).await?;
        let reverted = revert::revert(&tracked(&before), &tracked(&after), &tracked(&current));
        if !reverted.conflicts.is_empty() && on_conflict == OnConflict::Fail {
            let reason = format!(
                "a later change also set {}. Undo that one first, or add --force to overwrite it",
                reverted.conflicts.join(", ")
            );
            return Err(irreversible(change, reason));
        }

        let key = key_of(change);
        let patch = revert::json_patch(&current, &reverted.object);
        let dry_run = self.client.dry_run();
        let result = dry_run.patch_raw(&kind, &key, Patch::Json(patch.clone())).await?;

        let result = parse(&result.json)?;
        if on_conflict == OnConflict::Fail {
            let is_in_use = |claim: &Key| undelete::uses_claim(&current, &claim.name);
            undelete::check_claims(self, change, &result, is_in_use).await?;
        }

        let diff = Diff::between(&current, &result);
        if diff.hunks.is_empty() {
            return Err(irreversible(change, "the object already has the earlier values"));
        }
        Ok(UndoPlan::Revert { kind, key, patch, diff })
    }

    async fn current(&self, change: &Change, kind: &Kind) -> Result<Value, HistoryError> {
        let Key { namespace, name } = key_of(change);
        match self.client.get_raw(kind, &namespace, &name).await {
            Err(error) if error.is_not_found() => {
                Err(irreversible(change, "the object was deleted since. Undelete it first"))
            }
            result => Ok(parse(&result?.json)?),
        }
    }

    /// Makes the writes of a plan. An undelete calls `report` after each object, and can be
    /// repeated if it is interrupted.
    ///
    /// # Errors
    ///
    /// Fails if a write is rejected, or the object has changed since the plan was made.
    pub async fn apply(
        &self,
        plan: UndoPlan,
        report: impl FnMut(&Restoration, &Outcome) + Send,
    ) -> Result<(), HistoryError> {
        match plan {
            UndoPlan::Revert { kind, key, patch, .. } => {
                self.client.patch_raw(&kind, &key, Patch::Json(patch)).await?;
            }
            UndoPlan::Delete { kind, key, uid, .. } => {
                let options =
                    DeleteOptions { uid, propagation: "Background", ..DeleteOptions::default() };
                self.client.delete_raw(&kind, &key, options).await?;
            }
            UndoPlan::Undelete(undelete) => undelete.apply(&self.client, report).await?,
        }
        Ok(())
    }
}

/// Returns what to do instead, if the changed object records which credentials are valid.
fn credential_remedy(change: &Change) -> Option<&'static str> {
    let ObjectKey { group, resource, namespace, name } = object_of(change);
    let is_token = namespace == "kube-system" && name.starts_with(auth::bootstrap::SECRET_PREFIX);

    match (group.as_str(), resource.as_str()) {
        ("", "secrets") if is_token && change.operation() != Operation::Create => {
            Some("For a new join token, run 'ironclad token create'")
        }
        ("ironclad.io", "hosts") => Some("A worker that was removed must join again"),
        ("rbac.authorization.k8s.io", "clusterrolebindings") if name == ADMIN_BINDING => {
            Some("For a new kubeconfig, run 'ironclad kubeconfig'")
        }
        _ => None,
    }
}

/// Returns the diff of a change that has its versions. A creation has none.
pub fn diff_of(change: &Change) -> Diff {
    let version = |json| parse(json).unwrap_or_default();
    Diff::between(&version(&change.before), &version(&change.after))
}

/// Returns the object that a change is about.
pub fn object_of(change: &Change) -> ObjectKey {
    change.object.clone().unwrap_or_default()
}

/// Returns the object's name as kubectl prints it, such as `deployment.apps/web`.
pub fn display_name(change: &Change) -> String {
    let ObjectKey { group, name, .. } = object_of(change);
    let dot = if group.is_empty() { "" } else { "." };
    format!("{}{dot}{group}/{name}", change.kind.to_lowercase())
}

fn key_of(change: &Change) -> Key {
    let ObjectKey { namespace, name, .. } = object_of(change);
    Key::new(namespace, name)
}

/// Returns the resource of a change in the API version of one of its versions.
fn kind_of(change: &Change, version: &Value) -> Kind {
    let ObjectKey { group, resource, .. } = object_of(change);
    let (_, version) = meta::split_api_version(meta::type_meta(version).0);
    Kind { group, version: version.to_owned(), resource }
}

fn parse(json: &[u8]) -> Result<Value, client::Error> {
    apimachinery::codec::json::parse(json).map_err(|error| client::Error::Codec(error.to_string()))
}

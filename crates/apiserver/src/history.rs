//! The journal of changes behind `ironclad history`, `undo` and `undelete`. Kubernetes has no
//! counterpart. See `docs/adr/0039-history-follows-a-marker-key.md`.
//!
//! A write that is worth recording also overwrites one marker key with its `record`, in the same
//! transaction. On every API server, the `recorder` watches that key, reads the object's `versions`
//! at the marker's revision, and appends both to its own [`Journal`].

mod record;
mod recorder;
mod versions;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use api::resource::Resource;
use apimachinery::error::ApiError;
use apimachinery::history::{UNDELETED_FROM_ANNOTATION, former_uids};
use apimachinery::meta;
use apimachinery::value::Value;
use auth::User;
use daemon::Context;
use daemon::keyed_limiter::{KeyedLimiter, Limits, Permit};
use history_journal::{Journal, JournalError, Record, Scan, bounded, scope_of};
use prost::Message as _;
use storage_format::keys;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use wire::apiserver::change::Operation;
use wire::apiserver::{Change, Gap, ListChangesRequest, ObjectKey};

pub(crate) use record::{Mutation, field_manager, is_automatic};
pub(crate) use versions::Versions;

use crate::config::HistoryConfig;
use crate::flow_control::flow_schema::owner;
use crate::request::Request;
use crate::storage::Storage;
use crate::storage::etcd::{TxnResult, Write, store_error};
use recorder::{Command, MARKER_KEY, PURGED_PREFIX, Recorder, State};

/// The verb on namespaces that undeleting one needs, and reading the history of a deleted one.
pub(crate) const UNDELETE_VERB: &str = "undelete";

/// The verb that a user needs for what Kubernetes would no longer show: the earlier versions of an
/// object, the logs of a deleted pod, and the data of a deleted claim. Only `cluster-admin` has it.
pub(crate) const HISTORY_VERB: &str = "history";

/// The number of changes in a page, by default and at most.
const DEFAULT_PAGE_CHANGES: usize = 100;
const MAX_PAGE_CHANGES: usize = 5000;

/// How long a reader waits for the journal to have the latest change.
const SYNC_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number of scans at once. Each may read the whole journal.
const MAX_CONCURRENT_SCANS: usize = 2;

/// Maximum number of reads that one user, or the ServiceAccounts of one namespace, have under way.
const MAX_READS_PER_OWNER: usize = 3;

const COMMAND_QUEUE_CAPACITY: usize = 64;

/// Why the history cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HistoryError {
    #[error("the cluster keeps no history. To turn it on, set apiserver.history.enabled = true")]
    Disabled,
    #[error("this API server cannot use its history: {0}. See its log")]
    Failed(String),
    #[error(transparent)]
    Api(#[from] ApiError),
}

impl From<JournalError> for HistoryError {
    fn from(error: JournalError) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<HistoryError> for ApiError {
    fn from(error: HistoryError) -> Self {
        match error {
            HistoryError::Api(error) => error,
            other => Self::BadRequest(other.to_string()),
        }
    }
}

/// The records that a request selects.
#[derive(Debug)]
pub(crate) struct Page {
    /// Newest first.
    pub(crate) records: Vec<Record>,
    pub(crate) gaps: Vec<Gap>,
}

/// This API server's handle on the history.
#[derive(Debug)]
pub(crate) struct History {
    storage: Arc<Storage>,
    config: HistoryConfig,
    state: watch::Receiver<State>,
    commands: mpsc::Sender<Command>,
    scans: Arc<Semaphore>,
    /// Limits the reads of each owner. The request's deadline bounds the wait.
    readers: KeyedLimiter,
    has_unrecorded_write: AtomicBool,
    ctx: Context,
}

impl History {
    /// Starts recording in the background or, if the history is turned off, deletes the journal.
    pub(crate) fn start(storage: Arc<Storage>, config: &HistoryConfig, ctx: &Context) -> Self {
        let (state_sender, state) = watch::channel(State::Opening);
        let (commands, command_receiver) = mpsc::channel(COMMAND_QUEUE_CAPACITY);

        if config.enabled {
            let recorder = Recorder::new(
                &storage,
                config.clone(),
                ctx.clone(),
                state_sender,
                command_receiver,
            );
            ctx.tasks.spawn(recorder.run());
        } else if let Some(Err(error)) = config.dir.as_deref().map(Journal::delete) {
            tracing::warn!(%error, "failed to delete the history");
        }

        Self {
            storage,
            config: config.clone(),
            state,
            commands,
            scans: Arc::new(Semaphore::new(MAX_CONCURRENT_SCANS)),
            readers: KeyedLimiter::new(Limits::queued(Limits::UNLIMITED, MAX_READS_PER_OWNER)),
            has_unrecorded_write: AtomicBool::new(false),
            ctx: ctx.clone(),
        }
    }

    /// Returns the record of a write, or `None` if it gets none.
    pub(crate) fn describe(&self, request: &Request, mutation: Mutation<'_>) -> Option<Record> {
        let change = self.config.enabled.then(|| record::describe(request, mutation))??;
        Some(self.complete(&request.resource, change))
    }

    fn complete(&self, resource: &Resource, mut change: Change) -> Record {
        let object = change.object.as_ref().map(|object| (&*object.namespace, &*object.name));
        let (namespace, name) = object.unwrap_or_default();
        let storage_key = keys::object_key(resource, namespace, name);

        change.time_millis = self.ctx.clock.now().as_millisecond();
        change.namespace_uid = match (&*resource.group, &*resource.plural) {
            ("", "namespaces") => change.uid.clone(),
            _ => self
                .namespace(namespace)
                .map(|namespace| meta::uid(&namespace).to_owned())
                .unwrap_or_default(),
        };

        let follows_gap = self.has_unrecorded_write.load(Ordering::Relaxed);
        Record { change, storage_key, follows_gap, versions_bytes: 0 }
    }

    /// Notes that a write was committed, with its record or, because the store is full, without.
    pub(crate) fn committed(&self, record: Option<&Record>) {
        if record.is_none_or(|record| record.follows_gap) {
            self.has_unrecorded_write.store(record.is_none(), Ordering::Relaxed);
        }
    }

    fn namespace(&self, name: &str) -> Option<Arc<Value>> {
        Some(self.storage.cache.resource("namespaces").get(name)?.parsed())
    }

    /// Returns whether a change was made in a namespace that is gone and has not been undeleted.
    pub(crate) fn is_in_former_namespace(&self, record: &Record) -> bool {
        let is_same = |namespace: Arc<Value>| {
            let former = meta::annotation(&namespace, UNDELETED_FROM_ANNOTATION);
            let mut uids = former_uids(former.unwrap_or_default()).chain([meta::uid(&namespace)]);
            uids.any(|uid| uid == record.change.namespace_uid)
        };
        !record.scope().is_empty() && !self.namespace(record.scope()).is_some_and(is_same)
    }

    /// Waits until the journal and the watch cache have every change that was acknowledged before.
    async fn sync(&self) -> Result<Arc<Journal>, HistoryError> {
        if !self.config.enabled {
            return Err(HistoryError::Disabled);
        }

        let (marker, _) = self.storage.etcd.get(&MARKER_KEY).await.map_err(store_error)?;
        let latest = marker.map_or(0, |marker| marker.revision);
        self.storage.wait_for_revision(latest).await?;

        // A full queue delays the flush only until its timer.
        let _full = self.commands.try_send(Command::Flush(latest));
        let mut state = self.state.clone();
        let settled = state.wait_for(|state| match state {
            State::Opening => false,
            State::Open { revision, .. } => *revision >= latest,
            State::Failed(_) => true,
        });

        match tokio::time::timeout(SYNC_TIMEOUT, settled).await.ok().and_then(Result::ok).as_deref()
        {
            Some(State::Open { journal, .. }) => Ok(journal.clone()),
            Some(State::Failed(error)) => Err(HistoryError::Failed(error.clone())),
            _ => Err(HistoryError::Failed("the journal is behind the store".to_owned())),
        }
    }

    /// Waits for one of a user's slots. A reader holds it until its response is sent, so that one
    /// tenant can neither fill the queue of scans nor pin memory with unread responses.
    pub(crate) async fn begin_read(&self, user: &User) -> Option<Permit> {
        self.readers.acquire(owner(&user.name)).await.ok()
    }

    /// Returns the changes that `request` and `is_visible` select. That function may block.
    pub(crate) async fn list(
        &self,
        request: ListChangesRequest,
        mut is_visible: impl FnMut(&Record) -> bool + Send + 'static,
    ) -> Result<Page, HistoryError> {
        let journal = self.sync().await?;
        let object = request.object.clone().unwrap_or_default();
        let first_id = request.id.max(0);
        let end_id = if request.id == 0 { i64::MAX } else { request.id.saturating_add(1) };
        let scan = Scan {
            namespace: Some(scope_of(&object).to_owned()).filter(|name| !name.is_empty()),
            ids: first_id..if request.before_id > 0 {
                end_id.min(request.before_id)
            } else {
                end_id
            },
            since_millis: request.since_millis.max(self.config.oldest_millis(&self.ctx.clock)),
            limit: match request.limit as usize {
                0 => DEFAULT_PAGE_CHANGES,
                limit => limit.min(MAX_PAGE_CHANGES),
            },
        };

        let permit = self.scans.clone().acquire_owned().await;
        let page = self.ctx.tasks.spawn_blocking(move || {
            let _permit = permit;
            let records = journal
                .scan(&scan, &mut |record| matches(&request, record) && is_visible(record))?;
            Ok(Page { records, gaps: journal.gaps(&scan)? })
        });
        page.await.map_err(|panic| HistoryError::Failed(panic.to_string()))?
    }

    /// Returns the versions of an update or a deletion.
    pub(crate) async fn versions(&self, record: &Record) -> anyhow::Result<Versions> {
        let State::Open { journal, .. } = self.state.borrow().clone() else {
            anyhow::bail!("the journal is not open");
        };

        let wanted = record.clone();
        let sealed = self.ctx.tasks.spawn_blocking(move || journal.versions(&wanted)).await??;
        let sealed = sealed
            .context("the earlier version was not recorded, or the history needed its space")?;
        let opened = Versions::open(&self.storage.etcd, &record.storage_key, sealed).await;
        opened.context("the earlier version cannot be read")
    }

    /// Returns the last version of the newest deleted object that `get` names and that has `uid`,
    /// unless its namespace was deleted too. The caller has authorized the read.
    pub(crate) async fn last_deleted(
        self: &Arc<Self>,
        get: &Request,
        uid: Option<String>,
    ) -> Result<Option<Value>, ApiError> {
        let Request { user, resource, namespace, name, .. } = get;
        let _slot = self.begin_read(user).await;
        let request = ListChangesRequest {
            object: Some(object_key(resource, namespace, name)),
            limit: 1,
            automatic: true,
            deletions: true,
            ..ListChangesRequest::default()
        };

        let history = self.clone();
        let is_wanted = move |record: &Record| {
            uid.as_ref().is_none_or(|uid| *uid == record.change.uid)
                && !history.is_in_former_namespace(record)
        };
        let page = self.list(request, is_wanted).await?;
        let Some(record) = page.records.first() else { return Ok(None) };
        let versions = self.versions(record).await.ok();
        Ok(versions.and_then(|json| apimachinery::codec::json::parse(&json.before).ok()))
    }

    /// Has every API server drop the changes of an object, and returns how many this one had.
    pub(crate) async fn purge(
        &self,
        user: &User,
        object: ObjectKey,
    ) -> Result<usize, HistoryError> {
        let request = ListChangesRequest {
            object: Some(object.clone()),
            limit: u32::MAX,
            automatic: true,
            ..ListChangesRequest::default()
        };
        let page =
            self.list(request, |record| record.change.operation() != Operation::Purge).await?;

        // Another API server may have changes that this one lacks.
        let catalog = self.storage.catalog.load_full();
        let record =
            match (page.records.first(), catalog.find_any_version(&object.group, &object.resource))
            {
                (Some(newest), _) => newest.clone(),
                (None, Some(resource)) => {
                    let kind = resource.kind.to_string();
                    self.complete(
                        resource,
                        Change { object: Some(object), kind, ..Change::default() },
                    )
                }
                (None, None) => return Err(ApiError::NoSuchPath.into()),
            };

        let change = Change {
            operation: Operation::Purge.into(),
            time_millis: self.ctx.clock.now().as_millisecond(),
            user: bounded(&user.name),
            field_manager: String::new(),
            automatic: false,
            controller: String::new(),
            ..record.change
        };
        let record = Record { change, storage_key: record.storage_key, ..Record::default() };

        // The request outlives every change that it covers.
        let etcd = &self.storage.etcd;
        let ttl_seconds = self.config.max_age().as_secs();
        let lease = etcd.grant_lease(ttl_seconds).await.map_err(store_error)?;
        let key = [PURGED_PREFIX.as_bytes(), &record.storage_key].concat().into();
        let writes = vec![marker(&record), Write::Put { key, value: bytes::Bytes::new(), lease }];

        if let TxnResult::Committed(_) = etcd.txn(&[], writes).await.map_err(store_error)? {
            self.sync().await?;
        }
        Ok(page.records.len())
    }

    /// Waits until the journal, if there is one, has every change so far.
    pub(crate) async fn flush(&self) -> Result<(), HistoryError> {
        if self.config.enabled { self.sync().await.map(drop) } else { Ok(()) }
    }

    /// Rewrites the journal with the current encryption keys.
    pub(crate) async fn reencrypt(&self) -> anyhow::Result<()> {
        if !self.config.enabled {
            return Ok(());
        }
        self.sync().await?;

        let (done, result) = oneshot::channel();
        self.commands.send(Command::Reencrypt(done)).await?;
        result.await?
    }
}

/// Returns the write that adds a record to every API server's journal.
pub(crate) fn marker(record: &Record) -> Write {
    Write::Put { key: MARKER_KEY, value: record.encode_to_vec().into(), lease: 0 }
}

pub(crate) fn object_key(resource: &Resource, namespace: &str, name: &str) -> ObjectKey {
    ObjectKey {
        group: resource.group.to_string(),
        resource: resource.plural.to_string(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    }
}

/// Applies the filters of a request that the bounds of its scan do not.
fn matches(request: &ListChangesRequest, record: &Record) -> bool {
    let actual = record.object();
    let is_selected = request.object.as_ref().is_none_or(|wanted| {
        let is_resource = wanted.group == actual.group && wanted.resource == actual.resource;
        (wanted.resource.is_empty() || is_resource)
            && (wanted.name.is_empty() || wanted.name == actual.name)
    });

    is_selected
        && (request.automatic || !record.change.automatic)
        && (!request.deletions || record.change.operation() == Operation::Delete)
}

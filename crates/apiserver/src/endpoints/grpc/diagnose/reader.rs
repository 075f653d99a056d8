//! Reads the cluster for a diagnosis by calling the API's own gRPC handlers as the caller.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::resource::Resource;
use auth::User;
use bytes::Bytes;
use collect_btree::CollectBTree as _;
use diagnosis::{
    Change, ClusterReader, ContainerLog, GroupKind, ObjectJson, ObjectRef, ReadError,
    SchedulingExplanation, ServedKind,
};
use futures::TryStreamExt as _;
use kinds::route_traffic::RouteTraffic;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request as Call, Status};
use wire::apiserver as pb;
use wire::apiserver::node_server::Node as _;
use wire::apiserver::placement_server::Placement as _;

use super::convert;
use super::scan_inputs::ScanInputs;
use crate::audit::AuditContext;
use crate::authorization::rbac::Attributes;
use crate::endpoints::audit_details;
use crate::endpoints::grpc::GrpcService;
use crate::endpoints::grpc::explain::ExplainService;
use crate::registry::Outcome;
use crate::request::{Action, ListOptions};
use crate::storage::cacher::entry::Entry;
use crate::{history, host_reports, rejected_writes};

/// After this long, a diagnosis reports what it has found so far.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(30);

/// The limit for one read, which may involve a node, the scheduler or a conversion webhook.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The same limits for the scans that run all the time. A dead node must not hold them up.
const SCAN_TIMEOUT: Duration = Duration::from_secs(15);
const SCAN_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// How much of a log is searched for the cause of an exit, or for a stack trace that repeats.
const LOG_TAIL_LINES: i64 = 250;
const MAX_LOG_BYTES: u32 = 300_000;

/// How many changes of an object are searched for the cause of a failure.
const MAX_CHANGES: u32 = 10;

/// The `resourceVersion` that lets the watch cache serve a read.
const FROM_CACHE: &str = "0";

/// A [`ClusterReader`] with one user's permissions. It must be used on a blocking thread.
pub(super) struct CallerReader {
    api: GrpcService,
    scheduler: ExplainService,
    user: Arc<User>,
    /// The call's audit event. Each read gets its own, as the items of a batch do.
    audit: Option<Arc<AuditContext>>,
    cancelled: CancellationToken,
    /// In the monotonic time of the API server's clock.
    deadline: Duration,
    read_timeout: Duration,
    /// If set, everything outside this namespace is forbidden, whatever the user may read.
    only_namespace: Option<String>,
    runtime: Handle,
    /// The preferred version of each kind.
    resources: BTreeMap<GroupKind, Arc<Resource>>,
    /// Set for a scan.
    inputs: Option<Arc<Mutex<ScanInputs>>>,
}

impl CallerReader {
    pub(super) fn new(
        api: GrpcService,
        scheduler: ExplainService,
        user: Arc<User>,
        audit: Option<Arc<AuditContext>>,
        cancelled: CancellationToken,
    ) -> Self {
        let catalog = api.registry.storage.catalog.load_full();
        let preferred =
            catalog.all().iter().filter_map(|r| catalog.find_any_version(&r.group, &r.plural));
        let resources =
            preferred.map(|r| (GroupKind::new(&r.group, &r.kind), r.clone())).collect_map();

        let deadline = api.ctx.clock.monotonic() + DIAGNOSIS_TIMEOUT;
        let runtime = Handle::current();
        Self {
            api,
            scheduler,
            user,
            audit,
            cancelled,
            deadline,
            read_timeout: READ_TIMEOUT,
            only_namespace: None,
            runtime,
            resources,
            inputs: None,
        }
    }

    /// Applies the limits of a scan, and records its reads in `inputs`.
    pub(super) fn for_scan(
        self,
        only_namespace: Option<String>,
        inputs: Arc<Mutex<ScanInputs>>,
    ) -> Self {
        let deadline = self.api.ctx.clock.monotonic() + SCAN_TIMEOUT;
        Self {
            deadline,
            read_timeout: SCAN_READ_TIMEOUT,
            only_namespace,
            inputs: Some(inputs),
            ..self
        }
    }

    fn check_namespace(&self, namespace: &str) -> Result<(), ReadError> {
        match &self.only_namespace {
            Some(only) if only != namespace => Err(ReadError::Forbidden),
            _ => Ok(()),
        }
    }

    fn follow(&self, resource: &Resource, scope: &str) {
        if let Some(inputs) = &self.inputs {
            inputs.lock().follow(&self.api.registry.storage.resource_cache(resource), scope);
        }
    }

    fn mark_volatile(&self) {
        self.inputs.iter().for_each(|inputs| inputs.lock().mark_volatile());
    }

    /// Runs one read to completion, within the time limits and under its own audit event.
    fn block_on<T>(&self, read: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let timed_out = || Err(Status::deadline_exceeded(""));
        if self.is_cancelled() {
            return timed_out();
        }

        self.runtime.block_on(async {
            let read = Box::pin(audit_details::record_nested_call(self.audit.as_deref(), read));
            let read =
                self.cancelled.run_until_cancelled(tokio::time::timeout(self.read_timeout, read));
            read.await.and_then(Result::ok).unwrap_or_else(timed_out)
        })
    }

    fn request(&self, object: &ObjectRef, action: Action) -> Result<Outcome, Status> {
        let resource = self.resources.get(&object.kind);
        let resource =
            resource.ok_or_else(|| Status::unimplemented("no such kind in this API group"))?;
        let namespace = if resource.namespaced { &*object.namespace } else { "" };
        self.check_namespace(namespace).map_err(|_| Status::permission_denied(""))?;
        match namespace {
            "" => self.follow(resource, &object.name),
            _ => self.follow(resource, &format!("{namespace}/{}", object.name)),
        }

        let resource = Some(pb::Resource {
            group: resource.group.to_string(),
            version: resource.version.to_string(),
            resource: resource.plural.to_string(),
        });
        let key =
            pb::Key { resource, namespace: object.namespace.clone(), name: object.name.clone() };
        self.block_on(self.api.run(self.user.clone(), Some(key), action)).inspect_err(|status| {
            if !matches!(status.code(), Code::NotFound | Code::PermissionDenied) {
                self.mark_volatile();
            }
        })
    }

    /// Prepares a call to a node or the scheduler.
    fn call<T>(&self, message: T) -> Call<T> {
        self.mark_volatile();
        let mut call = Call::new(message);
        call.extensions_mut().insert(self.user.clone());
        call
    }
}

fn read_error(status: Status) -> ReadError {
    match status.code() {
        Code::PermissionDenied => ReadError::Forbidden,
        Code::DeadlineExceeded => ReadError::TimedOut,
        _ => ReadError::Failed(status.message().to_owned()),
    }
}

impl ObjectJson for Entry {
    fn bytes(&self) -> Bytes {
        self.json()
    }
}

impl ClusterReader for CallerReader {
    fn kinds(&self) -> Vec<ServedKind> {
        self.follow(&self.api.registry.storage.crd_resource(), "");
        let stored = self.resources.iter().filter(|(_, r)| r.stored && r.has_verb("list"));
        let kinds = stored.map(|(kind, resource)| ServedKind {
            kind: kind.clone(),
            is_namespaced: resource.namespaced,
            is_custom: resource.custom,
        });
        kinds.collect()
    }

    fn get(&self, object: &ObjectRef) -> Result<Option<Bytes>, ReadError> {
        match self.request(object, Action::Get { version: FROM_CACHE.to_owned() }) {
            Ok(Outcome::Object { object, .. }) => Ok(Some(object.json)),
            Ok(_) => Err(ReadError::Failed("not a single object".to_owned())),
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(read_error(status)),
        }
    }

    fn list(
        &self,
        kind: &GroupKind,
        namespace: &str,
    ) -> Result<Vec<Arc<dyn ObjectJson>>, ReadError> {
        let options = ListOptions { version: FROM_CACHE.to_owned(), ..ListOptions::default() };

        match self.request(&kind.named(namespace, ""), Action::List(options)).map_err(read_error)? {
            Outcome::List(list) => Ok(list.items.into_iter().map(|entry| entry as _).collect()),
            _ => Err(ReadError::Failed("not a list".to_owned())),
        }
    }

    fn changes(&self, object: &ObjectRef) -> Result<Vec<Change>, ReadError> {
        let Some(resource) = self.resources.get(&object.kind) else { return Ok(Vec::new()) };
        self.check_namespace(if resource.namespaced { &object.namespace } else { "" })?;

        let request = pb::ListChangesRequest {
            object: Some(history::object_key(resource, &object.namespace, &object.name)),
            limit: MAX_CHANGES,
            ..pb::ListChangesRequest::default()
        };

        let listed = self.block_on(self.api.visible_changes(self.user.clone(), request));
        let (changes, _gaps) = listed.map_err(read_error)?;
        Ok(changes.into_iter().filter_map(convert::change).collect())
    }

    fn log_tail(&self, log: &ContainerLog) -> Result<String, ReadError> {
        self.check_namespace(&log.pod.namespace)?;
        let call = self.call(pb::LogsRequest {
            namespace: log.pod.namespace.clone(),
            pod: log.pod.name.clone(),
            container: log.container.clone(),
            previous: log.previous,
            deleted: log.deleted,
            tail_lines: Some(LOG_TAIL_LINES),
            limit_bytes: Some(MAX_LOG_BYTES.into()),
            ..pb::LogsRequest::default()
        });

        let read = async {
            let mut chunks = self.api.logs(call).await?.into_inner();
            let mut tail = Vec::new();
            while tail.len() < MAX_LOG_BYTES as usize
                && let Some(chunk) = chunks.try_next().await?
            {
                tail.extend_from_slice(&chunk.data);
            }
            Ok(String::from_utf8_lossy(&tail).into_owned())
        };
        self.block_on(read).map_err(read_error)
    }

    fn listening_sockets(&self, pod: &ObjectRef) -> Result<Vec<SocketAddr>, ReadError> {
        self.check_namespace(&pod.namespace)?;
        let call = self.call(pb::SocketsRequest {
            namespace: pod.namespace.clone(),
            pod: pod.name.clone(),
            uid: String::new(),
        });
        let reply = self.block_on(self.api.sockets(call)).map_err(read_error)?;
        Ok(reply.get_ref().addresses.iter().filter_map(|address| address.parse().ok()).collect())
    }

    fn traffic(&self, namespace: &str) -> Result<Vec<RouteTraffic>, ReadError> {
        // A user who may list the Ingresses may see their traffic.
        self.list(&GroupKind::new("networking.k8s.io", "Ingress"), namespace)?;
        let reports =
            host_reports::traffic(&self.api.registry.storage, namespace, self.api.ctx.clock.now());
        if !reports.is_empty() {
            self.mark_volatile();
        }
        Ok(reports)
    }

    fn rejected_writes(&self, namespace: &str) -> Result<Vec<Bytes>, ReadError> {
        self.check_namespace(namespace)?;
        let list = Attributes { verb: "list", resource: "events", namespace, ..Default::default() };
        if !self.runtime.block_on(self.api.authorizer.allows(&self.user, &list)) {
            return Err(ReadError::Forbidden);
        }

        let storage = &self.api.registry.storage;
        self.follow(&storage.resource("", "v1", "events"), &format!("{namespace}/"));
        Ok(if namespace.is_empty() {
            let all = storage.cache.resource("namespaces").list("", "");
            all.iter().flat_map(|(name, _)| rejected_writes::events_in(storage, name)).collect()
        } else {
            rejected_writes::events_in(storage, namespace)
        })
    }

    fn explain_scheduling(&self, pod: &ObjectRef) -> Result<SchedulingExplanation, ReadError> {
        self.check_namespace(&pod.namespace)?;
        let call =
            self.call(pb::WhyRequest { namespace: pod.namespace.clone(), name: pod.name.clone() });
        let reply = self.block_on(self.scheduler.why(call)).map_err(read_error)?;
        Ok(convert::scheduling_explanation(reply.into_inner()))
    }

    fn are_writes_stalled(&self) -> bool {
        let is_stalled = self.api.registry.storage.etcd.is_stalled();
        if is_stalled {
            self.mark_volatile();
        }
        is_stalled
    }

    fn is_cancelled(&self) -> bool {
        self.cancelled.is_cancelled() || self.api.ctx.clock.monotonic() > self.deadline
    }
}

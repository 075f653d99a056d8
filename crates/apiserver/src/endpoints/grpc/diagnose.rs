//! The `Diagnosis` gRPC service, which runs the `diagnosis` crate with the caller's permissions.
//!
//! A diagnosis is synchronous and can take seconds, so it runs on a blocking thread. It reads only
//! through `reader`, which authorizes and audits each read as a request of the caller.

mod convert;
mod problem_list;
mod reader;
mod scan_inputs;

use std::sync::Arc;

use apimachinery::error::ApiError;
use auth::User;
use daemon::keyed_limiter::{KeyedLimiter, Limits};
use diagnosis::{ClusterReader, Connection, GroupKind, ObjectRef};
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::{Request as Call, Response as Reply, Status};
use wire::apiserver as pb;
use wire::apiserver::diagnosis_server::Diagnosis;

use super::authorization::ObjectCall;
use super::explain::ExplainService;
use super::{GrpcService, authenticated_user, to_grpc_status};
use crate::audit;
use crate::host_reports::{self, Freshness};
use crate::request::{Action, ListOptions};
use reader::CallerReader;
use scan_inputs::{ScanInputs, ScanResults};

/// Maximum number of diagnoses that run at once. Each user runs one at a time.
const MAX_CONCURRENT_DIAGNOSES: usize = 3;
const MAX_WAITING_PER_USER: usize = 256;

/// The user with whose permissions the text of a Problem is found. It has the role `view`.
const SCAN_VIEWER: &str = "system:ironclad:problem-scan";

/// Maximum length of a DNS name (RFC 1035).
const MAX_HOST_BYTES: usize = 254;

/// Implements the `Diagnosis` gRPC service.
#[derive(Debug)]
pub(super) struct DiagnosisService {
    api: GrpcService,
    scheduler: ExplainService,
    /// Runs one call of each user at a time. The request's deadline bounds the wait.
    limiter: KeyedLimiter,
    scan_results: ScanResults,
}

impl DiagnosisService {
    pub(super) fn new(api: GrpcService, scheduler: ExplainService) -> Self {
        let limits = Limits {
            waiting_per_key: MAX_WAITING_PER_USER,
            ..Limits::queued(MAX_CONCURRENT_DIAGNOSES, 1)
        };
        let limiter = KeyedLimiter::new(limits).with_metric("diagnoses", &api.ctx.metrics);
        Self { api, scheduler, limiter, scan_results: ScanResults::default() }
    }

    /// Gets the subject of a call, so that the call fails as a plain `get` would.
    async fn require_object(
        &self,
        user: &Arc<User>,
        key: Option<pb::Key>,
    ) -> Result<ObjectRef, Status> {
        let action = Action::Get { version: String::new() };
        let call = ObjectCall { user: user.clone(), key, subresource: String::new(), action };

        let get = async {
            let request = self.api.authorizer.authorize_objects(call).await?;
            self.api.execute(&request).await?;

            let kind = GroupKind::new(&request.resource.group, &request.resource.kind);
            let namespace = if request.resource.namespaced { &*request.namespace } else { "" };
            Ok(kind.named(namespace, &request.name))
        };
        get.await.map_err(|error: ApiError| to_grpc_status(&error))
    }

    async fn authorize_list(
        &self,
        user: &Arc<User>,
        group: &str,
        resource: &str,
        namespace: &str,
    ) -> Result<(), Status> {
        let resource =
            pb::Resource { group: group.into(), version: "v1".into(), resource: resource.into() };
        let key =
            pb::Key { resource: Some(resource), namespace: namespace.into(), name: String::new() };
        let action = Action::List(ListOptions::default());

        let list =
            ObjectCall { user: user.clone(), key: Some(key), subresource: String::new(), action };
        self.api
            .authorizer
            .authorize_objects(list)
            .await
            .map(drop)
            .map_err(|error| to_grpc_status(&error))
    }

    /// Runs `work` on a blocking thread. If the call is dropped, the reader tells it to stop.
    async fn run<T: Send + 'static>(
        &self,
        user: Arc<User>,
        work: impl FnOnce(&dyn ClusterReader, Timestamp) -> T + Send + 'static,
    ) -> Result<Reply<T>, Status> {
        let permit = self.limiter.acquire(&user.name).await;
        let permit = permit.map_err(|error| Status::resource_exhausted(error.to_string()))?;

        // After this, reads from the watch cache see every write that preceded the call.
        let storage = &self.api.registry.storage;
        storage.wait_until_fresh().await.map_err(|error| to_grpc_status(&error))?;

        let cancelled: CancellationToken = self.api.ctx.shutdown.child_token();
        let _cancel_on_drop = cancelled.clone().drop_guard();
        let now = self.api.ctx.clock.now();
        let reader = CallerReader::new(
            self.api.clone(),
            self.scheduler.clone(),
            user,
            audit::current(),
            cancelled,
        );

        let result = tokio::task::spawn_blocking(move || {
            let _held_until_done = permit;
            work(&reader, now)
        });
        result
            .await
            .map(Reply::new)
            .map_err(|_| Status::internal("the diagnosis failed; see the API server's log"))
    }
}

fn pod_key(namespace: String, name: String) -> Option<pb::Key> {
    let pods = pb::Resource { group: String::new(), version: "v1".into(), resource: "pods".into() };
    Some(pb::Key { resource: Some(pods), namespace, name })
}

#[tonic::async_trait]
impl Diagnosis for DiagnosisService {
    async fn diagnose(
        &self,
        call: Call<pb::DiagnoseRequest>,
    ) -> Result<Reply<pb::DiagnoseReply>, Status> {
        let user = authenticated_user(&call)?;
        let object = self.require_object(&user, call.into_inner().key).await?;

        self.run(user, move |reader, now| {
            convert::diagnosis(&object, diagnosis::diagnose(reader, &object, now))
        })
        .await
    }

    async fn list_problems(
        &self,
        call: Call<pb::ListProblemsRequest>,
    ) -> Result<Reply<pb::ListProblemsReply>, Status> {
        let user = authenticated_user(&call)?;
        let namespace = call.into_inner().namespace;

        // Without access to pods, an empty result would be misleading.
        self.authorize_list(&user, "", "pods", &namespace).await?;
        let hosts = host_reports::list(&self.api.registry.storage);

        self.run(user, move |reader, now| {
            let freshness = Freshness::of(&hosts, now);
            let recorded = problem_list::recorded(reader, &namespace);

            let mut reply = convert::problems(diagnosis::list_problems(reader, &namespace, now));
            reply.findings = problem_list::combine(recorded.unwrap_or_default(), reply.findings);
            reply.stale = freshness.warning().unwrap_or_default();
            reply
        })
        .await
    }

    async fn get_traffic(
        &self,
        call: Call<pb::GetTrafficRequest>,
    ) -> Result<Reply<pb::GetTrafficReply>, Status> {
        let user = authenticated_user(&call)?;
        let namespace = call.into_inner().namespace;
        self.authorize_list(&user, "networking.k8s.io", "ingresses", &namespace).await?;

        let reports =
            host_reports::traffic(&self.api.registry.storage, &namespace, self.api.ctx.clock.now());
        Ok(Reply::new(convert::traffic(reports)))
    }

    /// It bypasses the limiter, which tenants can fill. Only the call is audited, and not its reads.
    async fn scan(&self, call: Call<pb::ScanRequest>) -> Result<Reply<pb::ScanReply>, Status> {
        let user = authenticated_user(&call)?;
        let namespace = call.into_inner().namespace;
        self.authorize_list(&user, kinds::GROUP, "clusterproblems", "").await?;
        if !user.in_group(auth::identity::MASTERS) {
            return Err(Status::permission_denied("only the cluster's host agents may scan"));
        }

        let storage = &self.api.registry.storage;
        storage.wait_until_fresh().await.map_err(|error| to_grpc_status(&error))?;

        let cancelled = self.api.ctx.shutdown.child_token();
        let _cancel_on_drop = cancelled.clone().drop_guard();
        let reader = |user| {
            CallerReader::new(
                self.api.clone(),
                self.scheduler.clone(),
                user,
                None,
                cancelled.clone(),
            )
        };
        let inputs = Arc::<Mutex<ScanInputs>>::default();
        let administrator = reader(user).for_scan(None, inputs.clone());
        let viewer = reader(User::authenticated(SCAN_VIEWER, &[]).into())
            .for_scan(Some(namespace.clone()), inputs.clone());

        let clock = &self.api.ctx.clock;
        let now = clock.now();
        let started = clock.monotonic();
        let scanned = namespace.clone();
        let scan = tokio::task::spawn_blocking(move || {
            diagnosis::scan(&administrator, &viewer, &scanned, now)
        });
        let scan = scan
            .await
            .map_err(|_| Status::internal("the scan failed; see the API server's log"))?;

        let mut reply = convert::scan(&scan);
        if namespace.is_empty() {
            let reports = host_reports::traffic(storage, "", now).into_iter();
            let visited = reports.map(|traffic| traffic.route.namespace).collect();
            reply.unchanged_ids = self.scan_results.unchanged_ids(&visited, clock.monotonic());
        } else if !scan.is_incomplete {
            let inputs = std::mem::take(&mut *inputs.lock());
            reply.id = self.scan_results.insert(namespace, inputs, started, scan.valid_for);
        }
        Ok(Reply::new(reply))
    }

    async fn trace_connection(
        &self,
        call: Call<pb::TraceConnectionRequest>,
    ) -> Result<Reply<pb::TraceConnectionReply>, Status> {
        let user = authenticated_user(&call)?;
        let pb::TraceConnectionRequest { namespace, pod, host, port, protocol } = call.into_inner();
        let pod = self.require_object(&user, pod_key(namespace, pod)).await?;

        let invalid = |message| Err(to_grpc_status(&ApiError::bad_request(message)));
        if host.is_empty() || host.len() > MAX_HOST_BYTES || host.contains("..") {
            return invalid("the host must be the name or cluster IP of a Service");
        }
        if !["", "TCP", "UDP", "SCTP"].contains(&protocol.as_str()) {
            return invalid("the protocol must be TCP, UDP or SCTP");
        }

        let connection = Connection { pod, host, port, protocol };
        self.run(user, move |reader, now| {
            convert::trace(diagnosis::trace_connection(reader, &connection, now))
        })
        .await
    }
}

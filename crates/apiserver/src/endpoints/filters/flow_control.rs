//! Applies API Priority and Fairness: classifies a request, and makes it wait for its seats.
//!
//! A request holds no seat while it waits for its body, so a slow client costs only body memory.
//! A gRPC call names its resources in the body, so it gets its final classification and its seats
//! after that. The body limit filter reports both moments through the request's [`Ticket`].
//!
//! Upstream: `WithPriorityAndFairness`.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::error::ApiError;
use auth::User;
use bytes::Bytes;
use daemon::Tasks;
use futures::StreamExt as _;
use http_body::{Body as _, Frame};
use http_body_util::{BodyStream, StreamBody};
use tokio::sync::{Mutex, oneshot};

use super::deadline::request_timeout;
use super::grpc_outline::CallOutline;
use super::guarded_body::{self, Release};
use super::{Filter, HttpBody, HttpRequest, HttpResponse, Next, reject, request_user};
use crate::authorization::rbac::Attributes;
use crate::endpoints::errors::to_grpc_status;
use crate::endpoints::request_info::{GrpcMethodKind, RequestInfo, RestRequestInfo, Verb};
use crate::flow_control::{BodyMemory, Flow, FlowController, RequestShape, Seat, WatchMemory};

/// The gRPC methods that hold a watch.
const GRPC_WATCH_PATHS: [&str; 2] =
    ["/ironclad.api.v1.Objects/Watch", "/ironclad.api.v1.Manifests/WaitForRollout"];

/// How long a request without a deadline waits in a queue. Others wait a quarter of their timeout.
const DEFAULT_MAX_WAIT: Duration = Duration::from_secs(15);

/// How long a large list or watch keeps its seats while its client reads the objects.
const MAX_STREAMING_HOLD: Duration = Duration::from_secs(10);

pub(super) struct FlowControl {
    pub(super) controller: Arc<FlowController>,
    /// If `false`, requests take no seats. Their bodies are still accounted.
    pub(super) is_enabled: bool,
    pub(super) tasks: Tasks,
}

/// A request's flow and seats, as a request extension.
pub(super) type SharedTicket = Arc<Mutex<Ticket>>;

pub(super) struct Ticket {
    controller: Arc<FlowController>,
    user: Arc<User>,
    flow: Flow,
    /// `None` if the request needs no seat.
    max_wait: Option<Duration>,
    seat: Option<Seat>,
    /// Set for a watch whose user has a memory limit.
    watch_memory: Option<Arc<WatchMemory>>,
}

impl Filter for FlowControl {
    async fn handle(&self, mut request: HttpRequest, next: &Next) -> HttpResponse {
        let info = RequestInfo::for_request(&request);
        let mut ticket = match self.issue_ticket(&request, &info) {
            Ok(ticket) => ticket,
            Err(error) => return reject(request, error).await,
        };

        if matches!(*info, RequestInfo::Rest(_))
            && let Err(error) = ticket.take_seat().await
        {
            let mut response = reject(request, error).await;
            ticket.flow.add_headers(response.headers_mut());
            return response;
        }

        if let Some(memory) = &ticket.watch_memory {
            request.extensions_mut().insert(memory.clone());
        }

        let ticket: SharedTicket = Arc::new(Mutex::new(ticket));
        request.extensions_mut().insert(ticket.clone());
        let response = next.run(request).await;

        let mut ticket = ticket.lock().await;
        let response = self.finish(&mut ticket, &info, response);
        match ticket.watch_memory.take() {
            Some(memory) if response.body().size_hint().exact().is_none() => {
                response.map(|body| charge_events(body, memory))
            }
            _ => response,
        }
    }
}

/// Charges the events of a watch until they are sent, and aborts it if its user has too many.
fn charge_events(body: HttpBody, memory: Arc<WatchMemory>) -> HttpBody {
    let frames = BodyStream::new(body).map(move |frame| match frame?.into_data() {
        Ok(events) => memory.track(events).map(Frame::data).map_err(|error| to_grpc_status(&error)),
        Err(trailers) => Ok(trailers),
    });
    HttpBody::new(StreamBody::new(frames))
}

impl FlowControl {
    fn issue_ticket(&self, request: &HttpRequest, info: &RequestInfo) -> Result<Ticket, ApiError> {
        let user = request_user(request.extensions())?;
        let path = request.uri().path();

        let (attributes, shape) = match info {
            RequestInfo::Rest(rest) => (rest.attributes(), rest_shape(rest)),
            RequestInfo::Grpc(method) => (grpc_attributes(*method, path), RequestShape::default()),
        };
        let flow = self.controller.classify(&user, [attributes], shape);
        let flow = flow.ok_or_else(|| ApiError::Internal("there is no FlowSchema".into()))?;

        // As upstream, logs, exec, port forwarding and proxying are not limited.
        let is_watch = attributes.verb == "watch" || GRPC_WATCH_PATHS.contains(&path);
        let needs_seat = self.is_enabled && (is_watch || !info.is_long_running());
        let max_wait = request_timeout(request)?.map_or(DEFAULT_MAX_WAIT, |timeout| timeout / 4);

        let watch_memory = if is_watch { self.controller.admit_watch(&user, &flow)? } else { None };

        Ok(Ticket {
            controller: self.controller.clone(),
            user,
            flow,
            max_wait: needs_seat.then_some(max_wait),
            seat: None,
            watch_memory: watch_memory.map(Arc::new),
        })
    }

    /// Adds the response headers, and returns the seats now or hands them to a large response.
    fn finish(
        &self,
        ticket: &mut Ticket,
        info: &RequestInfo,
        mut response: HttpResponse,
    ) -> HttpResponse {
        let Some(_) = ticket.max_wait else { return response };
        ticket.flow.add_headers(response.headers_mut());

        let seat = ticket.seat.take();
        let is_streamed = response.body().size_hint().exact().is_none();

        // A streamed response is encoded while it is sent, which is most of its work.
        if is_streamed && ticket.flow.is_large_read() {
            let (guard, released) = oneshot::channel::<()>();
            self.tasks.spawn(async move {
                let _sent_or_stalled = tokio::time::timeout(MAX_STREAMING_HOLD, released).await;
                drop(seat);
            });

            let release = if info.is_long_running() { Release::WhenIdle } else { Release::AtEnd };
            response = guarded_body::attach(response, guard, release);
        }

        match ticket.flow.take_watch_registration() {
            Some(watch) if is_streamed => guarded_body::attach(response, watch, Release::AtEnd),
            _ => response,
        }
    }
}

impl Ticket {
    /// Waits for the request's seats, unless it has them or needs none.
    ///
    /// # Errors
    ///
    /// Returns 429 if its priority level is overloaded.
    pub(super) async fn take_seat(&mut self) -> Result<(), ApiError> {
        if let Some(max_wait) = self.max_wait.filter(|_| self.seat.is_none()) {
            self.seat = Some(self.flow.acquire(max_wait).await?);
        }
        Ok(())
    }

    /// Returns the request's seats while it waits for its body.
    pub(super) fn leave_seat(&mut self) {
        self.seat = None;
    }

    pub(super) fn body_memory(&self) -> BodyMemory {
        self.flow.body_memory()
    }

    /// Classifies a gRPC call by the operations in its message, if it has any.
    pub(super) fn classify_grpc_message(&mut self, path: &str, message: Bytes) {
        let flow = CallOutline::decode(path, message).and_then(|outline| {
            self.controller.classify(&self.user, outline.operations(), outline.shape())
        });

        if let Some(flow) = flow {
            self.flow = flow;
        }
    }
}

fn rest_shape(info: &RestRequestInfo) -> RequestShape {
    let query = &info.query;
    let starts_from_scratch = || matches!(query.get("resourceVersion"), None | Some("" | "0"));

    match info.verb {
        Some(Verb::List) => RequestShape {
            limit: query.get("limit").and_then(|limit| limit.parse().ok()).unwrap_or(0),
            ..RequestShape::default()
        },
        Some(Verb::Watch) => RequestShape {
            sends_initial_events: query
                .optional_flag("sendInitialEvents")
                .unwrap_or_else(starts_from_scratch),
            ..RequestShape::default()
        },
        _ => RequestShape::default(),
    }
}

/// Describes a gRPC call before its body is read, as a non-resource request.
fn grpc_attributes(method: GrpcMethodKind, path: &str) -> Attributes<'_> {
    let (verb, path) = match method {
        GrpcMethodKind::Discovery => ("get", "/apis"),
        _ if path.starts_with("/grpc.health.") => ("get", "/healthz"),
        _ => ("post", path),
    };
    Attributes { verb, path, ..Attributes::default() }
}

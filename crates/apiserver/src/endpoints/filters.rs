//! The filter chain that every request passes through: REST and gRPC, from the network and from
//! in-process channels.
//!
//! [`FilterChain::wrap`] lists the filters in order.
//!
//! Filters pass their results on as request extensions: an `Arc<RequestInfo>`, an `Arc<User>` and a
//! [`BufferedBody`].
//!
//! Upstream: `DefaultBuildHandlerChain` in `k8s.io/apiserver/pkg/server`.

use std::convert::Infallible;
use std::sync::Arc;

use apimachinery::error::ApiError;
use daemon::{Clock, Tasks};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{HeaderValue, header};
use tonic::body::Body as HttpBody;
use tower::util::BoxCloneSyncService;
use tower::{Layer, ServiceBuilder, ServiceExt as _};

use super::aggregator::Aggregator;
use super::errors::{error_response, to_grpc_status};
use super::message::{HttpRequest, HttpResponse, drain};
use super::request_info::RequestInfo;
use crate::audit::Auditor;
use crate::authentication::Authenticator;
use crate::authorization::Authorizer;
use crate::flow_control::FlowController;
use crate::metrics::Metrics;
use crate::storage::Storage;

mod audit;
mod authentication;
mod authorization;
mod body_limit;
mod deadline;
mod flow_control;
pub(crate) mod grpc_outline;
mod guarded_body;
mod impersonation;
mod metrics;
mod panic_recovery;
mod request_id;
mod request_info;

pub(crate) use authentication::request_user;
pub(crate) use body_limit::{BODY_TIMEOUT, BufferedBody, body_timeout_error};

/// A type-erased HTTP service. Errors are responses.
pub(crate) type Handler = BoxCloneSyncService<HttpRequest, HttpResponse, Infallible>;

/// What the filters need.
pub(crate) struct FilterChain {
    pub(crate) authenticator: Arc<Authenticator>,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) aggregator: Arc<Aggregator>,
    /// `None` if auditing is off.
    pub(crate) auditor: Option<Arc<Auditor>>,
    pub(crate) flow_controller: Arc<FlowController>,
    pub(crate) is_flow_control_enabled: bool,
    pub(crate) metrics: Metrics,
    pub(crate) tasks: Tasks,
    pub(crate) clock: Clock,
}

impl FilterChain {
    /// Wraps `handler` in the filters, outermost first.
    pub(crate) fn wrap(self, handler: Handler) -> Handler {
        let Self { authenticator, authorizer, storage, aggregator, metrics, clock, .. } = self;

        let audit_request = self.auditor.as_ref().map(|_| audit::AuditRequest);
        let audit_response =
            self.auditor.map(|auditor| audit::AuditResponse { auditor, clock: clock.clone() });
        let flow_control = flow_control::FlowControl {
            controller: self.flow_controller,
            is_enabled: self.is_flow_control_enabled,
            tasks: self.tasks,
        };

        let chain: Arc<Next> = ServiceBuilder::new()
            .layer(panic_recovery::PanicRecovery.into_layer())
            .layer(request_id::RequestId.into_layer())
            .layer(request_info::ParseRequestInfo.into_layer())
            .layer(metrics::RequestMetrics { metrics, storage, clock }.into_layer())
            .layer(FilterLayer(audit_response.map(Arc::new)))
            .layer(deadline::Deadline.into_layer())
            .layer(authentication::Authentication { authenticator }.into_layer())
            .layer(FilterLayer(audit_request.map(Arc::new)))
            .layer(impersonation::Impersonation { authorizer: authorizer.clone() }.into_layer())
            .layer(flow_control.into_layer())
            .layer(authorization::Authorization { authorizer }.into_layer())
            .layer(body_limit::BodyLimit { aggregator }.into_layer())
            .service(Arc::new(handler) as Arc<Next>);

        Handler::new(tower::service_fn(move |request| {
            let chain = chain.clone();
            async move { Ok(chain.run(request).await) }
        }))
    }
}

/// One step of the chain, written as an async function instead of a `tower::Service`.
trait Filter: Sized + Send + Sync + 'static {
    /// Responds to the request, usually by passing it to `next`.
    fn handle(
        &self,
        request: HttpRequest,
        next: &Next,
    ) -> impl Future<Output = HttpResponse> + Send;

    fn into_layer(self) -> FilterLayer<Self> {
        FilterLayer(Some(Arc::new(self)))
    }
}

/// The rest of the chain.
type Next = dyn Chain;

/// Some filters and the handler. Unlike that of a `tower::Service`, its future borrows it, so a
/// request costs each filter one allocation and no clone.
trait Chain: Send + Sync {
    fn run(&self, request: HttpRequest) -> BoxFuture<'_, HttpResponse>;
}

impl Chain for Handler {
    fn run(&self, request: HttpRequest) -> BoxFuture<'_, HttpResponse> {
        Box::pin(self.clone().oneshot(request).map(|Ok(response)| response))
    }
}

/// A filter, and what follows it.
struct Filtered<F> {
    filter: Arc<F>,
    next: Arc<Next>,
}

impl<F: Filter> Chain for Filtered<F> {
    fn run(&self, request: HttpRequest) -> BoxFuture<'_, HttpResponse> {
        Box::pin(self.filter.handle(request, &*self.next))
    }
}

/// Adapts a [`Filter`] to `tower::Layer`. `None` adds nothing to the chain.
struct FilterLayer<F>(Option<Arc<F>>);

impl<F: Filter> Layer<Arc<Next>> for FilterLayer<F> {
    type Service = Arc<Next>;

    fn layer(&self, next: Arc<Next>) -> Arc<Next> {
        let Some(filter) = self.0.clone() else { return next };
        Arc::new(Filtered { filter, next })
    }
}

/// How a client expects errors to be encoded.
enum ErrorEncoding {
    Rest { accept: Option<HeaderValue> },
    Grpc,
    Distribution,
}

impl ErrorEncoding {
    fn for_request(request: &HttpRequest) -> Self {
        match &*RequestInfo::for_request(request) {
            RequestInfo::Grpc(_) => Self::Grpc,
            RequestInfo::Rest(rest) if rest.distribution_path().is_some() => Self::Distribution,
            RequestInfo::Rest(_) => {
                Self::Rest { accept: request.headers().get(header::ACCEPT).cloned() }
            }
        }
    }

    fn encode(&self, error: &ApiError) -> HttpResponse {
        match self {
            Self::Rest { accept } => {
                error_response(error, accept.as_ref().and_then(|accept| accept.to_str().ok()))
            }
            Self::Distribution => oci_distribution::error_response(&error.clone().into()),
            Self::Grpc => {
                // This tells the client that the call did not run, and may be repeated.
                let mut response: HttpResponse = to_grpc_status(error).into_http();
                if let ApiError::TooManyRequests { retry_after_s, .. } = error {
                    response.headers_mut().insert(header::RETRY_AFTER, (*retry_after_s).into());
                }
                response
            }
        }
    }
}

/// Responds with `error` instead of passing the request on.
async fn reject(request: HttpRequest, error: ApiError) -> HttpResponse {
    let encoding = ErrorEncoding::for_request(&request);
    let (parts, body) = request.into_parts();

    // A gRPC client may keep its stream open, and HTTP/2 resets only that stream.
    if !matches!(encoding, ErrorEncoding::Grpc) {
        drain(&parts.headers, body).await;
    }

    encoding.encode(&error)
}

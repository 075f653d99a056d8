//! Runs each request in an audit context. These filters are installed only if auditing is on.
//!
//! [`AuditResponse`] is outside the deadline and authentication, so that it sees their errors.
//! [`AuditRequest`] follows authentication, because the policy depends on the user.
//!
//! Upstream: `WithAudit` and `WithFailedAuthenticationAudit`.

use std::net::IpAddr;
use std::sync::Arc;

use apimachinery::value::Value;
use daemon::Clock;
use daemon::net::tls::Peer;
use http::{HeaderMap, Uri, header};

use super::guarded_body::{self, Release};
use super::request_id::AUDIT_ID;
use super::{Filter, HttpRequest, HttpResponse, Next, reject, request_user};
use crate::audit::{self, Auditor, Operation, Origin};
use crate::endpoints::audit_details;
use crate::endpoints::errors::FailureStatus;
use crate::endpoints::request_info::RequestInfo;

/// Maximum number of addresses that are recorded from forwarding headers.
const MAX_FORWARDED_ADDRESSES: usize = 16;

/// The annotation that names the method of a gRPC call.
const GRPC_METHOD_ANNOTATION: &str = "ironclad.io/grpc-method";

pub(super) struct AuditResponse {
    pub(super) auditor: Arc<Auditor>,
    pub(super) clock: Clock,
}

impl Filter for AuditResponse {
    async fn handle(&self, request: HttpRequest, next: &Next) -> HttpResponse {
        let info = RequestInfo::for_request(&request);
        let uri = request.uri().clone();
        let headers = request.headers();

        let context = self.auditor.begin(Origin {
            audit_id: header_text(headers, AUDIT_ID.as_str()).to_owned(),
            source_ips: source_ips(headers, request.extensions().get()),
            user_agent: header_text(headers, header::USER_AGENT.as_str()).to_owned(),
            received: self.clock.now(),
        });
        if matches!(*info, RequestInfo::Grpc(_)) {
            context.annotate(GRPC_METHOD_ANNOTATION, uri.path());
        }

        let response = context.scope(next.run(request)).await;

        if let Some(failure) = failure_status(&response) {
            audit_details::record_failure(&context, &failure);
        } else if !context.has_status() {
            context.set_status(response.status().as_u16(), None);
        }

        // This covers a failed authentication, a batch, and a gRPC call that was never decoded.
        if !context.has_operation() {
            context.set_finished_operation(describe(&info, &uri));
        }

        if !info.is_long_running() || !context.has_user() {
            return response;
        }

        context.record_response_started();
        guarded_body::attach(response, context, Release::AtEnd)
    }
}

pub(super) struct AuditRequest;

impl Filter for AuditRequest {
    async fn handle(&self, request: HttpRequest, next: &Next) -> HttpResponse {
        let info = RequestInfo::for_request(&request);
        let started = request_user(request.extensions()).and_then(|user| {
            let Some(context) = audit::current() else { return Ok(()) };
            context.set_user(user);

            // `grpc::authorization` describes a gRPC call once it is decoded.
            match *info {
                RequestInfo::Rest(_) => context.set_operation(describe(&info, request.uri())),
                RequestInfo::Grpc(_) => Ok(()),
            }
        });

        match started {
            Ok(()) => next.run(request).await,
            Err(error) => reject(request, error).await,
        }
    }
}

fn describe(info: &RequestInfo, uri: &Uri) -> Operation {
    let request_uri = uri.path_and_query().map(ToString::to_string).unwrap_or_default();
    match info {
        RequestInfo::Rest(rest) => audit_details::operation(&rest.attributes(), request_uri),
        RequestInfo::Grpc(_) => {
            Operation { request_uri, verb: "post".into(), ..Operation::default() }
        }
    }
}

/// Returns the Kubernetes `Status` of a response that reports a failure.
fn failure_status(response: &HttpResponse) -> Option<Value> {
    if let Some(FailureStatus(status)) = response.extensions().get() {
        return Some(status.clone());
    }

    let status = tonic::Status::from_header_map(response.headers())?;
    Some(audit_details::grpc_failure(&status))
}

/// Returns the addresses in the forwarding headers, followed by that of the connection.
fn source_ips(headers: &HeaderMap, peer: Option<&Peer>) -> Vec<IpAddr> {
    let forwarded = header_text(headers, "x-forwarded-for").split(',');
    let mut addresses: Vec<IpAddr> = forwarded
        .chain([header_text(headers, "x-real-ip")])
        .filter_map(|text| text.trim().parse().ok())
        .take(MAX_FORWARDED_ADDRESSES)
        .chain(peer.and_then(Peer::address).map(|address| address.ip()))
        .collect();

    addresses.dedup();
    addresses
}

fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

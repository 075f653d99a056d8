//! A gRPC channel that records CRI calls in the `kubelet_runtime_operations_*` metrics.
//!
//! Upstream: `instrumentedRuntimeService` in `pkg/kubelet/kuberuntime`.

use std::sync::Arc;
use std::task::{Context, Poll};

use daemon::Clock;
use futures::future::BoxFuture;
use http::{Request, Response};
use tonic::body::Body;
use tonic::transport::{Channel, Error};
use tower::Service;

use crate::metrics::{KubeletMetrics, Outcome};

/// Where calls are recorded.
#[derive(Debug)]
pub(super) struct CallRecorder {
    pub(super) metrics: KubeletMetrics,
    pub(super) clock: Clock,
}

/// A channel to the runtime. Without a `recorder`, it only passes calls on.
#[derive(Clone, Debug)]
pub(super) struct InstrumentedChannel {
    pub(super) channel: Channel,
    pub(super) recorder: Option<Arc<CallRecorder>>,
}

impl Service<Request<Body>> for InstrumentedChannel {
    type Response = Response<Body>;
    type Error = Error;
    type Future = BoxFuture<'static, Result<Response<Body>, Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Some(recorder) = self.recorder.clone() else {
            return Box::pin(self.channel.call(request));
        };
        let operation = operation_type(request.uri().path());
        let started = recorder.clock.monotonic();
        let response = self.channel.call(request);

        Box::pin(async move {
            let response = response.await;

            // A unary call that fails has no message, so its status is in the headers.
            let is_ok = response.as_ref().is_ok_and(|response| {
                response.headers().get("grpc-status").is_none_or(|status| status == "0")
            });
            let outcome = if is_ok { Outcome::Success } else { Outcome::Failure };
            let duration = recorder.clock.monotonic().saturating_sub(started);
            recorder.metrics.record_runtime_operation(operation, outcome, duration);

            response
        })
    }
}

/// Returns the kubelet's name for the CRI method at this gRPC path.
fn operation_type(path: &str) -> String {
    let method = path.rsplit('/').next().unwrap_or_default();
    let method = method.trim_end_matches("Resources").replace("PodSandbox", "Podsandbox");

    let mut name = String::new();
    for letter in method.chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }

    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cri_methods_have_the_kubelets_operation_names() {
        for (method, expected) in [
            ("RunPodSandbox", "run_podsandbox"),
            ("PodSandboxStatus", "podsandbox_status"),
            ("UpdateContainerResources", "update_container"),
            ("Version", "version"),
        ] {
            assert_eq!(operation_type(&format!("/runtime.v1.RuntimeService/{method}")), expected);
        }
    }
}

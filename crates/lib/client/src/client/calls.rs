//! Sends the client's requests, with a deadline, retries and metrics.
//!
//! Each call returns a boxed future. That of an `async fn` would be compiled again in each crate that
//! awaits it.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use wire::apiserver as pb;

use super::{Client, Error, OpenWatch, Result};
use crate::metrics::RequestTimer;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a request waits in total for an overloaded server before it fails with 429.
const MAX_RETRY_WAIT: Duration = Duration::from_secs(15);

/// Response metadata of a watch that identifies the server's event history.
const HISTORY_ID_KEY: &str = "ironclad-history-id";

/// Defines a function for each of these methods of the service.
macro_rules! calls {
    ($($name:ident: $method:ident($request:ty) -> $response:ty;)*) => {$(
        pub(super) fn $name(&self, message: $request) -> BoxFuture<'static, Result<$response>> {
            let objects = self.objects.clone();
            let timer = self.metrics.as_ref().map(|metrics| metrics.start(stringify!($method)));
            let send = move |request| {
                let mut objects = objects.clone();
                async move { objects.$method(request).await }.boxed()
            };
            unary(send_with_retries(message, send), timer)
        }
    )*};
}

impl Client {
    calls! {
        call_get: get(pb::GetRequest) -> pb::Object;
        call_list: list(pb::ListRequest) -> tonic::Streaming<pb::ListChunk>;
        call_create: create(pb::CreateRequest) -> pb::Object;
        call_create_many: create_many(pb::CreateManyRequest) -> pb::BatchReply;
        call_update: update(pb::UpdateRequest) -> pb::Object;
        call_update_status: update_status(pb::UpdateStatusRequest) -> pb::BatchReply;
        call_patch: patch(pb::PatchRequest) -> pb::Object;
        call_bind: bind(pb::BindRequest) -> pb::BatchReply;
        call_delete: delete(pb::DeleteRequest) -> pb::Object;
        call_delete_collection: delete_collection(pb::DeleteCollectionRequest) -> pb::DeleteCollectionReply;
        call_resources: resources(pb::ResourcesRequest) -> pb::ResourcesReply;
    }

    pub(super) fn call_watch(
        &self,
        request: pb::WatchRequest,
    ) -> BoxFuture<'static, Result<OpenWatch>> {
        // A request deadline would terminate the stream, so none is set.
        let mut objects = self.objects.clone();
        let timer = self.metrics.as_ref().map(|metrics| metrics.start("watch"));
        let call = async move {
            let response = objects.watch(request).await?;
            let history_id = response.metadata().get(HISTORY_ID_KEY);
            let history_id = history_id.and_then(|id| id.to_str().ok()).map(str::to_owned);
            Ok(response.map(|events| OpenWatch { events, history_id }))
        };
        unary(call, timer)
    }
}

fn with_deadline<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(REQUEST_TIMEOUT);
    request
}

type Reply<T> = std::result::Result<tonic::Response<T>, tonic::Status>;

/// Returns how long to wait before repeating a request that API Priority and Fairness rejected. The
/// server has not executed such a request.
fn retry_after(status: &tonic::Status) -> Option<Duration> {
    let seconds = status.metadata().get("retry-after")?.to_str().ok()?.parse().ok()?;
    (status.code() == tonic::Code::ResourceExhausted).then_some(Duration::from_secs(seconds))
}

/// Sends a request, and repeats it while the server is overloaded.
async fn send_with_retries<M: Clone, T>(
    message: M,
    send: impl Fn(tonic::Request<M>) -> BoxFuture<'static, Reply<T>>,
) -> Reply<T> {
    let mut remaining = MAX_RETRY_WAIT;
    loop {
        let reply = send(with_deadline(message.clone())).await;
        let delay = reply.as_ref().err().and_then(retry_after);
        let Some(delay) = delay.filter(|delay| !delay.is_zero() && *delay <= remaining) else {
            return reply;
        };

        remaining -= delay;
        tokio::time::sleep(daemon::jitter(delay)).await;
    }
}

/// Awaits a request under a client-side deadline, which also covers transports that ignore gRPC
/// timeouts.
fn unary<T: 'static>(
    call: impl Future<Output = Reply<T>> + Send + 'static,
    timer: Option<RequestTimer>,
) -> BoxFuture<'static, Result<T>> {
    async move {
        let result = match tokio::time::timeout(REQUEST_TIMEOUT, call).await {
            Ok(reply) => reply.map(tonic::Response::into_inner).map_err(Error::from),
            Err(_) => Err(Error::Transport("request timed out".to_owned())),
        };

        if let Some(timer) = timer {
            timer.finish(result.as_ref().err());
        }
        result
    }
    .boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_rejection_with_retry_after_is_repeated() {
        for (header, succeeds) in [(Some("1"), true), (Some("32"), false), (None, false)] {
            let is_first = std::sync::atomic::AtomicBool::new(true);
            let send = move |_: tonic::Request<()>| {
                let mut status = tonic::Status::resource_exhausted("too many requests");
                if let Some(seconds) = header {
                    status.metadata_mut().insert("retry-after", seconds.parse().unwrap());
                }

                let is_first = is_first.swap(false, std::sync::atomic::Ordering::Relaxed);
                let reply = if is_first { Err(status) } else { Ok(tonic::Response::new(())) };
                std::future::ready(reply).boxed()
            };

            assert_eq!(send_with_retries((), send).await.is_ok(), succeeds, "{header:?}");
        }
    }
}

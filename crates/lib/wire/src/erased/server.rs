//! The server's side of a call.

use std::marker::PhantomData;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};
use prost::Message;
use tonic::body::Body;
use tonic::codec::EnabledCompressionEncodings;
use tonic::codegen::StdError;
use tonic::server::{
    ClientStreamingService, Grpc, ServerStreamingService, StreamingService, UnaryService,
};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use super::{AnyCodec, AnyStream, Outgoing, RAW, decode};

/// The messages of a response. On the wire, a single one is a stream too.
type Replies = AnyStream<Result<Outgoing, Status>>;
type ReplyFuture = BoxFuture<'static, Result<Response<Replies>, Status>>;
type HttpFuture = BoxFuture<'static, http::Response<Body>>;

/// A request body that tonic can read.
pub(crate) trait RequestBody:
    http_body::Body<Error: Into<StdError> + Send> + Send + 'static
{
}

impl<B: http_body::Body<Error: Into<StdError> + Send> + Send + 'static> RequestBody for B {}

/// Has the methods of [`Grpc`]. The `ProstCodec` only names the types of the messages.
pub(crate) struct Server<Sent, Received> {
    limits: Limits,
    messages: PhantomData<fn(Received) -> Sent>,
}

impl<Sent: Message + 'static, Received: Message + Default + 'static> Server<Sent, Received> {
    pub(crate) fn new(_: ProstCodec<Sent, Received>) -> Self {
        Self { limits: Limits::default(), messages: PhantomData }
    }

    pub(crate) fn apply_compression_config(
        mut self,
        accept: EnabledCompressionEncodings,
        send: EnabledCompressionEncodings,
    ) -> Self {
        self.limits = Limits { accept, send, ..self.limits };
        self
    }

    pub(crate) fn apply_max_message_size_config(
        mut self,
        max_received_bytes: Option<usize>,
        max_sent_bytes: Option<usize>,
    ) -> Self {
        self.limits = Limits { max_received_bytes, max_sent_bytes, ..self.limits };
        self
    }

    pub(crate) fn unary(
        &mut self,
        mut method: impl UnaryService<Received, Response = Sent, Future: Send + 'static>
        + Send
        + 'static,
        request: http::Request<impl RequestBody>,
    ) -> HttpFuture {
        let call = move |request| Ok(reply(method.call(decode_request(request)?), single));
        self.limits.serve_message(Handler(Box::new(call)), request)
    }

    pub(crate) fn server_streaming<S>(
        &mut self,
        mut method: S,
        request: http::Request<impl RequestBody>,
    ) -> HttpFuture
    where
        S: ServerStreamingService<
                Received,
                Response = Sent,
                ResponseStream: Send + 'static,
                Future: Send + 'static,
            >,
        S: Send + 'static,
    {
        let call = move |request| Ok(reply(method.call(decode_request(request)?), several));
        self.limits.serve_message(Handler(Box::new(call)), request)
    }

    pub(crate) fn client_streaming<S>(
        &mut self,
        mut method: S,
        request: http::Request<impl RequestBody>,
    ) -> HttpFuture
    where
        S: ClientStreamingService<Received, Response = Sent, Future: Send + 'static>
            + Send
            + 'static,
    {
        let call = move |request| Ok(reply(method.call(request), single));
        self.limits.serve_stream(Handler(Box::new(call)), request)
    }

    pub(crate) fn streaming<S>(
        &mut self,
        mut method: S,
        request: http::Request<impl RequestBody>,
    ) -> HttpFuture
    where
        S: StreamingService<
                Received,
                Response = Sent,
                ResponseStream: Send + 'static,
                Future: Send + 'static,
            >,
        S: Send + 'static,
    {
        let call = move |request| Ok(reply(method.call(request), several));
        self.limits.serve_stream(Handler(Box::new(call)), request)
    }
}

/// The encodings and sizes that a service allows.
#[derive(Clone, Copy, Default)]
struct Limits {
    accept: EnabledCompressionEncodings,
    send: EnabledCompressionEncodings,
    max_received_bytes: Option<usize>,
    max_sent_bytes: Option<usize>,
}

impl Limits {
    fn serve_message(
        self,
        handler: Handler<Bytes>,
        request: http::Request<impl RequestBody>,
    ) -> HttpFuture {
        async move { self.grpc(RAW).server_streaming(handler, request).await }.boxed()
    }

    fn serve_stream<M: Message + Default + 'static>(
        self,
        handler: Handler<Streaming<M>>,
        request: http::Request<impl RequestBody>,
    ) -> HttpFuture {
        async move { self.grpc(AnyCodec(decode::<M>)).streaming(handler, request).await }.boxed()
    }

    fn grpc<M: Send + 'static>(self, codec: AnyCodec<M>) -> Grpc<AnyCodec<M>> {
        Grpc::new(codec)
            .apply_compression_config(self.accept, self.send)
            .apply_max_message_size_config(self.max_received_bytes, self.max_sent_bytes)
    }
}

/// Starts a method of a service, or fails to decode its request.
type Call<R> = dyn FnMut(Request<R>) -> Result<ReplyFuture, Status> + Send;

struct Handler<R>(Box<Call<R>>);

impl<R> Handler<R> {
    fn start(&mut self, request: Request<R>) -> ReplyFuture {
        self.0(request).unwrap_or_else(|status| std::future::ready(Err(status)).boxed())
    }
}

impl ServerStreamingService<Bytes> for Handler<Bytes> {
    type Response = Outgoing;
    type ResponseStream = Replies;
    type Future = ReplyFuture;

    fn call(&mut self, request: Request<Bytes>) -> ReplyFuture {
        self.start(request)
    }
}

impl<M> StreamingService<M> for Handler<Streaming<M>> {
    type Response = Outgoing;
    type ResponseStream = Replies;
    type Future = ReplyFuture;

    fn call(&mut self, request: Request<Streaming<M>>) -> ReplyFuture {
        self.start(request)
    }
}

fn decode_request<M: Message + Default>(request: Request<Bytes>) -> Result<Request<M>, Status> {
    let (metadata, extensions, message) = request.into_parts();
    Ok(Request::from_parts(metadata, extensions, decode(message)?))
}

fn reply<T: 'static>(
    call: impl Future<Output = Result<Response<T>, Status>> + Send + 'static,
    erase: fn(T) -> Replies,
) -> ReplyFuture {
    async move { Ok(call.await?.map(erase)) }.boxed()
}

fn single(message: impl Message + 'static) -> Replies {
    AnyStream::once(Ok(Outgoing::new(message)))
}

fn several<M: Message + 'static>(
    messages: impl Stream<Item = Result<M, Status>> + Send + 'static,
) -> Replies {
    AnyStream(messages.map_ok(Outgoing::new).boxed())
}

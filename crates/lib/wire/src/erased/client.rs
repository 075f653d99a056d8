//! The client's side of a call.

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use http::uri::{PathAndQuery, Uri};
use prost::Message;
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::codec::CompressionEncoding;
use tonic::codegen::StdError;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use super::{AnyCodec, AnyStream, Outgoing, RAW, decode};

/// Has the methods of [`Grpc`]. Their `ProstCodec` only names the types of the messages.
#[derive(Debug, Clone)]
pub(crate) struct Client<T>(Grpc<T>);

impl<T> Client<T> {
    pub(crate) fn new(transport: T) -> Self {
        Self(Grpc::new(transport))
    }

    pub(crate) fn with_origin(transport: T, origin: Uri) -> Self {
        Self(Grpc::with_origin(transport, origin))
    }

    pub(crate) fn send_compressed(self, encoding: CompressionEncoding) -> Self {
        Self(self.0.send_compressed(encoding))
    }

    pub(crate) fn accept_compressed(self, encoding: CompressionEncoding) -> Self {
        Self(self.0.accept_compressed(encoding))
    }

    pub(crate) fn max_decoding_message_size(self, limit: usize) -> Self {
        Self(self.0.max_decoding_message_size(limit))
    }

    pub(crate) fn max_encoding_message_size(self, limit: usize) -> Self {
        Self(self.0.max_encoding_message_size(limit))
    }
}

impl<T> Client<T>
where
    T: GrpcService<Body>,
    T::ResponseBody: Send + 'static,
    <T::ResponseBody as http_body::Body>::Error: Into<StdError>,
{
    pub(crate) async fn ready(&mut self) -> Result<(), T::Error> {
        self.0.ready().await
    }

    pub(crate) async fn unary<Sent: Message + 'static, Received: Message + Default>(
        &mut self,
        request: Request<Sent>,
        path: PathAndQuery,
        _: ProstCodec<Sent, Received>,
    ) -> Result<Response<Received>, Status> {
        decode_response(self.0.client_streaming(request.map(single), path, RAW).await?)
    }

    pub(crate) async fn client_streaming<Sent: Message + 'static, Received: Message + Default>(
        &mut self,
        request: Request<impl Stream<Item = Sent> + Send + 'static>,
        path: PathAndQuery,
        _: ProstCodec<Sent, Received>,
    ) -> Result<Response<Received>, Status> {
        decode_response(self.0.client_streaming(request.map(several), path, RAW).await?)
    }

    pub(crate) async fn server_streaming<Sent, Received>(
        &mut self,
        request: Request<Sent>,
        path: PathAndQuery,
        _: ProstCodec<Sent, Received>,
    ) -> Result<Response<Streaming<Received>>, Status>
    where
        Sent: Message + 'static,
        Received: Message + Default + 'static,
    {
        self.0.streaming(request.map(single), path, AnyCodec(decode)).await
    }

    pub(crate) async fn streaming<Sent, Received>(
        &mut self,
        request: Request<impl Stream<Item = Sent> + Send + 'static>,
        path: PathAndQuery,
        _: ProstCodec<Sent, Received>,
    ) -> Result<Response<Streaming<Received>>, Status>
    where
        Sent: Message + 'static,
        Received: Message + Default + 'static,
    {
        self.0.streaming(request.map(several), path, AnyCodec(decode)).await
    }
}

fn single(message: impl Message + 'static) -> AnyStream<Outgoing> {
    AnyStream::once(Outgoing::new(message))
}

fn several<M: Message + 'static>(
    messages: impl Stream<Item = M> + Send + 'static,
) -> AnyStream<Outgoing> {
    AnyStream(messages.map(Outgoing::new).boxed())
}

fn decode_response<M: Message + Default>(response: Response<Bytes>) -> Result<Response<M>, Status> {
    let (metadata, message, extensions) = response.into_parts();
    Ok(Response::from_parts(metadata, decode(message)?, extensions))
}

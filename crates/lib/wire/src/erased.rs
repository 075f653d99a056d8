//! Stand-ins for tonic's `client::Grpc` and `server::Grpc`, which the generated code calls.
//!
//! tonic compiles its framing, its bodies and its futures again for each pair of messages. These
//! shells erase the messages' types first, so that all methods share one copy.

mod client;
mod server;

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf as _, Bytes};
use futures::stream::{self, BoxStream, Stream, StreamExt as _};
use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

pub(crate) use client::Client;
pub(crate) use server::Server;

/// The part of [`Message`] that a sender needs, without generic methods.
trait Encode: Send + Sync {
    fn encode_to(&self, buffer: &mut EncodeBuf<'_>);
}

impl<M: Message> Encode for M {
    fn encode_to(&self, buffer: &mut EncodeBuf<'_>) {
        self.encode(buffer).expect("the buffer grows");
    }
}

/// A message of any type that is about to be sent.
struct Outgoing(Box<dyn Encode>);

impl Outgoing {
    fn new(message: impl Message + 'static) -> Self {
        Self(Box::new(message))
    }
}

/// A boxed stream. With a `BoxStream` itself, the compiler cannot prove that a caller's future is
/// `Send`.
struct AnyStream<T: 'static>(BoxStream<'static, T>);

impl<T: Send> AnyStream<T> {
    fn once(item: T) -> Self {
        Self(stream::iter([item]).boxed())
    }
}

impl<T> Stream for AnyStream<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.poll_next_unpin(cx)
    }
}

/// Decodes a message. Its errors have the code that the gRPC specification gives them.
fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::internal(error.to_string()))
}

/// Encodes any message, and passes the bytes of each one that it receives to its function.
struct AnyCodec<M>(fn(Bytes) -> Result<M, Status>);

/// Leaves it to the caller to decode.
const RAW: AnyCodec<Bytes> = AnyCodec(Ok);

impl<M: Send + 'static> Codec for AnyCodec<M> {
    type Encode = Outgoing;
    type Decode = M;
    type Encoder = AnyEncoder;
    type Decoder = Self;

    fn encoder(&mut self) -> AnyEncoder {
        AnyEncoder
    }

    fn decoder(&mut self) -> Self {
        Self(self.0)
    }
}

impl<M> Decoder for AnyCodec<M> {
    type Item = M;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<M>, Status> {
        self.0(buffer.copy_to_bytes(buffer.remaining())).map(Some)
    }
}

struct AnyEncoder;

impl Encoder for AnyEncoder {
    type Item = Outgoing;
    type Error = Status;

    fn encode(&mut self, message: Outgoing, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.0.encode_to(buffer);
        Ok(())
    }
}

//! Spreads the calls of one gRPC channel over several HTTP/2 connections.
//!
//! A server limits the concurrent streams of a connection, and a watch holds its stream
//! indefinitely. With a single connection, enough watches would block every other call. client-go
//! also dials another connection when the existing ones are full.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of concurrent streams per HTTP/2 connection. kube-apiserver:
/// `--http2-max-streams-per-connection`.
pub(crate) const MAX_CONCURRENT_STREAMS: u16 = 1000;

/// Maximum number of connections per channel. Further calls queue on the last one.
const MAX_CONNECTIONS: usize = 16;

/// The connections of type `C` to one server.
pub(crate) struct ConnectionPool<C> {
    connect: Box<dyn Fn() -> C + Send + Sync>,
    connections: Mutex<Vec<PooledConnection<C>>>,
}

struct PooledConnection<C> {
    connection: C,
    free_streams: Arc<Semaphore>,
}

/// The connection to use for one call.
pub(crate) struct StreamSlot<C> {
    pub(crate) connection: C,
    /// Must be held until the call ends. `None` if all connections are full.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
}

impl<C: Clone> ConnectionPool<C> {
    /// Creates an empty pool that calls `connect` whenever it needs another connection.
    pub(crate) fn new(connect: impl Fn() -> C + Send + Sync + 'static) -> Self {
        Self { connect: Box::new(connect), connections: Mutex::default() }
    }

    /// Reserves a stream on the first connection that has one free.
    pub(crate) fn reserve_stream(&self) -> StreamSlot<C> {
        let mut connections = self.connections.lock();
        let mut index = 0;

        loop {
            if index == connections.len() {
                connections.push(PooledConnection {
                    connection: (self.connect)(),
                    free_streams: Arc::new(Semaphore::new(MAX_CONCURRENT_STREAMS.into())),
                });
            }

            let pooled = &connections[index];
            let permit = pooled.free_streams.clone().try_acquire_owned().ok();
            index += 1;
            if permit.is_some() || index == MAX_CONNECTIONS {
                return StreamSlot { connection: pooled.connection.clone(), permit };
            }
        }
    }
}

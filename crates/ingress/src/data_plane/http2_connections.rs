//! The HTTP/2 connections to one endpoint. A request takes the first with a free stream, so long
//! streams block no other request, and surplus connections become idle.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Weak};

use daemon::Context;
use daemon::net::http_client::Duplex;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;

use super::profile::{self, BACKEND_HTTP2_CONNECTIONS_MAX, BACKEND_STREAMS_MAX};
use super::request_body::RequestBody;

type Driver = http2::Connection<TokioIo<Box<dyn Duplex>>, RequestBody, TokioExecutor>;

/// Counts as one stream of a connection until it is dropped.
#[derive(Clone, Default)]
pub(super) struct StreamLease(Arc<()>);

pub(super) struct Http2Stream {
    pub(super) sender: SendRequest<RequestBody>,
    pub(super) lease: StreamLease,
}

pub(super) struct Http2Connection {
    sender: SendRequest<RequestBody>,
    /// Knows the backend's current limit on streams. Its task owns it.
    driver: Weak<Mutex<Driver>>,
    leases: StreamLease,
    /// Whether it was used since the last sweep.
    used: bool,
}

impl Http2Connection {
    pub(super) async fn start(io: Box<dyn Duplex>, ctx: &Context) -> hyper::Result<Self> {
        let (sender, driver) = profile::http2_client().handshake(TokioIo::new(io)).await?;
        let owned = Arc::new(Mutex::new(driver));
        let driver = Arc::downgrade(&owned);

        ctx.tasks.spawn(poll_fn(move |cx| Pin::new(&mut *owned.lock()).poll(cx)));
        Ok(Self { sender, driver, leases: StreamLease::default(), used: true })
    }

    fn open_streams(&self) -> usize {
        Arc::strong_count(&self.leases.0) - 1
    }

    fn has_free_stream(&self) -> bool {
        let Some(driver) = self.driver.upgrade() else { return false };
        let limit = driver.lock().current_max_send_streams().min(BACKEND_STREAMS_MAX);
        self.open_streams() < limit
    }

    fn lease(&mut self) -> Http2Stream {
        self.used = true;
        Http2Stream { sender: self.sender.clone(), lease: self.leases.clone() }
    }
}

#[derive(Default)]
pub(super) struct Http2Connections(Vec<Http2Connection>);

impl Http2Connections {
    /// Returns `None` if the request needs a new connection.
    pub(super) fn lease(&mut self) -> Option<Http2Stream> {
        self.0.retain(|connection| !connection.sender.is_closed());
        self.0
            .iter_mut()
            .find(|connection| connection.has_free_stream())
            .map(Http2Connection::lease)
    }

    /// Returns the first stream of a new connection. Beyond the limit, that is its only one.
    pub(super) fn add(&mut self, mut connection: Http2Connection) -> Http2Stream {
        let stream = connection.lease();
        if self.0.len() < BACKEND_HTTP2_CONNECTIONS_MAX {
            self.0.push(connection);
        }
        stream
    }

    /// Closes the connections that were not used since the last call.
    pub(super) fn sweep(&mut self) {
        self.0.retain(|connection| connection.used || connection.open_streams() > 0);
        for connection in &mut self.0 {
            connection.used = false;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

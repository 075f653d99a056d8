//! The start of a client's TCP connection, up to where it is known how to serve it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use daemon::net::connection_limit::{LimitedStream, TrackedConnection};
use daemon::net::http_client::Duplex;
use daemon::net::server::{HttpServer, spawn_connection};
use http::{Request, StatusCode};
use hyper::body::Incoming;
use tokio::io::BufReader;
use tokio::net::TcpStream;

use super::client_stream::ClientStream;
use super::concurrency_limit::RequestPermit;
use super::proxy::ClientConnection;
use super::request_body::RequestBody;
use super::response_body;
use super::tls::{self, TlsSession};
use super::{Worker, profile, proxy_protocol, tunnel};
use crate::routing::route::Route;
use crate::routing::{PortProtocol, SocketId, TlsMode};

/// Buffers the PROXY protocol header. Larger reads bypass it.
const HEADER_BUFFER_BYTES: usize = 256;

struct Connection {
    worker: Arc<Worker>,
    socket: SocketId,
    client: IpAddr,
    tracked: Arc<TrackedConnection>,
}

/// Serves a connection in a task on the current worker. The process's connection limits close one
/// that does not get to its first request in time.
pub(super) fn spawn(stream: TcpStream, peer: SocketAddr, socket: SocketId, worker: Arc<Worker>) {
    let plane = worker.plane.clone();
    spawn_connection(stream, peer, None, &plane.ctx, move |stream, http| {
        let tracked = stream.connection();
        Connection { worker, socket, client: peer.ip(), tracked }.serve(stream, http)
    });
}

impl Connection {
    async fn serve(mut self, stream: LimitedStream, http: HttpServer) -> anyhow::Result<()> {
        let table = self.worker.plane.table.load_full();
        let has_header =
            table.settings.proxy_protocol && table.settings.is_trusted_proxy(self.client);
        let port = table.ports.get(&self.socket).map(|port| (port.protocol, port.stream.clone()));
        drop(table);

        let mut io: Box<dyn Duplex> = Box::new(stream);
        if has_header {
            let mut buffered = BufReader::with_capacity(HEADER_BUFFER_BYTES, io);
            self.client = proxy_protocol::read_header(&mut buffered).await?.unwrap_or(self.client);
            io = Box::new(buffered);
        }

        let session = match (self.socket, port) {
            (SocketId::Http, _) | (_, Some((PortProtocol::Http, _))) => None,
            (SocketId::Https, _) | (_, Some((PortProtocol::Tls, _))) => {
                let Some((decrypted, session)) = Box::pin(self.accept_tls(io)).await? else {
                    return Ok(());
                };
                io = decrypted;
                Some(session)
            }
            (_, Some((PortProtocol::Opaque, Some(route)))) => {
                return self.tunnel(io, &[], &route).await;
            }
            _ => return Ok(()),
        };

        let connection =
            Arc::new(ClientConnection::new(self.worker, self.socket, self.client, session));
        let stream = ClientStream::new(io);
        let upgrade_permit = stream.upgrade_permit.clone();
        let service = hyper::service::service_fn(move |request: Request<Incoming>| {
            let (mut head, body) = request.into_parts();
            let connection = connection.clone();
            let upgrade_permit = upgrade_permit.clone();
            let body = RequestBody::from_client(body, head.version);
            // Box the future, which is large and would otherwise be copied repeatedly.
            Box::pin(async move {
                let response = connection.handle_request(&mut head, body).await;
                Ok(match head.extensions.remove::<Arc<RequestPermit>>() {
                    None => response,
                    Some(permit) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                        upgrade_permit.get_or_init(|| permit);
                        response
                    }
                    Some(permit) => response.map(|body| response_body::holding(body, permit)),
                })
            })
        });

        let idle = stream.idle();
        http.serve_with(Box::new(stream), service, profile::configure_server, idle).await
    }

    /// Returns the decrypted stream if it carries HTTP. Serves any other to its end.
    async fn accept_tls(
        &self,
        mut io: Box<dyn Duplex>,
    ) -> anyhow::Result<Option<(Box<dyn Duplex>, TlsSession)>> {
        let plane = &self.worker.plane;
        let hello = tls::read_client_hello(&mut io).await?;
        let Some(selected) = tls::select(&plane.table.load(), self.socket, &hello) else {
            return Ok(None);
        };

        let host = selected.host.clone();
        match host.as_ref().map(|host| &host.mode) {
            None if !self.socket.is_shared() => {}
            None | Some(TlsMode::Https) => {
                return Ok(Some(plane.tls.accept(io, hello, selected).await?));
            }
            Some(TlsMode::Passthrough(route)) => self.tunnel(io, &hello.bytes, route).await?,
            Some(TlsMode::Terminate(route)) => {
                let (io, _) = plane.tls.accept(io, hello, selected).await?;
                self.tunnel(io, &[], route).await?;
            }
        }
        Ok(None)
    }

    async fn tunnel(
        &self,
        io: Box<dyn Duplex>,
        received: &[u8],
        route: &Route,
    ) -> anyhow::Result<()> {
        self.tracked.mark_request();
        Box::pin(tunnel::forward_stream(io, received, self.client, route, &self.worker)).await
    }
}

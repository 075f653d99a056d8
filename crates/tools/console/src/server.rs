//! The HTTP server and its endpoints.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::serve::Listener;
use axum::{Json, Router};
use daemon::Tasks;
use futures::Stream;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use crate::cluster::{ClusterSession, Connection};
use crate::route::{Page, Route};
use crate::security::{self, Tokens};
use crate::{actions, assets, live, logs, search, shell, websocket};

const SHELL_PATH: &str = "/api/shell";

const MAX_HTTP_CONNECTIONS: usize = 256;
const MAX_WEBSOCKETS: usize = 128;

/// Maximum size of an action request, which may contain an object as YAML.
const MAX_ACTION_BYTES: usize = 8 << 20;

/// How long a connection may take to send the headers of its next request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// The console could not listen on its port.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}: {reason}. Choose another port with --port.")]
pub struct ServeError {
    address: SocketAddr,
    reason: io::ErrorKind,
}

/// A web console that listens on the loopback interface.
pub struct Console {
    listener: TcpListener,
    address: SocketAddr,
    state: Arc<ServerState>,
}

struct ServerState {
    cluster: Arc<ClusterSession>,
    tokens: Tokens,
    tasks: Tasks,
    websocket_slots: Arc<Semaphore>,
}

impl Console {
    /// Listens on `127.0.0.1:port`. Port 0 selects a free port.
    ///
    /// # Errors
    /// If the port is in use or privileged.
    pub async fn bind(port: u16, connection: Connection, tasks: Tasks) -> Result<Self, ServeError> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let to_error = |error: io::Error| ServeError { address, reason: error.kind() };
        let listener = TcpListener::bind(address).await.map_err(to_error)?;
        let address = listener.local_addr().map_err(to_error)?;

        let state = ServerState {
            cluster: ClusterSession::connect(connection, &tasks).await,
            tokens: Tokens::generate(),
            tasks,
            websocket_slots: Arc::new(Semaphore::new(MAX_WEBSOCKETS)),
        };
        Ok(Self { listener, address, state: Arc::new(state) })
    }

    /// Yields a link that signs one browser in, and another each time that a link is used. The
    /// links open the overview of `namespace`, or of the cluster if it is empty.
    pub fn sign_in_links(&self, namespace: &str) -> impl Stream<Item = String> + use<> {
        let page = format!("http://{}{}", self.address, Route::new(Page::Overview, namespace));
        let mut codes = self.state.tokens.sign_in_codes();
        codes.mark_changed();

        futures::stream::unfold((page, codes), |(page, mut codes)| async move {
            codes.changed().await.ok()?;
            let link = format!("{page}#code={}", *codes.borrow_and_update());
            Some((link, (page, codes)))
        })
    }

    /// Accepts connections until the future is dropped.
    pub async fn serve(mut self) {
        let service = TowerToHyperService::new(router(&self.state));
        let slots = Arc::new(Semaphore::new(MAX_HTTP_CONNECTIONS));

        while let Ok(slot) = slots.clone().acquire_owned().await {
            let (stream, _) = Listener::accept(&mut self.listener).await;
            if let Err(error) = stream.set_nodelay(true) {
                tracing::debug!(%error, "failed to set TCP_NODELAY");
            }

            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEADER_TIMEOUT)
                .serve_connection(TokioIo::new(stream), service.clone())
                .with_upgrades();

            self.state.tasks.spawn(async move {
                if let Err(error) = connection.await {
                    tracing::debug!(%error, "console connection failed");
                }
                drop(slot);
            });
        }
    }
}

fn router(state: &Arc<ServerState>) -> Router {
    Router::new()
        .route("/api/action", post(run_action).layer(DefaultBodyLimit::max(MAX_ACTION_BYTES)))
        .route("/api/logs", post(download_logs))
        .route("/api/search", post(find_objects))
        .route_layer(middleware::from_fn_with_state(state.clone(), require_session))
        .route("/api/session", post(sign_in))
        .route("/api/live", get(open_websocket))
        .route(SHELL_PATH, get(open_websocket))
        .route("/assets/{*path}", get(assets::file))
        .fallback(get(assets::shell))
        .layer(middleware::from_fn(require_same_origin))
        .with_state(state.clone())
}

async fn require_same_origin(request: Request, next: Next) -> Response {
    let mut response = match security::check_same_origin(request.method(), request.headers()) {
        Ok(()) => next.run(request).await,
        Err(error) => (StatusCode::FORBIDDEN, error.to_string()).into_response(),
    };

    security::add_response_headers(response.headers_mut());
    response
}

async fn require_session(
    State(state): State<Arc<ServerState>>,
    request: Request,
    next: Next,
) -> Response {
    if !state.tokens.is_session_token(bearer_token(request.headers())) {
        return unauthorized();
    }
    next.run(request).await
}

fn bearer_token(headers: &HeaderMap) -> &str {
    let value = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    value.and_then(|value| value.strip_prefix("Bearer ")).unwrap_or_default()
}

fn unauthorized() -> Response {
    (StatusCode::UNAUTHORIZED, "Open the latest link that 'ironclad ui' printed.").into_response()
}

async fn sign_in(State(state): State<Arc<ServerState>>, headers: HeaderMap) -> Response {
    let token = state.tokens.sign_in(bearer_token(&headers));
    token.map_or_else(unauthorized, |token| token.to_owned().into_response())
}

async fn run_action(
    State(state): State<Arc<ServerState>>,
    Json(request): Json<actions::ActionRequest>,
) -> Json<actions::Reply> {
    Json(actions::handle(&state.cluster, request).await)
}

async fn download_logs(
    State(state): State<Arc<ServerState>>,
    Json(sources): Json<Vec<logs::LogSource>>,
) -> Body {
    Body::from_stream(logs::download(state.cluster.connection.channel.clone(), sources))
}

async fn find_objects(
    State(state): State<Arc<ServerState>>,
    Json(request): Json<search::SearchRequest>,
) -> Json<search::SearchReply> {
    Json(search::handle(&state.cluster, &request).await)
}

/// Accepts the WebSocket of a page or a shell, whose first message has the token.
async fn open_websocket(State(state): State<Arc<ServerState>>, request: Request) -> Response {
    let Some(response) = websocket::handshake_response(&request) else {
        return StatusCode::UPGRADE_REQUIRED.into_response();
    };
    let Ok(slot) = state.websocket_slots.clone().try_acquire_owned() else {
        return StatusCode::TOO_MANY_REQUESTS.into_response();
    };

    state.tasks.clone().spawn(async move {
        let is_shell = request.uri().path() == SHELL_PATH;
        match websocket::upgrade(request).await {
            Some(socket) if is_shell => shell::serve(socket, &state.tokens, &state.cluster).await,
            Some(socket) => live::serve(socket, &state.tokens, &state.cluster).await,
            None => {}
        }
        drop(slot);
    });
    response
}

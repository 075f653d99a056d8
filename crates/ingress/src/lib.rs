//! The built-in Ingress controller: a reverse proxy for Ingresses and the Gateway API, with automatic
//! certificates.
//!
//! The `controller` watches the API. `ingresses` and `gateway` compile what it sees, with the objects
//! that `inputs` looks up, to one `routing` table and a list of `writes`. The `data_plane` serves the
//! table. `acme` fills the Secrets of the routes that ask for a certificate.

use anyhow::Context as _;
use client::Client;
use daemon::{Channel, Context, DaemonFuture};

mod acme;
mod config;
mod controller;
mod data_plane;
#[doc(hidden)]
pub mod fuzzing;
mod gateway;
mod ingresses;
mod inputs;
mod routing;
mod writes;

pub use config::{AcmeConfig, Config, Dns01Config, GatewayAddresses, Role, TsigKeyAlgorithm};
pub use controller::nginx_check::check_nginx;
pub use data_plane::traffic::Traffic;
pub use routing::builder::Problem;
pub use routing::path;

/// The `main` function of `ironclad-ingress`.
pub fn main() -> std::process::ExitCode {
    daemon::start("ingress", run)
}

/// Connects to the API server and runs the controller.
///
/// # Errors
/// Fails if the configuration is invalid.
pub async fn run(config: Config, ctx: Context) -> anyhow::Result<()> {
    let tls =
        config.tls.client()?.context("tls.ca: the API server's CA certificate is required")?;
    let channel = config.server.connect(Some(&tls)).context("server")?;
    start(&config, channel, ctx).await
}

/// Runs the controller until shutdown. It binds no port and watches few kinds until an Ingress or a
/// Gateway belongs to it.
///
/// # Errors
/// Fails if its threads cannot be started.
pub fn start(config: &Config, channel: Channel, ctx: Context) -> DaemonFuture<'_> {
    Box::pin(async move {
        let client = Client::new(channel, "ironclad-ingress").with_metrics(&ctx);

        // Stop at once, even during a write, because another instance may have taken over.
        tokio::select! {
            biased;
            () = ctx.shutdown.cancelled() => Ok(()),
            result = controller::run(config, &client, &ctx) => result,
        }
    })
}

//! Decides which node a pod runs on.
//!
//! [`place::place`] is the decision: the nodes that pass all [`filters`], the best of them by [`scores`], seen in a
//! [`snapshot`] that is kept up to date event by event; if there is none, [`preempt`] says who would have to go.
//! [`seen`] is what is kept of a pod, [`mod@ask`] a pod as all of these see it, [`near`] and [`spread`] are the rules about other pods. [`queue`] says
//! whose turn it is, [`world`] which [`news`] concerns whom. `bind` is the shell: it places what waits, binds in
//! batches, and says why a pod has no place. [`mod@why`] explains at length, `answer` whoever asks. [`profile`] is what can be chosen of all this,
//! [`configuration`] the file that chooses.

use anyhow::Context as _;
use client::Client;
use client::leader_election::{Election, lead};
use daemon::{Channel, Context, Running};
use tokio_util::sync::CancellationToken;

pub mod algorithm;
pub mod cache;
pub mod config;
pub mod event_handlers;
pub mod explain;
pub mod extender;
pub mod framework;
pub mod plugins;
pub mod queue;
mod schedule_one;

pub use config::Config;
use config::kube_scheduler::Configuration;
use explain::server;

/// Runs the scheduler over a socket to the API server.
///
/// # Errors
/// When the configuration cannot be used.
pub async fn run(config: Config, ctx: Context) -> anyhow::Result<()> {
    let tls = config.tls.client()?.context("tls.ca: the API server's authority is needed")?;
    let channel = daemon::net::channel::connect(&config.server, Some(&tls))?;
    start(&config, channel, ctx).await
}

/// Runs the scheduler over `channel`.
///
/// # Errors
/// When the file of profiles cannot be used; other failures are tried again.
pub fn start(config: &Config, channel: Channel, ctx: Context) -> Running<'_> {
    Box::pin(schedule(config, channel, ctx))
}

async fn schedule(config: &Config, channel: Channel, ctx: Context) -> anyhow::Result<()> {
    let client = Client::new(channel.clone(), "kube-scheduler");
    let configuration = config.rules()?;
    let live = server::Live::default();
    let answers =
        server::run(channel, client.clone(), configuration.clone(), live.clone(), ctx.clone());
    ctx.tasks.part("answers", answers);
    ctx.health.started();
    if !config.leader_elect {
        work(client, configuration, live, ctx.clone(), ctx.shutdown.clone()).await;
        return Ok(());
    }
    let election = Election::new("kube-system", "kube-scheduler", &config.identity);
    let (leader, inner) = (client.clone(), ctx.clone());
    lead(&client, &election, &ctx, move |leading| {
        work(leader.clone(), configuration.clone(), live.clone(), inner.clone(), leading)
    })
    .await;
    Ok(())
}

async fn work(
    client: Client,
    configuration: Configuration,
    live: server::Live,
    ctx: Context,
    leading: CancellationToken,
) {
    // The watches end with leadership.
    let inner = ctx.until(leading.clone());
    let cache = event_handlers::follow(&client, !configuration.extenders.is_empty()).start(&inner);
    schedule_one::run(client, cache, configuration, live, inner, leading).await;
}

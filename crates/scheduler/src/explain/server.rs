//! Answers why pods are where they are: questions come through a stream that is kept open to the API server.
//!
//! Who leads looks at the world that it places pods in; another process reads the cluster for each question.

use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context as _;
use client::{Client, Key};
use daemon::{Channel, Context};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use wire::apiserver as pb;
use wire::apiserver::placement_client::PlacementClient;

use crate::cache::World;
use crate::config::kube_scheduler::Configuration;
use crate::event_handlers;
use crate::explain::{Why, why};
use crate::framework::slim_pod::Pod;
use crate::plugins::scores::SCORERS;
use crate::schedule_one::Shared;

/// How long to wait before the stream is opened again.
const RETRY: Duration = Duration::from_secs(5);
/// Nodes named in one list.
const NAMES_MAX: usize = 100;

/// What the process places pods in, while it leads.
pub(crate) type Live = Arc<Mutex<Weak<Shared>>>;

/// Answers until shutdown.
pub(crate) async fn run(
    channel: Channel,
    client: Client,
    configuration: Configuration,
    live: Live,
    ctx: Context,
) -> anyhow::Result<()> {
    loop {
        let serve = serve(channel.clone(), &client, &configuration, &live);
        let ended = tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            ended = serve => ended,
        };
        tracing::debug!(?ended, "questions will be asked for again");
        tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            () = tokio::time::sleep(RETRY) => {}
        }
    }
}

async fn serve(
    channel: Channel,
    client: &Client,
    configuration: &Configuration,
    live: &Live,
) -> anyhow::Result<()> {
    let (send, answers) = mpsc::channel(1);
    let mut api = PlacementClient::new(channel);
    let mut questions = api.answer(ReceiverStream::new(answers)).await?.into_inner();
    while let Some(question) = questions.message().await? {
        let key = Key::new(question.namespace, question.name);
        let answer = match explain(client, configuration, live, &key).await {
            Ok(why) => pb::why_answer::Answer::Reply(reply(&why)),
            Err(error) => pb::why_answer::Answer::Error(format!("{error:#}")),
        };
        send.send(pb::WhyAnswer { id: question.id, answer: Some(answer) }).await?;
    }
    Ok(())
}

async fn explain(
    client: &Client,
    configuration: &Configuration,
    live: &Live,
    key: &Key,
) -> anyhow::Result<Why> {
    let pod: Pod = client.get(&key.namespace, &key.name).await.context("get the pod")?;
    let shared = live.lock().upgrade();
    if let Some(shared) = shared {
        return Ok(why(&pod, &mut shared.world.lock().snapshot));
    }
    let mut world = World::new(configuration.profiles.clone(), configuration.backoff);
    event_handlers::survey(client, &mut world).await.context("read the cluster")?;
    Ok(why(&pod, &mut world.snapshot))
}

fn count(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

/// The explanation as the API server passes it on.
fn reply(why: &Why) -> pb::WhyReply {
    use pb::why_reply::{Candidate, Eviction, Hint, Refusal};
    let by = |by: &[i64; SCORERS.len()]| {
        let asked = SCORERS.iter().zip(by).zip(&why.profile.weights);
        let asked = asked.filter(|(_, weight)| **weight != 0);
        asked.map(|((scorer, of), _)| (scorer.name.to_owned(), *of)).collect()
    };
    let candidates = why.fitting.iter().take(NAMES_MAX);
    let refusals = why.refused.iter().map(|((plugin, reason), nodes)| Refusal {
        plugin: plugin.name().to_owned(),
        reason: reason.clone(),
        count: count(nodes.len()),
        nodes: nodes.iter().take(NAMES_MAX).cloned().collect(),
    });
    pb::WhyReply {
        node: why.on.clone().unwrap_or_default(),
        nodes: count(why.nodes),
        fitting: count(why.fitting.len()),
        candidates: candidates
            .map(|(node, score)| Candidate {
                node: node.clone(),
                score: score.total,
                plugins: by(&score.by),
            })
            .collect(),
        refusals: refusals.collect(),
        hints: why
            .hints
            .iter()
            .map(|(change, node)| Hint { change: change.clone(), node: node.clone() })
            .collect(),
        preemption: why.preemption.as_ref().map(|p| Eviction {
            node: p.node.clone(),
            pods: p.victims.iter().map(|victim| victim.key.to_string()).collect(),
        }),
        message: why.message.clone(),
        text: why.to_string(),
    }
}

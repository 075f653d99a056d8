//! `ironclad why`: asks the scheduler's own rules why a pod is where it is, or nowhere.

use anyhow::{Context as _, bail};
use client::Key;
use scheduler::cache::World;
use scheduler::framework::profile::Profiles;
use scheduler::framework::slim_pod::Pod;
use scheduler::queue::Backoff;
use tonic::Code;
use wire::apiserver::WhyRequest;

use crate::target::{Session, Target, block};

/// Arguments of `why`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  ironclad why pod/web-0
  ironclad why -n shop cart-7d4b9

Reads the cluster as it is now, and changes nothing.")]
pub(crate) struct Args {
    #[command(flatten)]
    target: Target,
    /// The pod
    #[arg(value_name = "POD | pod/POD")]
    pod: String,
}

pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    let name = match args.pod.split_once('/') {
        None => args.pod.as_str(),
        Some(("pod" | "pods" | "po", name)) => name,
        Some((kind, _)) => {
            bail!("a {kind} has no node; ask for one of its pods: ironclad get pods")
        }
    };
    block(async {
        let session = Session::open(&args.target)?;
        let client = &session.client;
        let key = Key::new(session.namespace.as_str(), name);
        let pod: Pod = client.get(&key.namespace, &key.name).await?;
        let question = WhyRequest { namespace: key.namespace, name: key.name };
        let text = match session.placement().why(question).await {
            Ok(reply) => reply.into_inner().text,
            // With no scheduler at work its rules are asked here, as they are without a configuration.
            Err(status) if status.code() == Code::Unavailable => {
                let mut world = World::new(Profiles::default(), Backoff::default());
                scheduler::event_handlers::survey(client, &mut world)
                    .await
                    .context("read the cluster")?;
                scheduler::explain::why(&pod, &mut world.snapshot).to_string()
            }
            Err(status) => bail!("{}", status.message()),
        };
        super::tell(&text);
        Ok(())
    })
}

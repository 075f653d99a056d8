//! `ironclad why`: explains the scheduler's decision for a pod.

use anyhow::{Context as _, bail};
use client::Key;
use scheduler::cache::SchedulerCache;
use scheduler::framework::profile::Profiles;
use scheduler::framework::slim_pod::Pod;
use scheduler::queue::Backoff;
use tonic::Code;
use wire::apiserver::WhyRequest;

use crate::context::{ClusterFlags, Session};
use daemon::block_on;

/// Arguments of `why`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  ironclad why pod/web-0\n  ironclad why -n shop cart-7d4b9\n\nEvaluates the \
     current state of the cluster and changes nothing."
)]
pub(crate) struct Args {
    #[command(flatten)]
    target: ClusterFlags,
    /// The pod to explain
    #[arg(value_name = "POD | pod/POD")]
    pod: String,
}

/// Runs `why`.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    let name = match args.pod.split_once('/') {
        None => args.pod.as_str(),
        Some(("pod" | "pods" | "po", name)) => name,
        Some((kind, _)) => {
            bail!(
                "only pods are scheduled, not a {kind}. Find one of its pods with 'ironclad \
                 get pods'"
            )
        }
    };

    block_on(async {
        let session = Session::open(&args.target).await?;
        let client = &session.client;
        let key = Key::new(session.namespace.as_str(), name);
        let pod: Pod = client.get(&key.namespace, &key.name).await?;
        let request = WhyRequest { namespace: key.namespace, name: key.name };

        let text = match session.placement_client().why(request).await {
            Ok(reply) => reply.into_inner().text,
            // If no scheduler is running, evaluate the default profile locally.
            Err(status) if status.code() == Code::Unavailable => {
                let mut cache = SchedulerCache::new(Profiles::default(), Backoff::default());
                scheduler::event_handlers::list_cluster(client, &mut cache)
                    .await
                    .context("cannot read the cluster")?;
                scheduler::explain::explain_pod(&pod, &mut cache.snapshot).to_string()
            }
            Err(status) => bail!("cannot explain the pod's placement: {}", status.message()),
        };

        daemon::print_stdout(&text);
        Ok(())
    })
}

//! `ironclad why --scheduling`: shows the scheduler's filter results and scores for a pod.

use anyhow::{Context as _, bail};
use scheduler::cache::SchedulerCache;
use scheduler::framework::profile::Profiles;
use scheduler::framework::slim_pod::Pod;
use scheduler::queue::Backoff;
use tonic::Code;
use wire::apiserver::WhyRequest;

use crate::context::Session;
use crate::printers::escape_terminal;

pub(super) async fn explain(session: &Session, arguments: &[String]) -> anyhow::Result<()> {
    let client = &session.client;
    let name = apimachinery::meta::name(&session.resolve_pod(arguments).await?).to_owned();
    let request = WhyRequest { namespace: session.namespace.clone(), name: name.clone() };

    let text = match session.placement_client().why(request).await {
        Ok(reply) => reply.into_inner().text,
        // If no scheduler is running, evaluate the default profile locally.
        Err(status) if status.code() == Code::Unavailable => {
            let pod: Pod = client.get(&session.namespace, &name).await?;
            let mut cache = SchedulerCache::new(Profiles::default(), Backoff::default());
            scheduler::event_handlers::list_cluster(client, &mut cache)
                .await
                .context("cannot read the cluster")?;
            scheduler::explain::explain_pod(&pod, &mut cache.snapshot).to_string()
        }
        Err(status) => bail!("cannot explain the pod's placement: {}", status.message()),
    };

    daemon::print_stdout(&escape_terminal(&text));
    Ok(())
}

//! `ironclad why --scheduling`: shows the scheduler's filter results and scores for a pod.

use anyhow::bail;
use tonic::Code;
use wire::apiserver::WhyRequest;

use crate::context::Session;
use crate::printers::escape_terminal;

pub(super) async fn explain(session: &Session, arguments: &[String]) -> anyhow::Result<()> {
    let name = apimachinery::meta::name(&session.resolve_pod(arguments).await?).to_owned();
    let request = WhyRequest { namespace: session.namespace.clone(), name };

    let text = match session.placement_client().why(request).await {
        Ok(reply) => reply.into_inner().text,
        Err(status) if status.code() == Code::Unavailable => {
            bail!("no scheduler is running. See 'ironclad status'")
        }
        Err(status) => bail!("cannot explain the pod's placement: {}", status.message()),
    };

    daemon::print_stdout(&escape_terminal(&text));
    Ok(())
}

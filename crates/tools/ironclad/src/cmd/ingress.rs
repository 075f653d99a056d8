//! `ironclad ingress`: checks Ingresses before the built-in controller takes them over.

use anyhow::{Context as _, ensure};
use daemon::{block_on, outln};
use ironctl::context::{ClusterFlags, Session};

/// They depend on ingress-nginx's ConfigMap, so they do not change the exit code.
const GENERAL_DIFFERENCES: &str = "For all Ingresses:
  The ConfigMap and the flags of ingress-nginx are not read, including its default certificate.
  Responses get no Strict-Transport-Security header (HSTS), unless a snippet sets it.
  Request bodies have no size limit, unless proxy-body-size sets one.
  A rewrite keeps %2F escaped.
  Source addresses are checked before redirects and CORS preflights.
  proxy_set_header in a snippet replaces a header that the proxy sets, where nginx sends both.";

/// The `ingress` commands.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum IngressCommand {
    /// List the Ingresses of ingress-nginx that the built-in controller would serve differently
    #[command(after_help = "It checks all namespaces unless you name one, and changes nothing. \
        The exit code is 1 if an Ingress differs.")]
    CheckNginx(ClusterFlags),
}

/// Runs the command.
pub(crate) fn main(IngressCommand::CheckNginx(flags): &IngressCommand) -> anyhow::Result<()> {
    let namespace = flags.namespace.as_deref().unwrap_or_default();
    let checked = block_on(async {
        let session = Session::open(flags).await?;
        let checked = ingress::check_nginx(&session.client, namespace).await;
        checked.context("cannot read the Ingresses and the objects that they name")
    })?;

    let mut different = 0;
    for (ingress, problems) in checked.iter().filter(|(_, problems)| !problems.is_empty()) {
        different += 1;
        outln!("{ingress}");
        for problem in problems {
            outln!("  {}: {}", problem.reason, problem.message);
        }
    }

    if !checked.is_empty() {
        outln!("{GENERAL_DIFFERENCES}");
    }

    ensure!(
        different == 0,
        "{different} of {} Ingresses would be served differently. See \
         docs/operations/ingress-nginx.md",
        checked.len()
    );
    outln!("No differences found in the Ingresses for ingress-nginx: {}.", checked.len());
    Ok(())
}

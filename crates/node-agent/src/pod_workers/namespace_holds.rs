//! Knows the namespaces whose containers must not start, because a restore of the cluster has not yet given them
//! their newest objects.

use client::client::Scope;
use client::{Cache, Client, InformerSpec};
use daemon::Context;
use kinds::NamespaceRestore;
use kinds::restore::HOLDS_PODS_LABEL;

/// The `NamespaceRestore`s that hold pods.
pub(crate) struct NamespaceHolds {
    client: Client,
    cache: Cache,
}

impl NamespaceHolds {
    pub(crate) fn start(client: &Client, ctx: &Context) -> Self {
        let holds = InformerSpec::<NamespaceRestore>::all().labels(HOLDS_PODS_LABEL);
        let cache = Cache::builder(client.clone()).kind(holds.project(&["metadata"])).start(ctx);
        Self { client: client.clone(), cache }
    }

    /// Returns whether `namespace` is held.
    ///
    /// # Errors
    /// If no API server has answered that yet.
    pub(super) async fn is_held(&self, namespace: &str) -> Result<bool, client::Error> {
        let holds = |restore: &NamespaceRestore| {
            let mut labels = restore.metadata.labels.iter().flatten();
            labels.any(|(key, value)| key == HOLDS_PODS_LABEL && value == namespace)
        };
        if self.cache.is_synced() {
            return Ok(self.cache.list().iter().any(|restore| holds(restore)));
        }

        let scope = Scope { labels: HOLDS_PODS_LABEL.to_owned(), ..Scope::default() };
        match self.client.list(&scope).await {
            Ok((restores, _)) => Ok(restores.iter().any(holds)),
            // During an upgrade, an API server of the previous release answers so.
            Err(error) if error.is_forbidden() => Ok(false),
            Err(error) => Err(error),
        }
    }
}

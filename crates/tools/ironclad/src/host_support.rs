//! Gives the client commands what they show of this host.

use std::sync::Arc;

use console::{Host, HostBackup, HostBackups, HostCertificate, HostError};
use daemon::Channel;
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use host::data_dir::DataDir;
use host::settings::Settings;
use ironctl::HostSupport;
use store_backup::history::{self, History};
use tokio_util::sync::CancellationToken;

pub(crate) struct FullBinary;

impl HostSupport for FullBinary {
    fn console_host(&self, data_dir: DataDir) -> Option<Arc<dyn Host>> {
        Some(Arc::new(LocalHost(data_dir)))
    }

    fn local_images<'a>(
        &self,
        data_dir: &'a DataDir,
    ) -> LocalBoxFuture<'a, anyhow::Result<Channel>> {
        local_images_channel(data_dir).boxed_local()
    }
}

/// Serves this host's images in memory, as its node agent would.
async fn local_images_channel(data_dir: &DataDir) -> anyhow::Result<Channel> {
    let ctx = daemon::Context::new(CancellationToken::new());
    let images =
        node_agent::local_image_service(&launcher::node_state::agent_config(data_dir), &ctx)
            .await?;
    let routes = tonic::service::Routes::new(images.server()).prepare();
    Ok(daemon::net::channel::in_memory(routes, ()))
}

/// Reads what `ironclad backup list` and `ironclad certificate list` show.
struct LocalHost(DataDir);

impl Host for LocalHost {
    fn backups(&self) -> Result<HostBackups, HostError> {
        let config = Settings::load(&self.0)?.backup;
        let now = daemon::Clock::system().now();
        let observed =
            daemon::block_on(async { Ok(store_backup::publish::observe(&config, &self.0).await) })?;
        let status =
            History::read(&self.0).status(&observed, &config, history::host_age(&self.0, now), now);
        let mut is_healthy = status.is_healthy();
        let mut summary = status.detail;

        // The local backups are shown even if the bucket fails.
        let mut stored = store_backup::list_local(&config)?;
        match (!config.s3.url.is_empty()).then(|| store_backup::s3::list(&config.s3)) {
            None => summary += "; backups stay on this host, because [backup.s3] is not set",
            Some(Ok(uploaded)) => stored.extend(uploaded),
            Some(Err(error)) => {
                summary = format!("{summary}; {}", ironctl::describe_error(&error));
                is_healthy = false;
            }
        }

        stored.sort_by_key(|backup| backup.name.order());
        let files = stored.into_iter().rev().map(|backup| HostBackup {
            created_at: backup.name.created_at,
            trigger: backup.name.trigger.as_str(),
            bytes: backup.bytes,
            is_encrypted: backup.name.is_encrypted,
            location: backup.location,
        });
        Ok(HostBackups { summary, is_healthy, files: files.collect() })
    }

    fn certificates(&self) -> Result<Vec<HostCertificate>, HostError> {
        let certificates = pki::certificates::list(&self.0)?.into_iter().map(|info| {
            HostCertificate { file: info.file, subject: info.subject, expires: info.expires }
        });
        Ok(certificates.collect())
    }
}

//! Applies changes to a configuration file while the API server runs.
//!
//! Upstream: `WatchUntil` in `pkg/util/filesystem`, as kube-apiserver uses it for
//! `--authentication-config` and `--authorization-config`.

use std::path::Path;
use std::time::Duration;

use config_file::{ConfigFile, ConfigFileError};
use daemon::Context;

/// How often the file is read. Polling also notices replaced symbolic links.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Calls `apply` with the file now, and again whenever its contents change. If a later call fails,
/// the error is logged, and `apply` must have left the previous configuration in place.
///
/// # Errors
///
/// Returns the error of the first call.
pub(crate) fn load_and_watch(
    setting: &'static str,
    path: &Path,
    ctx: &Context,
    apply: impl Fn(&ConfigFile) -> Result<(), ConfigFileError> + Send + 'static,
) -> Result<(), ConfigFileError> {
    let file = ConfigFile::read(setting, path)?;
    apply(&file)?;

    let path = path.to_owned();
    let mut handled = Some(file);
    let watch = async move {
        let mut previous = handled.clone();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let file = ConfigFile::read(setting, &path);
            let contents = file.as_ref().ok().cloned();

            // Half of a file can be valid too, so wait until the writer has finished.
            if contents != handled && contents == previous {
                match file.and_then(|file| apply(&file)) {
                    Ok(()) => {
                        tracing::info!(setting, path = %path.display(), "reloaded the configuration file");
                    }
                    Err(error) => {
                        tracing::error!(%error, "failed to reload, keeping the previous configuration");
                    }
                }
                handled.clone_from(&contents);
            }
            previous = contents;
        }
    };

    let shutdown = ctx.shutdown.clone();
    ctx.tasks.spawn(async move {
        shutdown.run_until_cancelled(watch).await;
    });
    Ok(())
}

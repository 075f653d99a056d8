//! Lets a restarted controller serve its routes and certificates until it reaches the API server.
//!
//! The controller saves the objects that it compiled, not the table, so a new release can read what
//! the previous one saved. It never writes to the API on the basis of saved objects.

use std::collections::BTreeSet;
use std::time::Duration;

use daemon::Context;
use futures::FutureExt as _;
use jiff::Timestamp;
use tokio::sync::watch;
use tokio::time::Instant;

mod file;
pub(super) mod snapshot;

use super::compiler::{ClusterView, Compiler};
use super::informers::Informers;
use crate::acme::AcmeStatus;
use crate::config::Config;
use file::{CONTENT_BYTES_MAX, StateError, StateFile};
use snapshot::Snapshot;

/// How long a new process waits for the API server while no other process serves.
const RESTART_WAIT: Duration = Duration::from_millis(500);

/// How long it waits while its predecessor serves.
const HANDOVER_WAIT: Duration = Duration::from_secs(3);

/// How long it waits after a stop of more than [`STALE_AFTER`], because the routes and their access
/// rules may have changed meanwhile.
const STALE_WAIT: Duration = Duration::from_secs(30);
const STALE_AFTER: Duration = Duration::from_secs(10 * 60);

/// The shortest pause between two saves. Saving also takes at most a tenth of the time.
const SAVE_PAUSE: Duration = Duration::from_millis(250);
const SAVE_PAUSE_FACTOR: u32 = 9;

/// The longest pause, which overrides that share. Meanwhile, the file may lack a new access rule.
const SAVE_PAUSE_MAX: Duration = Duration::from_secs(3);

/// Where the controller's objects come from.
enum Source {
    Undecided,
    Saved(ClusterView),
    ApiServer,
}

/// Chooses between the informers and the saved objects, and keeps the latter current.
pub(super) struct SavedState {
    file: Option<StateFile>,
    source: Source,
    has_predecessor: bool,
    /// What to save next. `None` stands for a controller without routes.
    latest: watch::Sender<Option<ClusterView>>,
}

impl SavedState {
    pub(super) fn start(config: &Config, ctx: &Context) -> Self {
        let file = StateFile::new(config);
        let (latest, changes) = watch::channel(None);
        if let Some(file) = file.clone() {
            ctx.tasks.spawn(keep_saving(file, changes, config.clone(), ctx.clone()));
        }

        let has_predecessor = ctx.sockets.has_predecessor();
        Self { file, source: Source::Undecided, has_predecessor, latest }
    }

    /// Returns the view of [`Informers::view`] or, until the informers have synced, the saved one.
    pub(super) async fn view(
        &mut self,
        informers: &mut Informers,
        is_starting: bool,
    ) -> ClusterView {
        if matches!(self.source, Source::Undecided) {
            self.source = self.choose_source(informers).await;
        }
        let Source::Saved(saved) = &self.source else { return informers.view(is_starting).await };

        let Some(current) = informers.view(true).now_or_never() else { return saved.clone() };
        tracing::info!("reached the API server, replacing the saved routes");
        self.source = Source::ApiServer;
        current
    }

    /// Returns whether the last view came from the API server.
    pub(super) fn is_current(&self) -> bool {
        matches!(self.source, Source::ApiServer)
    }

    /// Saves a view that has been compiled, in the background. `None` deletes the saved one.
    pub(super) fn save(&self, view: Option<ClusterView>) {
        self.latest.send_replace(view);
    }

    async fn choose_source(&self, informers: &mut Informers) -> Source {
        let Some(file) = &self.file else { return Source::ApiServer };
        let Some(age) = file.age() else { return Source::ApiServer };

        let wait = api_server_wait(age, self.has_predecessor);
        if tokio::time::timeout(wait, informers.view(true)).await.is_ok() {
            return Source::ApiServer;
        }

        match file.read().and_then(|json| Ok(serde_json::from_slice::<Snapshot>(&json)?.restore()?))
        {
            // The predecessor has all routes.
            Ok(view) if view.only_hosts.is_some() && self.has_predecessor => Source::ApiServer,
            Ok(view) => {
                tracing::info!("the API server has not responded yet, serving the saved routes");
                Source::Saved(view)
            }
            Err(error) => {
                tracing::info!(%error, "cannot use the saved routes, waiting for the API server");
                Source::ApiServer
            }
        }
    }
}

/// Returns whether the last process on this host served routes.
pub(super) fn exists(config: &Config) -> bool {
    StateFile::new(config).is_some_and(|file| file.age().is_some())
}

/// Deletes the routes and keys from a host that no longer serves them.
pub(super) fn delete(config: &Config) {
    if let Some(file) = StateFile::new(config) {
        file.delete();
    }
}

/// `age` is the time since a controller last used the saved objects.
fn api_server_wait(age: Duration, has_predecessor: bool) -> Duration {
    if has_predecessor {
        HANDOVER_WAIT
    } else if age > STALE_AFTER {
        STALE_WAIT
    } else {
        RESTART_WAIT
    }
}

fn save_pause(last_save: Duration) -> Duration {
    (last_save * SAVE_PAUSE_FACTOR).clamp(SAVE_PAUSE, SAVE_PAUSE_MAX)
}

/// Writes `view` to `file`, and returns the namespaces that did not fit.
fn write_view(
    file: &StateFile,
    view: &ClusterView,
    config: &Config,
    now: Timestamp,
) -> Result<BTreeSet<String>, StateError> {
    let compile =
        |view: &ClusterView| Compiler::new(config).compile(view, &AcmeStatus::default(), now).table;
    let encoded = Snapshot::take(view)?.encode(CONTENT_BYTES_MAX, compile)?;

    file.write(encoded.json)?;
    Ok(encoded.omitted)
}

/// Saves each view, including the last one before the controller stops.
async fn keep_saving(
    file: StateFile,
    mut views: watch::Receiver<Option<ClusterView>>,
    config: Config,
    ctx: Context,
) {
    let mut was_failing = false;
    let mut last_omitted = BTreeSet::new();

    // After a handover, the file belongs to the new process.
    while views.changed().await.is_ok() && !ctx.sockets.is_handed_over() {
        let Some(view) = views.borrow_and_update().clone() else {
            file.delete();
            continue;
        };

        let started = Instant::now();
        let target = file.clone();
        let config = config.clone();
        let now = ctx.clock.now();
        let saving = move || write_view(&target, &view, &config, now);
        let Ok(result) = ctx.tasks.spawn_blocking(saving).await else { return };

        if let Err(error) = &result {
            // The older routes may lack an access rule that has been added since.
            file.delete();
            if !was_failing {
                tracing::warn!(%error, "failed to save the routes, a restart will need the API server");
            }
        }
        was_failing = result.is_err();

        let omitted = result.unwrap_or_default();
        for namespace in omitted.difference(&last_omitted) {
            tracing::warn!(%namespace, "too many routes to save, after a restart this namespace needs the API server");
        }
        last_omitted = omitted;

        let pause = save_pause(started.elapsed());
        ctx.shutdown.run_until_cancelled(tokio::time::sleep(pause)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_save_does_not_multiply_the_age_of_the_file() {
        assert_eq!(save_pause(Duration::ZERO), SAVE_PAUSE);
        assert_eq!(save_pause(Duration::from_secs(5)), SAVE_PAUSE_MAX);
    }

    #[test]
    fn routes_of_a_long_stopped_host_are_a_last_resort() {
        let minute = Duration::from_secs(60);

        assert_eq!(api_server_wait(minute, false), RESTART_WAIT);
        assert_eq!(api_server_wait(60 * minute, false), STALE_WAIT);
        assert_eq!(api_server_wait(minute, true), HANDOVER_WAIT);
    }
}

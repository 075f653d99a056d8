//! Repeats the steps of a backup that the restart of a daemon has interrupted. That is no reason to
//! report a failure.

use std::time::Duration;

use crate::error::{Error, Result};

/// These outlast a clean restart of a node agent or an API server.
const MAX_RECONNECTS: u32 = 4;
const RECONNECT_DELAY: Duration = Duration::from_secs(5);

/// The further attempts that some steps share.
pub(crate) struct Reconnects {
    remaining: u32,
    delay: Duration,
}

impl Default for Reconnects {
    fn default() -> Self {
        Self { remaining: MAX_RECONNECTS, delay: RECONNECT_DELAY }
    }
}

impl Reconnects {
    /// Waits for the next attempt. Returns `false` if none remains.
    pub(crate) async fn wait(&mut self) -> bool {
        if self.remaining == 0 {
            return false;
        }
        self.remaining -= 1;
        tokio::time::sleep(self.delay).await;
        true
    }

    /// Runs `step`, and again after each disconnection.
    pub(crate) async fn repeat<T, E, F>(&mut self, mut step: impl FnMut() -> F) -> Result<T>
    where
        F: Future<Output = Result<T, E>>,
        E: Into<Error>,
    {
        loop {
            let result = step().await.map_err(Into::into);
            if !result.as_ref().is_err_and(Error::is_disconnection) || !self.wait().await {
                return result;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::{Code, Status};

    use super::*;
    use crate::cluster::node_error;
    use crate::error::ResultExt as _;

    #[tokio::test]
    async fn step_is_repeated_only_while_a_daemon_may_be_restarting() {
        let api_error: fn(Status) -> Error = |status| client::Error::from(status).into();

        for to_error in [api_error, node_error] {
            for (code, failures, succeeds) in [
                (Code::Unavailable, MAX_RECONNECTS, true),
                (Code::Unavailable, MAX_RECONNECTS + 1, false),
                (Code::PermissionDenied, 1, false),
            ] {
                let mut errors = (0..failures).map(|_| {
                    Err(to_error(Status::new(code, ""))).with_context(|| "cannot back up".into())
                });
                let mut reconnects = Reconnects { delay: Duration::ZERO, ..Reconnects::default() };

                let result =
                    reconnects.repeat(|| std::future::ready(errors.next().unwrap_or(Ok(())))).await;
                assert_eq!(result.is_ok(), succeeds, "{code}, {failures} times");
            }
        }
    }
}

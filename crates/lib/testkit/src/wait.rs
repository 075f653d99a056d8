//! Polls a check until it succeeds, like `Eventually` in Gomega.
//!
//! A check returns an error that says what it saw, such as `ensure!(pods.len() == 3, "{pods:?}")`.
//! On timeout, the caller gets the description and the last such error. Any `Ok` ends the
//! wait, even `Ok(false)`.

use std::time::Duration;

use daemon::Clock;

/// The time limit of [`eventually`].
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// Bounds of the pause between attempts, which is a tenth of the time waited so far.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Polls `check` until it succeeds, for at most [`DEFAULT_TIMEOUT`].
///
/// # Errors
///
/// On timeout, returns the last error of `check` with `description` as its context.
pub async fn eventually<T>(
    description: &str,
    check: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    eventually_within(DEFAULT_TIMEOUT, description, check).await
}

/// Polls `check` until it succeeds, for at most `timeout`. A running attempt is never canceled.
///
/// # Errors
///
/// On timeout, returns the last error of `check` with `description` as its context.
pub async fn eventually_within<T>(
    timeout: Duration,
    description: &str,
    mut check: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let clock = Clock::system();
    loop {
        let pause = match check().await {
            Ok(found) => return Ok(found),
            Err(error) => next_pause(clock.monotonic(), timeout, description, error)?,
        };
        tokio::time::sleep(pause).await;
    }
}

/// Like [`eventually_within`], but blocks the calling thread and needs no runtime.
///
/// # Errors
///
/// On timeout, returns the last error of `check` with `description` as its context.
pub fn eventually_blocking<T>(
    timeout: Duration,
    description: &str,
    mut check: impl FnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let clock = Clock::system();
    loop {
        match check() {
            Ok(found) => return Ok(found),
            Err(error) => {
                std::thread::sleep(next_pause(clock.monotonic(), timeout, description, error)?);
            }
        }
    }
}

/// Returns the pause after a failed attempt, or the timeout error if no time is left.
fn next_pause(
    waited: Duration,
    timeout: Duration,
    description: &str,
    last_error: anyhow::Error,
) -> anyhow::Result<Duration> {
    if waited >= timeout {
        let message = format!("timed out after {timeout:?} waiting for: {description}; last saw");
        return Err(last_error.context(message));
    }

    Ok((waited / 10).clamp(PAUSE_MIN, PAUSE_MAX))
}

#[cfg(test)]
mod tests {
    use anyhow::ensure;

    use super::*;

    #[tokio::test]
    async fn check_is_repeated_until_it_succeeds() {
        let mut attempts = 0;
        let found = eventually("the third attempt", async || {
            attempts += 1;
            ensure!(attempts == 3, "attempt {attempts}");
            Ok(attempts)
        });

        assert_eq!(found.await.unwrap(), 3);
    }

    #[test]
    fn timeout_reports_the_description_and_the_last_error() {
        let mut attempts = 0;
        let result = eventually_blocking::<()>(Duration::from_millis(30), "a leader", || {
            attempts += 1;
            anyhow::bail!("attempt {attempts}")
        });

        assert_eq!(
            format!("{:#}", result.unwrap_err()),
            format!("timed out after 30ms waiting for: a leader; last saw: attempt {attempts}")
        );
    }
}

//! Sends Problems to the webhook as they open and close, and pings the heartbeat URL.
//!
//! What the webhook knows is kept in the NotificationReport, after each delivery. A failover between
//! the two can repeat a message, and never loses one.

mod formats;
mod ledger;
mod outbox;
mod settings;

use std::time::Duration;

use client::{Cache, Client, Patch};
use daemon::Clock;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Secret;
use kinds::notification_report::{NAME, NotificationReportStatus, SECRET_NAME, SECRET_NAMESPACE};
use kinds::problem::{ObjectName, ProblemSpec};
use kinds::{NotificationReport, Time};
use serde_json::json;
use tokio::sync::watch;

use crate::tracker::{Problems, key_of};
use ledger::Message;
use outbox::Outbox;
use settings::{NotifyError, Settings};

const TICK: Duration = Duration::from_secs(2);

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

/// No heartbeat is sent once the last check is this old.
const MAX_CHECK_AGE: SignedDuration = SignedDuration::from_secs(45);

const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Notifier {
    pub(crate) client: Client,
    /// Has the Secret and the report. It keeps them while the API is down.
    pub(crate) cache: Cache,
    pub(crate) clock: Clock,
}

impl Notifier {
    /// Returns `None` unless notifications are configured.
    fn settings(&self) -> Option<Result<Settings, NotifyError>> {
        self.cache
            .get::<Secret>(SECRET_NAMESPACE, SECRET_NAME)
            .map(|secret| Settings::parse(&secret))
    }

    /// Does the leader's part, until it is dropped.
    pub(crate) async fn run(
        &self,
        open: watch::Receiver<Option<Problems>>,
        check_time: watch::Receiver<Option<Time>>,
    ) {
        let heartbeat_error = watch::Sender::default();
        tokio::join!(
            self.keep_notifying(open, heartbeat_error.subscribe()),
            self.keep_pinging(check_time, &heartbeat_error)
        );
    }

    async fn keep_notifying(
        &self,
        open: watch::Receiver<Option<Problems>>,
        heartbeat_error: watch::Receiver<Option<String>>,
    ) {
        let stored = || self.cache.get::<NotificationReport>("", NAME);
        let mut status = stored().unwrap_or_default().status.clone();
        let mut outbox = Outbox::new(&status);
        let mut seen_request = String::new();

        loop {
            tokio::time::sleep(TICK).await;
            let Some(open) = open.borrow().clone() else { continue };
            let report = stored();

            // A test waits for one tick, in which settings that were written before it arrive.
            let latest_request = report.as_ref().map(|report| report.spec.test_request.clone());
            let request = std::mem::replace(&mut seen_request, latest_request.unwrap_or_default());
            if !request.is_empty() && request != status.tested {
                status.test_error = self.test().await.err().map(|error| error.to_string());
                status.tested = request;
            }

            status.error = match self.settings() {
                Some(Ok(settings)) => {
                    outbox.deliver(&settings, &open, &self.clock).await;
                    outbox.error.clone().or_else(|| heartbeat_error.borrow().clone())
                }
                Some(Err(error)) => Some(error.to_string()),
                None => {
                    outbox = Outbox::new(&NotificationReportStatus::default());
                    None
                }
            };
            status.problems.clone_from(&outbox.ledger.0);
            status.receiver.clone_from(&outbox.receiver);
            status.delivery_time = outbox.delivery_time;

            if report.clone().unwrap_or_default().status != status
                && let Ok(Err(error)) =
                    tokio::time::timeout(WRITE_TIMEOUT, self.save(report.is_some(), &status)).await
            {
                tracing::info!(%error, "failed to record the notifications, will retry");
            }
        }
    }

    async fn save(
        &self,
        exists: bool,
        status: &NotificationReportStatus,
    ) -> Result<(), client::Error> {
        if !exists {
            let mut report = NotificationReport::default();
            report.metadata.name = Some(NAME.to_owned());
            self.client.create(&report).await?;
        }

        let patch = Patch::Merge(json!({"status": status}));
        self.client.patch_status::<NotificationReport>("", NAME, patch).await.map(drop)
    }

    async fn test(&self) -> Result<(), NotifyError> {
        let settings = self.settings().ok_or(NotifyError::NoUrl)??;
        settings.post(&test_message(self.clock.now()), self.clock.now()).await?;
        settings.ping(self.clock.now()).await
    }

    async fn keep_pinging(
        &self,
        check_time: watch::Receiver<Option<Time>>,
        error: &watch::Sender<Option<String>>,
    ) {
        loop {
            let is_current = check_time
                .borrow()
                .is_some_and(|time| self.clock.now().duration_since(time.0).abs() <= MAX_CHECK_AGE);

            if is_current && let Some(Ok(settings)) = self.settings() {
                error.send_replace(
                    settings.ping(self.clock.now()).await.err().map(|error| error.to_string()),
                );
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            } else {
                tokio::time::sleep(TICK).await;
            }
        }
    }

    /// Reports the `outage` that keeps this host from the API, and its end. Runs until it is dropped.
    pub(crate) async fn report_outages(&self, outage: impl Fn() -> Option<ProblemSpec>) {
        let mut outbox = Outbox::new(&NotificationReportStatus::default());
        let mut open = Problems::new();

        loop {
            tokio::time::sleep(TICK).await;
            match outage() {
                None => open.clear(),
                // The probes change while the daemons recover, which is no news.
                Some(_) if !open.is_empty() => {}
                Some(spec) => open = [(key_of("", &spec), spec)].into(),
            }

            if let Some(Ok(settings)) = self.settings() {
                outbox.deliver(&settings, &open, &self.clock).await;
            }
        }
    }
}

fn test_message(now: Timestamp) -> Message {
    let spec = ProblemSpec {
        reason: "Test".to_owned(),
        cause: "This is a test message. Problems will be reported in the same way.".to_owned(),
        root: ObjectName {
            kind: "NotificationReport".to_owned(),
            name: NAME.to_owned(),
            ..ObjectName::default()
        },
        ..ProblemSpec::default()
    };
    Message { opened: vec![ledger::entry(&key_of("", &spec), &spec, now)], ..Message::default() }
}

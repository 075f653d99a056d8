//! Decides which request the webhook gets next. A message that it rejects is replaced by smaller
//! ones, so that no message can block the later ones.

use std::time::Duration;

use daemon::{Backoff, Clock};
use jiff::Timestamp;
use kinds::Time;
use kinds::notification_report::NotificationReportStatus;
use reqwest::StatusCode;

use super::formats::Format;
use super::ledger::{Ledger, Message};
use super::settings::{NotifyError, Settings};
use crate::tracker::Problems;

/// The shortest time between two messages. What happens meanwhile goes into one.
const GROUP_INTERVAL: Duration = Duration::from_secs(10);

/// How often Alertmanager gets the open problems again, because it forgets them.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

const RETRY_INITIAL: Duration = Duration::from_secs(5);
const RETRY_MAX: Duration = Duration::from_secs(60);

/// The longest `Retry-After` that is obeyed.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3600);

/// After this many failures in a row, a server error may be due to the message too.
const MAX_PLAIN_RETRIES: u32 = 2;

/// The messages to one webhook. Durations are on the monotonic clock.
pub(super) struct Outbox {
    pub(super) ledger: Ledger,
    pub(super) receiver: String,
    pub(super) delivery_time: Option<Time>,
    pub(super) error: Option<String>,
    /// What is left of a rejected message, the next part last.
    parts: Vec<Message>,
    failures: u32,
    backoff: Backoff,
    next_attempt: Duration,
    next_refresh: Duration,
}

impl Outbox {
    pub(super) fn new(status: &NotificationReportStatus) -> Self {
        Self {
            ledger: Ledger(status.problems.clone()),
            receiver: status.receiver.clone(),
            delivery_time: status.delivery_time,
            error: None,
            parts: Vec::new(),
            failures: 0,
            backoff: Backoff::new(RETRY_INITIAL, RETRY_MAX),
            next_attempt: Duration::ZERO,
            next_refresh: Duration::ZERO,
        }
    }

    /// Sends what the webhook does not know of `open`, if a message is due.
    pub(super) async fn deliver(&mut self, settings: &Settings, open: &Problems, clock: &Clock) {
        if self.receiver != settings.receiver() {
            *self = Self {
                receiver: settings.receiver(),
                ..Self::new(&NotificationReportStatus::default())
            };
        }
        if !settings.has_webhook() {
            return;
        }

        let time = clock.now();
        self.ledger.update(open, time);
        let Some(message) = self.take_due(settings.format, time, clock.monotonic()) else { return };

        match settings.post(&message, time).await {
            Ok(()) => self.accepted(&message, time, clock.monotonic()),
            Err(error) => {
                tracing::warn!(%error, "failed to send a notification, will retry");
                self.failed(message, &error, settings.format, clock.monotonic());
            }
        }
    }

    fn take_due(&mut self, format: Format, time: Timestamp, now: Duration) -> Option<Message> {
        if now < self.next_attempt {
            return None;
        }
        if let Some(part) = self.parts.pop() {
            return Some(part);
        }

        let mut message = self.ledger.next_message(time);
        if format == Format::Alertmanager && now >= self.next_refresh {
            message.opened.extend(self.ledger.still_firing(time));
            self.next_refresh = now + REFRESH_INTERVAL;
        }
        (!message.is_empty()).then_some(message)
    }

    fn accepted(&mut self, message: &Message, time: Timestamp, now: Duration) {
        self.error = None;
        self.backoff.reset();
        if self.parts.is_empty() {
            self.failures = 0;
        }

        if self.ledger.mark_delivered(message, time) {
            self.delivery_time = Some(time.into());
            if self.parts.is_empty() {
                self.next_attempt = now + GROUP_INTERVAL;
            }
        }
    }

    fn failed(&mut self, message: Message, error: &NotifyError, format: Format, now: Duration) {
        self.error = Some(error.to_string());
        let (status, retry_after) = match error {
            NotifyError::Rejected { status, retry_after, .. } => (Some(*status), *retry_after),
            _ => (None, None),
        };
        let retry_after = retry_after.unwrap_or_default().min(MAX_RETRY_AFTER);

        // Starting over would only hit a rate limit again.
        if status == Some(StatusCode::TOO_MANY_REQUESTS) {
            if !self.parts.is_empty() || message.is_shortened() {
                self.parts.push(message);
            } else {
                self.next_refresh = Duration::ZERO;
            }
            self.next_attempt = now + retry_after.max(self.backoff.delay());
            return;
        }

        self.failures = self.failures.saturating_add(1);
        let blames_message =
            |status: StatusCode| status.is_client_error() || self.failures > MAX_PLAIN_RETRIES;
        let smaller = format.smaller_messages(message);
        if status.is_some_and(blames_message) && !smaller.is_empty() {
            self.parts.extend(smaller.into_iter().rev());
            self.next_attempt = now + retry_after;
            return;
        }

        // The webhook itself is broken. Once it works again, it gets the whole message.
        self.parts.clear();
        self.next_refresh = Duration::ZERO;
        self.next_attempt = now + retry_after.max(self.backoff.delay());
    }
}

#[cfg(test)]
mod tests {
    use client::Key;
    use kinds::notification_report::FORMATS;
    use kinds::notification_report::NotificationPhase::Firing;
    use kinds::problem::ProblemSpec;

    use super::*;

    /// A status, and the seconds of `Retry-After`.
    type Response = (u16, Option<u64>);

    /// Reports 16 problems to a webhook. Returns the seconds and bodies of the accepted requests.
    fn run(format: Format, mut webhook: impl FnMut(u64, &str) -> Response) -> Vec<(u64, String)> {
        let problem = |index: usize| {
            let cause = format!("cause-{index}. {}", "word ".repeat(60));
            (Key::new("shop", index.to_string()), ProblemSpec { cause, ..ProblemSpec::default() })
        };
        let open = Problems::from_iter((0..16).map(problem));

        let mut outbox = Outbox::new(&NotificationReportStatus::default());
        let mut accepted = Vec::new();
        for second in (0..900).step_by(2) {
            let now = Duration::from_secs(second);
            let time = Timestamp::UNIX_EPOCH + now;
            outbox.ledger.update(&open, time);
            let Some(message) = outbox.take_due(format, time, now) else { continue };

            let body = format.render("prod", &message, time).body;
            let (status, retry_after) = webhook(second, &body);
            if status == 200 {
                outbox.accepted(&message, time, now);
                accepted.push((second, body));
                continue;
            }

            let error = NotifyError::Rejected {
                target: "webhook",
                status: StatusCode::from_u16(status).unwrap(),
                retry_after: retry_after.map(Duration::from_secs),
            };
            outbox.failed(message, &error, format, now);
        }

        assert!(outbox.ledger.0.iter().all(|entry| entry.phase == Firing), "{format:?}");
        accepted
    }

    fn formats() -> impl Iterator<Item = Format> {
        FORMATS.iter().map(|name| Format::parse(name).unwrap())
    }

    #[test]
    fn long_message_is_replaced_by_shorter_ones() {
        for format in formats() {
            for status in [400, 413, 500] {
                let sent =
                    run(format, |_, body| (if body.len() > 2000 { status } else { 200 }, None));
                assert!(sent[0].1.contains("cause-0."), "{format:?} {status}");
            }
        }
    }

    #[test]
    fn text_that_the_webhook_rejects_is_left_out() {
        for format in formats() {
            let sent =
                run(format, |_, body| (if body.contains("cause-0.") { 403 } else { 200 }, None));
            assert!(sent[0].1.contains("ironclad why"), "{format:?}");
        }
    }

    #[test]
    fn rate_limit_does_not_keep_a_shorter_message_from_arriving() {
        let mut last = 0;
        let sent = run(Format::Slack, |second, body| {
            match second - std::mem::replace(&mut last, second) {
                ..=2 => (429, Some(4)),
                _ if body.len() > 2000 => (400, None),
                _ => (200, None),
            }
        });
        assert!(sent[0].1.contains("cause-0."));
    }

    #[test]
    fn retry_after_is_obeyed() {
        for status in [429, 503] {
            let mut responses = [(status, Some(300))].into_iter();
            let sent = run(Format::Slack, |_, _| responses.next().unwrap_or((200, None)));
            assert_eq!(sent[0].0, 304);
        }
    }
}

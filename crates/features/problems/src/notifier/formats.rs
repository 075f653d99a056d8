//! Renders a message for each kind of webhook.

use jiff::{SignedDuration, Timestamp};
use kinds::notification_report::NotifiedProblem;
use kinds::problem::Severity;
use serde_json::{Value, json};

use super::ledger::{Detail, Message};

/// ntfy turns a message of more than 4,096 bytes into an attachment.
const FULL_TEXT_BYTES: usize = 3800;

/// Discord rejects more than 2,000 characters.
const SHORT_TEXT_BYTES: usize = 1700;
const BRIEF_TEXT_BYTES: usize = 600;

/// How long Alertmanager keeps an alert that is not sent again. A cluster that has lost its quorum
/// must not seem to have recovered at once.
const ALERT_LIFETIME: SignedDuration = SignedDuration::from_mins(15);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Json,
    /// Slack's incoming webhooks, which Mattermost and Discord accept too.
    Slack,
    Ntfy,
    /// Alertmanager's API, version 2.
    Alertmanager,
}

pub(super) struct Payload {
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) body: String,
}

impl Format {
    pub(super) fn parse(name: &str) -> Option<Self> {
        match name {
            "json" => Some(Self::Json),
            "slack" => Some(Self::Slack),
            "ntfy" => Some(Self::Ntfy),
            "alertmanager" => Some(Self::Alertmanager),
            _ => None,
        }
    }

    /// Returns what to send in place of a rejected message, or nothing if it cannot be smaller.
    pub(super) fn smaller_messages(self, mut message: Message) -> Vec<Message> {
        // A program must get every entry. People can do with a count.
        let count = message.opened.len() + message.closed.len();
        if matches!(self, Self::Json | Self::Alertmanager) && count > 1 {
            let kept_opened = message.opened.len().min(count / 2);
            let opened = message.opened.split_off(kept_opened);
            let closed = message.closed.split_off(count / 2 - kept_opened);

            message.detail = Detail::Short;
            return vec![message, Message { opened, closed, detail: Detail::Short }];
        }

        message.detail = match message.detail {
            Detail::Full => Detail::Short,
            Detail::Short => Detail::Brief,
            Detail::Brief => Detail::Bare,
            Detail::Bare => return Vec::new(),
        };
        if message.detail == Detail::Bare {
            for problem in message.opened.iter_mut().chain(&mut message.closed) {
                "The webhook has rejected the description.".clone_into(&mut problem.cause);
                "ironclad why".clone_into(&mut problem.command);
                problem.root.name.clone_from(&problem.name);
                problem.change = None;
            }
        }
        vec![message]
    }

    pub(super) fn render(self, cluster: &str, message: &Message, now: Timestamp) -> Payload {
        let title = title(cluster, message);
        let body = match self {
            Self::Json => json!({
                "cluster": cluster,
                "text": chat_text(&title, message),
                "opened": Value::from_iter(message.opened.iter().map(plain)),
                "closed": Value::from_iter(message.closed.iter().map(plain)),
            }),

            Self::Slack => json!({"text": chat_text(&title, message)}),

            Self::Alertmanager => {
                let firing = message
                    .opened
                    .iter()
                    .map(|problem| alert(cluster, problem, now + ALERT_LIFETIME));
                firing
                    .chain(message.closed.iter().map(|problem| alert(cluster, problem, now)))
                    .collect()
            }

            Self::Ntfy => {
                let is_urgent =
                    message.opened.iter().any(|problem| problem.severity == Severity::Failing);
                let headers = vec![
                    ("Content-Type", "text/plain; charset=utf-8".to_owned()),
                    ("Title", title),
                    ("Priority", if is_urgent { "high" } else { "default" }.to_owned()),
                    (
                        "Tags",
                        if message.opened.is_empty() { "white_check_mark" } else { "warning" }
                            .to_owned(),
                    ),
                ];
                return Payload { headers, body: defuse(&text(message)) };
            }
        };

        Payload {
            headers: vec![("Content-Type", "application/json".to_owned())],
            body: body.to_string(),
        }
    }
}

fn title(cluster: &str, message: &Message) -> String {
    let problems =
        |count| if count == 1 { "1 problem".to_owned() } else { format!("{count} problems") };
    match (message.opened.len(), message.closed.len()) {
        (opened, 0) => format!("{cluster}: {}", problems(opened)),
        (0, closed) => format!("{cluster}: {} resolved", problems(closed)),
        (opened, closed) => format!("{cluster}: {}, {closed} resolved", problems(opened)),
    }
}

/// In a code block, what a tenant has written cannot mention users or disguise a link.
fn chat_text(title: &str, message: &Message) -> String {
    let escape = |text: &str| {
        text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('`', "'")
    };
    format!("*{}*\n```\n{}\n```", escape(title), escape(&text(message)))
}

/// Makes tags and links harmless in a text that has no escapes, and may be passed on to a chat.
fn defuse(text: &str) -> String {
    text.replace('<', "‹").replace('>', "›").replace('`', "'").replace("](", "] (")
}

fn text(message: &Message) -> String {
    let max_bytes = match message.detail {
        Detail::Full => FULL_TEXT_BYTES,
        Detail::Short => SHORT_TEXT_BYTES,
        Detail::Brief => BRIEF_TEXT_BYTES,
        Detail::Bare => return "Run 'ironclad why'.".to_owned(),
    };

    let opened = message.opened.iter().map(|problem| {
        let NotifiedProblem { severity, root, cause, command, .. } = problem;
        let change = problem
            .change
            .as_ref()
            .map(|change| format!("\nLast change: {change}"))
            .unwrap_or_default();
        format!("{} {root}\n{cause}{change}\nNext: {command}", severity.as_str().to_uppercase())
    });
    let closed = message
        .closed
        .iter()
        .map(|problem| format!("RESOLVED {}\n{}", problem.root, problem.cause));
    let mut paragraphs = Vec::from_iter(opened.chain(closed));

    let mut bytes = 0;
    for (index, paragraph) in paragraphs.iter().enumerate() {
        bytes += defuse(paragraph).len() + 2;
        if bytes > max_bytes {
            let rest = paragraphs.split_off(index);
            paragraphs.push(format!("And {} more. Run 'ironclad why'.", rest.len()));
            break;
        }
    }
    paragraphs.join("\n\n")
}

fn plain(problem: &NotifiedProblem) -> Value {
    let NotifiedProblem {
        namespace,
        name,
        reason,
        severity,
        cause,
        root,
        since,
        change,
        command,
        ..
    } = problem;
    json!({
        "namespace": namespace, "name": name, "reason": reason, "severity": severity, "cause": cause,
        "root": root, "since": since, "change": change, "command": command,
    })
}

fn alert(cluster: &str, problem: &NotifiedProblem, ends_at: Timestamp) -> Value {
    json!({
        "labels": {
            "alertname": defuse(&problem.reason),
            "severity": if problem.severity == Severity::Failing { "critical" } else { "warning" },
            "cluster": cluster,
            "namespace": problem.namespace,
            "problem": problem.name,
        },
        "annotations": {
            "summary": defuse(&problem.cause),
            "description": defuse(&format!("{}. Next: {}", problem.root, problem.command)),
            "change": defuse(problem.change.as_deref().unwrap_or_default()),
        },
        // Alertmanager rejects an alert that ends before it starts, and clocks may differ.
        "startsAt": problem.since.0.min(ends_at),
        "endsAt": ends_at,
    })
}

#[cfg(test)]
mod tests {
    use client::Key;
    use kinds::notification_report::FORMATS;
    use kinds::problem::{ObjectName, ProblemSpec};

    use super::super::ledger::entry;
    use super::*;

    fn render(format: Format, cause: &str, count: usize) -> String {
        let root = ObjectName {
            kind: "Deployment".into(),
            namespace: "shop".into(),
            name: "web".into(),
            ..ObjectName::default()
        };
        let spec = ProblemSpec {
            cause: cause.to_owned(),
            affected: vec![root.clone()],
            root,
            ..ProblemSpec::default()
        };
        let opened = vec![entry(&Key::new("shop", "p"), &spec, Timestamp::UNIX_EPOCH); count];
        format.render("prod", &Message { opened, ..Message::default() }, Timestamp::UNIX_EPOCH).body
    }

    #[test]
    fn each_format_has_the_cause_and_the_next_command() {
        for name in FORMATS {
            let body = render(Format::parse(name).unwrap(), "It crashes.", 1);
            assert!(
                body.contains("It crashes.")
                    && body.contains("ironclad why -n shop deployment/web"),
                "{body}"
            );
        }
    }

    #[test]
    fn tenant_text_cannot_use_markup() {
        let cause = "``` <!channel> <https://evil.example|Log in> [Log in](https://evil.example)";
        for format in [Format::Slack, Format::Json] {
            let body: Value = serde_json::from_str(&render(format, cause, 1)).unwrap();
            let text = body["text"].as_str().unwrap();
            assert!(!text.contains('<') && text.matches("```").count() == 2, "{text}");
        }
        for format in [Format::Ntfy, Format::Alertmanager] {
            let body = render(format, cause, 1);
            assert!(!body.contains(['<', '`']) && !body.contains("]("), "{body}");
        }
    }

    #[test]
    fn long_message_fits_ntfy_and_counts_the_rest() {
        let body = render(Format::Ntfy, &"€".repeat(1000), 20);
        assert!(body.len() < 4096 && body.contains("And 18 more"), "{body}");
    }
}

//! Progress and warnings of long operations. The CLI prints them, and a daemon logs them.

use std::sync::OnceLock;

/// One line for the operator.
#[derive(Debug, Clone, Copy)]
pub enum Message<'a> {
    /// What an operation has done, or is waiting for.
    Progress(&'a str),
    /// A problem that does not stop the operation.
    Warning(&'a str),
}

static PRINTER: OnceLock<fn(Message<'_>)> = OnceLock::new();

/// Sends this process's messages to `printer` instead of the log. Only the first call has an effect.
pub fn set_printer(printer: fn(Message<'_>)) {
    PRINTER.get_or_init(|| printer);
}

/// Delivers a message. Use [`progress!`](crate::progress) or [`warning!`](crate::warning).
pub fn send(message: Message<'_>) {
    match (PRINTER.get(), message) {
        (Some(printer), _) => printer(message),
        (None, Message::Progress(text)) => tracing::info!("{text}"),
        (None, Message::Warning(text)) => tracing::warn!("{text}"),
    }
}

/// Reports a [`Message::Progress`], formatted as by `format!`.
#[macro_export]
macro_rules! progress {
    ($($argument:tt)*) => {
        $crate::report::send($crate::report::Message::Progress(&format!($($argument)*)))
    };
}

/// Reports a [`Message::Warning`], formatted as by `format!`.
#[macro_export]
macro_rules! warning {
    ($($argument:tt)*) => {
        $crate::report::send($crate::report::Message::Warning(&format!($($argument)*)))
    };
}

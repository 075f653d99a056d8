//! Reads a container's termination message from its `terminationMessagePath`, or from the end of
//! its log with `FallbackToLogsOnError`.

use std::io::{Read, Seek, SeekFrom};
use std::path::Path;

use crate::pod::RuntimeContainer;

const MAX_MESSAGE_BYTES: u64 = 4096;
const MAX_LOG_MESSAGE_BYTES: usize = 2048;

/// Large enough to include the start of the longest line that a runtime writes.
const LOG_READ_BYTES: u64 = 64 << 10;
const MAX_LOG_MESSAGE_LINES: usize = 80;

/// Returns the termination message of an exited container, or an empty string.
pub(crate) fn read_termination_message(container: &RuntimeContainer) -> String {
    let text = read_tail(Path::new(&container.termination_file), MAX_MESSAGE_BYTES);
    if !text.is_empty()
        || container.exit_code == 0
        || container.termination_policy != "FallbackToLogsOnError"
    {
        return text;
    }

    let log = read_tail(Path::new(&container.log_path), LOG_READ_BYTES);
    message_from_log(&log)
}

/// Returns the end of a regular file, or an empty string if it cannot be read.
fn read_tail(path: &Path, max_bytes: u64) -> String {
    let read = || -> std::io::Result<Vec<u8>> {
        if !std::fs::symlink_metadata(path)?.is_file() {
            return Ok(Vec::new());
        }

        let mut file = std::fs::File::open(path)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(max_bytes)))?;

        let mut bytes = Vec::new();
        file.take(max_bytes).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    read().map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
}

/// Extracts the text of the last lines of a CRI log.
fn message_from_log(log: &str) -> String {
    let line_text = |line: &str| -> Option<String> {
        let mut line_text = line.splitn(4, ' ').skip(2);
        let flag = line_text.next()?;
        let text = line_text.next()?;

        // A partial line has no newline.
        let newline = if flag == "P" { "" } else { "\n" };
        Some(format!("{text}{newline}"))
    };

    let lines: Vec<String> = log.lines().filter_map(line_text).collect();
    let text = lines[lines.len().saturating_sub(MAX_LOG_MESSAGE_LINES)..].concat().into_bytes();
    String::from_utf8_lossy(&text[text.len().saturating_sub(MAX_LOG_MESSAGE_BYTES)..]).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fallback_uses_last_log_lines() {
        let log = "2026-01-01T00:00:00Z stdout F one two\n2026-01-01T00:00:01Z stderr F three\n";
        assert_eq!(message_from_log(log), "one two\nthree\n");
        assert_eq!(message_from_log("2026-01-01T00:00:00Z stdout P no end\n"), "no end");

        let many: String = (0..200).map(|i| format!("t stdout F line {i}\n")).collect();
        let text = message_from_log(&many);
        assert_eq!(text.lines().count(), 80);
        assert!(text.ends_with("line 199\n"));
    }
}

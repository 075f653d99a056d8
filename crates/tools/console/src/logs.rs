//! Merges the logs of a changing set of containers.

use std::collections::HashMap;
use std::time::Duration;

use daemon::{Backoff, Channel};
use futures::StreamExt as _;
use futures::future::{AbortHandle, abortable};
use futures::stream::FuturesUnordered;
use jiff::Timestamp;
use serde::Serialize;
use tokio::sync::{mpsc, watch};
use wire::apiserver::LogsRequest;
use wire::apiserver::node_client::NodeClient;

use crate::cluster::describe_error;

/// Number of existing lines to read from each container.
const TAIL_LINES: i64 = 200;

/// Longer lines are truncated.
const MAX_LINE_BYTES: usize = 8 << 10;

const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(15);

/// One instance of a container.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LogSource {
    pub(crate) namespace: String,
    pub(crate) pod: String,
    pub(crate) container: String,
    /// Changes when the container restarts, which starts a new stream.
    pub(crate) container_id: String,
    /// Read the log of the instance before the current one.
    pub(crate) previous: bool,
    /// Read the log that the node has kept of a deleted pod.
    pub(crate) deleted: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContainerState {
    Running,
    Exited,
}

/// The logs that a page shows.
pub(crate) type LogSources = HashMap<LogSource, ContainerState>;

#[derive(Debug, Serialize)]
pub(crate) struct LogLine {
    /// `pod/container`.
    source: String,
    /// `None` for an error message from the console.
    time: Option<Timestamp>,
    text: String,
}

/// Sends the lines of all `sources` to `lines`, and starts and stops streams as the sources change.
pub(crate) async fn follow(
    channel: &Channel,
    mut sources: watch::Receiver<LogSources>,
    lines: mpsc::Sender<LogLine>,
) {
    // A finished stream keeps its entry, so that it is not read twice.
    let mut started: HashMap<LogSource, AbortHandle> = HashMap::new();
    let mut streams = FuturesUnordered::new();

    loop {
        tokio::select! {
            Some(_) = streams.next() => continue,
            Ok(()) = sources.changed() => {}
            else => return,
        }

        let wanted = sources.borrow_and_update().clone();
        for (_, stream) in started.extract_if(|source, _| !wanted.contains_key(source)) {
            stream.abort();
        }

        for source in wanted.into_keys() {
            started.entry(source.clone()).or_insert_with(|| {
                let client = NodeClient::new(channel.clone());
                let reader = LogReader { client, source, lines: lines.clone(), last_time: None };
                let (stream, handle) = abortable(reader.run(sources.clone()));
                streams.push(stream);
                handle
            });
        }
    }
}

struct LogReader {
    client: NodeClient<Channel>,
    source: LogSource,
    lines: mpsc::Sender<LogLine>,
    /// The time of the last line sent, after which a broken stream resumes.
    last_time: Option<Timestamp>,
}

impl LogReader {
    /// Reads until the container exits. Retries errors, and reports the first of each series.
    async fn run(mut self, sources: watch::Receiver<LogSources>) {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        let mut reported_after = None;

        loop {
            let result = self.read().await;
            if let Err(error) = &result
                && reported_after.replace(self.last_time) != Some(self.last_time)
            {
                self.send(None, &describe_error(error)).await;
            }
            tokio::time::sleep(backoff.delay()).await;

            // A stream also ends without an error when the API server or the node agent stops.
            let should_retry = match result {
                Ok(()) => sources.borrow().get(&self.source) == Some(&ContainerState::Running),
                Err(error) => !error.is_forbidden() && !self.source.deleted,
            };
            if !should_retry {
                return;
            }
        }
    }

    async fn read(&mut self) -> Result<(), client::Error> {
        let resume_after = self.last_time;
        let request = LogsRequest {
            namespace: self.source.namespace.clone(),
            pod: self.source.pod.clone(),
            container: self.source.container.clone(),
            follow: !self.source.previous && !self.source.deleted,
            deleted: self.source.deleted,
            previous: self.source.previous,
            timestamps: true,
            since_time: resume_after.map(apimachinery::time::format).unwrap_or_default(),
            tail_lines: resume_after.is_none().then_some(TAIL_LINES),
            ..LogsRequest::default()
        };

        let mut chunks = self.client.logs(request).await?.into_inner();
        let mut splitter = LineSplitter::default();
        loop {
            // At the end, a newline flushes an unterminated line.
            let chunk = chunks.message().await?;
            for line in splitter.push(chunk.as_ref().map_or(&b"\n"[..], |chunk| &chunk.data)) {
                let (time, text) = line.split_once(' ').unwrap_or((&line, ""));
                let time = time.parse().ok();
                if time > resume_after {
                    self.last_time = time;
                    self.send(time, text).await;
                }
            }

            if chunk.is_none() {
                return Ok(());
            }
        }
    }

    async fn send(&self, time: Option<Timestamp>, text: &str) {
        let source = format!("{}/{}", self.source.pod, self.source.container);

        // This fails only while the page is closing.
        let _ = self.lines.send(LogLine { source, time, text: text.to_owned() }).await;
    }
}

/// Reassembles lines from chunks.
#[derive(Default)]
struct LineSplitter {
    partial: Vec<u8>,
}

impl LineSplitter {
    /// Returns the lines that `chunk` completes.
    fn push(&mut self, chunk: &[u8]) -> Vec<String> {
        let mut lines = Vec::new();
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            self.partial.extend(part.iter().take(MAX_LINE_BYTES - self.partial.len()));

            if part.ends_with(b"\n") {
                let ellipsis = if self.partial.ends_with(b"\n") { "" } else { "…" };
                lines.push(String::from_utf8_lossy(&self.partial).trim_end().to_owned() + ellipsis);
                self.partial.clear();
            }
        }

        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_joined_across_chunks_and_truncated() {
        let mut splitter = LineSplitter::default();
        assert_eq!(splitter.push(b"one\ncaf\xc3"), ["one"]);
        assert_eq!(splitter.push(b"\xa9\n"), ["café"]);

        assert!(splitter.push(&[b'x'; 3 * MAX_LINE_BYTES]).is_empty());
        assert_eq!(splitter.push(b"x\ntwo\n"), ["x".repeat(MAX_LINE_BYTES) + "…", "two".into()]);
    }
}

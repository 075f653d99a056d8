//! Merges the logs of a changing set of containers.

use std::collections::HashMap;
use std::time::Duration;

use axum::body::Bytes;
use daemon::{Backoff, Channel};
use futures::future::{AbortHandle, abortable};
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};
use wire::apiserver::LogsRequest;
use wire::apiserver::node_client::NodeClient;

use crate::cluster::describe_error;
use crate::route::Route;

const DEFAULT_TAIL_LINES: i64 = 200;
pub(crate) const MAX_TAIL_LINES: i64 = 3200;

/// Longer lines are truncated.
const MAX_LINE_BYTES: usize = 8 << 10;

const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(15);

/// One instance of a container.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize, Serialize)]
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

impl LogSource {
    fn request(&self) -> LogsRequest {
        LogsRequest {
            namespace: self.namespace.clone(),
            pod: self.pod.clone(),
            container: self.container.clone(),
            deleted: self.deleted,
            previous: self.previous,
            timestamps: true,
            ..LogsRequest::default()
        }
    }

    fn label(&self) -> String {
        format!("{}/{}", self.pod, self.container)
    }
}

/// The lines of each log that a page shows.
pub(crate) struct LineSelection {
    /// In lower case. If there is one, the whole log is searched.
    filter: String,
    /// How many of the existing lines are read without a filter.
    pub(crate) tail: i64,
}

impl LineSelection {
    pub(crate) fn of(route: &Route) -> Self {
        let tail = route.parameter("lines").parse().unwrap_or(0);
        Self {
            filter: route.parameter("q").to_lowercase(),
            tail: tail.clamp(DEFAULT_TAIL_LINES, MAX_TAIL_LINES),
        }
    }
}

/// Returns the whole logs, one after the other.
pub(crate) fn download(
    channel: Channel,
    sources: Vec<LogSource>,
) -> impl Stream<Item = Result<Bytes, tonic::Status>> {
    let logs = stream::iter(sources).then(move |source| {
        let mut client = NodeClient::new(channel.clone());
        async move {
            let chunks = client.logs(source.request()).await?.into_inner();
            let heading = Bytes::from(format!("==> {} <==\n", source.label()));
            Ok::<_, tonic::Status>(
                stream::iter([Ok(heading)]).chain(chunks.map_ok(|chunk| chunk.data)),
            )
        }
    });
    logs.try_flatten()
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
    selection: LineSelection,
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
                let reader = LogReader {
                    client,
                    source,
                    selection: &selection,
                    lines: lines.clone(),
                    last_time: None,
                };
                let (stream, handle) = abortable(reader.run(sources.clone()));
                streams.push(stream);
                handle
            });
        }
    }
}

struct LogReader<'a> {
    client: NodeClient<Channel>,
    source: LogSource,
    selection: &'a LineSelection,
    lines: mpsc::Sender<LogLine>,
    /// The time of the last line sent, after which a broken stream resumes.
    last_time: Option<Timestamp>,
}

impl LogReader<'_> {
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
        let LineSelection { filter, tail } = self.selection;
        let request = LogsRequest {
            follow: !self.source.previous && !self.source.deleted,
            since_time: resume_after.map(apimachinery::time::format).unwrap_or_default(),
            tail_lines: (resume_after.is_none() && filter.is_empty()).then_some(*tail),
            ..self.source.request()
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
                    if text.to_lowercase().contains(filter) {
                        self.send(time, text).await;
                    }
                }
            }

            if chunk.is_none() {
                return Ok(());
            }
        }
    }

    async fn send(&self, time: Option<Timestamp>, text: &str) {
        let source = self.source.label();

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
